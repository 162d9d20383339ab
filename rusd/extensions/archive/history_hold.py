"""Keeps the history that is not archived yet on every member, even if it has been compacted.

During an outage of the store, the leader's spool has these changes, but a restart or a failover
discards it. The next writer then reads them from its own database. So each member postpones its
physical compaction, and keeps its journal, from the newest restorable point on. Clients still get
errors for compacted revisions.

A failing backup must not stop the cluster, so the hold ends when the history needs too much space.
"""

from rusd.extensions.archive.context import ArchiveContext
from rusd.extensions.archive.status import ArchiveStatus
from rusd.maintenance.space_quota import NEAR_QUOTA_FRACTION, configured_space_quota
from rusd.mvcc.store.journal import HeldHistory
from rusd.pb.rpc_pb2 import NOSPACE


class HistoryHold:
    """Sets `Keyspace.held`. Until it knows the archive's status, it holds all history."""

    def __init__(self, context: ArchiveContext) -> None:
        self._context = context
        self._archived = HeldHistory(0, 0)
        self._written_bytes = context.keyspace.counters.written_bytes
        """The value of `KeyspaceCounters.written_bytes` when `_archived` last changed."""
        self.update(ArchiveStatus())

    def update(self, status: ArchiveStatus) -> None:
        """Holds the history after the newest restorable point in `status`, if there is space."""
        context = self._context
        keyspace = context.keyspace
        archived = HeldHistory(status.index, status.revision)
        if archived != self._archived:
            self._archived = archived
            self._written_bytes = keyspace.counters.written_bytes
        is_wanted = bool(context.settings.url) and context.can_hold_history
        keyspace.held = archived if is_wanted and self._has_space() else None

    def _has_space(self) -> bool:
        context = self._context
        unarchived_bytes = context.keyspace.counters.written_bytes - self._written_bytes
        quota_bytes = configured_space_quota(context.cluster_settings.config.quota_backend_bytes)
        return not (
            unarchived_bytes > context.spool_limit_bytes
            or NOSPACE in context.alarms
            or context.replica.disk_full_error
            or 0 < NEAR_QUOTA_FRACTION * quota_bytes < context.engine.live_size()
        )
