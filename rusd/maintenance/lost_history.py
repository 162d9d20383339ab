"""Whether the archive has proved that the cluster had changes that its members have lost.

The archive extension finds and commits the proof (`rusd.extensions.archive.witness`). The core acts
on it, so that members without that extension stop serving too.
"""

from collections.abc import Iterator

from rusd.diagnosis.findings import Finding
from rusd.diagnosis.problems import Problem
from rusd.node.replica import Replica
from rusd.pb.archive_pb2 import Settings, Timeline
from rusd.statemachine.archive import SETTINGS_ROW, TIMELINE_ROW, ArchiveRows


def describe_lost_history(rows: ArchiveRows, replica: Replica) -> str:
    """Returns what the members have lost; empty if nothing, or if an operator has since recovered
    the cluster or given it another archive.
    """
    lost = Timeline.FromString(rows.values[TIMELINE_ROW]).lost
    if (
        not lost.url
        or lost.url != Settings.FromString(rows.values[SETTINGS_ROW]).url
        or lost.incarnation != replica.raw.commit_position().incarnation
    ):
        return ""
    end = f", up to revision {lost.revision}" if lost.revision else ""
    return f"the archive has changes that the members have lost, in timeline {lost.timeline}{end}"


def check_lost_history(
    rows: ArchiveRows, replica: Replica, machine: str | None
) -> Iterator[Finding]:
    """Reports what the members have lost. `machine` is the result of `machine_dir`."""
    if description := describe_lost_history(rows, replica):
        lost = Timeline.FromString(rows.values[TIMELINE_ROW]).lost
        message = f"it serves no clients: {description}"
        yield Problem.LOST_HISTORY.found(
            message, url=lost.url, timeline=lost.timeline, machine=machine
        )
