"""Recounts the usage of prefix quotas from scratch, without rusd's grouping and sizes."""

import re
from collections.abc import Iterable

from rusd.mvcc.store.prefix_quotas import PrefixQuotaAccount
from rusd.pb.kv_pb2 import KeyValue

Usage = dict[bytes, tuple[int, int]]
"""Keys and bytes by group."""


def tracked_usage(account: PrefixQuotaAccount) -> Usage:
    """Returns the usage that a member has in memory."""
    groups = account.key_counts.keys() | account.sizes.keys()
    return {group: (account.key_counts[group], account.sizes[group]) for group in sorted(groups)}


def recount(account: PrefixQuotaAccount, live: Iterable[KeyValue]) -> Usage:
    """Returns the usage that the account must have with these live keys."""
    child = b"(.[^/]*/)?" if account.quota.each_child else b""
    pattern = re.compile(re.escape(account.prefix) + child, re.DOTALL)
    end = account.uncounted_from
    usage: Usage = {}
    for kv in live:
        if (match := pattern.match(kv.key)) and (end is None or kv.key < end):
            keys, size = usage.get(match[0], (0, 0))
            usage[match[0]] = keys + 1, size + len(kv.key) + len(kv.value)
    return usage
