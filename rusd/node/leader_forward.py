"""Runs a leader-only operation from any member, by forwarding it to the current leader."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, TypeVar

from rusd.node.errors import NoLeaderError, TimedOutError
from rusd.node.replica import Replica
from rusd.peers.errors import PeerUnreachableError
from rusd.peers.transport import Peers

T = TypeVar("T")

RETRY_INTERVAL_S: Final = 0.05
"""The delay between attempts to reach a leader."""


async def call_leader(
    replica: Replica, peers: Peers, method: int, body: bytes, timeout: float
) -> bytes:
    """Calls an RPC method on the leader, like `PeerTransport.call`.

    It also raises PeerUnreachableError as soon as the leader changes, because the connections to a
    lost machine stay open for longer than an election. The call may then have been executed.
    """
    leader = replica.leader
    scope = asyncio.timeout(None)
    cancel = partial(_cancel_if_replaced, replica, leader, scope)
    replica.on_leader_change.append(cancel)
    try:
        async with scope:
            return await peers.call(leader, method, body, timeout)
    except TimeoutError:
        if scope.expired():
            raise PeerUnreachableError(f"member {leader:x} is no longer the leader") from None
        raise
    finally:
        replica.on_leader_change.remove(cancel)
        # Break a reference cycle, which only the garbage collector could free: these variables
        # refer to the task, and the traceback of the task's cancellation refers to this frame.
        del scope, cancel


def _cancel_if_replaced(replica: Replica, leader: int, scope: asyncio.Timeout) -> None:
    if replica.leader != leader and scope.when() is None:
        scope.reschedule(replica.loop.time())


async def run_on_leader(
    replica: Replica,
    timeout: float,
    run_locally: Callable[[], Awaitable[T]],
    forward: Callable[[float], Awaitable[T]],
    retry_on: tuple[type[Exception], ...],
) -> T:
    """Runs an operation on the leader, retrying across leader changes for up to `timeout` seconds.

    Calls `run_locally()` if this member is the leader, and otherwise `forward(seconds_left)`,
    which must use `call_leader`. Retries after the errors in `retry_on`, and propagates all others.
    At the deadline it raises TimedOutError, or NoLeaderError if there is no leader.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout
    while (seconds_left := deadline - loop.time()) > 0:
        try:
            if replica.is_leader:
                return await run_locally()
            if replica.leader:
                return await forward(seconds_left)
        except retry_on:
            pass
        await asyncio.sleep(RETRY_INTERVAL_S)
    raise TimedOutError if replica.leader else NoLeaderError
