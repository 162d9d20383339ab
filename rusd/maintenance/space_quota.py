"""The space quota (`--quota-backend-bytes`): raises the NOSPACE alarm when the database
exceeds it, or when the key index and the leases exceed their share of the memory.

It follows what the keyspace writes, not the requests in the log. So client writes, a standby's
replicated events and imported keys count alike, however small their log entries are.
"""

import asyncio
import sys
from collections.abc import Callable
from concurrent.futures import Executor
from typing import Final

from rusd.mvcc.store.keyspace import Keyspace
from rusd.node.proposer import Proposer
from rusd.node.replica import Replica
from rusd.node.role import ClusterRole
from rusd.pb.rpc_pb2 import NOSPACE
from rusd.runtime.log import Logger
from rusd.statemachine.alarms import AlarmStore
from rusd.storage.engine import Engine

DEFAULT_SPACE_QUOTA_BYTES: Final = 2 << 30
"""etcd's default for `--quota-backend-bytes`."""
NEAR_QUOTA_FRACTION: Final = 0.8
"""Fraction of the quota above which the member starts to reclaim space."""
_CLEAR_ALARM_FRACTION: Final = 0.9
"""Fraction of the space quota to which the database must shrink before the NOSPACE alarm is cleared
automatically.
"""
_MAX_CHECK_INTERVAL_BYTES: Final = 2 << 20
"""Maximum bytes written to the backend between two checks of the database size."""
_MIN_CHECK_INTERVAL_BYTES: Final = 8 << 10
_REMAINING_SPACE_DIVISOR: Final = 4
"""Makes size checks more frequent near the quota: the next check is due after `(quota - size) /
_REMAINING_SPACE_DIVISOR` bytes have been written.
"""


def configured_space_quota(flag_bytes: int) -> int:
    """Returns the quota in bytes that `--quota-backend-bytes` selects; negative if unlimited."""
    return flag_bytes or DEFAULT_SPACE_QUOTA_BYTES


def exempt_staged_snapshots(engine: Engine, role: ClusterRole, executor: Executor) -> None:
    """Keeps the quota from counting a standby's data twice while it is seeded.

    The source's snapshot is staged in the state table. So that table does not count until the
    snapshot is installed, and its deleted rows are dropped on `executor`.
    """
    loop = asyncio.get_running_loop()

    def update_exemption(_: object = None) -> None:
        engine.counts_state_table = role.has_complete_copy

    def on_role_change() -> None:
        if role.has_complete_copy and not engine.counts_state_table:
            compacted = loop.run_in_executor(executor, engine.compact_state_table)
            compacted.add_done_callback(update_exemption)
        else:
            update_exemption()

    update_exemption()
    role.on_change.append(on_role_change)


class SpaceQuotaMonitor:
    """Checks the database size as entries are applied, and raises the NOSPACE alarm when it exceeds
    the quota.
    """

    def __init__(
        self,
        *,
        proposer: Proposer,
        replica: Replica,
        keyspace: Keyspace,
        alarms: AlarmStore,
        db_size: Callable[[], int],
        quota_bytes: int,
        memory_used: Callable[[], int],
        max_memory_bytes: int,
        log: Logger,
    ) -> None:
        """`db_size` returns bytes. `quota_bytes` is `--quota-backend-bytes`: 0 for the default,
        negative for no quota. `memory_used` returns the bytes of the key index and the leases.
        """
        self._proposer = proposer
        self._replica = replica
        self.db_size = db_size
        self.memory_used = memory_used
        self.max_memory_bytes = max_memory_bytes
        self._last_memory_bytes = memory_used()
        self._log = log
        self._alarms = alarms
        self._counters = keyspace.counters
        self.quota_bytes = 0
        self.on_near_quota: list[Callable[[], None]] = []
        """Called whenever a check finds the database near or over the quota."""
        self._next_check_bytes = 0
        """The value of `KeyspaceCounters.written_bytes` at which the database size is next checked;
        0 means after the next put.
        """
        self._last_put_count = self._counters.puts
        self.set_quota(quota_bytes)

    def set_quota(self, quota_bytes: int) -> None:
        """Changes the quota, which is checked after the next put. See `__init__` for the value."""
        self.quota_bytes = sys.maxsize if quota_bytes < 0 else configured_space_quota(quota_bytes)
        self._next_check_bytes = 0

    def check(self) -> None:
        """Checks the database size if that is due. Call it after each applied entry.

        It usually costs a few comparisons. The alarm is at most a few puts late.
        """
        memory_bytes = self.memory_used()
        has_grown = memory_bytes > self._last_memory_bytes
        self._last_memory_bytes = memory_bytes
        if NOSPACE in self._alarms:
            # Once the alarm is cleared, the next size check must wait for a put. Setting
            # `_next_check_bytes` to 0 means "after the put count changes". Other writes must not
            # trigger the check: a compaction also writes to the backend, but it frees space, and
            # must not raise the alarm again.
            self._next_check_bytes = 0
            self._last_put_count = self._counters.puts
        elif has_grown and memory_bytes > self.max_memory_bytes:
            self._log.warn(
                "keys and leases exceed their share of the memory; raising the NOSPACE alarm",
                size=memory_bytes,
                limit=self.max_memory_bytes,
                advice="delete keys or revoke leases; the member then clears the alarm. "
                "Or restart with more memory",
            )
            self._raise_alarm()
        elif self._counters.written_bytes >= self._next_check_bytes and (
            self._next_check_bytes or self._counters.puts != self._last_put_count
        ):
            size = self.db_size()
            interval_bytes = min(
                _MAX_CHECK_INTERVAL_BYTES,
                max(
                    _MIN_CHECK_INTERVAL_BYTES, (self.quota_bytes - size) // _REMAINING_SPACE_DIVISOR
                ),
            )
            self._next_check_bytes = self._counters.written_bytes + interval_bytes
            if size > NEAR_QUOTA_FRACTION * self.quota_bytes:
                for callback in self.on_near_quota:
                    callback()
            if size > self.quota_bytes:
                self._log.warn(
                    "database space exceeded; raising the NOSPACE alarm",
                    size=size,
                    quota=self.quota_bytes,
                    advice="delete keys and compact; the member then defragments and clears the "
                    "alarm. Or raise quota-backend-bytes with `rusd config set`",
                )
                self._raise_alarm()

    @property
    def is_memory_short(self) -> bool:
        """Whether keys and leases use too much memory for the NOSPACE alarm to be cleared."""
        return self.memory_used() > _CLEAR_ALARM_FRACTION * self.max_memory_bytes

    def excess_bytes(self) -> int:
        """Returns the bytes to free before the NOSPACE alarm can be cleared; 0 without an alarm."""
        return (
            max(0, self.db_size() - int(_CLEAR_ALARM_FRACTION * self.quota_bytes))
            if NOSPACE in self._alarms
            else 0
        )

    def _raise_alarm(self) -> None:
        self._proposer.raise_alarm(NOSPACE, self._replica.id)
