"""Metrics of the listeners."""

from rusd.runtime.metric_family import MetricFamily, counter
from rusd.wire.fd_budget import FdBudget


def listener_families(descriptors: FdBudget) -> list[MetricFamily]:
    """Returns the metrics of file descriptor exhaustion by listener (client, metrics, peer)."""
    return [
        counter(
            "rusd_listener_full_seconds_total",
            "Total time for which new connections had to wait for a free file descriptor.",
            descriptors.paused_seconds,
            ("listener",),
        ),
    ]
