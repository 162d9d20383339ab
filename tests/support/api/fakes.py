"""Recording fakes for both sides of a gRPC stream: the transport and the service's handler."""

import asyncio
from collections.abc import Sequence
from typing import Any, cast

from rusd.api.rpc import Rpc, Streaming
from rusd.wire.grpc import Status
from rusd.wire.http2.streams import Stream
from rusd.wire.service import RequestHeaders
from tests.support.inprocess_member import WAIT_TIMEOUT_S, ResponseRecorder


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
        self.connection = ResponseRecorder()
        self.connection.common_name = common_name
        self.response_slot = None
        self.closed = False
        self.sent: list[bytes] = []
        self.final_statuses: list[Status | None] = []
        self.congested = False
        self._changed = asyncio.Event()

    def send(self, *parts: bytes) -> None:
        """Records a message. Like the real transport, it ignores messages after the stream has
        ended.
        """
        if not self.final_statuses:
            self.sent.append(b"".join(parts))
            self._changed.set()

    def send_with_common_suffix(self, starts: Sequence[bytes], rest: bytes) -> None:
        for start in starts:
            self.send(start, rest)

    def finish(self, status: Status | None = None) -> None:
        if not self.final_statuses:
            self.final_statuses.append(status)
            self._changed.set()

    async def messages(self, count: int) -> list[bytes]:
        """Waits until `count` messages are recorded, and returns all of them."""
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while len(self.sent) < count:
                self._changed.clear()
                await self._changed.wait()
        return self.sent

    @property
    def stream(self) -> Stream:
        return cast(Stream, self)

    @property
    def final_status(self) -> bytes | None:
        return b"trailers" if self.final_statuses else None


class RecordingStreamHandler:
    """A stream handler that records its callbacks."""

    def __init__(self) -> None:
        self.events: list[Any] = []

    def message(self, data: bytes) -> None:
        self.events.append(data)

    def half_closed(self) -> None:
        self.events.append("half closed")

    def closed(self) -> None:
        self.events.append("closed")

    def writable(self) -> None:
        self.events.append("writable")


def only_stream(rpcs: Sequence[Rpc]) -> Streaming:
    """Returns the handler of a service whose one RPC is a stream."""
    (only,) = rpcs
    assert isinstance(only.handler, Streaming)
    return only.handler
