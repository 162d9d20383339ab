"""The Lock service: distributed locks that are held until unlocked or until their lease ends."""

from typing import Final

from rusd.api.async_handlers import CallTasks, Send
from rusd.api.concurrency import take_place, wait_turn
from rusd.api.local_client import CallError, InnerClient
from rusd.pb.lock_pb2 import LockRequest, LockResponse, UnlockRequest, UnlockResponse
from rusd.wire.inprocess import Loopback
from rusd.wire.service import StreamMethod

_SERVICE: Final = "/v3lockpb.Lock/"


class Lock:
    """Implements `v3lockpb.Lock` on top of this member's KV, Lease and Watch services."""

    def __init__(self, channel: Loopback) -> None:
        self.tasks = CallTasks(channel)

    def methods(self) -> list[StreamMethod]:
        """Returns the service's gRPC methods."""
        method = self.tasks.method
        return [
            method(_SERVICE + "Lock", LockRequest, self._lock),
            method(_SERVICE + "Unlock", UnlockRequest, self._unlock),
        ]

    async def _lock(self, client: InnerClient, request: LockRequest, send: Send) -> None:
        place = await take_place(client, request.name, request.lease, b"")
        header = await wait_turn(client, place)
        if header is None:
            raise CallError("mutex: session is expired")
        await send(LockResponse(header=header, key=place.key))

    async def _unlock(self, client: InnerClient, request: UnlockRequest, send: Send) -> None:
        await send(UnlockResponse(header=(await client.delete(request.key)).header))
