"""Copies the events of a keyspace as they are written, for the archive."""

from collections.abc import Callable, Iterable, Iterator
from io import BytesIO
from typing import Final, NamedTuple

from rocksdict import Snapshot

from rusd.mvcc.backend import row_in
from rusd.mvcc.encoding import varint
from rusd.mvcc.tombstone_blocks import Place

PUT_MARK: Final = 0x12
"""Follows the first 12 bytes of a put's value. No value has this size, so in a piece it shows that
a row's key and size are left out.
"""
_FULL: Final = 4 << 20
"""Bytes of a piece. Handing a piece to a thread costs the event loop 0.3 ms, whatever its size."""
_MORE: Final = 512 << 10
"""Room for the last write to a buffer, mostly."""
_KEPT: Final = 3
"""Buffers that wait to be used again, at most."""


class Piece(NamedTuple):
    """Some events, as rows of their table: of each its key, the varint of its value's size, and the
    value. A put that begins the revision after that of the event before may be its value alone.
    """

    data: bytes | memoryview
    buffer: BytesIO | None = None
    """Has the data, if a recorder wants it back."""


def piece_of(events: Iterable[tuple[bytes, bytes]]) -> Piece:
    """Makes a piece of rows that were read from the table."""
    parts: list[bytes] = []
    for row, value in events:
        parts += row, varint(len(value)), value
    return Piece(b"".join(parts))


class Packs(NamedTuple):
    """Rows of the events table that a large delete has written. They go on with a revision."""

    rows: list[bytes]
    events: Snapshot
    """The table with these rows."""

    def pieces(self) -> Iterator[Piece]:
        """Reads them, one after the other. Raises DamagedTableError."""
        for row in self.rows:
            yield piece_of([(row, row_in(self.events, row))])


class Recorder:
    """Notes all events since it was made. Events are copied at once: soon, their memory would have
    left the processor's cache.
    """

    def __init__(self, take: Callable[[Piece | Packs], None]) -> None:
        """`take` gets events that were written, some at a time."""
        self._take = take
        self._free: list[BytesIO] = []
        """Buffers that were used. The kernel needs longer to give new memory than it takes to fill
        it.
        """
        self._packs: list[tuple[int, Packs]] = []
        """Packs among the events of the buffer, each with its place there."""
        self._written = 0
        """Bytes of the buffer that `undo` leaves."""
        self._following = 0
        """The revision after that of the last event in the buffer; 0 if a key has to be written."""
        self._buffer: BytesIO
        self._write: Callable[[bytes], int]
        self._next_buffer()

    def _next_buffer(self) -> None:
        # Python would make an empty one larger in many steps, and copy what is there in each.
        self._buffer = self._free.pop() if self._free else BytesIO(bytes(_FULL + _MORE))
        self._buffer.seek(0)
        self._write, self._following = self._buffer.write, 0

    def add(self, revision: int, row: bytes, value: bytes) -> None:
        """Notes an event of a revision. Each call of the buffer costs a put about 1 % more time."""
        if revision != self._following or value[12] != PUT_MARK:
            self._write(row)
            self._write(varint(len(value)))
        self._write(value)
        self._following = revision + 1

    def add_packs(self, packs: list[Place], events: Snapshot) -> None:
        """Notes packs, which are read later: `events` is the table with them."""
        found = Packs([place.row for place in packs], events)
        self._packs.append((self._buffer.tell(), found))
        self._following = 0

    def undo(self) -> None:
        """Forgets the events since `settle`."""
        self._packs.clear()
        self._buffer.seek(self._written)
        self._following = 0

    def settle(self) -> None:
        """The changes so far are written: `undo` goes back to here."""
        self._written = self._buffer.tell()
        if self._written > _FULL or self._packs:
            self.cut()

    def cut(self) -> None:
        """Gives away the events in the buffer, which are all written."""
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
        """Takes the buffer of a piece back, which nobody reads any more; on any thread."""
        if piece.buffer is not None and isinstance(piece.data, memoryview):
            piece.data.release()
            if len(self._free) < _KEPT:
                self._free.append(piece.buffer)
