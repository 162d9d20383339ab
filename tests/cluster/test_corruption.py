"""On-disk corruption is detected by checksums when the data is read, and the file is reported."""

import os
import urllib.error
import urllib.request
from collections import Counter
from pathlib import Path
from random import Random

import grpc
import pytest

from rusd.mvcc.backend import EVENTS_TABLE, LATEST_TABLE
from rusd.pb import rpc_pb2 as rpc
from rusd.storage.engine import Engine
from tests.cluster.calls import ask
from tests.members import Member, running, running_cluster, rusd_command, wait_for
from tests.methods import WATCH

pytestmark = pytest.mark.timeout(120)

KEYS, VALUE_BYTES = 100, 6000
"""Values this large are stored only in the events table, which a member does not read at
startup.
"""

PAGE = 10
STATE = "state"
EVERYTHING = rpc.RangeRequest(key=b"\0", range_end=b"\0", serializable=True)


def _put_all(member: Member) -> None:
    """Writes all keys, with incompressible values."""
    for first in range(0, KEYS, PAGE):
        puts = [
            rpc.RequestOp(request_put=rpc.PutRequest(key=_key(number), value=_value(number)))
            for number in range(first, first + PAGE)
        ]
        ask(member, rpc.TxnRequest(success=puts), rpc.TxnResponse, 30)


def _key(number: int) -> bytes:
    return b"key%06d" % number


def _value(number: int) -> bytes:
    return Random(number).randbytes(VALUE_BYTES)


def _damage(member: Member, table: str) -> Path:
    """Stops a member and flips a bit in the largest SST file of a table. Returns the file."""
    member.stop()
    engine = Engine(member.data_dir / "member")
    folder, rows = (
        engine.path,
        Counter(
            {
                str(file["name"]): int(file["size"])
                for file in engine.tables.state.live_files()
                if _table_of(file["start_key"]) == table
            }
        ),
    )
    engine.close()
    ((name, size),) = rows.most_common(1)
    path = folder / name.lstrip("/")
    with path.open("r+b") as file:
        # A file begins with its rows.
        file.seek(size // 4)
        (byte,) = file.read(1)
        file.seek(-1, os.SEEK_CUR)
        file.write(bytes([byte ^ 1]))
    return path


def _table_of(start_key: bytes) -> str:
    """Returns the table of an SST file, given its first key. These tests never overwrite a key."""
    if start_key.startswith(b"key"):
        return LATEST_TABLE
    return EVENTS_TABLE if start_key.startswith(b"\0") else STATE


def _refusal(member: Member, request: rpc.RangeRequest | rpc.HashKVRequest) -> str:
    answer = rpc.RangeResponse if isinstance(request, rpc.RangeRequest) else rpc.HashKVResponse
    with pytest.raises(grpc.RpcError) as refused:
        ask(member, request, answer, 30)
    return f"{refused.value.code().name} {refused.value.details()}"


def _readable(member: Member) -> list[bool]:
    """Returns whether each key can be read, and asserts that the values read are correct."""
    readable = []
    for number in range(KEYS):
        request = rpc.RangeRequest(key=_key(number), serializable=True)
        try:
            (found,) = ask(member, request, rpc.RangeResponse, 30).kvs
        except grpc.RpcError as error:
            if error.code() is not grpc.StatusCode.DATA_LOSS:
                raise
            readable.append(False)
        else:
            assert found.value == _value(number)
            readable.append(True)
    return readable


def _end_of_watch(member: Member) -> rpc.WatchResponse:
    """Watches from the first revision, and returns the response that cancels the watch."""
    create = rpc.WatchCreateRequest(key=b"\0", range_end=b"\0", start_revision=1)
    with member.channel() as channel:
        answers = WATCH.on(channel)(iter([rpc.WatchRequest(create_request=create)]), timeout=30)
        answer: rpc.WatchResponse
        for answer in answers:
            if answer.canceled:
                return answer
    raise AssertionError("the watch was not canceled")


def _readiness(member: Member) -> str:
    try:
        with urllib.request.urlopen(f"{member.client_url}/readyz", timeout=10) as answer:
            return str(answer.read())
    except urllib.error.HTTPError as error:
        return error.read().decode()


def test_damaged_values_are_refused_and_named_where_they_are_read_and_harm_no_other_member(
    tmp_path: Path,
) -> None:
    """Ranges, hashes and watches fail, and other members are unaffected. The member then
    rejoins.
    """
    with running_cluster(rusd_command(), tmp_path) as cluster:
        leader = cluster.leader()
        _put_all(leader)
        damaged = next(member for member in cluster.members if member is not leader)
        revision = ask(leader, EVERYTHING, rpc.RangeResponse).header.revision
        wait_for(
            lambda: ask(damaged, EVERYTHING, rpc.RangeResponse).header.revision == revision,
            30,
            "all puts on the follower",
        )
        file = _damage(damaged, EVENTS_TABLE)
        damaged.start()

        corrupt = "DATA_LOSS etcdserver: corrupt cluster"
        assert _refusal(damaged, EVERYTHING) == corrupt
        assert _refusal(damaged, rpc.HashKVRequest(revision=revision)) == corrupt
        assert _end_of_watch(damaged).cancel_reason == "etcdserver: corrupt cluster"
        readable = _readable(damaged)
        assert 0 < readable.count(False) < KEYS / 2
        assert "data_corruption failed" in _readiness(damaged)
        lines = [line for line in damaged.log.splitlines() if "a read failed" in line]
        assert len(lines) == 1, "logged once, not for every read"
        assert str(file) in lines[0]
        assert "replace this member" in lines[0]

        ask(leader, rpc.PutRequest(key=b"more", value=b"1"), rpc.PutResponse, 30)
        ask(leader, rpc.CompactionRequest(revision=revision), rpc.CompactionResponse, 30)
        wait_for(lambda: "to quarantine" in damaged.log, 60, "the corrupt member is replaced")
        wait_for(
            lambda: any("was promoted to a voter" in member.log for member in cluster.members),
            60,
            "the rejoin",
        )
        assert all(all(_readable(member)) for member in cluster.members)
        hashes = {
            ask(member, rpc.HashKVRequest(revision=revision + 1), rpc.HashKVResponse, 30).hash
            for member in cluster.members
        }
        assert len(hashes) == 1


def test_a_disk_that_damages_again_is_named_that_day_and_repaired_later(tmp_path: Path) -> None:
    with running_cluster(rusd_command(), tmp_path) as cluster:
        damaged, *others = cluster.members

        def damage_log() -> None:
            damaged.stop()
            newest = max((damaged.data_dir / "member" / "wal").glob("*.log"))
            with newest.open("r+b") as file:
                file.seek(PAGE)
                file.write(b"damage")
            damaged.launch()

        def has_come_back(times: int) -> bool:
            return sum(member.log.count("was promoted to a voter") for member in others) == times

        damage_log()
        wait_for(lambda: has_come_back(1), 60, "the rejoin")
        damaged.wait_ready()
        damage_log()
        assert damaged.wait_exit() == 1
        (aside,) = damaged.data_dir.glob("aside-*")
        assert f"move {aside} away" in damaged.log.splitlines()[-1]
        aside.rename(aside.with_name("aside-20200101T000000Z"))
        damaged.launch()
        wait_for(lambda: has_come_back(2), 60, "the rejoin, years later")


def test_single_member_keeps_serving_after_scrub_and_compaction_find_corruption(
    tmp_path: Path,
) -> None:
    with running(rusd_command(), tmp_path, ["--scrub-interval=100ms"]) as member:
        _put_all(member)
        file = _damage(member, EVENTS_TABLE)
        member.start()
        wait_for(lambda: str(file) in member.log, 30, "the scrub's report")

        put = ask(member, rpc.PutRequest(key=b"more", value=b"1"), rpc.PutResponse, 30)
        compaction = rpc.CompactionRequest(revision=put.header.revision, physical=True)
        with pytest.raises(grpc.RpcError, match="corrupt cluster"):
            ask(member, compaction, rpc.CompactionResponse, 30)
        with pytest.raises(grpc.RpcError, match="corrupt cluster"):
            ask(member, rpc.HashRequest(), rpc.HashResponse, 30)
        with pytest.raises(grpc.RpcError, match="cannot defragment corrupt data"):
            ask(member, rpc.DefragmentRequest(), rpc.DefragmentResponse, 30)
        ask(member, rpc.PutRequest(key=b"more", value=b"2"), rpc.PutResponse, 30)
        assert 0 < _readable(member).count(False) < KEYS / 2


@pytest.mark.parametrize("table", [LATEST_TABLE, STATE])
def test_a_member_whose_keys_or_state_are_damaged_does_not_start(
    tmp_path: Path, table: str
) -> None:
    """It would otherwise serve an incomplete keyspace, or not know its own identity."""
    with running(rusd_command(), tmp_path) as member:
        for number in range(0, 4 * KEYS, 4):
            request = rpc.PutRequest(key=_key(number), value=_value(number)[:1000])
            ask(member, request, rpc.PutResponse, 30)
        file = _damage(member, table)
        member.launch()
        assert member.wait_exit(60) == 1
        last = member.log.splitlines()[-1]
        assert str(file) in last
        assert "replace this member" in last
