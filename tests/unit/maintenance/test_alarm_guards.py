"""The conditions that keep a member from automatically clearing an alarm or compacting."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from rusd.api.errors import NO_SPACE
from rusd.maintenance import space_quota_recovery
from rusd.membership import promotion
from rusd.node.environment import REAL_ENVIRONMENT
from rusd.pb.rpc_pb2 import (
    CORRUPT,
    NOSPACE,
    AlarmRequest,
    CompactionRequest,
    RangeRequest,
    RangeResponse,
)
from rusd.statemachine.entry import RequestKind
from tests.support.inprocess_cluster import inprocess_cluster, stop_member, wait_until_member_ready
from tests.support.inprocess_member import MEMBER_ID, RunningMember, running, until
from tests.unit.maintenance.test_space_quota_recovery import QUOTA_FLAG, overwrite_key

POLL_S = 0.01


@pytest.fixture(autouse=True)
def _poll_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(space_quota_recovery, "_POLL_INTERVAL_S", POLL_S)
    monkeypatch.setattr(promotion, "_POLL_INTERVAL_S", POLL_S)


async def alarms_after_polls(member: RunningMember) -> set[tuple[int, int]]:
    """Returns the alarms once the member has polled them and applied whatever it proposed."""
    for _ in range(3):
        # The member's timers are in this event loop, so those that are due earlier fire first.
        await asyncio.sleep(2 * POLL_S)
        await member.propose(RequestKind.ALARM, AlarmRequest(action=AlarmRequest.GET))
    return set(member.applier.alarms.active())


async def activate_alarm(member: RunningMember, member_id: int, alarm: int) -> None:
    """Raises an alarm as a client does."""
    request = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=member_id, alarm=alarm)
    await member.request(request)


@pytest.mark.medium
@pytest.mark.parametrize("member_id", [MEMBER_ID, 0, 7])
async def test_alarms_raised_by_an_operator_are_not_cleared(tmp_path: Path, member_id: int) -> None:
    async with running(tmp_path) as member:
        await activate_alarm(member, member_id, NOSPACE)
        await activate_alarm(member, member_id, CORRUPT)
        assert await alarms_after_polls(member) == {(member_id, NOSPACE), (member_id, CORRUPT)}


@pytest.mark.medium
async def test_operators_alarm_stays_after_an_automatic_one_and_a_restart(tmp_path):
    async with running(tmp_path) as member:
        member.proposer.raise_alarm(NOSPACE, MEMBER_ID)
        await until(lambda: member.jobs.remediation_log.counts["disarmed"], "it is cleared")
        await activate_alarm(member, MEMBER_ID, NOSPACE)
        assert await alarms_after_polls(member) == {(MEMBER_ID, NOSPACE)}
    async with running(tmp_path) as member:
        assert await alarms_after_polls(member) == {(MEMBER_ID, NOSPACE)}


@pytest.mark.medium
@pytest.mark.parametrize("is_operator_first", [True, False])
async def test_alarm_that_both_have_raised_is_the_operators(tmp_path, is_operator_first):
    async with running(tmp_path, "--reclaim-space=false") as member:
        request = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=MEMBER_ID, alarm=NOSPACE)
        kinds = [RequestKind.ALARM, RequestKind.AUTOMATIC_ALARM]
        for kind in kinds if is_operator_first else reversed(kinds):
            await member.propose(kind, request)
        await member.proposer.clear_alarm(NOSPACE, MEMBER_ID)
        assert member.alarms.active() == [(MEMBER_ID, NOSPACE)]


@pytest.mark.medium
async def test_alarm_is_raised_before_the_upgrade_is_finalized(tmp_path):
    previous = replace(REAL_ENVIRONMENT, max_feature_level=1)
    async with running(tmp_path, QUOTA_FLAG, environment=previous) as member:
        assert await overwrite_key(member, 100) == NO_SPACE
        assert not member.alarms.automatic


async def test_no_space_must_be_freed_for_an_alarm_below_the_quota(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        await activate_alarm(member, MEMBER_ID, NOSPACE)
        assert member.jobs.space_quota_monitor.excess_bytes() == 0


@pytest.mark.parametrize("rule", [(), ("--auto-compaction-retention=1h",)])
@pytest.mark.medium
async def test_exceeded_space_quota_keeps_its_alarm_and_the_retained_history(
    tmp_path: Path, rule: tuple[str, ...]
) -> None:
    async with running(tmp_path) as member:
        await overwrite_key(member, 2)  # history from before the policy's first sample
    async with running(tmp_path, QUOTA_FLAG, *rule) as member:
        assert await overwrite_key(member, 100) == NO_SPACE
        assert await alarms_after_polls(member) == {(MEMBER_ID, NOSPACE)}
        assert isinstance(await member.request(RangeRequest(key=b"a", revision=1)), RangeResponse)


@pytest.mark.medium
async def test_exceeded_space_quota_compacts_no_further_than_the_retention(tmp_path: Path) -> None:
    rule = "--auto-compaction-mode=revision", "--auto-compaction-retention=1000"
    async with running(tmp_path, QUOTA_FLAG, *rule) as member:
        assert await overwrite_key(member, 100) == NO_SPACE
        await alarms_after_polls(member)
        assert isinstance(await member.request(RangeRequest(key=b"a", revision=1)), RangeResponse)


@pytest.mark.medium
async def test_alarm_is_not_cleared_with_reclaim_space_disabled(tmp_path: Path) -> None:
    async with running(tmp_path, QUOTA_FLAG, "--reclaim-space=false") as member:
        assert await overwrite_key(member, 100) == NO_SPACE
        await member.request(CompactionRequest(revision=member.keyspace.revision, physical=True))
        await member.jobs.defragmenter.start()
        assert await alarms_after_polls(member) == {(MEMBER_ID, NOSPACE)}


@pytest.mark.medium
@pytest.mark.interpreted
async def test_alarm_of_another_member_is_cleared_only_by_the_leader_after_a_long_absence(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(space_quota_recovery, "_MEMBER_DOWN_TIMEOUT_S", 0.0)
    async with inprocess_cluster(tmp_path) as cluster:
        leader = cluster[1]
        follower = cluster[2]
        for member in (leader, follower):
            member.start()
            await wait_until_member_ready(leader, member)
        leader.proposer.raise_alarm(CORRUPT, 3)
        leader.proposer.raise_alarm(NOSPACE, 3)
        both = {(3, NOSPACE), (3, CORRUPT)}
        assert await alarms_after_polls(leader) == both, "the member is connected"

        monkeypatch.setattr(space_quota_recovery, "_MEMBER_DOWN_TIMEOUT_S", 3600.0)
        await stop_member(cluster.members.pop(3))
        await until(
            lambda: not any(each.consensus.raft_transport.is_reachable(3) for each in cluster),
            "it is gone",
        )
        assert await alarms_after_polls(leader) == both, "it may only be restarting"

        with monkeypatch.context() as patch:
            patch.setattr(leader.consensus.raft_transport, "is_unreachable_for", lambda *_: False)
            monkeypatch.setattr(space_quota_recovery, "_MEMBER_DOWN_TIMEOUT_S", 0.0)
            assert await alarms_after_polls(follower) == both, "only a follower has lost it"

        await until(lambda: NOSPACE not in leader.applier.alarms, "the NOSPACE alarm is cleared")
        assert await alarms_after_polls(leader) == {(3, CORRUPT)}


@pytest.mark.interpreted
async def test_alarm_of_an_absent_member_is_cleared_despite_other_alarms(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path) as member:
        monkeypatch.setattr(member.consensus.raft_transport, "is_unreachable_for", lambda *_: True)
        await activate_alarm(member, 5, CORRUPT)
        await activate_alarm(member, 6, NOSPACE)
        member.proposer.raise_alarm(NOSPACE, 7)
        await until(lambda: member.jobs.remediation_log.counts["disarmed"], "an alarm is cleared")
        assert await alarms_after_polls(member) == {(5, CORRUPT), (6, NOSPACE)}
