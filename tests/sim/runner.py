"""The command line of all simulations. It runs one seed, or many seeds in a process pool."""

import argparse
import gc
import inspect
import multiprocessing
import os
import subprocess
import sys
import textwrap
import time
import traceback
import warnings
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from multiprocessing.pool import AsyncResult
from pathlib import Path
from typing import Any, NamedTuple

from rusd import is_compiled
from tests.sim.violation import ViolationError
from tests.support.long_checks import WHOLE_RUN_SIZES

FEATURE_PREFIX = "features | "
"""Starts the name under which a run counts each feature that its seed has enabled."""
_SEEDS_PER_BATCH = 8
_ENOUGH_SEEDS = 600
"""So many random schedules contain even the rarest required event."""


class FunctionMutation(NamedTuple):
    """A bug to plant in rusd: replaces `before`, which occurs once in `function`, with `after`."""

    function: Callable[..., Any]
    before: str
    after: str
    scenario: str | None = None
    """The scenario that exposes the bug; None if random schedules do."""


class Simulation(NamedTuple):
    """Describes one simulation: its entry point, mutations and scenarios."""

    module: str
    """The module that `python -m` runs for this simulation."""
    create_run: Callable[..., Any]
    """Creates a run from a seed, a trace callback and schedule overrides."""
    mutations: Mapping[str, FunctionMutation]
    """The planted bugs that the simulation must detect, by name."""
    scenarios: Mapping[str, Mapping[str, Any]]
    """Schedule overrides by scenario name. The other fields are drawn from the seed."""
    required_events: tuple[str, ...] = ()
    """The counts that show that each kind of fault has taken effect."""

    def schedule_overrides(self, scenario: str | None) -> Mapping[str, Any]:
        """Returns a scenario's schedule overrides, which are empty if `scenario` is None."""
        return {} if scenario is None else self.scenarios[scenario]

    @contextmanager
    def mutated(self, name: str | None) -> Iterator[None]:
        """Applies the named mutation within the block. With None, rusd runs unmodified."""
        if name is None:
            yield
            return
        if is_compiled():
            raise TypeError("a compiled function is read-only")
        function, before, after, _ = self.mutations[name]
        source = textwrap.dedent(inspect.getsource(function))
        assert source.count(before) == 1, f"{function.__qualname__} must contain once: {before}"
        changed: dict[str, Any] = dict(_underlying_function(function).__globals__)
        exec("from __future__ import annotations\n" + source.replace(before, after), changed)
        original: Any = _underlying_function(function)
        code = original.__code__
        original.__code__ = _underlying_function(changed[function.__name__]).__code__
        try:
            yield
        finally:
            original.__code__ = code


def _underlying_function(function: Any) -> Any:
    """Returns the function that underlies a bound or class method, or else the function itself."""
    return getattr(function, "__func__", function)


def find_violation(
    simulation: Simulation, scenario: str | None, seed: int, mutation: str | None = None
) -> str | None:
    """Runs one seed, and returns the invariant violation, if any. Other exceptions propagate."""
    with simulation.mutated(mutation), ignore_killed_coroutines():
        try:
            simulation.create_run(seed, **simulation.schedule_overrides(scenario)).run()
        except ViolationError as error:
            return str(error)
    return None


@contextmanager
def ignore_killed_coroutines() -> Iterator[None]:
    """Collects the coroutines that killed processes leave behind, without warnings about them."""
    hook = sys.unraisablehook
    sys.unraisablehook = _report_unraisable
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "coroutine .* was never awaited")
        try:
            yield
        finally:
            ViolationError.first = None  # its traceback refers to the cluster
            gc.collect()
            gc.collect()  # what the finalizers of the first pass have released
            sys.unraisablehook = hook


@dataclass(frozen=True, slots=True)
class RunResult:
    """The result of one run: its number of steps, its event counts and the digest of its trace."""

    seed: int
    steps: int
    counts: Counter[str]
    digest: int


@dataclass
class SeedReport:
    """The combined outcome of several seeds. `failures` maps each failed seed to its error."""

    seeds: int = 0
    steps: int = 0
    seconds: float = 0.0
    cpu_seconds: float = 0.0
    """The CPU time of all runs."""
    slowest: tuple[float, int] = (0.0, 0)
    """The CPU seconds and the seed of the slowest run."""
    counts: Counter[str] = field(default_factory=Counter)
    failures: dict[int, str] = field(default_factory=dict)
    command: str = ""
    """The command that replays a seed when `--seed` is appended."""

    def add(self, part: "SeedReport") -> None:
        self.seeds += part.seeds
        self.steps += part.steps
        self.cpu_seconds += part.cpu_seconds
        self.counts += part.counts
        self.slowest = max(self.slowest, part.slowest)
        self.failures |= part.failures

    def __str__(self) -> str:
        lines = [
            f"{self.seeds} seeds, {self.steps / 1e6:.2f} million steps, {self.seconds:.0f} s, "
            f"{self.cpu_seconds:.0f} s of CPU time; the slowest took {self.slowest[0]:.1f} s: "
            f"{self.slowest[1]}",
            _format_counts(self.counts),
        ]
        for seed, text in sorted(self.failures.items()):
            lines.append(f"FAILED seed {seed}: {text}")
            lines.append(f"  replay it: {self.command} --seed {seed} --trace")
        return "\n".join(lines)


def _format_counts(counts: Counter[str]) -> str:
    """Formats counts as one line, and those named `<row> | <column>` as one more line per row."""
    rows: dict[str, list[str]] = {"": []}
    for what, count in sorted((+counts).items()):
        row, _, column = what.rpartition(" | ")
        rows.setdefault(row and f"  {row}: ", []).append(f"{column} {count}")
    return "\n".join(row + ", ".join(columns) for row, columns in rows.items())


def _describe_failure(error: Exception, counts: Counter[str]) -> str:
    """Returns a run's error, after the features that it had enabled."""
    features = ", ".join(
        name.removeprefix(FEATURE_PREFIX) for name in counts if name.startswith(FEATURE_PREFIX)
    )
    return f"{features and f'[{features}] '}{type(error).__name__}: {error}"


def run_seeds(
    simulation: Simulation,
    first: int,
    count: int | None,
    seconds: float | None,
    processes: int,
    mutation: str | None = None,
    max_failures: int = 1,
    scenario: str | None = None,
) -> SeedReport:
    """Runs seeds from `first` until `count` are done, `seconds` have passed or `max_failures`
    failed.
    """
    started = time.monotonic()
    report = SeedReport(command=f"python -m {simulation.module}")
    if is_compiled():
        report.command += " --compiled"
    if scenario is not None:
        report.command += f" --scenario {scenario}"
    end = None if count is None else first + count

    def batches() -> Iterator[tuple[Simulation, int, int, str | None, str | None]]:
        seed = first
        while len(report.failures) < max_failures and (end is None or seed < end):
            if seconds is not None and time.monotonic() - started > seconds:
                return
            stop = seed + _SEEDS_PER_BATCH if end is None else min(seed + _SEEDS_PER_BATCH, end)
            yield simulation, seed, stop, mutation, scenario
            seed = stop

    def add(part: SeedReport) -> None:
        if (report.seeds + part.seeds) // 100 > report.seeds // 100:
            print(f"{report.seeds + part.seeds} seeds", file=sys.stderr, flush=True)
        report.add(part)
        for seed, text in part.failures.items():
            print(f"seed {seed}: {text}", file=sys.stderr, flush=True)

    context = multiprocessing.get_context("spawn")
    # Some dead greenlets are never freed, and keep the files of their whole run open.
    with context.Pool(processes, maxtasksperchild=4) as pool:
        waiting: deque[AsyncResult[SeedReport]] = deque()
        for batch in batches():
            waiting.append(pool.apply_async(_run_batch, batch))
            while len(waiting) > processes:
                add(waiting.popleft().get())
        for each in waiting:
            add(each.get())
    report.seconds = time.monotonic() - started
    return report


def find_missing_events(
    simulation: Simulation, report: SeedReport, first: int, processes: int
) -> list[str]:
    """Returns the required events that never occurred in the seeds from `first`, unless a seed
    failed. While that could be chance, it adds further seeds to `report`.
    """
    while not report.failures:
        missing = sorted({each for each in simulation.required_events if not report.counts[each]})
        if not missing or report.seeds >= _ENOUGH_SEEDS:
            return missing
        count = processes * _SEEDS_PER_BATCH
        report.add(run_seeds(simulation, first + report.seeds, count, None, processes))
    return []


def _run_batch(
    simulation: Simulation, first: int, stop: int, mutation: str | None, scenario: str | None
) -> SeedReport:
    report = SeedReport()
    multiprocessing.current_process().daemon = False  # or a restore could not fork
    # A killed process leaves coroutines to the garbage collector.
    warnings.filterwarnings("ignore", "coroutine .* was never awaited")
    sys.unraisablehook = _report_unraisable
    with simulation.mutated(mutation):
        for seed in range(first, stop):
            started = time.process_time()
            cluster = simulation.create_run(seed, **simulation.schedule_overrides(scenario))
            try:
                cluster.run()
            except Exception as error:
                report.failures[seed] = _describe_failure(error, cluster.counts)[:2000]
            cpu_seconds = time.process_time() - started
            part = SeedReport(
                1, cluster.steps, 0.0, cpu_seconds, (cpu_seconds, seed), cluster.counts
            )
            report.add(part)
    gc.collect()
    return report


def _report_unraisable(error: "sys.UnraisableHookArgs") -> None:
    if not isinstance(error.exc_value, RuntimeError):  # cleanup that needs a dead event loop
        sys.__unraisablehook__(error)


def main(simulation: Simulation) -> int:
    """Runs a simulation's command line. Returns the exit code: 1 if a seed failed, or if a kind
    of fault never took effect in a long run.
    """
    parser = argparse.ArgumentParser(
        prog=f"python -m {simulation.module}", description="Runs simulation seeds."
    )
    parser.add_argument("--seed", type=int, help="run only this seed")
    parser.add_argument("--seeds", help="run the seeds N..M, excluding M")
    parser.add_argument("--minutes", type=float, help="run fresh seeds for this many minutes")
    parser.add_argument("--processes", type=int, default=2)
    parser.add_argument("--mutation", choices=sorted(simulation.mutations), help="plant this bug")
    parser.add_argument(
        "--scenario",
        choices=sorted(simulation.scenarios),
        help="use this fault schedule (default: that of the mutation, or a random one)",
    )
    parser.add_argument("--failures", type=int, default=1, help="stop after this many failed seeds")
    parser.add_argument("--trace", action="store_true", help="with --seed: print every event")
    parser.add_argument(
        "--compiled",
        action="store_true",
        help="use the compiled build, which is twice as fast",
    )
    options = parser.parse_args()
    if options.compiled and not is_compiled():
        _exec_compiled(simulation)
    mutation = options.mutation
    scenario = options.scenario
    if scenario is None and mutation is not None:
        scenario = simulation.mutations[mutation].scenario
    if options.seed is not None:
        with ignore_killed_coroutines():
            return _run_one(simulation, options.seed, options.trace, mutation, scenario)
    first = int(time.time()) * 1_000_000
    count = None
    if options.seeds:
        low, high = map(int, options.seeds.split(".."))
        first = low
        count = high - low
    elif options.minutes is None:
        parser.error("one of --seed, --seeds, --minutes is required")
    seconds = None if options.minutes is None else options.minutes * 60
    print(f"seeds from {first}", flush=True)
    report = run_seeds(
        simulation, first, count, seconds, options.processes, mutation, options.failures, scenario
    )
    missing = []
    if scenario is None and (options.minutes or 0) >= WHOLE_RUN_SIZES["MINUTES"]:
        missing = find_missing_events(simulation, report, first, options.processes)
    print(report)
    if missing:
        print(f"FAILED: these faults never took effect: {', '.join(missing)}")
    return 1 if report.failures or missing or not report.steps else 0


def _exec_compiled(simulation: Simulation) -> None:
    """Builds the compiled form of rusd, and re-executes this command with it."""
    checkout = Path.cwd()
    directory = Path(sys.prefix, "simulated")
    subprocess.run([sys.executable, "-m", "tests.support.native", str(directory)], check=True)
    os.chdir(directory)  # the first entry of sys.path
    environment = {**os.environ, "PYTHONPATH": str(checkout)}
    command = [sys.executable, "-m", simulation.module, *sys.argv[1:]]
    os.execve(sys.executable, command, environment)


def _run_one(
    simulation: Simulation, seed: int, trace: bool, mutation: str | None, scenario: str | None
) -> int:
    tail: deque[str] = deque(maxlen=60)
    overrides = simulation.schedule_overrides(scenario)
    with simulation.mutated(mutation):
        cluster = simulation.create_run(seed, print if trace else tail.append, **overrides)
        try:
            result: RunResult = cluster.run()
        except Exception as error:
            print(*tail, sep="\n")
            if not isinstance(error, ViolationError):
                traceback.print_exception(error, file=sys.stdout)
            print(f"seed {seed}: {_describe_failure(error, cluster.counts)}")
            return 1
    counts_text = _format_counts(result.counts)
    print(f"seed {seed}: {result.steps} steps, digest {result.digest:016x}: {counts_text}")
    return 0
