"""Runs a few seeds of the standby simulation, and shows that its checker detects planted bugs."""

import pytest

from tests.sim.runner import find_violation
from tests.sim.standby import SIMULATION

_MAX_SEEDS = 100


@pytest.mark.soak_except("permissions")
@pytest.mark.slow
@pytest.mark.parametrize("scenario", SIMULATION.scenarios)
def test_switchover_keeps_one_primary_and_all_writes(scenario: str) -> None:
    assert find_violation(SIMULATION, scenario, 1) is None


@pytest.mark.soak
@pytest.mark.timeout(400)
@pytest.mark.parametrize("mutation", SIMULATION.mutations)
@pytest.mark.interpreted
def test_standby_simulation_detects_mutation(mutation: str) -> None:
    scenario = SIMULATION.mutations[mutation].scenario
    for seed in range(_MAX_SEEDS):
        if violation := find_violation(SIMULATION, scenario, seed, mutation):
            assert find_violation(SIMULATION, scenario, seed) is None
            print(f"{mutation}: seed {seed}: {violation[:200]}")
            return
    pytest.fail(f"not detected in {_MAX_SEEDS} seeds")
