"""Decides whether rusd did worse than etcd on a workload."""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Final

_TIMEOUT_ERROR: Final = re.compile(
    "lost its|made no progress|timed out|leader changed|no leader|lease not found|not ready within"
    "|late renewals"
)
"""The errors that a stalled machine can also cause."""
_TOLERATED_WAIT_S: Final = 3.0
_ETCD_WAIT_FACTOR: Final = 2
"""A healthy client may wait this many times as long as on etcd, plus the tolerated time."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """One run of a workload on one server."""

    errors: Mapping[str, int]
    """Counts by message: rejected calls, closed streams, lost leases and leaders."""
    peak_bytes: int
    """The peak anonymous memory of the largest member."""
    unrecovered: frozenset[str] = frozenset()
    """Which of "latency" and "memory" did not return to normal after the burst."""
    waits_s: Mapping[str, float] = field(default_factory=dict)
    """A healthy client's longest "call", "event", "renewal" and "connection" while others fail."""

    def is_served(self, memory_bytes: int) -> bool:
        """Returns whether all work was completed within the memory size."""
        return not self.errors and self.peak_bytes <= memory_bytes


class Verdict(Enum):
    PASSED = "passed"
    EXCUSED = "passed: etcd does not serve it either"
    NOT_REPRODUCED = "passed: a timeout did not occur again"
    FAILED = "FAILED: etcd serves it, and rusd does not"


def judge(
    run_rusd: Callable[[], Outcome],
    run_etcd: Callable[[], Outcome],
    memory_bytes: int,
    tolerated_wait_s: float = _TOLERATED_WAIT_S,
) -> Verdict:
    """Runs rusd, and etcd only if rusd failed or kept a healthy client waiting.

    A run with only timeouts or a high latency must fail twice. If etcd serves the workload but does
    not recover from it, that excuses only the same in rusd.
    """
    rusd = run_rusd()
    is_prompt = all(wait_s <= tolerated_wait_s for wait_s in rusd.waits_s.values())
    if rusd.is_served(memory_bytes) and not rusd.unrecovered and is_prompt:
        return Verdict.PASSED
    etcd = run_etcd()

    def matches_etcd(outcome: Outcome) -> bool:
        return (
            outcome.is_served(memory_bytes)
            and outcome.unrecovered <= etcd.unrecovered
            and all(
                wait_s <= tolerated_wait_s + _ETCD_WAIT_FACTOR * etcd.waits_s[name]
                for name, wait_s in outcome.waits_s.items()
            )
        )

    if not etcd.is_served(memory_bytes):
        return Verdict.EXCUSED
    if matches_etcd(rusd):
        return Verdict.EXCUSED if rusd.unrecovered else Verdict.PASSED
    fits = rusd.peak_bytes <= memory_bytes and "memory" not in rusd.unrecovered - etcd.unrecovered
    if fits and all(map(_TIMEOUT_ERROR.search, rusd.errors)) and matches_etcd(run_rusd()):
        return Verdict.NOT_REPRODUCED
    return Verdict.FAILED
