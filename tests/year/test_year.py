"""The cluster survives an operator's year, and the year detects each planted bug."""

import pytest

pytest.importorskip("rusd.extensions.pki")

from tests.sim.runner import find_violation, ignore_killed_coroutines
from tests.year import processes
from tests.year.mutations import MUTATIONS, SIMULATION
from tests.year.simulated import SimulatedYear

_MAX_SEEDS = 30


@pytest.mark.medium
@pytest.mark.soak_except("1", "2")
@pytest.mark.quick
@pytest.mark.parametrize("seed", range(3))
def test_simulated_year_matches_the_model(seed):
    assert find_violation(SIMULATION, None, seed) is None


@pytest.mark.soak
@pytest.mark.quick
def test_simulated_year_replays_from_its_seed():
    with ignore_killed_coroutines():
        assert SimulatedYear(3).run().digest == SimulatedYear(3).run().digest


@pytest.mark.soak
@pytest.mark.quick
@pytest.mark.interpreted
@pytest.mark.timeout(600)
@pytest.mark.parametrize("mutation", MUTATIONS)
def test_simulated_year_detects_mutation(mutation):
    scenario = MUTATIONS[mutation].scenario
    for seed in range(_MAX_SEEDS):
        if violation := find_violation(SIMULATION, scenario, seed, mutation):
            assert find_violation(SIMULATION, scenario, seed) is None
            print(f"{mutation}: seed {seed}: {violation[:200]}")
            return
    pytest.fail(f"not detected in {_MAX_SEEDS} seeds")


@pytest.mark.soak
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_short_year_on_real_processes_matches_the_model(tmp_path):
    processes.play(tmp_path, seed=1)
