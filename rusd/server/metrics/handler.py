"""Serves /metrics: reads all metrics on the event loop, and formats them on a thread."""

import asyncio
import math
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import lru_cache
from typing import Final

from prometheus_client import generate_latest
from prometheus_client.utils import floatToGoString

from rusd.runtime.histogram import Histogram
from rusd.runtime.metric_family import MetricFamily, MetricReading
from rusd.wire.http import HttpExchange, HttpRequest, HttpResponse

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8; escaping=underscores"

_LABEL_ESCAPES: Final = str.maketrans({"\\": "\\\\", "\n": "\\n", '"': '\\"'})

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
        """Shuts the formatting thread down without waiting for it. Call it once the connections
        are closed, because the requests that wait for the next scrape get no response.
        """
        self._waiting_exchanges.clear()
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
    lines: list[str] = []
    for family, reading in (*readings, *((each, each.read()) for each in thread_families)):
        _append_family(lines, family, reading)
    # prometheus-client, which formats the process metrics, ends whole numbers in `.0`. etcd does
    # not, and shell scripts compare the values as text, so the suffix is removed.
    return "".join(lines).encode() + generate_latest().replace(b".0\n", b"\n")


def _append_family(lines: list[str], family: MetricFamily, reading: MetricReading) -> None:
    """Appends one metric to `lines` in the Prometheus text format.

    prometheus-client's formatter is not used: a scrape would take five times as long as etcd's, and
    some of etcd's counters would be renamed.
    """
    name = family.name
    help_text = family.help.replace("\\", "\\\\").replace("\n", "\\n")
    lines.append(f"# HELP {name} {help_text}\n# TYPE {name} {family.kind.value}\n")
    if isinstance(reading, float | int | Histogram):
        reading = {(): reading}
    for values, value in reading.items():
        labels = _format_labels(family.labels, values)
        if not isinstance(value, Histogram):
            lines.append(f"{name}{labels} {_format_number(value)}\n")
            continue
        count = 0
        for bound, number in zip((*value.bounds, math.inf), value.counts, strict=True):
            count += number
            bucket = _format_labels((*family.labels, "le"), (*values, _format_number(bound)))
            lines.append(f"{name}_bucket{bucket} {_format_number(count)}\n")
        lines.append(f"{name}_sum{labels} {_format_number(value.total)}\n")
        lines.append(f"{name}_count{labels} {_format_number(count)}\n")


@lru_cache(maxsize=8192)
def _format_labels(names: tuple[str, ...], values: tuple[str, ...]) -> str:
    pairs = [
        f'{name}="{value.translate(_LABEL_ESCAPES)}"'
        for name, value in sorted(zip(names, values, strict=True))
    ]
    return "{" + ",".join(pairs) + "}" if pairs else ""


@lru_cache(maxsize=1024)
def _format_number(number: float) -> str:
    text: str = floatToGoString(number)
    return text.removesuffix(".0")
