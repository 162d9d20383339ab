"""Transfers the leadership to another member, and waits until that member leads."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from rusd.node import errors
from rusd.node.replica import Replica
from rusd.statemachine.membership import Membership

_FAREWELL: Final = 1.0
"""Seconds for which `Transfer.away` waits for the successor."""


class Transfer:
    """Leadership transfers (thesis, 3.10)."""

    def __init__(
        self,
        replica: Replica,
        membership: Membership,
        timeout: float,
        is_reachable: Callable[[int], bool],
    ) -> None:
        """`timeout` is in seconds."""
        self._replica, self._membership, self._timeout = replica, membership, timeout
        self._is_reachable = is_reachable

    async def to(self, target: int) -> None:
        """Returns when the member `target` leads. Raises a TransferError."""
        replica = self._replica
        if not replica.is_leader:
            raise errors.NotLeaderError
        member = self._membership.members.get(target)
        if member is None or member.isLearner:
            raise errors.BadTransfereeError
        if target == replica.id:
            return
        arrived = asyncio.Event()

        def look() -> None:
            if replica.leader == target:
                arrived.set()

        replica.on_leader_change.append(look)
        try:
            replica.raw.transfer_leader(target)
            replica.run()
            async with asyncio.timeout(self._timeout):
                await arrived.wait()
        except TimeoutError:
            raise errors.TransferTimedOutError from None
        finally:
            replica.on_leader_change.remove(look)

    async def away(self) -> None:
        """Transfers the leadership to the reachable voter with most of the log, if there is one, so
        that the cluster need not wait for an election.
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
            with suppress(errors.TransferError, TimeoutError):
                async with asyncio.timeout(_FAREWELL):
                    await self.to(best[1])
