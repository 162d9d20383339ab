"""Shares a member's pool of memory among stored data, watchers and transfers (decision 0022).

Stored data takes what it needs, and is bounded by the NOSPACE alarm. Watchers may use most of the
rest. Transfers get what those two leave, because only they can wait.
"""

from collections.abc import Callable

from rusd.mvcc.store.response_budget import ResponseBudget
from rusd.runtime.memory_plan import MemoryPlan
from rusd.wire.memory_budget import MemoryBudget


class MemoryPool:
    """Resizes the `MemoryBudget` and the largest response as stored data and watchers change."""

    def __init__(
        self,
        plan: MemoryPlan,
        stored_bytes: Callable[[], int],
        transfers: MemoryBudget,
        responses: ResponseBudget,
    ) -> None:
        self.plan = plan
        """A new plan takes effect at the next `rebalance`."""
        self._stored_bytes = stored_bytes
        self.transfers = transfers
        self._responses = responses
        self._transfer_bytes = plan.max_share_bytes

    def rebalance(self, watcher_bytes: int) -> int:
        """Records the memory that watchers use, and returns how much they may use."""
        stored_bytes = self._stored_bytes()
        transfer_bytes = self.plan.transfer_bytes(stored_bytes + watcher_bytes)
        if transfer_bytes != self._transfer_bytes:
            self._transfer_bytes = transfer_bytes
            self.transfers.resize(transfer_bytes)
            self._responses.resize(transfer_bytes)
        return self.plan.watcher_bytes(stored_bytes)
