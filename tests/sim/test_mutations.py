"""Every mutation of a member has a script, and the core simulation detects each of its own.

Only an invariant violation counts, in a run that passes without the mutation.
"""

import pytest

from tests.sim.core import mutations as core_mutations
from tests.sim.runner import find_violation
from tests.sim.scripts import catalog

pytestmark = pytest.mark.quick

_MAX_CORE_SEEDS = 3000


def test_every_member_mutation_has_a_script() -> None:
    assert catalog.SIMULATION.mutations.keys() == catalog.MEMBER_MUTATIONS.keys()


@pytest.mark.parametrize("mutation", core_mutations.MUTATIONS)
@pytest.mark.interpreted
def test_core_mutation_matches_the_source(mutation: str) -> None:
    with core_mutations.SIMULATION.mutated(mutation):
        pass


@pytest.mark.parametrize("mutation", catalog.SIMULATION.mutations)
@pytest.mark.interpreted
def test_member_mutation_matches_the_source(mutation: str) -> None:
    with catalog.SIMULATION.mutated(mutation):
        pass


@pytest.mark.soak
@pytest.mark.timeout(400)
@pytest.mark.parametrize("mutation", core_mutations.MUTATIONS)
@pytest.mark.interpreted
def test_core_simulation_detects_mutation(
    mutation: str,
    monkeypatch: pytest.MonkeyPatch,  # noqa: TID251 - part of the planted bug
) -> None:
    # The simulation's checker must find the bug, even if the core would stop first.
    monkeypatch.setattr("rusd.raft.raw_node.check_invariants", lambda *_: None)
    simulation = core_mutations.SIMULATION
    scenario = core_mutations.MUTATIONS[mutation].scenario
    for seed in range(_MAX_CORE_SEEDS):
        if violation := find_violation(simulation, scenario, seed, mutation):
            assert find_violation(simulation, scenario, seed) is None
            print(f"{mutation}: seed {seed}: {violation[:200]}")
            return
    pytest.fail(f"not detected in {_MAX_CORE_SEEDS} seeds")
