"""Counts gRPC calls, status codes and stream messages per method, for the metrics.

To keep the hot path cheap, calls are counted once per batch. Only failures are counted
individually.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sized
from typing import NamedTuple, Protocol

from rusd.wire.grpc import Code, Status
from rusd.wire.refusals import Refusals


class CallStatsSource(Protocol):
    """A connection that contributes open calls and byte counts to `CallStats`."""

    @property
    def bytes_received(self) -> int:
        """Total bytes received in DATA frames on this connection."""

    @property
    def bytes_sent(self) -> int:
        """Total bytes sent in DATA frames on this connection."""

    def count_open_calls(self, counts: "CallCounts") -> None:
        """Adds this connection's unfinished gRPC calls, and the messages that its open streams have
        sent and received, to the metric counters `counts`.
        """


class CallCounts(NamedTuple):
    """A snapshot of the gRPC call and message counters for the metrics, keyed by method path."""

    started: Counter[bytes]
    finished: Counter[tuple[bytes, int]]
    """Finished calls, keyed by method path and gRPC status code."""
    open: Counter[bytes]
    received: Counter[bytes]
    """Number of request messages received on streaming calls, by method path."""
    sent: Counter[bytes]


class CallStats:
    """Cumulative gRPC call counters for all connections and for in-process calls."""

    def __init__(self, refusals: Refusals) -> None:
        self.refusals = refusals
        self.started: Counter[bytes] = Counter()
        """Number of unary and streaming gRPC calls dispatched to a service, by method path."""
        self.batches: Counter[bytes] = Counter()
        """Number of batches of unary calls dispatched, by method path."""
        self.failed: Counter[tuple[bytes, int]] = Counter()
        """Number of gRPC calls that finished with an error, by method path and status code."""
        self.open_in_process_calls: Counter[bytes] = Counter()
        """Number of unfinished calls made from inside this process, such as by the JSON gateway, by
        method path.
        """
        self.received: Counter[bytes] = Counter()
        """Number of request messages that finished streaming calls received, by method path."""
        self.sent: Counter[bytes] = Counter()
        self.bytes_received = 0
        """Bytes received in DATA frames on connections that have closed."""
        self.bytes_sent = 0

    def record_error(self, status: Status, peer: str) -> None:
        """Records the error that the client at the address `peer` gets, if a limit caused it."""
        if status.limit is not None:
            self.refusals.record(status.limit, peer, status.message)

    def record_finished(self, path: bytes, code: int, received: int = 0, sent: int = 0) -> None:
        """Records that a started call finished with the status `code`.

        `received` and `sent` are the message counts of a streaming call.
        """
        if code != Code.OK:
            self.failed[path, code] += 1
        if received:
            self.received[path] += received
        if sent:
            self.sent[path] += sent

    def record_closed_connection(self, connection: CallStatsSource) -> None:
        """Adds the bytes that a closed connection sent and received to the totals. Its calls are
        counted separately, by `record_finished`.
        """
        self.bytes_received += connection.bytes_received
        self.bytes_sent += connection.bytes_sent

    def counts(
        self, connections: Iterable[CallStatsSource], queued: Mapping[bytes, Sized]
    ) -> CallCounts:
        """Returns the current counters, including the open calls of `connections` and the calls in
        `queued`, which have not been dispatched yet.
        """
        counts = CallCounts(
            self.started.copy(),
            Counter(self.failed),
            self.open_in_process_calls.copy(),
            self.received.copy(),
            self.sent.copy(),
        )
        for connection in connections:
            connection.count_open_calls(counts)
        for path, calls in queued.items():
            counts.started[path] += len(calls)
        failed: Counter[bytes] = Counter()
        for (path, _), count in counts.finished.items():
            failed[path] += count
        for path, count in counts.started.items():
            counts.finished[path, Code.OK] = count - failed[path] - counts.open[path]
        return counts
