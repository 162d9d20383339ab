"""Metrics of the listeners: how long they had no file descriptor for a new connection."""

from typing import TYPE_CHECKING

from rusd.server.metrics.family import Family, counter, gauge
from rusd.wire.fd_budget import Descriptors

if TYPE_CHECKING:
    from rusd.tls.expiry import Expiry  # which a member without TLS does not load


def listener_families(descriptors: Descriptors, expiry: "Expiry | None") -> list[Family]:
    """By kind of listener: client, metrics, peer; and the certificates that they show."""
    return [
        gauge(
            "rusd_certificate_expiry_timestamp_seconds",
            "When a certificate of this member ends, in seconds since 1970, by its file.",
            lambda: {} if expiry is None else expiry.ends(),
            ("file",),
        ),
        counter(
            "rusd_listener_full_seconds_total",
            "Time in which new connections had to wait for a free file descriptor.",
            descriptors.full_seconds,
            ("listener",),
        ),
    ]
