"""Lowered limits for tests that run in one process."""

from dataclasses import replace
from typing import Final

from rusd.mvcc.store.limits import KEYSPACE_LIMITS, KeyspaceLimits
from rusd.node.environment import Environment
from rusd.storage.wal import WalLimits

SMALL_WAL: Final = WalLimits(segment_bytes=1 << 20)
"""Many tests create or copy a WAL, which is slow with segments of 64 MiB."""


def limits_with_rules(limits: KeyspaceLimits = KEYSPACE_LIMITS, /, **rules: int) -> KeyspaceLimits:
    """Returns `limits` with other values for some `KeyCountRules`."""
    return replace(limits, rules=replace(limits.rules, **rules))


def with_rules(**rules: int) -> Environment:
    """Returns the real environment with other values for some `KeyCountRules`."""
    return Environment(keyspace_limits=limits_with_rules(**rules))
