"""Formats benchmark results for the terminal, docs/benchmarks.md, the README and the sizing page.

`python -m benchmarks.report` regenerates the pages from docs/benchmarks.json without measuring.
"""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from benchmarks.chart import render_chart
from benchmarks.goals import (
    ETCD_TOOL,
    EVENT_LOOP_GOALS_US,
    EVENT_LOOP_NOTE,
    FLEET,
    MISSED_GOAL_NOTES,
    ONE_MEMBER,
    PRODUCTION,
    READ_REPLICAS,
    ROWS_BY_NAME,
    SIZING_COLUMNS,
    SIZING_KEYS,
    SIZING_VALUE_BYTES,
    STANDBY,
    THREE_MEMBERS,
    BenchmarkRow,
)
from benchmarks.highlights import (
    DEFICITS_HEADING,
    RowComparison,
    comparisons,
    etcd_ahead,
    highlight_origins,
    highlights,
)
from benchmarks.results import BenchmarkResults, SectionRun, load_runs

_HEADINGS = ("workload", "etcd", "rusd", "ratio", "goal", "met?", "CPU µs per request")
_README_ROWS = ("rtt2-put", "10m-get", "tool-put-leader", "tool-range", "put-64")
"""The highlights that the README shows, besides the two in which etcd is furthest ahead."""
_UNEXPLAINED = "No analysis is recorded."
_NOISE_RATIO = 0.9

_SUMMARY = """\
Both servers ran in turn on the same machine, with fsync. Above a ratio of 1, rusd is better. Its
lead [shrinks on larger machines](#larger-machines). The last table lists every row
[where etcd is ahead](#where-etcd-is-ahead), with the cause.

"""

_INTRODUCTION = """\
## How to read the tables

![Bar chart of rusd's results relative to etcd's](pictures/benchmarks.svg)

The chart shows a selection of throughput, latency and memory results. The tables below have all of
them.

* **Ratio**: above 1, rusd is that many times as fast, or as small. Absolute figures vary between
  runs and machines, so compare the ratios.
* **Goal**: the project's own target for the ratio, or for rusd's figure.
* **CPU µs per request**: `etcd; rusd (rusd's event loop)`. The event loop limits the throughput of
  a member.
* **One cached key**: these rows read the same key again and again, so they measure the request
  path and not the storage. The rows with random gets read the whole data set.
* **Connections** have 16 streams each, unless the row says otherwise. So "64 connections" are 1,024
  requests in flight, which favours rusd's batching.
* **TLS**: the fleet rows give etcd `--listen-client-http-urls`. The others use its default, one
  port for gRPC and HTTP, where a get costs it 2.2 to 2.9 times as much CPU time.

`make bench` generates this page. It runs the members from the [compiled
build](getting-started/install.md#compiled-and-interpreted-builds), and needs Go, a C compiler and
`h2load`. [Hardware sizing](operations/hardware.md#sizing-table) has rusd's needs by data size.

## Larger machines

**These figures come from two cores. rusd's lead shrinks on larger machines, and can reverse:** a
member has one event loop, and etcd uses every core. No larger machine was measured.

The table estimates how many cores etcd needs to catch up. That is its CPU time per request in the
[fleet rows](#fleets), divided by that of rusd's event loop, so it assumes that etcd scales
perfectly.
"""

_FLEET_METHODOLOGY = """\
etcd's `benchmark` tool runs 200 Go clients against the leader of three members, with mutual TLS.
Each has one request in flight. Both servers have `--listen-client-http-urls`, which is etcd's
faster mode. The figure is the leader's CPU time for 100,000 requests or events, including the TLS
handshakes. Each keep-alive opens a stream. The watchers all get the same 100 puts per second.
"""

_PRODUCTION_METHODOLOGY = """\
* Values are random bytes, which do not compress, like encrypted Secrets. Only the rows with a 2 ms
  round trip have several rounds, so elsewhere a difference under 20 % may be noise.
* Round trip: three members, and a proxy that delays each direction of every peer connection by
  half that time. Clients are local to their member. Gets are linearizable, and their goal is 1.2
  round trips. Latency counts from when a request was due.
* kube-apiserver: the two bulk loads of [`make kubernetes`](kubernetes/kubernetes.md), on loopback,
  with the controllers and the scheduler. Its objects do compress. The figure is the CPU time of
  all three members.
* The other rows have one member, loaded in key order. The 500,000 objects then get 250,000 random
  overwrites and a compaction, and up to 30 s for the background work that follows.
  The 10 million keys are read as soon as the restarted member serves. Both sets exceed rusd's
  caches. The benchmark does not drop the kernel's page cache, but a virtual machine may.
* Random gets are uniform over all keys, with 256 in flight. Four clients request list pages, each
  from a random key to the end of the data set. A response counts the keys in that range, which
  takes etcd longer the more there are.
* Anonymous memory excludes the file that etcd maps. The data directory includes the WAL.
* The snapshot goes to a client that discards it, beside 100 puts/s.
* 1 ms per disk read: a preloaded library delays every `pread` of a restarted member with 100,000
  values of 4 KB. etcd maps its file, so it cannot be measured this way.
* Quota: Txns of 100 new keys, one at a time, until the first is rejected.
"""

_ETCD_TOOL_METHODOLOGY = """\
Three members on loopback share the cores with the tool, whose own CPU time limits both servers.
There is one round. The rows with 1,000 clients run the commands below, and their ranges go to all
members. One client sends 5,000 requests to the leader. `benchmarks/build-etcd-tool` builds it.

```text
benchmark --endpoints=... --conns=100 --clients=1000 put --total=100000 \\
    --key-size=8 --val-size=256 --sequential-keys --key-space-size=100000
benchmark --endpoints=... --conns=100 --clients=1000 range KEY --total=100000 [--consistency=s]
```
"""

_METHODOLOGY = """\
The load generators and the servers share the machine's cores. `h2load` (nghttp2) drives the rows
that repeat one request, as `h2load -D SECONDS --warm-up-time SECONDS -c CONNECTIONS -m 16 -d BODY
-H 'content-type: application/grpc' -H 'te: trailers' http://127.0.0.1:PORT/etcdserverpb.KV/Range`.
`benchmarks/load.c` drives the others: distinct keys, Txns that track the revision of their key,
fixed rates, watchers and streams.

* Keys have 31 bytes and values 256, with 16 streams per connection, unless the row says otherwise.
  Both servers use their defaults (fsync on), except for a quota of 8 GiB. A failed request fails
  the row. Unless they are random, the values repeat one byte, and rusd compresses them.
* Each round starts new members on empty data directories, etcd and rusd in turn. A figure is the
  median of the rounds; for maximum latency, it is the worst round.
* CPU time per request is the minimum of the rounds, for all threads of etcd, all threads of rusd,
  and (in parentheses) rusd's event loop.
* Puts under periodic compaction: the values are random bytes, and overwrite 1,000 keys in turn.
  Once a second, a client compacts up to the revision of the previous second, as Kubernetes does
  every five minutes. The rate is measured for three times as long as in the other rows.
* Ranges of many keys: 4 connections, one request at a time.
* Kubernetes update: 1,024 keys, each written by one stream that compares with the revision of its
  last write, so every update succeeds. Create: a new key each time. Conflict: every comparison
  fails, so every request runs the range.
* Paginated list: four clients each page through their own list, while its keys get 1,000 puts/s.
* Kubernetes mixed workload: 20,000 objects of 1 to 4 KB, in 20 resources with 5 namespaces each.
  78 % of the requests are gets, 2 % first pages of 500 of a resource, and 20 % updates that track
  the revision of their key. One generator keeps 64 requests in flight, so the shares do not depend
  on latency. There are 200 watchers, 10 per connection: 5 for each resource, and one for each
  namespace in it.
* Node heartbeats: 1,000 clients on 100 connections update 10,000 Lease objects in turn, with keys
  of 60 bytes and values of 300 to 1,000; one watcher receives all events. A node sends a heartbeat
  every ten seconds. For the number of nodes, as many Leases are created as that rate would sustain,
  and the figure is the number of their updates in ten seconds.
* Watch events: the watchers use up to 10 streams, one connection each, and the writer has 8
  connections. The rate is all events of all watchers, divided by the time from the first put to
  the last event. Each watcher is checked to have received each event once.
* Watch latency (from a put to its event) and maximum put latency are open loop: the time counts
  from when the put was due.
* Keep-alives: 10 connections with 10 streams, and one message in flight on each.
* Startup and restart are timed until `/health` returns true. A restart follows a SIGTERM.
* Resident memory is the VmRSS of the process and its children, two seconds after the load. etcd's
  includes the mapped pages of its database file, so anonymous memory is shown too.
* Compaction removes 1,000,000 overwritten revisions (`physical`, so the request waits for it).
* Three members share the cores with each other and with the load. All load of a row goes to the
  leader, or to one follower. A leader change fails the row.
* Failover: after `kill -9` of the leader, a client of a follower retries a write with a timeout of
  0.2 s until it succeeds. Each figure is the median of three failovers.
* Catch-up: two members take 125,000 puts of 8 KiB of random bytes. The time runs from the first
  start of an added third member until it has applied the leader's log and responds with its
  revision. It is then removed, wiped and added again, and catches up during closed-loop puts to the
  leader. Their rate is given as a percentage of the rate in the seconds afterwards, when the new
  member also uses its share of the cores.
"""

_READ_REPLICA_METHODOLOGY = """\
Three voters take closed-loop puts at the leader, on 8 connections. The watchers use 12 connections,
spread over the three voters or over the two [read replicas](operations/read-replicas.md). etcd has
no read replicas. The leader's CPU time is that of all its threads. All processes share this
machine's cores, so the rows show how much work leaves the leader, and not what further machines
would add.
"""

_STANDBY_METHODOLOGY = """\
The columns name the source. The standby is always one rusd member. The source takes 100,000
closed-loop puts on 8 connections, as fast as it can. CPU time is that of all threads, until the
standby has the last put. All processes share this machine's cores, so the standby also takes
throughput from the source that it would not take on a machine of its own. The last row is the
rate at which it copies a backlog of 100,000 revisions from an idle source.
"""

_PAGE_SECTIONS = (
    ("production", "Production conditions", PRODUCTION, _PRODUCTION_METHODOLOGY),
    ("tool", "etcd's benchmark tool", ETCD_TOOL, _ETCD_TOOL_METHODOLOGY),
    ("fleet", "Fleets", FLEET, _FLEET_METHODOLOGY),
    ("members", "One member", ONE_MEMBER, None),
    ("members", "Three members on one machine", THREE_MEMBERS, _METHODOLOGY),
    ("replicas", "Read replicas", READ_REPLICAS, _READ_REPLICA_METHODOLOGY),
    ("standby", "Standby", STANDBY, _STANDBY_METHODOLOGY),
)
"""Each table's section, heading, rows and methodology, which is None if the next one shares it."""
_COMPARISON_HEADINGS = ("| workload | etcd | rusd | ratio |", "| --- | --- | --- | --- |")


def _cells(results: BenchmarkResults, row: BenchmarkRow) -> tuple[str, ...]:
    """Returns the table cells of one benchmark row."""
    etcd = results.combined(row, "etcd")
    rusd = results.combined(row, "rusd")
    ratio = row.ratio(etcd, rusd) if etcd is not None and rusd is not None else None
    met = row.meets_goal(etcd, rusd) if rusd is not None else None
    return (
        row.title,
        format_value(etcd, row.unit),
        format_value(rusd, row.unit),
        "" if ratio is None else f"{ratio:.2f}",
        str(row.goal or ""),
        "" if met is None else "yes" if met else "**no**",
        _cpu_time_cell(results, row),
    )


def _cpu_time_cell(results: BenchmarkResults, row: BenchmarkRow) -> str:
    """Formats the CPU time per request, in µs: etcd's, rusd's, and that of rusd's event loop."""
    etcd = results.cpu_per_request(row, "etcd")
    rusd = results.cpu_per_request(row, "rusd")
    cells = [f"{etcd[0]:.0f}"] if etcd else []
    return "; ".join([*cells, f"{rusd[0]:.1f} ({rusd[1]:.1f})"] if rusd else cells)


def format_value(value: float | None, unit: str) -> str:
    """Formats a result with its unit and about three significant digits; None becomes a dash."""
    if value is None:
        return "-"
    if unit == "/s":
        return f"{value:,.{1 if value < 10 else 0}f}{unit}"
    return f"{value:,.{2 if value < 10 else 1 if value < 100 else 0}f} {unit}"


def table(results: BenchmarkResults, rows: Sequence[BenchmarkRow]) -> str:
    """Returns the results as a Markdown table, padded so that it also reads well in a terminal."""
    lines = [_HEADINGS, *(_cells(results, row) for row in rows)]
    widths = [max(len(line[column]) for line in lines) for column in range(len(_HEADINGS))]
    lines.insert(1, tuple("-" * width for width in widths))
    return "\n".join(
        "| "
        + " | ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True))
        + " |"
        for line in lines
    )


def _missed_goals(results: BenchmarkResults, rows: Sequence[BenchmarkRow]) -> list[str]:
    """Returns Markdown lines that list the missed goals, grouped by their explanation."""
    reasons: dict[str, list[str]] = {}
    for row in rows:
        etcd = results.combined(row, "etcd")
        rusd = results.combined(row, "rusd")
        if rusd is not None and row.meets_goal(etcd, rusd) is False:
            reasons.setdefault(MISSED_GOAL_NOTES.get(row.name, _UNEXPLAINED), []).append(row.title)
        times = results.cpu_per_request(row, "rusd")
        goal_us = EVENT_LOOP_GOALS_US.get(row.name)
        if times and goal_us and times[1] > goal_us:
            work = f"{row.title}, {times[1]:.1f} µs of event loop time (goal: {goal_us:g})"
            reasons.setdefault(EVENT_LOOP_NOTE, []).append(work)
    lines = [f"* *{'; '.join(titles)}:* {reason}" for reason, titles in reasons.items()]
    return ["Missed goals:", "", *lines, ""] if lines else []


def notes(results: BenchmarkResults) -> list[str]:
    """Notes under the table: failed measurements, and reasons to doubt a figure."""
    lines = [f"not measured: {failure}" for failure in results.failures]
    if results.generator_bound:
        rows = ", ".join(sorted(results.generator_bound))
        lines.append(f"the load generator used over 90 % of a core, which may limit: {rows}")
    if disturbed := {label: share for label, share in results.others.items() if share > 0.1}:
        rows = ", ".join(f"{label} ({share:.0%})" for label, share in disturbed.items())
        lines.append(
            "other processes used over 10 % of the machine, which hurts etcd, with its many "
            f"threads, more than rusd. Rerun on an idle machine. Affected: {rows}"
        )
    return lines


def page(runs: Mapping[str, SectionRun]) -> str:
    """Returns the text of docs/benchmarks.md for the latest run of each section."""
    lines = [
        *("# Benchmarks: throughput and latency compared with etcd", ""),
        _SUMMARY + _summary_table(runs),
        _INTRODUCTION,
        _break_even_table(runs.get("fleet")),
    ]
    for section, heading, rows, methodology in _PAGE_SECTIONS:
        run = runs.get(section)
        lines += [f"## {heading}", "", _origin(section, run), ""]
        if run is None:
            continue
        lines += [table(run.figures, rows), "", *_missed_goals(run.figures, rows)]
        if methodology:
            lines += [*_notes(run), f"### Methodology and machine ({section})", "", methodology]
            lines += [*_machine(run), ""]
    lines += ["## Where etcd is ahead", "", "These are all rows with a ratio below 1.", ""]
    lines += [f"{_COMPARISON_HEADINGS[0]} cause |", f"{_COMPARISON_HEADINGS[1]} --- |"]
    lines += [f"{_comparison(each)} {_cause(each)} |" for each in etcd_ahead(runs)]
    return "\n".join([*lines, ""])


def _cause(each: RowComparison) -> str:
    default = "The difference is within the noise." if each.ratio > _NOISE_RATIO else _UNEXPLAINED
    return MISSED_GOAL_NOTES.get(each.row.name, default)


def _break_even_table(run: SectionRun | None) -> str:
    lines = [
        "| request | etcd, µs | rusd's event loop, µs | cores (estimate) |",
        "| --- " * 4 + "|",
    ]
    figures = run.figures if run else BenchmarkResults()
    for row in FLEET:
        etcd, rusd = (figures.cpu_per_request(row, subject) for subject in ("etcd", "rusd"))
        if etcd and rusd:
            cores = etcd[0] / rusd[1]
            lines.append(f"| {row.title} | {etcd[0]:.0f} | {rusd[1]:.0f} | {cores:.1f} |")
    return "\n".join([*lines, ""])


def _origin(section: str, run: SectionRun | None) -> str:
    command = f"`make bench ONLY={section}`"
    if run is None:
        return f"No run is recorded: {command} measures this."
    return " ".join([f"{run.origin}, by {command}.", *run.updates])


def _comparison(each: RowComparison) -> str:
    etcd, rusd = (format_value(value, each.row.unit) for value in (each.etcd, each.rusd))
    return f"| {each.row.title} | {etcd} | {rusd} | {each.ratio:.2f} |"


def _summary_table(runs: Mapping[str, SectionRun]) -> str:
    """Returns the highlights that open the benchmarks page, and that the README shows."""
    lines = [*_COMPARISON_HEADINGS]
    for heading, rows in highlights(runs).items():
        selected = [each for each in rows if each.row.name in _README_ROWS]
        shown = rows[:2] if heading == DEFICITS_HEADING else selected
        lines += [f"| **{heading}** | | | |", *map(_comparison, shown)]
    total = f"etcd is ahead in {len(etcd_ahead(runs))} of the {len(comparisons(runs))} comparisons."
    return "\n".join([*lines, "", *highlight_origins(runs), total, ""])


def _sizing_table(run: SectionRun | None) -> str:
    lines = ["\n", _origin("sizing", run), ""]
    if run is not None:
        headings = ["keys", "values", *(column.title for column in SIZING_COLUMNS)]
        cells = [headings, ["---"] * len(headings)]
        for name, keys in SIZING_KEYS.items():
            rows = [ROWS_BY_NAME[f"{name}-{column.name}"] for column in SIZING_COLUMNS]
            figures = [format_value(run.figures.combined(row, "rusd"), row.unit) for row in rows]
            cells.append([f"{keys:,}", f"{keys * SIZING_VALUE_BYTES / 1e9:g} GB", *figures])
        machine = "Machine: {processor}; {memory} of memory; {disk}; rusd {rusd}."
        lines += [f"| {' | '.join(line)} |" for line in cells]
        lines += ["", *_notes(run), machine.format_map(dict(run.machine)), ""]
    return "\n".join([*lines, ""])


def _notes(run: SectionRun) -> list[str]:
    lines = [f"* {note}" for note in notes(run.figures)]
    return [*lines, ""] if lines else []


def _machine(run: SectionRun) -> list[str]:
    facts = [*run.machine, *run.figures.versions.items()]
    return ["| | |", "| --- | --- |", *(f"| {name} | {value} |" for name, value in facts)]


def _fill_markers(file: Path, parts: Mapping[str, str]) -> None:
    """Replaces the text between each `<!-- bench NAME -->` and `<!-- /bench -->`."""
    marked = re.compile(r"(<!-- bench (.+?) -->).*?(?=<!-- /bench -->)", re.DOTALL)
    file.write_text(marked.sub(lambda found: found[1] + parts[found[2]], file.read_text()))


def write_documentation(root: Path) -> None:
    """Regenerates every published figure in a checkout from its docs/benchmarks.json."""
    docs = root / "docs"
    runs = load_runs(docs / "benchmarks.json")
    (docs / "benchmarks.md").write_text(page(runs))
    (docs / "pictures/benchmarks.svg").write_text(render_chart(runs, format_value))
    _fill_markers(root / "README.md", {"highlights": f"\n\n{_summary_table(runs)}\n"})
    _fill_markers(docs / "operations/hardware.md", {"sizing": _sizing_table(runs.get("sizing"))})


if __name__ == "__main__":
    write_documentation(Path(__file__).parents[1])
