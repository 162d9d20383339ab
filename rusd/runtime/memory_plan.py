"""Divides a member's memory among everything whose size clients control (decision 0022).

The rest is for the interpreter, the key index, RocksDB's memtables and the Raft log.
"""

from dataclasses import dataclass
from typing import Final

from rusd.runtime.syscalls import memory_limit_bytes

_MIB: Final = 1 << 20

_configured_bytes = 0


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


def limit_memory(size_bytes: int) -> None:
    """Sets `--memory-limit` for this process, before it opens a member. 0 means no limit."""
    global _configured_bytes
    _configured_bytes = size_bytes


def plan_memory() -> MemoryPlan:
    """Returns the shares of the least of the machine's memory, the cgroup's limit and
    `--memory-limit`.
    """
    total = memory_limit_bytes()
    total = min(total, _configured_bytes or total)
    return MemoryPlan(
        total_bytes=total,
        transfer_bytes=total * 5 // 16,
        watcher_bytes=total // 8,
        write_queue_bytes=min(total // 16, 256 * _MIB),
        value_cache_bytes=min(total // 16, 128 * _MIB),
        block_cache_bytes=min(total // 32, 32 * _MIB),
    )
