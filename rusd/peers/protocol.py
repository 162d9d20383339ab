"""The protocol between members: frames, hellos, Raft messages, calls. No sockets.

A connection has one purpose. The member that dials sends a HELLO, the other one answers WELCOME or
REFUSED; the frames after that depend on the purpose. A frame is the length of its payload (4 bytes,
big endian), its kind (1 byte) and the payload: a message of `protos/peer.proto`, or nothing. In a
MESSAGE frame, the length of the Raft message (4 bytes) comes before it, and the data of its entries
after it.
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
from rusd.peers.errors import PeerProtocolError, RefusedError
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
from rusd.runtime.feature_levels import LEVEL, release_for

PROTOCOL: Final = 1
"""Members with different numbers refuse each other, so this one never changes: what is new in the
protocol has a feature level (`rusd.runtime.feature_levels`)."""
MAGIC: Final = 0x72757364
MAX_HELLO_BYTES: Final = 16 << 10
MAX_NUMBER: Final = (1 << 63) - 1
"""Largest term and index."""
MAX_MESSAGE_HEAD_BYTES: Final = 128 << 10
"""Largest Raft message without the data of its entries; one of MAX_MESSAGE_ENTRIES is smaller."""

HEAD_BYTES: Final = 5
_pack_head: Final = Struct(">IB").pack
_unpack_head: Final = Struct(">IB").unpack_from
_pack_message_head: Final = Struct(">IBI").pack
_unpack_length: Final = Struct(">I").unpack_from
_LENGTH_BYTES: Final = 4
_JOINED_BYTES: Final = 16 << 10
"""Entries that are smaller on average are copied into one piece with their message."""
_LOOSE_CHUNKS: Final = 1024
"""Chunks of an incomplete frame that are kept as they came; more are joined."""
_UNTIMED_BYTES: Final = 1 << 10
"""Bytes of frames between two looks at the clock: some dozen small frames."""


class FrameKind(IntEnum):
    """Kinds of frames."""

    HELLO = 1
    WELCOME = 2
    REFUSED = 3
    PING = 4
    PONG = 5
    MESSAGE = 6
    CALL = 7
    ANSWER = 8
    LEND = 9
    """Asks the member that dialed for another connection, with purpose LENT."""


class Purpose(IntEnum):
    """The purpose of a connection."""

    CONTROL = 1
    """Messages that must not wait behind data, and calls, from the member that dials."""
    BULK = 2
    """Messages with entries, from the member that dials."""
    ASK = 3
    """Calls of public methods, from a process that is not a member."""
    SNAPSHOT = 4
    """A stream of bytes, both ways, whose content is not defined here."""
    LENT = 5
    """For the use of the other member, which cannot dial this one: after the WELCOME it sends a
    hello of its own, and all goes on as if it had dialed."""


class Method(IntEnum):
    """Methods that a member can call on another one."""

    MEMBERS = 1
    """Public: a member that joins asks for the cluster's id and members."""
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
    """Public: a process that has lost its member's data asks for a new place at the same URLs."""
    TOKEN = 11
    """Public, and answered by such a process alone: proves that it listens at these URLs."""
    PROBE = 12
    """Public: returns the state of the process and compares histories (`membership.proto`)."""
    REPLACE = 13
    """A member with corrupt data requests that the leader replace it with a learner."""
    ARCHIVE_FLAGS = 14
    """Returns the archive settings that the member's flags ask for (`archive.proto`)."""
    ARCHIVE_STATUS = 15
    """Returns the leader's archive status."""


class Reason(IntEnum):
    """Why a hello is refused."""

    PROTOCOL = 1
    """The other member speaks another protocol, or needs a newer release."""
    CLUSTER_MISMATCH = 2
    WRONG_MEMBER = 3
    """The hello is for another member."""
    REMOVED = 4
    """The member that dials was removed from the cluster."""
    UNKNOWN_MEMBER = 5
    PURPOSE = 6
    BUSY = 7
    """The other member has reached a limit, or stops."""
    CERTIFICATE = 8
    """The other member does not accept the certificate of the one that dials."""
    HISTORY_CONFLICT = 9
    """The two members have committed different entries (`rusd.raft.history`)."""


BULK_KINDS: Final = frozenset((MessageKind.APPEND, MessageKind.SNAPSHOT, MessageKind.PROPOSE))
"""Kinds of messages for BULK connections; all others use CONTROL. Each connection keeps the order
of its messages, and heartbeats, votes and acknowledgements can overtake appends.
"""


@dataclass(frozen=True, slots=True)
class Hello:
    """The first frame of the side that dials. With purpose ASK all ids are 0."""

    purpose: int
    cluster: int = 0
    sender: int = 0
    to: int = 0
    version: str = ""
    peer_urls: tuple[str, ...] = ()
    protocol: int = PROTOCOL
    level: int = LEVEL
    """The highest feature level that the member knows."""
    position: Position = field(default_factory=Position)
    """The member's last committed entry."""


@dataclass(frozen=True, slots=True)
class Welcome:
    """The answer that accepts a hello: cluster and id of the member that was dialed."""

    cluster: int
    member: int
    version: str = ""
    protocol: int = PROTOCOL
    level: int = LEVEL
    position: Position = field(default_factory=Position)


class CommittedHistory(Protocol):
    """A member's committed log, as the handshake compares it. `RawNode` implements this."""

    def position(self) -> Position:
        """Returns the position of the last committed entry."""

    def compare(self, other: Position) -> Relation:
        """Compares the committed log with another member's position."""


@dataclass(frozen=True, slots=True)
class Call:
    """A call of a method. The caller waits `timeout` seconds for the answer."""

    number: int
    method: int
    timeout: float
    body: bytes


@dataclass(frozen=True, slots=True)
class Answer:
    """The answer to the call of the same number: `body`, or, if it failed, `error`."""

    number: int
    body: bytes = b""
    error: str | None = None


# Frames

Frames = Iterator[tuple[int, memoryview]]
"""Kind and payload of each frame."""


def frame(kind: int, payload: bytes = b"") -> bytes:
    """One frame."""
    return _pack_head(len(payload), kind) + payload


PING: Final = frame(FrameKind.PING)
PONG: Final = frame(FrameKind.PONG)
LEND: Final = frame(FrameKind.LEND)


_TLS_RECORD: Final = b"\x16\x03"
"""First bytes of a TLS handshake (RFC 8446 section 5.1)."""


class FrameReader:
    """Cuts the bytes of a connection into frames.

    `limit` is the largest payload, in bytes; it may be changed between two frames. A frame that is
    not whole takes memory only for the bytes that have arrived, however small the pieces were.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._chunks: list[bytes] = []
        self._joined_chunks = 0  # the first chunks, each joined from many small ones
        self._position = 0  # in the first chunk: the bytes before it are done
        self.size = 0
        """Bytes that wait, of whole frames and of an incomplete one."""
        self._needed = HEAD_BYTES

    def feed(self, data: bytes) -> None:
        """Add bytes that have arrived."""
        self._chunks.append(data)
        self.size += len(data)

    @property
    def is_ready(self) -> bool:
        """Whether `frames` has work to do: a whole frame, or the head of one."""
        return self.size >= self._needed

    @property
    def awaited(self) -> int:
        """Size of the incomplete frame in bytes; while its head is incomplete, the head's size."""
        return self._needed

    def frames(self, seconds: float = inf) -> Frames:
        """Yield kind and payload of whole frames for about so many seconds; at least one frame, if
        there is one. The frames that are left come with the next call.

        Raises PeerProtocolError for a payload over the limit.
        """
        if self.size < self._needed:
            self._join_small()
            return
        until, untimed = 0.0, 0
        while self.size >= self._needed:
            data = self._joined()
            length, kind = _unpack_head(data, self._position)
            if length > self.limit:
                if data.startswith(_TLS_RECORD, self._position):
                    raise PeerProtocolError("TLS on a peer URL without TLS")
                raise PeerProtocolError(f"a frame of {length} bytes, over the limit")
            size = HEAD_BYTES + length
            if self.size < size:
                self._needed = size
                return
            start, end = self._position + HEAD_BYTES, self._position + size
            self._needed = HEAD_BYTES
            self._position = end
            self.size -= size
            if not self.size:
                self._chunks.clear()
                self._joined_chunks = self._position = 0
            yield kind, memoryview(data)[start:end]
            untimed += size
            if untimed > _UNTIMED_BYTES:
                untimed = 0
                now = monotonic()
                until = until or now + seconds
                if now > until:
                    return

    def rest(self) -> bytes:
        """Remove and return the bytes after the frames yielded so far."""
        data = self._joined()[self._position :] if self._chunks else b""
        self.clear()
        return data

    def clear(self) -> None:
        """Drop the bytes after the frames yielded so far."""
        self._chunks.clear()
        self._joined_chunks = self._position = self.size = 0
        self._needed = HEAD_BYTES

    def _join_small(self) -> None:
        """Join the chunks of a large frame when there are many: chunks of one byte each would take
        forty times the memory.
        """
        first = self._joined_chunks
        if len(self._chunks) - first > _LOOSE_CHUNKS:
            self._chunks[first:] = [b"".join(self._chunks[first:])]
            self._joined_chunks += 1

    def _joined(self) -> bytes:
        chunks = self._chunks
        if len(chunks) > 1:
            whole = b"".join((memoryview(chunks[0])[self._position :], *chunks[1:]))
            self._chunks = [whole]
            self._joined_chunks = self._position = 0
            return whole
        return chunks[0]


# Hellos


def encode_position(position: Position) -> pb.Position:
    """Returns the protobuf form of a position."""
    return pb.Position(index=position.index, epoch=position.epoch, incarnation=position.incarnation)


def decode_position(message: pb.Position) -> Position:
    """Reverses `encode_position`."""
    return Position(message.index, message.epoch, message.incarnation)


def encode_hello(hello: Hello) -> bytes:
    """The frame of a hello."""
    message = pb.Hello(
        magic=MAGIC,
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
    return frame(FrameKind.HELLO, message.SerializeToString())


def decode_hello(kind: int, payload: memoryview) -> Hello:
    """Read the first frame of a connection. Raises PeerProtocolError when it is no hello."""
    try:
        message = _decoded(pb.Hello, payload)
    except PeerProtocolError:
        message = None
    if kind != FrameKind.HELLO or message is None or message.magic != MAGIC:
        raise PeerProtocolError("no hello of a member")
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


def encode_welcome(welcome: Welcome) -> bytes:
    """The frame that accepts a hello."""
    message = pb.Welcome(
        protocol=welcome.protocol,
        version=welcome.version,
        cluster=welcome.cluster,
        member=welcome.member,
        level=welcome.level,
        position=encode_position(welcome.position) if welcome.position.index else None,
    )
    return frame(FrameKind.WELCOME, message.SerializeToString())


def encode_refusal(refusal: RefusedError) -> bytes:
    """The frame that refuses a hello."""
    message = pb.Refusal(reason=refusal.reason, text=str(refusal))
    return frame(FrameKind.REFUSED, message.SerializeToString())


NOT_ACCEPTED: Final = encode_refusal(
    RefusedError(Reason.CERTIFICATE, "remote error: tls: bad certificate")
)
"""Takes the place of the alert that ends a TLS handshake."""


def check_peer(other: Hello | Welcome, purpose: int, expected: int, level: int) -> None:
    """Raises RefusedError when the other side speaks another protocol, does not know the cluster's
    feature level, or is of another cluster than the expected one. The cluster does not matter for
    ASK.
    """
    if other.protocol != PROTOCOL:
        text = f"peer protocol {other.protocol} instead of {PROTOCOL}"
        raise RefusedError(Reason.PROTOCOL, text)
    if other.level < level:
        text = f"this cluster's members need {release_for(level)}, and not rusd {other.version}"
        raise RefusedError(Reason.PROTOCOL, text)
    cluster = other.cluster
    if purpose != Purpose.ASK and cluster != expected:
        text = f"request cluster ID mismatch (got {cluster:x} want {expected:x})"
        raise RefusedError(Reason.CLUSTER_MISMATCH, text)


def check_history(history: CommittedHistory | None, other: Position) -> None:
    """Raises RefusedError if the other member's position conflicts with the committed log.

    Both sides of a connection call this, so the one with the longer history detects any conflict.
    """
    if history is not None and history.compare(other) is Relation.CONFLICTS:
        text = "the members have conflicting histories: run `rusd conflict show`"
        raise RefusedError(Reason.HISTORY_CONFLICT, text)


def decode_refusal(payload: memoryview) -> RefusedError:
    """Read the payload of a REFUSED frame."""
    message = _decoded(pb.Refusal, payload)
    return RefusedError(message.reason, message.text)


def decode_welcome(kind: int, payload: memoryview) -> Welcome:
    """Read the answer to a hello. Raises RefusedError when it is a refusal."""
    if kind == FrameKind.REFUSED:
        raise decode_refusal(payload)
    if kind != FrameKind.WELCOME:
        raise PeerProtocolError("no answer of a member")
    message = _decoded(pb.Welcome, payload)
    return Welcome(
        message.cluster,
        message.member,
        message.version,
        message.protocol,
        message.level or 1,
        decode_position(message.position),
    )


# Raft messages


def encode_message(message: Message) -> list[bytes]:
    """The frame of a Raft message, in pieces, so that large data is not copied."""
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
    head = _pack_message_head(length, FrameKind.MESSAGE, len(body)) + body
    if not total:
        return [head]
    pieces = [head, *[entry.data for entry in message.entries]]
    return pieces if total >= _JOINED_BYTES * len(message.entries) else [b"".join(pieces)]


_KINDS: Final = {int(kind): kind for kind in MessageKind}
_ENTRY_KINDS: Final = {int(kind): kind for kind in EntryKind}


def decode_message(payload: memoryview) -> Message:
    """Read the payload of a MESSAGE frame.

    Raises PeerProtocolError for invalid bytes, an unknown kind, or a number out of range.
    """
    if len(payload) < _LENGTH_BYTES:
        raise PeerProtocolError("a message without a head")
    length = _unpack_length(payload)[0]
    if length > min(len(payload) - _LENGTH_BYTES, MAX_MESSAGE_HEAD_BYTES):
        raise PeerProtocolError(f"a message with a head of {length} bytes")
    end = _LENGTH_BYTES + length
    encoded = _decoded(pb.Message, payload[_LENGTH_BYTES:end])
    entries = encoded.entries
    if len(entries) > MAX_MESSAGE_ENTRIES:
        raise PeerProtocolError(f"a message of {len(entries)} entries")
    data = payload[end:]
    kind = _KINDS.get(encoded.kind)
    if kind is None:
        raise PeerProtocolError(f"a message of unknown kind {encoded.kind}")
    term, log_term = encoded.term, encoded.log_term
    index, commit, hint = encoded.index, encoded.commit, encoded.hint
    if max(term, log_term, index, commit, hint) > MAX_NUMBER:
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
        if term > MAX_NUMBER or index > MAX_NUMBER:
            raise PeerProtocolError("a term or an index out of range")
        end = start + entry.size
        entries.append(Entry(term, index, bytes(data[start:end]), kind))
        start = end
    if start != len(data):
        raise PeerProtocolError("data and the sizes of entries do not agree")
    return tuple(entries)


def _decode_snapshot(encoded: pb.Snapshot) -> Snapshot:
    if encoded.index > MAX_NUMBER or encoded.term > MAX_NUMBER:
        raise PeerProtocolError("a term or an index out of range")
    conf = ConfState(
        tuple(encoded.voters),
        tuple(encoded.learners),
        tuple(encoded.outgoing),
        tuple(encoded.learners_next),
        encoded.auto_leave,
    )
    return Snapshot(encoded.index, encoded.term, conf)


# Calls


def encode_call(call: Call) -> bytes:
    """The frame of a call."""
    message = pb.Call(
        number=call.number,
        method=call.method,
        timeout_ms=min(int(call.timeout * 1000) + 1, (1 << 32) - 1),
        body=call.body,
    )
    return frame(FrameKind.CALL, message.SerializeToString())


def decode_call(payload: memoryview) -> Call:
    """Read the payload of a CALL frame."""
    message = _decoded(pb.Call, payload)
    return Call(message.number, message.method, message.timeout_ms / 1000, message.body)


def encode_answer(answer: Answer) -> bytes:
    """The frame of an answer."""
    message = pb.Answer(
        number=answer.number,
        failed=answer.error is not None,
        body=answer.body,
        error=answer.error or "",
    )
    return frame(FrameKind.ANSWER, message.SerializeToString())


def decode_answer(payload: memoryview) -> Answer:
    """Read the payload of an ANSWER frame."""
    message = _decoded(pb.Answer, payload)
    return Answer(message.number, message.body, message.error if message.failed else None)


_Decoded = TypeVar("_Decoded", bound=ProtobufMessage)


def _decoded(kind: type[_Decoded], payload: memoryview) -> _Decoded:
    try:
        return kind.FromString(bytes(payload))
    except DecodeError:
        raise PeerProtocolError(f"bytes that are no {kind.__name__}") from None
