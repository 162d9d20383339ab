"""Benchmark results, and their storage in docs/benchmarks.json."""

import json
from collections.abc import Mapping, Set
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from benchmarks.goals import (
    ETCD_TOOL,
    FLEET,
    ONE_MEMBER,
    PRODUCTION,
    READ_REPLICAS,
    SIZING,
    STANDBY,
    THREE_MEMBERS,
    BenchmarkRow,
)

SECTIONS: Mapping[str, tuple[BenchmarkRow, ...]] = {
    "production": PRODUCTION,
    "tool": ETCD_TOOL,
    "fleet": FLEET,
    "members": (*ONE_MEMBER, *THREE_MEMBERS),
    "replicas": READ_REPLICAS,
    "standby": STANDBY,
    "sizing": SIZING,
}
"""The rows of each page section. A section is measured as a whole, with its own date and
machine.
"""


@dataclass
class BenchmarkResults:
    """The results of each round, by row and server, and the measurements that failed.

    The field names are keys in docs/benchmarks.json.
    """

    rounds: dict[str, dict[str, list[float]]] = field(default_factory=dict)
    failures: list[str] = field(default_factory=list)
    generator_bound: set[str] = field(default_factory=set)
    """Rows and servers for which a load generator saturated its core."""
    others: dict[str, float] = field(default_factory=dict)
    """The peak CPU share of unrelated processes, by row and server."""

    work: dict[str, dict[str, list[list[float]]]] = field(default_factory=dict)
    """CPU microseconds per request in each round: of all threads, and of the main thread."""
    versions: dict[str, str] = field(default_factory=dict)
    """The versions of the other programs that the workloads ran."""

    def discard(self, names: Set[str]) -> None:
        """Removes the results of the named rows, and the notes that concern only them."""

        def is_kept(note: str) -> bool:
            return not set(note.partition(" of ")[0].split(", ")) <= names

        for name in names:
            self.rounds.pop(name, None)
            self.work.pop(name, None)
        self.failures = list(filter(is_kept, self.failures))
        self.generator_bound = set(filter(is_kept, self.generator_bound))
        self.others = {label: share for label, share in self.others.items() if is_kept(label)}

    def add(self, name: str, subject: str, value: float) -> None:
        self.rounds.setdefault(name, {}).setdefault(subject, []).append(value)

    def add_cpu_time(self, name: str, subject: str, times: tuple[float, float]) -> None:
        self.work.setdefault(name, {}).setdefault(subject, []).append(list(times))

    def cpu_per_request(self, row: BenchmarkRow, subject: str) -> tuple[float, float] | None:
        """Returns the minimum CPU µs per request over all rounds; interference can only
        raise it.
        """
        rounds = self.work.get(row.name, {}).get(subject)
        return (
            (min(each[0] for each in rounds), min(each[1] for each in rounds)) if rounds else None
        )

    def record_interference(self, label: str, share: float) -> None:
        """Records the CPU share that unrelated processes used during one round."""
        self.others[label] = max(share, self.others.get(label, 0.0))

    def combined(self, row: BenchmarkRow, subject: str) -> float | None:
        """Returns the row's result combined over all rounds, or None if it was not measured."""
        values = self.rounds.get(row.name, {}).get(subject)
        return row.combine(values) if values else None


@dataclass(frozen=True, slots=True)
class SectionRun:
    """One run of a section: its date, the machine description, and its results."""

    day: str
    machine: list[tuple[str, str]]
    figures: BenchmarkResults
    updates: list[str] = field(default_factory=list)
    """One sentence for each later run that replaced some rows."""

    @property
    def origin(self) -> str:
        """Says when the run was made, at which commit, and against which etcd."""
        machine = dict(self.machine)
        against = f" against etcd {machine['etcd']}" if "etcd" in machine else ""
        commit = f"commit {machine['commit']}" if "commit" in machine else "an earlier commit"
        return f"Measured{against} on {self.day} at {commit}"

    @classmethod
    def from_json(cls, document: dict[str, Any]) -> "SectionRun":
        """Parses a run that `save_runs` wrote."""
        results = BenchmarkResults(**document["figures"])
        results.generator_bound = set(results.generator_bound)
        return cls(document["day"], list(document["machine"].items()), results, document["updates"])


def load_runs(file: Path) -> dict[str, SectionRun]:
    """Reads the latest run of each section. Returns an empty dict if the file is missing."""
    if not file.exists():
        return {}
    return {name: SectionRun.from_json(run) for name, run in json.loads(file.read_text()).items()}


def save_runs(file: Path, runs: Mapping[str, SectionRun]) -> None:
    """Writes the latest run of each section as JSON."""
    document = {name: asdict(run) | {"machine": dict(run.machine)} for name, run in runs.items()}
    file.write_text(
        json.dumps(document, indent=1, default=sorted) + "\n"
    )  # sets are written as sorted lists
