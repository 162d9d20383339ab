"""The cluster's replicated leases, and this member's local expiry times for them.

Grants, revocations, checkpoints and attached keys come from the log, and are the same on every
member. Expiry is measured on this member's monotonic clock, and only causes a proposal to revoke
the lease. After a restart, a lease has at least the remaining TTL of its last checkpoint in the
log, which is never less than what clients were told.

An expired lease cannot be renewed, because its revocation may already be in flight.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush
from math import ceil
from struct import Struct
from typing import Any, Final, NamedTuple
from weakref import ref

from rusd.auth.permissions import IntervalSet
from rusd.runtime.histogram import Histogram, exponential_buckets

_TTL_BUCKETS_S: Final = exponential_buckets(1, 2, 24)
_ROW_STRUCT: Final = Struct(">qqQ")
_EXPIRY_STRUCT: Final = Struct(">qQ")
_LEASE_BYTES: Final = 650
"""The memory of a lease with up to four keys, including its expiry check."""
MAX_OUTAGE_GRACE_S: Final = 2.0
"""The longest grace period after an outage, a time in which renewals could not be served.

Leases that expired during the outage may still be renewed in the grace period.
"""
MAX_EXPIRY_DEFERRAL_S: Final = 10.0
"""The longest that a lease can outlive its TTL through grace periods, which are given when an
outage has prevented renewals.
"""


class LeaseError(Exception):
    """A lease request was rejected and changed nothing."""


class LeaseExistsError(LeaseError):
    """A lease with the requested ID already exists."""


class LeaseTtlTooLargeError(LeaseError):
    """The requested TTL exceeds `MAX_LEASE_TTL_S`."""


class NoSuchLeaseError(LeaseError):
    """No lease with this ID exists, or it has expired."""


class LeaseExpireRequest(NamedTuple):
    """A request to revoke an expired lease. It does not affect a later lease with the same ID."""

    lease: int
    grant_index: int
    """The log index of the entry that granted the lease."""

    def encode(self) -> bytes:
        """Serializes the request for a LEASE_EXPIRE record in the Raft log."""
        return _EXPIRY_STRUCT.pack(*self)

    @classmethod
    def decode(cls, message: bytes) -> "LeaseExpireRequest":
        """Parses the payload of a LEASE_EXPIRE record in the Raft log."""
        return cls._make(_EXPIRY_STRUCT.unpack(message))


class LeaseWriteCheck:
    """Caches that a user's permissions cover all keys of a lease, except `unchecked_keys`."""

    __slots__ = ("permitted", "unchecked_keys")

    def __init__(self, permitted: IntervalSet) -> None:
        self.permitted = ref(permitted)
        """A weak reference to the user's permitted key ranges.

        That set is never modified, so the result cannot go stale: an auth change creates a new set.
        """
        self.unchecked_keys: set[bytes] = set()
        """The lease's keys that were attached since the check."""


@dataclass(slots=True)
class Lease:
    """One lease: its replicated state, and this member's expiry time for it."""

    id: int
    ttl: int
    """The granted TTL in seconds."""
    grant_index: int
    """The log index of the entry that granted the lease."""
    remaining_ttl: int
    """The remaining TTL in seconds that the lease's last checkpoint recorded in the Raft log.

    It is the full `ttl` if there was no checkpoint, or if a renewal has reset it.
    """
    expires_at: float
    """When the lease expires, in seconds on this member's monotonic clock."""
    next_check_at: float = 0.0
    """When the lessor next checks whether the lease has expired, in monotonic seconds.

    Items for this lease in `Lessor._expiry_heap` with any other time are stale.
    """
    pending_checkpoints: int = 0
    """The number of checkpoints that would shorten the lease's remaining TTL, which this member has
    proposed but not yet applied.
    """
    keys: set[bytes] = field(default_factory=set)
    write_check: LeaseWriteCheck | None = None
    """The latest successful check by `Authorizer`."""
    inherited_ttl: int = 0
    """The lease's checkpointed remaining TTL, in seconds, at the time this member became the
    leader.

    0 if the lease was granted or renewed since.
    """
    is_expired: bool = False
    """Whether `Lessor.collect_expired` has reported this lease as expired in this term.

    If so, it gets no outage grace period, because its revocation may already be proposed.
    """
    holds: int = 0
    """The number of this member's jobs that keep the lease from expiring, because another cluster
    may still renew it.
    """

    @property
    def is_full_ttl_logged(self) -> bool:
        """Whether a new leader would give the lease its full TTL, because no checkpoint that
        shortens it is in effect or pending.

        If so, a renewal needs no log entry.
        """
        return self.remaining_ttl == self.ttl and not self.pending_checkpoints


class Lessor:
    """Holds all leases and tracks their expiry, like etcd's lessor. `now` is a monotonic clock in
    seconds.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._outages: list[tuple[float, float]] = []
        """The recent periods in which renewals could not be served, each as (start, end of the
        grace period that follows it).

        Leases that expired during one stay renewable until that end. See `defer_expiry`.
        """
        self._leases: dict[int, Lease] = {}
        self._undo_log: list[tuple[Callable[..., object], tuple[Any, ...]]] = []
        """For each change since `commit`, a function that reverts it and its arguments."""
        self._expiry_heap: list[tuple[float, int]] = []
        """A min-heap of (time of the next expiry check, lease ID).

        A renewal does not update it: the check finds the new expiry time and requeues the lease. An
        item is stale unless its time equals `Lease.next_check_at`.
        """
        self.granted_ttls = Histogram(_TTL_BUCKETS_S)
        """The TTLs of the granted leases, in seconds."""
        self.renewed_count = self.revoked_count = self.expired_count = 0
        """Counters of renewed, revoked and expired leases. An expired lease also counts as
        revoked.
        """

    def __contains__(self, lease: int) -> bool:
        return lease in self._leases

    def __len__(self) -> int:
        return len(self._leases)

    def __iter__(self) -> Iterator[Lease]:
        return iter(self._leases.values())

    @property
    def memory_bytes(self) -> int:
        """The approximate memory of the leases."""
        return len(self._leases) * _LEASE_BYTES

    def ids(self) -> list[int]:
        """Returns the IDs of all leases."""
        return list(self._leases)

    def get(self, lease: int) -> Lease:
        """Returns the lease with this ID. Raises NoSuchLeaseError."""
        try:
            return self._leases[lease]
        except KeyError:
            raise NoSuchLeaseError from None

    # Changes that come from the Raft log, and the undo log with which `rollback` reverts them.

    def grant(self, lease: int, ttl: int, log_index: int) -> None:
        """Adds a lease of `ttl` seconds, granted by the entry at `log_index`.

        Raises LeaseExistsError.
        """
        if lease in self._leases:
            raise LeaseExistsError
        self.granted_ttls.observe(ttl)
        self._undo_log.append((self._leases.pop, (lease, None)))
        self._add_lease(lease, ttl, ttl, log_index)

    def revoke(self, lease: int) -> None:
        """Removes a lease; the caller must delete its keys. Raises NoSuchLeaseError."""
        self._undo_log.append((self._undo_revoke, (self.get(lease),)))
        del self._leases[lease]
        self.revoked_count += 1

    def get_expired(self, expiry: LeaseExpireRequest) -> Lease:
        """Returns the lease that an expiry request refers to.

        Raises NoSuchLeaseError if it is gone, even if its ID was granted again.
        """
        lease = self.get(expiry.lease)
        if lease.grant_index != expiry.grant_index:
            raise NoSuchLeaseError
        return lease

    def checkpoint(self, lease: int, remaining: int) -> None:
        """Records a lease's remaining TTL in seconds, where 0 means the full TTL. Ignores unknown
        leases.
        """
        found = self._leases.get(lease)
        if found is not None:
            self._undo_log.append(
                (self._undo_checkpoint, (found, found.remaining_ttl, found.pending_checkpoints))
            )
            found.remaining_ttl = remaining or found.ttl
            if remaining and found.pending_checkpoints:
                found.pending_checkpoints -= 1

    def set_ttl(self, lease: int, ttl: int) -> None:
        """Corrects a standby's copy of a lease to `ttl` seconds. Raises NoSuchLeaseError."""
        found = self.get(lease)
        self._undo_log.append((self._undo_set_ttl, (found, found.ttl, found.remaining_ttl)))
        found.ttl = found.remaining_ttl = ttl
        found.expires_at = max(found.expires_at, self._now() + ttl)

    def attach(self, lease: int, key: bytes) -> None:
        """Attaches a key to a lease, which must exist."""
        found = self._leases[lease]
        if key not in found.keys:
            self._undo_log.append((found.keys.discard, (key,)))
            found.keys.add(key)
            if found.write_check is not None:
                found.write_check.unchecked_keys.add(key)

    def detach(self, lease: int, key: bytes) -> None:
        """Detaches a key from a lease, if it is attached."""
        found = self._leases.get(lease)
        if found is not None and key in found.keys:
            self._undo_log.append((found.keys.add, (key,)))
            found.keys.discard(key)
            if found.write_check is not None:
                found.write_check.unchecked_keys.discard(key)

    def detach_all(self, lease: int, keys: list[bytes]) -> None:
        """Detaches many keys from one lease with a single undo record."""
        found = self._leases.get(lease)
        if found is not None:
            self._undo_log.append((found.keys.update, (keys,)))
            found.keys.difference_update(keys)
            found.write_check = None

    def commit(self) -> None:
        """Marks the changes so far as written to the backend, so that `rollback` keeps them."""
        self._undo_log.clear()

    def rollback(self) -> None:
        """Reverts the replicated changes made since `commit`."""
        steps = self._undo_log[::-1]
        self._undo_log = []
        for function, arguments in steps:
            function(*arguments)
        for lease in self._leases.values():
            # `write_check` caches that a user may write all of the lease's keys. Drop it, because
            # the rollback may have reattached keys that the check did not cover.
            lease.write_check = None

    def _undo_revoke(self, lease: Lease) -> None:
        self._leases[lease.id] = lease
        self._schedule_expiry_check(lease, lease.expires_at)

    @staticmethod
    def _undo_set_ttl(lease: Lease, ttl: int, remaining: int) -> None:
        lease.ttl = ttl
        lease.remaining_ttl = remaining

    @staticmethod
    def _undo_checkpoint(lease: Lease, remaining: int, pending_checkpoints: int) -> None:
        lease.remaining_ttl = remaining
        lease.pending_checkpoints = pending_checkpoints

    # Storing leases as rows of the state table, and loading them again.

    @staticmethod
    def row_name(lease: int) -> bytes:
        """Returns the name of a lease's state row."""
        return ROW_PREFIX + lease.to_bytes(8, "big", signed=True)

    def row(self, lease: int) -> bytes | None:
        """Returns the value of a lease's state row, or None if the lease does not exist."""
        found = self._leases.get(lease)
        return (
            None
            if found is None
            else _ROW_STRUCT.pack(found.ttl, found.remaining_ttl, found.grant_index)
        )

    def load(self, rows: Iterable[tuple[bytes, bytes]]) -> None:
        """Loads leases from their state rows. Each starts with its last checkpointed
        remaining TTL.
        """
        for name, row in rows:
            lease = int.from_bytes(name[len(ROW_PREFIX) :], "big", signed=True)
            self._add_lease(lease, *_ROW_STRUCT.unpack(row))

    def replace_with(self, other: "Lessor") -> None:
        """Replaces all leases with those of `other`, which was loaded from a snapshot.

        A lease that exists in both keeps the later of its current expiry time and that of its
        checkpointed TTL.
        """
        known = self._leases
        self._leases = other._leases
        now = self._now()
        for lease in self._leases.values():
            lease.expires_at = now + lease.remaining_ttl
            before = known.get(lease.id)
            if before is not None and before.grant_index == lease.grant_index:
                lease.expires_at = max(lease.expires_at, before.expires_at)
        self._rebuild_heap()

    # Renewal and expiry, which use this member's clock and are not replicated.

    def renew(self, lease: int) -> Lease:
        """Restarts a lease's TTL. Raises NoSuchLeaseError if the lease is unknown or has expired.

        The client may get its response only once `Lease.is_full_ttl_logged` is true.
        """
        found = self.get(lease)
        now = self._now()
        if found.expires_at <= now and self._deadline(found) <= now:
            raise NoSuchLeaseError
        # A renewal never makes the expiry earlier. After an election, `restart_all_ttls` adds extra
        # time, so the expiry may be more than one TTL away.
        found.expires_at = max(found.expires_at, now + found.ttl)
        found.inherited_ttl = 0
        self.renewed_count += 1
        return found

    def defer_expiry(self, outage_s: float) -> None:
        """Reports that renewals could not be served for the last `outage_s` seconds. Leases that
        expired in that time get a grace period in which they can still be renewed.

        The grace period is as long as the outage, up to `MAX_OUTAGE_GRACE_S`. Deferrals do not add
        up: `Lease.expires_at` is unchanged, so an outage that starts after it does not help the
        lease.
        """
        now = self._now()
        self._outages = [(start, end) for start, end in self._outages if end > now]
        self._outages.append((now - outage_s, now + min(outage_s, MAX_OUTAGE_GRACE_S)))

    def _deadline(self, lease: Lease) -> float:
        """Returns when a lease expires, including any grace period that it gets because an outage
        prevented renewals.
        """
        if lease.holds:
            return max(lease.expires_at, self._now() + _EXPIRY_RETRY_S)
        deadline = lease.expires_at
        if not lease.is_expired:
            for start, end in self._outages:
                if start <= lease.expires_at:
                    deadline = max(deadline, end)
        return min(deadline, lease.expires_at + MAX_EXPIRY_DEFERRAL_S)

    def seconds_left(self, lease: Lease) -> float:
        """Returns the seconds until a lease expires; negative if it has expired."""
        return lease.expires_at - self._now()

    def collect_expired(
        self, limit: int, on_expired: Callable[[Lease], None] = lambda _: None
    ) -> list[LeaseExpireRequest]:
        """Checks up to `limit` due leases, and returns an expiry request for each that has expired.

        A lease that is not revoked is returned again after `_EXPIRY_RETRY_S`. `on_expired` is
        called only the first time.
        """
        now = self._now()
        queue = self._expiry_heap
        found: list[LeaseExpireRequest] = []
        while queue and queue[0][0] <= now and limit:
            limit -= 1
            due, lease = heappop(queue)
            live = self._leases.get(lease)
            if live is None or live.next_check_at != due:
                continue
            deadline = self._deadline(live)
            if deadline > now:
                self._schedule_expiry_check(live, deadline)
            else:
                if not live.is_expired:
                    on_expired(live)
                live.is_expired = True
                self._schedule_expiry_check(live, now + _EXPIRY_RETRY_S)
                found.append(LeaseExpireRequest(lease, live.grant_index))
        return found

    def has_due_leases(self) -> bool:
        """Returns whether `collect_expired` has more leases to check right now."""
        return bool(self._expiry_heap) and self._expiry_heap[0][0] <= self._now()

    def checkpoint_ttl(self, lease: Lease) -> int:
        """Returns the remaining TTL in seconds to record in a new checkpoint of `lease`.

        Returns 0, which in a checkpoint means the full TTL, if that would not be less than the last
        checkpoint's.
        """
        seconds_left = max(1, ceil(self.seconds_left(lease)))
        return seconds_left if seconds_left < lease.remaining_ttl else 0

    def needs_checkpoint(self, lease: Lease) -> bool:
        """Returns whether the leader should checkpoint a lease's remaining TTL in the Raft log now.

        That is after five minutes without a renewal, which is etcd's interval. It must not depend
        on the TTL: the next renewal needs a log entry, so a member that serves renewals late would
        fall further behind.

        A lease not renewed since this member became the leader is also checkpointed after 1, 2, 4,
        ... seconds. Otherwise frequent failovers or restarts would restart its TTL forever.
        """
        seconds_left = self.seconds_left(lease)
        elapsed = lease.remaining_ttl - seconds_left
        is_due = elapsed >= _CHECKPOINT_INTERVAL_S
        if lease.inherited_ttl and elapsed >= max(1, lease.inherited_ttl - lease.remaining_ttl):
            is_due = True
        return is_due and seconds_left > 0 and not lease.pending_checkpoints

    def restart_all_ttls(self, extension_s: float) -> None:
        """Restarts every lease with its checkpointed TTL plus `extension_s`, like etcd's `Promote`.

        After a restart or an election, this member cannot know which leases were renewed.
        """
        now = self._now()
        for lease in self._leases.values():
            lease.expires_at = now + lease.remaining_ttl + extension_s
            lease.pending_checkpoints = 0
            lease.inherited_ttl = lease.remaining_ttl
            lease.is_expired = False
        self._rebuild_heap()

    def _add_lease(self, lease: int, ttl: int, remaining: int, grant_index: int) -> None:
        added = Lease(lease, ttl, grant_index, remaining, self._now() + remaining)
        self._leases[lease] = added
        self._schedule_expiry_check(added, added.expires_at)
        # Rebuild the heap once most of its items are stale. Otherwise the items of leases that were
        # revoked before their expiry would accumulate.
        if len(self._expiry_heap) > 2 * len(self._leases) + _HEAP_SLACK_ITEMS:
            self._rebuild_heap()

    def _schedule_expiry_check(self, lease: Lease, due: float) -> None:
        lease.next_check_at = due
        heappush(self._expiry_heap, (due, lease.id))

    def _rebuild_heap(self) -> None:
        for lease in self._leases.values():
            lease.next_check_at = lease.expires_at
        self._expiry_heap = [(lease.expires_at, lease.id) for lease in self._leases.values()]
        heapify(self._expiry_heap)


_EXPIRY_RETRY_S: Final = 1.0
_CHECKPOINT_INTERVAL_S: Final = 300.0
_HEAP_SLACK_ITEMS: Final = 64
"""The number of stale heap items that are always tolerated before the heap is rebuilt."""
ROW_PREFIX: Final = b"lease/"
