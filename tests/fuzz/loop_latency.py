"""Measures how long one step of a server's event loop takes while a client sends much at once.

The server is a whole one, with all its methods and pages. Its loop counts the processor time
between two looks at its sockets, so other processes on the machine hardly change the result.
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
from rusd.api.http.routes import ROUTES
from rusd.auth.token_provider import provider
from rusd.config import load
from rusd.mvcc.encoding import varint
from rusd.peers.protocol import (
    PING,
    Call,
    Hello,
    Purpose,
    encode_call,
    encode_hello,
    encode_message,
)
from rusd.peers.protocol import Method as PeerMethod
from rusd.raft.message import Message as RaftMessage
from rusd.raft.message import MessageKind
from rusd.runtime.log import Logger
from rusd.server.listeners import Ports
from rusd.server.member import Ends, Member
from rusd.tls.listeners import open_tls
from rusd.wire.http2 import frames
from tests.fuzz.calls import Method
from tests.members import free_ports
from tests.unit.running import SECONDS

_CALLS: Final = 300
"""Calls, or requests, that arrive at once: more than a turn should begin."""
_BODY: Final = 20_000
"""Bytes of small messages that arrive at once on one stream."""
_LARGE: Final = 300_000
"""Bytes of a long message. One of 2 MB would do too, but protobuf needs 30 ms to parse some."""
_FRAMES: Final = 1000
"""Frames that arrive at once from a member."""
_QUIET: Final = 0.001
"""Seconds of processor time within which a loop that has nothing to do answers twice."""
_FEW_COUNTS: Final = 0.006
"""Seconds that the counting in `slowness` takes on a quiet core."""

T = TypeVar("T")


def slowness() -> float:
    """How many times as long as on a quiet core a step takes now, at least 1. What runs on the
    other half of the core, or elsewhere on the host, slows a thread down.
    """
    began = time.thread_time()
    counts = dict.fromkeys(range(1000), 0)
    for number in range(25_000):
        counts[number % 1000] += number
    return max(1.0, (time.thread_time() - began) / _FEW_COUNTS)


class _Loop(asyncio.SelectorEventLoop):
    """Notes the processor time of its longest step."""

    longest = 0.0

    def _run_once(self) -> None:
        began = time.thread_time()
        super()._run_once()  # type: ignore[misc]
        self.longest = max(self.longest, time.thread_time() - began)


class Steps:
    """A server on a thread of its own, and clients that send much and read nothing."""

    def __init__(
        self,
        member: Member,
        pages: Sequence[str],
        ports: tuple[int, int],
        loop: _Loop,
        thread: threading.Thread,
    ) -> None:
        self.member, self.pages = member, pages
        """The member, to call in its own loop alone, and the paths of its plain pages (not those of
        the JSON gateway)."""
        self.clients, self.members = ports
        """The ports for clients and for members."""
        self._loop, self._clock = loop, _clock(thread)

    def do(self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(SECONDS)

    def longest(self, port: int, sent: Sequence[bytes], connections: int = 1) -> float:
        """Seconds of the longest step after so many clients have each sent all this at once, and
        then leave.
        """
        data = b"".join(sent)
        with ExitStack() as clients:
            opened = [
                clients.enter_context(socket.create_connection(("127.0.0.1", port)))
                for _ in range(connections)
            ]
            self._rest()
            self._loop.longest = 0.0
            with self._held() if connections > 1 else nullcontext():
                for client in opened:
                    client.settimeout(0.2)
                    with suppress(TimeoutError, ConnectionError):
                        # The server may want the client to read first, or may refuse it.
                        client.sendall(data)
            self._rest()
        self._rest()
        return self._loop.longest

    def longest_of_parts(self, sent: Sequence[bytes]) -> float:
        """The same for a client that sends the next part when the server has handled the one
        before, and has opened its windows.
        """
        with socket.create_connection(("127.0.0.1", self.clients)) as client:
            self._rest()
            self._loop.longest = 0.0
            for part in sent:
                client.sendall(part)
                self._rest()
        self._rest()
        return self._loop.longest

    @contextmanager
    def _held(self) -> Iterator[None]:
        """Keeps the loop from its sockets: what is sent meanwhile arrives in one step."""
        released = threading.Event()
        self._loop.call_soon_threadsafe(released.wait, SECONDS)
        try:
            yield
        finally:
            released.set()

    def _rest(self) -> None:
        """Waits until the loop has nothing more to do."""
        deadline, before = time.monotonic() + SECONDS, -1.0
        while (now := self._spent()) - before > _QUIET:
            assert time.monotonic() < deadline, "the server does not come to rest"
            before = now
            time.sleep(0.005)

    def _spent(self) -> float:
        """The loop's processor time, after all that was scheduled."""
        reached = threading.Event()
        self._loop.call_soon_threadsafe(reached.set)
        assert reached.wait(SECONDS)
        return time.clock_gettime(self._clock)


def _clock(thread: threading.Thread) -> int:
    assert thread.ident is not None
    return time.pthread_getcpuclockid(thread.ident)


@contextmanager
def measured(directory: Path) -> Iterator[Steps]:
    """Runs a server."""
    client, peer = free_ports(2)
    config = load(
        [
            f"--data-dir={directory}",
            f"--listen-client-urls=http://127.0.0.1:{client}",
            f"--advertise-client-urls=http://127.0.0.1:{client}",
            f"--listen-peer-urls=http://127.0.0.1:{peer}",
        ],
        {},
    )
    loop, ready = _Loop(), threading.Event()
    serving: list[Any] = []

    async def serve() -> None:
        log, stop = Logger(outputs=()), asyncio.Event()
        tls, tokens = open_tls(config, log), provider(config.auth_token, config.auth_token_ttl)
        ends = Ends(serving.append, stop.set)
        member = await Member.open(config, log, ends, status_of, tls.dial)
        ports = Ports(member, config, tls, tokens, None, log)
        member.start()
        await ports.listen_to_others()
        await member.join()
        await ports.listen_to_clients({})
        serving[:] = stop, member, ports.pages
        ready.set()
        await stop.wait()
        await ports.stop(failed=False)

    thread = threading.Thread(target=loop.run_until_complete, args=[serve()], daemon=True)
    thread.start()
    gc.disable()  # it would walk what the tests before have left
    try:
        assert ready.wait(SECONDS)
        yield Steps(serving[1], serving[2], (client, peer), loop, thread)
    finally:
        gc.enable()
        loop.call_soon_threadsafe(serving[0].set)
        thread.join(SECONDS)
        loop.close()


Attacks = Iterator[tuple[str, Sequence[bytes]]]
"""What somebody may send at once, with a name for it."""


def to_methods(methods: Iterable[Method], token: str = "", calls: int = _CALLS) -> Attacks:
    """Many calls of each method, and many messages to each that takes them."""
    for method in methods:
        yield f"calls of {method.path}", (_HELLO, *_calls(method, token, calls))
        if method.streams_requests:
            yield f"messages to {method.path}", (_HELLO, *_messages(method, token))


def to_methods_at_length(methods: Iterable[Method]) -> Attacks:
    """One long message to each method: for each list in it, as many of the smallest elements as
    fit. And a packed one that has as many parts as fit.
    """
    for method in methods:
        for name, message in _lists(method.fields, 2):
            yield f"{name} to {method.path}", _long_call(method, message)
    method, empty = next(iter(methods)), gzip.compress(b"")
    yield "parts of a packed message", _long_call(method, empty * (_LARGE // len(empty)), packed=1)


def _lists(message: Descriptor, depth: int) -> Iterator[tuple[str, bytes]]:
    """Serialized messages, each with one long list; those within other messages down to `depth`."""
    for field in message.fields:
        tag = varint(field.number << 3 | 2)
        if field.is_repeated:
            yield field.name, (tag + b"\0") * (_LARGE // (len(tag) + 1))
        if field.message_type is None or depth == 1:
            continue
        for name, inner in _lists(field.message_type, depth - 1):
            yield f"{field.name}.{name}", tag + varint(len(inner)) + inner
        for part in field.message_type.fields if field.is_repeated else ():
            if part.message_type is not None:
                element = tag + b"\2" + bytes((part.number << 3 | 2, 0))
                yield f"{field.name} of {part.name}", element * (_LARGE // len(element))


def _long_call(method: Method, message: bytes, packed: int = 0) -> Sequence[bytes]:
    head = _opened(method.path, "", "gzip" if packed else "identity")
    body = bytes((packed,)) + len(message).to_bytes(4, "big") + message
    size = frames.MAX_FRAME_BYTES
    sent = [
        frames.frame(frames.DATA, 0, 1, body[at : at + size]) for at in range(0, len(body), size)
    ]
    opened = _HELLO + frames.frame(frames.HEADERS, frames.END_HEADERS, 1, head)
    end = frames.frame(frames.DATA, frames.END_STREAM, 1)
    return opened + sent[0], b"".join(sent[1:]) + end


def to_pages(pages: Sequence[str]) -> Attacks:
    """Many requests to each path of the JSON gateway, and to each other page."""
    for path, route in ROUTES.items():
        yield f"POST {path}", [_request("POST", path, b"{}")] * _CALLS
        if route.client_streaming:
            yield f"messages in {path}", [_request("POST", path, b"{}" * _BODY)]
    for path in pages:
        yield f"GET {path}", [_request("GET", path)] * _CALLS


def to_members(cluster: int, member: int, sender: int) -> Attacks:
    """Many frames of each kind on the port for members, from a stranger and from `sender`, which is
    a member, or says so.
    """
    urls = ("http://127.0.0.1:1",)

    def of_sender(purpose: Purpose) -> bytes:
        return encode_hello(Hello(purpose, cluster, sender, member, peer_urls=urls))

    asks = encode_hello(Hello(Purpose.ASK))
    yield "requests of HTTP", [_request("GET", "/members")] * _CALLS
    yield "hellos of a stranger", [asks] * _CALLS
    for method in PeerMethod:
        call = encode_call(Call(1, method, 1.0, b""))
        yield f"questions for {method.name}", [asks, *[call] * _FRAMES]
        yield f"calls of {method.name}", [of_sender(Purpose.CONTROL), *[call] * _FRAMES]
    for purpose in (Purpose.CONTROL, Purpose.BULK):
        yield f"pings on {purpose.name}", [of_sender(purpose), *[PING] * _FRAMES]
    for kind in MessageKind:
        message = encode_message(RaftMessage(kind, member, sender, term=1))
        yield f"messages of kind {kind.name}", [of_sender(Purpose.BULK), *message * _FRAMES]


_HELLO: Final = b"".join(
    (
        frames.PREFACE,
        frames.settings({frames.Setting.INITIAL_WINDOW_SIZE: frames.MAX_WINDOW}),
        frames.window_update(0, frames.MAX_WINDOW - frames.DEFAULT_WINDOW),
    )
)


def _small(method: Method) -> bytes:
    """A message in which each field that is no list has a value."""
    message = method.request()
    for field in method.fields.fields:
        if not field.is_repeated and field.message_type is not None:
            part: Message = getattr(message, field.name)
            part.SetInParent()
        elif not field.is_repeated:
            setattr(message, field.name, _VALUES.get(field.type, 1))
    return message.SerializeToString()


_VALUES: Final = {FieldDescriptor.TYPE_BYTES: b"a", FieldDescriptor.TYPE_STRING: "a"}


def _opened(path: str, token: str, encoding: str = "identity") -> bytes:
    fields = [(":method", "POST"), (":scheme", "http"), (":path", path), (":authority", "x")]
    fields += [("content-type", "application/grpc"), ("te", "trailers")]
    fields += [("grpc-encoding", encoding)]
    fields += [("token", token)] if token else []
    return Encoder().encode(fields)


def _prefixed(message: bytes) -> bytes:
    return b"\0" + len(message).to_bytes(4, "big") + message


def _calls(method: Method, token: str, count: int) -> Iterator[bytes]:
    head, bodies = _opened(method.path, token), (_prefixed(b""), _prefixed(_small(method)))
    for number in range(count):
        stream = 2 * number + 1
        yield frames.frame(frames.HEADERS, frames.END_HEADERS, stream, head)
        yield frames.frame(frames.DATA, frames.END_STREAM, stream, bodies[number % 2])


def _messages(method: Method, token: str) -> Iterator[bytes]:
    body = _prefixed(b"") + _prefixed(_small(method))
    body *= _BODY // len(body)
    yield frames.frame(frames.HEADERS, frames.END_HEADERS, 1, _opened(method.path, token))
    for start in range(0, len(body), frames.MAX_FRAME_BYTES):
        yield frames.frame(frames.DATA, 0, 1, body[start : start + frames.MAX_FRAME_BYTES])


def _request(method: str, path: str, body: bytes = b"") -> bytes:
    head = f"{method} {path} HTTP/1.1\r\nHost: x\r\nContent-Length: {len(body)}\r\n\r\n"
    return head.encode() + body
