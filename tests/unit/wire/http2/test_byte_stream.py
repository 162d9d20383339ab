"""Property tests of HTTP/2 input: chunk boundaries do not matter, and corrupt bytes are handled
safely.
"""

import asyncio
import random
from itertools import pairwise

import pytest
from hpack import Encoder
from hypothesis import given, settings
from hypothesis import strategies as st

from rusd.wire.http2 import frames
from rusd.wire.http2.frames import ErrorCode
from tests.support.node.virtual_time import in_virtual_time
from tests.support.wire.harness import RawClient, RunningServer, prefixed
from tests.support.wire.http2.in_memory import (
    GRPC_HEADERS,
    PSEUDO_HEADERS,
    FakeTransport,
    InMemoryConnection,
    parse_responses,
)
from tests.support.wire.http2.random_connection import check_random_connection

HANDSHAKE = frames.encode_settings({}) + frames.encode_frame(4, 1, 0)


TABLE_CHURN = {"deadline": 1, "many names": 0.5, "batches": 1}
STABLE_TABLE = {"repetition": 1, "request ID": 1, "literals": 1, "literal request ID": 1}


@pytest.mark.medium
@pytest.mark.soak_except("few", "stable-table")
@pytest.mark.parametrize(
    ("count", "only"),
    [
        pytest.param(3, None, id="few"),
        pytest.param(1, STABLE_TABLE, id="stable-table"),
        pytest.param(40, None, id="many", marks=pytest.mark.medium),
        pytest.param(40, TABLE_CHURN, id="table-churn", marks=pytest.mark.medium),
    ],
)
def test_random_connections_agree_with_h2_and_retain_bounded_memory(
    count: int, only: dict[str, float] | None, request: pytest.FixtureRequest
) -> None:
    for seed in request.config.getoption("--seed") or random.sample(range(2**32), count):
        print(f"seed {seed}")
        check_random_connection(random.Random(seed), work=10_000, only=only)


def random_session(rng: random.Random) -> bytes:
    """Returns the bytes of a valid random client session, with varied calls and framing."""
    encoder = Encoder()
    queues: list[list[bytes]] = []
    for index in range(rng.randint(1, 8)):
        stream_id = 2 * index + 1
        method = rng.choice(["Echo", "Bidi", "Large", "Fail", "None"])
        fields = [*PSEUDO_HEADERS, (":path", f"/test.Test/{method}"), *GRPC_HEADERS]
        if rng.random() < 0.5:
            fields.append(("grpc-timeout", f"{rng.randint(1, 99999999)}S"))
        fields += [(f"x-{n}", "y" * rng.randint(0, 300)) for n in range(rng.randint(0, 3))]
        # Encoded in the order of sending: all HEADERS go out before any DATA.
        block = encoder.encode(fields, huffman=rng.random() < 0.5)
        cut = rng.randint(0, len(block))
        head = frames.encode_frame(1, 0, stream_id, block[:cut])
        head += frames.encode_frame(9, 4, stream_id, block[cut:])
        queues.append([head if rng.random() < 0.5 else frames.encode_frame(1, 4, stream_id, block)])
        count = rng.randint(0, 4) if method == "Bidi" else 1
        size = rng.choice([0, 3, 3000])
        message = b"7" if method == "Large" else b"x" * rng.randint(0, size)
        body = prefixed(message) * count
        while body:
            cut = rng.randint(1, len(body))
            chunk = body[:cut]
            body = body[cut:]
            end = not body and rng.random() < 0.7
            if rng.random() < 0.3:
                pad = rng.randint(0, 20)
                chunk = bytes((pad,)) + chunk + bytes(pad)
                queues[-1].append(frames.encode_frame(0, 8 | end, stream_id, chunk))
            else:
                queues[-1].append(frames.encode_frame(0, end, stream_id, chunk))
            if end:
                break
        else:
            queues[-1].append(frames.encode_frame(0, 1, stream_id))
        if rng.random() < 0.2:
            queues[-1].insert(1, frames.encode_window_update(stream_id, rng.randint(1, 1000)))
        if rng.random() < 0.1:
            queues[-1].append(frames.encode_rst_stream(stream_id, ErrorCode.CANCEL))
    out = [HANDSHAKE, *(queue.pop(0) for queue in queues)]
    while queues:
        queue = rng.choice(queues)
        if queue:
            out.append(queue.pop(0))
        else:
            queues.remove(queue)
    return b"".join(out)


@settings(max_examples=60, deadline=None)
@given(seed=st.integers(0, 2**32), data=st.data())
@pytest.mark.medium
def test_responses_do_not_depend_on_chunk_boundaries(seed: int, data: st.DataObject) -> None:
    stream = random_session(random.Random(seed))
    cuts = data.draw(st.lists(st.integers(0, len(stream)), max_size=20)) if seed % 3 else None
    edges = sorted({0, len(stream), *(cuts if cuts is not None else range(len(stream)))})
    chunks = [stream[a:b] for a, b in pairwise(edges)]

    async def both() -> tuple[bytes, bytes]:
        whole = InMemoryConnection(greet=False)
        cut = InMemoryConnection(greet=False)
        return await whole.feed(stream), await cut.feed(*chunks)

    whole, cut = asyncio.run(both())
    # Whether a cancelled call gets a response depends on batching. Everything else must match.
    reset = {
        int.from_bytes(stream[i + 5 : i + 9], "big")
        for i in range(len(stream) - 12)
        if stream[i : i + 5] == b"\0\0\4\3\0"
    }
    in_whole = parse_responses(whole)
    in_cut = parse_responses(cut)
    assert in_whole.keys() - reset == in_cut.keys() - reset
    assert all(in_whole[i] == in_cut[i] for i in in_whole.keys() - reset)
    assert 0 not in parse_responses(whole), "a valid client received GOAWAY"


@settings(max_examples=150, deadline=None)
@given(seed=st.integers(0, 2**32), flips=st.integers(1, 6), cut=st.booleans())
@pytest.mark.medium
def test_corrupt_input_causes_no_internal_error_or_leak(seed: int, flips: int, cut: bool) -> None:
    rng = random.Random(seed)
    stream = bytearray(random_session(rng))
    for _ in range(flips):
        stream[rng.randrange(len(stream))] ^= 1 << rng.randrange(8)
    if cut:
        del stream[rng.randrange(len(stream)) :]

    async def feed() -> InMemoryConnection:
        memory = InMemoryConnection(greet=False)
        await memory.feed(bytes(stream))
        connection = memory.connection
        connection.connection_lost(None)
        assert connection.calls.streams.is_idle
        assert not connection._outbound_flow.blocked_streams
        assert connection._outbound_flow.queued_bytes == 0
        assert connection._inbound_flow.buffered_bytes == 0
        return memory

    memory = asyncio.run(feed())
    codes = [
        int.from_bytes(block[4:8], "big")
        for stream_id, (block, _) in parse_responses(bytes(memory.transport.written)).items()
        if stream_id == 0
    ]
    assert ErrorCode.INTERNAL_ERROR not in codes


def test_corrupt_input_does_not_affect_other_connections(shared_server: RunningServer) -> None:
    seed = random.randrange(2**32)
    print(f"seed {seed}")
    rng = random.Random(seed)
    with RawClient(shared_server.port) as healthy:
        for _ in range(60):
            with RawClient(shared_server.port, greet=False) as corrupt:
                stream = bytearray(frames.PREFACE + random_session(rng))
                stream[rng.randrange(len(stream))] ^= 1 << rng.randrange(8)
                corrupt.send(bytes(stream[: rng.randint(1, len(stream))]))
            healthy.assert_echo_works()


@pytest.mark.medium
@settings(max_examples=100, deadline=None)
@given(junk=st.binary(max_size=300))
def test_arbitrary_header_block_is_decoded_or_rejected(junk: bytes) -> None:
    async def feed() -> bytes:
        memory = InMemoryConnection()
        written = await memory.feed(frames.encode_frame(1, 5, 1, junk))
        assert memory.transport.closed or 1 in parse_responses(written)
        return written

    assert b"internal error" not in asyncio.run(feed())


class HalfClosingTransport(FakeTransport):
    """Supports `write_eof`, and raises on later writes as asyncio's transports do."""

    has_eof = False

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        self.has_eof = True

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self.has_eof:
            raise RuntimeError("Cannot call write() after write_eof()")
        super().write(data)


@in_virtual_time
async def test_connection_writes_nothing_after_half_close() -> None:
    memory = InMemoryConnection()
    memory.calls.transport = pipe = HalfClosingTransport()
    count = 4 * memory.calls.MAX_CLOSED_PER_STEP
    await memory.feed(*(memory.headers(2 * each + 1, "Silent") for each in range(count)))
    assert len(memory.service.streams) == count

    memory.connection.data_received(frames.encode_window_update(0, 0))  # a connection error
    memory.connection.flush()
    assert pipe.has_eof
    still_open = [stream for stream in memory.service.streams if not stream.closed]
    assert still_open, "streams are closed in slices"
    still_open[-1].send(b"event")
    memory.connection.flush()
    assert b"event" not in pipe.written
    assert not pipe.closed
    await asyncio.sleep(2)
    assert pipe.closed, "the client has had time to close first"
