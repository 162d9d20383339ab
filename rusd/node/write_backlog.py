"""Estimates what writes cost to apply, and orders those that do not fit into the next entry.

The log is first in, first out, so this is the last place where one client's writes can overtake
another's (decision 0022). Nothing here affects what an entry does.
"""

from collections.abc import Callable
from typing import Final

from rusd.runtime.fair_queue import FairQueue, Flow
from rusd.statemachine.apply import REQUEST_PARSERS
from rusd.statemachine.entry import MEMBER_IDENTITY, EntryRequest, RequestKind
from rusd.wire.service import flow_of

_REQUEST_COST_S: Final = 5e-6
_BYTE_COST_S: Final = 3e-9
_KEY_COST_S: Final = 2e-6
_MAX_UNDERESTIMATE: Final = 200
"""The largest multiple of its estimate that a request is charged. The limit exists because a
measured time may include a suspension of the whole process.
"""

REQUEST_OVERHEAD_BYTES: Final = 1024
"""The approximate memory of a queued request and its call, without its message."""
_MAX_PARSED_REQUESTS: Final = 64
_MAX_PARSED_BYTES: Final = 4096
"""In a backlog of more than `_MAX_PARSED_REQUESTS`, puts and transactions wait unparsed if they
exceed this size or have a nonzero `key_count` (estimated extra work). Parsing copies their values,
and can make a transaction 50 times as large.
"""

_MEMBER_FLOW: Final[Flow] = ("\0member", "")
"""The fair queue's key (flow) for the member's own requests. They share one flow because they rely
on their order: a lease checkpoint must not overtake the later one that restores the full TTL, or
the reverse.
"""


def estimate_cost_s(requests: int, size_bytes: int, key_count: int) -> float:
    """Returns the seconds that a compiled member needs to apply requests with these totals."""
    return requests * _REQUEST_COST_S + size_bytes * _BYTE_COST_S + key_count * _KEY_COST_S


def _cost_s(request: EntryRequest) -> float:
    return estimate_cost_s(1, len(request.message), request.key_count)


def _flow(request: EntryRequest) -> Flow:
    # Safety: the member's own requests, such as lease expiries, get their own share of the fair
    # queue, so that a flood of client writes cannot hold them up.
    if request.kind == RequestKind.LEASE_CHECKPOINT or request.caller.identity is MEMBER_IDENTITY:
        return _MEMBER_FLOW
    if request.kind == RequestKind.AUTHENTICATE:
        # The fair queue gives each user one share. A login has no identity yet, so use the user
        # that it names, or that client would get a second, anonymous share.
        return request.parsed.user, request.caller.remote
    return flow_of(request.caller)


class WriteBacklog:
    """The write requests that wait for a later entry, in fair order."""

    def __init__(self) -> None:
        self._queue: FairQueue[EntryRequest] = FairQueue()
        self.count = self.size_bytes = 0
        self.earliest_arrival = 0.0
        """A lower bound on the `arrived_at` of the requests."""

    def extend(self, requests: list[EntryRequest], arrived_at: float) -> None:
        """Appends requests that had arrived by the given time."""
        for request in requests:
            request.arrived_at = arrived_at
            self._push(request)

    def put_back(self, requests: list[EntryRequest]) -> None:
        """Inserts requests ahead of all others of their flows. They keep their `arrived_at`."""
        for request in requests + self.remove(lambda _: True):
            self._push(request)

    def _push(self, request: EntryRequest) -> None:
        if not self.count or request.arrived_at < self.earliest_arrival:
            self.earliest_arrival = request.arrived_at
        if self.count > _MAX_PARSED_REQUESTS and _may_wait_unparsed(request):
            request.parsed = None
        self._queue.push(_flow(request), request, len(request.message) + REQUEST_OVERHEAD_BYTES)
        self.count += 1
        self.size_bytes += len(request.message)

    def take(self, max_requests: int, max_bytes: int, max_cost_s: float) -> list[EntryRequest]:
        """Removes and returns the requests of the next entry.

        The last request may take the entry over `max_bytes`. A request that alone exceeds
        `max_cost_s` gets an entry to itself, because no request has its response before its whole
        entry is applied.
        """
        batch: list[EntryRequest] = []
        while self.count and len(batch) < max_requests and max_bytes > 0:
            cost_s = _cost_s(self._queue.peek())
            if batch and cost_s > max_cost_s:
                break
            request = self._forget(self._queue.pop())
            self._queue.charge(_flow(request), cost_s)
            max_bytes -= len(request.message)
            max_cost_s -= cost_s
            batch.append(with_parsed(request))
        return batch

    def charge_measured(self, request: EntryRequest, apply_s: float) -> None:
        """Charges a request's flow for the time by which applying it exceeded the estimate."""
        cost_s = _cost_s(request)
        excess_s = min(apply_s, _MAX_UNDERESTIMATE * cost_s) - cost_s
        if excess_s > 0:
            self._queue.charge(_flow(request), excess_s)

    def shed(self) -> EntryRequest:
        """Removes and returns the newest request of the flow that holds the most memory."""
        return self._forget(self._queue.shed())

    def remove(self, matches: Callable[[EntryRequest], bool]) -> list[EntryRequest]:
        """Removes and returns the matching requests, which may need `with_parsed`."""
        if not self.count:
            return []
        return [self._forget(request) for request in self._queue.remove(matches)]

    def _forget(self, request: EntryRequest) -> EntryRequest:
        self.count -= 1
        self.size_bytes -= len(request.message)
        return request


def with_parsed(request: EntryRequest) -> EntryRequest:
    """Returns `request`, after parsing it again if it has waited unparsed."""
    if request.parsed is None and _may_wait_unparsed(request):
        request.parsed = REQUEST_PARSERS[request.kind](request.message)
    return request


def _may_wait_unparsed(request: EntryRequest) -> bool:
    is_large = request.key_count > 0 or len(request.message) > _MAX_PARSED_BYTES
    return is_large and request.kind in (RequestKind.TXN, RequestKind.PUT)
