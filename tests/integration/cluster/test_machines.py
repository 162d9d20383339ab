"""The later days of a machine from `rusd init` or `rusd join`, with real members."""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from rusd.config.machine import read_machine
from rusd.pb.machine_pb2 import MachineRecord
from rusd.pki.authority import CertificateAuthority
from rusd.pki.directory import PkiDirectory
from tests.support.cluster.setup import TIMEOUT_S, Machine, machines
from tests.support.members import free_ports, rusd_command, wait_for

pytestmark = pytest.mark.extensions


def grow(first: Machine, *others: Machine) -> None:
    for each in others:
        each.join(first.invite(), f"--name={each.home.name}")


def value_on(machine: Machine, key: str = "greeting") -> bytes:
    with machine.client() as client:
        return client.get(key).value


def is_retired(machine: Machine) -> bool:
    return read_machine(machine.pki).state == MachineRecord.RETIRED


@pytest.fixture
def three(tmp_path: Path) -> Iterator[list[Machine]]:
    with machines(tmp_path, 3) as (m1, m2, m3):
        m1.init("--name=m1")
        grow(m1, m2, m3)
        m1.wait_for_voters(m1, m2, m3)
        with m1.client() as client:
            client.put("greeting", "hello")
        yield [m1, m2, m3]


def test_cluster_shrinks_and_is_uninstalled(three: list[Machine]) -> None:
    m1, m2, m3 = three
    assert "still a member" in m1.local("reset", "--yes", code=1)
    m3.kill()
    assert "m3 cannot be reached" in m1.local("leave", code=1)
    m3.restart()

    output = m1.local("leave")
    assert "Removed m1" in output
    assert m1.wait_for_exit() in (0, -15)
    m2.wait_for_voters(m2, m3)
    assert "is retired" in m1.local("leave")
    assert "is retired" in m1.rusd(f"--config-file={m1.directory}/rusd.yaml", code=1)
    assert "reset" in m1.rusd("init", *m1.options, code=1)
    token = m2.invite()
    assert "reset" in m1.rusd("join", token, *m1.options, code=1)
    # The other machines' contexts have followed, or they would report the first machine as down.
    assert "CRITICAL" not in m2.doctor()

    (m1.directory / "data" / "notes.txt").write_text("an operator's")
    assert "add --yes" in m1.local("reset", code=1)
    assert (m1.directory / "data" / "member").exists()
    assert str(m1.directory / "data" / "member") in m1.local("reset", "--yes")
    assert [x.name for x in m1.home.rglob("*") if x.is_file() and x != m1.log] == ["notes.txt"]
    assert "nothing to erase" in m1.local("reset", "--yes")
    shutil.rmtree(m1.directory)
    m1.join(token, "--name=m1")
    m2.wait_for_voters(m1, m2, m3)
    assert value_on(m1) == b"hello"

    m2.local("leave")
    m3.local("leave")
    assert "only voter" in m1.local("leave", code=1)
    assert "only copy" in m1.local("reset", "--yes", code=1)
    m2.local("reset", "--yes")
    assert value_on(m1) == b"hello"
    m1.local("reset", "--yes", "--erase-data")
    assert "only copy" in m3.local("reset", "--yes", code=1)
    m3.local("reset", "--yes", "--erase-data")
    assert not any(each.directory.exists() for each in three)


@pytest.mark.soak
@pytest.mark.parametrize("keeps_data", [True, False])
def test_machine_that_is_removed_while_down_retires(three: list[Machine], keeps_data: bool) -> None:
    m1, m2, m3 = three
    m3.kill()
    m1.rusd("ctl", "member", "remove", "m3")
    for token in m1.invite(), m3.token:
        assert "does not have that member" in m3.rusd("join", token, *m3.options, code=1)
    if not keeps_data:
        shutil.rmtree(m3.directory / "data")
    m3.start("--config-file", str(m3.directory / "rusd.yaml"), until=b"")
    m3.wait_for_exit()
    assert is_retired(m3)
    m1.wait_for_voters(m1, m2)
    m3.local("reset", "--yes")


@pytest.mark.soak
def test_only_voter_hands_over_to_its_learner(tmp_path: Path) -> None:
    with machines(tmp_path, 2) as (m1, m2):
        m1.init("--name=m1")
        m1.rusd("ctl", "put", "greeting", "hello")
        grow(m1, m2)
        m1.rusd("cert", "kubeadm")
        settings = yaml.safe_load((m1.home / "kubernetes" / "kubeadm-rusd.yaml").read_text())
        assert settings["etcd"]["external"]["endpoints"] == [m1.url]
        assert "Transferred the leadership to m2" in m1.local("leave")
        m2.wait_for_voters(m2)
        assert value_on(m2) == b"hello"


def move(machine: Machine, address: str) -> None:
    machine.start("move", f"--dir={machine.directory}", f"--address={address}")
    machine.url = f"https://{address}:{machine.url.rpartition(':')[2]}"


def test_machines_move_one_at_a_time(three: list[Machine], tmp_path: Path) -> None:
    m1, m2, m3 = three
    config = m2.directory / "rusd.yaml"
    config.write_text(f"{config.read_text()}# An operator's comment.\n")
    before = config.read_text()
    assert "not an address of this machine" in m2.local("move", "--address=192.0.2.1", code=1)
    taken = m1.peer_url.rpartition(":")[2]
    assert "m1 has the address" in m2.local("move", f"--peer-port={taken}", code=1)
    own = m2.url.rpartition(":")[2]
    assert "two different ports" in m2.local("move", f"--peer-port={own}", code=1)
    assert config.read_text() == before

    # A copy of a running member's machine must neither take its place nor remove it.
    clone = Machine(tmp_path / "clone")
    shutil.copytree(m2.pki, clone.pki)
    (clone.directory / "rusd.yaml").write_text(before.replace(str(m2.home), str(clone.home)))
    assert "is a copy" in clone.local("move", "--address=127.0.0.9", code=1)
    assert "is a copy" in clone.local("leave", code=1)

    move(m2, "127.0.0.2")
    assert "An operator's comment" in config.read_text()
    assert "already at" in m2.local("move", "--address=127.0.0.2")
    # The move needs this member's own vote, and its old address is gone.
    m3.kill()
    m1.kill()
    move(m1, "127.0.0.3")
    m3.restart()
    m3.wait_for_voters(m1, m2, m3)
    members = json.loads(m3.rusd("ctl", "member", "list", "-w", "json"))["members"]
    hosts = sorted(each["peerURLs"][0].rpartition(":")[0] for each in members)
    assert hosts == [f"https://127.0.0.{number}" for number in (1, 2, 3)]
    assert value_on(m1) == b"hello"
    wait_for(lambda: "CRITICAL" not in m3.doctor(), TIMEOUT_S, "a healthy cluster")


@pytest.mark.soak
def test_machine_moves_after_missing_the_leaders_move(three: list[Machine]) -> None:
    m1, m2, m3 = three
    m3.kill()
    move(m2, "127.0.0.2")
    # The command may first wait for m3, which its context still names.
    m2.run("env", "ETCDCTL_COMMAND_TIMEOUT=20s", *rusd_command(), "ctl", "move-leader", "m2")
    move(m3, "127.0.0.3")
    m3.wait_for_voters(m1, m2, m3)

    # The silent members may be moving too.
    m1.kill()
    m2.kill()
    assert "has no quorum" in m3.local("move", "--address=127.0.0.4", code=1)


@pytest.mark.soak
def test_learner_that_has_moved_is_still_promoted(tmp_path: Path) -> None:
    with machines(tmp_path, 3) as (m1, m2, m3):
        m1.init()
        grow(m1, m2)
        move(m2, "127.0.0.2")
        grow(m1, m3)
        m1.wait_for_voters(m1, m2, m3)


@pytest.mark.soak
def test_first_machine_never_serves_beside_its_cluster(tmp_path: Path) -> None:
    with machines(tmp_path, 3) as (m1, m2, m3):
        m1.init("--name=m1")
        m1.kill()
        data = m1.directory / "data"
        shutil.copytree(data, tmp_path / "first-day")
        data.rename(tmp_path / "unmounted")
        m1.restart(until=b"it was the cluster's only member")
        m1.kill()
        shutil.rmtree(data)
        (tmp_path / "unmounted").rename(data)
        m1.restart()
        grow(m1, m2, m3)
        m1.wait_for_voters(m1, m2, m3)
        m1.rusd("ctl", "put", "greeting", "hello")

        for each in m1, m2, m3:
            each.kill()
        shutil.rmtree(data)
        (tmp_path / "first-day").rename(data)
        m1.restart(until=b"data is an old copy")
        m2.restart(until=b"")
        m3.restart()
        m3.wait_for_voters(m1, m2, m3)
        assert value_on(m1) == b"hello"

        m1.kill()
        shutil.rmtree(m1.directory)
        assert "an existing cluster has a member" in m1.rusd("init", *m1.options, code=1)
        assert not m1.directory.exists()
        m1.join(m2.invite(), "--name=m1")
        m2.wait_for_voters(m1, m2, m3)


@pytest.mark.soak
def test_only_voter_resumes_after_a_crash_during_a_join(tmp_path: Path) -> None:
    with machines(tmp_path, 2) as (m1, m2):
        m1.init()
        m2.start("join", m1.invite(), *m2.options, until=b"")
        wait_for(lambda: read_machine(m1.pki).others, TIMEOUT_S, "the learner", 0.002)
        m1.kill()
        m2.kill()
        m1.restart()


@pytest.mark.soak
def test_lost_and_outdated_keys_are_repaired(three: list[Machine], tmp_path: Path) -> None:
    m1, m2, m3 = three
    m3.kill()
    shutil.copytree(m3.pki, tmp_path / "before-rotation")
    for name in ("peer.crt", "server.crt", "root.crt", "client.crl", "peer-ca.crt", "machine.json"):
        (m3.pki / name).write_bytes((m3.pki / name).read_bytes()[:100])
    m3.restart()
    assert len(read_machine(m3.pki).others) == 2
    assert "already joined" in m3.rusd("join", m1.invite(), *m3.options)

    revoke_tokens(m1)
    m1.rusd("cert", "rotate-ca", "--wait=1m")
    m3.kill()
    shutil.rmtree(m3.pki)
    assert "rusd join" in m3.rusd(f"--config-file={m3.directory}/rusd.yaml", code=1)
    m3.join(m1.invite())
    m3.kill()
    shutil.rmtree(m3.pki)
    (tmp_path / "before-rotation").rename(m3.pki)
    m3.join(m1.invite())
    m2.wait_for_voters(m1, m2, m3)
    assert value_on(m3) == b"hello"
    assert not list((m3.directory / "data").glob("quarantine-*"))


def revoke_tokens(machine: Machine) -> None:
    for line in machine.rusd("cert", "list").splitlines():
        if "token" in line and "valid" in line:
            machine.rusd("cert", "revoke", line.split()[1])


@pytest.mark.soak
def test_replacing_one_of_several_lost_members_needs_a_confirmation(three: list[Machine]) -> None:
    m1, m2, m3 = three
    parent = m1.home.parent
    (parent / "more").mkdir()
    with machines(parent / "more", 2) as (learner, new):
        learner.join(m1.invite(), "--name=learner")
        learner.kill()
        m3.kill()
        token = m1.invite()

        def refusal() -> str:
            return new.rusd("join", token, *new.options, "--replace=m3", code=1, input="")

        wait_for(lambda: "neither can learner" in refusal(), TIMEOUT_S, "the question")
        assert list(new.home.iterdir()) == []
        new.join(token, "--replace=m3", "--yes", "--name=new")
        m1.rusd("ctl", "member", "remove", "learner")
        m1.wait_for_voters(m1, m2, new)

        m2.kill()
        new.kill()
        assert "no quorum" in m1.rusd("invite", code=1)


@pytest.mark.soak
def test_joined_machine_inherits_the_names_and_the_client_cas(tmp_path: Path) -> None:
    with machines(tmp_path, 2) as (m1, m2):
        m1.init("--host=db.example.test")
        company = CertificateAuthority.create("company").credential.certificate_pem
        with (m1.pki / "client-ca.crt").open("ab") as file:
            file.write(company)
        grow(m1, m2)
        assert "db.example.test" in PkiDirectory(m2.pki).hosts()
        assert "config set client-ca" in m1.doctor()

        m1.rusd("config", "set", "client-ca", m1.pki / "client-ca.crt")
        m1.rusd("config", "set", "endpoints", "https://lb.example.test:443")
        m1.rusd("config", "unset", "hosts")
        for each in m1, m2:
            wait_for(
                lambda pki=each.pki: (
                    company in (pki / "client-ca.crt").read_bytes()
                    and set(PkiDirectory(pki).hosts())
                    == {"lb.example.test", "localhost", "127.0.0.1", "::1"}
                ),
                TIMEOUT_S,
                "the new files",
            )
        assert "config set client-ca" not in m1.doctor()
        assert "--endpoints=https://lb.example.test:443 " in m1.rusd("cert", "issue", "shop")
        m1.rusd("config", "unset", "client-ca")
        for each in m1, m2:
            path = each.pki / "client-ca.crt"
            wait_for(lambda path=path: company not in path.read_bytes(), TIMEOUT_S, "the removal")


@pytest.mark.soak
def test_localhost_is_not_reachable_from_other_machines(tmp_path: Path) -> None:
    with machines(tmp_path, 1) as (machine,):
        client, peer = free_ports(2)
        machine.init("--address=localhost", f"--client-port={client}", f"--peer-port={peer}")
        assert "0.0.0.0" not in (machine.directory / "rusd.yaml").read_text()
        machine.rusd("healthcheck")
