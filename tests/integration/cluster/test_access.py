"""Access ends when the operator ends it, with real members from `rusd init` and `rusd join`."""

import re
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from rusd.cli.setup import methods
from rusd.client.connection import SingleConnection
from rusd.client.errors import StatusError
from rusd.client.options import Options
from rusd.pb import pki_pb2 as pb
from rusd.pki import state as pki
from rusd.pki.authority import CertificateAuthority, Credential, generate_key
from rusd.pki.directory import PkiDirectory
from rusd.pki.token import parse_token
from tests.support.cluster.setup import TIMEOUT_S, Machine, machines
from tests.support.members import wait_for

pytestmark = pytest.mark.extensions


def connect(member: Machine, stem: Path) -> closing[SingleConnection]:
    """Connects with the certificate and the key whose paths begin with `stem`."""
    cacert = member.pki / "client-ca.crt"
    options = Options((member.url,), cacert=cacert, cert=f"{stem}.crt", key=f"{stem}.key")
    return closing(SingleConnection(options._replace(dial_timeout=TIMEOUT_S)))


def admits(member: Machine, stem: Path) -> bool:
    try:
        with connect(member, stem):
            return True
    except ConnectionError:
        return False


def forge_root(directory: Path, *, is_recorded: bool = False) -> Path:
    """Signs a certificate of root with the CA's key in a machine's `directory`."""
    state = PkiDirectory(directory).load()
    key = generate_key()
    leaf = pki.sign(state, "client", key.public_key(), pki.ROOT_USER, pki.DAY_S)
    Credential(leaf, key).write(directory, "forged")
    if is_recorded:
        PkiDirectory(directory).save(pki.with_records(state, pki.record_of(leaf, pb.Record.USER)))
    return directory / "forged"


@pytest.mark.soak
def test_removed_machine_opens_no_member_and_spreads_nothing(tmp_path: Path) -> None:
    with machines(tmp_path, 3) as (m1, m2, m3):
        m1.init("--name=m1")
        m2.join(m1.invite(), "--name=m2", "--read-replica")
        m3.join(m1.invite(), "--name=m3", "--read-replica")
        assert admits(m3, m2.pki / "root")
        m2.kill()
        m3.kill()
        m1.rusd("ctl", "member", "remove", "m2")
        forged = forge_root(m2.pki, is_recorded=True)
        disk = shutil.copytree(m2.pki, tmp_path / "disk")
        stems = forged, disk / "root", disk / "server"
        assert not any(admits(m1, each) for each in stems)

        # Neither of the two knows of the removal, so they connect.
        m1.stop()
        m2.restart(until=b"")
        m3.restart(until=b"peer became active")
        m1.restart()
        m2.wait_for_exit()
        wait_for(lambda: admits(m3, m1.pki / "root"), TIMEOUT_S, "the member that was down")
        assert not any(admits(member, each) for member in (m1, m3) for each in stems)
        assert re.search(r"peer port of m2 .* revoked", m1.rusd("cert", "list"))
        m2.local("reset", "--yes")

        # The revocations outlast the data.
        m3.kill()
        shutil.rmtree(m3.directory / "data")
        m3.restart()
        assert admits(m3, m1.pki / "root")
        assert not admits(m3, disk / "root")


@pytest.mark.soak
def test_member_heals_after_all_machines_that_it_knew_were_replaced(tmp_path: Path) -> None:
    with machines(tmp_path, 3) as (m1, m2, m3):
        m1.init("--name=m1")
        m2.join(m1.invite(), "--name=m2", "--read-replica")
        wait_for(lambda: "m2" in m1.rusd("status"), TIMEOUT_S, "the replica")
        m2.kill()
        m3.join(m1.invite(), "--name=m3")
        m1.local("leave")
        m2.restart()
        assert admits(m2, m3.pki / "root")
        assert not admits(m2, m1.pki / "root")


@pytest.mark.soak
def test_forced_new_cluster_admits_none_of_the_machines_left_behind(tmp_path: Path) -> None:
    with machines(tmp_path, 2) as (m1, m2):
        m1.init("--name=m1")
        m2.join(m1.invite(), "--name=m2")
        m2.kill()
        assert admits(m1, m2.pki / "root")
        m1.stop()
        config = m1.directory / "rusd.yaml"
        config.write_text(f"{config.read_text()}force-new-cluster: true\n")
        m1.restart()
        assert not admits(m1, m2.pki / "root")
        # An operator may yet choose the other history, so nothing is revoked for good.
        assert re.search(r"peer port of m2 .* no member", m1.rusd("cert", "list"))


@pytest.mark.soak
def test_machine_that_a_restore_has_left_out_stays_out_beside_a_new_learner(tmp_path: Path) -> None:
    with machines(tmp_path, 3) as (m1, m2, new):
        m1.init("--name=m1")
        m2.join(m1.invite(), "--name=m2")
        m1.rusd("ctl", "snapshot", "save", "backup.db")
        m2.kill()
        m1.kill()
        data = m1.directory / "data"
        shutil.rmtree(data)
        # The machine's record would keep a cluster of one from serving beside the others.
        (m1.pki / "machine.json").unlink()
        m1.rusd(
            *("snapshot", "restore", "backup.db", "--name=m1", f"--data-dir={data}"),
            f"--initial-cluster=m1={m1.peer_url}",
            f"--initial-advertise-peer-urls={m1.peer_url}",
        )
        m1.restart()
        m1.rusd("ctl", "member", "add", "new", "--learner", f"--peer-urls={new.peer_url}")
        m1.kill()
        m1.restart()
        assert not admits(m1, m2.pki / "root")


def test_credentials_end_with_their_holders(tmp_path: Path) -> None:
    with machines(tmp_path, 2) as (m1, laptop):
        m1.init()
        assert not admits(m1, forge_root(m1.pki))
        m1.rusd("cert", "issue", "alice", "--out=first")
        m1.rusd("ctl", "user", "delete", "alice")
        assert not admits(m1, m1.home / "first" / "alice")
        m1.rusd("cert", "issue", "alice", "--role=root", "--valid-for=2d")
        # The restart may apply the deletion again.
        m1.kill()
        m1.restart()
        assert not admits(m1, m1.home / "first" / "alice")
        with connect(m1, m1.home / "alice") as alice, pytest.raises(StatusError, match="own CA"):
            alice.call(methods.ISSUE.path, b"", TIMEOUT_S)

        # The root role can add a CA, whose certificate of root must not reach the cluster's.
        company = CertificateAuthority.create("company")
        company.issue(pki.ROOT_USER).write(tmp_path, "root")
        m1.rusd("config", "set", "client-ca", company.credential.write(tmp_path, "ca")[0])
        wait_for(lambda: admits(m1, tmp_path / "root"), TIMEOUT_S, "the further CA")
        with connect(m1, tmp_path / "root") as root, pytest.raises(StatusError, match="own CA"):
            root.call(methods.ISSUE.path, b"", TIMEOUT_S)
        # Nor must its certificate with the name of an open invitation.
        invitation = parse_token(m1.invite()).certificate
        company.issue(pki.common_name(invitation.subject)).write(tmp_path, "guest")
        join = pb.JoinRequest(attempt=b"1", peer_url=laptop.peer_url).SerializeToString()
        with connect(m1, tmp_path / "guest") as guest, pytest.raises(StatusError, match="a token"):
            guest.call(methods.JOIN.path, join, TIMEOUT_S)
        m1.rusd("cert", "revoke", pki.serial_of(invitation))

        assert "the certificate of alice expires" in m1.doctor()
        m1.rusd("cert", "issue", "alice")
        assert "the certificate of alice" not in m1.doctor()

        m1.rusd("context", "export", tmp_path / "bob.json")
        laptop.rusd("context", "import", tmp_path / "bob.json", "--name=prod")
        laptop.rusd("invite", "--context=prod", "--valid-for=1s")
        disk = shutil.copytree(m1.pki, tmp_path / "disk")
        obstacles = m1.rusd("cert", "rotate-ca", "--wait=0s", code=1)
        named = re.search(r"exported context bob.json .* revoke .*?([0-9a-f]{12})", obstacles)
        assert named, obstacles
        m1.rusd("cert", "revoke", named[1])
        laptop.rusd("ctl", "--context=prod", "get", "a", "--command-timeout=1s", code=1)
        m1.rusd("cert", "revoke", "alice")
        m1.rusd("cert", "rotate-ca", "--wait=1m")
        for name in ("root.key", "server.key", "peer.key"):
            assert (disk / name).read_bytes() != (m1.pki / name).read_bytes()
