"""Keeps the last hour of selected metrics in 80 kB of memory, for the console's charts."""

import asyncio
import json
import time
from array import array
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Final
from urllib.parse import parse_qs

from rusd.peers.errors import PeerCallError, PeerUnreachableError
from rusd.peers.protocol import PeerMethod
from rusd.peers.transport import PeerTransport
from rusd.runtime.histogram import Histogram
from rusd.runtime.tasks import BackgroundTasks, PeriodicTask
from rusd.server.metrics.family import Family, Kind, counter, histogram
from rusd.wire.grpc import Code
from rusd.wire.http import HttpExchange, HttpRequest, HttpResponse

_SECONDS: Final = 10.0
_SAMPLES: Final = 360
_PATIENCE: Final = 2.0
"""Timeout for fetching another member's history."""

_METRICS: Final = {
    "reads": "etcd_mvcc_range_total",
    "puts": "etcd_mvcc_put_total",
    "deletes": "etcd_mvcc_delete_total",
    "events": "etcd_debugging_mvcc_events_total",
    "received": "etcd_network_client_grpc_received_bytes_total",
    "sent": "etcd_network_client_grpc_sent_bytes_total",
    "watchers": "etcd_debugging_mvcc_watcher_total",
    "keys": "etcd_debugging_mvcc_keys_total",
    "size": "etcd_mvcc_db_total_size_in_bytes",
    "used": "etcd_mvcc_db_total_size_in_use_in_bytes",
    "sync": "etcd_disk_wal_fsync_duration_seconds",
    "lag": "rusd_event_loop_lag_seconds",
    "write": "write_latency",
    "read": "read_latency",
    "server_errors": "server_errors",
    "client_errors": "client_errors",
}
"""The metrics to keep, by their series name in the JSON response."""

_SERVER_ERROR_CODES: Final = frozenset(
    (
        Code.UNKNOWN,
        Code.DEADLINE_EXCEEDED,
        Code.RESOURCE_EXHAUSTED,
        Code.INTERNAL,
        Code.UNAVAILABLE,
        Code.DATA_LOSS,
    )
)
"""The gRPC status codes that indicate a problem of the cluster rather than of the request."""


def request_families(
    write_latency: Histogram, read_latency: Histogram, failed: Mapping[tuple[bytes, int], int]
) -> list[Family]:
    """Returns the latency and error metrics that only the console shows; /metrics omits them.

    `failed` is a live count of failed calls by method path and gRPC status code. Canceled calls are
    not errors, because clients close watches that way. Neither are calls to rusd's own services,
    with which the console probes for what is available.
    """

    def count_errors(*, server: bool) -> int:
        return sum(
            count
            for (path, code), count in failed.items()
            if code != Code.CANCELLED
            and not path.startswith(b"/rusd.")
            and (code in _SERVER_ERROR_CODES) == server
        )

    return [
        histogram("write_latency", "Latency of write batches.", lambda: write_latency),
        histogram("read_latency", "Latency of ReadIndex rounds.", lambda: read_latency),
        counter(
            "server_errors", "Calls that the cluster failed.", lambda: count_errors(server=True)
        ),
        counter("client_errors", "Calls that were rejected.", lambda: count_errors(server=False)),
    ]


class Recent:
    """Samples selected metrics every ten seconds, and serves the last hour as JSON.

    Counters are stored as rates per second, and histograms as their mean and p99.
    """

    def __init__(self) -> None:
        self._families: list[Family] = []
        self._names: list[str] = []
        self._before: list[float | Histogram] = []
        self._samples: deque[array[float]] = deque(maxlen=_SAMPLES)
        self._loop = asyncio.get_running_loop()
        self._at = 0.0
        self._periodic = PeriodicTask(_SECONDS, self._sample, run_at_start=True)

    def start(self, families: Iterable[Family]) -> None:
        """Starts sampling. `families` must include every metric that is kept."""
        by_name = {family.name: family for family in families}
        self._families = [by_name[name] for name in _METRICS.values()]
        self._names = [
            name + suffix
            for name, family in zip(_METRICS, self._families, strict=True)
            for suffix in (("_mean", "_99") if family.kind is Kind.HISTOGRAM else ("",))
        ]
        self._periodic.start()

    def stop(self) -> None:
        """Stops sampling."""
        self._periodic.stop()

    def handle(self, _: HttpRequest, exchange: HttpExchange) -> None:
        """Responds to an HTTP request with this member's history."""
        exchange.respond(HttpResponse(200, self.written(), "application/json"))

    def written(self) -> bytes:
        """Returns all series as JSON, with the sample interval and the current Unix time."""
        series = dict(zip(self._names, zip(*self._samples, strict=True), strict=False))
        return json.dumps({"seconds": _SECONDS, "end": time.time(), "series": series}).encode()

    def _sample(self) -> None:
        now = self._loop.time()
        readings = [_still(family) for family in self._families]
        if self._before:
            seconds = now - self._at
            self._samples.append(array("d", self._values(readings, seconds)))
        self._before, self._at = readings, now

    def _values(self, readings: list[float | Histogram], seconds: float) -> Iterator[float]:
        for family, before, reading in zip(self._families, self._before, readings, strict=True):
            if isinstance(reading, Histogram):
                assert isinstance(before, Histogram)
                counts = [new - old for new, old in zip(reading.counts, before.counts, strict=True)]
                yield (reading.total - before.total) / (sum(counts) or 1)
                yield within(reading.bounds, counts, 0.99)
            elif family.kind is Kind.COUNTER:
                assert not isinstance(before, Histogram)
                yield (reading - before) / seconds
            else:
                yield reading


class EachRecent:
    """Serves the metrics history of the member that `?member=` names, because a browser often
    reaches only one member.
    """

    def __init__(self, recent: Recent, peers: PeerTransport, local_id: int) -> None:
        """Registers the RECENT peer RPC."""
        self._recent, self._peers, self._local_id = recent, peers, local_id
        self._tasks = BackgroundTasks()
        peers.register_rpc_handler(PeerMethod.RECENT, self._serve)

    def handle(self, request: HttpRequest, exchange: HttpExchange) -> None:
        """Responds with the local history, or fetches that of the requested member first."""
        (asked,) = parse_qs(request.query).get("member", [str(self._local_id)])[:1]
        if asked == str(self._local_id):
            self._recent.handle(request, exchange)
            return
        member = int(asked) if asked.isascii() and asked.isdigit() else 0
        self._tasks.start(self._ask(member, exchange))

    async def _ask(self, member: int, exchange: HttpExchange) -> None:
        try:
            body = await self._peers.call(member, PeerMethod.RECENT, b"", _PATIENCE)
        except (PeerCallError, PeerUnreachableError, TimeoutError):
            exchange.respond(HttpResponse(503, b"this member does not respond\n"))
        else:
            exchange.respond(HttpResponse(200, body, "application/json"))

    async def _serve(self, _member: int, _body: bytes) -> bytes:
        return self._recent.written()


def _still(family: Family) -> float | Histogram:
    reading = family.read()
    assert isinstance(reading, int | float | Histogram), family.name
    return reading.copy() if isinstance(reading, Histogram) else reading


def within(bounds: Sequence[float], counts: Sequence[int], part: float) -> float:
    """Returns the lowest bucket bound that covers the fraction `quantile` of the observations; 0 if
    there are none.
    """
    wanted = sum(counts) * part
    if not wanted:
        return 0.0
    sums = zip(bounds, accumulate(counts), strict=False)  # the last count is of values beyond them
    return next((bound for bound, so_far in sums if so_far >= wanted), bounds[-1])
