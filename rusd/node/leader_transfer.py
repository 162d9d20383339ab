"""Transfers leadership to another member and waits for the transfer to complete."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from rusd.node import errors
from rusd.node.replica import Replica
from rusd.statemachine.membership import Membership

_BEST_EFFORT_TIMEOUT_S: Final = 1.0
"""How long `LeaderTransfer.transfer_to_best_voter` waits for the new leader."""


class LeaderTransfer:
    """Performs leader transfers on behalf of this member (Raft thesis, 3.10)."""

    def __init__(
        self,
        replica: Replica,
        membership: Membership,
        timeout: float,
        is_reachable: Callable[[int], bool],
    ) -> None:
        """`timeout` is how long `transfer_to` waits, in seconds."""
        self._replica, self._membership, self._timeout = replica, membership, timeout
        self._is_reachable = is_reachable

    async def transfer_to(self, target: int) -> None:
        """Transfers leadership to `target` and waits until it is the leader.

        Raises NotLeaderError, BadTransfereeError or TransferTimedOutError.
        """
        replica = self._replica
        if not replica.is_leader:
            raise errors.NotLeaderError
        member = self._membership.members.get(target)
        if member is None or member.isLearner:
            raise errors.BadTransfereeError
        if target == replica.id:
            return
        transferred = asyncio.Event()

        def check_leader() -> None:
            if replica.leader == target:
                transferred.set()

        replica.on_leader_change.append(check_leader)
        try:
            replica.raw.transfer_leader(target)
            replica.run()
            async with asyncio.timeout(self._timeout):
                await transferred.wait()
        except TimeoutError:
            raise errors.TransferTimedOutError from None
        finally:
            replica.on_leader_change.remove(check_leader)

    async def transfer_to_best_voter(self) -> None:
        """Transfers leadership to the most up-to-date reachable voter, if any, ignoring failures.

        This spares the cluster an election timeout when this member is about to become unavailable.
        """
        replica = self._replica
        best = max(
            (
                (progress.match, member)
                for member, progress in replica.raw.progress().items()
                if member in replica.raw.conf_state.voters
                and member != replica.id
                and self._is_reachable(member)
            ),
            default=None,
        )
        if best is not None:
            with suppress(errors.LeaderTransferError, TimeoutError):
                async with asyncio.timeout(_BEST_EFFORT_TIMEOUT_S):
                    await self.transfer_to(best[1])
