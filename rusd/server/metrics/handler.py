"""Serves /metrics: reads all metrics on the event loop, and formats them on a thread."""

import asyncio
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Final

from rusd.runtime.histogram import Histogram
from rusd.server.metrics.family import MetricFamily, MetricReading
from rusd.wire.http import HttpExchange, HttpRequest, HttpResponse

if TYPE_CHECKING:
    from collections.abc import Iterable

    from prometheus_client.metrics_core import Metric

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8; escaping=underscores"

_Readings = list[tuple[MetricFamily, MetricReading]]


class MetricsHandler:
    """The HTTP handler of /metrics. It gathers the metrics for one scrape at a time; all requests
    that arrive meanwhile get the result of the next scrape.
    """

    def __init__(
        self,
        families: Sequence[MetricFamily],
        thread_families: Sequence[MetricFamily],
        on_error: Callable[[Exception], None],
    ) -> None:
        """`families` are read on the event loop, and `thread_families` on the formatting thread.
        `on_error` gets the exception if a scrape fails.
        """
        self.families = list(families)
        """The metrics that are read on the event loop."""
        self._thread_families = thread_families
        self._on_error = on_error
        self._waiting_exchanges: list[HttpExchange] = []
        self._is_scraping = False
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="metrics")

    def register(self, families: Sequence[MetricFamily]) -> None:
        """Adds metrics to those that each scrape reads on the event loop."""
        self.families += families

    def handle(self, _: HttpRequest, exchange: HttpExchange) -> None:
        """Handles an HTTP request for /metrics. The response is sent later, when the metrics have
        been read and formatted.
        """
        self._waiting_exchanges.append(exchange)
        if not self._is_scraping:
            self._start_scrape()

    def stop(self) -> None:
        """Shuts the formatting thread down without waiting for it."""
        self._thread.shutdown(wait=False)

    def _start_scrape(self) -> None:
        self._is_scraping = True
        waiting = self._waiting_exchanges
        self._waiting_exchanges = []
        loop = asyncio.get_running_loop()

        def finish(rendered: "asyncio.Future[bytes]") -> None:
            self._is_scraping = False
            if rendered.cancelled():
                return
            error = rendered.exception()
            if isinstance(error, Exception):
                self._on_error(error)
                response = HttpResponse(500, b"failed to gather metrics\n")
            else:
                response = HttpResponse(200, rendered.result(), CONTENT_TYPE)
            for exchange in waiting:
                exchange.respond(response)
            if self._waiting_exchanges:
                self._start_scrape()

        rendered: asyncio.Future[bytes]
        try:
            readings = [(family, _copy_reading(family.read())) for family in self.families]
        except Exception as error:
            rendered = loop.create_future()
            rendered.set_exception(error)
        else:
            rendered = asyncio.ensure_future(
                loop.run_in_executor(self._thread, render_metrics, readings, self._thread_families)
            )
        rendered.add_done_callback(finish)


def _copy_reading(reading: MetricReading) -> MetricReading:
    """Returns a copy of a metric's values, which the formatting thread can read while the event
    loop keeps updating the original.
    """
    if isinstance(reading, Histogram):
        return reading.copy()
    if isinstance(reading, float | int):
        return reading
    return {
        labels: value.copy() if isinstance(value, Histogram) else value
        for labels, value in reading.items()
    }


def render_metrics(readings: _Readings, thread_families: Sequence[MetricFamily] = ()) -> bytes:
    """Returns the metrics in the Prometheus text format 0.0.4, including the process's. Runs on the
    formatting thread.
    """
    from prometheus_client import generate_latest

    readings = [*readings, *((family, family.read()) for family in thread_families)]
    # The library ends whole numbers in `.0`. Go and so etcd do not, and shell scripts compare them.
    text = generate_latest(_ReadingsCollector(readings)).replace(b".0\n", b"\n")
    # The library appends `_total` to names of counters, as in OpenMetrics; some of etcd's lack it.
    for family, _ in readings:
        if family.kind.value == "counter" and not family.name.endswith("_total"):
            name = family.name.encode()
            for comment in (b"# HELP ", b"# TYPE "):
                text = text.replace(comment + name + b"_total ", comment + name + b" ")
    return text


class _ReadingsCollector:
    def __init__(self, readings: _Readings) -> None:
        self._readings = readings

    def collect(self) -> "Iterable[Metric]":
        from prometheus_client import REGISTRY  # process, interpreter and garbage collector

        yield from (to_prometheus_metric(family, reading) for family, reading in self._readings)
        yield from REGISTRY.collect()


def to_prometheus_metric(family: MetricFamily, reading: MetricReading) -> "Metric":
    """Converts a metric and its values to prometheus-client's representation."""
    from prometheus_client.metrics_core import Metric
    from prometheus_client.utils import floatToGoString

    name = family.name
    kind = family.kind.value
    converted = Metric(
        name.removesuffix("_total") if kind == "counter" else name, family.help, kind
    )
    if isinstance(reading, float | int | Histogram):
        reading = {(): reading}
    for values, value in reading.items():
        labels = dict(zip(family.labels, values, strict=True))
        if not isinstance(value, Histogram):
            converted.add_sample(name, labels, value)
            continue
        count = 0
        for bound, number in zip((*value.bounds, float("inf")), value.counts, strict=True):
            count += number
            limit = floatToGoString(bound).removesuffix(".0")
            converted.add_sample(f"{name}_bucket", {**labels, "le": limit}, count)
        converted.add_sample(f"{name}_sum", labels, value.total)
        converted.add_sample(f"{name}_count", labels, count)
    return converted
