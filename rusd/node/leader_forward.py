"""Lets any member take requests that only the leader can carry out."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from rusd.node.errors import NoLeaderError, TimedOutError
from rusd.node.replica import Replica

T = TypeVar("T")

_AGAIN: Final = 0.05
"""Seconds between two attempts to find a leader."""


async def by_leader(
    replica: Replica,
    timeout: float,
    here: Callable[[], Awaitable[T]],
    there: Callable[[int, float], Awaitable[T]],
    lost: tuple[type[Exception], ...],
) -> T:
    """Runs `here()` if this member leads, else `there(leader, seconds left)`, within `timeout`
    seconds, and again with the next leader after the errors in `lost`. Raises TimedOutError,
    NoLeaderError, and the other errors of both.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout
    while (left := deadline - loop.time()) > 0:
        try:
            if replica.is_leader:
                return await here()
            if replica.leader:
                return await there(replica.leader, left)
        except lost:
            pass
        await asyncio.sleep(_AGAIN)
    raise TimedOutError if replica.leader else NoLeaderError
