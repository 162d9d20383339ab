"""Transfers leadership to another member and waits for the transfer to complete."""

import asyncio

from rusd.node import errors
from rusd.node.replica import Replica
from rusd.statemachine.membership import Membership


class LeaderTransfer:
    """Performs leader transfers on behalf of this member (Raft thesis, 3.10)."""

    def __init__(self, replica: Replica, membership: Membership, timeout: float) -> None:
        """`timeout` is how long `transfer_to` waits, in seconds."""
        self._replica = replica
        self._membership = membership
        self._timeout = timeout

    async def transfer_to(self, target: int, reason: str = "was asked to by a client") -> None:
        """Transfers leadership to `target` and waits until it is the leader.

        `reason` follows this member's name in the target's `ElectionLog`.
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
            replica.raw.transfer_leader(target, reason.encode())
            replica.run()
            async with asyncio.timeout(self._timeout):
                await transferred.wait()
        except TimeoutError:
            raise errors.TransferTimedOutError from None
        finally:
            replica.on_leader_change.remove(check_leader)
