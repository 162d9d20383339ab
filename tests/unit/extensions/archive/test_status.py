"""A follower's copy of the leader's archive status ages on the follower's clock."""

import pytest

from rusd.extensions.archive.limits import ARCHIVE_LIMITS
from rusd.extensions.archive.status import ArchiveStatus
from rusd.pb.archive_pb2 import Header
from rusd.pb.overview_pb2 import Archive


def test_copied_status_ages_until_it_is_a_failure() -> None:
    report = Archive(timeline="t", index=1, revision=2, last_base=3, since=4, size=50)
    report.MergeFrom(Archive(recovery_point_age_ms=2000, check_age_ms=7000, needs_base=True))
    status = ArchiveStatus()
    status.copy_from(report, 100, 20)
    status.set_recovery_point(Header(timeline="older"), 97)
    report.MergeFrom(Archive(recovery_point_age_ms=300_000, check_age_ms=305_000, complete_until=9))
    assert status.encode(398, 309, 20, ARCHIVE_LIMITS) == report
    assert "more than five minutes old" in status.encode(399, 310, 20, ARCHIVE_LIMITS).failure


@pytest.mark.parametrize("report", [Archive(failure="x"), Archive(failure="x", unrestorable=True)])
def test_copied_status_keeps_its_failure_and_unknown_ages(report: Archive) -> None:
    status = ArchiveStatus()
    status.copy_from(report, 100, 0)
    assert status.encode(100, 1000, 0, ARCHIVE_LIMITS) == report
