"""Unmodified code passes the scenarios and seeds that expose the mutations in `mutations.py`."""

import pytest

from rusd import is_compiled
from tests.sim.mutations import MUTATIONS, SIMULATION
from tests.sim.runner import find_violation
from tests.sim.scenarios import SCENARIOS, SEEDS

pytestmark = pytest.mark.skipif(is_compiled(), reason="runs are identical in the compiled build")


@pytest.mark.parametrize(
    ("scenario", "seed"), [(name, seed) for name, seeds in SEEDS.items() for seed in seeds]
)
def test_scenario_violates_no_invariant(scenario: str, seed: int) -> None:
    violation = find_violation(SIMULATION, scenario, seed)
    replay = f"python -m tests.sim --scenario {scenario} --seed {seed} --trace"
    assert violation is None, f"{violation}\nreplay it: {replay}"


def test_every_mutation_has_a_scenario_with_seeds() -> None:
    assert {mutation.scenario for mutation in MUTATIONS.values()} == set(SCENARIOS)
    assert {name for name, seeds in SEEDS.items() if seeds} == set(SCENARIOS)
