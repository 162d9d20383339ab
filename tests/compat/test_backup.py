"""Snapshots are interchangeable: etcd restores rusd's, and rusd restores etcd's.

The tests compare every key at every uncompacted revision, every watch event, leases with their
keys, and alarms. test_backup_versions.py covers users and roles.
"""

import json
import random
import shutil
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from rusd.backup.reader import BackupReader
from rusd.pb import rpc_pb2 as rpc
from rusd.pki.authority import CertificateAuthority
from rusd.pki.recovery_key import SecretKey
from tests.support.cluster.setup import admits, machines
from tests.support.compat.backup_versions import call_ok, restore_backup, start_without_health_check
from tests.support.compat.client import CompatClient
from tests.support.compat.store_dump import latest_hash_kv, read_content
from tests.support.members import Member, rusd_command, wait_for
from tests.support.methods import UNARY_METHODS
from tests.support.programs import run_command


@dataclass(frozen=True)
class SnapshotTools:
    """Runs etcdctl, etcdutl and `rusd snapshot`."""

    etcd_dir: Path
    """The directory of etcd, etcdctl and etcdutl."""

    def etcdctl(self, member: Member, *arguments: str | Path) -> str:
        return run_command(
            self.etcd_dir / "etcdctl", "--endpoints", member.client_url, *arguments
        ).stdout

    def etcdutl(self, *arguments: str | Path) -> str:
        return run_command(self.etcd_dir / "etcdutl", *arguments).stdout

    def older_than_36(self) -> bool:
        return self.etcdutl("version").split()[2] < "3.6"

    def rusd_snapshot(
        self, *arguments: str | Path, code: int = 0
    ) -> subprocess.CompletedProcess[str]:
        return run_command(*rusd_command(), "snapshot", *arguments, code=code)


@pytest.fixture
def tools(etcd_programs: Path) -> SnapshotTools:
    return SnapshotTools(etcd_programs)


MakeMember = Callable[..., Member]


@pytest.fixture
def make_member(tmp_path: Path, etcd_command: Sequence[str]) -> Iterator[MakeMember]:
    """A function that creates a member without starting it. It takes "etcd" or "rusd"."""
    members: list[Member] = []

    def create(program: str) -> Member:
        command = etcd_command if program == "etcd" else rusd_command()
        members.append(Member(command, tmp_path / f"{program}{len(members)}"))
        return members[-1]

    yield create
    for member in members:
        member.close()


def fill_randomly(member: Member, seed: int, steps: int = 300) -> None:
    """Writes a random history: puts, deletes, transactions, leases, large values, compactions."""
    print(f"seed {seed}")
    rng = random.Random(seed)
    keys = [b"key%02d" % number for number in range(40)] + [b"\x00odd\xff", b"\xff\xff"]
    client = CompatClient(member.channel())
    leases: list[int] = []

    def call(request: Any) -> Any:
        response = client.call(UNARY_METHODS[type(request)].name, request)
        assert response.response is not None, response
        return response.response

    def put() -> rpc.PutRequest:
        size = rng.choice((0, 10, 200, 5000, 20000))
        lease = rng.choice((0, 0, *leases[-2:]))
        return rpc.PutRequest(key=rng.choice(keys), value=rng.randbytes(size), lease=lease)

    for step in range(steps):
        match rng.randrange(10):
            case 0:
                call(rpc.DeleteRangeRequest(key=rng.choice(keys)))
            case 1:
                start = rng.randrange(40)
                call(rpc.DeleteRangeRequest(key=keys[start], range_end=b"key%02d" % (start + 3)))
            case 2:
                puts = {request.key: request for request in (put() for _ in range(6))}
                operations = [rpc.RequestOp(request_put=each) for each in puts.values()]
                call(rpc.TxnRequest(success=operations))
            case 3 if len(leases) < 6:
                leases.append(rng.randrange(1, 1 << 62))
                call(rpc.LeaseGrantRequest(ID=leases[-1], TTL=rng.randrange(1000, 9000)))
            case _:
                call(put())
        if step == steps // 2:
            call(rpc.LeaseRevokeRequest(ID=leases.pop()))
            revision = call(put()).header.revision
            call(rpc.CompactionRequest(revision=revision - 20, physical=True))
            # Also compact at a delete: a tombstone at the compact revision itself is kept.
            call(rpc.PutRequest(key=b"gone", value=b"1"))
            deleted = call(rpc.DeleteRangeRequest(key=b"gone")).header.revision
            call(rpc.CompactionRequest(revision=deleted, physical=True))
    client.close()


def assert_same_status(tools: SnapshotTools, backup: Path) -> dict[str, Any]:
    """Asserts that etcdutl and rusd report the same snapshot status, and returns it."""
    theirs = json.loads(tools.etcdutl("snapshot", "status", backup, "-w", "json"))
    ours: dict[str, Any] = json.loads(tools.rusd_snapshot("status", backup, "-w", "json").stdout)
    printed = (
        tools.etcdutl("snapshot", "status", backup),
        tools.rusd_snapshot("status", backup).stdout,
    )
    columns = [text.strip(", \n").split(", ") for text in printed]
    if tools.older_than_36():
        # Before 3.6, totalKey counts every item of every bucket, and no version follows the size.
        del theirs["totalKey"], columns[0][2], columns[1][2], columns[1][3:]
    assert {name: ours[name] for name in theirs} == theirs
    assert columns[1] == columns[0]
    return ours


@pytest.mark.soak
def test_etcd_restores_rusd_snapshot(
    tmp_path: Path, tools: SnapshotTools, make_member: MakeMember
) -> None:
    """Saves with etcdctl, restores with etcdutl, and compares the full history."""
    ours = make_member("rusd").start()
    fill_randomly(ours, seed=random.SystemRandom().randrange(1 << 32))
    expected = read_content(ours)
    backup = tmp_path / "backup"
    tools.etcdctl(ours, "snapshot", "save", backup)
    ours.stop()
    status = assert_same_status(tools, backup)
    assert (status["revision"], status["totalKey"]) == (expected.revision, len(expected.ranges[-1]))
    etcd = make_member("etcd")
    restore_backup((tools.etcd_dir / "etcdutl",), backup, etcd)
    etcd.start()
    assert read_content(etcd) == expected
    tools.etcdctl(etcd, "put", "written", "later")
    assert read_content(etcd).revision == expected.revision + 1
    tools.etcdctl(etcd, "defrag")
    etcd.stop()
    tools.etcdutl("defrag", "--data-dir", etcd.data_dir)
    etcd.start()
    assert read_content(etcd).revision == expected.revision + 1


def test_etcd_snapshot_survives_round_trip_through_rusd(
    tmp_path: Path, tools: SnapshotTools, make_member: MakeMember
) -> None:
    """Rusd serves the same content, and etcd has the same HashKV after the round trip."""
    etcd = make_member("etcd").start()
    fill_randomly(etcd, seed=random.SystemRandom().randrange(1 << 32))
    call_ok(etcd, "Alarm", rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, alarm=rpc.NOSPACE))
    expected = read_content(etcd)
    expected_hash = latest_hash_kv(etcd).hash
    first = tmp_path / "first"
    second = tmp_path / "second"
    tools.etcdctl(etcd, "snapshot", "save", first)
    etcd.stop()
    assert_same_status(tools, first)
    ours = make_member("rusd")
    restore_backup(rusd_command(), first, ours, "--bump-revision=0")
    start_without_health_check(ours)
    assert read_content(ours) == expected
    assert expected.alarms == [rpc.NOSPACE]
    tools.rusd_snapshot("save", second, "--endpoints", ours.client_url)
    ours.stop()
    tools.rusd_snapshot("verify", second)
    start_without_health_check(ours)
    assert read_content(ours) == expected
    again = make_member("etcd")
    restore_backup((tools.etcd_dir / "etcdutl",), second, again)
    start_without_health_check(again)
    assert read_content(again) == expected
    assert latest_hash_kv(again).hash == expected_hash


@pytest.mark.soak
@pytest.mark.parametrize("version", ["3.5", "3.7"])
def test_second_migration_with_etcdutl_keeps_the_revisions(
    tmp_path: Path, version: str, request: pytest.FixtureRequest
) -> None:
    """Once etcd has run on a snapshot of rusd, the data is etcd's, even without a write."""
    command = request.getfixturevalue("etcd_command" if version == "3.5" else "etcd37_command")
    tools = SnapshotTools(Path(command[0]).parent)
    backup = tmp_path / "backup"
    for number, program in enumerate((rusd_command(), command, rusd_command())):
        with closing(Member(program, tmp_path / str(number))) as member:
            if number:
                restore_backup((tools.etcd_dir / "etcdutl",), backup, member)
            member.start()
            if not number:
                fill_randomly(member, seed=4, steps=100)
                expected = read_content(member)
            assert read_content(member) == expected
            wait_for(partial(_has_settled_versions, member), 60, "etcd's versions")
            tools.rusd_snapshot("save", backup, "--endpoints", member.client_url)


def _has_settled_versions(member: Member) -> bool:
    versions = json.loads(member.get("/version"))
    expected = versions["etcdserver"].rpartition(".")[0] + ".0"
    return bool(versions["etcdcluster"] == versions.get("storage", expected) == expected)


@pytest.mark.soak
def test_restore_of_etcd_db_file_needs_skip_hash_check(
    tmp_path: Path, tools: SnapshotTools, make_member: MakeMember
) -> None:
    """The db file of a stopped etcd has no checksum, so it needs the flag, as with etcdutl."""
    etcd = make_member("etcd").start()
    fill_randomly(etcd, seed=4, steps=100)
    expected = read_content(etcd)
    etcd.stop()
    copy = Path(shutil.copy(etcd.data_dir / "member" / "snap" / "db", tmp_path / "db"))
    assert_same_status(tools, copy)
    ours = make_member("rusd")
    rejected = tools.rusd_snapshot("restore", copy, "--data-dir", ours.data_dir, code=1)
    assert "no checksum at its end" in rejected.stderr
    assert not ours.data_dir.exists()
    tools.rusd_snapshot("verify", copy, "--skip-hash-check")
    restore_backup(rusd_command(), copy, ours, "--skip-hash-check", "--bump-revision=0")
    assert read_content(ours.start()) == expected
    again = tools.rusd_snapshot(
        "restore", copy, "--skip-hash-check", "--data-dir", ours.data_dir, code=1
    )
    assert "not empty" in again.stderr


@pytest.mark.soak
@pytest.mark.extensions
def test_init_takes_an_etcd_snapshot_and_etcdutl_reads_a_sealed_one(
    make_member: MakeMember, tools: SnapshotTools, tmp_path: Path
) -> None:
    etcd = make_member("etcd").start()
    for words in ("user add shop --no-password", "role add root", "user grant-role shop root"):
        tools.etcdctl(etcd, *words.split())
    tools.etcdctl(etcd, "put", "greeting", "hello")
    tools.etcdctl(etcd, "snapshot", "save", tmp_path / "etcd.db")
    authority = CertificateAuthority.create("etcd's CA")
    ca_file, _ = authority.credential.write(tmp_path, "ca")
    cert, key = authority.issue("shop", server=False).write(tmp_path, "shop")
    with machines(tmp_path, 2) as (m1, m2):
        m1.init(f"--from={tmp_path}/etcd.db", f"--client-ca={ca_file}", "--bump-revision=0")
        assert "Authentication was off" in m1.log.read_text()
        files = f"--cacert={m1.pki}/client-ca.crt", f"--cert={cert}", f"--key={key}"
        etcdctl = partial(run_command, tools.etcd_dir / "etcdctl", *files, "--command-timeout=1m")
        found = etcdctl(f"--endpoints={m1.url}", "get", "greeting", "-w=json")
        assert json.loads(found.stdout)["header"]["revision"] == 2
        m2.join(m1.invite())
        assert ca_file.read_text() in (m2.pki / "client-ca.crt").read_text()
        etcdctl(f"--endpoints={m1.url}", "snapshot", "save", tmp_path / "sealed.db")
    with BackupReader(tmp_path / "sealed.db") as sealed:
        assert SecretKey.read_all(m1.pki / "recovery.key")[0].unseal(sealed.seal())
    tools.etcdutl("snapshot", "status", tmp_path / "sealed.db")
    tools.etcdutl("snapshot", "restore", tmp_path / "sealed.db", f"--data-dir={tmp_path}/restored")


@pytest.mark.soak
@pytest.mark.extensions
def test_role_root_can_be_granted_although_etcd_never_created_it(
    make_member: MakeMember, tools: SnapshotTools, tmp_path: Path
) -> None:
    etcd = make_member("etcd").start()
    tools.etcdctl(etcd, "put", "greeting", "hello")
    for words in ("user add root:secret", "user grant-role root root", "auth enable"):
        tools.etcdctl(etcd, *words.split())
    tools.etcdctl(etcd, "--user=root:secret", "snapshot", "save", tmp_path / "etcd.db")
    with machines(tmp_path, 1) as (m1,):
        m1.init(f"--from={tmp_path}/etcd.db")
        assert "root" not in m1.rusd("ctl", "role", "list")
        m1.rusd("cert", "issue", "admin", "--role=root")
        assert admits(m1, "admin", m1)
