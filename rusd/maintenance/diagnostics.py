"""The checks of `rusd doctor` and the findings that they produce.

Each member runs the checks of its own disk and flags (`member_checks.py`) and sends the findings in
its `Report`. `rusd doctor` adds the checks that compare members (`cluster_checks.py`).
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, Self

from rusd.config.go_literals import format_name
from rusd.pb import overview_pb2 as pb
from rusd.pb.rpc_pb2 import Member

_DISK_TIMEOUT_S: Final = 0.5
"""How long a member's report waits for the checks that read a disk. A peer waits twice as long."""


class DoctorCheck(StrEnum):
    """The checks of `rusd doctor`, in report order. The values are stable IDs that scripts depend
    on.
    """

    ENDPOINTS = "endpoints"
    HISTORY = "history"
    HASHES = "hashes"
    CHECKSUMS = "checksums"
    ALARMS = "alarms"
    MEMBERS = "members"
    QUORUM = "quorum"
    VOTERS = "voters"
    QUARANTINE = "quarantine"
    RESTART = "restart"
    REJOIN = "rejoin"
    BOOTSTRAP_FLAGS = "bootstrap-flags"
    PEER_URLS = "peer-urls"
    LINKS = "links"
    PEER_AUTH = "peer-auth"
    CERTIFICATES = "certificates"
    FSYNC = "fsync"
    DISK_SPACE = "disk-space"
    QUOTA = "quota"
    CLOCKS = "clocks"
    BACKUP = "backup"
    STANDBY = "standby"
    COMPACTION = "compaction"
    SETTINGS = "settings"
    UPGRADE = "upgrade"


CLUSTER_CHECKS: Final = frozenset(
    (
        *(DoctorCheck.ENDPOINTS, DoctorCheck.HASHES, DoctorCheck.ALARMS, DoctorCheck.MEMBERS),
        *(DoctorCheck.QUORUM, DoctorCheck.VOTERS, DoctorCheck.UPGRADE),
    )
)
"""The checks that `rusd doctor` evaluates itself, from the status of the whole cluster. Any other
check passes only if every member reports that it has run it.
"""


class Severity(StrEnum):
    """The severity of a finding, from most to least urgent."""

    CRITICAL = "critical"
    """Data or availability is affected now."""
    WARNING = "warning"
    """The cluster works, but is at risk."""


@dataclass(frozen=True, slots=True)
class Finding:
    """A problem that a `rusd doctor` check has found, with its severity and what to do about it.
    `message` and `remedy` have no final period.
    """

    check: DoctorCheck
    severity: Severity
    message: str
    remedy: str
    member: str = ""
    """The name (or hexadecimal ID) of the affected member; empty if the problem concerns the whole
    cluster. A member's own checks also leave it empty, and `to_proto` fills it in.
    """

    def to_proto(self, reporter: str) -> pb.Finding:
        """Converts the finding to protobuf, for a member's status report. `reporter` is that
        member's name, which is used if the finding names no affected member.
        """
        return pb.Finding(
            check=self.check.value,
            severity=self.severity.value,
            member=self.member or reporter,
            message=self.message,
            remedy=self.remedy,
        )

    @classmethod
    def from_proto(cls, encoded: pb.Finding) -> Self:
        """Converts a finding from protobuf. If its check is unknown because a newer version sent
        it, the finding is assigned to `DoctorCheck.UPGRADE`.
        """
        check = next((each for each in DoctorCheck if each == encoded.check), DoctorCheck.UPGRADE)
        severity = Severity.WARNING if encoded.severity == Severity.WARNING else Severity.CRITICAL
        return cls(check, severity, encoded.message, encoded.remedy, encoded.member)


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


def display_name(member: Member) -> str:
    """Returns the member's name for a message, or its hexadecimal ID if it has never started."""
    return format_name(member.name) or f"{member.ID:x}"
