"""Linearizable reads (Ongaro's thesis on Raft, 6.4): reads that arrive together share one round of
the leader with its quorum; those that arrive meanwhile share the next.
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
"""Called with None when the read may be answered, or with the error that prevents it."""

_RETRY: Final = 0.5
"""Seconds after which a round counts as lost."""


UNCONFIRMED: Final = (TimedOutReadError, FailedReadError, StoppedError)
"""The errors that `Reads` gives to a read."""


class Reads:
    """The reads of one member that wait until they may be answered."""

    def __init__(self, replica: Replica, timeout: float, environment: Environment = REAL) -> None:
        """`timeout` is the longest wait of a read, in seconds."""
        self._replica, self._timeout = replica, timeout
        self._loop = replica.loop
        self._waiting: list[tuple[float, Done]] = []
        self._round: list[tuple[float, Done]] = []
        self._asked = 0.0
        self._asked_of = (0, 0)
        # Random, so that no other round of any member has the same, also after a restart.
        self._context = environment.random.getrandbits(96)
        self._unapplied: list[tuple[int, list[tuple[float, Done]]]] = []
        self._scheduled = False
        self.rounds = Histogram(SIZES)
        """Number of reads in each round."""
        self.read_latency = Histogram(REQUEST_SECONDS)
        """Seconds that the oldest read of each round waited until it could be served."""
        self.repeated = 0
        """How often a round was repeated, because it took long or was lost."""
        self.failures = 0
        """Reads that timed out, or were given up."""
        self.on_answered: list[Callable[[], None]] = []
        """Called after reads were released, once for all of them."""
        replica.on_read_index.append(self._confirmed)
        replica.on_applied_index.append(self._let_go)
        replica.on_leader_change.append(self._leader_changed)
        self._loop.call_later(_RETRY / 2, self._look)

    @property
    def waiting(self) -> int:
        """Reads that wait for a round, or for its index to be applied."""
        unapplied = sum(len(reads) for _, reads in self._unapplied)
        return len(self._waiting) + len(self._round) + unapplied

    def wait(self, done: Done) -> None:
        """Calls `done` when the read may be answered or has failed, in a later turn of the loop."""
        self._waiting.append((self._loop.time(), done))
        if not self._round and not self._scheduled:
            self._scheduled = True
            self._loop.call_soon(self._ask)

    async def confirm(self) -> None:
        """Returns when a read may be answered. Raises one of `UNCONFIRMED`."""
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
        """Returns when this member has applied all that was acknowledged before the call."""
        while True:
            with suppress(*UNCONFIRMED):
                await self.confirm()
                return

    def give_up(self, reason: type[Exception] = StoppedError) -> None:
        waiting = [*self._round, *self._waiting]
        for _, unapplied in self._unapplied:
            waiting += unapplied
        self._round, self._waiting, self._unapplied = [], [], []
        self._finish(waiting, reason())

    def _ask(self) -> None:
        """Begins a round for all waiting reads."""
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
        # With the same context: an answer to any attempt confirms the round, for each attempt was
        # made after the round began.
        self._replica.raw.read_index(self._context.to_bytes(16, "big"))
        self._replica.run()

    def _confirmed(self, state: ReadState) -> None:
        if int.from_bytes(state.context, "big") != self._context or not self._round:
            return
        confirmed, self._round = self._round, []
        # In order of the index: the commit index only grows.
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
        """Asks the new leader about the reads of a round that began with another one: it also has
        all that was acknowledged when they arrived. etcd fails them, and clients have to try again.
        """
        replica = self._replica
        if self._round and replica.leader and self._asked_of != (replica.raw.term, replica.leader):
            self._waiting, self._round = self._round + self._waiting, []
        if not self._round:
            self._ask()

    def _look(self) -> None:
        """Repeats a round that was lost, and fails reads that wait for too long."""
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
                # The defect must not reach the other reads, nor stop the replication.
                self._loop.call_exception_handler({"message": "a read failed", "exception": defect})
                with suppress(Exception):
                    done(FailedReadError())
