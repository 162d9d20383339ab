"""Runs the checks with which a member finds its own problems, for its `Report`."""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from rusd.diagnosis.findings import DoctorCheck, Finding

_DISK_TIMEOUT_S: Final = 0.5
"""How long a member's report waits for the checks that read a disk. A peer waits twice as long."""


class IncompleteCheckError(Exception):
    """A member lacks the evidence for a check, which is then "unknown". The message says why."""

    def __init__(self, check: DoctorCheck, reason: str) -> None:
        super().__init__(reason)
        self.check = check


FindingSource = Callable[[], Iterable[Finding]]
"""A function that checks a member and yields the problems found, for `rusd doctor`. It runs on the
event loop for each status request, and may raise IncompleteCheckError.
"""


@dataclass(frozen=True, slots=True)
class DiskReadingSource:
    """A `FindingSource` that runs on a thread, because a stalled disk would block it."""

    check: DoctorCheck
    """The check that is incomplete while the disk does not respond."""
    source: FindingSource

    def __call__(self) -> Iterable[Finding]:
        """Yields the findings of `source`."""
        return self.source()


def run_checks(sources: Iterable[FindingSource]) -> tuple[list[Finding], dict[str, str]]:
    """Returns a member's findings, and by check ID the reason why that check is incomplete."""
    findings: list[Finding] = []
    incomplete = {}
    for source in sources:
        try:
            findings += source()
        except IncompleteCheckError as error:
            incomplete[error.check.value] = str(error)
    return findings, incomplete


class CheckRunner:
    """Runs a member's checks without letting a stalled disk block the event loop."""

    def __init__(self, sources: Sequence[FindingSource]) -> None:
        """The caller may append to `sources` later."""
        self._sources = sources
        self._disk_results: asyncio.Future[tuple[list[Finding], dict[str, str]]] | None = None

    async def run(self) -> tuple[list[Finding], dict[str, str]]:
        """Returns the result of `run_checks` for all sources."""
        on_disk = [each for each in self._sources if isinstance(each, DiskReadingSource)]
        # Concurrent calls share one run, so that a stalled disk occupies only one thread.
        if self._disk_results is None or self._disk_results.done():
            loop = asyncio.get_running_loop()
            self._disk_results = loop.run_in_executor(None, run_checks, on_disk)
        disk_results = self._disk_results
        await asyncio.wait([disk_results], timeout=_DISK_TIMEOUT_S)
        findings, incomplete = run_checks(
            each for each in self._sources if not isinstance(each, DiskReadingSource)
        )
        if not disk_results.done():
            stalled = {each.check.value: "the disk does not respond" for each in on_disk}
            return findings, incomplete | stalled
        disk_findings, disk_incomplete = disk_results.result()
        return findings + disk_findings, incomplete | disk_incomplete
