"""Divides a member's memory among everything whose size clients control (decision 0022).

The rest is for the interpreter, the key index, RocksDB's memtables and the Raft log.
"""

from dataclasses import dataclass
from typing import Final

from rusd.runtime.syscalls import memory_limit_bytes

_MIB: Final = 1 << 20


@dataclass(frozen=True, slots=True)
class MemoryPlan:
    """The shares of a member's memory, in bytes."""

    total_bytes: int
    transfer_bytes: int
    """Requests being received, and responses being built or sent: the `MemoryBudget`."""
    watcher_bytes: int
    """Watchers. They have their own share because they stay, so that waiting would not help."""
    write_queue_bytes: int
    """The messages of the writes that wait for a log entry."""
    value_cache_bytes: int
    block_cache_bytes: int


def plan_memory() -> MemoryPlan:
    """Returns the shares of the machine's memory, or of the cgroup's limit if that is lower."""
    total = memory_limit_bytes()
    return MemoryPlan(
        total_bytes=total,
        transfer_bytes=total * 5 // 16,
        watcher_bytes=total // 8,
        write_queue_bytes=min(total // 16, 256 * _MIB),
        value_cache_bytes=min(total // 16, 128 * _MIB),
        block_cache_bytes=min(total // 32, 32 * _MIB),
    )
