"""Linearizable reads with ReadIndex (Raft thesis, 6.4).

Reads that arrive together share one round, in which the leader confirms its commit index with a
quorum. A read never joins a round that has been sent. Rounds are pipelined instead, so it need not
wait for that round either (decision 0087).

This is only the mechanism. Client reads wait on `rusd.node.read_barrier`, which decides whether a
round is needed, and whether it is enough.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from rusd.node.environment import REAL_ENVIRONMENT, Environment
from rusd.node.errors import (
    DivergedError,
    InternalReadError,
    ReadTimeoutError,
    StoppedError,
)
from rusd.node.replica import Replica
from rusd.raft.message import ReadState
from rusd.runtime.histogram import BATCH_SIZE_BUCKETS, REQUEST_LATENCY_BUCKETS_S, Histogram
from rusd.runtime.steps import wait_for
from rusd.runtime.tasks import run_steps

ReadCallback = Callable[[Exception | None], None]
"""Called with None when the read may be served, or with the error that prevents it."""

_READ_INDEX_RETRY_S: Final = 0.5
"""The time after which an unconfirmed ReadIndex request is sent again."""

_PIPELINE_DEPTH: Final = 16
"""The number of rounds in flight under steady load. The interval between two rounds is the age of
the oldest unconfirmed one, divided by this. So rounds are spread evenly over a round trip, and
back off while none is confirmed: fewer than 128 are sent in 10 s.
"""

_MIN_ROUND_INTERVAL_S: Final = 0.001
"""The minimum interval between overlapping rounds. On a faster network, they do not overlap."""

_RETRIED_ERRORS: Final = (ReadTimeoutError, InternalReadError, StoppedError)
UNCONFIRMED_READ_ERRORS: Final = (*_RETRIED_ERRORS, DivergedError)
"""The errors with which a linearizable read fails while it waits for ReadIndex confirmation."""


async def await_read(wait: Callable[[ReadCallback], None]) -> None:
    """Passes a callback to `wait`, and returns once that is called. Raises the error it gets."""
    await run_steps(wait_for(wait))


class _Read:
    """A read that has waited since a loop time."""

    def __init__(self, queued_at: float, done: ReadCallback) -> None:
        self.queued_at = queued_at
        self.done = done


class _Round:
    """The reads that share one ReadIndex request."""

    def __init__(self, context: int, sent_at: float, reads: list[_Read]) -> None:
        self.context = context
        self.sent_at = sent_at
        self.reads = reads
        self.index = 0
        """The read index, once the round is confirmed."""


class ReadIndexBatcher:
    """Batches a member's linearizable reads so that they share one ReadIndex request (a round).

    A read may be served once a quorum has confirmed its round, and this member has applied up to
    the confirmed index.
    """

    def __init__(
        self, replica: Replica, timeout: float, environment: Environment = REAL_ENVIRONMENT
    ) -> None:
        """`timeout` is the maximum time that a read waits, in seconds."""
        self._replica = replica
        self._timeout = timeout
        self._loop = replica.loop
        self._queued_reads: list[_Read] = []
        self._inflight_reads: list[_Round] = []
        """The unconfirmed rounds, oldest first."""
        self._retried_at = 0.0
        # The context matches a ReadIndex response to its request. It starts at a random number, so
        # that a response meant for another member or an earlier process confirms no read here.
        self._read_index_context = environment.random.getrandbits(96)
        self._reads_awaiting_apply: list[_Round] = []
        """The confirmed rounds whose index this member has yet to apply, oldest first."""
        self._keyless_reads: set[ReadCallback] = set()
        """The pending reads that were queued by `wait_except_for_keys`."""
        self._scheduled_round: asyncio.Handle | None = None
        self.round_sizes = Histogram(BATCH_SIZE_BUCKETS)
        """A histogram of the number of reads that shared each ReadIndex request."""
        self.read_latency = Histogram(REQUEST_LATENCY_BUCKETS_S)
        """A histogram of the seconds until a read could be served, for the oldest read of each
        ReadIndex batch.
        """
        self.retried_rounds = 0
        """The number of ReadIndex requests that were sent again because they were slow or lost."""
        self.failed_reads = 0
        """The number of reads that timed out or were aborted."""
        self.on_released: list[Callable[[], None]] = []
        """Callbacks that run once after each batch of linearizable reads has been served."""
        replica.on_read_index.append(self._on_read_index)
        replica.on_applied_index.append(self._release_applied)
        replica.on_leader_change.append(self._on_leader_change)
        self._loop.call_later(_READ_INDEX_RETRY_S / 2, self._check_timeouts)

    @property
    def pending_count(self) -> int:
        """The number of reads that wait for confirmation, or for their index to be applied."""
        return sum(map(len, self._pending_batches()))

    def _pending_batches(self) -> list[list[_Read]]:
        return [
            *[each.reads for each in self._inflight_reads],
            self._queued_reads,
            *[each.reads for each in self._reads_awaiting_apply],
        ]

    def wait(self, done: ReadCallback) -> None:
        """Queues a linearizable read. In a later event loop iteration, `done` is called with None
        if the read may be served from local state, or with an error.
        """
        now = self._loop.time()
        self._queued_reads.append(_Read(now, done))
        if self._scheduled_round is None:
            delay_s = self._next_round_delay_s(now)
            if delay_s > 0:
                self._scheduled_round = self._loop.call_later(delay_s, self._start_round)
            else:
                self._scheduled_round = self._loop.call_soon(self._start_round)

    def _next_round_delay_s(self, now: float) -> float:
        rounds = self._inflight_reads
        if not rounds:
            return 0.0
        oldest_at = rounds[0].sent_at
        newest_at = rounds[-1].sent_at
        return newest_at + max(_MIN_ROUND_INTERVAL_S, (now - oldest_at) / _PIPELINE_DEPTH) - now

    def wait_except_for_keys(self, done: ReadCallback) -> None:
        """Like `wait`, for a read that returns no keys. While a large entry or a write stall delays
        applying, such a read need not wait for entries that only write keys.
        """
        self._keyless_reads.add(done)
        self.wait(done)

    async def confirm(self) -> None:
        """Waits until a linearizable read may be served. Raises one of
        `UNCONFIRMED_READ_ERRORS`.
        """
        await await_read(self.wait)

    async def catch_up(self) -> None:
        """Waits until this member has applied every write acknowledged before the call. Retries
        forever, but raises DivergedError.
        """
        while True:
            with suppress(*_RETRIED_ERRORS):
                await self.confirm()
                return

    def fail_all(self, reason: type[Exception] = StoppedError) -> None:
        """Fails all pending reads with `reason`."""
        waiting = [read for reads in self._pending_batches() for read in reads]
        self._inflight_reads = []
        self._queued_reads = []
        self._reads_awaiting_apply = []
        self._complete_reads(waiting, reason())

    def _start_round(self) -> None:
        """Sends one ReadIndex request for all queued reads, unless no leader is known."""
        if self._scheduled_round is not None:
            self._scheduled_round.cancel()
            self._scheduled_round = None
        if not self._queued_reads:
            return
        replica = self._replica
        if replica.divergence is not None:
            self.fail_all(DivergedError)
            return
        if not replica.leader:
            return
        reads = self._queued_reads
        self._queued_reads = []
        self._read_index_context += 1
        self._inflight_reads.append(_Round(self._read_index_context, self._loop.time(), reads))
        self.round_sizes.observe(len(reads))
        self._request_read_index()

    def _request_read_index(self) -> None:
        # A retry reuses the context that identifies the newest ReadIndex request. A response to any
        # attempt is valid, because every attempt was sent after that request's reads had arrived.
        self._replica.raw.read_index(self._read_index_context.to_bytes(16, "big"))
        self._replica.run()

    def _on_read_index(self, state: ReadState) -> None:
        """Confirms the round that a ReadIndex response names, and all earlier rounds: their reads
        also arrived before that request was sent.
        """
        rounds = self._inflight_reads
        context = int.from_bytes(state.context, "big")
        # Safety: ignore a response that matches no request in flight. It is late, is a duplicate,
        # or was meant for an earlier process, so its index may predate the waiting reads and make
        # them stale.
        if not rounds or not rounds[0].context <= context <= rounds[-1].context:
            return
        while rounds and rounds[0].context <= context:
            confirmed = rounds.pop(0)
            confirmed.index = state.index
            self._reads_awaiting_apply.append(confirmed)
        self._loop.call_soon(self._release_and_start_round)

    def _release_and_start_round(self) -> None:
        self._release_applied()
        self._release_keyless()
        if not self._inflight_reads:
            self._start_round()

    def _release_keyless(self) -> None:
        keyless = self._keyless_reads
        if not keyless:
            return
        for confirmed in list(self._reads_awaiting_apply):
            if self._replica.lacks_only_key_writes(confirmed.index):
                reads = confirmed.reads
                released = [read for read in reads if read.done in keyless]
                reads[:] = [read for read in reads if read.done not in keyless]
                self._complete_reads(released, None)
        self._reads_awaiting_apply[:] = [each for each in self._reads_awaiting_apply if each.reads]

    def _release_applied(self) -> None:
        """Runs the callbacks of the reads whose confirmed read index this member has now
        applied.
        """
        waiting = self._reads_awaiting_apply
        index = self._replica.applied_index
        if not waiting or waiting[0].index > index:
            return
        # Safety: release only the reads whose read index this member has applied. Any other read
        # could miss an acknowledged write.
        while waiting and waiting[0].index <= index:
            reads = waiting.pop(0).reads
            # `_release_keyless` releases some reads early, because they need not wait for writes of
            # keys. While it runs their callbacks, a round that it has emptied is still in
            # `waiting`. Such a round has no latency to record.
            if reads:
                self.read_latency.observe(self._loop.time() - reads[0].queued_at)
            self._complete_reads(reads, None)
        for callback in self.on_released:
            callback()

    def _on_leader_change(self) -> None:
        """Sends the unconfirmed reads to the new leader in a new ReadIndex request.

        That is safe because the new leader also has every acknowledged write. etcd fails these
        reads instead, and its clients have to retry.
        """
        if self._replica.leader:
            unconfirmed = [read for each in self._inflight_reads for read in each.reads]
            self._queued_reads = unconfirmed + self._queued_reads
            self._inflight_reads = []
        self._start_round()

    def _check_timeouts(self) -> None:
        """Fails the reads that have timed out, and resends a ReadIndex request that may have been
        lost.
        """
        self._loop.call_later(_READ_INDEX_RETRY_S / 2, self._check_timeouts)
        self._release_keyless()
        now = self._loop.time()
        cutoff = now - self._timeout
        timed_out: list[_Read] = []
        for reads in self._pending_batches():
            if reads and reads[0].queued_at < cutoff:
                timed_out += [read for read in reads if read.queued_at < cutoff]
                reads[:] = [read for read in reads if read.queued_at >= cutoff]
        self._inflight_reads = [each for each in self._inflight_reads if each.reads]
        self._reads_awaiting_apply = [each for each in self._reads_awaiting_apply if each.reads]
        self._complete_reads(timed_out, ReadTimeoutError())
        if not self._inflight_reads:
            self._start_round()
        elif now - max(self._inflight_reads[0].sent_at, self._retried_at) > _READ_INDEX_RETRY_S:
            self._retried_at = now
            self.retried_rounds += 1
            self._request_read_index()

    def _complete_reads(self, reads: list[_Read], error: Exception | None) -> None:
        if error is not None:
            self.failed_reads += len(reads)
        if self._keyless_reads:
            self._keyless_reads.difference_update([read.done for read in reads])
        for read in reads:
            release_read(self._loop, read.done, error)


def release_read(
    loop: asyncio.AbstractEventLoop, done: ReadCallback, error: Exception | None
) -> None:
    """Calls a read's callback. An exception in the callback fails that read, but neither other
    reads nor replication.
    """
    try:
        done(error)
    except Exception as bug:
        loop.call_exception_handler({"message": "a read failed", "exception": bug})
        with suppress(Exception):
            done(InternalReadError())
