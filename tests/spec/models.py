"""The bounds on which TLC checks Raft.tla, and the guards whose removal it must detect on them."""

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final

SPECIFICATION: Final = Path(__file__).with_name("Raft.tla")
ACTIONS: Final = re.findall(r"^    \\/ (\w+)\(s, n\)$", SPECIFICATION.read_text(), re.MULTILINE)
"""The disjuncts of `Next`."""
PROPERTIES: Final = (
    "ElectionSafety",
    "LogMatching",
    "StateMachineSafety",
    "Durability",
    "ReadFreshness",
    "LocalInvariants",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Model:
    """Values for the specification's constants. In a set of members, each letter is one."""

    voters: str
    learners: str = ""
    slow: str = ""
    readers: str = ""
    terms: int
    entries: int
    writes: int = 0
    changes: int = 0
    is_detailed: bool = False

    def configuration(self, properties: tuple[str, ...]) -> str:
        """Returns the TLC configuration file that checks `properties`."""
        return f"""CONSTANTS
    Members = {{{", ".join(self.voters + self.learners)}}}
    InitialVoters = {{{", ".join(self.voters)}}}
    Slow = {{{", ".join(self.slow)}}}
    Readers = {{{", ".join(self.readers)}}}
    Detailed = {str(self.is_detailed).upper()}
    MaxTerm = {self.terms}
    MaxIndex = {self.entries}
    MaxWrites = {self.writes}
    MaxChanges = {self.changes}
    MaxSubmitted = 2
    None = None
INIT Init
NEXT Next
VIEW View
CONSTRAINT MayBeStale
SYMMETRY Symmetry
INVARIANTS {" ".join(properties)}
"""


MODELS: Final = {
    "elections": Model(voters="abc", terms=3, entries=2),
    "one-crashes": Model(voters="abc", slow="a", terms=2, entries=2),
    "all-crash": Model(voters="abc", slow="abc", terms=1, entries=1),
    "writes": Model(voters="abc", slow="a", terms=1, entries=2, writes=1),
    "changes": Model(voters="abc", terms=2, entries=3, changes=2),
    "changes-and-crashes": Model(voters="a", learners="b", slow="a", terms=2, entries=4, changes=2),
    "reads": Model(voters="abc", readers="abc", terms=2, entries=2, writes=1),
    "reads-and-changes": Model(
        voters="ab", learners="c", readers="abc", terms=2, entries=3, changes=1
    ),
    "detailed-crashes": Model(voters="abc", slow="a", terms=2, entries=1, is_detailed=True),
    "detailed-changes": Model(
        voters="a", learners="b", slow="a", terms=2, entries=3, changes=1, is_detailed=True
    ),
}


@dataclass(frozen=True, slots=True)
class RemovedGuard:
    """Replacing `before` with `after` in the specification violates a property on a model."""

    model: str
    violates: str
    before: str
    after: str = "TRUE"

    def specification(self) -> str:
        """Returns the text of the specification without this guard."""
        text = SPECIFICATION.read_text()
        assert text.count(self.before) == 1, f"Raft.tla must contain once: {self.before}"
        return text.replace(self.before, self.after)


REMOVED_GUARDS: Final = {
    "vote-before-the-fsync": RemovedGuard(
        "one-crashes",
        "ElectionSafety",
        "{}, {Vote(s, m.term, m.from)}",
        "{Vote(s, m.term, m.from)}, {}",
    ),
    "count-unsynced-own-vote": RemovedGuard(
        "changes-and-crashes", "ElectionSafety", "THEN n.wal.term = n.term", "THEN TRUE"
    ),
    "acknowledge-before-the-fsync": RemovedGuard("all-crash", "Durability", "{}, acks", "acks, {}"),
    "acknowledge-during-the-fsync": RemovedGuard(
        "detailed-crashes", "Durability", "n.writes # <<>>", "FALSE"
    ),
    "acknowledge-after-an-earlier-fsync": RemovedGuard(
        "detailed-crashes", "Durability", "j \\in 1..k", "j \\in DOMAIN n.writes"
    ),
    "count-unsynced-own-log": RemovedGuard(
        "all-crash", "Durability", "Matches(n.wal.log, n.log, i)"
    ),
    "commit-an-earlier-term": RemovedGuard("elections", "Durability", "n.log[i].term = n.term"),
    "append-after-another-entry": RemovedGuard(
        "elections", "LogMatching", "Matches(n.log, m.log, i - 1)", "Len(n.log) >= i - 1"
    ),
    "keep-a-wal-that-contradicts-the-backend": RemovedGuard(
        "one-crashes",
        "StateMachineSafety",
        "Matches(n.wal.log, n.log, kept)",
        "Len(n.wal.log) >= kept",
    ),
    "restart-below-the-applied-term": RemovedGuard(
        "one-crashes", "LocalInvariants", "Max(n.wal.term, LastTerm(log))", "n.wal.term"
    ),
    "learn-the-commit-of-another-entry": RemovedGuard(
        "elections", "StateMachineSafety", "Matches(n.log, committed, i)"
    ),
    "several-changes-at-a-time": RemovedGuard(
        "changes-and-crashes", "ElectionSafety", "~HasPendingChange(n)"
    ),
    "campaign-with-an-unapplied-change": RemovedGuard(
        "changes-and-crashes",
        "ElectionSafety",
        "    /\\ ~HasChange(n.log, n.applied, n.commit)\n",
        "",
    ),
    "restart-without-the-commit-index": RemovedGuard(
        "changes-and-crashes", "ElectionSafety", "Max(n.wal.commit, kept)", "kept"
    ),
    "read-before-a-commit-in-the-term": RemovedGuard(
        "reads", "ReadFreshness", "TermAt(n.log, n.commit) = n.term"
    ),
    "count-a-learner-for-its-read": RemovedGuard(
        "reads-and-changes", "ReadFreshness", "IsQuorum({s, read.from}, Voters(n))", "s # read.from"
    ),
    "count-a-removed-leader-for-a-read": RemovedGuard(
        "reads-and-changes",
        "ReadFreshness",
        "IsQuorum({s, read.from}, Voters(n))",
        "2 * Cardinality({s} \\cup ({read.from} \\cap Voters(n))) > Cardinality(Voters(n))",
    ),
    "only-voter-reads-behind-a-learner": RemovedGuard(
        "changes-and-crashes", "ReadFreshness", "n.applied >= n.commit"
    ),
}
