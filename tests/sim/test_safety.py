"""A sample of the disk matrix and of random disasters. `make matrix` and `make soak` run more."""

from itertools import product

import pytest

from tests.sim import disasters, matrix
from tests.sim.matrix import CASES, CASES_PER_MODE, EXHAUSTIVE_CASE_COUNT, DiskState, MatrixCase
from tests.sim.runner import find_violation
from tests.sim.testbed import Security

_SAMPLE = (
    "m1 intact, m2 intact, m3 foreign",
    "m1 foreign, m2 intact, m3 lagging",
    "m1 restored, m2 intact, m3 intact",
    "m1 corrupt, m2 intact, m3 intact",
    "m1 old, m2 intact, m3 intact",
    "m1 empty, m2 empty, m3 intact",
    "m1 old, m2 old, m3 intact",
    "m1 old, m2 old, m3 corrupt",
    "m1 corrupt, m2 corrupt, m3 intact",
    "m1 corrupt, m2 old, m3 empty",
    "m1 foreign, m2 foreign, m3 intact",
    "m1 restored, m2 restored, m3 intact",
    "grown m1 empty, m2 intact, m3 intact",
    "grown m1 empty, m2 lagging, m3 empty",  # m3 must not get the same ID in both histories
    "grown m1 empty, m2 intact, m3 restored",
    "grown m2 intact, m1 empty, m3 intact",
    "grown m2 intact, m3 foreign, m1 empty",
)


_PROTECTED_SAMPLE = (
    "m1 intact, m2 foreign, m3 foreign",  # m3 rejoins while a probe of m2 is slow
    "m1 foreign, m2 foreign, m3 intact",
    "m1 corrupt, m2 old, m3 empty",
    "grown m1 empty, m2 intact, m3 intact",
)


@pytest.mark.soak_except(
    "open-m1 restored, m2 intact, m3 intact",
    "open-m1 corrupt, m2 old, m3 empty",
    "open-m1 foreign, m2 foreign, m3 intact",
    "open-grown m1 empty, m2 intact, m3 intact",
    "open-grown m1 empty, m2 intact, m3 restored",
)
@pytest.mark.parametrize(
    ("security", "text"),
    [
        *product([Security.OPEN], _SAMPLE),
        *product([Security.PASSWORD, Security.CERTIFICATES], _PROTECTED_SAMPLE),
    ],
)
def test_disk_matrix_holds_the_safety_invariants(security: Security, text: str) -> None:
    pairs = [each.split() for each in text.removeprefix("grown ").split(", ")]
    case = MatrixCase(
        text.startswith("grown"), tuple((name, DiskState(disk)) for name, disk in pairs)
    )
    seed = CASES.index(case) + list(Security).index(security) * CASES_PER_MODE
    print(f"replay: python -m tests.sim.matrix --seed {seed} --trace")
    assert find_violation(matrix.SIMULATION, None, seed) is None


def test_disk_matrix_has_every_combination_and_order() -> None:
    assert len(set(CASES)) == EXHAUSTIVE_CASE_COUNT == 4 * 7**3


@pytest.mark.soak_except("2", "5")
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_random_disasters_hold_the_safety_invariants(seed: int) -> None:
    print(f"replay: python -m tests.sim.disasters --seed {seed} --trace")
    assert find_violation(disasters.SIMULATION, None, seed) is None
