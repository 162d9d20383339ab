"""Benchmarks rusd against etcd 3.7, which is built with Go: `python -m tests.bench --help`.

The two servers alternate in each round, each time as new members with empty data directories. A
complete run writes docs/benchmarks.md. The slow large-store rows run only on request, and keep
their previous results on the page otherwise.
"""

import argparse
import datetime
import fnmatch
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from tests.bench import large, millions, three_members, workloads
from tests.bench.goals import BY_NAME, LARGE_STORE, MILLIONS, ROWS
from tests.bench.load import Generators
from tests.bench.machine import Others, Work, description, filesystem
from tests.bench.report import notes, shown, table, write_documentation
from tests.bench.results import SECTIONS, Figures, Run, load_runs, save_runs
from tests.bench.testbed import SHORT, Group, Site, Sizes, Workload, members_of
from tests.members import rusd_command

GROUPS = (*workloads.GROUPS, *three_members.GROUPS, *millions.GROUPS, *large.GROUPS)

_ROOT = Path(__file__).parents[2]
_RUNS = _ROOT / "docs" / "benchmarks.json"
_FLAGS = ("--quota-backend-bytes", str(8 << 30))
_BUSY = 0.9
"""The fraction of a core above which a load generator may be the bottleneck."""


def _arguments(given: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.bench", description=__doc__)
    parser.add_argument("--short", action="store_true", help="small sizes, one round: a smoke test")
    parser.add_argument(
        "--only", metavar="ROW,...", help="these rows, or patterns such as 'three-*'; see --list"
    )
    parser.add_argument("--list", action="store_true", help="print the rows and their goals")
    parser.add_argument(
        "--json", type=Path, metavar="FILE", help="write the results of every round"
    )
    parser.add_argument(
        "--store-gb", type=float, metavar="GB", help="size of the large store (default: 10)"
    )
    parser.add_argument("--seconds", type=float, help="duration of each throughput measurement")
    parser.add_argument("--rounds", type=int, help="rounds per row (default: 3)")
    parser.add_argument(
        "--folder", type=Path, help="directory for the members' data (default: temp)"
    )
    parser.add_argument(
        "--subject",
        choices=("rusd", "etcd"),
        default="rusd",
        help="the server to measure in rusd's column",
    )
    one = parser.add_mutually_exclusive_group()
    one.add_argument("--rusd-only", action="store_true")
    one.add_argument("--etcd-only", action="store_true")
    arguments = parser.parse_args(given)
    wanted = arguments.only.split(",") if arguments.only else ["*"]
    is_chosen = arguments.only or arguments.short
    left_out = () if is_chosen else {row.name for row in (*MILLIONS, *LARGE_STORE)}
    if unknown := [each for each in wanted if not fnmatch.filter(BY_NAME, each)]:
        parser.error(f"no such row: {', '.join(unknown)}")
    arguments.names = [
        name
        for name in BY_NAME
        if name not in left_out and any(fnmatch.fnmatch(name, each) for each in wanted)
    ]
    return arguments


def _etcd_command() -> tuple[str, ...]:
    script = _ROOT / "tests" / "fetch-etcd"
    folder = subprocess.check_output([script, "3.7"], text=True).strip()
    return (str(Path(folder) / "etcd"),)


def _subjects(arguments: argparse.Namespace) -> dict[str, tuple[str, ...]]:
    subjects: dict[str, tuple[str, ...]] = {}
    if not arguments.rusd_only:
        subjects["etcd"] = _etcd_command()
    if not arguments.etcd_only:
        subjects["rusd"] = rusd_command() if arguments.subject == "rusd" else _etcd_command()
    return subjects


@contextmanager
def fresh_site(
    group: Group, command: Sequence[str], generators: Generators, sizes: Sizes
) -> Iterator[Site]:
    """Starts new members and loads the group's data. Both are removed on exit."""
    with ExitStack() as stack:
        scratch = stack.enter_context(tempfile.TemporaryDirectory(dir=generators.folder))
        flags = (*_FLAGS, *group.flags)  # the last occurrence of a flag wins
        site = Site(members_of(command, Path(scratch), flags, group.members), generators, sizes)
        stack.callback(site.close)
        if group.tls:
            site.serve_tls()
        site.start()
        begin, others = time.monotonic(), Others(site.pids)
        group.prepare(site)
        site.prepare_seconds = time.monotonic() - begin
        site.prepare_others = others.share(site.pids)
        yield site


def measure_group(
    group: Group,
    subject: str,
    fresh: Callable[[], AbstractContextManager[Site]],
    names: Sequence[str],
    figures: Figures,
) -> None:
    """Runs one round of a group. A failed workload is recorded, and the others continue.

    They continue on the same members, or on new ones if a member has exited.
    """
    left = [work for work in group.workloads if not set(work.rows).isdisjoint(names)]
    while left:
        begun = len(left)
        try:
            with fresh() as site:
                figures.disturb(f"the data load for {group.name} of {subject}", site.prepare_others)
                while left and (len(left) == begun or len(site.running) >= group.members):
                    _measure_workload(left.pop(0), subject, site, figures)
        except Exception as error:  # even a bug in the benchmark must not lose other rows
            rows = [name for work in left for name in work.rows]
            _fail(figures, ", ".join(rows) or f"the teardown of {group.name}", subject, error)
            return


def _measure_workload(work: Workload, subject: str, site: Site, figures: Figures) -> None:
    label = ", ".join(work.rows)
    site.generators.busiest = 0.0
    others = Others(site.pids)
    try:
        member = site.member if len(site.members) == 1 else site.leader()
        spent = Work(member.port, member.pid)
        measured = work.measure(site)
        if member.pid == spent.pid and (times := spent.of_a_call()):
            figures.add_work(work.rows[0], subject, times)
        for name, value in measured.items():
            figures.add(name, subject, value)
            print(f"{name} {subject} {shown(value, BY_NAME[name].unit)}", file=sys.stderr)
    except Exception as error:  # as above
        _fail(figures, label, subject, error)
    if site.generators.busiest > _BUSY:
        figures.generator_bound.add(f"{label} of {subject}")
    figures.disturb(f"{label} of {subject}", others.share(site.pids))


def _fail(figures: Figures, label: str, subject: str, error: BaseException) -> None:
    # The tail of a server's log says why it exited.
    reason = " ".join(str(error).split())[-300:] or type(error).__name__
    text = f"{label} of {subject}: {reason}"
    print(text, file=sys.stderr)
    figures.failures.append(text)


def measure(
    figures: Figures,
    subjects: Mapping[str, Sequence[str]],
    names: Sequence[str],
    sizes: Sizes,
    folder: Path,
) -> None:
    """Runs all rounds of the groups that have a selected row, alternating the servers."""
    generators = Generators(folder)
    for group in GROUPS:
        for _ in range(group.rounds(sizes)):
            for subject, command in subjects.items():
                fresh = partial(fresh_site, group, command, generators, sizes)
                measure_group(group, subject, fresh, names, figures)


def main(given: Sequence[str] | None = None) -> int:
    """Runs the benchmark. Returns 1 if a row could not be measured, otherwise 0."""
    arguments = _arguments(given)
    if arguments.list:
        for row in ROWS:
            print(f"{row.name:20} {row.goal or ''!s:10} {row.work}")
        return 0
    folder = arguments.folder or Path(tempfile.gettempdir())
    sections = _sections(arguments)
    whole = _whole(arguments, sections)
    if whole and filesystem(folder) == "tmpfs":
        raise SystemExit(f"{folder} is in memory, where fsync costs nothing: use --folder")
    if whole and shutil.which("h2load") is None:
        raise SystemExit("h2load is missing: install nghttp2-client")
    begin = time.monotonic()
    subjects = _subjects(arguments)
    machine = description(folder, subjects.get("etcd"))
    sizes = _sizes(arguments)
    runs: dict[str, Run] = {}
    ended = False
    for section, names in sections.items():
        if ended:
            break
        figures = Figures()
        day = datetime.datetime.now(datetime.UTC).date().isoformat()
        conditions = large.description(sizes) if section == "large" else []
        if section == "members":
            conditions.append(("rounds", f"{sizes.rounds}; fewer for the rows that take longest"))
        try:
            with tempfile.TemporaryDirectory(dir=folder) as scratch:
                measure(figures, subjects, names, sizes, Path(scratch))
        except KeyboardInterrupt:
            ended = True
            figures.failures.append("the remaining rows: the run was interrupted")
            if section != "large":  # that section is so slow that partial results are kept
                whole -= {section}
        runs[section] = Run(day, [*machine, *conditions], figures)
        print(table(figures, [BY_NAME[name] for name in names]))
        for note in notes(figures):
            print(note)
        if section in whole:
            kept = load_runs(_RUNS) | {section: runs[section]}
            save_runs(_RUNS, kept)
            write_documentation(_RUNS.parent)
    print(f"{time.monotonic() - begin:.0f} s", file=sys.stderr)
    if arguments.short:
        print("Short run: the sizes are smaller than the row titles state.")
    if arguments.json:
        save_runs(arguments.json, runs)
    return 1 if any(run.figures.failures for run in runs.values()) else 0


def _sections(arguments: argparse.Namespace) -> dict[str, list[str]]:
    """Returns the names of the selected rows, by section of the page."""
    wanted = {
        section: [row.name for row in rows if row.name in arguments.names]
        for section, rows in SECTIONS.items()
    }
    return {section: names for section, names in wanted.items() if names}


def _whole(arguments: argparse.Namespace, sections: Mapping[str, Sequence[str]]) -> set[str]:
    """Returns the sections that are measured completely and under the published conditions."""
    if arguments.short or arguments.seconds or arguments.subject == "etcd":
        return set()
    if arguments.rusd_only or arguments.etcd_only:
        return set()
    return {section for section, names in sections.items() if len(names) == len(SECTIONS[section])}


def _sizes(arguments: argparse.Namespace) -> Sizes:
    sizes = SHORT if arguments.short else Sizes()
    if arguments.seconds:
        sizes = replace(sizes, seconds=arguments.seconds)
    if rounds := arguments.rounds:
        sizes = replace(sizes, rounds=rounds, many_rounds=min(rounds, sizes.many_rounds))
    if arguments.store_gb:
        sizes = replace(sizes, store_gb=arguments.store_gb)
    return sizes


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    sys.exit(main())
