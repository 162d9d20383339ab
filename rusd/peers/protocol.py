"""Encodes and decodes the peer protocol: frames, Raft messages and RPCs. It does no I/O.

A connection begins with a handshake (`rusd.peers.handshake`), which declares its `ConnectionType`.
The frames after that depend on the type.

A frame is a 4-byte big-endian payload length, a 1-byte kind, and the payload, which is empty or a
message from `protos/peer.proto`. The exception is a MESSAGE frame, because protobuf took 8 % of the
CPU time under Kubernetes. Its integers are big-endian too:

    header    kind (1), reject (1), to, sender, term, log term, index, commit, hint (8 each),
              the sizes of context, epoch and snapshot, and the number of entries (2 each)
    context, epoch, snapshot (a protobuf `Snapshot`, if any)
    entries   each: term (8), index (8), kind (1), size (4)
    the data of all entries
"""

from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum
from math import inf
from struct import Struct
from time import monotonic
from typing import Final, TypeVar

from google.protobuf.message import DecodeError
from google.protobuf.message import Message as ProtobufMessage

from rusd.pb import peer_pb2 as pb
from rusd.peers.errors import PeerProtocolError
from rusd.raft.message import (
    MAX_MESSAGE_ENTRIES,
    ConfState,
    Entry,
    EntryKind,
    Message,
    MessageKind,
    Snapshot,
)

MAX_TERM_OR_INDEX: Final = (1 << 63) - 1
"""The largest valid Raft term or log index."""

CERTIFIED_NON_MEMBER: Final = -1
"""The caller's ID that a public RPC's handler gets for a non-member with a verified certificate."""
STRANGER: Final = -2
"""Like `CERTIFIED_NON_MEMBER`, for a caller with an unadmitted key (`Evidence.is_unadmitted`)."""

PEER_FRAME_HEADER_BYTES: Final = 5
_pack_header: Final = Struct(">IB").pack
_unpack_header: Final = Struct(">IB").unpack_from
_pack_message_frame_header: Final = Struct(">IB B?7Q4H").pack
_unpack_message_header: Final = Struct(">B?7Q4H").unpack_from
_MESSAGE_HEADER_BYTES: Final = 66
_pack_entry_header: Final = Struct(">QQBI").pack
_unpack_entry_header: Final = Struct(">QQBI").unpack_from
_ENTRY_HEADER_BYTES: Final = 21
_MIN_ZERO_COPY_ENTRY_BYTES: Final = 16 << 10
"""Minimum average entry size at which a Raft message's entry payloads are sent as separate buffers,
without copying. Smaller entries are joined into one buffer.
"""
_MAX_UNJOINED_CHUNKS: Final = 1024
"""Maximum separate socket reads buffered for an incomplete frame before they are joined into one
bytes object, to limit per-object memory overhead.
"""
_BYTES_PER_CLOCK_CHECK: Final = 1 << 10
"""`FrameReader.frames` checks its time limit only after this many bytes (a few dozen small frames),
to avoid reading the clock for every frame.
"""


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
    """Asks the receiver to open a new connection to the sender, because the sender cannot dial it.
    The new connection has the type `ConnectionType.LENT`.
    """
    PROOF = 10
    """Proves the sender's key, with a signature of the handshake request and both nonces."""


class ConnectionType(IntEnum):
    """What a peer connection is used for. The dialing side declares it in its handshake request."""

    CONTROL = 1
    """Carries the dialing member's RPCs, and its Raft messages that must not wait behind log
    entries, such as heartbeats and votes.
    """
    BULK = 2
    """Carries the dialing member's potentially large Raft messages: appends, forwarded proposals
    and snapshot messages. `PeerMethod.LINK_PROBE` tests it.
    """
    ASK = 3
    """Carries RPCs from a process that is not a cluster member, such as a joining one. Only methods
    registered as public may be called.
    """
    SNAPSHOT = 4
    """A bidirectional byte stream for a snapshot transfer, which has its own protocol."""
    LENT = 5
    """A reverse connection: member A opens it for member B, which cannot dial A. After accepting
    it, B sends its own handshake request, and the connection then behaves as if B had dialed.
    """


class PeerMethod(IntEnum):
    """The RPC methods that members call on each other. Some are public, which means that processes
    that are not cluster members may call them too.
    """

    KEEP_ALIVE = 2
    TIME_TO_LIVE = 3
    PROMOTE = 4
    VERSION = 5
    HASH = 6
    STATUS = 7
    RECENT = 8
    PREPARE = 9
    """Asks a member to prepare its data directory for a higher feature level (rusd's counterpart of
    etcd's cluster version), before an upgrade is finalized.
    """
    REJOIN = 10
    """Requests a new member ID, with the same peer URLs, for a member that lost its data.
    Non-members may call it.
    """
    TOKEN = 11
    """Fetches the token of a process that asked to rejoin the cluster, to verify that it really
    listens at the peer URLs that it claims. Only such a process serves it, and non-members may call
    it.
    """
    PROBE = 12
    """Returns the state of a process and its data, and whether its committed Raft log has diverged
    from the caller's (`membership.proto`). Non-members may call it.
    """
    REPLACE = 13
    """A member with corrupt data requests that the leader replace it with a learner."""
    ARCHIVE_FLAGS = 14
    """Returns what the member's flags choose for the cluster's settings (`settings.proto`). Before
    0.5.0, those were only the archive's.
    """
    ARCHIVE_STATUS = 15
    """Returns the leader's status of continuous backup (archiving)."""
    STANDBY_STATUS = 16
    """Returns the member's limits and its view of the other cluster (`standby.proto`)."""
    LINK_PROBE = 17
    """Tests the BULK connection, on which it is the only RPC. The request is padding. A leader that
    cannot commit responds with its first uncommitted index, in 8 bytes.
    """
    FITNESS = 18
    """Returns how well the member would lead (`peer.proto`)."""
    LEASE_BASELINES = 19
    """Returns what a standby's member knows about renewals on its source (`standby.proto`)."""
    SUMMARY = 20
    """Returns a summary of the member's state at an applied index (`peer.proto`)."""
    PASSWORD = 21
    """Proves that the process knows the root password (`membership.proto`). Non-members may call
    it.
    """
    LOCKOUT = 22
    """Returns, as text, why the member could not rejoin after the loss of its disk if keys were
    required. The text is empty if it could.
    """
    ARCHIVE_WRITER = 23
    """Returns whether the member uploads to the archive, or is about to (`archive.proto`)."""
    KEYS_HASH = 24
    """Returns a hash of the member's keys at a revision, computed at a slow pace (`peer.proto`)."""
    PKI_SYNC = 25
    """Merges the CAs and revocations of members that have `--pki-dir` (`pki.proto`)."""
    SHARE_PASSWORDS = 26
    """Tells a voter which passwords bcrypt has accepted (`peer.proto`)."""


STRANGER_METHODS: Final = frozenset((PeerMethod.PROBE, PeerMethod.TOKEN, PeerMethod.REJOIN))
"""The public methods that a `STRANGER` may call, to learn that it is no member."""

BULK_MESSAGE_KINDS: Final = frozenset(
    (MessageKind.APPEND, MessageKind.SNAPSHOT, MessageKind.PROPOSE)
)
"""The Raft message types that can be large, and so are sent on a separate (BULK) connection. All
others use the CONTROL connection, so heartbeats, votes and acknowledgements never wait behind
appends, and may overtake them.
"""


# The constructors of `RpcRequest` and `RpcResponse` are written out for speed: those that
# `dataclass` generates would be interpreted even in the compiled module.
@dataclass(slots=True, init=False)
class RpcRequest:
    """A peer RPC request. The caller waits `timeout` seconds for the response."""

    number: int
    method: int
    timeout: float
    body: bytes

    def __init__(self, number: int, method: int, timeout: float, body: bytes) -> None:
        self.number = number
        self.method = method
        self.timeout = timeout
        self.body = body


@dataclass(slots=True, init=False)
class RpcResponse:
    """The response to a peer RPC: `body` on success, or `error` on failure. `number` is the call ID
    of the matching `RpcRequest`.
    """

    number: int
    body: bytes
    error: str | None

    def __init__(self, number: int, body: bytes = b"", error: str | None = None) -> None:
        self.number = number
        self.body = body
        self.error = error


# Framing: splitting a connection's byte stream into frames.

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
_MIXED_CLUSTER_HINT: Final = (
    "if the peer is etcd, note that etcd and rusd members cannot share a cluster"
)


def _describe_oversized_frame(start: bytes, length: int) -> str:
    """Returns the error message for a frame whose length exceeds the limit. If its first bytes,
    `start`, show that the sender is speaking TLS or HTTP instead, the message says so.
    """
    if start.startswith(_TLS_RECORD_PREFIX):
        return "received a TLS handshake on a peer URL without TLS"
    if start.startswith(_HTTP_REQUEST_PREFIXES):
        return (
            "received an HTTP request on the peer port; clients must use a client URL; "
            f"{_MIXED_CLUSTER_HINT}"
        )
    if start.startswith(b"HTTP"):
        return f"received an HTTP response, so this is not a rusd peer URL; {_MIXED_CLUSTER_HINT}"
    return f"a frame of {length} bytes exceeds the size limit"


class FrameReader:
    """Splits a connection's byte stream into frames.

    `limit` is the maximum payload size in bytes, and may be changed between frames. An incomplete
    frame uses memory only for the bytes received so far, however small the chunks were.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._chunks: list[bytes] = []
        # The number of leading chunks that `_join_small_chunks` has already joined, and skips next
        # time.
        self._joined_chunks = 0
        # The offset of the first unconsumed byte in the first chunk.
        self._position = 0
        self.buffered_bytes = 0
        """Number of received bytes that `frames` has not yet returned as part of a frame."""
        self._needed_bytes = PEER_FRAME_HEADER_BYTES

    def feed(self, data: bytes) -> None:
        """Appends received bytes to the buffer."""
        self._chunks.append(data)
        self.buffered_bytes += len(data)

    @property
    def is_ready(self) -> bool:
        """Whether enough bytes are buffered for `frames` to parse the next frame header, or to
        return the frame whose header it has parsed.
        """
        return self.buffered_bytes >= self._needed_bytes

    @property
    def needed_bytes(self) -> int:
        """How many bytes must be buffered before parsing can continue: the total size of the next
        frame, or only the header size if the header has not been parsed yet.
        """
        return self._needed_bytes

    def frames(self, seconds: float = inf) -> FrameIterator:
        """Yields (kind, payload) for each complete buffered frame. Stops after about `seconds`, but
        never before the first frame.

        Remaining frames are yielded by the next call. Raises PeerProtocolError if a payload exceeds
        `limit`.
        """
        if self.buffered_bytes < self._needed_bytes:
            self._join_small_chunks()
            return
        deadline = 0.0
        bytes_since_check = 0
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
            start = self._position + PEER_FRAME_HEADER_BYTES
            end = self._position + size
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
        """Joins the buffered socket reads of an incomplete frame once there are many of them.
        Otherwise a frame that arrives one byte at a time would use 40 times its size in memory.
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


# Encoding and decoding Raft messages.


def encode_message(message: Message) -> list[bytes]:
    """Encodes a Raft message as a MESSAGE frame. Returns the frame as a list of buffers, so that
    large entry payloads are not copied.
    """
    context = message.context
    epoch = message.epoch
    entries = message.entries
    snapshot = b"" if message.snapshot is None else _encode_snapshot(message.snapshot)
    size = _MESSAGE_HEADER_BYTES + len(context) + len(epoch) + len(snapshot)
    for entry in entries:
        size += _ENTRY_HEADER_BYTES + len(entry.data)
    header: bytes = _pack_message_frame_header(
        size,
        FrameKind.MESSAGE,
        message.kind,
        message.reject,
        message.to,
        message.sender,
        message.term,
        message.log_term,
        message.index,
        message.commit,
        message.hint,
        len(context),
        len(epoch),
        len(snapshot),
        len(entries),
    )
    parts = [header, context, epoch, snapshot]
    for entry in entries:
        parts.append(_pack_entry_header(entry.term, entry.index, entry.kind, len(entry.data)))
    data = [entry.data for entry in entries]
    if entries and size >= _MIN_ZERO_COPY_ENTRY_BYTES * len(entries):
        return [b"".join(parts), *data]
    return [b"".join(parts + data)]


def _encode_snapshot(snapshot: Snapshot) -> bytes:
    conf = snapshot.conf_state
    return pb.Snapshot(
        index=snapshot.index,
        term=snapshot.term,
        voters=conf.voters,
        learners=conf.learners,
    ).SerializeToString()


_MessageHeader = tuple[int, bool, int, int, int, int, int, int, int, int, int, int, int]
_EntryHeader = tuple[int, int, int, int]
_MESSAGE_KINDS: Final = {int(kind): kind for kind in MessageKind}
_ENTRY_KINDS: Final = {int(kind): kind for kind in EntryKind}


def decode_message(payload: memoryview) -> Message:
    """Decodes the payload of a MESSAGE frame into a Raft message.

    Raises PeerProtocolError for invalid bytes, an unknown message type, or a term or index out of
    range.
    """
    if len(payload) < _MESSAGE_HEADER_BYTES:
        raise PeerProtocolError("truncated Raft message")
    header: _MessageHeader = _unpack_message_header(payload)
    (
        kind, reject, to, sender, term, log_term, index, commit, hint,
        context_size, epoch_size, snapshot_size, entry_count,
    ) = header  # fmt: skip
    if entry_count > MAX_MESSAGE_ENTRIES:
        raise PeerProtocolError(f"too many entries in a Raft message: {entry_count}")
    if kind not in _MESSAGE_KINDS:
        raise PeerProtocolError(f"a message of unknown kind {kind}")
    if term | log_term | index | commit | hint > MAX_TERM_OR_INDEX:
        raise PeerProtocolError("a term or an index out of range")
    epoch_at = _MESSAGE_HEADER_BYTES + context_size
    snapshot_at = epoch_at + epoch_size
    entries_at = snapshot_at + snapshot_size
    return Message(
        _MESSAGE_KINDS[kind],
        to,
        sender,
        term,
        log_term,
        index,
        commit,
        reject,
        hint,
        _decode_entries(payload, entries_at, entry_count),
        payload[_MESSAGE_HEADER_BYTES:epoch_at].tobytes() if context_size else b"",
        _decode_snapshot(payload[snapshot_at:entries_at]) if snapshot_size else None,
        payload[epoch_at:snapshot_at].tobytes() if epoch_size else b"",
    )


def _decode_entries(payload: memoryview, offset: int, count: int) -> tuple[Entry, ...]:
    """Decodes `count` entries, which must fill `payload` from `offset` to its end."""
    entries = []
    start = offset + count * _ENTRY_HEADER_BYTES
    if start > len(payload):
        raise PeerProtocolError("truncated Raft message")
    for number in range(count):
        header: _EntryHeader = _unpack_entry_header(payload, offset + number * _ENTRY_HEADER_BYTES)
        term, index, kind, size = header
        if kind not in _ENTRY_KINDS:
            raise PeerProtocolError(f"an entry of unknown kind {kind}")
        if term | index > MAX_TERM_OR_INDEX:
            raise PeerProtocolError("a term or an index out of range")
        data = payload[start : start + size].tobytes()
        entries.append(Entry(term, index, data, _ENTRY_KINDS[kind]))
        start += size
    if start != len(payload):
        raise PeerProtocolError("entry sizes do not match the length of the data")
    return tuple(entries)


def _decode_snapshot(payload: memoryview) -> Snapshot:
    encoded = parse_protobuf(pb.Snapshot, payload)
    if encoded.index > MAX_TERM_OR_INDEX or encoded.term > MAX_TERM_OR_INDEX:
        raise PeerProtocolError("a term or an index out of range")
    conf = ConfState(tuple(encoded.voters), tuple(encoded.learners))
    return Snapshot(encoded.index, encoded.term, conf)


# Encoding and decoding RPC requests and responses.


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
    message = parse_protobuf(pb.Call, payload)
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
    message = parse_protobuf(pb.Answer, payload)
    return RpcResponse(message.number, message.body, message.error if message.failed else None)


_ProtobufT = TypeVar("_ProtobufT", bound=ProtobufMessage)


def parse_protobuf(kind: type[_ProtobufT], payload: memoryview) -> _ProtobufT:
    try:
        return kind.FromString(bytes(payload))
    except DecodeError:
        raise PeerProtocolError(f"cannot decode the payload as {kind.__name__}") from None
