"""`rusd recover` with real members."""

import shutil
import time
from contextlib import closing
from pathlib import Path

import pytest

from rusd.backup.local_backups import create_local_backup
from rusd.storage.engine import Engine
from tests.integration.cluster.test_machines import grow, value_on
from tests.support.cluster.setup import TIMEOUT_S, Machine, admits, machines
from tests.support.members import rusd_command, wait_for

pytestmark = pytest.mark.extensions


def put(machine: Machine, value: str) -> int:
    with machine.client() as client:
        client.put("greeting", value)
        return client.get("greeting").mod_revision


def recover(machine: Machine, *arguments: str) -> str:
    """Runs the command until it has become a member that is ready. Returns its output."""
    offset = machine.log.stat().st_size
    machine.start("recover", f"--dir={machine.directory}", "--yes", *arguments)
    return machine.log.read_bytes()[offset:].decode()


def test_cluster_goes_back_to_a_snapshot_with_one_command(tmp_path: Path) -> None:
    with machines(tmp_path, 3) as (m1, m2, m3):
        m1.init("--name=m1")
        grow(m1, m2, m3)
        m1.wait_for_voters(m1, m2, m3)
        for user in "kept", "revoked":
            m1.rusd("cert", "issue", user, "--prefix=greeting")
        put(m1, "good")
        m1.rusd("snapshot", "save", tmp_path / "backup.db")
        m1.rusd("cert", "revoke", "revoked")
        lost_revision = put(m2, "bad")
        m3.kill()
        assert "add --yes" in m2.local("recover", str(tmp_path / "backup.db"), code=1)

        plan = recover(m2, str(tmp_path / "backup.db"))
        assert f"this machine has revision {lost_revision}" in plan
        assert "which does not respond" in plan
        wait_for(lambda: "has not returned" in m2.doctor(), TIMEOUT_S, "the finding")
        assert "It is the only member" not in m2.log.read_text()
        m3.restart()
        m2.wait_for_voters(m1, m2, m3)
        assert [value_on(each) for each in (m1, m2, m3)] == [b"good"] * 3
        assert put(m3, "new") > lost_revision
        assert [admits(m1, each, m3) for each in ("kept", "revoked")] == [True, False]
        (quarantined,) = (m1.directory / "data").glob("quarantine-*")
        assert "bad" in m1.rusd("ctl", "get", "greeting", f"--snapshot={quarantined}")


def test_machine_is_recovered_from_its_archive(tmp_path: Path) -> None:
    (tmp_path / "archive").mkdir()
    url = f"file://{tmp_path}/archive"

    def wait_until_archived(revision: int) -> None:
        status = "sh", "-c", '"$@"; true', "sh", *rusd_command(), "archive", "status", url
        point = f"revision {revision} "
        wait_for(lambda: point in m1.run(*status), TIMEOUT_S, "the archived write")

    with machines(tmp_path, 1) as (m1,):
        data, wal = m1.directory / "data", tmp_path / "wal"
        m1.init(f"--archive-url={url}", f"--wal-dir={wal}")
        first = put(m1, "first")
        wait_until_archived(first)
        m1.stop()
        images = {each: shutil.copytree(each, f"{each}-image") for each in (data, wal)}
        m1.restart()
        wait_until_archived(put(m1, "second"))
        m1.kill()
        for directory, image in images.items():
            shutil.rmtree(directory)
            shutil.move(image, directory)

        assert "continues from the archive" in recover(m1)
        assert value_on(m1) == b"second"
        third = put(m1, "third")
        wait_until_archived(third)
        assert f"the archive has revision {third}" in recover(m1, f"--at={first}")
        assert value_on(m1) == b"first"
        wait_until_archived(put(m1, "fourth"))


def test_machine_without_an_archive_goes_back_to_a_local_backup(tmp_path: Path) -> None:
    with machines(tmp_path, 1) as (m1,):
        m1.init()
        revision = put(m1, "good")
        m1.stop()
        data = m1.directory / "data"
        # RocksDB keeps its lock until the object is freed, so this process opens only a copy.
        copy = shutil.copytree(data, tmp_path / "copy")
        with closing(Engine(copy / "member")) as engine:
            backup = create_local_backup(engine, copy, int(time.time()))
        shutil.copytree(backup.path, data / backup.path.relative_to(copy), dirs_exist_ok=True)
        m1.restart()
        put(m1, "bad")
        assert "no local backup" in m1.local("recover", "--at=1d", "--yes", code=1)
        assert "the last local backup" in recover(m1, f"--at={revision}")
        assert value_on(m1) == b"good"
