"""Tests the benchmark harness: it counts only successful requests, and measures every row."""

import re
import shutil
import zlib
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from benchmarks import __main__ as bench
from benchmarks import isolation, requests, shapes
from benchmarks.__main__ import GROUPS
from benchmarks.dataset import COUNT_ALL, DataSet
from benchmarks.etcd_tool import parse_rate
from benchmarks.goals import ROWS, ROWS_BY_NAME, AbsoluteGoal, BenchmarkRow, RatioGoal
from benchmarks.load import LoadError, LoadGenerators
from benchmarks.report import page, write_documentation
from benchmarks.results import SECTIONS, BenchmarkResults, SectionRun, load_runs, save_runs
from benchmarks.testbed import SHORT, BenchmarkTestbed, WorkloadGroup, call, single_row
from rusd.pb import rpc_pb2 as rpc
from tests.support.members import Member

ROOT = Path(__file__).parents[2]
GENERATED = (
    "README.md",
    "docs/benchmarks.md",
    "docs/pictures/benchmarks.svg",
    "docs/operations/hardware.md",
)


def test_every_row_is_measured_by_exactly_one_workload() -> None:
    measured = [name for group in GROUPS for work in group.workloads for name in work.rows]
    assert sorted(measured) == sorted(row.name for row in ROWS)
    assert len(ROWS_BY_NAME) == len(ROWS)


@pytest.mark.parametrize(
    ("row", "etcd", "rusd", "ratio", "met"),
    [
        (BenchmarkRow("r", "rate", "/s", RatioGoal(2.0)), 100.0, 200.0, 2.0, True),
        (BenchmarkRow("r", "rate", "/s", RatioGoal(2.0)), 100.0, 199.0, 1.99, False),
        (BenchmarkRow("r", "time", "s", RatioGoal(1.0, strict=True), "less"), 2.0, 2.0, 1.0, False),
        (BenchmarkRow("r", "time", "s", RatioGoal(1.0, strict=True), "less"), 2.0, 1.0, 2.0, True),
        (BenchmarkRow("r", "worst", "ms", AbsoluteGoal(20, "ms"), "less"), 10.0, 20.0, 0.5, False),
        (BenchmarkRow("r", "worst", "ms", AbsoluteGoal(20, "ms"), "less"), 100.0, 10.0, 10.0, True),
        (
            BenchmarkRow("r", "share", "%", AbsoluteGoal(90, "%", is_minimum=True)),
            50.0,
            90.0,
            1.8,
            True,
        ),
        (
            BenchmarkRow("r", "share", "%", AbsoluteGoal(90, "%", is_minimum=True)),
            50.0,
            89.0,
            1.78,
            False,
        ),
        (BenchmarkRow("r", "beside", "ms", None, "less"), 1.0, 1.0, 1.0, None),
    ],
)
def test_goal_is_met_only_on_the_better_side_of_its_threshold(
    row: BenchmarkRow, etcd: float, rusd: float, ratio: float, met: bool | None
) -> None:
    assert row.ratio(etcd, rusd) == pytest.approx(ratio)
    assert row.meets_goal(etcd, rusd) is met


def test_each_section_of_the_page_names_its_own_etcd_version() -> None:
    runs = {
        section: SectionRun("2026-12-26", [("etcd", f"3.{number}.0")], BenchmarkResults())
        for number, section in enumerate(SECTIONS)
    }
    versions = re.findall(r"^## .*\n\nMeasured against etcd (\S+)", page(runs), re.MULTILINE)
    assert versions == ["3.0.0", "3.1.0", "3.2.0", "3.3.0", "3.3.0", "3.4.0", "3.5.0"]


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """A copy of the recorded results, and of the files that are generated from them."""
    for name in (*GENERATED, "docs/benchmarks.json"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    return tmp_path


def test_published_page_and_chart_match_the_recorded_results(checkout: Path) -> None:
    """If this fails, run `python -m benchmarks.report`."""
    write_documentation(checkout)
    for name in GENERATED:
        assert (checkout / name).read_text() == (ROOT / name).read_text()


def test_pages_lead_with_production_and_show_where_etcd_is_ahead(checkout: Path) -> None:
    results = BenchmarkResults()
    for row in ROWS:
        results.rounds[row.name] = {"etcd": [7.0], "rusd": [7.0]}
    results.rounds["1m-restore"]["rusd"] = [14.0]
    del results.rounds["sizing-10m-restore"]
    machine = [(name, "abc") for name in ("processor", "memory", "disk", "rusd", "commit")]
    run = SectionRun("2030-01-02", machine, results)
    save_runs(checkout / "docs/benchmarks.json", dict.fromkeys(SECTIONS, run))
    write_documentation(checkout)
    *comparisons, sizing = ((checkout / name).read_text() for name in GENERATED)
    for text in comparisons:
        assert "2030-01-02 at commit abc" in text
        assert text.index("2 ms round trip") < text.index("Put, 64 connections")
        assert "14.0 s" in text.partition("Where etcd is")[2]
    assert "| 10,000,000 | 20 GB | 7.00 MB | 7.00 GB | 7.00 s | 7.00 s | 7.00 s | - |" in sizing


def test_summary_shows_the_two_worst_rows_even_if_one_is_a_highlight() -> None:
    results = BenchmarkResults({row.name: {"etcd": [7.0], "rusd": [7.0]} for row in ROWS})
    results.rounds["1m-restore"]["rusd"] = [70.0]
    results.rounds["10m-get"]["rusd"] = [3.5]
    run = SectionRun("2030-01-02", [("processor", "2 cores")], results)
    worst = page({"production": run}).partition("furthest ahead")[2].partition("\n\n")[0]
    assert re.findall(r"(\S+) \|$", worst, re.MULTILINE)[1:] == ["0.10", "0.50"]


def test_published_page_gives_a_cause_wherever_etcd_is_ahead() -> None:
    """If this fails, add the row to `MISSED_GOAL_NOTES`."""
    _, table = (ROOT / "docs/benchmarks.md").read_text().split("\n## Where etcd is ahead\n")
    assert "No analysis" not in table


@pytest.mark.usefixtures("etcd37_command")
def test_update_replaces_only_its_rows_and_says_so(
    checkout: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = checkout / "docs/benchmarks.json"
    rounds = {name: {"rusd": [1.0]} for name in ("quota-100", "quota-3000")}
    results = BenchmarkResults(rounds, ["quota-100 of etcd: exited", "quota-3000 of etcd: exited"])
    save_runs(file, {"production": SectionRun("2000-01-02", [("processor", "2 cores")], results)})
    monkeypatch.setattr(bench, "_ROOT", checkout)
    monkeypatch.setattr(bench, "_RESULTS_FILE", file)
    monkeypatch.setattr(bench, "Sizes", lambda: SHORT)
    monkeypatch.setattr(bench, "filesystem", lambda _: "ext4")
    (checkout / "tests").symlink_to(ROOT / "tests")
    bench.main(["--only=quota-3000", "--update"])
    updated = load_runs(file)["production"].figures
    assert updated.failures == ["quota-100 of etcd: exited"]
    assert updated.rounds["quota-100"] == {"rusd": [1.0]}
    assert [keys > 500 for (keys,) in updated.rounds["quota-3000"].values()] == [True, True]
    assert "in a later run: quota-3000." in (checkout / "docs/benchmarks.md").read_text()


def test_errors_in_the_report_of_etcds_tool_fail_the_measurement() -> None:
    report = "Summary:\n  Requests/sec:\t12.5000\n"
    assert parse_rate(report) == 12.5
    with pytest.raises(LoadError, match="too many requests"):
        parse_rate(f"{report}\nError distribution:\n  [3]\tetcdserver: too many requests\n")


@pytest.fixture(scope="module")
def generators(tmp_path_factory: pytest.TempPathFactory) -> LoadGenerators:
    """The load generators, with load.c compiled."""
    return LoadGenerators(tmp_path_factory.mktemp("generators"))


def test_failed_requests_fail_the_measurement(subject: Member, generators: LoadGenerators) -> None:
    with pytest.raises(LoadError, match="50 calls failed, 0 succeeded"):
        generators.closed_loop(subject.port, "/etcdserverpb.KV/Put", b"\0\0\0\0\1x", 2, 4, count=50)


def test_generator_writes_distinct_keys_and_tracks_txn_revisions(
    subject: Member, generators: LoadGenerators, count_keys: Callable[[bytes], int]
) -> None:
    port = subject.port
    summary = generators.closed_loop(
        port, "/etcdserverpb.KV/Put", requests.put("distinct"), 3, 5, count=1000
    )
    assert summary.calls == summary.in_window == count_keys(b"/bench/distinct/") == 1000
    generators.closed_loop(
        port, "/etcdserverpb.KV/Txn", requests.puts("filled", 100), 2, 2, count=7
    )
    assert count_keys(b"/bench/filled/") == 700
    bodies = [requests.compare_and_put("followed", number, 0) for number in range(6)]
    summary = generators.closed_loop(
        port, "/etcdserverpb.KV/Txn", bodies, 2, 3, "--guarded", count=600
    )
    assert summary.calls == 600
    assert count_keys(b"/bench/followed/") == 6


def test_data_set_is_incompressible_and_random_keys_stay_within_it(
    subject_command: Sequence[str], generators: LoadGenerators
) -> None:
    data = DataSet(200, (100, 300))
    with bench.fresh_testbed(data.group("test"), subject_command, generators, SHORT) as testbed:
        data.overwrite(testbed, 1)
        stored = testbed.call(rpc.RangeRequest(key=COUNT_ALL.key, range_end=COUNT_ALL.range_end))
        testbed.sizes = replace(SHORT, max_data_set_keys=10**15)
        with pytest.raises(LoadError, match="free disk space"):
            DataSet(10**15, (100,)).load(testbed)
    assert stored.count == 200
    assert {each.version for each in stored.kvs} >= {1, 2, 3}
    values = b"".join(each.value for each in stored.kvs)
    assert len(zlib.compress(values)) >= len(values)


@pytest.fixture
def count_keys(subject: Member) -> Callable[[bytes], int]:
    """A function that counts the keys with a prefix."""

    def count(prefix: bytes) -> int:
        request = rpc.RangeRequest(key=prefix, range_end=prefix[:-1] + b"0", count_only=True)
        return int(call(subject, request).count)

    return count


def test_failed_workload_is_reported_and_later_rows_are_measured(
    subject_command: Sequence[str], generators: LoadGenerators
) -> None:
    def fails(testbed: BenchmarkTestbed) -> float:
        assert testbed.member.is_running
        raise ValueError("a bug in the benchmark")

    def kills(testbed: BenchmarkTestbed) -> float:
        testbed.member.kill()
        raise LoadError("the member exited")

    prepared: list[BenchmarkTestbed] = []
    workloads = [
        single_row("put-1", fails),
        single_row("put-8", lambda testbed: testbed.port),
        single_row("put-64", kills),
        single_row("range-8", lambda testbed: testbed.port),
        single_row("range-64", lambda testbed: testbed.port),
    ]
    group = WorkloadGroup("these", prepared.append, tuple(workloads))
    names = [name for work in workloads for name in work.rows]
    results = BenchmarkResults()
    fresh = partial(bench.fresh_testbed, group, subject_command, generators, SHORT)
    bench.measure_group(group, "rusd", fresh, names, results)
    assert results.failures == [
        "put-1 of rusd: a bug in the benchmark",
        "put-64 of rusd: the member exited",
    ]
    first, second = (testbed.port for testbed in prepared)
    rounds = {name: values["rusd"] for name, values in results.rounds.items()}
    assert rounds == {"put-8": [first], "range-8": [second], "range-64": [second]}
    assert not any(testbed.running for testbed in prepared)


def test_isolation_results_replace_the_earlier_ones(tmp_path: Path) -> None:
    for name in ("pictures", "operations"):
        (tmp_path / name).mkdir()
    page = tmp_path / "operations/overload.md"
    page.write_text("# Overload\n")
    outcomes = {"etcd": isolation.Outcome([5.0], killed=1), "rusd": isolation.Outcome([0.02])}
    for _ in range(2):
        isolation.publish(tmp_path, {"lists": outcomes}, "a test")
    assert page.read_text().count("| lists | rusd | 20 ms |") == 1
    assert "etcd out of memory" in (tmp_path / "pictures/overload.svg").read_text()


def test_shapes_are_compared_with_etcd_on_each_data_set(etcd37_command: tuple[str, ...]) -> None:
    costs = list(shapes.measure(etcd37_command, 100, "Range queue/ first created, *"))
    assert len(costs) == 9
    assert all(cost.is_equal and cost.ratio > 0 for cost in costs)
    worst = replace(costs[0], shape="worst", rusd_s=1000 * costs[0].etcd_s)
    assert shapes.report([*costs, worst]).splitlines()[4].startswith("| worst | fresh | 1000.0 (")
