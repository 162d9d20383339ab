"""Formats the status of the archive (the cluster's continuous backup), as the members report it."""

from collections.abc import Iterator
from dataclasses import dataclass
from math import inf

from rusd.cli.ctl.session import CommandSession
from rusd.cli.table import format_size
from rusd.client.standby_methods import MEMBERS_METHOD
from rusd.diagnosis.archive_status import (
    describe_recovery_point,
    latest_archive_status,
    recovery_point_age,
)
from rusd.diagnosis.findings import DoctorCheck, Finding, display_name
from rusd.pb.overview_pb2 import Archive, MembersRequest, MembersResponse
from rusd.runtime.terminal import escape_unprintable
from rusd.runtime.time_format import format_local_time, format_time_span


@dataclass(frozen=True, slots=True)
class ClusterArchiveStatus:
    """The status of a cluster's archive (its continuous backup), with the member reports from which
    it is derived.
    """

    archive: Archive
    members_response: MembersResponse

    @property
    def findings(self) -> list[Finding]:
        """The backup-related `rusd doctor` findings that individual members report."""
        reported = (
            each for member in self.members_response.members for each in member.report.findings
        )
        return [Finding.from_proto(each) for each in reported if each.check == DoctorCheck.BACKUP]

    @property
    def is_healthy(self) -> bool:
        """Whether continuous backup is working, and no responding member reports that it would be
        unable to write to the archive.
        """
        unable = any(each.report.archive.member_failure for each in self.members_response.members)
        return not self.archive.failure and not unable

    def summary(self) -> str:
        """Returns one line with the backup archive's URL, its state (OK, AT RISK or FAILING), and
        the age of its newest restorable point.
        """
        archive = self.archive
        state = "OK" if self.is_healthy else "AT RISK"
        state = f"FAILING: {archive.failure}" if archive.failure else state
        return f"{archive.url}: {state}; {describe_recovery_point(recovery_point_age(archive))}"

    def lines(self) -> Iterator[str]:
        """Yields the lines of `rusd archive status`: the summary, then the details."""
        archive = self.archive
        yield self.summary()
        if archive.timeline:
            encrypted = "encrypted" if archive.encrypted else "not encrypted"
            yield f"  timeline {archive.timeline}, {format_size(archive.size)}, {encrypted}"
            yield f"  newest point: log index {archive.index}, revision {archive.revision}"
        if archive.since:
            yield f"  oldest point: {format_local_time(archive.since)}"
        if archive.HasField("check_age_ms"):
            yield f"  last checked in the store {format_time_span(archive.check_age_ms / 1000)} ago"
        for each in self.findings:
            yield escape_unprintable(f"  {each.member}: {each.message}. {each.remedy}.")

    def to_json(self) -> dict[str, object]:
        """Returns the status as a dict for `rusd archive status -w json`. Times are Unix times, and
        unknown values are None.
        """
        archive = self.archive
        is_checked = self.archive.HasField("check_age_ms")
        return {
            "url": archive.url,
            "healthy": self.is_healthy,
            "failure": archive.failure or None,
            "recovery_point_age_seconds": finite_or_none(recovery_point_age(archive)),
            "timeline": archive.timeline or None,
            "index": archive.index or None,
            "revision": archive.revision or None,
            "oldest_time": archive.since or None,
            "last_base_backup_time": archive.last_base or None,
            "check_age_seconds": archive.check_age_ms / 1000 if is_checked else None,
            "size_bytes": archive.size,
            "encrypted": archive.encrypted,
            "members": [
                {
                    "name": display_name(each.member),
                    "recovery_point_age_seconds": finite_or_none(
                        recovery_point_age(each.report.archive)
                    ),
                    "failure": each.report.archive.member_failure or None,
                }
                for each in self.members_response.members
                if each.report.HasField("archive")
            ],
            "findings": [f"{each.member}: {each.message}" for each in self.findings],
        }


def finite_or_none(seconds: float) -> float | None:
    """Rounds a duration for JSON. Returns None for infinity, which JSON lacks."""
    return None if seconds == inf else round(seconds, 3)


def fetch_archive_status(session: CommandSession) -> ClusterArchiveStatus | None:
    """Fetches the status of the cluster's continuous backup from its members. Returns None if no
    archive is configured. Raises `CtlRequestError`.
    """
    view = session.client.call(MEMBERS_METHOD, MembersRequest())
    archive = latest_archive_status(view)
    return None if archive is None else ClusterArchiveStatus(archive, view)
