"""Divides a member's memory among everything whose size clients control (decision 0022).

One pool holds the key index and the leases, the watchers, and the requests and responses in
transit. The rest is for the interpreter, the caches, RocksDB's memtables and the Raft log.
"""

from dataclasses import dataclass
from typing import Final

from rusd.runtime.syscalls import memory_limit_bytes

_MIB: Final = 1 << 20

_configured_bytes = 0
_system_bytes = 0
"""The latest result of `memory_limit_bytes`, or 0 before the first."""


@dataclass(frozen=True, slots=True)
class MemoryPlan:
    """The division of a member's memory. All sizes are in bytes."""

    total_bytes: int
    pool_bytes: int
    max_share_bytes: int
    """The upper limit on the pool's share for stored data, and on its share for transfers."""
    min_share_bytes: int
    """The memory that watchers, transfers and the write queue are each guaranteed."""
    value_cache_bytes: int
    block_cache_bytes: int

    @property
    def nearly_full_bytes(self) -> int:
        """The resident memory above which the process is about to exceed `total_bytes`."""
        return self.total_bytes - self.min_share_bytes

    def watcher_bytes(self, stored_bytes: int) -> int:
        """Returns the memory for watchers, beside a key index and leases of `stored_bytes`."""
        return max(self.min_share_bytes, self.pool_bytes - stored_bytes - self.min_share_bytes)

    def transfer_bytes(self, lasting_bytes: int) -> int:
        """Returns the size of the `MemoryBudget`, given the bytes of stored data and watchers."""
        return max(self.min_share_bytes, min(self.pool_bytes - lasting_bytes, self.max_share_bytes))


def limit_memory(size_bytes: int) -> None:
    """Sets `--memory-limit` for this process, before it opens a member. 0 means no limit."""
    global _configured_bytes
    _configured_bytes = size_bytes


def replan_memory() -> MemoryPlan:
    """Reads the limits again, and returns the new `plan_memory`. Raises OSError."""
    global _system_bytes
    _system_bytes = memory_limit_bytes()
    return plan_memory()


def plan_memory() -> MemoryPlan:
    """Divides the least of the machine's memory, the cgroups' limits and `--memory-limit`. Only
    the first call reads the limits, and can raise OSError.
    """
    if not _system_bytes:
        return replan_memory()
    total = min(_system_bytes, _configured_bytes or _system_bytes)
    return MemoryPlan(
        total_bytes=total,
        pool_bytes=total * 5 // 8,
        max_share_bytes=total // 2,
        min_share_bytes=total // 16,
        value_cache_bytes=min(total // 16, 128 * _MIB),
        block_cache_bytes=min(total // 32, 32 * _MIB),
    )
