"""Each random scenario has the events that it is meant to cause, and violates no invariant."""

import pytest

from tests.sim.cluster import SimulatedCluster
from tests.sim.mutations import MUTATIONS
from tests.sim.runner import ignore_killed_coroutines
from tests.sim.scenarios import REQUIRED_EVENTS, SCENARIOS

_MAX_SEEDS = 10


@pytest.mark.soak_except(
    "power-loss-during-fsync",
    "member-replaced-during-upgrade",
    "space-quota-exceeded",
    "all-features",
)
@pytest.mark.slow
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_scenario_violates_no_invariant(scenario: str) -> None:
    for seed in range(_MAX_SEEDS):
        print(f"replay: python -m tests.sim --scenario {scenario} --seed {seed} --trace")
        with ignore_killed_coroutines():
            counts = SimulatedCluster(seed, **SCENARIOS[scenario]).run().counts
        if all(counts[event] for event in REQUIRED_EVENTS[scenario]):
            return
    pytest.fail(f"none of {_MAX_SEEDS} runs has all of {REQUIRED_EVENTS[scenario]}")


def test_every_mutation_has_a_scenario_with_required_events() -> None:
    assert {mutation.scenario for mutation in MUTATIONS.values()} == set(SCENARIOS)
    assert {name for name, events in REQUIRED_EVENTS.items() if events} == set(SCENARIOS)
