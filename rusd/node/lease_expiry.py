"""The leader's lease duties: proposing the revocation of expired leases, and TTL checkpoints.

A renewal is not a log entry. The log guarantees a lease its full TTL until a checkpoint reduces it.
A client is never told a longer TTL than the log guarantees. So if a checkpoint has reduced a lease,
or is about to, a renewal gets its response only after an entry has restored the full TTL.

An outage is a period in which the leader cannot serve renewals, because its process is stalled or
its log or quorum is blocked. Leases that expire during one get a bounded grace period (decision
0052).
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from math import inf
from typing import Any, Final

from rusd.node.proposal import MEMBER_CALLER
from rusd.node.proposer import Proposer
from rusd.node.replica import Replica
from rusd.pb.rpc_pb2 import LeaseCheckpoint, LeaseCheckpointRequest
from rusd.statemachine.entry import Kind
from rusd.statemachine.lessor import Lease, Lessor
from rusd.statemachine.membership import Membership

TICK: Final = 0.2
"""The interval between expiry checks. A lease may be revoked up to this much late."""

_BUSY_TICK: Final = 0.02
"""The interval between expiry checks while there is a backlog of due leases."""
_SILENCE: Final = 2
"""The number of Raft ticks without a quorum's response that is still normal."""
_LOOKED_AT: Final = 500
"""The maximum number of due leases checked per tick. Their revocations fill one or two entries."""

_ROUND: Final = 1.0
"""The minimum interval between the starts of two checkpoint scans over all leases."""

_SLICE: Final = 2000
"""The number of leases that a checkpoint scan visits per tick, which takes about 1 ms."""

_BATCH: Final = 1000
"""The maximum number of checkpoints in one request."""


class LeaseExpiry:
    """Expires and checkpoints leases periodically while this member is the leader."""

    def __init__(
        self,
        pipeline: Proposer,
        replica: Replica,
        membership: Membership,
        lessor: Lessor,
        grace: float,
        now: Callable[[], float],
    ) -> None:
        """`grace` is the number of seconds added to every lease after a failover, because the
        previous leader may have renewed leases until its election timeout passed.

        `now` is a monotonic clock. The event loop's own clock is cached, and so misses a stall in
        the current iteration.
        """
        self._pipeline, self._replica, self._grace = pipeline, replica, grace
        self._membership, self._lessor = membership, lessor
        self._loop, self._now = asyncio.get_running_loop(), now
        self._timer: asyncio.TimerHandle | None = None
        self._due = inf
        """When the next tick is due. A late tick reveals a stalled process."""
        self._blocked_since = inf
        """When the first of the latest consecutive blocked ticks was due; see `_is_blocked`."""
        self._commit = 0
        """The commit index at the last tick."""
        self._round: Iterator[int] = iter(())
        self._round_due = self._now() + _ROUND
        self._replica.on_lead.append(self._take_over)
        if self._replica.in_charge:
            self._take_over()

    def start(self) -> None:
        """Starts the periodic checks."""
        self._schedule(TICK)

    def notice_stall(self) -> None:
        """Runs an overdue tick now.

        After a stall, the event loop may reach the queued renewals before the timer, and they must
        find the grace period in place.
        """
        if self._timer is not None and self._now() - self._due > TICK:
            self._timer.cancel()
            self._tick()

    def stop(self) -> None:
        """Stops the checks and, on the leader, checkpoints the remaining TTL of every lease.

        Call it after the clients are disconnected and before the proposer stops.
        """
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._replica.in_charge:
            self._checkpoint(self._lessor)

    def restore(self, lease: Lease, caller: Any) -> None:
        """Proposes a checkpoint that restores a lease's full TTL. `caller` gets the lease ID as its
        tag.
        """
        self._propose_checkpoints([LeaseCheckpoint(ID=lease.id)], caller, lease.id)

    def _take_over(self) -> None:
        """Restarts all leases, because a new leader cannot know which ones its predecessor
        renewed.
        """
        self._lessor.extend(0 if self._membership.is_alone else self._grace)

    def _schedule(self, delay: float) -> None:
        self._due = self._now() + delay
        self._timer = self._loop.call_later(delay, self._tick)

    def _tick(self) -> None:
        is_blocked = self._is_blocked()
        if self._replica.in_charge:
            outage_s = self._now() - min(self._due, self._blocked_since)
            if outage_s > TICK:
                self._lessor.defer_expiry(outage_s)
            # Expire leases even during an outage: on a starved machine every tick is late.
            for expiry in self._lessor.expired(_LOOKED_AT):
                self._pipeline.propose(Kind.LEASE_EXPIRE, expiry.encode(), expiry, MEMBER_CALLER, 0)
            if not is_blocked:
                self._go_round()
        self._blocked_since = min(self._due, self._blocked_since) if is_blocked else inf
        is_behind = self._replica.in_charge and self._lessor.behind()
        self._schedule(_BUSY_TICK if is_behind else TICK)

    def _is_blocked(self) -> bool:
        """Returns whether nothing was committed since the last tick, although entries are pending
        or the quorum is silent. Renewals need the quorum, and some need a log entry.
        """
        raw, previous = self._replica.raw, self._commit
        self._commit = raw.commit
        return raw.commit == previous and (raw.last_index > previous or raw.silence > _SILENCE)

    def _go_round(self) -> None:
        """Advances the checkpoint scan by one slice, and checkpoints the leases that need it."""
        lessor = self._lessor
        slice_ = [lessor.get(lease) for lease in islice(self._round, _SLICE) if lease in lessor]
        if slice_:
            self._checkpoint(lease for lease in slice_ if lessor.worth_a_checkpoint(lease))
        elif self._round_due <= (now := self._now()):
            self._round, self._round_due = iter(lessor.ids()), now + _ROUND

    def _checkpoint(self, leases: Iterable[Lease]) -> None:
        reduced = ((lease, left) for lease in leases if (left := self._lessor.reduction(lease)))
        while batch := list(islice(reduced, _BATCH)):
            checkpoints = [
                LeaseCheckpoint(ID=lease.id, remaining_TTL=left) for lease, left in batch
            ]
            if self._propose_checkpoints(checkpoints, MEMBER_CALLER, 0):
                for lease, _ in batch:
                    lease.reductions += 1

    def _propose_checkpoints(
        self, checkpoints: list[LeaseCheckpoint], caller: Any, tag: int
    ) -> bool:
        request = LeaseCheckpointRequest(checkpoints=checkpoints)
        return self._pipeline.propose(
            Kind.LEASE_CHECKPOINT, request.SerializeToString(), request, caller, tag
        )
