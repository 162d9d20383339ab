"""Decides whether rusd did worse than etcd on a workload."""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Final

_TIMEOUT_ERROR: Final = re.compile(
    "lost its|made no progress|timed out|leader changed|no leader|lease not found|not ready within"
)
"""The errors that a stalled machine can also cause."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """One run of a workload on one server."""

    errors: Mapping[str, int]
    """Counts by message: rejected calls, closed streams, lost leases and leaders."""
    peak_bytes: int
    """The peak anonymous memory of the largest member."""

    def is_served(self, memory_bytes: int) -> bool:
        """Returns whether all work was completed within the memory size."""
        return not self.errors and self.peak_bytes <= memory_bytes


class Verdict(Enum):
    PASSED = "passed"
    EXCUSED = "passed: etcd does not serve it either"
    NOT_REPRODUCED = "passed: a timeout did not occur again"
    FAILED = "FAILED: etcd serves it, and rusd does not"


def judge(
    run_rusd: Callable[[], Outcome], run_etcd: Callable[[], Outcome], memory_bytes: int
) -> Verdict:
    """Runs rusd, and etcd only if rusd failed. A run with only timeouts must fail twice."""
    rusd = run_rusd()
    if rusd.is_served(memory_bytes):
        return Verdict.PASSED
    if not run_etcd().is_served(memory_bytes):
        return Verdict.EXCUSED
    only_timeouts = rusd.peak_bytes <= memory_bytes and all(map(_TIMEOUT_ERROR.search, rusd.errors))
    if only_timeouts and run_rusd().is_served(memory_bytes):
        return Verdict.NOT_REPRODUCED
    return Verdict.FAILED
