"""Snapshots are interchangeable: etcd restores rusd's, and rusd restores etcd's.

The tests compare every key at every uncompacted revision, every watch event, leases with their
keys, and alarms. test_backup_versions.py covers users and roles.
"""

import json
import random
import shutil
import subprocess
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from rusd.pb import rpc_pb2 as rpc
from tests.cluster.calls import ask, hash_kv
from tests.compat.backup_versions import restore, start
from tests.compat.client import Client
from tests.compat.store_dump import content
from tests.members import Member, rusd_command
from tests.methods import UNARY
from tests.programs import run


@dataclass(frozen=True)
class Tools:
    """Runs etcdctl, etcdutl and `rusd snapshot`."""

    etcd: Path
    """The directory of etcd, etcdctl and etcdutl."""

    def etcdctl(self, member: Member, *arguments: str | Path) -> str:
        return run(self.etcd / "etcdctl", "--endpoints", member.client_url, *arguments).stdout

    def etcdutl(self, *arguments: str | Path) -> str:
        return run(self.etcd / "etcdutl", *arguments).stdout

    def older_than_36(self) -> bool:
        return self.etcdutl("version").split()[2] < "3.6"

    def rusd(self, *arguments: str | Path, code: int = 0) -> subprocess.CompletedProcess[str]:
        return run(*rusd_command(), "snapshot", *arguments, code=code)


@pytest.fixture
def tools(etcd_programs: Path) -> Tools:
    return Tools(etcd_programs)


Make = Callable[..., Member]


@pytest.fixture
def make(tmp_path: Path, etcd_command: Sequence[str]) -> Iterator[Make]:
    """A function that creates a member without starting it. It takes "etcd" or "rusd"."""
    made: list[Member] = []

    def one(program: str) -> Member:
        command = etcd_command if program == "etcd" else rusd_command()
        made.append(Member(command, tmp_path / f"{program}{len(made)}"))
        return made[-1]

    yield one
    for member in made:
        member.close()


def fill(member: Member, seed: int, steps: int = 300) -> None:
    """Writes a random history: puts, deletes, transactions, leases, large values, compactions."""
    print(f"seed {seed}")
    chance = random.Random(seed)
    keys = [b"key%02d" % number for number in range(40)] + [b"\x00odd\xff", b"\xff\xff"]
    client = Client(member.channel())
    leases: list[int] = []

    def call(request: Any) -> Any:
        answer = client.call(UNARY[type(request)].name, request)
        assert answer.response is not None, answer
        return answer.response

    def put() -> rpc.PutRequest:
        size = chance.choice((0, 10, 200, 5000, 20000))
        lease = chance.choice((0, 0, *leases[-2:]))
        return rpc.PutRequest(key=chance.choice(keys), value=chance.randbytes(size), lease=lease)

    for step in range(steps):
        match chance.randrange(10):
            case 0:
                call(rpc.DeleteRangeRequest(key=chance.choice(keys)))
            case 1:
                start = chance.randrange(40)
                call(rpc.DeleteRangeRequest(key=keys[start], range_end=b"key%02d" % (start + 3)))
            case 2:
                puts = {request.key: request for request in (put() for _ in range(6))}
                operations = [rpc.RequestOp(request_put=each) for each in puts.values()]
                call(rpc.TxnRequest(success=operations))
            case 3 if len(leases) < 6:
                leases.append(chance.randrange(1, 1 << 62))
                call(rpc.LeaseGrantRequest(ID=leases[-1], TTL=chance.randrange(1000, 9000)))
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


def same_status(tools: Tools, backup: Path) -> dict[str, Any]:
    """Asserts that etcdutl and rusd report the same snapshot status, and returns it."""
    theirs = json.loads(tools.etcdutl("snapshot", "status", backup, "-w", "json"))
    ours: dict[str, Any] = json.loads(tools.rusd("status", backup, "-w", "json").stdout)
    printed = (tools.etcdutl("snapshot", "status", backup), tools.rusd("status", backup).stdout)
    words = [text.strip(", \n").split(", ") for text in printed]
    if tools.older_than_36():
        # Before 3.6, totalKey counts every item of every bucket, and no version follows the size.
        del theirs["totalKey"], words[0][2], words[1][2], words[1][3:]
    assert {name: ours[name] for name in theirs} == theirs
    assert words[1] == words[0]
    return ours


def test_real_etcd_serves_what_rusd_had(tmp_path: Path, tools: Tools, make: Make) -> None:
    """Saves with etcdctl, restores with etcdutl, and compares the full history."""
    ours = make("rusd").start()
    fill(ours, seed=random.SystemRandom().randrange(1 << 32))
    wanted = content(ours)
    backup = tmp_path / "backup"
    tools.etcdctl(ours, "snapshot", "save", backup)
    ours.stop()
    status = same_status(tools, backup)
    assert (status["revision"], status["totalKey"]) == (wanted.revision, len(wanted.ranges[-1]))
    etcd = make("etcd")
    restore((tools.etcd / "etcdutl",), backup, etcd)
    etcd.start()
    assert content(etcd) == wanted
    tools.etcdctl(etcd, "put", "written", "later")
    assert content(etcd).revision == wanted.revision + 1
    tools.etcdctl(etcd, "defrag")
    etcd.stop()
    tools.etcdutl("defrag", "--data-dir", etcd.data_dir)
    etcd.start()
    assert content(etcd).revision == wanted.revision + 1


def test_rusd_serves_what_real_etcd_had_and_gives_it_back(
    tmp_path: Path, tools: Tools, make: Make
) -> None:
    """Rusd serves the same content, and etcd has the same HashKV after the round trip."""
    etcd = make("etcd").start()
    fill(etcd, seed=random.SystemRandom().randrange(1 << 32))
    ask(
        etcd,
        rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, alarm=rpc.NOSPACE),
        rpc.AlarmResponse,
    )
    wanted, hashed = content(etcd), hash_kv(etcd).hash
    first, second = tmp_path / "first", tmp_path / "second"
    tools.etcdctl(etcd, "snapshot", "save", first)
    etcd.stop()
    same_status(tools, first)
    ours = make("rusd")
    restore(rusd_command(), first, ours)
    start(ours)
    assert content(ours) == wanted
    assert wanted.alarms == [rpc.NOSPACE]
    tools.rusd("save", second, "--endpoints", ours.client_url)
    ours.stop()
    tools.rusd("verify", second)
    start(ours)
    assert content(ours) == wanted
    again = make("etcd")
    restore((tools.etcd / "etcdutl",), second, again)
    start(again)
    assert content(again) == wanted
    assert hash_kv(again).hash == hashed


def test_a_copy_of_a_data_directory_is_taken_without_its_checksum(
    tmp_path: Path, tools: Tools, make: Make
) -> None:
    """The db file of a stopped etcd has no checksum, so it needs the flag, as with etcdutl."""
    etcd = make("etcd").start()
    fill(etcd, seed=4, steps=100)
    wanted = content(etcd)
    etcd.stop()
    copy = Path(shutil.copy(etcd.data_dir / "member" / "snap" / "db", tmp_path / "db"))
    same_status(tools, copy)
    ours = make("rusd")
    refused = tools.rusd("restore", copy, "--data-dir", ours.data_dir, code=1)
    assert "no checksum at its end" in refused.stderr
    assert not ours.data_dir.exists()
    tools.rusd("verify", copy, "--skip-hash-check")
    restore(rusd_command(), copy, ours, "--skip-hash-check")
    assert content(ours.start()) == wanted
    again = tools.rusd("restore", copy, "--skip-hash-check", "--data-dir", ours.data_dir, code=1)
    assert "not empty" in again.stderr
