"""Encodes and decodes the peer protocol: frames, handshakes, Raft messages and RPCs. It does no
I/O.

Each connection has one `ConnectionType`. The dialing member sends HELLO, and the other responds
with WELCOME or REFUSED. The frames after that depend on the type.

A frame is a 4-byte big-endian payload length, a 1-byte kind, and the payload, which is empty or a
message from `protos/peer.proto`. The payload of a MESSAGE frame is a 4-byte length, the Raft
message without its entries' data, and then that data.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from math import inf
from struct import Struct
from time import monotonic
from typing import Final, Protocol, TypeVar

from google.protobuf.message import DecodeError
from google.protobuf.message import Message as ProtobufMessage

from rusd.pb import peer_pb2 as pb
from rusd.peers.errors import HandshakeRejectedError, PeerProtocolError
from rusd.raft.history import Position, Relation
from rusd.raft.message import (
    MAX_MESSAGE_ENTRIES,
    ConfState,
    Entry,
    EntryKind,
    Message,
    MessageKind,
    Snapshot,
)
from rusd.runtime.feature_levels import MAX_FEATURE_LEVEL, release_for_level

PEER_PROTOCOL_VERSION: Final = 1
"""The peer protocol version. Members with different versions reject each other, so it never
changes. Protocol additions are gated by feature levels (`rusd.runtime.feature_levels`).
"""
HELLO_MAGIC: Final = 0x72757364
MAX_HELLO_BYTES: Final = 16 << 10
MAX_TERM_OR_INDEX: Final = (1 << 63) - 1
"""The largest valid Raft term or log index."""
MAX_MESSAGE_HEADER_BYTES: Final = 128 << 10
"""Maximum size of a Raft message without its entries' data. A message with `MAX_MESSAGE_ENTRIES`
entries fits.
"""

PEER_FRAME_HEADER_BYTES: Final = 5
_pack_header: Final = Struct(">IB").pack
_unpack_header: Final = Struct(">IB").unpack_from
_pack_message_header: Final = Struct(">IBI").pack
_unpack_length: Final = Struct(">I").unpack_from
_LENGTH_BYTES: Final = 4
_MIN_ZERO_COPY_ENTRY_BYTES: Final = 16 << 10
"""Entries that are smaller than this on average are copied into one chunk with their message."""
_MAX_UNJOINED_CHUNKS: Final = 1024
"""Maximum chunks of an incomplete frame that are kept separately before they are joined."""
_BYTES_PER_CLOCK_CHECK: Final = 1 << 10
"""Bytes of frames yielded between two checks of the clock, which is a few dozen small frames."""


class FrameKind(IntEnum):
    """The type of a peer protocol frame."""

    HELLO = 1
    WELCOME = 2
    REFUSED = 3
    PING = 4
    PONG = 5
    MESSAGE = 6
    CALL = 7
    ANSWER = 8
    LEND = 9
    """Requests that the dialing member open a reverse connection (type LENT)."""


class ConnectionType(IntEnum):
    """What a peer connection is used for, as declared in its hello."""

    CONTROL = 1
    """RPCs, and Raft messages that must not wait behind log entries, from the dialing member."""
    BULK = 2
    """Raft messages that carry log entries, from the dialing member."""
    ASK = 3
    """RPCs to public methods, from a process that is not a member."""
    SNAPSHOT = 4
    """A bidirectional byte stream for a snapshot transfer, which has its own protocol."""
    LENT = 5
    """A reverse connection, opened for a member that cannot dial this one. After the WELCOME that
    member sends its own hello, and the connection behaves as if it had dialed.
    """


class PeerMethod(IntEnum):
    """The RPC methods that members call on each other. Non-members may call the public ones."""

    MEMBERS = 1
    """Public: returns the cluster ID and the member list to a joining member."""
    KEEP_ALIVE = 2
    TIME_TO_LIVE = 3
    PROMOTE = 4
    VERSION = 5
    HASH = 6
    STATUS = 7
    RECENT = 8
    PREPARE = 9
    """Prepares the member's data directory for a higher feature level."""
    REJOIN = 10
    """Public: a member that lost its data requests a new member ID for the same peer URLs."""
    TOKEN = 11
    """Public, and served only by a rejoining process: proves that it listens at its peer URLs."""
    PROBE = 12
    """Public: returns the state of the process and compares histories (`membership.proto`)."""
    REPLACE = 13
    """A member with corrupt data requests that the leader replace it with a learner."""
    ARCHIVE_FLAGS = 14
    """Returns the archive settings from the member's flags (`archive.proto`)."""
    ARCHIVE_STATUS = 15
    """Returns the leader's archive status."""


class RejectReason(IntEnum):
    """Why a handshake was rejected."""

    PROTOCOL = 1
    """The protocol versions differ, or the cluster requires a newer rusd version."""
    CLUSTER_MISMATCH = 2
    WRONG_MEMBER = 3
    """The hello is addressed to a different member ID."""
    REMOVED = 4
    """The dialing member has been removed from the cluster."""
    UNKNOWN_MEMBER = 5
    PURPOSE = 6
    BUSY = 7
    """The dialed member has reached a connection limit, or is starting or shutting down."""
    CERTIFICATE = 8
    """The dialed member does not accept the dialing member's certificate."""
    HISTORY_CONFLICT = 9
    """The two members have committed different entries (`rusd.raft.history`)."""


BULK_KINDS: Final = frozenset((MessageKind.APPEND, MessageKind.SNAPSHOT, MessageKind.PROPOSE))
"""Raft message types that are sent on the BULK connection. All others use CONTROL. Each connection
preserves order, so heartbeats, votes and acknowledgements can overtake appends.
"""


@dataclass(frozen=True, slots=True)
class Hello:
    """The handshake request, which is the dialing side's first frame. Non-members send 0 for all
    IDs.
    """

    purpose: int
    cluster: int = 0
    sender: int = 0
    to: int = 0
    version: str = ""
    peer_urls: tuple[str, ...] = ()
    protocol: int = PEER_PROTOCOL_VERSION
    level: int = MAX_FEATURE_LEVEL
    """The highest feature level that the sender supports."""
    position: Position = field(default_factory=Position)
    """The position of the sender's last committed entry."""


@dataclass(frozen=True, slots=True)
class HelloResponse:
    """The response that accepts a hello, with the dialed member's cluster ID and member ID."""

    cluster: int
    member: int
    version: str = ""
    protocol: int = PEER_PROTOCOL_VERSION
    level: int = MAX_FEATURE_LEVEL
    position: Position = field(default_factory=Position)


class CommittedHistory(Protocol):
    """A member's committed log, as the handshake compares it. `RawNode` implements this."""

    def position(self) -> Position:
        """Returns the position of the last committed entry."""

    def compare(self, other: Position) -> Relation:
        """Compares the committed log with another member's position."""


@dataclass(frozen=True, slots=True)
class RpcRequest:
    """A peer RPC request. The caller waits `timeout` seconds for the response."""

    number: int
    method: int
    timeout: float
    body: bytes


@dataclass(frozen=True, slots=True)
class RpcResponse:
    """The response to the RPC with the same `number`: `body` on success, or `error` on failure."""

    number: int
    body: bytes = b""
    error: str | None = None


# Frames

FrameIterator = Iterator[tuple[int, memoryview]]
"""An iterator over the (kind, payload) of received frames."""


def encode_peer_frame(kind: int, payload: bytes = b"") -> bytes:
    """Encodes a frame with the given kind and payload."""
    return _pack_header(len(payload), kind) + payload


PING_FRAME: Final = encode_peer_frame(FrameKind.PING)
PONG_FRAME: Final = encode_peer_frame(FrameKind.PONG)
REVERSE_REQUEST_FRAME: Final = encode_peer_frame(FrameKind.LEND)


_TLS_RECORD_PREFIX: Final = b"\x16\x03"
"""First bytes of a TLS handshake (RFC 8446 section 5.1)."""
_HTTP_REQUEST_PREFIXES: Final = (b"GET ", b"HEAD", b"POST", b"PUT ", b"DELE", b"OPTI", b"PRI ")
"""First four bytes of common HTTP/1.1 requests, and of the HTTP/2 preface."""
_ETCD_HINT: Final = "if the peer is etcd, note that etcd and rusd members cannot share a cluster"


def _describe_oversized_frame(start: bytes, length: int) -> str:
    """Explains a frame over the size limit, whose first bytes often belong to another protocol."""
    if start.startswith(_TLS_RECORD_PREFIX):
        return "received a TLS handshake on a peer URL without TLS"
    if start.startswith(_HTTP_REQUEST_PREFIXES):
        return f"received an HTTP request on the peer port; {_ETCD_HINT}"
    if start.startswith(b"HTTP"):
        return f"received an HTTP response, so this is not a rusd peer URL; {_ETCD_HINT}"
    return f"a frame of {length} bytes exceeds the size limit"


class FrameReader:
    """Splits a connection's byte stream into frames.

    `limit` is the maximum payload size in bytes, and may be changed between frames. An incomplete
    frame uses memory only for the bytes received so far, however small the chunks were.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._chunks: list[bytes] = []
        self._joined_chunks = 0  # leading chunks that were joined from small ones
        self._position = 0  # offset of the first unconsumed byte in the first chunk
        self.buffered_bytes = 0
        """Number of buffered bytes that have not been yielded yet."""
        self._needed_bytes = PEER_FRAME_HEADER_BYTES

    def feed(self, data: bytes) -> None:
        """Appends received bytes to the buffer."""
        self._chunks.append(data)
        self.buffered_bytes += len(data)

    @property
    def is_ready(self) -> bool:
        """Whether `frames` can make progress, because a frame or a frame header is complete."""
        return self.buffered_bytes >= self._needed_bytes

    @property
    def needed_bytes(self) -> int:
        """Total size of the incomplete frame, or the header size while its header is incomplete."""
        return self._needed_bytes

    def frames(self, seconds: float = inf) -> FrameIterator:
        """Yields the kind and payload of complete frames for about `seconds`, and at least one if
        there is any.

        Remaining frames are yielded by the next call. Raises PeerProtocolError if a payload exceeds
        the limit.
        """
        if self.buffered_bytes < self._needed_bytes:
            self._join_small_chunks()
            return
        deadline, bytes_since_check = 0.0, 0
        while self.buffered_bytes >= self._needed_bytes:
            data = self._join_all_chunks()
            length, kind = _unpack_header(data, self._position)
            if length > self.limit:
                header = data[self._position : self._position + PEER_FRAME_HEADER_BYTES]
                raise PeerProtocolError(_describe_oversized_frame(header, length))
            size = PEER_FRAME_HEADER_BYTES + length
            if self.buffered_bytes < size:
                self._needed_bytes = size
                return
            start, end = self._position + PEER_FRAME_HEADER_BYTES, self._position + size
            self._needed_bytes = PEER_FRAME_HEADER_BYTES
            self._position = end
            self.buffered_bytes -= size
            if not self.buffered_bytes:
                self._chunks.clear()
                self._joined_chunks = self._position = 0
            yield kind, memoryview(data)[start:end]
            bytes_since_check += size
            if bytes_since_check > _BYTES_PER_CLOCK_CHECK:
                bytes_since_check = 0
                now = monotonic()
                deadline = deadline or now + seconds
                if now > deadline:
                    return

    def take_remaining(self) -> bytes:
        """Removes and returns the bytes that have not been yielded as frames."""
        data = self._join_all_chunks()[self._position :] if self._chunks else b""
        self.clear()
        return data

    def clear(self) -> None:
        """Drops the bytes that have not been yielded as frames."""
        self._chunks.clear()
        self._joined_chunks = self._position = self.buffered_bytes = 0
        self._needed_bytes = PEER_FRAME_HEADER_BYTES

    def _join_small_chunks(self) -> None:
        """Joins a large frame's chunks when there are many. One-byte chunks would use 40 times the
        memory.
        """
        first = self._joined_chunks
        if len(self._chunks) - first > _MAX_UNJOINED_CHUNKS:
            self._chunks[first:] = [b"".join(self._chunks[first:])]
            self._joined_chunks += 1

    def _join_all_chunks(self) -> bytes:
        chunks = self._chunks
        if len(chunks) > 1:
            whole = b"".join((memoryview(chunks[0])[self._position :], *chunks[1:]))
            self._chunks = [whole]
            self._joined_chunks = self._position = 0
            return whole
        return chunks[0]


# Handshake


def encode_position(position: Position) -> pb.Position:
    """Returns the protobuf form of a position."""
    return pb.Position(index=position.index, epoch=position.epoch, incarnation=position.incarnation)


def decode_position(message: pb.Position) -> Position:
    """Converts a protobuf position to a `Position`."""
    return Position(message.index, message.epoch, message.incarnation)


def encode_hello(hello: Hello) -> bytes:
    """Encodes a HELLO frame."""
    message = pb.Hello(
        magic=HELLO_MAGIC,
        protocol=hello.protocol,
        version=hello.version,
        cluster=hello.cluster,
        sender=hello.sender,
        to=hello.to,
        purpose=hello.purpose,
        peer_urls=hello.peer_urls,
        level=hello.level,
        position=encode_position(hello.position) if hello.position.index else None,
    )
    return encode_peer_frame(FrameKind.HELLO, message.SerializeToString())


def decode_hello(kind: int, payload: memoryview) -> Hello:
    """Decodes a connection's first frame. Raises PeerProtocolError if it is not a valid hello."""
    try:
        message = _parse_protobuf(pb.Hello, payload)
    except PeerProtocolError:
        message = None
    if kind != FrameKind.HELLO or message is None or message.magic != HELLO_MAGIC:
        raise PeerProtocolError("the first frame is not a rusd peer handshake")
    return Hello(
        message.purpose,
        message.cluster,
        message.sender,
        message.to,
        message.version,
        tuple(message.peer_urls),
        message.protocol,
        message.level or 1,
        decode_position(message.position),
    )


def encode_hello_response(welcome: HelloResponse) -> bytes:
    """Encodes the WELCOME frame that accepts a hello."""
    message = pb.Welcome(
        protocol=welcome.protocol,
        version=welcome.version,
        cluster=welcome.cluster,
        member=welcome.member,
        level=welcome.level,
        position=encode_position(welcome.position) if welcome.position.index else None,
    )
    return encode_peer_frame(FrameKind.WELCOME, message.SerializeToString())


def encode_rejection(rejection: HandshakeRejectedError) -> bytes:
    """Encodes the REFUSED frame that rejects a hello."""
    message = pb.Refusal(reason=rejection.reason, text=str(rejection))
    return encode_peer_frame(FrameKind.REFUSED, message.SerializeToString())


BAD_CERTIFICATE_FRAME: Final = encode_rejection(
    HandshakeRejectedError(RejectReason.CERTIFICATE, "remote error: tls: bad certificate")
)
"""The frame sent instead of a TLS alert when a peer's certificate is rejected after the
handshake.
"""


def check_compatible(other: Hello | HelloResponse, purpose: int, expected: int, level: int) -> None:
    """Raises HandshakeRejectedError if the other side is incompatible with this cluster.

    It must use the same protocol version, support the feature level `level`, and have the cluster
    ID `expected`. The cluster ID is not checked for non-member connections.
    """
    if other.protocol != PEER_PROTOCOL_VERSION:
        text = f"peer protocol {other.protocol} instead of {PEER_PROTOCOL_VERSION}"
        raise HandshakeRejectedError(RejectReason.PROTOCOL, text)
    if other.level < level:
        text = (
            f"this cluster's members need {release_for_level(level)}, and not rusd {other.version}"
        )
        raise HandshakeRejectedError(RejectReason.PROTOCOL, text)
    cluster = other.cluster
    if purpose != ConnectionType.ASK and cluster != expected:
        text = f"request cluster ID mismatch (got {cluster:x} want {expected:x})"
        raise HandshakeRejectedError(RejectReason.CLUSTER_MISMATCH, text)


def check_history(history: CommittedHistory | None, other: Position) -> None:
    """Raises HandshakeRejectedError if the other member's position conflicts with the committed
    log.

    Both sides of a connection call this, so the one with the longer history detects any conflict.
    """
    if history is not None and history.compare(other) is Relation.CONFLICTS:
        text = "the members have conflicting histories: run `rusd conflict show`"
        raise HandshakeRejectedError(RejectReason.HISTORY_CONFLICT, text)


def decode_rejection(payload: memoryview) -> HandshakeRejectedError:
    """Decodes the payload of a REFUSED frame into the error to raise."""
    message = _parse_protobuf(pb.Refusal, payload)
    return HandshakeRejectedError(message.reason, message.text)


def decode_hello_response(kind: int, payload: memoryview) -> HelloResponse:
    """Decodes the response to a hello.

    Raises HandshakeRejectedError for a REFUSED frame, and PeerProtocolError for anything else but a
    valid WELCOME.
    """
    if kind == FrameKind.REFUSED:
        raise decode_rejection(payload)
    if kind != FrameKind.WELCOME:
        raise PeerProtocolError("the response is not a rusd peer handshake")
    message = _parse_protobuf(pb.Welcome, payload)
    return HelloResponse(
        message.cluster,
        message.member,
        message.version,
        message.protocol,
        message.level or 1,
        decode_position(message.position),
    )


# Raft messages


def encode_message(message: Message) -> list[bytes]:
    """Encodes a Raft message as a MESSAGE frame, in chunks so that large entries are not copied."""
    encoded = pb.Message(
        kind=message.kind,
        to=message.to,
        sender=message.sender,
        term=message.term,
        log_term=message.log_term,
        index=message.index,
        commit=message.commit,
        reject=message.reject,
        hint=message.hint,
        context=message.context,
        epoch=message.epoch,
    )
    total = 0
    for entry in message.entries:
        size = len(entry.data)
        total += size
        encoded.entries.add(term=entry.term, index=entry.index, kind=entry.kind, size=size)
    snapshot = message.snapshot
    if snapshot is not None:
        conf = snapshot.conf_state
        encoded.snapshot.index = snapshot.index
        encoded.snapshot.term = snapshot.term
        encoded.snapshot.voters.extend(conf.voters)
        encoded.snapshot.learners.extend(conf.learners)
        encoded.snapshot.outgoing.extend(conf.outgoing)
        encoded.snapshot.learners_next.extend(conf.learners_next)
        encoded.snapshot.auto_leave = conf.auto_leave
    body = encoded.SerializeToString()
    length = _LENGTH_BYTES + len(body) + total
    head = _pack_message_header(length, FrameKind.MESSAGE, len(body)) + body
    if not total:
        return [head]
    chunks = [head, *[entry.data for entry in message.entries]]
    return (
        chunks if total >= _MIN_ZERO_COPY_ENTRY_BYTES * len(message.entries) else [b"".join(chunks)]
    )


_MESSAGE_KINDS: Final = {int(kind): kind for kind in MessageKind}
_ENTRY_KINDS: Final = {int(kind): kind for kind in EntryKind}


def decode_message(payload: memoryview) -> Message:
    """Decodes the payload of a MESSAGE frame into a Raft message.

    Raises PeerProtocolError for invalid bytes, an unknown message type, or a term or index out of
    range.
    """
    if len(payload) < _LENGTH_BYTES:
        raise PeerProtocolError("truncated Raft message")
    length = _unpack_length(payload)[0]
    if length > min(len(payload) - _LENGTH_BYTES, MAX_MESSAGE_HEADER_BYTES):
        raise PeerProtocolError(f"invalid Raft message header length {length}")
    end = _LENGTH_BYTES + length
    encoded = _parse_protobuf(pb.Message, payload[_LENGTH_BYTES:end])
    entries = encoded.entries
    if len(entries) > MAX_MESSAGE_ENTRIES:
        raise PeerProtocolError(f"too many entries in a Raft message: {len(entries)}")
    data = payload[end:]
    kind = _MESSAGE_KINDS.get(encoded.kind)
    if kind is None:
        raise PeerProtocolError(f"a message of unknown kind {encoded.kind}")
    term, log_term = encoded.term, encoded.log_term
    index, commit, hint = encoded.index, encoded.commit, encoded.hint
    if max(term, log_term, index, commit, hint) > MAX_TERM_OR_INDEX:
        raise PeerProtocolError("a term or an index out of range")
    return Message(
        kind,
        encoded.to,
        encoded.sender,
        term,
        log_term,
        index,
        commit,
        encoded.reject,
        hint,
        _decode_entries(entries, data) if entries or data else (),
        encoded.context,
        _decode_snapshot(encoded.snapshot) if encoded.HasField("snapshot") else None,
        encoded.epoch,
    )


def _decode_entries(encoded: Sequence[pb.Entry], data: memoryview) -> tuple[Entry, ...]:
    entries = []
    start = 0
    for entry in encoded:
        kind = _ENTRY_KINDS.get(entry.kind)
        if kind is None:
            raise PeerProtocolError(f"an entry of unknown kind {entry.kind}")
        term, index = entry.term, entry.index
        if term > MAX_TERM_OR_INDEX or index > MAX_TERM_OR_INDEX:
            raise PeerProtocolError("a term or an index out of range")
        end = start + entry.size
        entries.append(Entry(term, index, bytes(data[start:end]), kind))
        start = end
    if start != len(data):
        raise PeerProtocolError("entry sizes do not match the length of the data")
    return tuple(entries)


def _decode_snapshot(encoded: pb.Snapshot) -> Snapshot:
    if encoded.index > MAX_TERM_OR_INDEX or encoded.term > MAX_TERM_OR_INDEX:
        raise PeerProtocolError("a term or an index out of range")
    conf = ConfState(
        tuple(encoded.voters),
        tuple(encoded.learners),
        tuple(encoded.outgoing),
        tuple(encoded.learners_next),
        encoded.auto_leave,
    )
    return Snapshot(encoded.index, encoded.term, conf)


# RPCs


def encode_rpc_request(call: RpcRequest) -> bytes:
    """Encodes an RPC request as a CALL frame."""
    message = pb.Call(
        number=call.number,
        method=call.method,
        timeout_ms=min(int(call.timeout * 1000) + 1, (1 << 32) - 1),
        body=call.body,
    )
    return encode_peer_frame(FrameKind.CALL, message.SerializeToString())


def decode_rpc_request(payload: memoryview) -> RpcRequest:
    """Decodes the payload of a CALL frame. Raises PeerProtocolError if it is invalid."""
    message = _parse_protobuf(pb.Call, payload)
    return RpcRequest(message.number, message.method, message.timeout_ms / 1000, message.body)


def encode_rpc_response(response: RpcResponse) -> bytes:
    """Encodes an RPC response as an ANSWER frame."""
    message = pb.Answer(
        number=response.number,
        failed=response.error is not None,
        body=response.body,
        error=response.error or "",
    )
    return encode_peer_frame(FrameKind.ANSWER, message.SerializeToString())


def decode_rpc_response(payload: memoryview) -> RpcResponse:
    """Decodes the payload of an ANSWER frame. Raises PeerProtocolError if it is invalid."""
    message = _parse_protobuf(pb.Answer, payload)
    return RpcResponse(message.number, message.body, message.error if message.failed else None)


_ProtobufT = TypeVar("_ProtobufT", bound=ProtobufMessage)


def _parse_protobuf(kind: type[_ProtobufT], payload: memoryview) -> _ProtobufT:
    try:
        return kind.FromString(bytes(payload))
    except DecodeError:
        raise PeerProtocolError(f"cannot decode the payload as {kind.__name__}") from None
