"""Compares the conformance runs, and formats their counts."""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass

from tests.e2e.kubernetes.conformance.exclusions import exclusion_reason
from tests.e2e.kubernetes.conformance.ginkgo import ConformanceResult
from tests.e2e.kubernetes.report import padded_table


@dataclass(frozen=True, slots=True)
class ConformanceRun:
    """One run of the suite on one store."""

    results: Mapping[str, ConformanceResult]
    elapsed_s: float
    faults: str
    """What was done to the members."""


def attempted_tests(runs: Mapping[str, ConformanceRun]) -> list[str]:
    """Returns the names of the tests that at least one run did not skip."""
    states = ((name, each.state) for run in runs.values() for name, each in run.results.items())
    return sorted({name for name, state in states if state != "skipped"})


def failures(runs: Mapping[str, ConformanceRun]) -> list[tuple[str, str]]:
    """Returns the run and the name of each attempted test that did not pass in that run."""
    names = attempted_tests(runs)
    return [(run, name) for run in runs for name in names if not runs[run].results[name].passed]


def summary(runs: Mapping[str, ConformanceRun]) -> str:
    """Returns Markdown: the passed tests by area, the failures, and the exclusions by reason."""
    names = list(next(iter(runs.values())).results)
    areas = sorted({_area(name) for name in names})
    groups = {area: [name for name in names if _area(name) == area] for area in areas}
    counts = [["area", "tests", "left out", *(f"passed on {run}" for run in runs)]]
    for area, group in (groups | {"all": names}).items():
        excluded = sum(exclusion_reason(name) is not None for name in group)
        passed = (sum(run.results[name].passed for name in group) for run in runs.values())
        counts.append([area, *map(str, (len(group), excluded, *passed))])
    notes = [
        f"* {label}: {run.elapsed_s / 60:.0f} min, {run.faults}.\n" for label, run in runs.items()
    ]
    notes += [f"* **Failed** on {run}: `{name}`\n" for run, name in failures(runs)]
    reasons = Counter(filter(None, map(exclusion_reason, names))).most_common()
    exclusions = [["left out", "because they"], *([str(count), why] for why, count in reasons)]
    return "\n".join((padded_table(counts), "".join(notes), padded_table(exclusions)))


def _area(name: str) -> str:
    """Returns the special interest group that owns a test: `apps` for `[sig-apps] ...`."""
    return name.removeprefix("[sig-").partition("]")[0]
