"""Runs fresh seeds and regression seeds of the Raft core simulation. `--seed` adds others."""

import os
import subprocess
import sys
import time

import pytest

from tests.sim.core.cluster import CoreCluster
from tests.sim.core.mutations import SIMULATION
from tests.sim.runner import run_seeds

_SEED_COUNT = 150
"""Enough seeds for every fault to occur, in a few seconds. `make soak` runs many more."""


_REMOVED_LEADER = "the remaining member needed the vote of a leader that had removed itself"
_UNKNOWN_REMOVAL = "a remaining member needed a vote from one that a peer knew to be removed"
_REGRESSION_SEEDS = {
    15: "the checker mistook a vote of a past term for one that was not durable",
    775: "a member that was paused did not wake up",
    1599: _REMOVED_LEADER,
    1704: _REMOVED_LEADER,
    2501: _REMOVED_LEADER,
    1797638355006196: _UNKNOWN_REMOVAL,
    1797831045196713: _UNKNOWN_REMOVAL,
    1795273952000520: "a removed member was added again, and some peers kept rejecting it",
    1795274533001589: "a leader transfer request from before the healing arrived late",
    1795276049783049: "without pre-votes, a removed member disturbed for longer than was allowed",
    100744: "the simulated disk dropped entries that were applied, but not yet written",
    7443: "a delayed configuration change caused a loss of quorum",
    8245: "a candidate's request left when another had been elected, and had replaced its log",
    1798232916629870: "an in-flight snapshot restored the entry that a replaced disk had lost",
    1798296099610533: "a follower kept a shortened election timeout after its leader returned",
    742: "the simulator bootstrapped a second cluster on the empty disk of the only initial member",
}
"""Seeds that once failed because of a bug in the core or the simulator, with the cause."""


@pytest.mark.soak
@pytest.mark.slow
@pytest.mark.timeout(300)
def test_fresh_seeds_violate_no_invariant(
    request: pytest.FixtureRequest, capsys: pytest.CaptureFixture[str]
) -> None:
    for seed in request.config.getoption("--seed") or ():
        CoreCluster(seed).run()
    first = time.time_ns() // 1000
    report = run_seeds(SIMULATION, first, _SEED_COUNT, None, processes=1)
    with capsys.disabled():
        print(f"\nsimulation: seeds from {first}: {report}")
    assert not report.failures, str(report)
    missing = [fault for fault in SIMULATION.required_events if not report.counts[fault]]
    assert not missing, f"never happened in {report.seeds} seeds: {missing}"


@pytest.mark.parametrize("seed", _REGRESSION_SEEDS)
def test_regression_seed_violates_no_invariant(seed: int) -> None:
    CoreCluster(seed).run()


@pytest.mark.soak_except("5")
@pytest.mark.parametrize("seed", [1, 2, 3, 5])
def test_seed_is_deterministic(seed: int) -> None:
    here = CoreCluster(seed).run()
    assert CoreCluster(seed).run() == here
    assert CoreCluster(seed, trace=lambda _: None).run() == here
    for hash_seed in ("1", "2"):
        process = subprocess.run(
            [sys.executable, "-m", "tests.sim.core", "--seed", str(seed)],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
        )
        assert f"{here.steps} steps, digest {here.digest:016x}" in process.stdout


def test_different_seeds_give_different_runs() -> None:
    assert len({CoreCluster(seed).run().digest for seed in range(10)}) == 10
