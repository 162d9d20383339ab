"""The constants that decide what a committed request does. They must not be tuned.

Members that disagree on one of them diverge, as during a rolling upgrade, or when a new release
replays an old log. So they belong to feature level 1, and must keep their values.
To change a rule, add a second constant with a new level in `FEATURE_MIN_LEVELS`, and let
`FeatureLevel.number` choose between the two.

Limits that are checked before a request is proposed, or that only shape its response, are local,
and stay with their code.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class KeyCountRules:
    """The rules that count keys. Tests lower them, for all members of a cluster alike."""

    max_small_request_keys: int = 2000
    """A request that covers more keys runs in steps. Deleting this many takes less than 10 ms."""
    max_unprepared_keys: int = 100
    """In a large transaction, a delete of more keys does its slow work beforehand."""
    staged_keys_per_step: int = 4000
    """The tombstones that are written at once: about 2 ms of work. No block spans two steps."""
    max_block_keys: int = 1000
    """The most keys in one tombstone block."""
    quota_keys_per_count: int = 4000
    """How many existing keys one request adds to a new quota's usage: a few milliseconds."""


# A transaction that exceeds one of these limits, or `max_small_request_keys`, counts as large. It
# is applied in steps, and may store its deletes as tombstone blocks: rows that each list many
# deleted keys.

MAX_SMALL_TXN_SCANNED_BYTES = 8 << 20
"""A transaction that compares or sorts by more stored bytes runs in steps."""
MAX_SMALL_TXN_SCANS = 16
"""A transaction with more compares or sorts by value runs in steps.

Their number matters as well as their size, because each may also read the transaction's own puts.
"""

# The limit on the stored values that a transaction may copy.

MAX_COPIED_BYTES = 16 << 20
"""The limit on the stored bytes that a transaction's puts with `ignore_value` copy. The last such
put may overshoot it. If an earlier one does, the transaction is rejected.

The same limit applies to a write batch. All other values are part of their log entry, whose size is
limited anyway.
"""

# A tombstone block is a row that lists many keys of a large delete, and is written before the
# delete commits.

MAX_BLOCK_KEY_BYTES = 1 << 20
"""Approximate limit on the total size of the keys in one tombstone block."""

# Limits on leases.

MAX_LEASE_TTL_S = 9_000_000_000
"""The longest TTL of a lease. etcd too checks it on apply, after permissions and alarms."""

# Authentication.

REQUESTS_OUTLIVE_AUTH_CHANGES_LEVEL = 4
"""From this feature level on, a request that is in flight during a change to users or roles is
judged by the permissions at the time it is applied (`AuthStore.check_revision`).
"""
LOGIN_TIME_LEVEL = 4
"""From this feature level on, the log has the time of each login (`TokenRecord.time`)."""

# Limits on prefix quotas.

MAX_QUOTAS = 256
"""The most prefix quotas. This bounds the number of metric series and the size of their list."""
MAX_QUOTA_PREFIX_BYTES = 256
KEY_DELIMITER = b"/"
"""Ends a child of a quota's prefix, and each level of `RESERVE_SHARE_DEPTH`."""

# The space reserve, which lets small conditional overwrites continue under the NOSPACE alarm
# (`rusd.statemachine.space_reserve`).

RESERVE_NEEDS_AUTOMATIC_ALARM_LEVEL = 3
"""From this feature level on, the reserve is closed while an operator's NOSPACE alarm is active."""
RESERVE_MAX_WRITE_BYTES = 4096
"""The largest key plus value that may use the reserve. A Kubernetes Lease is below 1 KiB."""
RESERVE_ROW_OVERHEAD_BYTES = 128
"""What a write is charged beyond its key and value."""
RESERVE_POOL_BYTES = 48 << 20
"""The bytes that the reserve's shares compete for. A share is a group of key prefixes.

A share may hold only as much as stays free in the pool, so one busy prefix gets at most half.
"""
RESERVE_GUARANTEED_SHARE_BYTES = 64 << 10
"""What a share may hold even if the pool is empty. With 256 shares, the reserve is 64 MiB."""
RESERVE_SHARE_DEPTH = 3
"""Keys are assigned to a share by this many levels of their prefix.

Three levels keep /registry/leases/kube-system/ apart from the nodes' leases and from other resource
types.
"""
RESERVE_MARKER_SHARE = 255
"""The share of `COMPACTION_MARKER_KEY`. All other keys are hashed to the shares below it."""
COMPACTION_MARKER_KEY = b"compact_rev_key"
"""The key that kube-apiserver writes before each compaction.

Unlike other keys, it may be created from the reserve, because a cluster can fill up before its
first compaction.
"""

# The format of a fence: a special CORRUPT alarm that a standby cluster raises on the cluster that
# it copies, to stop the writes there before it takes over.

FENCE_RANDOM_BITS = 36
FENCE_GENERATION_BITS = 8
FENCE_PREFIX = 0xFE4CE << FENCE_GENERATION_BITS << FENCE_RANDOM_BITS
"""The high bits of the member ID of a fence, the CORRUPT alarm with which a standby stops the
writes on its source. They tell it from an alarm that reports corruption. They are followed by the
source's `fence_generation`, or 0 for any generation, and by the random bits. The fence of
`rusd snapshot save --fence` is the bare prefix.
"""

# The revision bump after a recovery (`rusd.statemachine.revision_bump`).

FALLBACK_BUMP_REVISIONS = 1_000_000_000
"""How far the revision is bumped if the clock is of no use, as etcd's documentation advises for a
restore.
"""

# Limits on how many past records the replicated state keeps.

MAX_ABORTED_FENCES = 8
MAX_SUPERSEDED_MEMBERS = 64
RETAINED_AUTHOR_REVISIONS = 1_000_000
"""For how many revisions below the compacted revision the name of the user who wrote each is kept.

Keys that still exist may have been written that long ago. The records take at most 30 MB.
"""
