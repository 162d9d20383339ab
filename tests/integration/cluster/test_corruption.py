"""On-disk corruption is detected by checksums when the data is read, and the file is reported."""

import os
import urllib.error
import urllib.request
from collections import Counter
from contextlib import closing
from pathlib import Path
from random import Random

import grpc
import pytest

from rusd.mvcc.store.backend import EVENTS_TABLE, LATEST_TABLE
from rusd.pb import rpc_pb2 as rpc
from rusd.storage.engine import Engine
from tests.integration.cluster.test_doctor import wait_for_verdicts
from tests.support.cluster.calls import MemberChannel, call_member, wait_promoted
from tests.support.members import Member, running_cluster, running_member, rusd_command, wait_for
from tests.support.methods import WATCH_METHOD

pytestmark = pytest.mark.timeout(120)

# Values this large are stored only in the events table, which a member does not read at startup.
KEYS = 100
VALUE_BYTES = 6000


BATCH_SIZE = 10
STATE = "state"
RANGE_ALL = rpc.RangeRequest(key=b"\0", range_end=b"\0", serializable=True)


def _put_all(member: Member) -> None:
    """Writes all keys, with incompressible values."""
    for first in range(0, KEYS, BATCH_SIZE):
        puts = [
            rpc.RequestOp(request_put=rpc.PutRequest(key=_key(number), value=_value(number)))
            for number in range(first, first + BATCH_SIZE)
        ]
        call_member(member, rpc.TxnRequest(success=puts), rpc.TxnResponse, 30)


def _key(number: int) -> bytes:
    return b"key%06d" % number


def _value(number: int) -> bytes:
    return Random(number).randbytes(VALUE_BYTES)


def _corrupt_table(member: Member, table: str) -> Path:
    """Stops a member and flips a bit in the largest SST file of a table. Returns the file."""
    member.stop()
    engine = Engine(member.data_dir / "member")
    directory = engine.path
    rows = Counter(
        {
            str(file["name"]): int(file["size"])
            for file in engine.tables.state.live_files()
            if _table_of(file["start_key"]) == table
        }
    )
    engine.close()
    ((name, size),) = rows.most_common(1)
    path = directory / name.lstrip("/")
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


def _error_of(member: Member, request: rpc.RangeRequest | rpc.HashKVRequest) -> str:
    response = rpc.RangeResponse if isinstance(request, rpc.RangeRequest) else rpc.HashKVResponse
    with pytest.raises(grpc.RpcError) as raised:
        call_member(member, request, response, 30)
    return f"{raised.value.code().name} {raised.value.details()}"


def _readable(member: Member) -> list[bool]:
    """Returns whether each key can be read, and asserts that the values read are correct."""
    readable = []
    # One channel is fast enough: a corrupt member is replaced 5 s after its first failed read.
    with closing(MemberChannel(member)) as connection:
        for number in range(KEYS):
            request = rpc.RangeRequest(key=_key(number), serializable=True)
            try:
                (found,) = connection.call(request, rpc.RangeResponse).kvs
            except grpc.RpcError as error:
                if error.code() is not grpc.StatusCode.DATA_LOSS:
                    raise
                readable.append(False)
            else:
                assert found.value == _value(number)
                readable.append(True)
    return readable


def _watch_cancellation(member: Member) -> rpc.WatchResponse:
    """Watches from the first revision, and returns the response that cancels the watch."""
    create = rpc.WatchCreateRequest(key=b"\0", range_end=b"\0", start_revision=1)
    with member.channel() as channel:
        responses = WATCH_METHOD.bind(channel)(
            iter([rpc.WatchRequest(create_request=create)]), timeout=30
        )
        response: rpc.WatchResponse
        for response in responses:
            if response.canceled:
                return response
    raise AssertionError("the watch was not canceled")


def _readiness(member: Member) -> str:
    try:
        with urllib.request.urlopen(f"{member.client_url}/readyz", timeout=10) as response:
            return str(response.read())
    except urllib.error.HTTPError as error:
        return error.read().decode()


def test_corrupt_values_fail_reads_and_the_member_is_replaced(
    tmp_path: Path,
) -> None:
    """Ranges, hashes and watches fail, and other members are unaffected. The member then
    rejoins.
    """
    with running_cluster(rusd_command(), tmp_path) as cluster:
        leader = cluster.leader()
        _put_all(leader)
        corrupted = next(member for member in cluster.members if member is not leader)
        revision = call_member(leader, RANGE_ALL, rpc.RangeResponse).header.revision
        wait_for(
            lambda: (
                call_member(corrupted, RANGE_ALL, rpc.RangeResponse).header.revision == revision
            ),
            30,
            "all puts on the follower",
        )
        file = _corrupt_table(corrupted, EVENTS_TABLE)
        corrupted.start()

        corrupt = "DATA_LOSS etcdserver: corrupt cluster"
        assert _error_of(corrupted, RANGE_ALL) == corrupt
        assert _error_of(corrupted, rpc.HashKVRequest(revision=revision)) == corrupt
        assert _watch_cancellation(corrupted).cancel_reason == "etcdserver: corrupt cluster"
        readable = _readable(corrupted)
        assert 0 < readable.count(False) < KEYS / 2
        assert "data_corruption failed" in _readiness(corrupted)
        with pytest.raises(urllib.error.HTTPError, match="503"):
            corrupted.get("/health")
        wait_for_verdicts(leader, checksums="problem", quarantine="ok")
        lines = [
            line for line in corrupted.log.splitlines() if "failed to read corrupt data" in line
        ]
        assert len(lines) == 1, "logged once, not for every read"
        assert str(file) in lines[0]
        assert "replace this member" in lines[0]

        call_member(leader, rpc.PutRequest(key=b"more", value=b"1"), rpc.PutResponse, 30)
        call_member(leader, rpc.CompactionRequest(revision=revision), rpc.CompactionResponse, 30)
        wait_for(lambda: "to quarantine" in corrupted.log, 60, "the corrupt member is replaced")
        wait_for(
            lambda: any("was promoted to a voter" in member.log for member in cluster.members),
            60,
            "the rejoin",
        )
        wait_promoted(corrupted)
        assert all(all(_readable(member)) for member in cluster.members)
        hashes = {
            call_member(
                member, rpc.HashKVRequest(revision=revision + 1), rpc.HashKVResponse, 30
            ).hash
            for member in cluster.members
        }
        assert len(hashes) == 1
        assert corrupted.wait_ready().get("/readyz") == b"ok\n"
        wait_for_verdicts(leader, checksums="ok", quarantine="problem")
        (quarantine,) = corrupted.data_dir.glob("quarantine-*")
        quarantine.rename(tmp_path / "quarantine")
        wait_for_verdicts(leader, quarantine="ok")


@pytest.mark.soak
def test_repeated_corruption_stops_the_member_on_the_same_day_and_is_repaired_later(
    tmp_path: Path,
) -> None:
    with running_cluster(rusd_command(), tmp_path) as cluster:
        corrupted, *others = cluster.members

        def corrupt_wal() -> None:
            corrupted.stop()
            newest = max((corrupted.data_dir / "member" / "wal").glob("*.log"))
            with newest.open("r+b") as file:
                file.seek(BATCH_SIZE)
                file.write(b"damage")
            corrupted.launch()

        def has_rejoined(times: int) -> bool:
            return sum(member.log.count("was promoted to a voter") for member in others) == times

        corrupt_wal()
        wait_for(lambda: has_rejoined(1), 60, "the rejoin")
        corrupted.wait_ready()
        corrupt_wal()
        assert corrupted.wait_exit() == 1
        (quarantine,) = corrupted.data_dir.glob("quarantine-*")
        assert f"move {quarantine} away" in corrupted.log.splitlines()[-1]
        quarantine.rename(quarantine.with_name("quarantine-20200101T000000Z"))
        corrupted.launch()
        wait_for(lambda: has_rejoined(2), 60, "the rejoin, years later")


def test_single_member_keeps_serving_after_scrub_and_compaction_find_corruption(
    tmp_path: Path,
) -> None:
    with running_member(rusd_command(), tmp_path, ["--scrub-interval=100ms"]) as member:
        _put_all(member)
        file = _corrupt_table(member, EVENTS_TABLE)
        member.start()
        wait_for(lambda: str(file) in member.log, 30, "the scrub's report")

        put = call_member(member, rpc.PutRequest(key=b"more", value=b"1"), rpc.PutResponse, 30)
        compaction = rpc.CompactionRequest(revision=put.header.revision, physical=True)
        with pytest.raises(grpc.RpcError, match="corrupt cluster"):
            call_member(member, compaction, rpc.CompactionResponse, 30)
        with pytest.raises(grpc.RpcError, match="corrupt cluster"):
            call_member(member, rpc.HashRequest(), rpc.HashResponse, 30)
        with pytest.raises(grpc.RpcError, match="cannot defragment corrupt data"):
            call_member(member, rpc.DefragmentRequest(), rpc.DefragmentResponse, 30)
        call_member(member, rpc.PutRequest(key=b"more", value=b"2"), rpc.PutResponse, 30)
        assert 0 < _readable(member).count(False) < KEYS / 2


@pytest.mark.parametrize("table", [LATEST_TABLE, STATE])
def test_member_with_corrupt_keys_or_state_does_not_start(tmp_path: Path, table: str) -> None:
    """It would otherwise serve an incomplete keyspace, or not know its own identity."""
    with running_member(rusd_command(), tmp_path) as member:
        for number in range(0, 4 * KEYS, 4):
            request = rpc.PutRequest(key=_key(number), value=_value(number)[:1000])
            call_member(member, request, rpc.PutResponse, 30)
        file = _corrupt_table(member, table)
        member.launch()
        assert member.wait_exit(60) == 1
        last = member.log.splitlines()[-1]
        assert str(file) in last
        assert "replace this member" in last
