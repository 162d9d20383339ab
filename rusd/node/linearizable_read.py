"""Linearizable reads with ReadIndex (Raft thesis, 6.4).

Reads that arrive together share one round, in which the leader confirms its commit index with a
quorum. A read that arrives during a round must wait for the next one.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from rusd.node.environment import REAL, Environment
from rusd.node.errors import (
    DivergedError,
    FailedReadError,
    StoppedError,
    TimedOutReadError,
)
from rusd.node.replica import Replica
from rusd.raft.message import ReadState
from rusd.runtime.histogram import REQUEST_SECONDS, SIZES, Histogram

Done = Callable[[Exception | None], None]
"""Called with None when the read may be served, or with the error that prevents it."""

_RETRY: Final = 0.5
"""The time after which an unconfirmed ReadIndex request is sent again."""


UNCONFIRMED: Final = (TimedOutReadError, FailedReadError, StoppedError)
"""The errors with which a read fails when it could not be confirmed."""


class Reads:
    """Batches a member's linearizable reads into ReadIndex rounds, and releases them when it is
    safe.

    A read is released once its round is confirmed and the confirmed index is applied locally.
    """

    def __init__(self, replica: Replica, timeout: float, environment: Environment = REAL) -> None:
        """`timeout` is the maximum time that a read waits, in seconds."""
        self._replica, self._timeout = replica, timeout
        self._loop = replica.loop
        self._waiting: list[tuple[float, Done]] = []
        self._round: list[tuple[float, Done]] = []
        self._asked = 0.0
        self._asked_of = (0, 0)
        # Random, so that it is unique across members and restarts.
        self._context = environment.random.getrandbits(96)
        self._unapplied: list[tuple[int, list[tuple[float, Done]]]] = []
        """The confirmed rounds whose index is not applied yet, in ascending order of index."""
        self._scheduled = False
        self.rounds = Histogram(SIZES)
        """Number of reads in each round."""
        self.read_latency = Histogram(REQUEST_SECONDS)
        """Seconds that the oldest read of each round waited until it could be served."""
        self.repeated = 0
        """The number of ReadIndex requests that were sent again because they were slow or lost."""
        self.failures = 0
        """The number of reads that timed out or were aborted."""
        self.on_answered: list[Callable[[], None]] = []
        """Called once after each group of reads has been released."""
        replica.on_read_index.append(self._confirmed)
        replica.on_applied_index.append(self._let_go)
        replica.on_leader_change.append(self._leader_changed)
        self._loop.call_later(_RETRY / 2, self._look)

    @property
    def waiting(self) -> int:
        """The number of reads that wait for confirmation, or for their index to be applied."""
        unapplied = sum(len(reads) for _, reads in self._unapplied)
        return len(self._waiting) + len(self._round) + unapplied

    def wait(self, done: Done) -> None:
        """Calls `done` in a later event loop iteration, when a read may be served or has failed."""
        self._waiting.append((self._loop.time(), done))
        if not self._round and not self._scheduled:
            self._scheduled = True
            self._loop.call_soon(self._ask)

    async def confirm(self) -> None:
        """Waits until a linearizable read may be served. Raises one of
        `UNCONFIRMED_READ_ERRORS`.
        """
        confirmed: asyncio.Future[None] = self._loop.create_future()

        def done(error: Exception | None) -> None:
            if confirmed.done():
                return
            if error is None:
                confirmed.set_result(None)
            else:
                confirmed.set_exception(error)

        self.wait(done)
        await confirmed

    async def barrier(self) -> None:
        """Waits until this member has applied every write acknowledged before the call. Retries
        forever.
        """
        while True:
            with suppress(*UNCONFIRMED):
                await self.confirm()
                return

    def give_up(self, reason: type[Exception] = StoppedError) -> None:
        """Fails all pending reads with `reason`."""
        waiting = [*self._round, *self._waiting]
        for _, unapplied in self._unapplied:
            waiting += unapplied
        self._round, self._waiting, self._unapplied = [], [], []
        self._finish(waiting, reason())

    def _ask(self) -> None:
        """Starts a round for all waiting reads, unless one is in flight or no leader is known."""
        self._scheduled = False
        if self._round or not self._waiting:
            return
        replica = self._replica
        if replica.divergence is not None:
            self.give_up(DivergedError)
            return
        if not replica.leader:
            return
        self._round, self._waiting = self._waiting, []
        self._asked, self._asked_of = self._loop.time(), (replica.raw.term, replica.leader)
        self._context += 1
        self.rounds.observe(len(self._round))
        self._repeat()

    def _repeat(self) -> None:
        # A retry reuses the context. A response to any attempt confirms the round, because every
        # attempt was made after the round began.
        self._replica.raw.read_index(self._context.to_bytes(16, "big"))
        self._replica.run()

    def _confirmed(self, state: ReadState) -> None:
        if int.from_bytes(state.context, "big") != self._context or not self._round:
            return
        confirmed, self._round = self._round, []
        # The list stays sorted, because the commit index never decreases.
        self._unapplied.append((state.index, confirmed))
        self._loop.call_soon(self._go_on)

    def _go_on(self) -> None:
        self._let_go()
        self._ask()

    def _let_go(self) -> None:
        """Releases the reads whose index is applied."""
        waiting, index = self._unapplied, self._replica.applied_index
        if not waiting or waiting[0][0] > index:
            return
        while waiting and waiting[0][0] <= index:
            reads = waiting.pop(0)[1]
            if reads:  # empty if all of them timed out
                self.read_latency.observe(self._loop.time() - reads[0][0])
            self._finish(reads, None)
        for follow_up in self.on_answered:
            follow_up()

    def _leader_changed(self) -> None:
        """Restarts the current round with a new leader, which also has every acknowledged write.

        etcd fails these reads instead, and its clients have to retry.
        """
        replica = self._replica
        if self._round and replica.leader and self._asked_of != (replica.raw.term, replica.leader):
            self._waiting, self._round = self._round + self._waiting, []
        if not self._round:
            self._ask()

    def _look(self) -> None:
        """Fails the reads that have timed out, and retries a round that may have been lost."""
        self._loop.call_later(_RETRY / 2, self._look)
        now = self._loop.time()
        overdue = now - self._timeout
        late: list[tuple[float, Done]] = []
        for reads in (self._round, self._waiting, *(each for _, each in self._unapplied)):
            if reads and reads[0][0] < overdue:
                late += [read for read in reads if read[0] < overdue]
                reads[:] = [read for read in reads if read[0] >= overdue]
        self._finish(late, TimedOutReadError())
        if self._round and now - self._asked > _RETRY:
            self._asked = now
            self.repeated += 1
            self._repeat()
        elif not self._round:
            self._ask()

    def _finish(self, reads: list[tuple[float, Done]], error: Exception | None) -> None:
        if error is not None:
            self.failures += len(reads)
        for _, done in reads:
            try:
                done(error)
            except Exception as defect:
                # A bug in one callback must neither fail the other reads nor stop replication.
                self._loop.call_exception_handler({"message": "a read failed", "exception": defect})
                with suppress(Exception):
                    done(FailedReadError())
