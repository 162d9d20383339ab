"""Abusive clients, and members that believe that they have little memory.

The clients write HTTP/2 frames themselves and discard the responses, so that they need far less
CPU time and memory than the member.
"""

import os
import socket
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from random import Random

from hpack import Encoder

from rusd.extensions import EXTENSIONS
from rusd.pb import rpc_pb2 as rpc
from rusd.wire.http2 import frames
from tests.support.members import Member
from tests.support.methods import UNARY_METHODS

MIB = 1 << 20
KV = "/etcdserverpb.KV/"
WATCH = "/etcdserverpb.Watch/Watch"
JSON_RANGE = "/v3/kv/range"


def memory_bytes(pid: int, field: str) -> int:
    """Returns a field of a process's status, such as VmHWM, or 0 if the process has exited."""
    with suppress(OSError, IndexError):
        return int(Path(f"/proc/{pid}/status").read_text().split(f"{field}:")[1].split()[0]) << 10
    return 0


def load_keys(member: Member, prefix: bytes, count: int, value_bytes: int) -> None:
    """Puts `count` keys with random values."""
    random = Random(0)
    step = max(1, min(100, MIB // value_bytes))
    with member.channel() as channel:
        for first in range(0, count, step):
            request = rpc.TxnRequest()
            for number in range(first, min(first + step, count)):
                put = request.success.add().request_put
                put.key, put.value = b"%b%d" % (prefix, number), random.randbytes(value_bytes)
            UNARY_METHODS[rpc.TxnRequest].bind(channel)(request, timeout=60, wait_for_ready=True)


@dataclass(frozen=True, slots=True)
class Flood:
    """Connections that each keep `depth` equal calls open, and reconnect if they are closed."""

    path: str
    messages: Sequence[bytes]
    """The request messages of each call, or the one body for `JSON_RANGE`."""
    connections: int
    depth: int = 1
    reads: bool = True
    """Whether the client reads responses."""
    withheld_bytes: int = 0
    """How much of the end of each request is never sent."""
    is_numbered: bool = False
    """Whether each call ends with other 8 bytes. For a put without a value, that is a new key."""


@dataclass(slots=True)
class FloodCounts:
    served: int = 0
    rejected: int = 0
    disconnected: int = 0


@contextmanager
def flooding(port: int, floods: Sequence[Flood]) -> Iterator[FloodCounts]:
    """Runs the floods on threads until the context exits."""
    counts = FloodCounts()
    stop = threading.Event()
    lock = threading.Lock()
    sockets: set[socket.socket] = set()

    def run(call: Callable[[socket.socket], None]) -> None:
        while not stop.is_set():
            with (
                suppress(OSError, HTTPException),
                socket.create_connection(("127.0.0.1", port)) as connection,
            ):
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                with lock:
                    sockets.add(connection)
                if not stop.is_set():
                    call(connection)
            counts.disconnected += not stop.is_set()
            stop.wait(0.05)

    threads: list[threading.Thread] = []
    for flood in floods:
        client = _Client(flood, counts, stop)
        call = client.call_gateway if flood.path == JSON_RANGE else client.call_grpc
        threads += [threading.Thread(target=run, args=(call,)) for _ in range(flood.connections)]
    for thread in threads:
        thread.start()
    try:
        yield counts
    finally:
        stop.set()
        with lock:
            for connection in sockets:
                with suppress(OSError):
                    connection.shutdown(socket.SHUT_RDWR)
        for thread in threads:
            thread.join()


class _Client:
    def __init__(self, flood: Flood, counts: FloodCounts, stop: threading.Event) -> None:
        self._flood = flood
        self._counts = counts
        self._stop = stop
        body = b"".join(len(each).to_bytes(5, "big") + each for each in flood.messages)
        self._body = body[: len(body) - flood.withheld_bytes]
        self._ends_request = not flood.withheld_bytes and flood.path != WATCH

    def call_gateway(self, connection: socket.socket) -> None:
        client = HTTPConnection("127.0.0.1")
        client.sock = connection
        body = self._flood.messages[0]
        headers = {"Content-Length": str(len(body) + self._flood.withheld_bytes)}
        while not self._stop.is_set():
            client.request("POST", self._flood.path, body, headers)
            if not self._flood.reads:
                self._stop.wait()
            with client.getresponse() as response:
                while response.read(MIB):
                    pass
            self._count(response.status == 200)

    def _count(self, is_served: bool) -> None:
        self._counts.served += is_served
        self._counts.rejected += not is_served

    def call_grpc(self, connection: socket.socket) -> None:
        flood = self._flood
        sender = _Sender(flood, self._body, self._ends_request)
        window = 1 << 30 if flood.reads else 0
        output = [
            frames.PREFACE,
            frames.encode_settings({frames.Setting.INITIAL_WINDOW_SIZE: window}),
            frames.encode_window_update(0, 1 << 30),
            *(sender.open() for _ in range(flood.depth)),
        ]
        buffer = b""
        with_data = set[int]()
        while True:
            connection.sendall(b"".join([*output, *sender.data_frames()]))
            if not (received := connection.recv(MIB)):
                return
            output = []
            buffer = buffer + received
            start = 0
            data_bytes = 0
            while (end := start + 9 + int.from_bytes(buffer[start : start + 3])) <= len(buffer):
                # END_STREAM or ACK
                kind = buffer[start + 3]
                flag = buffer[start + 4] & 1
                stream = int.from_bytes(buffer[start + 5 : start + 9])
                start = start + 9
                if kind == frames.DATA:
                    data_bytes += end - start
                    with_data.add(stream)
                elif kind == frames.HEADERS and flag:
                    self._count(stream in with_data)
                    with_data.discard(stream)
                    sender.unsent.pop(stream, None)
                    output.append(sender.open())
                elif kind == frames.WINDOW_UPDATE:
                    sender.extend_window(stream, int.from_bytes(buffer[start:end]))
                elif kind in (frames.SETTINGS, frames.PING) and not flag:
                    payload = buffer[start:end] if kind == frames.PING else b""
                    output.append(frames.encode_frame(kind, frames.ACK, 0, payload))
                    if kind == frames.SETTINGS:
                        sender.apply_settings(buffer[start:end])
                start = end
            buffer = buffer[start:]
            if data_bytes:
                output.append(frames.encode_window_update(0, data_bytes))


class _Sender:
    """Encodes one connection's requests within the server's flow-control windows."""

    def __init__(self, flood: Flood, body: bytes, ends_request: bool) -> None:
        self._body = body
        self._is_numbered = flood.is_numbered
        self._ends_request = ends_request
        fields = {":method": "POST", ":scheme": "http", ":path": flood.path, ":authority": "test"}
        fields |= {"content-type": "application/grpc", "te": "trailers"}
        encoder = Encoder()
        self._first_block = encoder.encode(fields.items())
        self._block = encoder.encode(fields.items())
        self._stream = -1
        self._window = self._initial_window = frames.DEFAULT_WINDOW_BYTES
        self.unsent: dict[int, list[int]] = {}
        """By stream, the bytes sent and the sum of its WINDOW_UPDATE frames."""
        self._ready: deque[int] = deque()

    def open(self) -> bytes:
        self._stream += 2
        self.unsent[self._stream] = [0, 0]
        self._ready.append(self._stream)
        block = self._block if self._stream > 1 else self._first_block
        return frames.encode_frame(frames.HEADERS, frames.END_HEADERS, self._stream, block)

    def apply_settings(self, payload: bytes) -> None:
        for start in range(0, len(payload), 6):
            if int.from_bytes(payload[start : start + 2]) == frames.Setting.INITIAL_WINDOW_SIZE:
                self._initial_window = int.from_bytes(payload[start + 2 : start + 6])
                self._ready.extend(self.unsent)

    def extend_window(self, stream: int, increment: int) -> None:
        if not stream:
            self._window += increment
        elif stream in self.unsent:
            self.unsent[stream][1] += increment
            self._ready.append(stream)

    def data_frames(self) -> Iterator[bytes]:
        while self._ready and self._window:
            stream = self._ready[0]
            sent, granted = self.unsent.get(stream, (len(self._body), 0))
            size = min(self._window, frames.MAX_FRAME_BYTES, self._initial_window + granted - sent)
            if not (data := self._body[sent : sent + size]):
                self._ready.popleft()
                continue
            self._window -= len(data)
            self.unsent[stream][0] += len(data)
            is_last = self._ends_request and sent + len(data) == len(self._body)
            if is_last and self._is_numbered:
                data = (data[:-8] + os.urandom(8))[-len(data) :]
            yield frames.encode_frame(frames.DATA, int(is_last), stream, data)


def observer_flags(directory: Path) -> tuple[str, ...]:
    """Returns the flags that have every call audited and traced. No collector gets the spans."""
    return (
        *([f"--audit-log={directory / 'audit.log'}"] if "audit" in EXTENSIONS else []),
        "--enable-distributed-tracing",
        "--distributed-tracing-address=127.0.0.1:1",
        "--distributed-tracing-sampling-rate=1000000",
    )
