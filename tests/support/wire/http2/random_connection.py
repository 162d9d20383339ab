"""Random calls on one HTTP/2 connection, with the `hpack` and `h2` libraries as the client.

Each handler must see exactly what was sent, h2 must accept every byte and get the right response,
and the memory that the server retains must stay bounded.
"""

import asyncio
import gzip
import logging
import sys
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import count, pairwise
from random import Random
from typing import Final, cast

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.settings import SettingCodes
from hpack import Encoder

from rusd.wire.dispatcher import BatchDispatcher
from rusd.wire.http2 import frames
from rusd.wire.http2.streams import Stream
from rusd.wire.inprocess import InProcessChannel
from rusd.wire.server import Server, ServerLimits
from rusd.wire.service import RequestHeaders, ServerStream, StreamMethod, UnaryCall, UnaryMethod
from tests.support.wire.harness import http, prefixed
from tests.support.wire.memory_socket import connect, reachable, run_without_errors

Field = tuple[bytes, bytes]

_UNARY_PATHS: Final = tuple(b"/a.B/Unary%d" % number for number in range(20))
_STREAM_PATHS: Final = tuple(b"/a.B/Stream%d" % number for number in range(3))
_TABLE_FEATURES: Final = ("deadline", "many names")
"""The features that replace HPACK's dynamic table, bit by bit or at once. Most connections do."""
_MAX_RETAINED_BYTES: Final = 96 << 10
"""What an idle connection may keep beyond its latest headers and what it reports to the budget."""
_REJECTIONS: Final = (
    (b":path", b"/a.B/Unknown", b"12"),
    (b":method", b"GET", b"405"),
    (b"grpc-timeout", b"soon", b"13"),
    (b"Uppercase", b"1", b"reset"),
)
"""A field that invalidates a request, and the outcome: a gRPC or an HTTP status, or a reset."""


def wide(rng: Random, limit: int) -> int:
    """Returns a number from 0 to `limit`, of which each order of magnitude is equally likely."""
    return int((limit + 2) ** rng.random()) - 1


@dataclass
class _Call:
    head: tuple[bytes, dict[bytes, bytes], float | None]
    """The path, the metadata and the timeout."""
    outcome: bytes
    unhandled: list[bytes]
    """The request messages that the handler has yet to see."""
    unsent: bytes | None
    """The rest of the request's body, or None after END_STREAM."""
    expected_body: bytearray = field(default_factory=bytearray)
    body: bytearray = field(default_factory=bytearray)
    headers: dict[bytes, bytes] = field(default_factory=dict)


class _RandomConnection:
    """The client and the services of one connection.

    Each feature has its own rate, which is often 0 or 1 (swarm testing, Groce et al., 2012). Caches
    fill only under uniform traffic, which a mix of all features would never produce.
    """

    def __init__(self, rng: Random, log: logging.Logger, only: Mapping[str, float] | None) -> None:
        self.rng = rng
        self.only = only
        self.enabled_share = rng.uniform(0.1, 0.7)
        self.rates: dict[str, float] = {}
        self.field_order = defaultdict[str, float](rng.random)
        self.work = 0
        """Roughly the test's cost so far, in header fields."""
        self.calls: dict[int, _Call] = {}
        self.open_calls: dict[int, _Call] = {}
        self.held: list[UnaryCall] = []
        self.path = _UNARY_PATHS[0]
        self.last_header_bytes = 0
        self.log = log
        methods: list[UnaryMethod | StreamMethod] = [
            *(UnaryMethod(path.decode(), partial(self.on_unary, path)) for path in _UNARY_PATHS),
            *(StreamMethod(path.decode(), partial(_Handler, self, path)) for path in _STREAM_PATHS),
        ]
        clock = count(0.0, rng.choice((0.0, 0.0, 0.001)))  # if it advances, time slices end
        channel = InProcessChannel(BatchDispatcher((), log, now=clock.__next__), {})
        limits = ServerLimits(frames_per_slice=rng.choice((3, 250)))
        self.server = Server(methods, http, limits, log, channel)
        self.socket = connect(self.server)
        self.encoder = Encoder()
        self.h2 = H2Connection(H2Configuration(validate_outbound_headers=False))
        self.h2.initiate_connection()
        self.is_awaiting_settings_ack = True
        self.output = bytearray()

    def chance(self, feature: str) -> bool:
        if self.only is not None:
            return self.rng.random() < self.only.get(feature, 0)
        if feature not in self.rates:
            share = 0.7 if feature in _TABLE_FEATURES else self.enabled_share
            self.rates[feature] = self.rng.choice((0.1, 0.5, 1)) * (self.rng.random() < share)
        return self.rng.random() < self.rates[feature]

    def split(self, data: bytes) -> list[bytes]:
        cuts = sorted(self.rng.randint(0, len(data)) for _ in range(self.rng.randrange(3)))
        return [data[start:end] for start, end in pairwise((0, *cuts, len(data)))]

    def message(self, kind: str) -> bytes:
        """Returns a short message, or one that about fills a window, a frame or a power of two."""
        size = wide(self.rng, 40)
        if self.chance(f"large {kind}") and self.chance("large messages"):
            windows = (
                self.h2.inbound_flow_control_window,
                self.h2.local_settings.initial_window_size,
            )
            edge = self.rng.choice((*windows, frames.MAX_FRAME_BYTES, 1 << self.rng.randrange(18)))
            size = max(0, min(edge, 1 << 17) + self.rng.randint(-7, 2))
        self.work += size >> 9
        return (self.rng.randbytes(7) * (size // 7 + 1))[:size]

    # --- the services ------------------------------------------------------------------------

    def check_head(self, stream_id: int, path: bytes, head: RequestHeaders) -> _Call:
        call = self.calls[stream_id]
        assert call.outcome == b"0", "a handler got an invalid request"
        assert path == head.path == call.head[0], f"{call.head[0]!r} ran as {path!r}"
        assert (path, head.metadata, head.timeout) == call.head
        return call

    def on_unary(self, path: bytes, calls: list[UnaryCall]) -> None:
        for _, stream_id, head, message in calls:
            assert self.check_head(stream_id, path, head).unhandled.pop() == message
        self.held += calls
        if not self.chance("late responses"):
            self.reply()

    def reply(self) -> None:
        while self.held:
            client, stream_id, _, _ = self.held.pop()
            response = self.message("responses")
            self.calls[stream_id].expected_body += prefixed(response)
            client.reply(stream_id, response)

    # --- the client --------------------------------------------------------------------------

    def random_fields(self, path: bytes) -> dict[str, list[Field]]:
        """Returns a request's header fields by group. They may exceed the limit by a little."""
        rng = self.rng
        room = self.server.limits.max_header_bytes + 12_000
        optional: dict[str, Callable[[], list[Field]]] = {
            "deadline": lambda: [(b"grpc-timeout", b"%dS" % (3600 + wide(rng, 99_000)))],
            "gzip": lambda: [(b"grpc-encoding", b"gzip")],
            "user": lambda: [(b"token", b"%d" % rng.randrange(3))],
            "request ID": lambda: [(b"id", b"%x" % rng.getrandbits(32))],
            "long value": lambda: [(b"long", b"v" * wide(rng, room))],
            "many names": lambda: [(b"m%d" % n, b"") for n in range(rng.randrange(300))],
            "repetition": lambda: [(b"again", b"")] * wide(rng, room // 37),
        }
        groups = {"content type": [(b"content-type", b"application/grpc")]}
        for name, make in optional.items():
            if self.chance(name) and _list_bytes(group := make()) <= room:
                groups[name] = group
                room -= _list_bytes(group)
        pseudo = [(b":method", b"POST"), (b":scheme", b"http"), (b":path", path)]
        pseudo += [(b":authority", b"host")] * self.chance("authority")
        ordered = sorted(groups, key=self.field_order.__getitem__)
        if not self.chance("any order"):  # gRPC's own fields should precede the metadata
            ordered.sort(key=lambda name: name not in ("deadline", "content type"))
        return {"pseudo": pseudo} | {name: groups[name] for name in ordered}

    def encode(self, groups: dict[str, list[Field]]) -> bytes:
        block = bytearray()
        while self.chance("table size") and self.rng.random() < 0.2:
            self.encoder.header_table_size = self.rng.choice((4096, wide(self.rng, 4096)))
            block += self.encoder.encode([])
        for name, fields in groups.items():
            is_literal = self.chance("literals") and self.chance(f"literal {name}")
            is_huffman = self.chance("Huffman") and name != "long value"  # hpack is quadratic
            for each in fields:
                start = len(block)
                block += self.encoder.add(each, is_literal, is_huffman)
                if block[start] >> 4 == 1 and self.chance("without indexing"):
                    block[start] &= 0xF  # the library writes only "never indexed"
            self.work += len(set(fields)) + len(fields) // 8
        return bytes(block)

    def open_call(self) -> None:
        rng = self.rng
        if rng.random() < 0.4:  # clients call a method several times in a row
            paths = _STREAM_PATHS if self.chance("streams") and rng.random() < 0.5 else _UNARY_PATHS
            self.path = paths[wide(rng, len(paths) - 1)]
        path = self.path
        is_stream = path in _STREAM_PATHS
        groups = self.random_fields(path)
        outcome = b"0"
        if self.chance("rejections") and rng.random() < 0.5:
            name, value, outcome = rng.choice(_REJECTIONS)
            groups["pseudo"] = [*(dict(groups["pseudo"]) | {name: value}).items()]
        fields = [each for group in groups.values() for each in group]
        if _list_bytes(fields) > self.server.limits.max_header_bytes:
            outcome = b"431"
        metadata = {name: value for name, value in fields if not name.startswith(b":")}
        timeout = metadata.pop(b"grpc-timeout", None)
        timeout_s = float(timeout[:-1]) if timeout and outcome == b"0" else None
        if outcome == b"0":
            self.last_header_bytes = _list_bytes([*metadata.items()])
        messages = [self.message("requests") for _ in range(rng.randrange(5) if is_stream else 1)]
        body = b"".join(
            b"\1" + prefixed(gzip.compress(each, 1, mtime=0))[1:]
            if "gzip" in groups and rng.random() < 0.5
            else prefixed(each)
            for each in messages
        )
        stream_id = self.h2.get_next_available_stream_id()
        call = _Call((path, metadata, timeout_s), outcome, messages, body)
        self.calls[stream_id] = self.open_calls[stream_id] = call
        self.send_headers(stream_id, self.encode(groups))
        if not self.chance("interleaving"):
            self.send_data(stream_id, call)

    def send_headers(self, stream_id: int, block: bytes) -> None:
        """Replaces h2's own HEADERS frame, which it can neither pad nor split at will."""
        self.output += self.h2.data_to_send()
        self.h2.send_headers(stream_id, [(b":method", b"POST")])
        self.h2.clear_outbound_data_buffer()
        parts = [block[start : start + 16_000] for start in range(0, len(block), 16_000)]
        flags = 0
        if self.chance("unusual frames"):
            parts[:1] = self.split(parts[0])
            if self.chance("priority"):
                flags |= frames.PRIORITY_FLAG
                parts[0] = bytes(5) + parts[0]
            if self.chance("padding"):
                flags |= frames.PADDED
                padding = wide(self.rng, 255)
                parts[0] = bytes([padding]) + parts[0] + bytes(padding)
        kind = frames.HEADERS
        for number, part in enumerate(parts, 1):
            flags |= frames.END_HEADERS * (number == len(parts))
            self.output += frames.encode_frame(kind, flags, stream_id, part)
            kind = frames.CONTINUATION
            flags = 0

    def send_data(self, stream_id: int, call: _Call) -> None:
        """Sends one DATA frame, if flow control allows it."""
        room = min(self.h2.local_flow_control_window(stream_id), frames.MAX_FRAME_BYTES)
        if call.unsent is None or not room:
            return
        is_unary = call.head[0] in _UNARY_PATHS
        # Up to the end of the message, unless an earlier frame has split it.
        size = len(call.unsent) if is_unary else 5 + int.from_bytes(call.unsent[1:5])
        padding = None
        if self.chance("unusual frames"):
            size = self.rng.choice((size, room, 1 + wide(self.rng, len(call.unsent))))
            if room > 256 and self.chance("padding"):
                padding = wide(self.rng, 255)
                room -= 1 + padding
        data = call.unsent[: min(size, room)]
        rest = call.unsent[len(data) :]
        is_last = not data or (not rest and not self.chance("separate END_STREAM"))
        call.unsent = None if is_last else rest
        self.h2.send_data(stream_id, data, is_last, padding)

    def send_control_frames(self) -> None:
        """Opens only the windows that are used up, so that the server must fill them exactly."""
        h2 = self.h2
        if h2.inbound_flow_control_window <= 0:
            h2.increment_flow_control_window(1 + wide(self.rng, 1 << 20))
        for stream_id in list(self.open_calls):
            if self.chance("cancellations") and self.rng.random() < 0.05:
                h2.reset_stream(stream_id)
                del self.open_calls[stream_id]
            elif (window := h2.streams[stream_id].inbound_flow_control_window) <= 0:
                h2.increment_flow_control_window(1 + wide(self.rng, 1 << 20) - window, stream_id)
        if (
            not self.is_awaiting_settings_ack
            and self.chance("settings")
            and self.rng.random() < 0.2
        ):
            self.is_awaiting_settings_ack = True  # h2 cannot tell two acknowledgements apart
            setting, value = self.rng.choice(
                (
                    (SettingCodes.INITIAL_WINDOW_SIZE, wide(self.rng, 1 << 20)),
                    (SettingCodes.HEADER_TABLE_SIZE, wide(self.rng, 1 << 16)),
                    (SettingCodes.MAX_FRAME_SIZE, frames.MAX_FRAME_BYTES + wide(self.rng, 1 << 17)),
                )
            )
            h2.update_settings({setting: value})

    def on_event(self, event: events.Event) -> None:
        assert not isinstance(event, events.ConnectionTerminated), event
        stream_id = getattr(event, "stream_id", 0)
        if isinstance(event, events.SettingsAcknowledged):
            self.is_awaiting_settings_ack = False
        elif (call := self.open_calls.get(stream_id)) is None:
            return
        elif isinstance(event, (events.ResponseReceived, events.TrailersReceived)):
            call.headers.update(event.headers)
        elif isinstance(event, events.DataReceived):
            call.body += event.data
        elif isinstance(event, (events.StreamEnded, events.StreamReset)):
            outcome = call.headers.get(b"grpc-status", call.headers.get(b":status", b"reset"))
            assert outcome == call.outcome, call.headers
            assert call.body == call.expected_body
            assert outcome != b"0" or not call.unhandled
            del self.open_calls[stream_id]

    async def exchange(self) -> bool:
        """Lets each side send once. Returns whether either has."""
        for stream_id, call in self.open_calls.items():
            self.send_data(stream_id, call)
        self.send_control_frames()
        self.output += self.h2.data_to_send()
        size = len(self.output) if self.socket.reading else 0
        if size and self.chance("cuts"):
            size = self.rng.choice((size, 1 + wide(self.rng, size - 1)))
        if size:
            self.socket.protocol.data_received(bytes(self.output[:size]))
            del self.output[:size]
        is_paused = (
            bool(self.server.connections) and self.chance("slow") and self.rng.random() < 0.5
        )
        if is_paused:
            self.socket.protocol.pause_writing()
        self.reply()
        await asyncio.sleep(0)
        if is_paused:
            self.socket.protocol.resume_writing()
        written = self.socket.written
        has_sent = bool(size or written)
        while written:  # frame by frame, because h2 applies a new frame size only between calls
            end = frames.FRAME_HEADER_BYTES + int.from_bytes(written[:3])
            for event in self.h2.receive_data(bytes(written[:end])):
                self.on_event(event)
            del written[:end]
            self.work += 2
        return has_sent

    async def finish_calls(self) -> None:
        silences = 0
        while self.open_calls or self.output or self.held or not self.socket.reading:
            silences = 0 if await self.exchange() else silences + 1
            assert silences < 1000, f"the calls {[*self.open_calls]} are stuck"

    def retained_bytes(self) -> int:
        return sum(map(sys.getsizeof, reachable(self.server, self, self.socket, self.log)))

    async def run(self, work: int) -> None:
        baseline = self.retained_bytes()
        while self.work < work:
            for _ in range(1 + wide(self.rng, 1000)):
                if self.work < work:
                    self.open_call()
                if len(self.open_calls) > 20 or not self.chance("batches"):
                    await self.exchange()
            await self.finish_calls()
            allowed = _MAX_RETAINED_BYTES + 4 * self.last_header_bytes
            allowed += 2 * sum(each.buffered_bytes for each in self.server.connections)
            retained = self.retained_bytes() - baseline
            assert retained <= allowed, f"the idle connection retains {retained} bytes"
            if self.rng.random() < 0.3:
                self.rates.clear()


class _Handler:
    """Checks the messages of a streaming call, and responds to each."""

    def __init__(self, test: _RandomConnection, path: bytes, stream: ServerStream) -> None:
        self._test = test
        self._stream = stream
        self._call = test.check_head(cast(Stream, stream).id, path, stream.head)

    def message(self, data: bytes) -> None:
        assert data == self._call.unhandled.pop(0)
        response = self._test.message("responses")
        prefixes = [b""]
        if self._test.chance("common suffix"):
            prefixes = self._test.split(b"prefixes")
            self._stream.send_with_common_suffix(prefixes, response)
        else:
            self._stream.send(*self._test.split(response))
        self._call.expected_body += b"".join(prefixed(each + response) for each in prefixes)

    def half_closed(self) -> None:
        self._stream.finish()

    def closed(self) -> None: ...

    def writable(self) -> None: ...


def _list_bytes(fields: list[Field]) -> int:
    return sum(len(name) + len(value) + 32 for name, value in fields)


def check_random_connection(
    rng: Random, work: int, only: Mapping[str, float] | None = None
) -> None:
    """Checks one connection. An ordinary call is about 10 units of `work`. `only` gives the rates
    of the features to use, instead of random ones.
    """

    async def main(log: logging.Logger) -> None:
        await _RandomConnection(rng, log, only).run(work)

    run_without_errors(main)
