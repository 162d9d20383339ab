"""Runs a few seeds of the archive simulation, and shows that its checker detects planted bugs."""

import pytest

from tests.sim.restores import SIMULATION
from tests.sim.runner import find_violation


@pytest.mark.soak_except("clocks")
@pytest.mark.slow
@pytest.mark.parametrize("scenario", SIMULATION.scenarios)
def test_restores_are_exact_or_fail(scenario: str) -> None:
    assert find_violation(SIMULATION, scenario, 1) is None


@pytest.mark.soak
@pytest.mark.parametrize("mutation", SIMULATION.mutations)
@pytest.mark.interpreted
def test_archive_simulation_detects_mutation(mutation: str) -> None:
    scenario = SIMULATION.mutations[mutation].scenario
    assert any(find_violation(SIMULATION, scenario, seed, mutation) for seed in range(40))
