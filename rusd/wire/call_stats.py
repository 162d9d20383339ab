"""Counts the calls of each method, their status codes and their messages: a whole batch at a time,
and only failed ones singly.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sized
from typing import NamedTuple, Protocol

from rusd.wire.grpc import Code


class Tallied(Protocol):
    """A connection whose calls are counted."""

    @property
    def bytes_received(self) -> int:
        """Bytes of DATA received since the connection was made."""

    @property
    def bytes_sent(self) -> int:
        """Bytes of DATA sent since the connection was made."""

    def add_open(self, counts: "Counts") -> None:
        """Adds the open calls, and the messages of open streaming calls, to `counts`."""


class Counts(NamedTuple):
    """Numbers of calls and messages, by the method's path."""

    started: Counter[bytes]
    ended: Counter[tuple[bytes, int]]
    """By path and status code."""
    open: Counter[bytes]
    received: Counter[bytes]
    """Messages of streaming calls."""
    sent: Counter[bytes]


class Tally:
    """Counts the calls of all connections, and those from inside the process."""

    def __init__(self) -> None:
        self.started: Counter[bytes] = Counter()
        """Calls handed over, unary ones and streams."""
        self.batches: Counter[bytes] = Counter()
        """Batches of unary calls."""
        self.failed: Counter[tuple[bytes, int]] = Counter()
        """Started calls that did not end with OK, by path and status code."""
        self.inside: Counter[bytes] = Counter()
        """Open calls from inside the process."""
        self.received: Counter[bytes] = Counter()
        """Messages of streaming calls that are over."""
        self.sent: Counter[bytes] = Counter()
        self.bytes_received = 0
        """Bytes of DATA on connections that are gone."""
        self.bytes_sent = 0

    def ended(self, path: bytes, code: int, received: int = 0, sent: int = 0) -> None:
        """A started call has ended. `received` and `sent` are messages of a streaming call."""
        if code != Code.OK:
            self.failed[path, code] += 1
        if received:
            self.received[path] += received
        if sent:
            self.sent[path] += sent

    def gone(self, connection: Tallied) -> None:
        """A connection has ended; its calls have ended before."""
        self.bytes_received += connection.bytes_received
        self.bytes_sent += connection.bytes_sent

    def counts(self, connections: Iterable[Tallied], waiting: Mapping[bytes, Sized]) -> Counts:
        """With the open calls of `connections`, and the calls `waiting` for their services."""
        counts = Counts(
            self.started.copy(),
            Counter(self.failed),
            self.inside.copy(),
            self.received.copy(),
            self.sent.copy(),
        )
        for connection in connections:
            connection.add_open(counts)
        for path, calls in waiting.items():
            counts.started[path] += len(calls)
        failed: Counter[bytes] = Counter()
        for (path, _), number in counts.ended.items():
            failed[path] += number
        for path, number in counts.started.items():
            counts.ended[path, Code.OK] = number - failed[path] - counts.open[path]
        return counts
