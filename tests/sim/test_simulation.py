"""Simulated clusters of real members hold their invariants under faults, and runs are
deterministic.
"""

import gc
import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.sim.cluster import SimulatedCluster
from tests.sim.machines import Machine, World
from tests.sim.mutations import SIMULATION
from tests.sim.runner import SeedReport, find_missing_events, run_seeds

_SEED_COUNT = 24
"""Usually enough seeds for every fault to occur. `make soak` runs fresh seeds."""
_MAX_SEED_COUNT = 100

_REQUIRED_EVENTS = (
    "added",
    "compact",
    "gray failure",
    "lasting gray failures",
    "lasting slowness",
    "slow prefetches",
    "WAL reads",
    "isolate",
    "cut one way",
    "drop inbound",
    "stall disk",
    "emptied",
    "has old data",
    "kill",
    "kill all",
    "kill while writing",
    "move leader",
    "pause",
    "removed",
    "snapshots",
    "write fails",
)


@pytest.mark.soak
@pytest.mark.slow
@pytest.mark.timeout(900)
def test_cluster_invariants_hold_under_random_faults(
    request: pytest.FixtureRequest, capsys: pytest.CaptureFixture[str]
) -> None:
    for seed in request.config.getoption("--seed") or ():
        SimulatedCluster(seed).run()
    report = run_seeds(SIMULATION, 0, _SEED_COUNT, None, processes=1)
    while report.seeds < _MAX_SEED_COUNT and not (
        report.failures or all(report.counts[fault] for fault in _REQUIRED_EVENTS)
    ):
        report.add(run_seeds(SIMULATION, report.seeds, 4, None, processes=1))
    with capsys.disabled():
        print(f"\nsimulation: {report}")
    assert not report.failures, str(report)
    missing = [fault for fault in _REQUIRED_EVENTS if not report.counts[fault]]
    assert not missing, f"never happened in {report.seeds} seeds: {missing}"


def test_long_run_reports_a_fault_that_never_took_effect() -> None:
    report = SeedReport(seeds=1000, counts=Counter(SIMULATION.required_events))
    assert not find_missing_events(SIMULATION, report, first=0, processes=1)
    del report.counts["slow reads"]
    assert find_missing_events(SIMULATION, report, first=0, processes=1) == ["slow reads"]


def test_blocked_event_loop_delays_only_its_own_events() -> None:
    world = World(0)
    machine = Machine(world, "m")
    seen = list[tuple[str, float]]()

    def work() -> None:
        machine.spend(3)
        world.call_later(1, lambda: seen.append(("arrives", round(world.now, 3))))

    machine.post(work)
    world.call_later(2, lambda: seen.append(("other", round(world.now, 3))))
    world.run(5)
    machine.close()
    assert seen == [("other", 2.0), ("arrives", 4.0)]


def test_exit_of_a_thread_does_not_wake_the_thread_that_started_it() -> None:
    world = World(0)
    machine = Machine(world, "m")
    woken_at = list[float]()

    def work() -> None:
        machine.spawn(lambda: None)
        machine.block(2)
        woken_at.append(round(world.now, 3))

    machine.spawn(work)
    world.run(5)
    machine.close()
    assert woken_at == [2.0]


def test_garbage_collector_runs_no_cleanup_of_a_closed_machine() -> None:
    world = World(0)
    machine = Machine(world, "m")
    cleanups = list[str]()

    async def work() -> None:
        try:
            await machine.loop.create_future()
        finally:
            cleanups.append("done")

    task = machine.loop.create_task(work())
    world.run(1)
    machine.close()
    del task
    gc.collect()
    assert not cleanups
    world.unwind_killed_tasks()
    assert cleanups == ["done"]


def _run_simulator(*arguments: str, hash_seed: str = "0") -> "subprocess.CompletedProcess[str]":
    return subprocess.run(
        [sys.executable, "-m", "tests.sim", *arguments],
        cwd=Path(__file__).parents[2],  # PYTHONPATH may have another build than this process
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.soak
@pytest.mark.slow
def test_seed_is_deterministic_across_hash_seeds() -> None:
    one, other = (_run_simulator("--seed", "14", hash_seed=each).stdout for each in "12")
    digest = one.partition("digest ")[2].partition(":")[0]
    assert len(digest) == 16
    assert f"digest {digest}" in other


@pytest.mark.soak
@pytest.mark.slow
@pytest.mark.interpreted
def test_failure_report_includes_working_replay_command() -> None:
    mutation = ("--mutation", "lagging-watchers-get-a-batch-twice")
    run = _run_simulator("--seeds", "0..4", "--processes", "1", *mutation)
    assert run.returncode == 1, run.stdout + run.stderr
    command = next(line for line in run.stdout.splitlines() if "replay it" in line).split()[5:]
    again = _run_simulator(*command, *mutation)
    assert again.returncode == 1
    assert "ViolationError" in again.stdout
