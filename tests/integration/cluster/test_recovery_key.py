"""The recovery key, `rusd init --from`, and standbys from `rusd init`, with real members."""

import shutil
import time
from pathlib import Path

import click
import pytest

from rusd.backup.reader import BackupReader
from rusd.cli.ctl.errors import CommandError
from rusd.cli.setup import restoring
from rusd.cli.setup.recovery_sources import open_file
from rusd.client import Client
from rusd.pki.authority import CertificateAuthority
from rusd.pki.recovery_key import SecretKey
from tests.integration.cluster.test_machines import grow, is_retired, value_on
from tests.integration.cluster.test_recover import put
from tests.support.cluster.setup import TIMEOUT_S, Machine, admits, login, machines
from tests.support.members import running_member, rusd_command, wait_for

pytestmark = pytest.mark.extensions


def output(machine: Machine, *arguments: str | Path) -> str:
    """Returns all that a command prints, whatever its exit code."""
    return machine.run("sh", "-c", '"$@" 2>&1; true', "sh", *rusd_command(), *arguments)


def test_archive_and_key_bring_back_the_clients_and_retire_the_lost_machines(tmp_path):
    url = f"file://{tmp_path}/archive"
    first_key, key, snapshot = tmp_path / "first.key", tmp_path / "key", tmp_path / "backup.db"
    with machines(tmp_path, 3) as (old, new, further):
        old.rusd("archive", "keygen", tmp_path / "archive.key")
        assert "already exists" in old.rusd("archive", "keygen", tmp_path / "archive.key", code=1)
        encryption = f"--archive-key-file={tmp_path}/archive.key"
        old.init(f"--archive-url={url}", encryption)
        assert "recovery key is still in" in old.doctor()
        shutil.move(old.pki / "recovery.key", first_key)
        assert "recovery key" not in old.doctor()
        old.rusd("config", "set", "max-txn-ops", "77")
        for user in "kept", "revoked":
            old.rusd("cert", "issue", user, "--prefix=greeting", "--role=root")
        put(old, "in the snapshot")
        old.rusd("snapshot", "save", snapshot)
        assert b"PRIVATE KEY" not in snapshot.read_bytes()

        replace = "cert", "recovery-key", key
        assert "permission denied" in old.rusd(*replace, *login(old, "kept", old), code=1)
        old.rusd(*replace)
        assert "already exists" in old.rusd(*replace, code=1)
        old.rusd("cert", "revoke", "revoked")
        revision = put(old, "in the archive")

        def is_archived() -> bool:
            seals = list(tmp_path.glob("archive/*/seals/*.age"))
            state = len(seals) == 1 and SecretKey.read_all(key)[0].unseal(seals[0].read_bytes())
            has_revocation = state and any(each.is_revoked for each in state.records)
            return has_revocation and f"revision {revision} " in output(
                old, "archive", "status", url
            )

        wait_for(is_archived, TIMEOUT_S, "the archived changes")
        restore = f"--from={url}", encryption
        for file, text in (first_key, "the cluster's latest key"), (key, "still runs at"):
            arguments = *new.options, *restore, f"--recovery-key-file={file}"
            assert text in new.rusd("init", *arguments, code=1)
            assert not new.directory.exists()
        old.kill()

        new.init(*restore, f"--recovery-key-file={key}")
        assert value_on(new) == b"in the archive"
        assert put(new, "new") > revision
        assert [admits(old, each, new) for each in ("kept", "revoked")] == [True, False]
        assert not admits(old, "rusd/pki/root", new)
        assert "77" in new.rusd("config", "show")
        wait_for(lambda: "OK" in output(new, "archive", "status"), TIMEOUT_S, "the archive")
        new.rusd("snapshot", "save", tmp_path / "later.db")
        with BackupReader(tmp_path / "later.db") as later:
            assert SecretKey.read_all(key)[0].unseal(later.seal()) is None
            assert SecretKey.read_all(new.pki / "recovery.key")[0].unseal(later.seal())

        old.restart(until=b"has replaced this cluster")
        assert old.wait_for_exit() == 0
        assert is_retired(old)
        further.join(new.invite(), encryption, "--name=further")
        assert value_on(new) == b"new"
        assert "already has a cluster" in new.rusd("init", *new.options, *restore, code=1)


@pytest.mark.soak
def test_snapshot_is_outdated_by_new_cas_and_by_a_new_recovery_key(tmp_path):
    outdated = "the last snapshot is older than the cluster's CAs or its recovery key"
    with machines(tmp_path, 2) as (old, new):
        old.init()
        old.rusd("snapshot", "save", tmp_path / "first.db")
        old.rusd("cert", "recovery-key", tmp_path / "key")
        assert outdated in old.doctor()
        old.rusd("snapshot", "save", tmp_path / "second.db")
        assert outdated not in old.doctor()
        assert "take a new one" in old.rusd("cert", "rotate-ca", "--wait=1m")
        assert outdated in old.doctor()
        old.kill()
        new.init(f"--from={tmp_path}/second.db", f"--recovery-key-file={tmp_path}/key")
        assert "If they were rotated since" in new.log.read_text()


@pytest.mark.soak
def test_old_key_creates_no_second_cluster_while_the_successor_writes(tmp_path):
    with machines(tmp_path, 3) as (old, new, second):

        def wait_for_seals(count: int) -> None:
            wait_for(
                lambda: len({x.parent for x in tmp_path.glob("archive/*/seals/*.age")}) == count,
                TIMEOUT_S,
                "the sealed CAs",
            )

        def unseal(snapshot: Path, *owners: Machine, later_s: float = 0) -> None:
            keys = [SecretKey.read_all(each.pki / "recovery.key")[0] for each in owners]
            source = restoring.Source(str(snapshot))
            with click.Context(click.Command("init")), open_file(snapshot) as backup:
                restoring._unseal(source, keys, backup, url, "", time.time() + later_s, [])

        url = f"file://{tmp_path}/archive"
        old.init(f"--archive-url={url}")
        old.rusd("snapshot", "save", tmp_path / "old.db")
        wait_for_seals(1)
        old.kill()
        restore = f"--from={tmp_path}/old.db", f"--recovery-key-file={old.pki}/recovery.key"
        new.init(*restore)
        wait_for_seals(2)
        error = second.rusd("init", *second.options, *restore, code=1)
        assert "this key cannot retire it" in error
        assert not second.directory.exists()

        new.rusd("snapshot", "save", tmp_path / "new.db")
        new.kill()
        with pytest.raises(CommandError, match=r"repeat this command in \d+ s"):
            unseal(tmp_path / "old.db", old)
        unseal(tmp_path / "old.db", old, later_s=301)
        unseal(tmp_path / "old.db", old, new)
        unseal(tmp_path / "new.db", new)


@pytest.mark.soak
def test_snapshot_without_its_key_brings_back_the_data_and_leaves_the_original_alone(tmp_path):
    with machines(tmp_path, 2) as (old, new):
        old.init(f"--archive-url=file://{tmp_path}/archive")
        old.rusd("cert", "issue", "shop", "--prefix=greeting")
        put(old, "hello")
        old.rusd("snapshot", "save", tmp_path / "backup.db")
        (tmp_path / "db").write_bytes((tmp_path / "backup.db").read_bytes()[:-32])
        secret = SecretKey.generate().text
        for flag, text in (
            ("--bump-revision=0", "--skip-hash-check --data-dir"),
            (f"--archive-key-file={secret}", "--archive-key-file names no existing file"),
            (f"--recovery-key-file={secret}", "--recovery-key-file names no existing file"),
        ):
            error = new.rusd("init", *new.options, f"--from={tmp_path}/db", flag, code=1)
            assert text in error
            assert secret not in error
            assert not new.directory.exists()
        new.init(f"--from={tmp_path}/backup.db")
        assert "each client must change" in new.log.read_text()
        assert "config set archive-url" in new.rusd("archive", "status", code=1)
        assert not admits(old, "shop", new, new.pki / "client-ca.crt")
        new.rusd("cert", "issue", "shop")
        assert admits(new, "shop", new)
        assert admits(old, "shop", old)
        new.rusd("config", "set", "archive-url", f"file://{tmp_path}/archive")
        wait_for(lambda: "OK" in output(new, "archive", "status"), TIMEOUT_S, "the archive")


@pytest.mark.soak
def test_standby_has_the_users_and_revocations_of_its_source(tmp_path):
    with machines(tmp_path, 4) as (source, m1, m2, m3):
        source.init()
        for user in "kept", "early", "late":
            source.rusd("cert", "issue", user, "--prefix=greeting")
        source.rusd("cert", "issue", "standby", "--role=root")
        source.rusd("cert", "revoke", "early")
        put(source, "hello")
        files = source.home
        m1.init(
            *("--name=m1", f"--standby-of={source.url}", f"--client-ca={files}/rusd-ca.crt"),
            *(f"--standby-cacert={files}/rusd-ca.crt", f"--standby-cert={files}/standby.crt"),
            f"--standby-key={files}/standby.key",
        )
        wait_for(lambda: "following" in output(m1, "standby", "status"), TIMEOUT_S, "the copy")
        grow(m1, m2, m3)
        m1.wait_for_voters(m1, m2, m3)
        ca = m1.pki / "client-ca.crt"
        # A linearizable read needs the member's own connection to the source.
        assert admits(source, "late", m3, ca)
        source.rusd("cert", "revoke", "late")
        m1.rusd("standby", "promote", "--yes", "--allow-source-clients")
        source.kill()
        users = "kept", "early", "late", "rusd/pki/root"
        assert [admits(source, each, m3, ca) for each in users] == [True, False, False, False]
        m1.rusd("cert", "revoke", "kept")
        assert not admits(source, "kept", m3, ca)


@pytest.mark.soak
def test_promotion_enables_the_authentication_that_the_source_lacks(tmp_path):
    with (
        running_member(rusd_command(), tmp_path / "source") as source,
        machines(tmp_path, 1) as (m1,),
    ):
        authority = CertificateAuthority.create("the source's CA")
        ca_file, _ = authority.credential.write(tmp_path, "ca")
        cert, key = authority.issue("app", server=False).write(tmp_path, "app")
        m1.init(f"--standby-of={source.client_url}", f"--client-ca={ca_file}")
        wait_for(lambda: "following" in output(m1, "standby", "status"), TIMEOUT_S, "the copy")
        with Client([m1.url], cacert=m1.pki / "client-ca.crt", cert=cert, key=key) as client:
            client.get("greeting")
            assert "would lock out" in m1.rusd("standby", "promote", "--yes", code=1)
        assert "turns it on" in output(m1, "standby", "promote", "--dry-run")
        m1.rusd("standby", "promote", "--yes")
        m1.rusd("cert", "issue", "shop", "--prefix=/shop/")
        flags = login(m1, "shop", m1)
        m1.rusd("ctl", *flags, "put", "/shop/a", "1")
        assert "permission denied" in m1.rusd("ctl", *flags, "put", "/other", "1", code=1)
