"""Tests the benchmark harness: it counts only successful requests, and measures every row."""

import re
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import pytest

from rusd.pb import rpc_pb2 as rpc
from tests.bench import __main__ as bench
from tests.bench import requests
from tests.bench.__main__ import GROUPS
from tests.bench.goals import BY_NAME, ROWS, Bound, Ratio, Row
from tests.bench.load import Generators, LoadError
from tests.bench.report import page, write_documentation
from tests.bench.results import SECTIONS, Figures, Run
from tests.bench.testbed import SHORT, Group, Site, call, one
from tests.members import Member


def test_every_row_is_measured_by_exactly_one_workload() -> None:
    measured = [name for group in GROUPS for work in group.workloads for name in work.rows]
    assert sorted(measured) == sorted(row.name for row in ROWS)
    assert len(BY_NAME) == len(ROWS)


@pytest.mark.parametrize(
    ("row", "etcd", "rusd", "ratio", "met"),
    [
        (Row("r", "rate", "/s", Ratio(2.0)), 100.0, 200.0, 2.0, True),
        (Row("r", "rate", "/s", Ratio(2.0)), 100.0, 199.0, 1.99, False),
        (Row("r", "time", "s", Ratio(1.0, strict=True), "less"), 2.0, 2.0, 1.0, False),
        (Row("r", "time", "s", Ratio(1.0, strict=True), "less"), 2.0, 1.0, 2.0, True),
        (Row("r", "worst", "ms", Bound(20, "ms"), "less"), 10.0, 20.0, 0.5, False),
        (Row("r", "worst", "ms", Bound(20, "ms"), "less"), 100.0, 10.0, 10.0, True),
        (Row("r", "share", "%", Bound(90, "%", reached=True)), 50.0, 90.0, 1.8, True),
        (Row("r", "share", "%", Bound(90, "%", reached=True)), 50.0, 89.0, 1.78, False),
        (Row("r", "beside", "ms", None, "less"), 1.0, 1.0, 1.0, None),
    ],
)
def test_a_goal_is_met_only_on_its_good_side(
    row: Row, etcd: float, rusd: float, ratio: float, met: bool | None
) -> None:
    assert row.ratio(etcd, rusd) == pytest.approx(ratio)
    assert row.met(etcd, rusd) is met


def test_each_section_of_the_page_names_its_own_etcd_version() -> None:
    runs = {
        section: Run("2026-12-26", [("etcd", f"3.{number}.0"), ("store", "1 GB")], Figures())
        for number, section in enumerate(SECTIONS)
    }
    versions = re.findall(r"^## .*\n\nMeasured against etcd (\S+)", page(runs), re.MULTILINE)
    assert versions == ["3.0.0", "3.0.0", "3.1.0", "3.2.0"]


def test_published_page_and_chart_match_the_recorded_results(tmp_path: Path) -> None:
    """If this fails, run `python -m tests.bench.report`."""
    docs = Path(__file__).parents[2] / "docs"
    (tmp_path / "pictures").mkdir()
    (tmp_path / "benchmarks.json").symlink_to(docs / "benchmarks.json")
    write_documentation(tmp_path)
    for name in ("benchmarks.md", "pictures/benchmarks.svg"):
        assert (tmp_path / name).read_text() == (docs / name).read_text()


@pytest.fixture(scope="module")
def generators(tmp_path_factory: pytest.TempPathFactory) -> Generators:
    """The load generators, with load.c compiled."""
    return Generators(tmp_path_factory.mktemp("generators"))


def test_calls_that_fail_fail_the_measurement(subject: Member, generators: Generators) -> None:
    with pytest.raises(LoadError, match="50 calls failed, 0 succeeded"):
        generators.closed(subject.port, "/etcdserverpb.KV/Put", b"\0\0\0\0\1x", 2, 4, count=50)


def test_distinct_puts_are_distinct_and_a_following_txn_always_succeeds(
    subject: Member, generators: Generators, count_keys: Callable[[bytes], int]
) -> None:
    port = subject.port
    counted = generators.closed(
        port, "/etcdserverpb.KV/Put", requests.put("distinct"), 3, 5, count=1000
    )
    assert counted.calls == counted.in_window == count_keys(b"/bench/distinct/") == 1000
    generators.closed(port, "/etcdserverpb.KV/Txn", requests.puts("filled", 100), 2, 2, count=7)
    assert count_keys(b"/bench/filled/") == 700
    bodies = [requests.guarded_put("followed", number, 0) for number in range(6)]
    counted = generators.closed(port, "/etcdserverpb.KV/Txn", bodies, 2, 3, "--guarded", count=600)
    assert counted.calls == 600
    assert count_keys(b"/bench/followed/") == 6


@pytest.fixture
def count_keys(subject: Member) -> Callable[[bytes], int]:
    """A function that counts the keys with a prefix."""

    def count(prefix: bytes) -> int:
        request = rpc.RangeRequest(key=prefix, range_end=prefix[:-1] + b"0", count_only=True)
        return int(call(subject, request).count)

    return count


def test_what_fails_is_named_and_the_rows_after_it_are_measured(
    subject_command: Sequence[str], generators: Generators
) -> None:
    def fails(site: Site) -> float:
        assert site.member.is_running
        raise ValueError("a bug in the benchmark")

    def kills(site: Site) -> float:
        site.member.kill()
        raise LoadError("the member exited")

    prepared: list[Site] = []
    works = [
        one("put-1", fails),
        one("put-8", lambda site: site.port),
        one("put-64", kills),
        one("range-8", lambda site: site.port),
        one("range-64", lambda site: site.port),
    ]
    group = Group("these", prepared.append, tuple(works))
    names = [name for work in works for name in work.rows]
    figures = Figures()
    fresh = partial(bench.fresh_site, group, subject_command, generators, SHORT)
    bench.measure_group(group, "rusd", fresh, names, figures)
    assert figures.failures == [
        "put-1 of rusd: a bug in the benchmark",
        "put-64 of rusd: the member exited",
    ]
    first, second = (site.port for site in prepared)
    rounds = {name: values["rusd"] for name, values in figures.rounds.items()}
    assert rounds == {"put-8": [first], "range-8": [second], "range-64": [second]}
    assert not any(site.running for site in prepared)
