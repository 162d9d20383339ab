"""The /metrics handler reads values on the event loop, and formats them for Prometheus on a
thread.
"""

import threading
from collections.abc import Callable

from rusd.runtime.histogram import Histogram
from rusd.server.metrics.family import MetricFamily, MetricReading, counter, gauge, histogram
from rusd.server.metrics.handler import CONTENT_TYPE, MetricsHandler, render_metrics
from rusd.server.metrics.process import process_families
from rusd.wire.http import HttpRequest, HttpResponse
from tests.compat.scrape import parse
from tests.unit.api.http.test_gateway import Exchange


def rendered(*families: MetricFamily) -> str:
    return render_metrics([(family, family.read()) for family in families]).decode()


def test_each_kind_is_written_as_etcd_writes_it() -> None:
    observed = Histogram((0.5, 1, 1_000_000))
    for value in (0.25, 1, 3):
        observed.observe(value)
    text = rendered(
        counter("a_total", "As usual.", lambda: 1_250_000),
        counter("b_success", "Without an ending.", lambda: {("x",): 1}, ("To",)),
        gauge("c_total", "A gauge all the same.", lambda: True),
        histogram("d_seconds", "Some.", lambda: {("m", "n"): observed}, ("one", "two")),
    )
    lines = [line for line in text.splitlines() if line[:2] in ("a_", "b_", "c_", "d_")]
    assert lines == [
        "a_total 1.25e+06",
        'b_success{To="x"} 1',
        "c_total 1",
        'd_seconds_bucket{le="0.5",one="m",two="n"} 1',
        'd_seconds_bucket{le="1",one="m",two="n"} 2',
        'd_seconds_bucket{le="1e+06",one="m",two="n"} 3',
        'd_seconds_bucket{le="+Inf",one="m",two="n"} 3',
        'd_seconds_sum{one="m",two="n"} 4.25',
        'd_seconds_count{one="m",two="n"} 3',
    ]
    types = [line for line in text.splitlines() if line.startswith("# TYPE") and line[8] == "_"]
    assert types == [
        "# TYPE a_total counter",
        "# TYPE b_success counter",
        "# TYPE c_total gauge",
        "# TYPE d_seconds histogram",
    ]
    assert "# HELP b_success Without an ending." in text


def test_the_process_is_told_of() -> None:
    found = parse(rendered(*process_families()))
    assert found("os_fd_used") >= 3
    assert found("os_fd_limit") >= found("os_fd_used")
    assert found("process_virtual_memory_max_bytes") > 1 << 20
    assert found("process_resident_memory_bytes") > 1 << 20
    assert found("python_info") == 1


REQUEST = HttpRequest("GET", "/metrics")


async def answer(exchange: Exchange) -> HttpResponse:
    response = (await exchange.wait()).response
    assert response is not None
    return response


def family(read: Callable[[], MetricReading]) -> MetricFamily:
    return gauge("a", "A.", read)


async def test_scrapes_that_come_while_one_is_under_way_share_the_next() -> None:
    reads: list[threading.Thread] = []
    written: list[threading.Thread] = []
    going = threading.Event()

    def read() -> float:
        reads.append(threading.current_thread())
        return len(reads)

    def outside() -> float:
        written.append(threading.current_thread())
        going.wait(30)
        return 1.0

    exposition = MetricsHandler([family(read)], [gauge("b", "B.", outside)], _fail)
    exchanges = [Exchange() for _ in range(4)]
    for exchange in exchanges:
        exposition.handle(REQUEST, exchange)
    assert len(reads) == 1
    going.set()
    answers = [await answer(exchange) for exchange in exchanges]
    assert [parse(each.body.decode())("a") for each in answers] == [1, 2, 2, 2]
    assert all(each.content_type == CONTENT_TYPE for each in answers)
    assert set(reads) == {threading.main_thread()}
    assert threading.main_thread() not in written
    assert len(reads) == 2
    exposition.stop()


async def test_a_metric_that_cannot_be_read_fails_its_scrapes_and_no_later_one() -> None:
    broken = [True]
    errors: list[Exception] = []

    def read() -> float:
        if broken:
            raise ValueError("broken")
        return 1.0

    exposition = MetricsHandler([family(read)], [], errors.append)
    first, second, later = Exchange(), Exchange(), Exchange()
    exposition.handle(REQUEST, first)
    exposition.handle(REQUEST, second)
    assert (await answer(first)).status == (await answer(second)).status == 500
    assert [str(error) for error in errors] == ["broken"] * 2
    broken.clear()
    exposition.handle(REQUEST, later)
    assert (await answer(later)).status == 200
    exposition.stop()


def _fail(error: Exception) -> None:
    raise AssertionError from error


async def test_a_histogram_is_copied_before_the_thread_sees_it() -> None:
    observed = Histogram((1,))
    going = threading.Event()

    def outside() -> float:
        going.wait(30)
        return 1.0

    exposition = MetricsHandler(
        [
            histogram("h", "H.", lambda: {("x",): observed}, ("l",)),
            histogram("i", "I.", lambda: observed),
        ],
        [gauge("b", "B.", outside)],
        _fail,
    )
    exchange = Exchange()
    exposition.handle(REQUEST, exchange)
    observed.observe(1)
    going.set()
    found = parse((await answer(exchange)).body.decode())
    assert found("h_count") == found("i_count") == 0
    exposition.stop()
