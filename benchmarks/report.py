"""Writes the recorded results into the README and the pages, between their `bench` markers.

`python -m benchmarks.report` does so without measuring. The other text is handwritten.
"""

import re
import sys
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from statistics import mode
from typing import Final

from benchmarks.chart import render_chart
from benchmarks.deficit_causes import DEFICIT_CAUSES
from benchmarks.goals import (
    FLEET,
    ONE_MEMBER,
    ROWS_BY_NAME,
    SIZING,
    SIZING_COLUMNS,
    SIZING_KEYS,
    SIZING_VALUE_BYTES,
    THREE_MEMBERS,
    BenchmarkRow,
)
from benchmarks.request_costs import ShapesRun
from benchmarks.results import SECTIONS, SectionRun, load_runs
from benchmarks.tables import (
    Outcome,
    RecordedRow,
    comparison_table,
    markdown_table,
)

_PAGES: Final = ("README.md", "docs/benchmarks.md", "docs/operations/deployment.md")
_BENCHMARKS_PAGE: Final = Path(__file__).parents[1] / "docs/benchmarks.md"
_TABLES: Final = {**SECTIONS, "one-member": ONE_MEMBER, "three-members": THREE_MEMBERS}
_HIGHLIGHTS: Final = {
    "everyday-mix-200-cpu": "CPU time per request: Kubernetes' mix at 200/s, three members",
    "everyday-mix-200-p50": "Median latency: Kubernetes' mix at 200/s, three members",
    "tool-put-all": "Writes: 1,000 clients, three members",
    "rtt2-put": "Median write latency: three members, simulated 2 ms round trip",
    "tool-range": "Linearizable reads of one key: 1,000 clients, three members",
    "replicas-0-watch": "Watch events: 1,000 watchers on 12 connections, three members",
    "failover": "Failover after the leader's process is killed",
    "apiserver-config-maps": "CPU time under Kubernetes: 10,000 ConfigMaps, three members",
    "memory-idle": "Memory of an empty member",
    "memory-1m": "Memory of a member with 1,000,000 keys",
}
"""The rows of the chart, with titles that need no context."""
_README_CANDIDATES: Final = {
    "everyday-mix-saturated-rate": "Kubernetes' mix of reads and writes, at full load",
    "everyday-get-saturated-rate": "Reads of one key, at full load",
    "everyday-mix-200-p50": "Kubernetes' mix at 200 requests per second: median latency",
    "everyday-keep-alive-300-p50": "Lease renewals at 300 per second: median latency",
    "everyday-update-1000-p50": "Updates at 1,000 per second: median latency",
    "everyday-get-200-p50": "Reads of one key at 200 per second: median latency",
    "everyday-keep-alive-300-p99": "Lease renewals at 300 per second: p99 latency",
}
"""The rows from which the README's table is chosen, in order of preference. They are all in one
section, so `_README_HEADING` states the conditions of all.
"""
_README_HEADING: Final = "workload (three members, mutual TLS, fsync, compiled build)"
_README_ROW_COUNT: Final = 4
_NOT_IN_OPERATION: Final = ("ctl-put", "start-empty")
"""The rows that do not measure a serving member."""
_SMALL_DEFICIT_RATIO: Final = 0.9
_REPETITIVE_ROWS: Final = re.compile(
    r"everyday-.*-saturated-cpu|objects-(get|compact|defrag)|10m-snapshot-put"
    r"|three-update-64|bulk-million|range-10k|count-only|mixed-(get|list)|lease-grant|keep-alive"
    r"|worst-compact|replicas-\d-cpu|standby-\d-source-cpu|standby-1-catch-up|export-100k-.*"
    r"|logins-each-p\d+"
)
"""The rows that make the same point as another. The page omits them if rusd clearly wins them."""


def _deficits(rows: Mapping[str, RecordedRow]) -> dict[str, float]:
    """Returns the ratio of each row in which etcd is ahead, the largest difference first."""
    ratios = sorted((each.ratio, name) for name, each in rows.items() if each.ratio is not None)
    return {name: ratio for ratio, name in ratios if rows[name].outcome is Outcome.LOSS}


def _worst_in_operation(rows: Mapping[str, RecordedRow]) -> str | None:
    return next((name for name in _deficits(rows) if name not in _NOT_IN_OPERATION), None)


def _highlights(rows: Mapping[str, RecordedRow]) -> list[RecordedRow]:
    """Returns the fixed selection, and rusd's worst row in operation. No row appears twice."""
    titles = dict(_HIGHLIGHTS)
    if worst := _worst_in_operation(rows):
        title = titles.get(worst, rows[worst].row.title)
        titles[worst] = f"{title} (rusd's worst workload in operation)"
    return _retitled(rows, titles)


def _retitled(rows: Mapping[str, RecordedRow], titles: Mapping[str, str]) -> list[RecordedRow]:
    return [
        RecordedRow(replace(rows[name].row, title=title), rows[name].run)
        for name, title in titles.items()
        if name in rows
    ]


def _readme_rows(rows: Mapping[str, RecordedRow]) -> list[RecordedRow]:
    """Returns the first win, tie and loss among the candidates, and fills the table with the first
    of the others. A fixed selection could show only wins after the next measurement.
    """
    candidates = _retitled(rows, _README_CANDIDATES)
    outcomes = [each.outcome for each in candidates]
    firsts = [outcomes.index(outcome) for outcome in Outcome if outcome in outcomes]
    others = [index for index in range(len(candidates)) if index not in firsts]
    return [candidates[index] for index in sorted((firsts + others)[:_README_ROW_COUNT])]


def _shown_rows(
    table: Iterable[BenchmarkRow], rows: Mapping[str, RecordedRow]
) -> list[RecordedRow]:
    recorded = [rows[row.name] for row in table if row.name in rows]
    return [
        each
        for each in recorded
        if not _REPETITIVE_ROWS.fullmatch(each.row.name)
        or each.outcome is not Outcome.WIN
        or each.row.name in each.run.figures.rusd_failures
    ]


def _state_origin_once(tables: Mapping[str, str], origin: str) -> dict[str, str]:
    """Moves a caption that most of the tables share into the part `origin`."""
    caption = f"\n\n{origin}"
    if sum(caption in text for text in tables.values()) <= len(tables) // 2:
        return {**tables, "origin": "Each table says when it was measured."}
    parts = {name: text.replace(caption, "") for name, text in tables.items()}
    return parts | {"origin": f"{origin} A table with another origin says so."}


def _deficit_count(rows: Mapping[str, RecordedRow]) -> str:
    """Returns a phrase such as "ahead in 2 of the 9 workloads compared"."""
    compared = sum(each.ratio is not None for each in rows.values())
    return f"ahead in {len(_deficits(rows))} of the {compared} workloads compared"


def _failure_notice(rows: Mapping[str, RecordedRow]) -> str:
    """Returns a sentence with a leading space if rusd failed a workload, or an empty string."""
    failed = sum(name in each.run.figures.rusd_failures for name, each in rows.items())
    return f" **rusd failed {failed} of the workloads.**" if failed else ""


def _readme_section(rows: Mapping[str, RecordedRow]) -> str:
    table = comparison_table(_readme_rows(rows), heading=_README_HEADING, in_words=True)
    return (
        f"{table}\n\netcd is [{_deficit_count(rows)}](docs/benchmarks.md#where-etcd-is-ahead), "
        "and gains on [machines with more cores](docs/benchmarks.md#larger-machines)."
        f"{_failure_notice(rows)}"
    )


def _deficit_section(rows: Mapping[str, RecordedRow]) -> str:
    lines = []
    for name, ratio in _deficits(rows).items():
        is_small = ratio > _SMALL_DEFICIT_RATIO
        default = "The difference is below 10 %." if is_small else "No analysis is recorded."
        lines.append((rows[name].row.title, f"{ratio:.2f}", DEFICIT_CAUSES.get(name, default)))
    ties = sum(each.is_tie for each in rows.values())
    summary = f"etcd is {_deficit_count(rows)}, and {ties} are ties.{_failure_notice(rows)}"
    return f"{summary}\n\n{markdown_table(('workload', 'ratio', 'cause'), lines)}"


def _break_even(run: SectionRun | None) -> str:
    """Says with how many cores etcd would match rusd's event loop, at least and at most."""
    if run is None:
        return "No run is recorded."
    estimates = []
    for row in FLEET:
        etcd, rusd = (run.figures.cpu_per_request(row, server) for server in ("etcd", "rusd"))
        if etcd and rusd:
            estimates.append((etcd[0] / rusd[1], row.title))
    if not estimates:
        return "No run is recorded."
    least, most = (
        f"{cores:.1f} cores (*{title}*)" for cores, title in (min(estimates), max(estimates))
    )
    return f"By that estimate, etcd catches up with between {least} and {most}."


def _machine_table(runs: Iterable[SectionRun]) -> str:
    """Lists each value that a part of the machine had in any of the runs."""
    machines = [dict(run.machine) | run.figures.versions for run in runs]
    lines = [
        (name, " or ".join(sorted({each[name] for each in machines if name in each})))
        for name in ("processor", "memory", "kernel", "Python", "rusd", "kube-apiserver")
    ]
    disks = [each["disk"] for each in machines]
    lines.append(("disk, slowest run", min(disks, key=_fsync_rate, default="")))
    lines.append(("disk, fastest run", max(disks, key=_fsync_rate, default="")))
    return markdown_table(("condition", "value"), lines)


def _fsync_rate(disk: str) -> int:
    """Returns the rate in a description such as "ext4, 6,309 fdatasync a second"."""
    return int(disk.split()[1].replace(",", ""))


def _sizing_table(run: SectionRun | None) -> str:
    if run is None:
        return "No run is recorded."
    lines = []
    for name, keys in SIZING_KEYS.items():
        rows = [ROWS_BY_NAME[f"{name}-{column.name}"] for column in SIZING_COLUMNS]
        figures = [RecordedRow(row, run).cell("rusd") for row in rows]
        lines.append([f"{keys:,}", f"{keys * SIZING_VALUE_BYTES / 1e9:g} GB", *figures])
    notes = []
    for row in SIZING:
        each = RecordedRow(row, run)
        later = [each.origin] if row.name in run.updates else []
        notes += [f"* {row.title}. {note}" for note in (*later, *each.caveats())]
    machine = "Machine: {processor}; {memory} of memory; {disk}; rusd {rusd}."
    paragraphs = (
        f"{run.origin}, by `make bench ONLY=sizing`.",
        markdown_table(["keys", "values", *(column.title for column in SIZING_COLUMNS)], lines),
        *notes,
        machine.format_map(dict(run.machine)),
    )
    return "\n\n".join(paragraphs)


def _fill_markers(file: Path, parts: Mapping[str, str]) -> None:
    """Replaces the text between each `<!-- bench NAME -->` and `<!-- /bench -->`."""
    marked = re.compile(r"(<!-- bench (.+?) -->).*?(?=<!-- /bench -->)", re.DOTALL)
    text = marked.sub(lambda found: f"{found[1]}\n\n{parts[found[2]]}\n\n", file.read_text())
    file.write_text(text)


def publish_section(name: str, text: str, page: Path = _BENCHMARKS_PAGE) -> None:
    """Replaces the text between `<!-- NAME bench -->` and `<!-- /NAME bench -->`, for a benchmark
    whose results are recorded only on the page. Exits if the page lacks these markers.
    """
    marked = re.compile(rf"(?<=<!-- {name} bench -->).*(?=<!-- /{name} bench -->)", re.DOTALL)
    content, count = marked.subn(lambda _: f"\n\n{text}\n\n", page.read_text())
    if not count:
        sys.exit(f"{page} lacks the markers `<!-- {name} bench -->` and `<!-- /{name} bench -->`")
    page.write_text(content)


def write_documentation(root: Path) -> None:
    """Regenerates the published figures in a checkout from its recorded results."""
    runs = load_runs(root / "benchmarks/results.json")
    sizing = runs.pop("sizing", None)
    shapes = ShapesRun.load(root / "benchmarks/request-costs.json")
    rows = {row.name: RecordedRow(row, run) for name, run in runs.items() for row in SECTIONS[name]}
    tables = {name: comparison_table(_shown_rows(table, rows)) for name, table in _TABLES.items()}
    origins = [each.origin for each in rows.values()]
    parts = _state_origin_once(tables, mode(origins)) if origins else {**tables, "origin": ""}
    parts |= {
        "readme": _readme_section(rows),
        "deficits": _deficit_section(rows),
        "break-even": _break_even(runs.get("fleet")),
        "machine": _machine_table(runs.values()),
        "shapes": shapes.summary(),
        "sizing": _sizing_table(sizing),
    }
    for page in _PAGES:
        _fill_markers(root / page, parts)
    (root / "docs/pictures/benchmarks.svg").write_text(render_chart(_highlights(rows)))


if __name__ == "__main__":
    write_documentation(Path(__file__).parents[1])
