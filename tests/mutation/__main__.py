"""Mutation testing: checks that the tests notice bugs which are generated from rusd's source."""

import re
import sys
from collections import Counter
from pathlib import Path
from typing import Final

import click

from tests.mutation.guards import find_guards
from tests.mutation.operators import ROOT, Kind, mutants_of
from tests.mutation.runner import find_survivors
from tests.mutation.sample import CORE_PACKAGES, MUTANTS_PER_PACKAGE, CoveringTests, draw_sample
from tests.support.branch_coverage import coverage_by_package

_PAGE: Final = ROOT / "docs/testing.md"
_TABLE: Final = re.compile(r"(?<=<!-- coverage -->).*?(?=<!-- /coverage -->)", re.DOTALL)


@click.group(help=__doc__)
def main() -> None:
    pass


@main.command()
@click.argument("paths", nargs=-1, type=click.Path(exists=True, path_type=Path))
def guards(paths: tuple[Path, ...]) -> None:
    """Fails if a mutant of a safety guard in these files or directories survives."""
    files = {file for path in paths or [Path("rusd")] for file in (path, *path.rglob("*.py"))}
    plan = {
        mutant: guard.stages
        for file in sorted(filter(Path.is_file, files))
        for guard in find_guards(file)
        for mutant in guard.mutants
    }
    survivors = find_survivors(plan)
    print(f"{len(plan) - len(survivors)} of {len(plan)} mutants killed", *survivors, sep="\n")
    sys.exit(bool(survivors) or not plan)


@main.command()
@click.argument("coverage_data", type=click.Path(exists=True, path_type=Path))
@click.option("--seed", type=int, required=True)
@click.option("--record", is_flag=True, help="Write the score and the coverage to docs/testing.md.")
def sample(coverage_data: Path, seed: int, *, record: bool) -> None:
    """Scores a random sample of the core packages' mutants. Run `make coverage` first.

    Survivors do not fail it: someone must judge which of them change behaviour.
    """
    covering = CoveringTests(coverage_data)
    mutants = draw_sample(seed)
    survivors = find_survivors({mutant: covering.stages(mutant) for mutant in mutants})
    killed = Counter(mutant.path.parts[1] for mutant in mutants if mutant not in survivors)
    scores = {f"rusd/{each}": f"{killed[each]} of {MUTANTS_PER_PACKAGE}" for each in CORE_PACKAGES}
    scores["total"] = f"{killed.total()} of {len(mutants)}"
    print(f"Killed: {scores}", *survivors, sep="\n")
    if record:
        rows = ["| package | lines | branches | mutants killed |", "| --- " * 4 + "|"]
        for package, (lines, branches) in coverage_by_package(coverage_data).items():
            rows.append(f"| {package} | {lines} | {branches} | {scores.get(package, '')} |")
        table = "\n".join(rows)
        _PAGE.write_text(_TABLE.sub(f"\n\n{table}\n\n", _PAGE.read_text()))


@main.command()
@click.argument("location")
@click.argument("tests", nargs=-1, required=True)
def line(location: str, tests: tuple[str, ...]) -> None:
    """Runs TESTS with each mutant of one line. LOCATION is FILE:LINE, as in a report."""
    name, _, number = location.rstrip(":").partition(":")
    mutants = mutants_of(Path(name), (ROOT / name).read_text(), [int(number)])
    chosen = (x for x in mutants if x.kind is not Kind.SUBSTITUTION)
    sys.exit(bool(find_survivors({mutant: [tests] for mutant in chosen})))


if __name__ == "__main__":
    main(prog_name="python -m tests.mutation")
