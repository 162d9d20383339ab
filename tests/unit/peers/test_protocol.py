"""The peer protocol codec: values survive a round trip, and invalid bytes are rejected."""

import sys
from itertools import islice

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from rusd.pb import peer_pb2 as pb
from rusd.peers import handshake, protocol
from rusd.peers.errors import HandshakeRejectedError, PeerProtocolError
from rusd.peers.handshake import Hello, HelloResponse, RejectReason
from rusd.peers.protocol import (
    MAX_TERM_OR_INDEX,
    PEER_FRAME_HEADER_BYTES,
    FrameKind,
    FrameReader,
    RpcRequest,
    RpcResponse,
)
from rusd.raft.message import (
    MAX_MESSAGE_ENTRIES,
    ConfState,
    Entry,
    EntryKind,
    Message,
    MessageKind,
    Snapshot,
)

ids = st.integers(0, (1 << 64) - 1)
numbers = st.integers(0, MAX_TERM_OR_INDEX)
id_tuples = st.lists(ids, max_size=5).map(tuple)
entries = st.builds(Entry, numbers, numbers, st.binary(max_size=50), st.sampled_from(EntryKind))
snapshots = st.builds(
    Snapshot,
    numbers,
    numbers,
    st.builds(ConfState, id_tuples, id_tuples),
)
messages = st.builds(
    Message,
    kind=st.sampled_from(MessageKind),
    to=ids,
    sender=ids,
    term=numbers,
    log_term=numbers,
    index=numbers,
    commit=numbers,
    reject=st.booleans(),
    hint=numbers,
    entries=st.lists(entries, max_size=5).map(tuple),
    context=st.binary(max_size=20),
    snapshot=st.none() | snapshots,
    epoch=st.binary(max_size=20),
)
TYPICAL_FRAME = b"".join(
    protocol.encode_message(
        Message(MessageKind.APPEND, 5, 6, 7, 8, 9, 10, entries=(Entry(7, 10, b"data"),))
    )
)


def message_bytes(message: Message) -> memoryview:
    """Returns the payload of a MESSAGE frame."""
    return memoryview(b"".join(protocol.encode_message(message))[PEER_FRAME_HEADER_BYTES:])


def single_frame(data: bytes) -> tuple[int, memoryview]:
    """Parses `data`, which must be exactly one frame."""
    reader = FrameReader(1 << 20)
    reader.feed(data)
    (frame,) = reader.frames()
    assert reader.take_remaining() == b""
    return frame


@pytest.mark.medium
@given(messages)
@example(Message(MessageKind.APPEND, 1, 2, entries=(Entry(1, 2, bytes(40_000)),) * 2))
@example(Message(MessageKind.APPEND, 1, 2, entries=(Entry(1, 2, bytes(40_000)), Entry(1, 3, b""))))
def test_raft_message_round_trip(message: Message) -> None:
    kind, payload = single_frame(b"".join(protocol.encode_message(message)))
    assert kind == FrameKind.MESSAGE
    assert protocol.decode_message(payload) == message


@pytest.mark.medium
@given(
    st.builds(Hello, st.integers(0, 99), ids, ids, ids, st.text(), st.lists(st.text()).map(tuple))
)
def test_hello_round_trip(hello: Hello) -> None:
    assert handshake.decode_hello(*single_frame(handshake.encode_hello(hello))) == hello


@given(ids, ids, st.text())
def test_hello_response_and_rejection_round_trip(a: int, b: int, text: str) -> None:
    welcome = HelloResponse(a, b, text)
    assert (
        handshake.decode_hello_response(*single_frame(handshake.encode_hello_response(welcome)))
        == welcome
    )
    with pytest.raises(HandshakeRejectedError) as refused:
        handshake.decode_hello_response(
            *single_frame(
                handshake.encode_rejection(HandshakeRejectedError(RejectReason.REMOVED, text))
            )
        )
    assert (refused.value.reason, str(refused.value)) == (RejectReason.REMOVED, text)


@given(ids, st.integers(0, 99), st.binary(), st.floats(0, 1000), st.none() | st.text())
def test_rpc_request_and_response_round_trip(
    number: int, method: int, body: bytes, timeout: float, error: str | None
) -> None:
    call = protocol.decode_rpc_request(
        single_frame(protocol.encode_rpc_request(RpcRequest(number, method, timeout, body)))[1]
    )
    assert (call.number, call.method, call.body) == (number, method, body)
    assert timeout <= call.timeout <= timeout + 0.002
    response = RpcResponse(number, body, error)
    assert (
        protocol.decode_rpc_response(single_frame(protocol.encode_rpc_response(response))[1])
        == response
    )


@given(st.lists(st.tuples(st.integers(0, 255), st.binary(max_size=40))), st.data())
@pytest.mark.medium
def test_frame_reader_handles_any_chunking(
    frames: list[tuple[int, bytes]], data: st.DataObject
) -> None:
    stream = b"".join(protocol.encode_peer_frame(kind, payload) for kind, payload in frames)
    reader = FrameReader(40)
    found: list[tuple[int, memoryview]] = []
    while stream:
        size = data.draw(st.integers(1, len(stream)))
        reader.feed(stream[:size])
        stream = stream[size:]
        found += islice(reader.frames(), data.draw(st.none() | st.integers(0, 2)))
    found += reader.frames()
    assert [(kind, bytes(payload)) for kind, payload in found] == frames
    assert reader.take_remaining() == b""


@given(st.binary(max_size=30), st.binary(max_size=30), st.integers(0, 60))
def test_frame_reader_returns_remaining_bytes(payload: bytes, rest: bytes, cut: int) -> None:
    stream = protocol.encode_peer_frame(1, payload) + rest
    reader = FrameReader(30)
    reader.feed(stream[:cut])
    if stream[cut:]:
        reader.feed(stream[cut:])
    kind, found = next(reader.frames())
    assert (kind, bytes(found)) == (1, payload)
    assert reader.take_remaining() == rest
    assert reader.take_remaining() == b""


def test_frame_reader_rejects_oversized_frame_from_header() -> None:
    reader = FrameReader(1000)
    reader.feed(protocol.encode_peer_frame(1, bytes(1000)))
    assert [len(payload) for _, payload in reader.frames()] == [1000]
    reader.feed(protocol.encode_peer_frame(1, bytes(1001))[:PEER_FRAME_HEADER_BYTES])
    with pytest.raises(PeerProtocolError, match="1001 bytes"):
        list(reader.frames())


def test_frame_reader_stops_when_its_time_is_up_and_continues_later() -> None:
    reader = FrameReader(100)
    reader.feed(1000 * protocol.encode_peer_frame(1, bytes(100)))
    first = len(list(reader.frames(1e-6)))
    assert 0 < first < 1000
    assert len(list(reader.frames(3600.0))) == 1000 - first


def test_frame_reader_reassembles_large_frame_in_linear_time() -> None:
    # Joining after every chunk would copy 128 GiB, and the test would time out.
    size = 64 << 20
    chunk_bytes = 16 << 10
    reader = FrameReader(size)
    reader.feed(protocol.encode_peer_frame(1, bytes(size))[:PEER_FRAME_HEADER_BYTES])
    for _ in range(size // chunk_bytes):
        assert list(reader.frames()) == []
        reader.feed(bytes(chunk_bytes))
    assert [len(payload) for _, payload in reader.frames()] == [size]


def test_frame_reader_bounds_memory_for_one_byte_chunks() -> None:
    payload = bytes(range(256)) * 400
    reader = protocol.FrameReader(len(payload))
    sent = protocol.encode_peer_frame(7, payload)
    for position in range(len(sent) - 1):
        reader.feed(sent[position : position + 1])
        assert list(reader.frames()) == []
    assert sum(map(sys.getsizeof, reader._chunks)) < 1.5 * len(sent)
    reader.feed(sent[-1:])
    assert [(kind, bytes(data)) for kind, data in reader.frames()] == [(7, payload)]


@given(st.binary(max_size=200))
def test_decoders_accept_or_reject_arbitrary_bytes(sent: bytes) -> None:
    payload = memoryview(sent)
    for kind in FrameKind:
        for decode in (handshake.decode_hello, handshake.decode_hello_response):
            try:
                decode(kind, payload)
            except (PeerProtocolError, HandshakeRejectedError):
                continue
    for read in (
        protocol.decode_message,
        protocol.decode_rpc_request,
        protocol.decode_rpc_response,
        handshake.decode_rejection,
    ):
        try:
            read(payload)
        except PeerProtocolError:
            continue


@given(st.data())
def test_corrupt_message_is_decoded_or_rejected(data: st.DataObject) -> None:
    payload = memoryview(bytearray(TYPICAL_FRAME[PEER_FRAME_HEADER_BYTES:]))
    for _ in range(data.draw(st.integers(1, 4))):
        payload[data.draw(st.integers(0, len(payload) - 1))] = data.draw(st.integers(0, 255))
    try:
        message = protocol.decode_message(payload)
    except PeerProtocolError:
        return
    assert message.kind in set(MessageKind)
    assert all(entry.kind in set(EntryKind) for entry in message.entries)
    assert max(message.term, message.index, message.log_term, message.commit) <= MAX_TERM_OR_INDEX


@pytest.mark.parametrize(
    "message",
    [
        Message(0, 1, 2),
        Message(max(MessageKind) + 1, 1, 2),
        Message(1, 1, 2, term=1 << 63),
        Message(1, 1, 2, log_term=1 << 63),
        Message(1, 1, 2, index=1 << 63),
        Message(1, 1, 2, commit=1 << 63),
        Message(1, 1, 2, hint=1 << 63),
        Message(1, 1, 2, entries=(Entry(1 << 63, 1, b""),)),
        Message(1, 1, 2, entries=(Entry(1, 1 << 63, b""),)),
        Message(1, 1, 2, entries=(Entry(1, 1, b"", 3),)),
        Message(9, 1, 2, snapshot=Snapshot(index=1 << 63)),
        Message(9, 1, 2, snapshot=Snapshot(term=1 << 63)),
    ],
)
def test_out_of_range_message_fields_are_rejected(message: Message) -> None:
    with pytest.raises(PeerProtocolError):
        protocol.decode_message(message_bytes(message))


ONE_ENTRY = message_bytes(Message(1, 1, 2, entries=(Entry(1, 1, b"abc"),), context=b"context"))


@pytest.mark.parametrize(
    "payload",
    [
        ONE_ENTRY[:-1],
        ONE_ENTRY[:-4],
        memoryview(bytes(ONE_ENTRY) + b"d"),
        memoryview(bytes(ONE_ENTRY[:-7]) + b"\xff" * 4 + b"abc"),
        memoryview(bytes(message_bytes(Message(3, 1, 2))) + b"a"),
        memoryview(b""),
        message_bytes(Message(3, 1, 2))[:-1],
        message_bytes(Message(3, 1, 2, context=b"context"))[:-1],
    ],
)
def test_message_with_inconsistent_sizes_is_rejected(payload: memoryview) -> None:
    assert protocol.decode_message(ONE_ENTRY).entries[0].data == b"abc"
    with pytest.raises(PeerProtocolError):
        protocol.decode_message(payload)


def test_message_with_too_many_entries_is_rejected() -> None:
    entries = (Entry(1, 1, b""),) * (MAX_MESSAGE_ENTRIES + 1)
    protocol.decode_message(message_bytes(Message(1, 1, 2, entries=entries[1:])))
    with pytest.raises(PeerProtocolError, match="too many entries"):
        protocol.decode_message(message_bytes(Message(1, 1, 2, entries=entries)))


def test_invalid_hello_is_rejected() -> None:
    magic = pb.Hello(magic=handshake.HELLO_MAGIC, purpose=1).SerializeToString()
    assert handshake.decode_hello(FrameKind.HELLO, memoryview(magic)).purpose == 1
    for kind, payload in (
        (FrameKind.HELLO, pb.Hello(magic=1, purpose=1).SerializeToString()),
        (FrameKind.HELLO, b""),
        (FrameKind.MESSAGE, magic),
        # A string that is not UTF-8.
        (FrameKind.HELLO, magic + b"\x1a\x01\xff"),
    ):
        with pytest.raises(PeerProtocolError):
            handshake.decode_hello(kind, memoryview(payload))
