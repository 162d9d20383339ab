"""The leases of a cluster, as the log made them, and this member's clock for their expiry.

Grants, revocations, checkpoints and attached keys come from the log, and are the same on every
member. The expiry of a lease is measured on this member's monotonic clock, and only leads to the
proposal to revoke it. After a restart, a lease has at least the time left that its last
checkpoint in the log says, which is never less than clients were told.

A lease that has run out cannot be renewed any more, since its revocation may be on its way.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush
from math import ceil
from struct import Struct
from typing import Any, Final, NamedTuple

from rusd.runtime.histogram import Histogram, exponential

_TTLS: Final = exponential(1, 2, 24)
_ROW: Final = Struct(">qqQ")
_EXPIRY: Final = Struct(">qQ")
MAX_TTL: Final = 9_000_000_000
"""Seconds; etcd's bound."""
MAX_OUTAGE_GRACE_S: Final = 2.0
"""Longest time after an outage in which holders may still renew leases that ran out during it."""
MAX_DEFERRAL_S: Final = 10.0
"""Longest time by which outages, however many and however long, defer the expiry of a lease."""


class LeaseError(Exception):
    """A lease request that is refused; nothing has changed."""


class LeaseExistsError(LeaseError):
    """A grant of an id that a live lease has."""


class NoSuchLeaseError(LeaseError):
    """No live lease has the id."""


class Expiry(NamedTuple):
    """A request to revoke a lease that has run out. A later lease with the same id stays."""

    lease: int
    granted: int
    """Position of the log entry that granted it."""

    def encode(self) -> bytes:
        return _EXPIRY.pack(*self)

    @classmethod
    def decode(cls, message: bytes) -> "Expiry":
        return cls._make(_EXPIRY.unpack(message))


@dataclass(slots=True)
class Lease:
    id: int
    ttl: int
    """Seconds, as granted."""
    granted: int
    """Position of the log entry that granted it."""
    remaining: int
    """Seconds left at the last checkpoint; `ttl` when it was never checkpointed or was renewed."""
    expires: float
    """The time at which the lease runs out, on the lessor's clock."""
    queued: float = 0.0
    """When the lessor will look at the lease: the time in its row of `Lessor._queue`."""
    reductions: int = 0
    """Checkpoints below the full TTL that this member proposed and that are not applied yet."""
    keys: set[bytes] = field(default_factory=set)
    attached: int = 0
    """How often a key was added to `keys`."""
    inherited: int = 0
    """`remaining` when this member became the leader; 0 if the lease was granted or renewed since.
    """
    is_expired: bool = False
    """Whether `Lessor.expired` has returned it in this term. Its revocation may be in the log, so
    no outage that is noticed later may make it renewable again."""

    @property
    def logged_in_full(self) -> bool:
        """Whether the log promises the full TTL, so that a renewal needs no entry."""
        return self.remaining == self.ttl and not self.reductions


class Lessor:
    """All leases. `now` is a monotonic clock in seconds."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._outages: list[tuple[float, float]] = []
        """(start, end of the grace period) of each recent outage; see `defer_expiry`."""
        self._leases: dict[int, Lease] = {}
        self._undo: list[tuple[Callable[..., object], tuple[Any, ...]]] = []
        """For each change since `settle`, a function that takes it back, and its arguments."""
        self._queue: list[tuple[float, int]] = []
        """Heap of (time to look at the lease, lease). A renewal leaves it alone: the look finds the
        new expiry, and queues the lease again. Only the row with the time `Lease.queued` counts.
        """
        self.ttls = Histogram(_TTLS)
        """TTLs, in seconds, of the leases that were granted."""
        self.renewed = self.revoked = self.expiries = 0
        """Numbers of leases that were renewed, were revoked, and ran out. Leases that ran out are
        revoked too."""

    def __contains__(self, lease: int) -> bool:
        return lease in self._leases

    def __len__(self) -> int:
        return len(self._leases)

    def __iter__(self) -> Iterator[Lease]:
        return iter(self._leases.values())

    def ids(self) -> list[int]:
        return list(self._leases)

    def get(self, lease: int) -> Lease:
        """A live lease. Raises NoSuchLeaseError."""
        try:
            return self._leases[lease]
        except KeyError:
            raise NoSuchLeaseError from None

    # Changes from the log.

    def grant(self, lease: int, ttl: int, position: int) -> None:
        """Adds a lease of `ttl` seconds, at a position of the log. Raises LeaseExistsError."""
        if lease in self._leases:
            raise LeaseExistsError
        self.ttls.observe(ttl)
        self._undo.append((self._leases.pop, (lease, None)))
        self._add(lease, ttl, ttl, position)

    def revoke(self, lease: int) -> None:
        """Removes a lease; its keys are the caller's to delete. Raises NoSuchLeaseError."""
        self._undo.append((self._restore, (self.get(lease),)))
        del self._leases[lease]
        self.revoked += 1

    def due(self, expiry: Expiry) -> Lease:
        """The lease that has run out. Raises NoSuchLeaseError, also when its id has a new lease."""
        lease = self.get(expiry.lease)
        if lease.granted != expiry.granted:
            raise NoSuchLeaseError
        return lease

    def checkpoint(self, lease: int, remaining: int) -> None:
        """Notes the seconds that a lease has left, if it is there; 0 stands for its full TTL."""
        found = self._leases.get(lease)
        if found is not None:
            self._undo.append((self._set, (found, found.remaining, found.reductions)))
            found.remaining = remaining or found.ttl
            if remaining and found.reductions:
                found.reductions -= 1

    def attach(self, lease: int, key: bytes) -> None:
        found = self._leases[lease]
        if key not in found.keys:
            self._undo.append((found.keys.discard, (key,)))
            found.keys.add(key)
            found.attached += 1

    def detach(self, lease: int, key: bytes) -> None:
        found = self._leases.get(lease)
        if found is not None and key in found.keys:
            self._undo.append((found.keys.add, (key,)))
            found.keys.discard(key)

    def detach_all(self, lease: int, keys: list[bytes]) -> None:
        """Detaches very many keys of one lease."""
        found = self._leases.get(lease)
        if found is not None:
            self._undo.append((found.keys.update, (keys,)))
            found.keys.difference_update(keys)

    def settle(self) -> None:
        """The changes so far are written: `undo` goes back to here."""
        self._undo.clear()

    def undo(self) -> None:
        """Takes back the changes from the log since `settle`."""
        steps, self._undo = self._undo[::-1], []
        for function, arguments in steps:
            function(*arguments)

    def _restore(self, lease: Lease) -> None:
        self._leases[lease.id] = lease
        self._enqueue(lease, lease.expires)

    @staticmethod
    def _set(lease: Lease, remaining: int, reductions: int) -> None:
        lease.remaining, lease.reductions = remaining, reductions

    # Rows that keep leases over a restart.

    @staticmethod
    def row_name(lease: int) -> bytes:
        return ROW_PREFIX + lease.to_bytes(8, "big", signed=True)

    def row(self, lease: int) -> bytes | None:
        """The row that is stored for a lease; None when there is no such lease."""
        found = self._leases.get(lease)
        return None if found is None else _ROW.pack(found.ttl, found.remaining, found.granted)

    def load(self, rows: Iterable[tuple[bytes, bytes]]) -> None:
        """Takes the leases from their rows. Each has the time left that the log last promised."""
        for name, row in rows:
            lease = int.from_bytes(name[len(ROW_PREFIX) :], "big", signed=True)
            self._add(lease, *_ROW.unpack(row))

    def take(self, other: "Lessor") -> None:
        """Replaces all leases. One that both lessors have keeps at least its time here."""
        known, self._leases = self._leases, other._leases
        now = self._now()
        for lease in self._leases.values():
            lease.expires = now + lease.remaining
            before = known.get(lease.id)
            if before is not None and before.granted == lease.granted:
                lease.expires = max(lease.expires, before.expires)
        self._rebuild()

    # This member's clock.

    def renew(self, lease: int) -> Lease:
        """Starts a lease's time anew. Raises NoSuchLeaseError, also when the lease has run out. The
        client may be told when the log promises the full TTL: `Lease.logged_in_full`.
        """
        found = self.get(lease)
        now = self._now()
        if found.expires <= now and self._deadline(found) <= now:
            raise NoSuchLeaseError
        # A renewal never makes the expiry earlier: after `extend` it may be more than a TTL away.
        found.expires = max(found.expires, now + found.ttl)
        found.inherited = 0
        self.renewed += 1
        return found

    def defer_expiry(self, outage_s: float) -> None:
        """Gives a grace period to leases whose TTL ran out in the last `outage_s` seconds, in which
        renewals could not be served. It is as long as the outage, up to `MAX_OUTAGE_GRACE_S`.

        Deferrals do not add up: `Lease.expires` stays as it is, so an outage that starts after it
        does not help the lease.
        """
        now = self._now()
        self._outages = [(start, end) for start, end in self._outages if end > now]
        self._outages.append((now - outage_s, now + min(outage_s, MAX_OUTAGE_GRACE_S)))

    def _deadline(self, lease: Lease) -> float:
        """Returns the time at which a lease expires, including its grace period, if any."""
        deadline = lease.expires
        if not lease.is_expired:
            for start, end in self._outages:
                if start <= lease.expires:
                    deadline = max(deadline, end)
        return min(deadline, lease.expires + MAX_DEFERRAL_S)

    def left(self, lease: Lease) -> float:
        """Seconds that a lease has left; negative when it has run out."""
        return lease.expires - self._now()

    def expired(self, limit: int) -> list[Expiry]:
        """Returns those of the `limit` next leases that have run out, again after a second."""
        now = self._now()
        queue = self._queue
        found: list[Expiry] = []
        while queue and queue[0][0] <= now and limit:
            limit -= 1
            due, lease = heappop(queue)
            live = self._leases.get(lease)
            if live is None or live.queued != due:
                continue
            deadline = self._deadline(live)
            if deadline > now:
                self._enqueue(live, deadline)
            else:
                live.is_expired = True
                self._enqueue(live, now + _AGAIN)
                found.append(Expiry(lease, live.granted))
        return found

    def behind(self) -> bool:
        """Whether `expired` has more to look at now."""
        return bool(self._queue) and self._queue[0][0] <= self._now()

    def reduction(self, lease: Lease) -> int:
        """The seconds that a lease has left, when the log promises more; otherwise 0."""
        left = max(1, ceil(self.left(lease)))
        return left if left < lease.remaining else 0

    def worth_a_checkpoint(self, lease: Lease) -> bool:
        """Whether a lease has lost five seconds of the time that the log promises, and half of it
        or five minutes. Renewals in good time stay out of the log.

        An inherited lease is also checkpointed after 1, 2, 4, ... seconds without a renewal.
        Otherwise frequent failovers or restarts would restart its TTL forever.
        """
        left = self.left(lease)
        lost = lease.remaining - left
        much = lost >= _LEAST_LOSS and (lost >= left or lost >= _LARGE_LOSS)
        if lease.inherited and lost >= max(1, lease.inherited - lease.remaining):
            much = True
        return much and left > 0 and not lease.reductions

    def extend(self, seconds: float) -> None:
        """Starts every lease anew, with the time that the log promises and `seconds` more: after a
        restart, and as the leader, this member cannot know which leases were renewed.
        """
        now = self._now()
        for lease in self._leases.values():
            lease.expires = now + lease.remaining + seconds
            lease.reductions = 0
            lease.inherited, lease.is_expired = lease.remaining, False
        self._rebuild()

    def _add(self, lease: int, ttl: int, remaining: int, granted: int) -> None:
        added = Lease(lease, ttl, granted, remaining, self._now() + remaining)
        self._leases[lease] = added
        self._enqueue(added, added.expires)
        # Rows of leases that were revoked early pile up otherwise.
        if len(self._queue) > 2 * len(self._leases) + _LEAST_QUEUE:
            self._rebuild()

    def _enqueue(self, lease: Lease, due: float) -> None:
        lease.queued = due
        heappush(self._queue, (due, lease.id))

    def _rebuild(self) -> None:
        for lease in self._leases.values():
            lease.queued = lease.expires
        self._queue = [(lease.expires, lease.id) for lease in self._leases.values()]
        heapify(self._queue)


_AGAIN: Final = 1.0
_LEAST_LOSS: Final = 5.0
_LARGE_LOSS: Final = 300.0
_LEAST_QUEUE: Final = 64
ROW_PREFIX: Final = b"lease/"
