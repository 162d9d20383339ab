"""Handles the frames of established links. Unlike dialing and accepting, this is compiled."""

import asyncio
from collections.abc import Callable, Mapping

from rusd.peers.connection import PeerConnection, TransportContext
from rusd.peers.errors import PeerProtocolError
from rusd.peers.protocol import (
    PONG_FRAME,
    ConnectionType,
    FrameIterator,
    FrameKind,
    PeerMethod,
    decode_message,
    decode_rpc_request,
)
from rusd.peers.rpc_client import RpcClient
from rusd.peers.rpc_server import RpcDispatcher, RpcHandler
from rusd.raft.message import Message


class InboundLink:
    """Handles the Raft messages, RPCs and pings that another member sends on an inbound CONTROL or
    BULK connection. Implements `FrameHandler`.
    """

    def __init__(
        self,
        context: TransportContext,
        connection: PeerConnection,
        member: int,
        purpose: int,
        rpc_handlers: Mapping[int, RpcHandler],
        on_messages: Callable[[list[Message]], None],
        on_lost: Callable[["InboundLink", str], None],
    ) -> None:
        """Creates the handler for an accepted connection from `member`. `purpose` is its
        `ConnectionType`.
        """
        self.connection = connection
        self.member = member
        self.purpose = purpose
        self.connected_at = asyncio.get_running_loop().time()
        self._local_id = context.member_id
        self._rpc_handlers = rpc_handlers
        self._on_messages = on_messages
        self._on_lost = on_lost
        self._rpc_dispatcher = RpcDispatcher(context, connection, member, context.limits.max_calls)

    def handle_frames(self, connection: PeerConnection, frames: FrameIterator) -> None:
        messages: list[Message] = []
        try:
            for kind, payload in frames:
                if kind == FrameKind.MESSAGE:
                    message = decode_message(payload)
                    if message.to == self._local_id and message.sender == self.member:
                        messages.append(message)
                elif kind == FrameKind.PING:
                    connection.enqueue(PONG_FRAME)
                elif kind == FrameKind.CALL:
                    call = decode_rpc_request(payload)
                    if self.purpose == ConnectionType.BULK and call.method != PeerMethod.LINK_PROBE:
                        raise PeerProtocolError(f"unexpected frame of kind {kind}")
                    self._rpc_dispatcher.dispatch(call, self._rpc_handlers.get(call.method))
                else:
                    raise PeerProtocolError(f"unexpected frame of kind {kind}")
        finally:
            if messages:
                self._on_messages(messages)
            connection.flush()

    def on_connection_lost(self, _connection: PeerConnection, reason: str) -> None:
        self._rpc_dispatcher.cancel()
        self._on_lost(self, reason)


class ResponseHandler:
    """Handles what a member sends back on an outbound connection: RPC responses, pongs, and
    requests to open a connection for it. Implements `FrameHandler`.
    """

    def __init__(
        self,
        calls: RpcClient,
        dial_reverse: Callable[[], None] | None,
        on_lost: Callable[[PeerConnection, str], None],
    ) -> None:
        """`dial_reverse` is None on a BULK connection, which carries no such requests."""
        self._calls = calls
        self._dial_reverse = dial_reverse
        self._on_lost = on_lost

    def handle_frames(self, connection: PeerConnection, frames: FrameIterator) -> None:
        for kind, payload in frames:
            if kind == FrameKind.ANSWER:
                self._calls.handle_response(payload)
            elif kind == FrameKind.PONG:
                connection.on_pong()
            elif kind == FrameKind.LEND and self._dial_reverse is not None:
                self._dial_reverse()
            else:
                raise PeerProtocolError(f"unexpected frame of kind {kind}")

    def on_connection_lost(self, connection: PeerConnection, reason: str) -> None:
        self._on_lost(connection, reason)
