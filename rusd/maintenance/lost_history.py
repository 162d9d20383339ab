"""Whether the archive has proved that the cluster had changes that its members have lost.

The archive extension finds and commits the proof (`rusd.extensions.archive.witness`). The core acts
on it, so that members without that extension stop serving too.
"""

from rusd.node.replica import Replica
from rusd.pb.archive_pb2 import Settings, Timeline
from rusd.runtime.shell import quote_word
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
    return (
        f"the archive has changes that the members have lost{end}; `rusd archive restore"
        f" {quote_word(lost.url)} --timeline {lost.timeline}` recovers them"
    )
