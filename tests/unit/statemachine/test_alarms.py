"""Tests of the requests that alarms reject, and of the quota's NOSPACE alarm."""

import sys
from pathlib import Path
from random import Random
from typing import Any

import pytest

from rusd.api import errors
from rusd.maintenance.space_quota import SpaceQuotaMonitor
from rusd.node.after_entry import AfterEntryPhase
from rusd.pb.rpc_pb2 import (
    CORRUPT,
    NOSPACE,
    AlarmRequest,
    AlarmResponse,
    CompactionRequest,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
)
from rusd.statemachine.alarms import AlarmStore, CorruptError, NoSpaceError
from rusd.statemachine.entry import RequestKind
from rusd.wire.grpc import Status
from tests.support.inprocess_member import MEMBER_ID, running, until

ACTIVATE = AlarmRequest.ACTIVATE
DEACTIVATE = AlarmRequest.DEACTIVATE


def apply(alarms: AlarmStore, action: int, member: int, alarm: int) -> list[tuple[int, int]]:
    """Applies an alarm request, and returns the alarms in its response."""
    request = AlarmRequest()
    request.ParseFromString(bytes((8, action, 16, member, 24, alarm)))
    response = AlarmResponse.FromString(alarms.apply(request))
    return [(each.memberID, each.alarm) for each in response.alarms]


def list_alarms(alarms: AlarmStore, alarm: int = 0) -> list[tuple[int, int]]:
    """Returns the alarms that a GET request lists."""
    response = AlarmResponse.FromString(alarms.encode_response(alarm))
    return [(each.memberID, each.alarm) for each in response.alarms]


def test_unknown_alarm_type_or_action_is_ignored() -> None:
    """Etcd panics on these requests, and again after every restart."""
    alarms = AlarmStore(None)
    assert apply(alarms, ACTIVATE, 5, 7) == []
    assert apply(alarms, 9, 5, NOSPACE) == []
    assert len(alarms) == 0


def test_writes_are_rejected_until_all_alarms_are_cleared() -> None:
    """Etcd accepts writes again as soon as any one alarm is cleared."""
    alarms = AlarmStore(None)
    assert alarms.rejection_error is None
    apply(alarms, ACTIVATE, 1, NOSPACE)
    apply(alarms, ACTIVATE, 2, NOSPACE)
    apply(alarms, ACTIVATE, 1, CORRUPT)
    assert alarms.rejection_error is CorruptError
    reloaded = AlarmStore(alarms.row())
    assert (reloaded.rejection_error, list_alarms(reloaded)) == (CorruptError, list_alarms(alarms))
    apply(alarms, DEACTIVATE, 1, CORRUPT)
    assert alarms.rejection_error is NoSpaceError
    apply(alarms, DEACTIVATE, 1, NOSPACE)
    assert alarms.rejection_error is NoSpaceError
    apply(alarms, DEACTIVATE, 2, NOSPACE)
    assert alarms.rejection_error is None


def alarm_request(action: "AlarmRequest.AlarmAction", kind: int) -> AlarmRequest:
    """Returns an alarm request for the test member."""
    request = AlarmRequest(action=action, memberID=MEMBER_ID)
    request.MergeFrom(AlarmRequest.FromString(bytes((24, kind))))
    return request


async def test_space_quota_raises_cleared_alarm_again_on_next_put(
    tmp_path: Path,
) -> None:
    """Requests that free space may come in between, and raise no alarm."""
    async with running(tmp_path) as member:
        size = 100

        def quota_of(most: int) -> SpaceQuotaMonitor:
            return SpaceQuotaMonitor(
                proposer=member.proposer,
                replica=member.replica,
                keyspace=member.keyspace,
                alarms=member.alarms,
                db_size=lambda: size,
                quota_bytes=most,
                memory_used=lambda: 0,
                max_memory_bytes=1,
                log=member.log,
            )

        assert [quota_of(most).quota_bytes for most in (-1, 0)] == [sys.maxsize, 2 << 30]
        member.consensus.entry_applier.after_entry.unsubscribe(
            member.jobs.space_quota_monitor.check
        )
        member.consensus.entry_applier.after_entry.subscribe(
            AfterEntryPhase.MAINTAIN, quota_of(1000).check
        )
        alarms = member.applier.alarms

        async def put(size: int = 1 << 20) -> bytes | Status:
            response = await member.propose(
                RequestKind.PUT, PutRequest(key=b"k", value=bytes(size))
            )
            await member.proposer.wait_idle()
            return response

        assert isinstance(await put(), bytes)
        assert len(alarms) == 0
        size = 1001
        await put()
        assert list_alarms(alarms) == [(MEMBER_ID, NOSPACE)]
        assert await put(1) == errors.NO_SPACE
        assert (
            await member.propose(RequestKind.LEASE_GRANT, LeaseGrantRequest(TTL=9))
            == errors.NO_SPACE
        )
        await member.propose(RequestKind.ALARM, alarm_request(DEACTIVATE, NOSPACE))
        await member.propose(RequestKind.DELETE_RANGE, DeleteRangeRequest(key=b"k"))
        await member.propose(RequestKind.COMPACT, CompactionRequest(revision=2))
        await member.proposer.wait_idle()
        assert len(alarms) == 0
        await put(1)
        assert list_alarms(alarms) == [(MEMBER_ID, NOSPACE)]
        size = 900
        await member.propose(RequestKind.ALARM, alarm_request(DEACTIVATE, NOSPACE))
        assert isinstance(await put(), bytes)
        assert len(alarms) == 0


@pytest.mark.medium
@pytest.mark.parametrize("most", [50_000, 1 << 20])
async def test_small_space_quota_is_enforced(tmp_path: Path, most: int) -> None:
    """With a 50 KB quota, etcd accepts 4 to 30 puts of 4 KB, depending on how quickly they
    arrive.

    The values differ, because the quota counts stored bytes, and a flush compresses repeated ones.
    """
    async with running(tmp_path, f"--quota-backend-bytes={most}") as member:
        random = Random(1)
        accepted = 0
        while True:
            put = PutRequest(key=b"k", value=random.randbytes(4096))
            if not isinstance(await member.propose(RequestKind.PUT, put), bytes):
                break
            accepted += 1
            await member.proposer.wait_idle()
            if accepted == 190:  # as the periodic flush does on a slow machine
                member.engine.flush()
        assert 0.5 * most < accepted * len(put.value) < 1.1 * most


@pytest.mark.medium
@pytest.mark.parametrize("filler", ["keys", "leases"])
async def test_full_memory_raises_nospace_until_the_operator_deletes(
    tmp_path: Path, filler: str
) -> None:
    async with running(tmp_path) as member:
        member.jobs.space_quota_monitor.max_memory_bytes = 20_000

        async def fill(number: int) -> object:
            if filler == "keys":
                return await member.request(PutRequest(key=b"%d" % number + bytes(500)))
            return await member.request(LeaseGrantRequest(ID=number, TTL=1000))

        count = 1
        while await fill(count) != errors.NO_SPACE:
            count += 1
            assert count < 35
        assert count > 25
        recovery = member.jobs._space_quota_recovery
        assert recovery is not None
        recovery._poll()
        await member.proposer.wait_idle()
        assert NOSPACE in member.alarms
        await member.request(DeleteRangeRequest(key=b"\0", range_end=b"\0"))
        await member.request_all(*(LeaseRevokeRequest(ID=number) for number in range(count)))
        assert member.storage.applier.stored_memory_bytes() == 0
        await until(lambda: NOSPACE not in member.alarms, "the alarm is cleared")
        assert not isinstance(await fill(1), Status)


async def test_full_memory_raises_a_cleared_alarm_again_only_if_it_grows(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        member.jobs.space_quota_monitor.max_memory_bytes = 1
        for key in b"first", b"second":
            await member.request(PutRequest(key=key))
            await member.proposer.wait_idle()
            assert NOSPACE in member.alarms
            await member.propose(RequestKind.ALARM, alarm_request(DEACTIVATE, NOSPACE))
            await member.proposer.wait_idle()
            assert NOSPACE not in member.alarms


def test_response_has_the_alarm_unless_there_was_none_to_clear() -> None:
    alarms = AlarmStore(None)
    raised = [(5, NOSPACE)]
    steps: list[tuple[int, list[Any], list[Any]]] = [
        (DEACTIVATE, [], []),
        (ACTIVATE, raised, raised),
        (ACTIVATE, raised, raised),
        (AlarmRequest.GET, [], raised),
        (DEACTIVATE, raised, []),
    ]
    for action, response, active in steps:
        assert (apply(alarms, action, 5, NOSPACE), list_alarms(alarms)) == (response, active)


def test_alarms_are_listed_by_type_and_followed_by_further_local_ones() -> None:
    alarms = AlarmStore(None)
    apply(alarms, ACTIVATE, 0, NOSPACE)
    apply(alarms, ACTIVATE, 5, CORRUPT)
    assert list_alarms(alarms, CORRUPT) == [(5, CORRUPT)]
    assert alarms.status_errors([(6, NOSPACE), (5, CORRUPT)]) == [
        "alarm:NOSPACE ",
        "memberID:5 alarm:CORRUPT ",
        "memberID:6 alarm:NOSPACE ",
    ]
