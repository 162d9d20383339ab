"""Each script reaches its situation, passes on unmodified code, and exposes its planted bugs.

Only an invariant violation exposes a bug. Any other exception shows a broken script or mutation.
"""

import pytest

from tests.sim.runner import find_violation
from tests.sim.scripts.catalog import SIMULATION
from tests.sim.scripts.cluster import ClusterScripts
from tests.sim.scripts.script import script
from tests.sim.violation import MissedSituationError

_SEEDS = (
    pytest.param(range(1), id="one seed"),
    pytest.param(range(1, 11), id="more seeds", marks=pytest.mark.soak),
)


@pytest.mark.parametrize("seeds", _SEEDS)
@pytest.mark.parametrize("scenario", SIMULATION.scenarios)
def test_script_reaches_its_situation_without_a_violation(scenario: str, seeds: range) -> None:
    for seed in seeds:
        print(f"replay: python -m tests.sim.scripts --scenario {scenario} --seed {seed} --trace")
        assert find_violation(SIMULATION, scenario, seed) is None


@pytest.mark.soak_except(
    "audit-the-wrong-revision-one seed",
    "partitioned-read-replica-keeps-its-leader-one seed",
    "promote-beside-another-fence-one seed",
)
@pytest.mark.parametrize("seeds", _SEEDS)
@pytest.mark.parametrize("mutation", SIMULATION.mutations)
@pytest.mark.interpreted
def test_script_exposes_mutation(mutation: str, seeds: range) -> None:
    for seed in seeds:
        print(f"replay: python -m tests.sim.scripts --mutation {mutation} --seed {seed} --trace")
        assert find_violation(SIMULATION, SIMULATION.mutations[mutation].scenario, seed, mutation)


def test_script_fails_if_its_situation_does_not_occur() -> None:
    @script(members=1)
    def snapshot_without_lag(cluster: ClusterScripts) -> None:
        cluster.wait_for(lambda: cluster.counts["snapshots"], "a snapshot is installed")

    with pytest.raises(MissedSituationError, match="a snapshot is installed"):
        ClusterScripts(0, None, snapshot_without_lag).run()
