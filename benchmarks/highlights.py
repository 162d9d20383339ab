"""Selects the results that the chart and the README show."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from benchmarks.goals import BenchmarkRow
from benchmarks.results import SECTIONS, SectionRun

_SELECTED_ROWS: Final = {
    "Production conditions": (
        *("rtt2-put", "rtt30-get-follower", "rtt30-saturated", "apiserver-config-maps"),
        *("objects-get", "objects-pages", "10m-get"),
    ),
    "Three members on loopback, measured by etcd's own tool": ("tool-put-leader", "tool-range"),
    "Best case: one member, loopback, cached data, 16 streams per connection": (
        "put-64",
        "put-32k",
        "range-64",
    ),
}
DEFICITS_HEADING: Final = "Where etcd is furthest ahead"
_MAX_DEFICITS: Final = 5


@dataclass(frozen=True, slots=True)
class RowComparison:
    """A row with a result from both servers, and the run that measured it."""

    row: BenchmarkRow
    etcd: float
    rusd: float
    run: SectionRun

    @property
    def ratio(self) -> float:
        """Above 1, rusd is faster or smaller."""
        return self.row.ratio(self.etcd, self.rusd)


def comparisons(runs: Mapping[str, SectionRun]) -> dict[str, RowComparison]:
    """Returns the rows that were measured on both servers, by name."""
    return {
        row.name: RowComparison(row, etcd, rusd, run)
        for section, run in runs.items()
        for row in SECTIONS[section]
        if (etcd := run.figures.combined(row, "etcd"))
        and (rusd := run.figures.combined(row, "rusd"))
    }


def etcd_ahead(runs: Mapping[str, SectionRun]) -> list[RowComparison]:
    """Returns every row in which etcd's result is better, the largest difference first."""
    rows = [each for each in comparisons(runs).values() if each.ratio < 1]
    return sorted(rows, key=lambda each: each.ratio)


def highlights(runs: Mapping[str, SectionRun]) -> dict[str, list[RowComparison]]:
    """Returns a fixed selection of rows and then rusd's worst ones, by heading."""
    measured = comparisons(runs)
    groups = {
        heading: [measured[name] for name in names if name in measured]
        for heading, names in _SELECTED_ROWS.items()
    }
    groups[DEFICITS_HEADING] = etcd_ahead(runs)[:_MAX_DEFICITS]
    return {heading: rows for heading, rows in groups.items() if rows}


def highlight_origins(runs: Mapping[str, SectionRun]) -> list[str]:
    """Returns one sentence for each distinct date, commit and machine among the highlights."""
    shown = (each.run for rows in highlights(runs).values() for each in rows)
    cores = ((run, dict(run.machine)["processor"].partition(",")[0]) for run in shown)
    return sorted({f"{run.origin}, on {count} shared with the load." for run, count in cores})
