"""Metrics of the prefix quotas. Their labels are configured prefixes, never the names of children,
which clients choose.
"""

from collections.abc import Iterator
from itertools import filterfalse

from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.prefix_quotas import format_prefix
from rusd.server.metrics.family import MetricFamily, counter, gauge


def prefix_quota_families(keyspace: Keyspace) -> list[MetricFamily]:
    """Returns the usage, the limits and the violations of each prefix quota."""

    def limits() -> Iterator[tuple[tuple[str, ...], int, Iterator[int]]]:
        for prefix, account in keyspace.quotas.accounts.items():
            for resource, limit, usage in (
                ("bytes", account.max_bytes, account.sizes),
                ("keys", account.max_keys, account.key_counts),
            ):
                if limit is not None:
                    limited = filterfalse(account.is_overridden, usage)
                    yield (format_prefix(prefix), resource), limit, map(usage.__getitem__, limited)

    return [
        gauge(
            "rusd_prefix_quota_limit",
            "The limit of a prefix quota, in bytes or keys.",
            lambda: {labels: limit for labels, limit, _ in limits()},
            ("prefix", "resource"),
        ),
        gauge(
            "rusd_prefix_quota_used",
            "The bytes or keys that count against a prefix quota, or against its fullest child.",
            lambda: {labels: max(used, default=0) for labels, _, used in limits()},
            ("prefix", "resource"),
        ),
        counter(
            "rusd_prefix_quota_exceeded_total",
            "Total number of writes beyond a prefix quota: rejected, unless it only warns.",
            lambda: {
                (format_prefix(prefix),): account.exceeded_writes
                for prefix, account in keyspace.quotas.accounts.items()
            },
            ("prefix",),
        ),
    ]
