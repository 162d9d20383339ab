"""A server without sockets, for tests with `in_virtual_time` and the `virtual_clock` fixture."""

import asyncio
import logging
from typing import Any

from rusd.wire.dispatcher import BatchDispatcher
from rusd.wire.http import HttpHandler
from rusd.wire.inprocess import InProcessChannel
from rusd.wire.server import Server, ServerLimits
from rusd.wire.service import RequestHeaders
from tests.support.node.virtual_time import block_loop, now
from tests.support.wire.harness import FakeService, http
from tests.support.wire.memory_socket import MemorySocket, connect


class VirtualServer(Server):
    """Serves a `FakeService`."""

    def __init__(self, handler: HttpHandler = http, **limits: Any) -> None:
        block_loop(1000)  # so that no point in time equals a duration
        log = logging.getLogger("wire")
        self.service = FakeService()
        channel = InProcessChannel(BatchDispatcher((), log, now=now), {})
        super().__init__(self.service.methods(), handler, ServerLimits(**limits), log, channel)

    async def dial(self, data: bytes) -> MemorySocket:
        """Returns a new connection, after the server has processed `data` from it."""
        await (client := connect(self)).deliver(data)
        return client

    def events(self) -> list[str]:
        return [" ".join(event).strip() for event in self.service.events.queue]

    def finished_calls(self) -> dict[int, int]:
        """Returns the counts by status code, for a test of one method with no open calls."""
        counts = self.counts()
        assert not any(counts.open.values())
        return {code: count for (_, code), count in counts.finished.items() if count}


def head(method: str, timeout_s: float | None = None) -> RequestHeaders:
    return RequestHeaders(f"/test.Test/{method}".encode(), {}, timeout_s)


async def settle() -> None:
    """Waits until the event loop is idle."""
    await asyncio.sleep(1e-6)
