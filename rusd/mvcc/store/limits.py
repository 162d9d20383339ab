"""The sizes at which the keyspace and its watchers change strategy."""

from dataclasses import dataclass
from typing import Final

from rusd.runtime.replicated_rules import KeyCountRules

_PINNED_RULES: Final = KeyCountRules()


@dataclass(frozen=True, slots=True)
class KeyspaceLimits:
    """The limits of a `Keyspace`. Only tests change them, to reach rare paths with few keys."""

    rules: KeyCountRules = _PINNED_RULES

    journal_entries: int = 250_000
    """How many of the latest log entries the journal keeps records for, which takes a few MB.

    A new leader can continue the backup archive without a gap only if the archive lags by at most
    this many entries.
    """
    journal_step_entries: int = 4096
    """How many entries' records the journal deletes at once."""

    # Limits on the work of one transaction.

    max_txn_revisited_keys: int = 5_000_000
    """The keys that a transaction may visit, beyond the number of live keys. This many take about
    as long as a request's timeout, on etcd too, during which other writes wait.
    """
    max_history_steps: int = 5000
    """The steps, of about 1 ms, after which a write's reads at past revisions give up and its
    response is dropped. The key index cannot tell their cost beforehand.
    """

    # Sampling rates of the key usage report, which estimates sizes by reading some rows from disk.

    max_history_stride: int = 500
    """At least one in this many old revisions is read."""
    tombstone_stride: int = 100
    """One in this many keys of a large range delete is read."""

    # Limits on the delivery of events to watchers.

    watchers_per_step: int = 256
    """How many watchers get their events between two checks of whether to yield to the
    event loop.
    """
    max_queued_bytes: int = 16 << 20
    """The most bytes of events that may queue up while an earlier batch is still being sent to
    watchers.

    Beyond it, the remaining watchers of that batch become unsynced, which ends its delivery
    quickly. Beyond twice as much, the queue is dropped, and all watchers catch up from the backend.

    It is also the budget for encoding one batch, for all watched ranges together.
    """
    max_chunk_bytes: int = 512 << 10
    """The target size of the events in one WatchResponse. A response ends with the first
    transaction that exceeds it.
    """
    max_prev_kv_bytes: int = 16 << 20
    """How many bytes of events with previous values are encoded at once, if they can be split."""
    max_recent_events_bytes: int = 16 << 20
    history_batch_revisions: int = 512
    """The number of revisions at which a batch of past events, kept for unsynced watchers to catch
    up from, is full. The newest batch is indexed again as it grows.
    """
    loaded_batch_revisions: int = 4096
    """The number of revisions at which a batch that is read from the backend is full.

    Each unsynced watcher takes one step for each batch.
    """


KEYSPACE_LIMITS: Final = KeyspaceLimits()
