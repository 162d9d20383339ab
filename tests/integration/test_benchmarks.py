"""Tests the benchmark harness: it counts only successful requests, and measures every row."""

import os
import re
import shutil
import subprocess
import zlib
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from benchmarks import __main__ as bench
from benchmarks import archive, isolation, requests, shapes, standby
from benchmarks.__main__ import GROUPS
from benchmarks.dataset import COUNT_ALL, DataSet
from benchmarks.etcd_tool import parse_rate
from benchmarks.goals import ROWS, ROWS_BY_NAME, AbsoluteGoal, BenchmarkRow, RatioGoal
from benchmarks.load import LoadError, LoadGenerators
from benchmarks.report import publish_section, write_documentation
from benchmarks.request_costs import Cost, ShapesRun
from benchmarks.results import SECTIONS, BenchmarkResults, SectionRun, load_runs, save_runs
from benchmarks.testbed import SHORT, BenchmarkTestbed, WorkloadGroup, call, no_data, single_row
from rusd.pb import rpc_pb2 as rpc
from rusd.testing import NotReadyError
from tests.support.members import Member, rusd_command
from tests.support.methods import METHODS
from tests.support.traffic import describe_fields, recorded_shapes

ROOT = Path(__file__).parents[2]
GENERATED = (
    "README.md",
    "docs/benchmarks.md",
    "docs/pictures/benchmarks.svg",
    "docs/operations/deployment.md",
)
MACHINE = {
    **dict.fromkeys(("processor", "memory", "Python", "rusd", "etcd", "commit"), "abc"),
    "disk": "ext4, 1,000 fdatasync a second",
}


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


def test_kubernetes_requests_have_the_recorded_shapes() -> None:
    recorded = {(shape.method, shape.fields) for shape in recorded_shapes()["kubernetes"]}
    for method, body in (
        ("/etcdserverpb.KV/Range", requests.get_object(b"k")),
        ("/etcdserverpb.KV/Txn", requests.update(b"k", b"v", 2)),
    ):
        assert (method, describe_fields(METHODS[method].request.FromString(body[5:]))) in recorded


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """A copy of the recorded results, and of the files that are generated from them."""
    for name in (*GENERATED, "benchmarks/results.json", "benchmarks/request-costs.json"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    return tmp_path


def test_published_page_and_chart_match_the_recorded_results(checkout: Path) -> None:
    """If this fails, run `python -m benchmarks.report`."""
    write_documentation(checkout)
    for name in GENERATED:
        assert (checkout / name).read_text() == (ROOT / name).read_text()


def _tied_runs() -> dict[str, SectionRun]:
    """Returns a run of each section, in which both servers have the same results."""
    return {
        section: SectionRun(
            "2030-01-02",
            list((MACHINE | {"etcd": f"3.{number}.0"}).items()),
            BenchmarkResults({row.name: {"etcd": [7.0], "rusd": [7.0]} for row in rows}),
        )
        for number, (section, rows) in enumerate(SECTIONS.items())
    }


def _render(checkout: Path, runs: dict[str, SectionRun], page: str) -> str:
    save_runs(checkout / "benchmarks/results.json", runs)
    write_documentation(checkout)
    return (checkout / page).read_text()


@pytest.mark.parametrize("name", ["client", "overheads"])
def test_published_section_replaces_only_itself(checkout: Path, name: str) -> None:
    page = checkout / "docs/benchmarks.md"
    before = page.read_text().partition(f"<!-- {name} bench -->")[0]
    after = page.read_text().partition(f"<!-- /{name} bench -->")[2]
    publish_section(name, r"new \1", page)
    expected = f"{before}<!-- {name} bench -->\n\nnew \\1\n\n<!-- /{name} bench -->{after}"
    assert page.read_text() == expected
    with pytest.raises(SystemExit, match="lacks the markers"):
        publish_section("unknown", "new", page)


def test_each_section_of_the_page_names_its_own_etcd_version(checkout: Path) -> None:
    page = _render(checkout, _tied_runs(), "docs/benchmarks.md")
    versions = re.findall(r"^Measured against etcd (\S+) on 2030", page, re.MULTILINE)
    assert versions == [f"3.{minor}.0" for minor in (0, 3, 1, 4, 2, 4, 5, 6, 7, 8)]


@pytest.mark.parametrize(
    ("name", "etcd", "rusd", "cells"),
    [
        ("logins-600-start", 30.0, 3.0, "over 30.0 s | 3.00 s | over 10.00"),
        ("logins-600-start", 3.0, 30.0, "3.00 s | over 30.0 s | under 0.10"),
        ("logins-600-start", 30.0, 30.0, "over 30.0 s | over 30.0 s | "),
        ("logins-600-lost", 1234.0, 0.0, "1,234 | 0 | "),
        ("logins-600-lost", 0.0, 0.0, "0 | 0 | 1.00"),
        ("logins-600-lost", 0.0, 2.0, "0 | 2 | 0.00"),
    ],
)
def test_page_shows_bounds_as_bounds_and_counts_as_integers(
    checkout: Path, name: str, etcd: float, rusd: float, cells: str
) -> None:
    runs = _tied_runs()
    runs["logins"].figures.rounds[name] = {"etcd": [etcd], "rusd": [rusd]}
    page = _render(checkout, runs, "docs/benchmarks.md")
    assert f"| {ROWS_BY_NAME[name].title} | {cells} |" in page


@pytest.mark.parametrize(("rusd", "is_shown"), [(14.0, False), (7.0, True), (3.5, True)])
def test_page_omits_a_repetitive_row_only_if_rusd_wins_it(
    checkout: Path, rusd: float, is_shown: bool
) -> None:
    runs = _tied_runs()
    runs["members"].figures.rounds["lease-grant"]["rusd"] = [rusd]
    page = _render(checkout, runs, "docs/benchmarks.md")
    assert (f"| {ROWS_BY_NAME['lease-grant'].title} | 7" in page) is is_shown


def test_pages_show_where_etcd_is_ahead_and_what_was_not_measured(checkout: Path) -> None:
    runs = _tied_runs()
    runs["production"].figures.rounds["1m-restore"]["rusd"] = [14.0]
    del runs["sizing"].figures.rounds["sizing-1m-restore"]
    readme, page, chart, sizing = (_render(checkout, runs, name) for name in GENERATED)
    assert "ahead in 1 of" in readme
    for text in (readme, page, chart):
        assert "2030-01-02 at commit abc" in text
    for text in (page, chart):
        assert "14.0 s" in text
    assert "| 1,000,000 | 2 GB | 7.00 MB | 7.00 GB | 7.00 s | 7.00 s | 7.00 s | - |" in sizing


def test_chart_takes_zero_for_a_result(checkout: Path) -> None:
    runs = _tied_runs()
    runs["logins"].figures.rounds["logins-users-failed"] = {"etcd": [0.0], "rusd": [4.0]}
    chart = _render(checkout, runs, "docs/pictures/benchmarks.svg")
    assert ">etcd 0<" in chart
    assert ">rusd 4<" in chart


@pytest.mark.parametrize("worst", ["failover", "catch-up"])
def test_chart_shows_the_worst_row_in_operation_once(worst: str, checkout: Path) -> None:
    runs = _tied_runs()
    runs["members"].figures.rounds[worst]["rusd"] = [70.0]
    runs["members"].figures.rounds["ctl-put"]["rusd"] = [700.0]
    costs = [Cost("Put", "fresh", 1, 1.0, ratio, is_equal=True) for ratio in (0.5, 1.5, 3.0)]
    shapes_run = ShapesRun.from_costs("2030-01-03", MACHINE, [30_000], costs)
    shapes_run.save(checkout / "benchmarks/request-costs.json")
    readme = _render(checkout, runs, "README.md")
    chart = (checkout / "docs/pictures/benchmarks.svg").read_text()
    assert chart.count("70.0 s") == chart.count("worst workload") == 1
    assert "ahead in 2 of" in readme
    assert "<sup>" not in readme, "each section has its own origin, and the table must have one"
    page = (checkout / "docs/benchmarks.md").read_text()
    assert "Of 3 measurements, rusd costs more than etcd in 2," in page
    assert "2030-01-03 at commit abc, in a **partial run** without 30,000 keys" in page


@pytest.mark.parametrize(
    ("rounds", "cell", "verdict", "deficits"),
    [
        ([1.0, 4.0, 40.0], "0.50 (0.05 to 2.00), tie |", "a tie", 0),
        ([1.0, 1.0, 4.0], "2.00 (0.50 to 2.00), tie |", "a tie", 0),
        ([2.5, 4.0, 4.0], "0.50 (0.50 to 0.80) |", "etcd is 2.0 times as fast", 1),
        ([1.94, 1.94, 1.94], "1.03 (1.03 to 1.03) |", "rusd is 1.03 times as fast", 0),
    ],
)
def test_row_is_a_tie_if_its_rounds_disagree_whichever_server_leads(
    checkout: Path, rounds: list[float], cell: str, verdict: str, deficits: int
) -> None:
    runs = _tied_runs()
    runs["everyday"].figures.rounds["everyday-mix-200-p50"] = {"etcd": [2.0] * 3, "rusd": rounds}
    readme = _render(checkout, runs, "README.md")
    assert cell in (checkout / "docs/benchmarks.md").read_text()
    assert f"| 2.00 ms | {rounds[1]:.2f} ms | {verdict} |" in readme
    assert f"ahead in {deficits} of" in readme


def test_readme_keeps_a_win_a_tie_and_a_loss_when_its_usual_rows_are_all_wins(
    checkout: Path,
) -> None:
    runs = _tied_runs()
    rounds = runs["everyday"].figures.rounds
    for name in ("mix-saturated-rate", "get-saturated-rate"):
        rounds[f"everyday-{name}"]["rusd"] = [14.0]
    for name in ("mix-200-p50", "keep-alive-300-p50"):
        rounds[f"everyday-{name}"]["rusd"] = [3.5]
    rounds["everyday-keep-alive-300-p99"]["rusd"] = [21.0]
    verdicts = re.findall(r"(?:/s|ms) \| ([^|]+) \|$", _render(checkout, runs, "README.md"), re.M)
    assert verdicts == [*["rusd is 2.0 times as fast"] * 2, "a tie", "etcd is 3.0 times as fast"]


def test_readme_labels_rows_from_other_runs_and_from_partial_ones(checkout: Path) -> None:
    runs = _tied_runs()
    run = runs["everyday"]
    run.updates["everyday-keep-alive-300-p50"] = "Measured at commit def"
    run.figures.is_interrupted = True
    run.figures.failures["everyday-mix-200-p50"] = {"rusd": ["exited"]}
    readme = _render(checkout, runs, "README.md")
    block = readme.partition("<!-- bench readme -->")[2].partition("<!-- /bench -->")[0]
    footnotes = dict(re.findall(r"^(\d+)\. (.*)", block, re.MULTILINE))
    notes = {
        first_word: " ".join(footnotes[number] for number in numbers.split(","))
        for first_word, numbers in re.findall(r"^\| (\w+).*<sup>\[(.*)\]", block, re.MULTILINE)
    }
    assert notes["Reads"] == "The run was interrupted, so rounds may be missing."
    assert notes["Lease"] == f"{notes['Reads']} Measured at commit def."
    assert "7.00 ms, but **failed** in a round" in block
    assert "rusd failed 1 of the workloads" in block


def test_published_page_gives_a_cause_wherever_etcd_is_ahead() -> None:
    """If this fails, add the row to `DEFICIT_CAUSES`."""
    _, table = (ROOT / "docs/benchmarks.md").read_text().split("\n## Where etcd is ahead\n")
    assert "No analysis" not in table


@pytest.fixture
def results_file(
    checkout: Path, etcd37_command: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> Path:
    """Makes the benchmark use small sizes, and record its results in `checkout`."""
    file = checkout / "benchmarks/results.json"
    monkeypatch.setattr(bench, "_ROOT", checkout)
    monkeypatch.setattr(bench, "_RESULTS_FILE", file)
    monkeypatch.setattr(bench, "_etcd_command", lambda: etcd37_command)
    monkeypatch.setattr(bench, "Sizes", lambda: SHORT)
    monkeypatch.setattr(bench, "filesystem", lambda _: "ext4")
    return file


@pytest.mark.soak
def test_update_replaces_only_its_rows_and_says_so(results_file: Path) -> None:
    rounds = {name: {"rusd": [1.0]} for name in ("quota-100", "quota-600")}
    results = BenchmarkResults(rounds, {name: {"etcd": ["exited"]} for name in rounds})
    run = SectionRun("2000-01-02", list(MACHINE.items()), results)
    save_runs(results_file, {"production": run})
    assert bench.main(["--only=quota-600", "--update"]) == 0
    updated = load_runs(results_file)["production"].figures
    assert updated.failures == {"quota-100": {"etcd": ["exited"]}}
    assert updated.rounds["quota-100"] == {"rusd": [1.0]}
    assert [keys > 500 for (keys,) in updated.rounds["quota-600"].values()] == [True, True]
    page = (results_file.parents[1] / "docs/benchmarks.md").read_text()
    assert "100 bytes in a 128 MiB quota<sup>[1]</sup> | **failed** |" in page
    assert "600 bytes in a 128 MiB quota<sup>[2" in page
    assert re.search(r"\n2\. Measured .* at commit .*\.", page)


@pytest.mark.soak
@pytest.mark.usefixtures("etcd37_command")
@pytest.mark.parametrize("section", SECTIONS)
@pytest.mark.parametrize(("failing", "status"), [("etcd", 0), ("rusd", 1)])
def test_section_fails_only_if_rusd_fails_and_its_row_says_which_did(
    section: str,
    failing: str,
    status: int,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    def measure(testbed: BenchmarkTestbed) -> float:
        if testbed.is_etcd == (failing == "etcd"):
            testbed.member.kill()
        return len(testbed.member.get("/health"))

    group = WorkloadGroup("test", no_data, (single_row(SECTIONS[section][0].name, measure),))
    monkeypatch.setattr(bench, "GROUPS", (group,))
    assert bench.main(["--short", f"--only={section}"]) == status
    headings, cells = (line.split("|") for line in capsys.readouterr().out.splitlines()[:2])
    columns = zip(headings, cells, strict=True)
    assert [heading.strip() for heading, cell in columns if "failed" in cell] == [failing]


@pytest.mark.soak_except("standby-1")
@pytest.mark.usefixtures("etcd37_command")
@pytest.mark.parametrize(("failing", "status"), [("source", 0), ("standby", 1)])
def test_failure_of_etcds_standby_counts_as_rusds(
    failing: str, status: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    if failing == "source":
        monkeypatch.setattr(requests, "put", lambda _: b"\0\0\0\0\1x")
    else:
        monkeypatch.setattr(standby, "rusd_command", lambda: ("false",))
    assert bench.main(["--short", "--etcd-only", "--only=standby-1-put"]) == status
    assert "**failed**" in capsys.readouterr().out


def _write_script(path: Path, text: str) -> None:
    path.parent.mkdir(exist_ok=True)
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


@pytest.fixture
def broken_etcd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Gives the benchmark's other modules an etcd and an etcdutl that only know --version."""
    _write_script(tmp_path / "tests/fetch-etcd", f"echo {tmp_path}")
    for name in ("etcd", "etcdutl"):
        _write_script(tmp_path / name, 'test "$1" = --version')
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    for module in (isolation, shapes):
        monkeypatch.setattr(module, "_ROOT", tmp_path)


@pytest.mark.soak
@pytest.mark.usefixtures("broken_etcd")
def test_isolation_fails_only_if_rusd_fails(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(isolation, "_abuses", lambda: {"none": isolation.Abuse("none", ())})
    assert isolation.main(["--seconds=0.9"]) == 0
    assert "| none | etcd | - | - | failed to run |" in capsys.readouterr().out
    monkeypatch.setattr(isolation, "rusd_command", lambda: ("false",))
    assert isolation.main(["--seconds=0.9"]) == 1


@pytest.mark.usefixtures("broken_etcd")
def test_shapes_fail_only_if_rusd_fails(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert shapes.main(["--sizes=100", "--only=Put"]) == 0
    report = capsys.readouterr().out
    assert re.search(r"\| Put \| fresh .*etcd failed", report)
    assert "3 comparisons after etcd failed" in report
    monkeypatch.setattr(shapes, "rusd_command", lambda: ("false",))
    with pytest.raises(NotReadyError):
        shapes.main(["--sizes=100", "--only=Put"])


@pytest.mark.soak
@pytest.mark.usefixtures("broken_etcd")
def test_archive_restore_fails_only_if_rusd_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    archive.measure_restore(tmp_path, 100, 100)
    assert "etcdutl snapshot restore   failed" in capsys.readouterr().out
    broken = tmp_path / "broken/rusd"
    _write_script(broken, f'test "$1" != archive && exec {rusd_command()[0]} "$@"')
    monkeypatch.setattr(archive, "rusd_command", lambda: (str(broken),))
    with pytest.raises(subprocess.CalledProcessError, match="'archive', 'restore'"):
        archive.measure_restore(broken.parent, 100, 100)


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
        single_row("put-32k", fails),
        single_row("range-10k", lambda testbed: testbed.port),
        single_row("put-64", kills),
        single_row("count-only", lambda testbed: testbed.port),
        single_row("range-64", lambda testbed: testbed.port),
    ]
    group = WorkloadGroup("these", prepared.append, tuple(workloads))
    names = [name for work in workloads for name in work.rows]
    results = BenchmarkResults()
    fresh = partial(bench.fresh_testbed, group, subject_command, generators, SHORT)
    bench.measure_group(group, "rusd", fresh, names, results)
    assert results.failures == {
        "put-32k": {"rusd": ["a bug in the benchmark"]},
        "put-64": {"rusd": ["the member exited"]},
    }
    first, second = (testbed.port for testbed in prepared)
    rounds = {name: values["rusd"] for name, values in results.rounds.items()}
    assert rounds == {"range-10k": [first], "count-only": [second], "range-64": [second]}
    assert not any(testbed.running for testbed in prepared)


def test_isolation_results_replace_the_earlier_ones(tmp_path: Path) -> None:
    for name in ("pictures", "operations"):
        (tmp_path / name).mkdir()
    page = tmp_path / "operations/limits.md"
    page.write_text("# Overload\n")
    outcomes = {"etcd": isolation.Outcome([5.0], killed=1), "rusd": isolation.Outcome([0.02])}
    for _ in range(2):
        isolation.publish(tmp_path, {"lists": outcomes}, "a test")
    assert page.read_text().count("within 100 ms in 1 of 1 cases") == 1
    assert "etcd out of memory" in (tmp_path / "pictures/overload.svg").read_text()


@pytest.mark.soak
def test_shapes_are_compared_with_etcd_on_each_data_set(etcd37_command: tuple[str, ...]) -> None:
    costs = list(shapes.measure(etcd37_command, 100, "Range queue/ first created, *"))
    assert len(costs) == 9
    assert all(cost.is_equal and cost.ratio for cost in costs)
    worst = replace(costs[0], shape="worst", rusd_ms=1.0, ratio=1000.0)
    different = replace(costs[0], ratio=0.5, is_equal=False)
    report = ShapesRun.from_costs("2030-01-02", MACHINE, [], [*costs, worst, different]).report()
    assert report.splitlines()[4] == "| worst | fresh | 100 | 1.0 ms | 1000.0 |"
    assert "**responses differ**" in report
