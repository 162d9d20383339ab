"""The /metrics handler reads values on the event loop, and formats them for Prometheus on a
thread.
"""

import threading
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from prometheus_client.parser import text_string_to_metric_families

from rusd.runtime.histogram import Histogram
from rusd.runtime.metric_family import MetricFamily, MetricReading, counter, gauge, histogram
from rusd.server.metrics.handler import CONTENT_TYPE, MetricsHandler, render_metrics
from rusd.server.metrics.process import process_families
from rusd.wire.http import HttpRequest, HttpResponse
from tests.support.compat.scrape import parse_metrics
from tests.unit.api.http.test_gateway import RecordingExchange


def rendered(*families: MetricFamily) -> str:
    return render_metrics([(family, family.read()) for family in families]).decode()


def test_each_metric_type_is_formatted_as_in_etcd() -> None:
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


def test_special_characters_survive_the_format() -> None:
    special = 'a\\n"b"\nc'
    text = rendered(gauge("a", special, lambda: {(special,): 1}, ("prefix",)))
    parsed = next(iter(text_string_to_metric_families(text)))
    assert parsed.documentation == special
    assert parsed.samples[0].labels == {"prefix": special}


_LABEL_VALUES = st.text('ab"\\\n', max_size=3)


@pytest.mark.medium
@given(st.dictionaries(st.tuples(_LABEL_VALUES, _LABEL_VALUES), st.floats(allow_nan=False)))
def test_cached_labels_and_numbers_parse_to_the_reading(
    reading: dict[tuple[str, ...], float],
) -> None:
    for names in ("x", "y"), ("y", "x"):
        text = rendered(gauge("a", "Help.", lambda: reading, names))
        samples = next(iter(text_string_to_metric_families(text))).samples
        assert {tuple(map(each.labels.get, names)): each.value for each in samples} == reading


def test_process_metrics_are_exported() -> None:
    found = parse_metrics(rendered(*process_families()))
    assert found("os_fd_used") >= 3
    assert found("os_fd_limit") >= found("os_fd_used")
    assert found("process_virtual_memory_max_bytes") > 1 << 20
    assert found("process_resident_memory_bytes") > 1 << 20
    assert found("python_info") == 1


def test_only_the_samples_from_proc_are_missing_without_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rusd.server.metrics.process._PROC_SELF", Path("/proc/missing"))
    text = rendered(*process_families())
    assert "\nos_fd_limit " in text
    assert "\nos_fd_used " not in text


REQUEST = HttpRequest("GET", "/metrics")


async def wait_response(exchange: RecordingExchange) -> HttpResponse:
    response = (await exchange.wait()).response
    assert response is not None
    return response


def family(read: Callable[[], MetricReading]) -> MetricFamily:
    return gauge("a", "A.", read)


async def test_requests_during_a_scrape_share_the_next_scrape() -> None:
    reads: list[threading.Thread] = []
    written: list[threading.Thread] = []
    may_continue = threading.Event()

    def read() -> float:
        reads.append(threading.current_thread())
        return len(reads)

    def outside() -> float:
        written.append(threading.current_thread())
        may_continue.wait(30)
        return 1.0

    handler = MetricsHandler([family(read)], [gauge("b", "B.", outside)], _fail)
    exchanges = [RecordingExchange() for _ in range(4)]
    for exchange in exchanges:
        handler.handle(REQUEST, exchange)
    assert len(reads) == 1
    may_continue.set()
    responses = [await wait_response(exchange) for exchange in exchanges]
    assert [parse_metrics(each.body.decode())("a") for each in responses] == [1, 2, 2, 2]
    assert all(each.content_type == CONTENT_TYPE for each in responses)
    assert set(reads) == {threading.main_thread()}
    assert threading.main_thread() not in written
    assert len(reads) == 2
    handler.stop()


async def test_stop_during_a_scrape_starts_no_further_scrape() -> None:
    reads: list[None] = []

    def read() -> float:
        reads.append(None)
        return 1.0

    handler = MetricsHandler([family(read)], [], _fail)
    first = RecordingExchange()
    handler.handle(REQUEST, first)
    handler.handle(REQUEST, RecordingExchange())
    handler.stop()
    assert (await wait_response(first)).status == 200
    assert len(reads) == 1


async def test_failing_metric_does_not_affect_later_scrapes() -> None:
    broken = [True]
    errors: list[Exception] = []

    def read() -> float:
        if broken:
            raise ValueError("broken")
        return 1.0

    handler = MetricsHandler([family(read)], [], errors.append)
    first = RecordingExchange()
    second = RecordingExchange()
    later = RecordingExchange()
    handler.handle(REQUEST, first)
    handler.handle(REQUEST, second)
    assert (await wait_response(first)).status == (await wait_response(second)).status == 500
    assert [str(error) for error in errors] == ["broken"] * 2
    broken.clear()
    handler.handle(REQUEST, later)
    assert (await wait_response(later)).status == 200
    handler.stop()


def _fail(error: Exception) -> None:
    raise AssertionError from error


async def test_histogram_is_copied_before_formatting() -> None:
    observed = Histogram((1,))
    may_continue = threading.Event()

    def outside() -> float:
        may_continue.wait(30)
        return 1.0

    handler = MetricsHandler(
        [
            histogram("h", "H.", lambda: {("x",): observed}, ("l",)),
            histogram("i", "I.", lambda: observed),
        ],
        [gauge("b", "B.", outside)],
        _fail,
    )
    exchange = RecordingExchange()
    handler.handle(REQUEST, exchange)
    observed.observe(1)
    may_continue.set()
    found = parse_metrics((await wait_response(exchange)).body.decode())
    assert found("h_count") == found("i_count") == 0
    handler.stop()
