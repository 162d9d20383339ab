"""Change data capture: copies a keyspace's events as they are written, for the archive."""

from collections.abc import Callable, Iterable, Iterator
from io import BytesIO
from typing import Final, NamedTuple

from rocksdict import Snapshot

from rusd.mvcc.backend import row_in
from rusd.mvcc.encoding import varint
from rusd.mvcc.tombstone_blocks import Place

PUT_MARK: Final = 0x12
"""The byte at offset 12 of a put's value in the events table.

No value has this size, so in `EncodedEvents` it shows that a row's key and size are omitted.
"""
_FULL: Final = 4 << 20
"""Size at which a buffer is flushed. Passing it to a thread costs the event loop 0.3 ms at any
size.
"""
_MORE: Final = 512 << 10
"""Spare buffer capacity, which usually holds the write that crosses the flush threshold."""
_KEPT: Final = 3
"""Maximum number of idle buffers kept for reuse."""


class Piece(NamedTuple):
    """Consecutive rows of the events table, each encoded as key, value size (a varint) and value.

    Key and size may be omitted for a put that starts the revision after the previous event's.
    """

    data: bytes | memoryview
    buffer: BytesIO | None = None
    """The buffer behind `data`, if it should be returned with `ChangeCapture.recycle`."""


def piece_of(events: Iterable[tuple[bytes, bytes]]) -> Piece:
    """Encodes rows that were read from the events table."""
    parts: list[bytes] = []
    for row, value in events:
        parts += row, varint(len(value)), value
    return Piece(b"".join(parts))


class Packs(NamedTuple):
    """References to the tombstone blocks of a bulk delete. They may continue a revision."""

    rows: list[bytes]
    events: Snapshot
    """A snapshot of the events table that contains these rows."""

    def pieces(self) -> Iterator[Piece]:
        """Reads the blocks lazily, one chunk per block. Raises `CorruptBackendError`."""
        for row in self.rows:
            yield piece_of([(row, row_in(self.events, row))])


class Recorder:
    """Captures every event of a keyspace, and passes the events to a consumer in chunks.

    Each event is copied immediately, while it is still in the CPU cache.
    """

    def __init__(self, take: Callable[[Piece | Packs], None]) -> None:
        """`consume` is called with each chunk of events, after they are written to the backend."""
        self._take = take
        self._free: list[BytesIO] = []
        """Buffers for reuse. The kernel takes longer to supply new memory than we take to
        fill it.
        """
        self._packs: list[tuple[int, Packs]] = []
        """Tombstone blocks among the buffered events, each with its offset in the buffer."""
        self._written = 0
        """Size of the buffer's committed part, which `rollback` keeps."""
        self._following = 0
        """The revision after that of the last buffered event; 0 if the next event needs its row
        key.
        """
        self._buffer: BytesIO
        self._write: Callable[[bytes], int]
        self._next_buffer()

    def _next_buffer(self) -> None:
        # Preallocate: an empty BytesIO grows in many steps, and copies its content in each.
        self._buffer = self._free.pop() if self._free else BytesIO(bytes(_FULL + _MORE))
        self._buffer.seek(0)
        self._write, self._following = self._buffer.write, 0

    def add(self, revision: int, row: bytes, value: bytes) -> None:
        """Captures one row of the events table. Each buffer write adds about 1 % to a
        put's time.
        """
        if revision != self._following or value[12] != PUT_MARK:
            self._write(row)
            self._write(varint(len(value)))
        self._write(value)
        self._following = revision + 1

    def add_packs(self, packs: list[Place], events: Snapshot) -> None:
        """Captures tombstone blocks by reference. They are read later from the snapshot
        `events`.
        """
        found = Packs([place.row for place in packs], events)
        self._packs.append((self._buffer.tell(), found))
        self._following = 0

    def undo(self) -> None:
        """Discards the events captured since the last `commit`."""
        self._packs.clear()
        self._buffer.seek(self._written)
        self._following = 0

    def settle(self) -> None:
        """Marks the captured events as written to the backend, so that `rollback` keeps them."""
        self._written = self._buffer.tell()
        if self._written > _FULL or self._packs:
            self.cut()

    def cut(self) -> None:
        """Passes the buffered events to the consumer. All of them must be committed."""
        if not (self._written or self._packs):
            return
        start, buffer, size = 0, self._buffer, self._written
        with buffer.getbuffer() as content:
            for end, packs in self._packs:
                if end > start:
                    self._take(Piece(bytes(content[start:end])))
                self._take(packs)
                start = end
            rest = content[start:size]
        self._packs.clear()
        self._written = 0
        self._next_buffer()
        self._take(Piece(rest, buffer))

    def reuse(self, piece: Piece) -> None:
        """Takes back the buffer of a chunk that is no longer read. Safe to call from any thread."""
        if piece.buffer is not None and isinstance(piece.data, memoryview):
            piece.data.release()
            if len(self._free) < _KEPT:
                self._free.append(piece.buffer)
