"""Draws random mutants of the core packages, and chooses their tests by coverage."""

import ast
import random
from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from itertools import accumulate, zip_longest
from pathlib import Path
from typing import Final

from coverage import CoverageData

from tests.mutation.line_recorder import costs_file
from tests.mutation.operators import ROOT, Kind, Mutant, mutants_of

CORE_PACKAGES: Final = ("raft", "mvcc", "statemachine", "auth", "storage", "node")
MUTANTS_PER_PACKAGE: Final = 20
_STAGE_BUDGETS_S: Final = (3, 60)
"""The CPU time, under coverage.py, of the tests in a mutant's first stage and in all its stages.
Without a bound, each survivor on the path of a put would run nearly every test.
"""


def draw_sample(seed: int) -> list[Mutant]:
    """Returns random mutants of each core package. Another commit has others for the same seed."""
    rng = random.Random(seed)
    sample = []
    for package in CORE_PACKAGES:
        mutants = [
            mutant
            for file in sorted((ROOT / "rusd" / package).rglob("*.py"))
            for mutant in mutants_of(file.relative_to(ROOT), file.read_text())
            if mutant.kind is not Kind.SUBSTITUTION
        ]
        sample += rng.sample(mutants, MUTANTS_PER_PACKAGE)
    return sample


class CoveringTests:
    """Knows which tests execute each line, from the data that `make coverage` has recorded."""

    def __init__(self, data_file: Path) -> None:
        self._data = CoverageData(str(data_file))
        self._data.read()
        lines = (line.split(" ", 1) for line in costs_file(data_file).read_text().splitlines())
        self._costs_s = {test: float(seconds) for seconds, test in lines}

    def stages(self, mutant: Mutant) -> list[list[str]]:
        """Returns the tests that reach a mutant, the likeliest to fail first."""
        ranked = list(self._rank(mutant.path, self._tests_of(mutant)))
        spent_s = [0.0, *accumulate(self._costs_s[test] for test in ranked)]
        first, total = (sum(s < budget for s in spent_s) for budget in _STAGE_BUDGETS_S)
        return [ranked[:first], sorted(ranked[first:total])]

    def _tests_of(self, mutant: Mutant) -> set[str]:
        by_line = self._data.contexts_by_lineno(str(ROOT / mutant.path))
        start = _statement_start(mutant)
        contexts = {
            each for line in range(start, mutant.line + 1) for each in by_line.get(line, ())
        }
        if "" in contexts and start not in _function_lines(mutant.path):  # it runs at import
            contexts = {each for tests in by_line.values() for each in tests}
        return contexts & self._costs_s.keys()

    def _rank(self, path: Path, tests: set[str]) -> Iterator[str]:
        """Yields the module's own tests, then its package's, then the others. Files take turns."""
        own_file = Path("tests/unit", *path.parts[1:-1], f"test_{path.name}")
        own_package = Path("tests/unit", path.parts[1])
        by_file: defaultdict[Path, list[str]] = defaultdict(list)
        for test in sorted(tests, key=lambda test: (self._costs_s[test], test)):
            by_file[Path(test.partition("::")[0])].append(test)
        yield from by_file.pop(own_file, ())
        near = [by_file.pop(file) for file in list(by_file) if file.is_relative_to(own_package)]
        for files in (near, list(by_file.values())):
            yield from (test for row in zip_longest(*files) for test in row if test)


@cache
def _nodes(path: Path) -> list[ast.AST]:
    return list(ast.walk(ast.parse((ROOT / path).read_text())))


def _statement_start(mutant: Mutant) -> int:
    statements = (each for each in _nodes(mutant.path) if isinstance(each, ast.stmt))
    return max(each.lineno for each in statements if each.lineno <= mutant.line)


def _function_lines(path: Path) -> set[int]:
    functions = (x for x in _nodes(path) if isinstance(x, ast.FunctionDef | ast.AsyncFunctionDef))
    return {line for x in functions for line in range(x.lineno, (x.end_lineno or 0) + 1)}
