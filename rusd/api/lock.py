"""The Lock service: distributed locks that are held until unlocked or until their lease ends."""

from typing import Final

from rusd.api.async_handlers import HandlerTasks, SendResponse
from rusd.api.authenticator import Authenticator
from rusd.api.concurrency import enqueue_waiter, wait_until_first
from rusd.api.local_client import LocalCallError, LocalClient
from rusd.api.rpc import Rpc
from rusd.pb.lock_pb2 import LockRequest, LockResponse, UnlockRequest, UnlockResponse
from rusd.wire.inprocess import InProcessChannel

_SERVICE: Final = "/v3lockpb.Lock/"


class LockService:
    """Implements `v3lockpb.Lock` on top of this member's KV, Lease and Watch services."""

    def __init__(self, channel: InProcessChannel, authenticator: Authenticator) -> None:
        self.tasks = HandlerTasks(channel, authenticator)

    def rpcs(self) -> list[Rpc]:
        """Returns the service's RPCs."""
        declare = self.tasks.rpc
        return [
            declare(_SERVICE + "Lock", LockRequest, self._lock, "lock/lock"),
            declare(_SERVICE + "Unlock", UnlockRequest, self._unlock, "lock/unlock"),
        ]

    async def _lock(self, client: LocalClient, request: LockRequest, send: SendResponse) -> None:
        waiter = await enqueue_waiter(client, request.name, request.lease, b"")
        header = await wait_until_first(client, waiter)
        if header is None:
            raise LocalCallError("mutex: session is expired")
        send(LockResponse(header=header, key=waiter.key))

    async def _unlock(
        self, client: LocalClient, request: UnlockRequest, send: SendResponse
    ) -> None:
        send(UnlockResponse(header=(await client.delete(request.key)).header))
