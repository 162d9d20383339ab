"""Records attempted and acknowledged writes, and checks a server's history against them.

Every put has a unique value, so the history that a watcher reads shows whether each attempt was
applied, at which revision, and how often.
"""

import threading
from collections import Counter
from dataclasses import dataclass, field

KeyWrite = tuple[bytes, bytes | None]
"""A key and its new value, or None where it is deleted."""


@dataclass
class WriteLedger:
    """The changes that writers attempted, and those that were acknowledged."""

    acknowledged: dict[int, frozenset[KeyWrite]] = field(default_factory=dict)
    """The acknowledged changes, by the revision in their response."""
    attempted: Counter[KeyWrite] = field(default_factory=Counter)
    duplicate_revisions: list[str] = field(default_factory=list)
    """Descriptions of revisions that two responses reported."""
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def attempt(self, changes: frozenset[KeyWrite]) -> None:
        """Records that the changes are about to be sent."""
        with self._lock:
            self.attempted.update(changes)

    def acknowledge(self, revision: int, changes: frozenset[KeyWrite]) -> None:
        """Records that the changes were acknowledged at `revision`."""
        with self._lock:
            if revision in self.acknowledged:
                self.duplicate_revisions.append(
                    f"{revision}: {self.acknowledged[revision]} and {changes}"
                )
            self.acknowledged[revision] = changes


def check_history(ledger: WriteLedger, seen: dict[int, frozenset[KeyWrite]], start: int) -> None:
    """Asserts that the history `seen`, from revision `start`, matches the recorded writes.

    Every acknowledged write is at its revision, no change was applied more often than it was
    attempted, and no two responses reported the same revision.
    """
    assert not ledger.duplicate_revisions, ledger.duplicate_revisions
    for revision, changes in ledger.acknowledged.items():
        if revision >= start:
            assert seen.get(revision) == changes, f"revision {revision}: {changes} was acknowledged"
    applied = Counter(change for changes in seen.values() for change in changes)
    too_often = {change: n for change, n in applied.items() if n > ledger.attempted[change]}
    assert not too_often, f"applied more often than attempted: {too_often}"
