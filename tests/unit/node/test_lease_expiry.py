"""Tests of lease expiry and checkpoints on a member with a real WAL, and in virtual time."""

import asyncio
import time
from contextlib import suppress
from pathlib import Path

import pytest

from rusd.api import errors
from rusd.node.lease_expiry import EXPIRY_CHECK_INTERVAL_S
from rusd.node.proposal import MEMBER_CALLER
from rusd.pb.rpc_pb2 import (
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseRevokeRequest,
    PutRequest,
)
from rusd.statemachine.entry import RequestKind
from rusd.statemachine.lessor import MAX_EXPIRY_DEFERRAL_S, Lease, NoSuchLeaseError
from rusd.wire.grpc import Status
from tests.support.api.fakes import RecordedStream
from tests.support.inprocess_cluster import BlockableDisk
from tests.support.inprocess_member import ResponseRecorder, RunningMember, running, until
from tests.support.node.scripted import COMMIT, ScriptedLeases
from tests.support.node.virtual_time import block_loop, in_virtual_time, now, sleep_until


async def grant_lease(member: RunningMember, lease: int, ttl: int, *keys: bytes) -> Lease:
    """Grants a lease, attaches `keys` to it, and returns it."""
    await member.propose(RequestKind.LEASE_GRANT, LeaseGrantRequest(ID=lease, TTL=ttl))
    for key in keys:
        await member.propose(RequestKind.PUT, PutRequest(key=key, value=b"v", lease=lease))
    return member.lessor.get(lease)


async def test_expiry_does_not_revoke_later_lease_with_same_id(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        await grant_lease(member, 1, 10)
        member.clock.now += 10
        (expiry,) = member.lessor.collect_expired(10)
        # A client's revocation and new grant are in the log before the expiry.
        member.submit(RequestKind.LEASE_REVOKE, LeaseRevokeRequest(ID=1))
        member.submit(RequestKind.LEASE_GRANT, LeaseGrantRequest(ID=1, TTL=10))
        member.proposer.propose(RequestKind.LEASE_EXPIRE, expiry.encode(), expiry, MEMBER_CALLER, 0)
        await member.proposer.wait_idle()
        assert 1 in member.lessor
    async with running(tmp_path) as member:
        assert 1 in member.lessor
        assert not member.failures


async def test_clean_shutdown_checkpoints_remaining_ttls(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        await grant_lease(member, 1, 100, b"a")
        member.clock.now += 30.5
        await grant_lease(member, 2, 100)
    async with running(tmp_path) as member:
        one = member.lessor.get(1)
        two = member.lessor.get(2)
        assert (one.ttl, member.lessor.seconds_left(one), one.keys) == (100, 70, {b"a"})
        assert (two.ttl, member.lessor.seconds_left(two)) == (100, 100)
        assert not one.is_full_ttl_logged


async def test_delayed_checkpoint_does_not_block_renewals(tmp_path: Path) -> None:
    """A renewal waits for the log while a checkpoint is pending, so that checkpoint must not time
    out.
    """
    async with running(tmp_path) as member:
        proposer = member.proposer
        disk = BlockableDisk(member.wal)
        leases = member.consensus.lease_expirer
        lease = await grant_lease(member, 1, 100)
        disk.block()
        caller = ResponseRecorder()
        for tag in range(2):
            member.put(caller, tag)
            await asyncio.sleep(0.01)
        member.clock.now += 60
        leases._checkpoint([lease])
        assert not lease.is_full_ttl_logged
        proposer._check_timeouts()
        original_limits = proposer.limits
        proposer.limits = original_limits._replace(request_timeout_s=0.0)
        await asyncio.sleep(0.01)
        proposer._check_timeouts()
        proposer.limits = original_limits
        assert [caller.responses[tag] for tag in range(2)] == [errors.TIMEOUT] * 2
        disk.unblock()
        await until(lambda: lease.remaining_ttl == 40, "the checkpoint")
        renewal = ResponseRecorder()
        leases.restore_full_ttl(member.lessor.renew(1), renewal)
        await renewal.wait_response(1)
        await until(lambda: lease.is_full_ttl_logged, "the renewal counts")


async def test_rejected_checkpoint_is_not_counted_as_pending(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        lease = await grant_lease(member, 1, 100)
        member.clock.now += 60
        await member.proposer.stop()
        member.consensus.lease_expirer.stop()
        assert lease.is_full_ttl_logged


def stall(member: RunningMember, seconds: float) -> None:
    """Blocks the event loop as a stopped process does, and advances the lease clock by as much."""
    time.sleep(seconds)
    member.clock.now += seconds


async def test_lease_expires_while_leader_stalls_repeatedly(tmp_path: Path) -> None:
    """Every tick is late, yet the member serves requests between the stalls."""
    async with running(tmp_path) as member:
        await grant_lease(member, 1, 2, b"lock")
        member.clock.now += 1.9
        for _ in range(10):
            stall(member, 3 * EXPIRY_CHECK_INTERVAL_S)
            await member.propose(RequestKind.PUT, PutRequest(key=b"served"))
            if 1 not in member.lessor:
                break
        assert member.keyspace.get(b"lock") is None


async def test_renewal_queued_during_stall_is_served(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        await grant_lease(member, 1, 2)
        member.clock.now += 2 - 2 * EXPIRY_CHECK_INTERVAL_S
        stall(member, 3 * EXPIRY_CHECK_INTERVAL_S)
        assert await member.renew(1) == 2


async def test_blocked_log_defers_lease_expiry_up_to_the_bound(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        disk = BlockableDisk(member.wal)
        await grant_lease(member, 1, 2)
        await grant_lease(member, 2, 2)
        member.clock.now += 2 - EXPIRY_CHECK_INTERVAL_S / 2
        disk.block()
        try:
            member.put(ResponseRecorder(), 1)
            await until(disk.waiting.is_set, "the log is blocked")
            noticed = len(member.lessor._outages)
            await until(lambda: len(member.lessor._outages) > noticed + 2, "the outage continues")
            member.clock.now += EXPIRY_CHECK_INTERVAL_S * 3 / 4
            assert await member.renew(1) == 2
            member.clock.now += MAX_EXPIRY_DEFERRAL_S
            assert await member.renew(2) == 0
        finally:
            disk.unblock()
        await until(lambda: 2 not in member.lessor, "the lease expires")


async def test_expiry_deletes_only_that_leases_keys_in_one_revision(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        await grant_lease(member, 1, 10, b"a", b"b", b"c")
        await grant_lease(member, 2, 20, b"d")
        revision = member.keyspace.revision
        member.clock.now += 19.9
        await until(lambda: 1 not in member.lessor, "the lease expires")
        assert list(member.keyspace.live_keys(b"", None)) == [b"d"]
        assert member.keyspace.revision == revision + 1


@pytest.mark.medium
async def test_expiry_revokes_more_leases_than_one_tick_handles(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        for lease in range(1, 3001):
            member.submit(RequestKind.LEASE_GRANT, LeaseGrantRequest(ID=lease, TTL=10))
        await member.proposer.wait_idle()
        assert len(member.lessor) == 3000
        member.clock.now += 10 + MAX_EXPIRY_DEFERRAL_S
        await until(lambda: not len(member.lessor), "all leases expire")


@pytest.mark.medium
async def test_abandoned_lease_expires_despite_frequent_crashes(tmp_path: Path) -> None:
    """No process lives for a whole TTL, or long enough for an ordinary checkpoint."""
    async with running(tmp_path / "first") as member:
        await grant_lease(member, 1, 5)
        directory = member.crash_copy(tmp_path / "5")
    for remaining in (3, 1):
        async with running(directory) as member:
            lease = member.lessor.get(1)
            assert member.lessor.seconds_left(lease) == remaining + 2
            member.clock.now += 2
            await until(lambda: lease.remaining_ttl == remaining, "the checkpoint")  # noqa: B023
            directory = member.crash_copy(tmp_path / str(remaining))
    async with running(directory) as member:
        member.clock.now += 4
        await until(lambda: 1 not in member.lessor, "the lease expires")


async def test_keep_alive_queued_during_stall_is_served_by_a_sole_member(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        await grant_lease(member, 1, 2)
        stream = RecordedStream()
        handler = member.services.lease.open_keep_alive(stream.stream)
        member.clock.now += 2 - 2 * EXPIRY_CHECK_INTERVAL_S
        stall(member, 3 * EXPIRY_CHECK_INTERVAL_S)
        handler.message(LeaseKeepAliveRequest(ID=1).SerializeToString())
        await until(lambda: stream.sent, "the member responds")
        assert LeaseKeepAliveResponse.FromString(stream.sent[0]).TTL == 2


async def test_checkpoint_does_not_shorten_later_lease_with_same_id(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        for lease in (1, 2):
            await grant_lease(member, lease, 100)
        member.clock.now += 90
        member.submit(RequestKind.LEASE_REVOKE, LeaseRevokeRequest(ID=1))
        member.submit(RequestKind.LEASE_GRANT, LeaseGrantRequest(ID=1, TTL=100))
        member.consensus.lease_expirer.checkpoint_before_transfer()
        await member.proposer.wait_idle()
        assert [member.lessor.get(lease).remaining_ttl for lease in (1, 2)] == [100, 10]


@pytest.mark.parametrize(("voters", "grace_s"), [(1, 0), (3, 1)])
@in_virtual_time
@pytest.mark.interpreted
async def test_countdowns_restart_when_this_member_starts_to_decide_about_leases(
    voters: int, grace_s: int
) -> None:
    leases = ScriptedLeases({1: 60}, voters)
    lessor = leases.lessor
    assert lessor.seconds_left(lessor.get(1)) == 60 + grace_s
    for is_writable, elapsed_s in (True, 1), (False, 2), (False, 3), (True, 0), (True, 1):
        await asyncio.sleep(1)
        leases.role.is_writable = is_writable
        for callback in leases.role.on_change:
            callback()
        assert lessor.seconds_left(lessor.get(1)) == 60 + grace_s - elapsed_s
    leases.replica.elect(1)
    assert lessor.seconds_left(lessor.get(1)) == 60 + grace_s


@pytest.mark.parametrize(("leader", "is_writable"), [(2, True), (1, False)])
@in_virtual_time
@pytest.mark.interpreted
async def test_only_the_primarys_leader_expires_and_checkpoints_leases(
    leader: int, is_writable: bool
) -> None:
    leases = ScriptedLeases({1: 1, 2: 60}, leader=leader)
    leases.role.is_writable = is_writable
    leases.expirer.start()
    await asyncio.sleep(5)
    leases.expirer.checkpoint_before_transfer()
    leases.expirer.stop()
    assert leases.proposals == []
    assert leases.lessor.seconds_left(leases.lessor.get(2)) == 55 + (leader == 1)


@in_virtual_time
@pytest.mark.interpreted
async def test_backlog_of_expired_leases_is_proposed_in_quick_steps() -> None:
    leases = ScriptedLeases(dict.fromkeys(range(1200), 1), voters=1)
    await asyncio.sleep(0.1)
    leases.expirer.start()
    await sleep_until(1.11)
    assert 0 < len(leases.expired()) < 1200
    await sleep_until(1.2)
    assert leases.expired() == list(range(1200))


@pytest.mark.parametrize(
    ("pending", "silent_ticks", "commits_per_s", "is_outage"),
    [(0, 2, 0, False), (0, 3, 0, True), (1, 0, 0, True), (99, 3, 10, False)],
)
@in_virtual_time
@pytest.mark.interpreted
async def test_leases_neither_expire_nor_are_checkpointed_while_raft_is_stuck(
    pending: int, silent_ticks: int, commits_per_s: int, is_outage: bool
) -> None:
    leases = ScriptedLeases({1: 1, 2: 60}, voters=1)
    raw = leases.replica.raw
    raw.last_index += pending
    raw.ticks_since_quorum = silent_ticks
    leases.expirer.start()
    while now() < 2.5:
        await asyncio.sleep(0.1)
        raw.commit = COMMIT + int(commits_per_s * now())
    assert (bool(leases.expired()), bool(leases.checkpoints())) == (not is_outage,) * 2
    raw.last_index = raw.commit
    raw.ticks_since_quorum = 0
    await sleep_until(4.1)
    assert bool(leases.expired()) != is_outage, "the grace period is as long as the outage"
    await sleep_until(5.1)
    assert set(leases.expired()) == {1}


@pytest.mark.parametrize(("late_s", "is_renewed"), [(0.15, False), (0.25, True)])
@in_virtual_time
@pytest.mark.interpreted
async def test_only_a_long_stall_of_the_process_gives_a_grace_period(
    late_s: float, is_renewed: bool
) -> None:
    leases = ScriptedLeases({1: 1, 2: 1}, voters=1)
    await asyncio.sleep(0.75)
    leases.expirer.start()
    block_loop(EXPIRY_CHECK_INTERVAL_S + late_s)
    with suppress(NoSuchLeaseError):
        leases.expirer.renew(1)
    assert (leases.lessor.renewed_count, leases.expired()) == (int(is_renewed), [])
    await asyncio.sleep(0.01)
    assert leases.expired() == ([] if is_renewed else [1, 2])


@in_virtual_time
@pytest.mark.interpreted
async def test_stopped_expirer_proposes_nothing_more() -> None:
    leases = ScriptedLeases({1: 2, 2: 60}, voters=1)
    leases.expirer.start()
    block_loop(0.5)
    leases.expirer.renew(2)
    leases.expirer.stop()
    await asyncio.sleep(5)
    leases.expirer.renew(2)
    await asyncio.sleep(5)
    assert leases.proposals == []


@in_virtual_time
@pytest.mark.interpreted
async def test_scans_checkpoint_each_lease_that_needs_it_once() -> None:
    leases = ScriptedLeases(dict.fromkeys(range(1, 2301), 60), voters=1)
    leases.lessor.grant(9999, 60, 1)  # not inherited from an earlier leader
    await asyncio.sleep(0.1)
    leases.expirer.start()
    await sleep_until(1.2)
    leases.lessor.revoke(1)
    await sleep_until(1.6)
    expected = [(lease, 59, lease) for lease in range(2, 2301)]
    assert [each for request in leases.checkpoints() for each in request] == expected
    assert max(map(len, leases.checkpoints())) == 1000
    assert leases.lessor.get(2).pending_checkpoints == 1
    leases.proposals.clear()
    leases.lessor.checkpoint(2, 59)
    await sleep_until(2.6)
    assert leases.checkpoints() == [[(2, 58, 2)]]


@in_virtual_time
@pytest.mark.interpreted
async def test_leader_checkpoints_the_first_leases_to_expire_before_a_transfer() -> None:
    leases = ScriptedLeases({lease: 2000 - lease for lease in range(1, 1002)}, voters=1)
    leases.expirer.checkpoint_before_transfer()
    assert leases.proposals == [], "no lease has lost a second yet"
    await asyncio.sleep(5)
    leases.expirer.checkpoint_before_transfer()
    assert leases.checkpoints() == [[(lease, 1995 - lease, lease) for lease in range(1001, 1, -1)]]


@in_virtual_time
@pytest.mark.interpreted
async def test_waiting_renewals_share_one_proposal_and_its_outcome() -> None:
    leases = ScriptedLeases({1: 60, 2: 60})
    outcomes: list[Status | bytes] = [errors.TIMEOUT, b""]
    for outcome in outcomes:
        callers = [ResponseRecorder() for _ in range(3)]
        for lease, caller in zip((1, 2, 1), callers, strict=True):
            leases.expirer.restore_full_ttl(leases.lessor.get(lease), caller)
        await asyncio.sleep(1)
        assert leases.checkpoints() == [[(1, 0, 0), (2, 0, 0)]]
        _, _, proposal = leases.proposals.pop()
        if isinstance(outcome, bytes):
            proposal.reply(0, outcome)
        else:
            proposal.fail(0, outcome)
        await asyncio.sleep(1)
        assert [each.responses for each in callers] == [{1: outcome}, {2: outcome}, {1: outcome}]
