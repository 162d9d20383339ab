"""Finds the safety guards in rusd's source, and their mutants and tests.

A guard is a line below a comment that names the tests that depend on it:

    # Guard: test_unsafe_scaling_is_refused, membership/test_decision.py

Its mutants are the line's removals, so each condition is tested from both sides. A selector, as in
`# Guard (is_outdated -> False):`, chooses the mutants whose description ends with it instead. Use
one if the tests are slow. `# Guard (except ENDING; ENDING):` leaves out removals that change
nothing, or only the cost.
"""

import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Final

from tests.mutation.operators import ROOT, Kind, Mutant, mutants_of

_COMMENT: Final = re.compile(r"\s*# Guard(?: \((?P<selector>.+)\))?: (?P<tests>.+)")


@dataclass(frozen=True, slots=True)
class Guard:
    """A line of rusd that prevents a destructive action or a wrong response."""

    mutants: list[Mutant]
    tests: list[str]
    """Node IDs for pytest."""

    @property
    def stages(self) -> list[list[str]]:
        """The named tests, and then their neighbours in tests/unit, which have the honest user."""
        files = {test.partition("::")[0] for test in self.tests if test.startswith("tests/unit/")}
        return [self.tests, sorted(files - set(self.tests))]


def find_guards(path: Path) -> Iterator[Guard]:
    """Yields the guards of a module, whose path is relative to the repository.

    Raises ValueError if a guard has no mutant, or names a test that does not exist.
    """
    source = (ROOT / path).read_text()
    matches = list(map(_COMMENT.fullmatch, source.splitlines()))
    comments = [
        (each, 1 + matches.index(None, index)) for index, each in enumerate(matches) if each
    ]
    mutants = mutants_of(path, source, [line for _, line in comments]) if comments else []
    for comment, line in comments:
        found = _select([each for each in mutants if each.line == line], comment["selector"])
        if not found:
            raise ValueError(f"{path}:{line}: the guard has no mutant")
        tests = []
        for test in comment["tests"].split(", "):
            name, bracket, parameters = test.partition("[")
            if name not in _tests_by_name():
                raise ValueError(f"{path}:{line}: there is no test {name}")
            tests += [each + bracket + parameters for each in _tests_by_name()[name]]
        yield Guard(found, tests)


def _select(mutants: list[Mutant], selector: str | None) -> list[Mutant]:
    if selector and not selector.startswith("except "):
        return [each for each in mutants if each.change.endswith(selector)]
    excluded = tuple(selector.removeprefix("except ").split("; ")) if selector else ()
    return [x for x in mutants if x.kind is Kind.REMOVAL and not x.change.endswith(excluded)]


@cache
def _tests_by_name() -> dict[str, list[str]]:
    """Returns node IDs by the name of a function, or by the last two parts of a file's path."""
    tests = defaultdict(list)
    for file in sorted(ROOT.glob("tests/**/test_*.py")):
        tests[f"{file.parent.name}/{file.name}"].append(str(file.relative_to(ROOT)))
        for name in re.findall(r"^(?:async )?def (test_\w+)", file.read_text(), re.MULTILINE):
            tests[name].append(f"{file.relative_to(ROOT)}::{name}")
    return dict(tests)
