"""Has TLC check recorded traces against Trace.tla, and explains each rejection."""

import re
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from rusd.raft.confchange import ConfChange, ConfChangeKind
from rusd.raft.message import EntryKind
from tests.spec.models import SPECIFICATION
from tests.spec.recorder import Log, Record, Trace
from tests.spec.tlc import run_tlc

TRACE_SPECIFICATION: Final = SPECIFICATION.with_name("Trace.tla")
_KINDS: Final[dict[int, str]] = {
    EntryKind.NORMAL: "write",
    EntryKind.CONF_CHANGE: "change",
    EntryKind.EPOCH: "epoch",
}


class CheckFailedError(Exception):
    """A check of traces did not have the expected result."""


class _TraceEncoder:
    """Writes a trace in TLA+, because the pinned TLC cannot read JSON."""

    def __init__(self, trace: Trace, name: str) -> None:
        self._trace = trace
        self._name = name
        self._log_names: dict[Log, str] = {(): "<<>>"}
        self._voters: dict[Log, set[int]] = {(): set(range(1, trace.initial_voters + 1))}
        self._definitions: list[str] = []

    def definitions(self) -> str:
        """Returns the definitions of the trace's logs, and of the trace."""
        steps = ",\n".join(
            self._encode({name: getattr(step, name) for name in step.__slots__})
            for step in self._trace.steps
        )
        return "\n".join([*self._definitions, f"{self._name} == <<{steps}>>"])

    def _encode(self, value: object) -> str:
        match value:
            case dict():
                fields = [f"{name} |-> {self._encode(each)}" for name, each in value.items()]
                return f"[{', '.join(fields)}]" if fields else "<<>>"
            case list() | set():
                return f"{{{', '.join(map(self._encode, value))}}}"
            case tuple():
                return self._log_names.get(value) or self._define_log(value)
            case str():
                return f'"{value}"'
        return str(value)

    def _define_log(self, log: Log) -> str:
        prefix = self._encode(log[:-1])
        voters = self._voters[log[:-1]]
        term, kind, data = log[-1]
        if kind == EntryKind.CONF_CHANGE and log not in self._trace.rejected_changes:
            change = ConfChange.decode(data)
            if change.kind is ConfChangeKind.ADD_VOTER:
                voters = voters | {self._trace.number(change.member)}
            elif change.kind is not None:
                voters = voters - {self._trace.number(change.member)}
        self._voters[log] = voters
        name = self._log_names[log] = f"{self._name}Log{len(self._log_names)}"
        entry = self._encode({"term": term, "kind": _KINDS[kind], "voters": voters})
        self._definitions.append(f"{name} == Append({prefix}, {entry})")
        return name


def _configuration(traces: Sequence[Trace]) -> str:
    """Returns constants that do not restrict these traces."""
    (voters,) = {trace.initial_voters for trace in traces}
    members = set(range(1, max(len(trace.members) for trace in traces) + 1))
    terms = max(step.seen.get("term", 0) for trace in traces for step in trace.steps) + 1
    entries = max(len(trace.steps) for trace in traces)
    return f"""CONSTANTS
    Members = {members} Slow = {members} Readers = {members}
    InitialVoters = {set(range(1, voters + 1))}
    MaxTerm = {terms} MaxIndex = {entries} MaxWrites = {entries} MaxChanges = {entries}
    MaxSubmitted = {entries} Detailed = TRUE None = None
INIT TraceInit
NEXT TraceNext
CONSTRAINT Agrees
VIEW TraceView
"""


def find_rejections(jar: Path, traces: Sequence[Trace]) -> list[str]:
    """Returns a description of each rejected trace.

    Raises CheckFailedError if there is nothing to validate, or TLC reaches no verdict.
    """
    if not traces or not all(trace.steps for trace in traces):
        raise CheckFailedError("nothing was recorded")
    groups = defaultdict(list)  # `InitialVoters` is a constant, so each size needs its own run
    for trace in traces:
        groups[trace.initial_voters].append(trace)
    return [rejection for group in groups.values() for rejection in _validate(jar, group)]


def _validate(jar: Path, traces: Sequence[Trace]) -> list[str]:
    named = {f"Trace{number}": trace for number, trace in enumerate(traces, 1)}
    recorded = [
        "---- MODULE Recorded ----\nEXTENDS Raft",
        *(_TraceEncoder(trace, name).definitions() for name, trace in named.items()),
        f"Traces == <<{', '.join(named)}>>\n====",
    ]
    modules = {path.stem: path.read_text() for path in (TRACE_SPECIFICATION, SPECIFICATION)}
    modules["Recorded"] = "\n".join(recorded)
    # In runs this short, Java's optimizing compiler costs more than it gains: 28 s against 17 s.
    output = run_tlc(jar, modules, _configuration(traces), "-XX:TieredStopAtLevel=1")
    if "Model checking completed. No error has been found" not in output:
        raise CheckFailedError(f"TLC failed: {output[max(0, output.find('Error')) :][:3000]}")
    objections = defaultdict(list)
    for number, position, text in re.findall(r'^"<<(\d+), (\d+), \{(.*)\}>>"$', output, re.M):
        objections[int(number), int(position)].append(text.replace("\\", ""))
    rejections = []
    for number, trace in enumerate(traces, 1):
        for position in range(1, len(trace.steps) + 1):
            if "" not in objections[number, position]:
                rejections.append(_explain(trace, position, objections[number, position]))
                break
    return rejections


def _explain(trace: Trace, position: int, objections: list[str]) -> str:
    """Describes a rejected step. `objections` has a text for each state that its action allows."""
    *earlier, step = trace.steps[:position]
    before: Record = {}
    for each in earlier:
        if each.member == step.member:
            before |= each.seen
    if objections:
        closest = min(objections, key=lambda text: text.count('<<"'))
        reason = "disagrees on " + ", ".join(re.findall(r'<<"(\w+)"', closest))
    else:
        closest = "no next state"
        changed = [name for name, value in step.seen.items() if before.get(name) != value]
        reason = f"is not enabled, but changes {', '.join(changed) or 'no recorded field'}"
    return (
        f"seed {trace.seed}, step {position}: {step.action} of member {step.member} {reason}\n"
        f"  code, before:  {before}\n  code, after:   {step.seen}\n  specification: {closest}"
    )
