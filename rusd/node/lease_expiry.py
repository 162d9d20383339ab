"""The leader's work for leases: proposes to revoke leases that have run out, and checkpoints.

A renewal is not a log entry. The log promises a lease its full TTL until a checkpoint reduces the
time left. A client is never told more than the log promises: when a checkpoint has reduced a lease,
or is about to, its renewal is answered only after an entry that restores the full TTL.

An outage is a time in which the leader cannot serve renewals: its process is stalled, or its log or
quorum is blocked. Leases that run out during one get a bounded grace period (decision 0052).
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
"""Seconds between two looks at the leases; a lease is revoked late by up to as much."""

_BUSY_TICK: Final = 0.02
_SILENCE: Final = 2
"""Ticks without an answer of a quorum that are usual."""
_LOOKED_AT: Final = 500
"""Leases that may have run out, looked at in one tick: revocations of an entry or two."""

_ROUND: Final = 1.0
"""Seconds between the beginnings of two rounds through all leases for checkpoints."""

_SLICE: Final = 2000
"""Leases of a round that are looked at in one tick: about a millisecond."""

_BATCH: Final = 1000
"""Checkpoints in a request."""


class LeaseExpiry:
    """Looks at the leases at intervals, from `start` to `stop`, while this member leads."""

    def __init__(
        self,
        pipeline: Proposer,
        replica: Replica,
        membership: Membership,
        lessor: Lessor,
        grace: float,
        now: Callable[[], float],
    ) -> None:
        """`grace` is in seconds. Each lease lives longer by it when this member takes the lead from
        another: the previous leader may have renewed leases until its election timeout was over.

        `now` is a monotonic clock. The loop's own is cached, and misses a stall of this iteration.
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
        self._schedule(TICK)

    def notice_stall(self) -> None:
        """Runs an overdue tick now. After a stall, the event loop may get to the queued renewals
        before the timer, and they must find the grace period in place.
        """
        if self._timer is not None and self._now() - self._due > TICK:
            self._timer.cancel()
            self._tick()

    def stop(self) -> None:
        """Stops the looks, and checkpoints the time that every lease has left. To be called when
        clients are gone and the pipeline still works.
        """
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._replica.in_charge:
            self._checkpoint(self._lessor)

    def restore(self, lease: Lease, caller: Any) -> None:
        """Makes the log promise a lease its full TTL. The answer goes to `caller`, with the lease
        as tag.
        """
        self._propose_checkpoints([LeaseCheckpoint(ID=lease.id)], caller, lease.id)

    def _take_over(self) -> None:
        """Gives all leases their time anew, since this member cannot know which leases the previous
        leader has renewed.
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
            # Also during an outage: on a starved machine every tick is late.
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
        """Checkpoints leases of the next slice that have lost much time."""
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
