"""Measures the longest event loop iteration of a server while clients flood it.

The server is complete, with all gRPC methods and HTTP endpoints, and it samples, audits and traces
the calls. Its loop measures CPU time per iteration, so other processes on the machine hardly affect
the result.
"""

import asyncio
import gc
import gzip
import socket
import threading
import time
from collections.abc import Coroutine, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any, Final, TypeVar

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message
from hpack import Encoder

from rusd.api.errors import status_of
from rusd.auth.token_provider import parse_auth_token_flag
from rusd.mvcc.store.encoding import varint
from rusd.peers.handshake import Hello, encode_hello
from rusd.peers.protocol import (
    PING_FRAME,
    ConnectionType,
    RpcRequest,
    encode_message,
    encode_rpc_request,
)
from rusd.peers.protocol import PeerMethod as PeerMethod
from rusd.raft.message import Message as RaftMessage
from rusd.raft.message import MessageKind
from rusd.runtime.log import Logger
from rusd.server.listeners import Listeners
from rusd.server.member import Member, ShutdownCallbacks
from rusd.server.tracer_factory import create_tracer
from rusd.tls.listeners import setup_tls
from rusd.wire.http2 import frames
from tests.fuzz.calls import GrpcMethod
from tests.support.declared_rpcs import ROUTES
from tests.support.extensions import create_extensions, extension_of, load_config
from tests.support.inprocess_member import WAIT_TIMEOUT_S
from tests.support.members import free_ports
from tests.support.overload import observer_flags
from tests.support.wire.websocket import encode_frame as encode_websocket_frame
from tests.support.wire.websocket import handshake

_CALLS_PER_BURST: Final = 300
"""Calls or HTTP requests per burst: more than one loop iteration should start."""
_STREAM_BURST_BYTES: Final = 20_000
"""Total size of the small messages in a burst on one stream."""
_LARGE_MESSAGE_BYTES: Final = 300_000
"""Size of a large message. 2 MB would work too, but protobuf needs 30 ms to parse some."""
_FRAMES_PER_BURST: Final = 1000
"""Frames per burst from a peer."""
_IDLE_CPU_S: Final = 0.001
"""The loop counts as idle if it uses at most this much CPU time between two probes."""
_CALIBRATION_CPU_S: Final = 0.006
"""CPU time that the loop in `cpu_slowdown` takes on an idle core."""

T = TypeVar("T")


def cpu_slowdown() -> float:
    """Returns how many times slower this thread runs than on an idle core, at least 1.

    Load on a sibling hyperthread or elsewhere on the host slows a thread down.
    """
    start = time.thread_time()
    counts = dict.fromkeys(range(1000), 0)
    for number in range(25_000):
        counts[number % 1000] += number
    return max(1.0, (time.thread_time() - start) / _CALIBRATION_CPU_S)


class _TimedLoop(asyncio.SelectorEventLoop):
    """An event loop that records the CPU time of its longest iteration."""

    longest_iteration_s = 0.0

    def _run_once(self) -> None:
        start = time.thread_time()
        # asyncio's stubs omit this private method, which runs one iteration.
        super()._run_once()
        self.longest_iteration_s = max(self.longest_iteration_s, time.thread_time() - start)


class LoopLatencyProbe:
    """Floods a server that runs on another thread, and reports its longest loop iteration.

    The clients never read their responses.
    """

    def __init__(
        self,
        member: Member,
        http_paths: Sequence[str],
        ports: tuple[int, int],
        loop: _TimedLoop,
        thread: threading.Thread,
    ) -> None:
        # The member, which may only be called on its own loop, and the paths of its HTTP endpoints
        # other than the JSON gateway.
        self.member = member
        self.http_paths = http_paths

        self.client_port, self.peer_port = ports
        """The client port and the peer port."""
        self._loop = loop
        self._cpu_clock_id = _thread_cpu_clock(thread)

    def run_on_loop(self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(WAIT_TIMEOUT_S)

    def take_longest_iteration_s(self) -> float:
        """Returns the CPU seconds of the longest loop iteration since the last call."""
        longest_s = self._loop.longest_iteration_s
        self._loop.longest_iteration_s = 0.0
        return longest_s

    def measure_burst(self, port: int, chunks: Sequence[bytes], connections: int = 1) -> float:
        """Sends `chunks` in one burst on each of `connections`, then disconnects.

        Returns the CPU seconds of the longest loop iteration.
        """
        data = b"".join(chunks)
        with ExitStack() as clients:
            opened = [
                clients.enter_context(socket.create_connection(("127.0.0.1", port)))
                for _ in range(connections)
            ]
            self._wait_until_idle()
            self._loop.longest_iteration_s = 0.0
            with self._block_loop() if connections > 1 else nullcontext():
                for client in opened:
                    client.settimeout(0.2)
                    with suppress(TimeoutError, ConnectionError):
                        # The server may apply backpressure, or reject the connection.
                        client.sendall(data)
            self._wait_until_idle()
        self._wait_until_idle()
        return self._loop.longest_iteration_s

    def measure_chunks(self, chunks: Sequence[bytes]) -> float:
        """Sends `chunks` one by one, and returns the longest iteration's CPU seconds.

        Waits after each chunk until the server has handled it and opened its flow control windows.
        """
        with socket.create_connection(("127.0.0.1", self.client_port)) as client:
            self._wait_until_idle()
            self._loop.longest_iteration_s = 0.0
            for part in chunks:
                client.sendall(part)
                self._wait_until_idle()
        self._wait_until_idle()
        return self._loop.longest_iteration_s

    @contextmanager
    def _block_loop(self) -> Iterator[None]:
        """Blocks the loop, so that all data sent meanwhile arrives in one iteration."""
        released = threading.Event()
        self._loop.call_soon_threadsafe(released.wait, WAIT_TIMEOUT_S)
        try:
            yield
        finally:
            released.set()

    def _wait_until_idle(self) -> None:
        """Waits until the loop is idle."""
        deadline = time.monotonic() + WAIT_TIMEOUT_S
        before = -1.0
        while (now := self._loop_cpu_time()) - before > _IDLE_CPU_S:
            assert time.monotonic() < deadline, "the server did not become idle"
            before = now
            time.sleep(0.005)

    def _loop_cpu_time(self) -> float:
        """Returns the loop thread's CPU time, once all scheduled callbacks have run."""
        reached = threading.Event()
        self._loop.call_soon_threadsafe(reached.set)
        assert reached.wait(WAIT_TIMEOUT_S)
        return time.clock_gettime(self._cpu_clock_id)


def _thread_cpu_clock(thread: threading.Thread) -> int:
    assert thread.ident is not None
    return time.pthread_getcpuclockid(thread.ident)


@contextmanager
def measured_server(directory: Path) -> Iterator[LoopLatencyProbe]:
    """Runs a server on a separate thread, and yields a `LoopLatencyProbe` for it."""
    client, peer = free_ports(2)
    config = load_config(
        [
            f"--data-dir={directory}",
            f"--listen-client-urls=http://127.0.0.1:{client}",
            f"--advertise-client-urls=http://127.0.0.1:{client}",
            f"--listen-peer-urls=http://127.0.0.1:{peer}",
            *observer_flags(directory.parent),
        ],
    )
    loop = _TimedLoop()
    ready = threading.Event()
    serving: list[Any] = []

    async def serve() -> None:
        log = Logger(outputs=())
        stop = asyncio.Event()
        tls = setup_tls(config, log)
        tokens = parse_auth_token_flag(config.auth_token, config.auth_token_ttl)
        ends = ShutdownCallbacks(serving.append, stop.set)
        extensions = create_extensions(config, log)
        member = await Member.open(
            config, log, ends, status_of, dial=tls.dialer, extensions=extensions
        )
        ports = Listeners(member, config, tls, tokens, create_tracer(config, log), log)
        if "insight" in config.extensions:
            extension_of(member, "insight").sampler.acquire()
        member.start()
        await ports.listen_for_peers_and_metrics()
        await member.wait_until_ready()
        await ports.listen_for_clients({})
        serving[:] = stop, member, ports.http_paths
        ready.set()
        await stop.wait()
        await ports.stop(failed=False)
        for extension in extensions:
            extension.close()

    thread = threading.Thread(target=loop.run_until_complete, args=[serve()], daemon=True)
    thread.start()
    gc.disable()  # a collection would scan the objects left by earlier tests
    try:
        assert ready.wait(WAIT_TIMEOUT_S)
        yield LoopLatencyProbe(serving[1], serving[2], (client, peer), loop, thread)
    finally:
        gc.enable()
        loop.call_soon_threadsafe(serving[0].set)
        thread.join(WAIT_TIMEOUT_S)
        loop.close()


Bursts = Iterator[tuple[str, Sequence[bytes]]]
"""Named bursts of data that a client or peer could send."""


def grpc_bursts(
    methods: Iterable[GrpcMethod], token: str = "", calls: int = _CALLS_PER_BURST
) -> Bursts:
    """Yields a burst of calls for each method, and one of messages for each client stream."""
    for method in methods:
        yield f"calls of {method.path}", (_HTTP2_PREFACE, *_call_frames(method, token, calls))
        if method.streams_requests:
            yield f"messages to {method.path}", (_HTTP2_PREFACE, *_stream_frames(method, token))


def large_message_bursts(methods: Iterable[GrpcMethod]) -> Bursts:
    """Yields large messages that have as many elements as possible.

    There is one for each repeated field of each method, and one that consists of empty gzip
    members.
    """
    for method in methods:
        for name, message in _long_list_messages(method.request_descriptor, 2):
            yield f"{name} to {method.path}", _large_call_frames(method, message)
    method = next(iter(methods))
    empty = gzip.compress(b"")
    yield (
        "gzip members in a compressed message",
        _large_call_frames(method, empty * (_LARGE_MESSAGE_BYTES // len(empty)), compressed=1),
    )


def _long_list_messages(message: Descriptor, depth: int) -> Iterator[tuple[str, bytes]]:
    """Yields serialized messages that each have one long repeated field, nested up to `depth`."""
    for field in message.fields:
        tag = varint(field.number << 3 | 2)
        if field.is_repeated:
            yield field.name, (tag + b"\0") * (_LARGE_MESSAGE_BYTES // (len(tag) + 1))
        if field.message_type is None or depth == 1:
            continue
        for name, inner in _long_list_messages(field.message_type, depth - 1):
            yield f"{field.name}.{name}", tag + varint(len(inner)) + inner
        for part in field.message_type.fields if field.is_repeated else ():
            if part.message_type is not None:
                element = tag + b"\2" + bytes((part.number << 3 | 2, 0))
                yield (
                    f"{field.name} of {part.name}",
                    element * (_LARGE_MESSAGE_BYTES // len(element)),
                )


def _large_call_frames(method: GrpcMethod, message: bytes, compressed: int = 0) -> Sequence[bytes]:
    headers = _request_headers(method.path, "", "gzip" if compressed else "identity")
    body = bytes((compressed,)) + len(message).to_bytes(4, "big") + message
    size = frames.MAX_FRAME_BYTES
    chunks = [
        frames.encode_frame(frames.DATA, 0, 1, body[offset : offset + size])
        for offset in range(0, len(body), size)
    ]
    opened = _HTTP2_PREFACE + frames.encode_frame(frames.HEADERS, frames.END_HEADERS, 1, headers)
    end = frames.encode_frame(frames.DATA, frames.END_STREAM, 1)
    return opened + chunks[0], b"".join(chunks[1:]) + end


def http_bursts(http_paths: Sequence[str]) -> Bursts:
    """Yields a burst of requests for each JSON gateway route and other HTTP endpoint."""
    for path, route in ROUTES.items():
        yield f"POST {path}", [_http_request("POST", path, b"{}")] * _CALLS_PER_BURST
        if route.client_streaming:
            yield f"messages in {path}", [_http_request("POST", path, b"{}" * _STREAM_BURST_BYTES)]
            frames = encode_websocket_frame(b"{}") * _STREAM_BURST_BYTES
            yield f"WebSocket messages in {path}", [handshake(path), frames]
    for path in http_paths:
        yield f"GET {path}", [_http_request("GET", path)] * _CALLS_PER_BURST


def peer_bursts(cluster: int, member: int, sender: int) -> Bursts:
    """Yields a burst of each frame type for the peer port.

    They come from an unidentified client, or from one that claims to be the member `sender`.
    """
    urls = ("http://127.0.0.1:1",)

    def sender_hello(purpose: ConnectionType) -> bytes:
        return encode_hello(Hello(purpose, cluster, sender, member, peer_urls=urls))

    anonymous_hello = encode_hello(Hello(ConnectionType.ASK))
    yield "HTTP requests", [_http_request("GET", "/members")] * _CALLS_PER_BURST
    yield "hellos from an unidentified client", [anonymous_hello] * _CALLS_PER_BURST
    for method in PeerMethod:
        call = encode_rpc_request(RpcRequest(1, method, 1.0, b""))
        yield f"unidentified calls of {method.name}", [anonymous_hello, *[call] * _FRAMES_PER_BURST]
        yield (
            f"calls of {method.name}",
            [sender_hello(ConnectionType.CONTROL), *[call] * _FRAMES_PER_BURST],
        )
    for purpose in (ConnectionType.CONTROL, ConnectionType.BULK):
        yield f"pings on {purpose.name}", [sender_hello(purpose), *[PING_FRAME] * _FRAMES_PER_BURST]
    for kind in MessageKind:
        message = encode_message(RaftMessage(kind, member, sender, term=1))
        yield (
            f"messages of kind {kind.name}",
            [sender_hello(ConnectionType.BULK), *message * _FRAMES_PER_BURST],
        )


_HTTP2_PREFACE: Final = b"".join(
    (
        frames.PREFACE,
        frames.encode_settings({frames.Setting.INITIAL_WINDOW_SIZE: frames.MAX_WINDOW_BYTES}),
        frames.encode_window_update(0, frames.MAX_WINDOW_BYTES - frames.DEFAULT_WINDOW_BYTES),
    )
)


def _small_request(method: GrpcMethod) -> bytes:
    """Returns a serialized request in which every non-repeated field is set."""
    message = method.request()
    for field in method.request_descriptor.fields:
        if not field.is_repeated and field.message_type is not None:
            part: Message = getattr(message, field.name)
            part.SetInParent()
        elif not field.is_repeated:
            setattr(message, field.name, _SMALL_VALUES.get(field.type, 1))
    return message.SerializeToString()


_SMALL_VALUES: Final = {FieldDescriptor.TYPE_BYTES: b"a", FieldDescriptor.TYPE_STRING: "a"}


def _request_headers(path: str, token: str, encoding: str = "identity") -> bytes:
    fields = [(":method", "POST"), (":scheme", "http"), (":path", path), (":authority", "x")]
    fields += [("content-type", "application/grpc"), ("te", "trailers")]
    fields += [("grpc-encoding", encoding)]
    fields += [("token", token)] if token else []
    return Encoder().encode(fields)


def _length_prefixed(message: bytes) -> bytes:
    return b"\0" + len(message).to_bytes(4, "big") + message


def _call_frames(method: GrpcMethod, token: str, count: int) -> Iterator[bytes]:
    headers = _request_headers(method.path, token)
    bodies = (_length_prefixed(b""), _length_prefixed(_small_request(method)))
    for number in range(count):
        stream = 2 * number + 1
        yield frames.encode_frame(frames.HEADERS, frames.END_HEADERS, stream, headers)
        yield frames.encode_frame(frames.DATA, frames.END_STREAM, stream, bodies[number % 2])


def _stream_frames(method: GrpcMethod, token: str) -> Iterator[bytes]:
    body = _length_prefixed(b"") + _length_prefixed(_small_request(method))
    body *= _STREAM_BURST_BYTES // len(body)
    yield frames.encode_frame(
        frames.HEADERS, frames.END_HEADERS, 1, _request_headers(method.path, token)
    )
    for start in range(0, len(body), frames.MAX_FRAME_BYTES):
        yield frames.encode_frame(frames.DATA, 0, 1, body[start : start + frames.MAX_FRAME_BYTES])


def _http_request(method: str, path: str, body: bytes = b"") -> bytes:
    headers = f"{method} {path} HTTP/1.1\r\nHost: x\r\nContent-Length: {len(body)}\r\n\r\n"
    return headers.encode() + body
