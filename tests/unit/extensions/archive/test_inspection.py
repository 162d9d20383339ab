"""What `rusd archive status` reports, and what `rusd archive delete` rejects."""

import os
import re
from math import inf

import pytest

from rusd.extensions.archive.errors import ArchiveError
from rusd.extensions.archive.inspection import TimelineReport, check_deletable, inspect_timeline
from rusd.pb.archive_pb2 import Base, Parent
from tests.support.archive.timeline_builder import TimelineBuilder, corrupt


def inspect(built: TimelineBuilder, now: float) -> TimelineReport:
    catalog = built.catalog()
    return inspect_timeline(catalog, catalog.timelines[built.name], now)


def set_store_time(built: TimelineBuilder, time: float) -> None:
    for path in built.root.rglob("v2-*"):
        os.utime(path, (time, time) if path == built.segments[1] else (0, 0))


def test_status_takes_the_age_from_the_earlier_clock(built: TimelineBuilder) -> None:
    built.write(complete_until=100_000)
    for stored, now, age_s, failure in (
        (200, 400, 300, ""),
        (200, 401, 301, "nothing has been archived .*"),
        (49, 100, 50, ""),  # a store may round its time down
        (200, 40, 0, ""),
        (200, 39, 0, ".* in the future.*"),
    ):
        set_store_time(built, stored)
        report = inspect(built, now)
        assert report.age_s == age_s
        assert re.fullmatch(failure, report.failure)
    built.write(complete_until=0)
    assert inspect(built, 100).age_s == inf
    corrupt(built.segments[3])
    assert all("is rejected" in inspect(built, now).failure for now in (0, 999))


def test_status_lists_the_periods_that_cannot_be_restored(built: TimelineBuilder) -> None:
    built.write_until(8, bases=[2, 4, 6, 7])
    built.back_up(base=Base(follows_gap=True))
    corrupt(built.manifests[1])
    for revision in 1, 6:
        built.segments[revision].unlink()
    report = inspect(built, 80)
    assert (report.oldest_header and report.oldest_header.sequence) == 2
    assert report.newest_header == built.headers[8]
    assert (report.is_candidate, report.base_backup_count, report.failure) == (True, 5, "")
    rejected, *gaps = report.gaps
    assert built.manifests[1].name in rejected
    assert ["-".join(re.findall(r"revision (\d)", gap)) for gap in gaps] == ["4-6", "6-7", "7-8"]
    TimelineBuilder(built.root, 9, Parent(name=built.name, superseded_at=8))
    assert not inspect(built, 80).is_candidate


def test_deletion_needs_five_idle_minutes_and_another_backup(built: TimelineBuilder) -> None:
    def check(timeline: TimelineBuilder, now: float) -> None:
        catalog = built.catalog()
        check_deletable(catalog, catalog.timelines[timeline.name], now)

    other = TimelineBuilder(built.root, 2)
    built.write(clock_time=9_000_000)
    for stored, idle_at in (5, 9300), (9500, 9800):
        set_store_time(built, stored)
        check(built, idle_at)
        with pytest.raises(ArchiveError, match="may still be running"):
            check(built, idle_at - 1)
    other.manifests[2].unlink()
    other.segments[2].unlink()
    check(other, 9800)
    with pytest.raises(ArchiveError, match="no timeline other than"):
        check(built, 9800)
    (other.snapshots[2].parent / "v3-newer").touch()
    assert "needs a newer rusd" in inspect(other, 0).failure
