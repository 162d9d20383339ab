"""Metrics of the archive (continuous backup)."""

from collections.abc import Callable

from rusd.diagnosis.archive_status import recovery_point_age
from rusd.extensions.archive.archiver import Archiver
from rusd.pb.overview_pb2 import Archive
from rusd.runtime.metric_family import MetricFamily, counter, gauge


def archive_families(archiver: Archiver) -> list[MetricFamily]:
    """Returns the Prometheus metrics of continuous backup to the archive. All are 0 in a cluster
    that has no archive configured.
    """

    def reported(read: Callable[[Archive], float]) -> Callable[[], float]:
        return lambda: 0.0 if (report := archiver.report()) is None else read(report)

    return [
        gauge(
            "rusd_archive_behind_seconds",
            "Recovery point objective: age of the newest restorable point; +Inf if none is known.",
            reported(recovery_point_age),
        ),
        gauge(
            "rusd_archive_failing",
            "Whether archiving is failing (1) or not (0).",
            reported(lambda report: bool(report.failure)),
        ),
        gauge(
            "rusd_archive_member_unable",
            "Whether this member could not write the archive as the leader (1) or not (0).",
            reported(lambda report: bool(report.member_failure)),
        ),
        gauge(
            "rusd_archive_waiting_bytes",
            "Bytes of archive segments spooled on this member for upload.",
            lambda: archiver.counters.spooled_bytes,
        ),
        counter(
            "rusd_archive_written_bytes_total",
            "Total bytes of archive segments that this member has uploaded.",
            lambda: archiver.counters.written_bytes,
        ),
        counter(
            "rusd_archive_failures_total",
            "Failed operations on the archive's object store.",
            lambda: archiver.counters.failures,
        ),
        gauge(
            "rusd_archive_unrestorable",
            "Whether the last test restore (--archive-verify) failed (1) or not (0).",
            reported(lambda report: report.unrestorable),
        ),
    ]
