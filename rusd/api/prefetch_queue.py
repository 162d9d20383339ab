"""Holds calls back until the values that they read are cached (decision 0089).

A write waits here before it is proposed, because in the log it would delay all later writes.
"""

from collections.abc import Callable, Iterator
from typing import Final

from rusd.api.errors import CANCELED, INTERNAL, REQUEST_TOO_MANY_REQUESTS
from rusd.api.read_scheduler import current_read_scheduler, report_internal_error
from rusd.mvcc.disk_reader import MAX_FETCHED_BYTES, MAX_FETCHED_ROWS, TimeSlice
from rusd.mvcc.keyspace import Keyspace
from rusd.mvcc.prefetch import load_values
from rusd.mvcc.read_set import ReadSet
from rusd.runtime.fair_queue import FairQueue, Flow
from rusd.wire.service import UnaryClient

_BATCH_READ_BUDGET_S: Final = 0.008
"""How long one batch of calls may read from a fast disk before its other cache misses wait."""
_KEY_COST_S: Final = 0.0001
_CALL_OVERHEAD_BYTES: Final = 1024
_KEY_OVERHEAD_BYTES: Final = 48
_SCHEDULER_FLOW: Final = ("", "prefetch")


class WaitingCall:
    """A call that needs the values of `keys`. `resume` serves it, whether or not they are cached,
    and holds no more of the request than its `message`.
    """

    def __init__(
        self,
        client: UnaryClient,
        tag: int,
        message: bytes,
        flow: Flow,
        keys: list[bytes],
        resume: Callable[[], None],
    ) -> None:
        self.client, self.tag, self.flow, self.keys, self.resume = client, tag, flow, keys, resume
        self.size_bytes = _CALL_OVERHEAD_BYTES + len(message) + len(keys) * _KEY_OVERHEAD_BYTES


class PrefetchQueue:
    """Loads the values of waiting calls in rounds, which users and connections share equally."""

    def __init__(self, keyspace: Keyspace, max_bytes: int) -> None:
        """Beyond `max_bytes` of waiting calls, the heaviest client's newest ones are rejected."""
        self._keyspace, self._disk, self._free_bytes = keyspace, keyspace.disk, max_bytes
        self._calls: FairQueue[WaitingCall] = FairQueue()
        self._steps: Iterator[None] | None = None
        self._max_total_s = 0.0

    def begin_batch(self) -> None:
        """Renews the time that `may_read_now` allows."""
        self._max_total_s = self._disk.total_s + _BATCH_READ_BUDGET_S

    def may_read_now(self) -> bool:
        """Returns whether a call may read an uncached value without waiting in this queue."""
        return self._disk.total_s < self._max_total_s and not self._disk.is_slow

    def awaited_keys(self, request: object) -> list[bytes]:
        """Returns the keys for which a parsed request must wait. A single uncached value is loaded
        now instead, if the disk allows.
        """
        reads = ReadSet(self._keyspace)
        reads.add(request)
        if len(reads.keys) == 1 and self.may_read_now():
            for _ in load_values(self._keyspace, reads.keys):
                pass
            return []
        return reads.keys

    def add(self, call: WaitingCall) -> None:
        """Resumes or fails `call` later."""
        self._calls.push(call.flow, call, call.size_bytes)
        self._free_bytes -= call.size_bytes
        while self._free_bytes < 0 and len(self._calls) > 1:
            rejected = self._calls.shed()
            self._free_bytes += rejected.size_bytes
            rejected.client.fail(rejected.tag, REQUEST_TOO_MANY_REQUESTS)
        if self._steps is None:
            self._steps = self._run_rounds()
            current_read_scheduler().schedule_next_step(_SCHEDULER_FLOW, self._run_step)

    def _run_step(self) -> None:
        assert self._steps is not None
        if next(self._steps, True):
            self._steps = None
        else:
            current_read_scheduler().schedule_next_step(_SCHEDULER_FLOW, self._run_step)

    def _run_rounds(self) -> Iterator[None]:
        while len(self._calls):
            keys, calls = self._take_round()
            try:
                yield from load_values(self._keyspace, keys)
            except Exception as error:  # a bug must not strand the waiting calls
                report_internal_error(error)
            time_slice = TimeSlice(self._keyspace.now)
            for call in calls:
                self._free_bytes += call.size_bytes
                _resume(call)
                if time_slice.is_over():
                    yield from time_slice.pause()
            yield

    def _take_round(self) -> tuple[list[bytes], list[WaitingCall]]:
        """Returns the next keys to load, and the calls that need no others."""
        keys: list[bytes] = []
        calls: list[WaitingCall] = []
        size = 0
        for _ in range(MAX_FETCHED_ROWS):
            if not len(self._calls) or size > MAX_FETCHED_BYTES:
                break
            call = self._calls.peek()
            is_awaited = call.client.is_awaiting(call.tag)
            if is_awaited:
                keys.append(call.keys.pop())
                size += self._keyspace.size_of(keys[-1])
            if not is_awaited or not call.keys:
                calls.append(self._calls.pop())
            self._calls.charge(call.flow, _KEY_COST_S)
        return keys, calls


def _resume(call: WaitingCall) -> None:
    try:
        if call.client.is_awaiting(call.tag):
            call.resume()
        else:
            call.client.fail(call.tag, CANCELED)
    except Exception as error:
        report_internal_error(error)
        call.client.fail(call.tag, INTERNAL)
