"""Draws random mutants."""

import random
from typing import Final

from tests.mutation.operators import ROOT, Mutant, mutants_of

CORE_PACKAGES: Final = ("raft", "mvcc", "statemachine", "auth", "storage", "node")


def draw_sample(package: str, count: int, rng: random.Random) -> list[Mutant]:
    """Returns up to `count` mutants of a directory in rusd/. Another commit gives others."""
    mutants = [
        mutant
        for file in sorted((ROOT / "rusd" / package).rglob("*.py"))
        for mutant in mutants_of(file.relative_to(ROOT), file.read_text())
    ]
    return rng.sample(mutants, min(count, len(mutants)))
