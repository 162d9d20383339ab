"""Disconnected clients leave no reference cycles, which would leak because a member rarely runs the
garbage collector.
"""

import gc
import logging
import socket
from collections import Counter
from collections.abc import Callable, Iterator

import pytest

from rusd.runtime import steps
from rusd.wire.http2 import frames
from rusd.wire.http2.frames import ErrorCode
from rusd.wire.inprocess import InProcessStream
from rusd.wire.service import RequestHeaders
from tests.support.members import wait_for
from tests.support.wire.harness import TIMEOUT_S, RawClient, RunningServer, prefixed, serving

ROUNDS = 5


@pytest.fixture(scope="module")
def server_without_gc() -> Iterator[RunningServer]:
    """A server that runs with the garbage collector disabled."""
    logging.disable(logging.CRITICAL)  # pytest keeps records, and these keep tracebacks
    with serving() as running:
        gc.disable()
        yield running
        gc.enable()
    logging.disable(logging.NOTSET)


def http2(scenario: Callable[[RawClient], object]) -> Callable[[int], None]:
    """Returns a function that opens an HTTP/2 connection and runs `scenario` on it."""

    def connect(port: int) -> None:
        with RawClient(port) as client:
            scenario(client)

    return connect


def http1(request: bytes) -> Callable[[int], None]:
    """Returns a function that sends one complete or partial HTTP/1.1 request."""

    def connect(port: int) -> None:
        with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as connection:
            connection.sendall(request)
            connection.shutdown(socket.SHUT_WR)
            while connection.recv(65536):
                pass

    return connect


def open_streams(client: RawClient) -> None:
    """Opens five streams and resets one. The others close with the connection."""
    ids = [client.open("/test.Test/Bidi") for _ in range(5)]
    for each in ids:
        client.data(each, prefixed(b"x"), end=False)
    client.send(frames.encode_rst_stream(ids[0], ErrorCode.CANCEL))
    client.sync()


def partial_message(client: RawClient) -> None:
    client.data(client.open(), prefixed(bytes(60_000))[:16384], end=False)
    client.sync()


def unread_response(client: RawClient) -> None:
    client.data(client.open("/test.Test/Large"), prefixed(b"200000"))
    client.sync()


def expired_call(client: RawClient) -> None:
    client.call("/test.Test/Hold", b"", ("grpc-timeout", "1m"))


def malformed_request(client: RawClient) -> None:
    """Sends malformed headers, whose rejection the router caches for all connections."""
    client.reset_code(client.open("/test.Test/Echo", ("connection", "close")))


def connection_error(client: RawClient) -> None:
    client.send(frames.encode_window_update(0, 0))
    client.goaway()


@pytest.mark.parametrize(
    "client",
    [
        http2(RawClient.assert_echo_works),
        http2(open_streams),
        http2(partial_message),
        http2(unread_response),
        http2(expired_call),
        http2(lambda client: client.call("/test.Test/Broken", b"")),
        http2(malformed_request),
        http2(connection_error),
        http2(lambda client: client.send(frames.encode_frame(1, 0, 1, b"\x82"))),
        http1(b"GET /x HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"),
        http1(b"GET /broken HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"),
        http1(b"GET /x HTTP/1.1\r\n\r\n"),
        http1(b"POST /x HTTP/1.1\r\nHost: a\r\nContent-Length: 100\r\n\r\nabc"),
        http1(b"PRI"),
    ],
    ids=[
        *("a call", "streams", "half a message", "an unread response", "an expired call"),
        *("a call that fails", "a malformed request", "a connection error", "half a header block"),
        *("a request", "a request that fails", "a bad request", "half a request", "no protocol"),
    ],
)
@pytest.mark.medium
def test_disconnected_client_leaves_no_objects(
    server_without_gc: RunningServer, client: Callable[[int], None]
) -> None:
    def left() -> Counter[str]:
        server_without_gc.service.reset()
        kinds = (type(each) for each in gc.get_objects())
        return Counter(
            kind.__qualname__
            for kind in kinds
            # The event loop gets its one budget whenever work first takes long.
            if str(kind.__module__).startswith("rusd.") and kind is not steps._Budget
        )

    client(server_without_gc.port)  # fills the caches for all connections
    wait_for(lambda: not server_without_gc.server._connections, TIMEOUT_S, "the connection's end")
    gc.collect()
    before = left()
    for _ in range(ROUNDS):
        client(server_without_gc.port)
    wait_for(lambda: not left() - before, TIMEOUT_S, "nothing to be left")


def test_in_process_stream_leaves_no_reference_cycle(
    server_without_gc: RunningServer,
) -> None:
    class Holder:
        """An observer that keeps a reference to its stream, as the gateway does."""

        congested = False
        stream: InProcessStream

        def message(self, data: bytes, /) -> None: ...
        def finished(self, status: object, /) -> None: ...

    def call() -> None:
        holder = Holder()
        holder.stream = server_without_gc.server.in_process.stream(
            RequestHeaders(b"/test.Test/Bidi", {}), holder
        )
        holder.stream.cancel()
        server_without_gc.service.reset()

    def holders() -> int:
        return sum(type(each) is Holder for each in gc.get_objects())

    server_without_gc.run(call)
    wait_for(lambda: not holders(), TIMEOUT_S, "nothing to be left")
