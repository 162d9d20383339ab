"""Tests of the lessor with a manual clock, including a comparison with a simple model."""

import tracemalloc
from dataclasses import dataclass, field

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from rusd.statemachine.lessor import (
    MAX_EXPIRY_DEFERRAL_S,
    MAX_OUTAGE_GRACE_S,
    LeaseExistsError,
    LeaseExpireRequest,
    Lessor,
    NoSuchLeaseError,
)
from tests.support.inprocess_member import ManualClock


def test_collect_expired_respects_limit() -> None:
    clock = ManualClock()
    lessor = Lessor(clock)
    for lease in range(1, 101):
        lessor.grant(lease, 10, lease)
    clock.now += 5
    for lease in range(1, 51):
        lessor.renew(lease)
    clock.now += 5
    calls = 0
    expiries: list[LeaseExpireRequest] = []
    while lessor.has_due_leases():
        found = lessor.collect_expired(30)
        assert len(found) <= 30
        expiries += found
        calls += 1
    assert calls == 4
    assert sorted(expiries) == [LeaseExpireRequest(lease, lease) for lease in range(51, 101)]


@pytest.mark.parametrize(
    ("ttl", "waited", "worth"),
    [
        (60, 0.0, False),
        (60, 59.9, False),  # however late its renewal is
        (8, 7.9, False),
        (86_400, 299.0, False),
        (86_400, 300.0, True),
        (300, 300.0, False),  # expired, so it is about to be revoked
    ],
)
def test_checkpoint_is_due_after_five_minutes(ttl: int, waited: float, worth: bool) -> None:
    clock = ManualClock()
    lessor = Lessor(clock)
    lessor.grant(1, ttl, 1)
    clock.now += waited
    assert lessor.needs_checkpoint(lessor.get(1)) is worth


def test_checkpoint_is_never_below_remaining_ttl() -> None:
    clock = ManualClock()
    lessor = Lessor(clock)
    lessor.grant(1, 60, 1)
    lease = lessor.get(1)
    assert lessor.checkpoint_ttl(lease) == 0
    clock.now += 30.4
    assert lessor.checkpoint_ttl(lease) == 30
    assert lessor.checkpoint_ttl(lease) >= lessor.seconds_left(lease)
    lessor.checkpoint(1, 30)
    assert lessor.checkpoint_ttl(lease) == 0
    clock.now += 1000
    assert lessor.checkpoint_ttl(lease) == 1  # 0 would stand for the full TTL


def test_full_ttl_is_logged_only_without_pending_checkpoint() -> None:
    lessor = Lessor(ManualClock())
    lessor.grant(1, 60, 1)
    lease = lessor.get(1)
    assert lease.is_full_ttl_logged
    lease.pending_checkpoints += 1  # proposed
    assert not lease.is_full_ttl_logged
    lessor.checkpoint(1, 0)  # an earlier renewal's checkpoint
    assert not lease.is_full_ttl_logged
    lessor.checkpoint(1, 30)
    assert not lease.is_full_ttl_logged
    lessor.checkpoint(1, 0)
    assert lease.is_full_ttl_logged


def test_revoked_leases_with_distinct_ids_leave_no_heap_items() -> None:
    lessor = Lessor(ManualClock())
    for lease in range(1, 1001):
        lessor.grant(lease, 600, lease)
        lessor.revoke(lease)
    assert len(lessor._expiry_heap) < 200


def _with_lease(ttl: int) -> tuple[ManualClock, Lessor]:
    clock = ManualClock()
    lessor = Lessor(clock)
    lessor.grant(1, ttl, 1)
    return clock, lessor


@pytest.mark.parametrize(("outage_s", "grace_s"), [(1.5, 1.5), (8.0, MAX_OUTAGE_GRACE_S)])
def test_lease_that_runs_out_in_outage_gets_grace_period(outage_s: float, grace_s: float) -> None:
    clock, lessor = _with_lease(3)
    lessor.grant(2, 3, 2)
    clock.now += 2 + outage_s
    lessor.defer_expiry(outage_s)
    clock.now += grace_s - 0.25
    assert lessor.collect_expired(10) == []
    lessor.renew(2)
    clock.now += 0.25
    assert lessor.collect_expired(10) == [LeaseExpireRequest(1, 1)]


def test_repeated_outages_do_not_add_up() -> None:
    clock, lessor = _with_lease(3)
    granted_at = clock.now
    while not lessor.collect_expired(10):
        clock.now += 0.5
        lessor.defer_expiry(0.4)
        assert clock.now - granted_at <= 3.5


def test_short_outage_does_not_cut_earlier_grace_period_short() -> None:
    clock, lessor = _with_lease(3)
    clock.now += 8
    lessor.defer_expiry(8)
    clock.now += 0.5
    lessor.defer_expiry(0.25)
    clock.now += 1
    assert lessor.renew(1).ttl == 3


def test_endless_outage_defers_expiry_only_up_to_the_bound() -> None:
    clock, lessor = _with_lease(3)
    granted_at = clock.now
    for _ in range(100):
        clock.now += 0.5
        lessor.defer_expiry(clock.now - granted_at)
        if lessor.collect_expired(10):
            break
    assert clock.now - granted_at == 3 + MAX_EXPIRY_DEFERRAL_S


def test_outage_does_not_revive_lease_whose_revocation_was_proposed() -> None:
    clock, lessor = _with_lease(3)
    clock.now += 3
    assert lessor.collect_expired(10) == [LeaseExpireRequest(1, 1)]
    lessor.defer_expiry(1)
    with pytest.raises(NoSuchLeaseError):
        lessor.renew(1)


def test_inherited_lease_is_checkpointed_at_doubling_intervals_until_renewed() -> None:
    clock, lessor = _with_lease(1000)
    lease = lessor.get(1)
    checkpointed_at = []
    lessor.restart_all_ttls(0)
    assert not lessor.needs_checkpoint(lease)
    for second in range(1, 21):
        clock.now += 1
        if lessor.needs_checkpoint(lease):
            lessor.checkpoint(1, lessor.checkpoint_ttl(lease))
            checkpointed_at.append(second)
    assert checkpointed_at == [1, 2, 4, 8, 16]
    lessor.renew(1)
    lessor.checkpoint(1, 0)
    clock.now += 20
    assert not lessor.needs_checkpoint(lease)


RETRY_S = 1.0
IDS = st.sampled_from([1, 2**63 - 1, -(2**63)])
KEYS = st.sampled_from([b"a", b"b", b"c"])


@dataclass
class ModelLease:
    """A lease in the model."""

    ttl: int
    remaining: int
    granted: int
    expires: float
    retry_at: float = 0.0
    keys: set[bytes] = field(default_factory=set)


class LessorModel(RuleBasedStateMachine):
    """Random grants, revocations, renewals, checkpoints, waits and restarts."""

    def __init__(self) -> None:
        super().__init__()
        self.clock = ManualClock()
        self.lessor = Lessor(self.clock)
        self.model: dict[int, ModelLease] = {}
        self.log_index = 0

    @rule(lease=IDS, ttl=st.integers(1, 12))
    def grant(self, lease: int, ttl: int) -> None:
        self.log_index += 1
        if lease in self.model:
            with pytest.raises(LeaseExistsError):
                self.lessor.grant(lease, ttl, self.log_index)
        else:
            self.lessor.grant(lease, ttl, self.log_index)
            self.model[lease] = ModelLease(ttl, ttl, self.log_index, self.clock.now + ttl)

    @rule(lease=IDS)
    def revoke(self, lease: int) -> None:
        if lease in self.model:
            assert self.lessor.get(lease).keys == self.model.pop(lease).keys
            self.lessor.revoke(lease)
        else:
            with pytest.raises(NoSuchLeaseError):
                self.lessor.revoke(lease)

    @rule(lease=IDS, older=st.booleans())
    def expire(self, lease: int, older: bool) -> None:
        known = self.model.get(lease)
        expiry = LeaseExpireRequest(lease, known.granted - older if known else 1)
        assert LeaseExpireRequest.decode(expiry.encode()) == expiry
        if known and not older:
            assert self.lessor.get_expired(expiry).keys == self.model.pop(lease).keys
            self.lessor.revoke(lease)
        else:
            with pytest.raises(NoSuchLeaseError):
                self.lessor.get_expired(expiry)

    @rule(lease=IDS)
    def renew(self, lease: int) -> None:
        known = self.model.get(lease)
        if known is None or known.expires <= self.clock.now:
            with pytest.raises(NoSuchLeaseError):
                self.lessor.renew(lease)
        else:
            assert self.lessor.renew(lease).ttl == known.ttl
            known.expires = max(known.expires, self.clock.now + known.ttl)

    @rule(lease=IDS, remaining=st.integers(0, 12))
    def checkpoint(self, lease: int, remaining: int) -> None:
        self.lessor.checkpoint(lease, remaining)
        if lease in self.model:
            self.model[lease].remaining = remaining or self.model[lease].ttl

    @rule(lease=IDS, key=KEYS, attached=st.booleans())
    def attach(self, lease: int, key: bytes, attached: bool) -> None:
        if not attached:
            self.lessor.detach(lease, key)
            if lease in self.model:
                self.model[lease].keys.discard(key)
        elif lease in self.model:
            self.lessor.attach(lease, key)
            self.model[lease].keys.add(key)

    @rule(seconds=st.sampled_from([0.1, 0.5, 1.0, 3.0, 20.0]))
    def wait(self, seconds: float) -> None:
        self.clock.now += seconds

    @rule(limit=st.integers(1, 10))
    def collect_expired(self, limit: int) -> None:
        """Exactly the expired leases are returned, and none twice within a second."""
        expired = []
        while self.lessor.has_due_leases():
            expired += self.lessor.collect_expired(limit)
        due = [
            LeaseExpireRequest(lease, known.granted)
            for lease, known in self.model.items()
            if known.expires <= self.clock.now and known.retry_at <= self.clock.now
        ]
        assert sorted(expired) == sorted(due)
        for expiry in due:
            self.model[expiry.lease].retry_at = self.clock.now + RETRY_S

    @rule(more=st.sampled_from([0.0, 1.5]))
    def restart(self, more: float) -> None:
        """Simulates a restart, which keeps leases and their checkpoints, and restarts
        their TTLs.
        """
        rows = []
        for lease in self.model:
            row = self.lessor.row(lease)
            assert row is not None
            rows.append((Lessor.row_name(lease), row))
        self.clock.now += 100.0
        self.lessor = Lessor(self.clock)
        self.lessor.load(rows)
        self.clock.now += 5.0  # the log is replayed meanwhile
        self.lessor.restart_all_ttls(more)
        for lease, known in self.model.items():
            known.expires = self.clock.now + known.remaining + more
            known.retry_at = 0.0
            for key in known.keys:
                self.lessor.attach(lease, key)

    @rule(ended=st.sets(IDS), regranted=st.sets(IDS), ttl=st.integers(1, 12))
    def install_snapshot(self, ended: set[int], regranted: set[int], ttl: int) -> None:
        """Installs a snapshot in which some leases are gone and some IDs were granted again.

        The other leases must not lose any time.
        """
        taken = Lessor(lambda: 0.0)
        for lease in ended & self.model.keys():
            del self.model[lease]
        for lease in regranted:
            self.log_index += 1
            self.model[lease] = ModelLease(ttl, ttl, self.log_index, 0.0)
        for lease, known in self.model.items():
            taken.grant(lease, known.ttl, known.granted)
            taken.checkpoint(lease, known.remaining)
            for key in known.keys:
                taken.attach(lease, key)
            known.expires = max(known.expires, self.clock.now + known.remaining)
            known.retry_at = 0.0
        self.lessor.replace_with(taken)

    @invariant()
    def agrees_with_model(self) -> None:
        assert sorted(self.lessor.ids()) == sorted(self.model)
        assert len(self.lessor) == len(self.model)
        for lease in self.lessor:
            known = self.model[lease.id]
            assert lease.id in self.lessor
            assert (lease.ttl, lease.remaining_ttl, lease.grant_index, lease.keys) == (
                known.ttl,
                known.remaining,
                known.granted,
                known.keys,
            )
            assert self.lessor.seconds_left(lease) == pytest.approx(known.expires - self.clock.now)


LessorModel.TestCase.settings = settings(stateful_step_count=60)
TestLessorModel = LessorModel.TestCase


def test_revoked_leases_do_not_accumulate_in_expiry_queue() -> None:
    lessor = Lessor(ManualClock())
    for position in range(10_000):
        lessor.grant(7, 1_000_000, position)
        lessor.revoke(7)
    assert len(lessor._expiry_heap) < 200


def test_lease_expires_after_its_revocation_is_undone() -> None:
    clock = ManualClock()
    lessor = Lessor(clock)
    lessor.grant(7, 10, 1)
    lessor.commit()
    lessor.revoke(7)
    clock.now += 10
    assert not lessor.collect_expired(10)
    lessor.rollback()
    assert lessor.collect_expired(10) == [LeaseExpireRequest(7, 1)]


def test_rollback_restores_the_ttls_of_a_lease() -> None:
    lessor = Lessor(ManualClock())
    lessor.grant(7, 100, 1)
    lessor.checkpoint(7, 50)
    lessor.commit()
    before = lessor.row(7)
    for change in lessor.checkpoint, lessor.set_ttl:
        change(7, 20)
        assert lessor.row(7) != before
        lessor.rollback()
        assert lessor.row(7) == before


def test_rollback_restores_the_keys_of_a_lease() -> None:
    lessor = Lessor(ManualClock())
    lessor.grant(7, 100, 1)
    lessor.attach(7, b"attached")
    lessor.commit()
    for change in lessor.attach, lessor.detach:
        for key in b"attached", b"other":
            change(7, key)
            lessor.rollback()
            assert lessor.get(7).keys == {b"attached"}


def test_rollback_undoes_changes_in_reverse_order_and_only_once() -> None:
    _, lessor = _with_lease(100)
    lease = lessor.get(1)
    for key in b"a", b"b", b"c":
        lessor.attach(1, key)
    lease.pending_checkpoints = 2
    lessor.commit()
    lessor.grant(2, 100, 2)
    lessor.checkpoint(1, 50)
    assert lease.pending_checkpoints == 1
    lessor.checkpoint(1, 40)
    lessor.checkpoint(1, 30)
    lessor.detach_all(1, [b"a", b"b"])
    lessor.detach_all(9, [b"c"])
    assert (lease.keys, lease.pending_checkpoints) == ({b"c"}, 0)
    lessor.rollback()
    assert (lessor.ids(), lease.keys) == ([1], {b"a", b"b", b"c"})
    assert (lease.remaining_ttl, lease.pending_checkpoints) == (100, 2)
    lease.pending_checkpoints = 3
    lessor.rollback()
    assert lease.pending_checkpoints == 3


def test_stored_lease_formats_are_stable() -> None:
    lessor = Lessor(ManualClock())
    row = bytes.fromhex("000000000000003c 000000000000001e 0000000000000005")
    name = b"lease/" + bytes.fromhex("fffffffffffffffe")
    lessor.load([(name, row)])
    lease = lessor.get(-2)
    assert (lease.ttl, lessor.seconds_left(lease), lease.grant_index) == (60, 30, 5)
    assert (lessor.row_name(-2), lessor.row(-2), lessor.row(2)) == (name, row, None)
    assert LeaseExpireRequest(-2, 5).encode() == name[-8:] + row[-8:]


def test_lessor_counts_only_successful_requests() -> None:
    _, lessor = _with_lease(3)
    lessor.grant(2, 60, 2)
    with pytest.raises(LeaseExistsError):
        lessor.grant(2, 100, 3)
    memory_bytes = lessor.memory_bytes
    lessor.renew(1)
    lessor.renew(1)
    lessor.revoke(1)
    assert (lessor.renewed_count, lessor.revoked_count, lessor.expired_count) == (2, 1, 0)
    assert lessor.granted_ttls.total == 63
    assert list(lessor.granted_ttls.bounds) == [2**power for power in range(24)], "as in etcd"
    assert memory_bytes == 2 * lessor.memory_bytes > 0


@pytest.mark.parametrize(("ttl", "seconds_left"), [(5, 50), (70, 70)])
def test_corrected_ttl_never_brings_the_expiry_forward(ttl: int, seconds_left: int) -> None:
    clock, lessor = _with_lease(60)
    clock.now += 10
    lessor.set_ttl(1, ttl)
    lease = lessor.get(1)
    assert (lease.ttl, lease.remaining_ttl, lessor.seconds_left(lease)) == (ttl, ttl, seconds_left)
    assert lessor.seconds_left(lessor.renew(1)) == seconds_left


def expiry_times(clock: ManualClock, lessor: Lessor, seconds: int) -> list[tuple[int, int]]:
    """Waits, and returns the second and the lease ID of each expiry request."""
    found = []
    for second in range(1, seconds + 1):
        clock.now += 1
        found += [(second, each.lease) for each in lessor.collect_expired(10)]
        assert not lessor.has_due_leases()
    return found


def test_expiry_is_requested_once_a_second_even_if_the_id_was_used_before() -> None:
    clock, lessor = _with_lease(1)
    assert not Lessor(clock).has_due_leases()
    lessor.revoke(1)
    lessor.grant(1, 3, 2)
    assert expiry_times(clock, lessor, 4) == [(3, 1), (4, 1)]


def test_held_lease_expires_only_after_its_release() -> None:
    clock, lessor = _with_lease(3)
    lessor.get(1).holds += 1
    assert expiry_times(clock, lessor, 30) == []
    lessor.get(1).holds -= 1
    assert expiry_times(clock, lessor, 1) == [(1, 1)]


@pytest.mark.parametrize(("outage_s", "expires_after"), [(1.5, 1), (2.0, 2)])
def test_outage_helps_only_a_lease_that_was_alive_at_its_start(
    outage_s: float, expires_after: int
) -> None:
    clock, lessor = _with_lease(3)
    clock.now += 5
    lessor.defer_expiry(outage_s)
    assert expiry_times(clock, lessor, expires_after) == [(expires_after, 1)]


def test_new_leader_restarts_leases_from_their_checkpoints() -> None:
    clock, lessor = _with_lease(60)
    lessor.grant(2, 1, 2)
    lessor.checkpoint(1, 5)
    lease = lessor.get(1)
    lease.pending_checkpoints = 1
    assert expiry_times(clock, lessor, 1) == [(1, 2)]
    lessor.restart_all_ttls(1)
    assert (lease.pending_checkpoints, lessor.get(2).is_expired) == (0, False)
    assert expiry_times(clock, lessor, 2) == [(2, 2)]
    lessor.revoke(2)
    assert expiry_times(clock, lessor, 4) == [(4, 1)]


def test_checkpoint_is_due_in_the_last_second_but_not_while_one_is_pending() -> None:
    clock, lessor = _with_lease(301)
    clock.now += 300.5
    assert lessor.needs_checkpoint(lessor.get(1))
    lessor.get(1).pending_checkpoints = 1
    assert not lessor.needs_checkpoint(lessor.get(1))


def test_snapshot_keeps_the_later_expiry_only_of_the_same_grant() -> None:
    clock, lessor = _with_lease(9)
    for lease, ttl in (2, 1), (3, 9), (4, 1):
        lessor.grant(lease, ttl, 1)
    snapshot = Lessor(lambda: 0.0)
    for lease, grant_index in (1, 1), (2, 1), (3, 2), (5, 2):
        snapshot.grant(lease, 60, grant_index)
        snapshot.checkpoint(lease, 2)
    lessor.replace_with(snapshot)
    assert {each.id: lessor.seconds_left(each) for each in lessor} == {1: 9, 2: 2, 3: 2, 5: 2}
    assert expiry_times(clock, lessor, 2) == [(2, 2), (2, 3), (2, 5)]


def test_past_outages_take_no_memory() -> None:
    clock, lessor = _with_lease(3)
    tracemalloc.start()
    try:
        for _ in range(1000):
            clock.now += 1
            lessor.defer_expiry(0.5)
        snapshot = tracemalloc.take_snapshot()
    finally:
        tracemalloc.stop()
    own = snapshot.filter_traces([tracemalloc.Filter(True, "*lessor.py")])
    assert sum(each.size for each in own.traces) < 10_000
