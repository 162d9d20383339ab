"""Recording fakes for both sides of a gRPC stream: the transport and the service's handler."""

import asyncio
from collections.abc import Sequence
from typing import Any, cast

from rusd.wire.grpc import Status
from rusd.wire.http2.streams import Stream
from rusd.wire.service import RequestHeaders
from tests.unit.running import SECONDS, Recorder


class RecordedStream:
    """A server stream that records what is sent. Set `congested` to model a client that does not
    read.
    """

    def __init__(
        self, metadata: dict[bytes, bytes] | None = None, common_name: str | None = None
    ) -> None:
        """`metadata` has the call's headers, and `common_name` is that of the client's
        certificate.
        """
        self.head = RequestHeaders(b"", metadata or {})
        self.connection = Recorder()
        self.connection.common_name = common_name
        self.closed = False
        self.sent: list[bytes] = []
        self.ended: list[Status | None] = []
        self.congested = False
        self._changed = asyncio.Event()

    def send(self, *parts: bytes) -> None:
        """Records a message. Like the real transport, it ignores messages after the stream has
        ended.
        """
        if not self.ended:
            self.sent.append(b"".join(parts))
            self._changed.set()

    def send_alike(self, starts: Sequence[bytes], rest: bytes) -> None:
        for start in starts:
            self.send(start, rest)

    def finish(self, status: Status | None = None) -> None:
        if not self.ended:
            self.ended.append(status)
            self._changed.set()

    async def messages(self, count: int) -> list[bytes]:
        """Waits until `count` messages are recorded, and returns all of them."""
        async with asyncio.timeout(SECONDS):
            while len(self.sent) < count:
                self._changed.clear()
                await self._changed.wait()
        return self.sent

    @property
    def stream(self) -> Stream:
        return cast(Stream, self)

    @property
    def ending(self) -> bytes | None:
        return b"trailers" if self.ended else None


class Handler:
    """A stream handler that records its callbacks."""

    def __init__(self) -> None:
        self.heard: list[Any] = []

    def message(self, data: bytes) -> None:
        self.heard.append(data)

    def half_closed(self) -> None:
        self.heard.append("half closed")

    def closed(self) -> None:
        self.heard.append("closed")

    def writable(self) -> None:
        self.heard.append("writable")
