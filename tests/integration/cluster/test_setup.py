"""`rusd init`, `invite`, `join` and `cert`, with real members."""

import re
import shutil
import subprocess
import tarfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import count
from pathlib import Path
from threading import Event

import pytest
import yaml
from cryptography.hazmat.primitives.serialization import pkcs12

from rusd.cli.setup import methods
from rusd.client import Client
from rusd.client.connection import SingleConnection
from rusd.client.errors import StatusError
from rusd.client.options import Options
from rusd.pb import pki_pb2 as pb
from rusd.pki import state as pki
from rusd.pki.authority import CertificateAuthority, Credential
from rusd.pki.directory import PkiDirectory
from rusd.pki.token import parse_token
from tests.support.cluster.setup import TIMEOUT_S, Machine, machines
from tests.support.members import wait_for
from tests.support.requirements import require_program

pytestmark = pytest.mark.extensions


def files_below(directory: Path) -> dict[Path, bytes]:
    return {each: each.read_bytes() for each in directory.rglob("*") if each.is_file()}


def connect(member: Machine, stem: Path) -> SingleConnection:
    """Connects with the certificate and the key whose paths begin with `stem`."""
    cacert = member.pki / "client-ca.crt"
    options = Options((member.url,), cacert=cacert, cert=f"{stem}.crt", key=f"{stem}.key")
    return SingleConnection(options._replace(dial_timeout=TIMEOUT_S))


def test_one_command_per_machine_gives_a_secure_cluster_that_heals(
    tmp_path: Path, etcd_programs: Path
) -> None:
    for program in ("ip", "curl"):
        require_program(program, "apt install iproute2 curl")
    if subprocess.run(("unshare", "--net", "true"), capture_output=True, check=False).returncode:
        pytest.skip("cannot create namespaces")
    with machines(tmp_path, 4, isolated=True) as (m1, m2, m3, m4):
        m1.init()
        m2.join(m1.invite())
        m3.join(m1.invite(), "--name=m3")
        m1.wait_for_voters(m1, m2, m3)
        assert "m3" in m2.rusd("status")
        shutil.move(m1.pki / "recovery.key", m1.home)
        report = m1.doctor()
        assert re.findall(r"^(?:WARNING|CRITICAL) \[(\S+)\]", report, re.M) == ["backup"], report

        m1.rusd("cert", "issue", "alice", "--prefix", "/app/")
        etcdctl = etcd_programs / "etcdctl", "--endpoints", m2.url, "--cacert", "rusd-ca.crt"
        as_alice = *etcdctl, "--cert", "alice.crt", "--key", "alice.key"
        m1.run(*as_alice, "put", "/app/greeting", "hello")
        assert "permission denied" in m1.run(*as_alice, "get", "/other", code=1)

        def failure(url: str, *flags: str | Path) -> str:
            script = 'curl --silent --show-error --insecure "$@" 2>&1 > /dev/null; true'
            return m1.run("sh", "-c", script, "curl", f"{url}/version", *flags)

        def wait_for_rejection(port: str, reason: str) -> None:
            line = f"rejected connection on {port} endpoint.*{reason}"
            wait_for(lambda: re.search(line, m2.log.read_text()), TIMEOUT_S, line)

        root = "--cert", m1.pki / "root.crt", "--key", m1.pki / "root.key"
        peer = "--cert", m1.pki / "peer.crt", "--key", m1.pki / "peer.key"
        assert failure(m2.url, *root) == ""
        for port, url, of_other_port in (("client", m2.url, peer), ("peer", m2.peer_url, root)):
            assert failure(url)
            wait_for_rejection(port, "did not return a certificate")
            assert failure(url, *of_other_port)
            wait_for_rejection(port, "failed to verify certificate")

        # The first member's flags name no other, and it still must not start a new cluster.
        m1.kill()
        shutil.rmtree(m1.home / "rusd" / "data")
        m1.restart()
        m1.wait_for_voters(m1, m2, m3)

        token = m2.invite()
        assert "is running" in m4.rusd("join", token, *m4.options, "--replace=m3", code=1)
        m3.kill()
        lost = 'receiving nothing from m3.*"connected":false'
        wait_for(lambda: re.search(lost, m2.log.read_text()), TIMEOUT_S, "a lost peer")
        assert "add --replace m3" in m4.rusd("join", token, *m4.options, code=1)
        m4.join(token, "--replace=m3")
        m1.wait_for_voters(m1, m2, m4)
        assert m4.rusd("ctl", "get", "/app/greeting", "--print-value-only") == "hello\n"


@pytest.mark.soak
def test_survivor_of_a_quorum_loss_is_forced_and_invites_new_machines(tmp_path: Path) -> None:
    with machines(tmp_path, 5) as (m1, m2, m3, m4, m5):
        m1.init()
        m2.join(m1.invite())
        m3.join(m1.invite(), "--name=m3")
        m1.wait_for_voters(m1, m2, m3)
        with m2.client() as client:
            client.put("greeting", "hello")
        for each in m1, m2, m3:
            each.kill()
        config_file = m2.home / "rusd" / "rusd.yaml"
        settings = config_file.read_text()
        config_file.write_text(f"{settings}force-new-cluster: true\n")
        m2.restart()
        config_file.write_text(settings)
        m4.join(m2.invite(), "--name=m4")
        m5.join(m2.invite(), "--name=m5")
        m2.wait_for_voters(m2, m4, m5)
        assert m5.rusd("ctl", "get", "greeting", "--print-value-only") == "hello\n"


@pytest.mark.soak
def test_token_of_a_member_that_is_not_ready_is_not_called_used(tmp_path: Path) -> None:
    with machines(tmp_path, 2) as (m1, m2):
        m1.init()
        token = m1.invite()
        m1.kill()
        assert "cannot reach" in m2.rusd("join", token, *m2.options, code=1)
        # Without its data, the member waits.
        shutil.rmtree(m1.home / "rusd" / "data")
        m1.restart(until=b"has been a member")
        wait_for(
            lambda: "is not ready" in m2.rusd("join", token, *m2.options, code=1),
            TIMEOUT_S,
            "the right reason",
        )


@pytest.mark.soak
def test_certificates_are_renewed_and_rotated_under_load_while_a_member_is_down(
    tmp_path: Path,
) -> None:
    with machines(tmp_path, 3) as (m1, m2, m3), ThreadPoolExecutor(1) as pool:
        m1.init("--cert-lifetime=12s")
        m2.join(m1.invite())
        m3.join(m1.invite(), "--name=m3")
        m1.wait_for_voters(m1, m2, m3)
        m1.rusd("cert", "issue", "alice", "--prefix=/", "--out=old")
        done = Event()

        def write() -> int:
            """Writes through both members, and connects again from time to time."""
            for number in count():
                with (m1, m2)[number % 2].client() as client:
                    for _ in range(20):
                        client.put("/load", str(number))
                        time.sleep(0.01)
                if done.is_set():
                    return number
            raise AssertionError

        def alice(directory: str) -> Client:
            files = (m1.home / directory / x for x in ("rusd-ca.crt", "alice.crt", "alice.key"))
            options = dict(zip(("cacert", "cert", "key"), files, strict=True))
            return Client([m2.url], timeout=TIMEOUT_S, **options)

        m3.kill()
        load = pool.submit(write)
        try:
            obstacles = m1.rusd("cert", "rotate-ca", "--wait=0s", code=1)
            assert "the member m3 has not confirmed" in obstacles
            assert "alice has no certificate from the new CA" in obstacles

            seen = set()
            wait_for(
                lambda: seen.add((m1.pki / "peer.crt").read_bytes()) or len(seen) > 3,
                TIMEOUT_S,
                "three renewals",
            )
            assert pki.expiry(pki.decode((m3.pki / "peer.crt").read_text())) < time.time()
            m3.restart()

            m1.rusd("cert", "issue", "alice", "--out=new")
            with alice("old") as connected:
                connected.put("/old", "1")
                obstacles = m1.rusd("cert", "rotate-ca", "--wait=0s", code=1)
                assert "alice is connected" in obstacles
                assert "not confirmed" not in obstacles
                connected.put("/old", "2")
            assert "is complete" in m2.rusd("cert", "rotate-ca", "--wait=1m")
            for each in (m1, m2, m3):
                assert len(pki.issuer_names(PkiDirectory(each.pki).load())) == 1
            with alice("new") as renewed:
                renewed.put("/new", "1")
            # kube-apiserver reloads its certificate, but keeps its CA file until it restarts.
            shutil.copy(m1.home / "old" / "rusd-ca.crt", m1.home / "new")
            with alice("new") as renewed:
                renewed.put("/new", "2")
            with pytest.raises(ConnectionError):
                connect(m3, m1.home / "old" / "alice")
            assert "CRITICAL" not in m1.doctor()
            seen.clear()
            wait_for(
                lambda: seen.add((m1.pki / "peer.crt").read_bytes()) or len(seen) > 1,
                TIMEOUT_S,
                "a renewal by the new CA",
            )
        finally:
            done.set()
        last = load.result()
        with m3.client() as client:
            assert client.get("/load").value == str(last).encode()


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machine]:
    """The only voter of a cluster with an archive and an audit log."""
    with machines(tmp_path_factory.mktemp("setup"), 1) as (machine,):
        home = machine.home
        machine.init("--archive-url", f"file://{home}/archive", f"--audit-log={home}/audit.log")
        yield machine


@pytest.fixture
def other(tmp_path: Path) -> Iterator[Machine]:
    with machines(tmp_path, 1) as (machine,):
        yield machine


def remove(member: Machine, machine: Machine) -> None:
    rows = member.rusd("ctl", "member", "list").splitlines()
    (member_id,) = [row.split(",")[0] for row in rows if machine.peer_url in row]
    member.rusd("ctl", "member", "remove", member_id)


@pytest.mark.soak
def test_repeated_commands_change_nothing(member: Machine, other: Machine) -> None:
    token = member.invite()
    before = files_below(member.pki), (member.home / "rusd" / "rusd.yaml").read_text()
    assert "already running" in member.rusd("init", *member.options)
    assert "with another name" in member.rusd("init", *member.options, "--name=x", code=1)
    assert "another address" in member.rusd("init", *member.options, "--peer-port=1", code=1)
    assert (files_below(member.pki), (member.home / "rusd" / "rusd.yaml").read_text()) == before

    # This is what an `init` leaves that is interrupted before its last file.
    (other.home / ".config").write_text("")
    assert "Not a directory" in other.rusd("init", *other.options, code=1)
    (other.home / ".config").unlink()
    keys = {x: y for x, y in files_below(other.pki).items() if x.suffix != ".json"}
    cas = PkiDirectory(other.pki).load().generations
    assert "belongs to another cluster" in other.rusd("join", token, *other.options, code=1)
    other.init()
    assert keys.items() <= files_below(other.pki).items()
    assert PkiDirectory(other.pki).load().generations == cas
    other.kill()
    (other.home / "rusd" / "rusd.yaml").unlink()
    assert "keys of an existing cluster" in other.rusd("init", *other.options, code=1)
    (other.pki / "machine.json").unlink()
    assert "data belongs to another cluster" in other.rusd("init", *other.options, code=1)


@pytest.mark.soak
def test_bad_input_to_init_leaves_no_file(other: Machine) -> None:
    for flags, message in (
        (["--archive-ulr=x"], "did you mean --archive-url"),
        (["--cert-file=x"], "cannot be used here"),
        (["--extensions=none"], "--pki-dir requires the pki extension"),
        (["--address=192.0.2.1"], "is not an address of this machine"),
    ):
        assert message in other.rusd("init", *other.options, *flags, code=1)
        assert list(other.home.iterdir()) == []


@pytest.mark.soak
def test_token_works_once_and_no_secret_leaves_the_directory(
    member: Machine, other: Machine, tmp_path: Path
) -> None:
    def rejection(machine: Machine, token: str) -> str:
        message = machine.rusd("join", "-", *machine.options, input=token, code=1)
        assert list(machine.home.iterdir()) == []
        return message

    expired = member.invite("--valid-for=1s")
    token = member.invite()
    revoked = member.invite()
    member.rusd("cert", "revoke", pki.serial_of(parse_token(revoked).certificate)[:12])
    assert "incomplete or mistyped" in rejection(other, token[:-9])
    assert token not in other.rusd("join", f"--token-file={token}", *other.options, code=1)
    (tmp_path / "utf-16").write_text(f"{revoked}\r\n", encoding="utf-16")
    from_file = "join", f"--token-file={tmp_path / 'utf-16'}", *other.options
    assert "was revoked" in other.rusd(*from_file, code=1)
    assert "was revoked" in rejection(other, revoked)
    assert "has expired" in rejection(other, expired)

    # The command fails after it has redeemed the token, because it cannot write its context.
    (other.home / ".config").write_text("")
    (other.home / "token").write_text(f"{token}\r\n", encoding="utf-8-sig")
    command = "join", f"--token-file={other.home / 'token'}", *other.options
    assert "Not a directory" in other.rusd(*command, code=1)
    second = Machine(tmp_path / "second")
    assert "already been used" in rejection(second, token)
    assert "keys of an existing cluster" in other.rusd("init", *other.options, code=1)
    (other.home / ".config").unlink()
    other.start(*command)
    assert "already been used" in rejection(second, token)
    assert "already running" in other.rusd(*command)

    member.rusd("ctl", "put", "greeting", "hello")
    member.rusd("snapshot", "save", tmp_path / "snapshot.db")
    member.doctor("--bundle", tmp_path / "bundle.tar.gz")
    with tarfile.open(tmp_path / "bundle.tar.gz") as bundle:
        outputs = [bundle.extractfile(each).read() for each in bundle if each.isfile()]
    wait_for(lambda: files_below(member.home / "archive"), TIMEOUT_S, "a backup")
    remove(member, other)
    paths = member.log, other.log, member.home / "audit.log", tmp_path / "snapshot.db"
    outputs += [each.read_bytes() for each in paths]
    outputs += files_below(member.home / "archive").values()
    outputs += files_below(member.home / "rusd" / "data").values()
    (generation,) = PkiDirectory(member.pki).load().generations
    keys = (each.key.splitlines()[1] for each in (generation.client, generation.peer))
    for secret in (*keys, token[50:90], "PRIVATE KEY"):
        assert not any(secret.encode() in each for each in outputs)
    assert "Join" in (member.home / "audit.log").read_text()


@pytest.mark.soak
def test_only_root_issues_and_only_an_invitation_joins(member: Machine, tmp_path: Path) -> None:
    member.rusd("cert", "issue", "bob", f"--out={tmp_path}")
    token = parse_token(member.invite())
    Credential(token.certificate, token.key).write(tmp_path, "token")
    name = pki.common_name(token.certificate.subject)
    assert "not begin with" in member.rusd("cert", "issue", name, code=1)
    request = pb.JoinRequest(peer_url="https://127.0.0.1:1", host_name="x").SerializeToString()
    with closing(connect(member, tmp_path / "bob")) as bob:
        with pytest.raises(StatusError, match="needs a token"):
            bob.call(methods.JOIN.path, request, TIMEOUT_S)
        member.rusd("ctl", "auth", "disable")
        try:
            with pytest.raises(StatusError, match="permission denied"):
                bob.call(methods.ISSUE.path, b"", TIMEOUT_S)
        finally:
            member.rusd("ctl", "auth", "enable")
    with closing(connect(member, tmp_path / "token")) as invited:
        for path in (methods.ISSUE.path, "/etcdserverpb.Cluster/MemberList"):
            with pytest.raises(StatusError, match=r"permission denied|user name not found"):
                invited.call(path, b"", TIMEOUT_S)

    member.rusd("cert", "revoke", "bob")
    assert re.search(r"bob .* revoked", member.rusd("cert", "list"))
    with pytest.raises(ConnectionError):
        connect(member, tmp_path / "bob")


def test_files_for_kubeadm_and_for_a_browser_log_in(member: Machine, tmp_path: Path) -> None:
    member.rusd("cert", "kubeadm", f"--out={tmp_path}")
    external = yaml.safe_load((tmp_path / "kubeadm-rusd.yaml").read_text())["etcd"]["external"]
    cacert, cert, key = (
        tmp_path / Path(external[field]).relative_to("/etc/kubernetes")
        for field in ("caFile", "certFile", "keyFile")
    )
    assert key.stat().st_mode & 0o777 == 0o600
    with Client(external["endpoints"], cacert=cacert, cert=cert, key=key) as client:
        client.compact(client.put("/registry/health", "").revision)
    assert "was left as it is" in member.rusd("cert", "kubeadm", f"--out={tmp_path}")
    CertificateAuthority.create("etcd-ca").credential.write(cacert.parent, "ca")
    assert "would be overwritten" in member.rusd("cert", "kubeadm", f"--out={tmp_path}", code=1)
    cacert = member.pki / "client-ca.crt"

    output = member.rusd("cert", "issue", "carol", "--role=root", "--browser", f"--out={tmp_path}")
    (password,) = re.findall(r"password ([0-9a-f]{20,})", output)
    bundle = pkcs12.load_pkcs12((tmp_path / "carol.p12").read_bytes(), password.encode())
    cert, key = Credential(bundle.cert.certificate, bundle.key).write(tmp_path, "carol")
    with Client([member.url], cacert=cacert, cert=cert, key=key) as client:
        assert client.auth.authenticate("carol", password)


@pytest.mark.soak
def test_member_with_ordinary_flags_joins_until_it_is_revoked(
    member: Machine, other: Machine
) -> None:
    output = member.rusd("cert", "member", "plain", "--host=127.0.0.1", f"--out={other.home}")
    _, *flags = output.splitlines()[-1].split()
    urls = {
        "listen-client": other.url,
        "advertise-client": other.url,
        "listen-peer": other.peer_url,
    }
    flags += [f"--{name}-urls={url}" for name, url in urls.items()]
    other.start(*flags, "--name=plain", f"--data-dir={other.home}/data", f"--join={member.url}")
    assert "plain has not confirmed" in member.rusd("cert", "rotate-ca", "--wait=0s", code=1)

    # The member's peer certificate gives all data, so the revocation must cover it too.
    (serial,) = re.findall(r"([0-9a-f]{12}) .* member plain", member.rusd("cert", "list"))
    assert "in force, but plain did not confirm" in member.rusd("cert", "revoke", serial, code=1)
    line = r"rejected connection on peer endpoint.*revoked"
    wait_for(lambda: re.search(line, member.log.read_text()), TIMEOUT_S, line)
    remove(member, other)
