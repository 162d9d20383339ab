"""Chooses the tests for a mutant by coverage."""

import ast
from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from itertools import accumulate, zip_longest
from pathlib import Path
from typing import Final

from coverage import CoverageData

from tests.mutation.line_recorder import costs_file
from tests.mutation.operators import ROOT, Mutant, lines_of

_STAGE_BUDGETS_S: Final = (6, 120)
"""The duration, under coverage.py, of the tests in a mutant's first stage and in its first two.
Without a bound, each survivor on the path of a put would run nearly every test.
"""


class CoveringTests:
    """Knows which tests execute each line, from the data that `make coverage` has recorded."""

    def __init__(self, data_file: Path) -> None:
        self._data = CoverageData(str(data_file))
        self._data.read()
        lines = (line.split(" ", 1) for line in costs_file(data_file).read_text().splitlines())
        self._costs_s = {test: float(seconds) for seconds, test in lines}

    def stages(self, mutant: Mutant, *, is_exhaustive: bool = False) -> list[list[str]]:
        """Returns the tests that reach a mutant, the likeliest to fail first. Unless it
        `is_exhaustive`, a slower machine gets fewer.
        """
        ranked = list(self._rank(mutant))
        spent_s = [0.0, *accumulate(self._costs_s[test] for test in ranked)]
        first, total = (sum(s < budget for s in spent_s) for budget in _STAGE_BUDGETS_S)
        return [ranked[:first], ranked[first:total], ranked[total:] if is_exhaustive else []]

    def _rarities(self, mutant: Mutant) -> dict[str, int]:
        """Returns the tests that reach a mutant. Each has the number of tests that share its
        rarest line of that function: few tests make a guard fire, and many only pass it.
        """
        by_line = self._data.contexts_by_lineno(str(ROOT / mutant.path))
        if mutant.function is None:
            statement = scope = range(1 + max(by_line, default=0))
        else:
            start = max(line for line in _statement_starts(mutant.path) if line <= mutant.line)
            statement = range(start, mutant.line + 1)
            scope = lines_of(mutant.function)
        reaching = {x for line in statement for x in by_line.get(line, ()) if x in self._costs_s}
        rarest_last = sorted((by_line.get(line, []) for line in scope), key=len, reverse=True)
        return {test: len(tests) for tests in rarest_last for test in tests if test in reaching}

    def _rank(self, mutant: Mutant) -> Iterator[str]:
        """Yields the module's own tests, then its packages', then the others. Files take turns."""
        path = mutant.path
        own_files = "/".join(("tests/unit", *path.parts[1:-1], f"test_{path.stem}*.py"))
        rarities = self._rarities(mutant)
        by_file: defaultdict[Path, list[str]] = defaultdict(list)
        for test in sorted(rarities, key=lambda test: (rarities[test], self._costs_s[test], test)):
            by_file[Path(test.partition("::")[0])].append(test)
        tiers = [[by_file.pop(file) for file in list(by_file) if file.match(own_files)]]
        for package in reversed(path.parent.parts):
            tiers.append([by_file.pop(file) for file in list(by_file) if package in file.parts])
        for files in (*tiers, list(by_file.values())):
            yield from (test for row in zip_longest(*files) for test in row if test)


@cache
def _statement_starts(path: Path) -> set[int]:
    nodes = ast.walk(ast.parse((ROOT / path).read_text()))
    return {each.lineno for each in nodes if isinstance(each, ast.stmt)}
