"""Runs a leader-only operation from any member, by forwarding it to the current leader."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from rusd.node.errors import NoLeaderError, TimedOutError
from rusd.node.replica import Replica

T = TypeVar("T")

_RETRY_INTERVAL_S: Final = 0.05
"""The delay between attempts to reach a leader."""


async def run_on_leader(
    replica: Replica,
    timeout: float,
    run_locally: Callable[[], Awaitable[T]],
    forward: Callable[[int, float], Awaitable[T]],
    retry_on: tuple[type[Exception], ...],
) -> T:
    """Runs an operation on the leader, retrying across leader changes for up to `timeout` seconds.

    Calls `run_locally()` if this member is the leader, and `forward(leader_id, seconds_left)`
    otherwise. Retries after the errors in `retry_on`, and propagates all others. At the deadline it
    raises TimedOutError, or NoLeaderError if there is no leader.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout
    while (seconds_left := deadline - loop.time()) > 0:
        try:
            if replica.is_leader:
                return await run_locally()
            if replica.leader:
                return await forward(replica.leader, seconds_left)
        except retry_on:
            pass
        await asyncio.sleep(_RETRY_INTERVAL_S)
    raise TimedOutError if replica.leader else NoLeaderError
