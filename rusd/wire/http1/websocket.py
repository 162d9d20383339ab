"""WebSocket (RFC 6455) on an HTTP/1.1 connection. The `websockets` package does the framing."""

from collections import deque
from collections.abc import Callable
from typing import Final

from websockets.datastructures import Headers
from websockets.frames import CloseCode, Frame, Opcode
from websockets.http11 import Request
from websockets.protocol import State
from websockets.server import ServerProtocol

from rusd.wire.http import HeaderFields, HttpRequest, HttpResponse, HttpStreamListener
from rusd.wire.http1.connection import Http1Exchange
from rusd.wire.round_robin import RoundRobinScheduler

_HANDSHAKE_REQUEST_FIELDS: Final = ("sec-websocket-key", "sec-websocket-version")
_HANDSHAKE_RESPONSE_FIELDS: Final = ("Upgrade", "Connection", "Sec-WebSocket-Accept")
_DATA_OPCODES: Final = (Opcode.TEXT, Opcode.BINARY, Opcode.CONT)


class WebSocket:
    """The server side of one WebSocket.

    To the handler it is an `HttpExchange`: each line of the response body is one text message, the
    status and the headers are dropped, and the end of the response closes the socket. To the
    connection it is an `UpgradedProtocol`, which takes no input while a message waits for
    `receive`.
    """

    def __init__(self, exchange: Http1Exchange, scheduler: RoundRobinScheduler) -> None:
        """Messages are delivered within the time slices of `scheduler`. Call `accept` next."""
        self.headers: list[tuple[str, str]] = []
        self.listener: HttpStreamListener | None = None
        self.secure = exchange.secure
        self.remote = exchange.remote
        self.is_finished = False
        self._exchange = exchange
        self._scheduler = scheduler
        self._protocol = ServerProtocol(state=State.OPEN, max_size=exchange.max_body_bytes)
        self._partial_frame_bytes = 0
        """About how much of an incomplete frame `_protocol` holds."""
        self._partial_message = bytearray()
        self._messages: deque[bytes] = deque()
        self._message_bytes = 0
        """The size of `_messages`."""
        self._delivered_bytes = 0
        """The size of the delivered messages that the handler may still hold."""
        self._on_message: Callable[[bytes], None] | None = None
        self._is_discarding = False
        self._is_sending_fragments = False

    def accept(self, request: HttpRequest, subprotocol: str | None) -> None:
        """Completes the opening handshake. If that is invalid, responds with 400 and finishes."""
        headers = Headers(Connection="Upgrade", Upgrade="websocket")
        for name in _HANDSHAKE_REQUEST_FIELDS:
            value = request.headers.get(name, "")
            headers[name] = value if value.isascii() and value.isprintable() else ""
        response = self._protocol.accept(Request("/", headers))
        if response.status_code != 101:
            self.is_finished = True
            versions = (("Sec-WebSocket-Version", "13"),)
            self._exchange.respond(HttpResponse(400, bytes(response.body), headers=versions))
            return
        fields = [(name, response.headers[name]) for name in _HANDSHAKE_RESPONSE_FIELDS]
        if subprotocol is not None:
            fields.append(("Sec-WebSocket-Protocol", subprotocol))
        self._exchange.switch_protocols(fields, self)

    # --- called by the HTTP handler ----------------------------------------------------------

    def receive(self, on_message: Callable[[bytes], None], held_bytes: int = 0) -> None:
        """Passes the next message to `on_message`, unless the socket closes first.

        `held_bytes` is what the handler keeps of earlier messages. It counts towards the memory
        budget, and towards the size limit of the next message.
        """
        if not self.is_finished:
            self._delivered_bytes = held_bytes
            self._on_message = on_message
            self._schedule_delivery()

    def discard_messages(self) -> None:
        """Drops all further messages, so that the control frames behind them are still read."""
        self._is_discarding = True
        self._drop_messages()
        self._exchange.resume_input()

    @property
    def congested(self) -> bool:
        return self._exchange.congested

    def respond(self, response: HttpResponse) -> None:
        self._send_text(response.body, is_last=True)
        self.end()

    def begin(self, status: int, headers: HeaderFields) -> None:
        """Does nothing: the handshake was the HTTP response."""

    def write(self, data: bytes) -> None:
        """Sends one line with its newline, or a part of a line."""
        self._send_text(data.removesuffix(b"\n"), is_last=data.endswith(b"\n"))

    def end(self) -> None:
        if self._is_sending_fragments:
            self._send_text(b"", is_last=True)
        self.listener = None
        self._close(CloseCode.NORMAL_CLOSURE)

    # --- called by the HTTP/1.1 connection ---------------------------------------------------

    @property
    def wants_input(self) -> bool:
        return not self._messages

    @property
    def buffered_bytes(self) -> int:
        incomplete = self._partial_frame_bytes + len(self._partial_message)
        return incomplete + self._message_bytes + self._delivered_bytes

    def feed(self, data: bytes) -> None:
        self._partial_frame_bytes += len(data)
        self._protocol.receive_data(data)
        for frame in self._protocol.events_received():
            assert isinstance(frame, Frame)
            self._partial_frame_bytes = 0
            if frame.opcode in _DATA_OPCODES and not self._is_discarding:
                self._partial_message += frame.data
                if frame.fin:
                    self._messages.append(bytes(self._partial_message))
                    self._message_bytes += len(self._partial_message)
                    self._partial_message.clear()
            # `_protocol` keeps its last frame until the next one is complete. Empty the frame, or
            # its payload would stay in memory without counting towards the memory budget.
            frame.data = b""
        if self._protocol.state is State.OPEN:
            # Send the pongs that `_protocol` has queued in response to the client's pings.
            self._flush()
            self._schedule_delivery()
        else:
            # `_protocol` got a close frame or invalid input, and has queued its own close frame.
            # Send that frame, and end the call.
            self._close(CloseCode.NORMAL_CLOSURE)

    def drain(self) -> None:
        # The server is shutting down. `listener` is set while the HTTP handler parses a request or
        # runs a call on this WebSocket. Otherwise there is nothing to wait for, so close now.
        if self.listener is None:
            self._close(CloseCode.GOING_AWAY)

    def writable(self) -> None:
        if self.listener is not None:
            self.listener.writable()

    def closed(self) -> None:
        self._close(CloseCode.ABNORMAL_CLOSURE)

    # --- called by the round-robin scheduler -------------------------------------------------

    def run_step(self) -> bool:
        """Delivers one message. Implements `Schedulable`."""
        on_message = self._on_message
        if on_message is None or not self._messages:
            return False
        message = self._messages.popleft()
        self._message_bytes -= len(message)
        self._on_message = None
        self._delivered_bytes += len(message)
        if self._delivered_bytes > self._exchange.max_body_bytes:
            self._close(CloseCode.MESSAGE_TOO_BIG)
        else:
            on_message(message)
            self._exchange.resume_input()
        return False

    def _schedule_delivery(self) -> None:
        if self._messages and self._on_message is not None:
            self._scheduler.enqueue(self)

    def _send_text(self, data: bytes, *, is_last: bool) -> None:
        if self.is_finished:
            return
        if self._is_sending_fragments:
            self._protocol.send_continuation(data, fin=is_last)
        else:
            self._protocol.send_text(data, fin=is_last)
        self._is_sending_fragments = not is_last
        self._flush()

    def _flush(self) -> None:
        self._exchange.write(b"".join(self._protocol.data_to_send()))

    def _drop_messages(self) -> None:
        self._partial_message.clear()
        self._messages.clear()
        self._message_bytes = 0

    def _close(self, code: CloseCode) -> None:
        """Sends a close frame unless one was sent, and ends the connection and the call."""
        if self.is_finished:
            return
        self.is_finished = True
        # `fail` queues a close frame if one is due. Unlike `send_close`, it also frees the
        # protocol's input buffer.
        self._protocol.fail(code)
        self._flush()
        self._drop_messages()
        self._on_message = None
        self._exchange.end()
        listener = self.listener
        self.listener = None
        if listener is not None:
            listener.closed()
