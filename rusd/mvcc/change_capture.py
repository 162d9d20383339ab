"""Change data capture: copies a keyspace's events as they are written, for the archive."""

from collections.abc import Callable, Iterable, Iterator
from io import BytesIO
from typing import Final, NamedTuple

from rocksdict import Snapshot

from rusd.mvcc.backend import require_from_snapshot
from rusd.mvcc.encoding import varint
from rusd.mvcc.tombstone_blocks import BlockHandle

PUT_EVENT_TAG: Final = 0x12
"""The byte at offset 12 of a put's value in the events table.

No value has this size, so in `EncodedEvents` it shows that a row's key and size are omitted.
"""
_FLUSH_THRESHOLD_BYTES: Final = 4 << 20
"""Size at which a buffer is flushed. Passing it to a thread costs the event loop 0.3 ms at any
size.
"""
_BUFFER_SLACK_BYTES: Final = 512 << 10
"""Spare buffer capacity, which usually holds the write that crosses the flush threshold."""
_MAX_FREE_BUFFERS: Final = 3
"""Maximum number of idle buffers kept for reuse."""


class EncodedEvents(NamedTuple):
    """Consecutive rows of the events table, each encoded as key, value size (a varint) and value.

    Key and size may be omitted for a put that starts the revision after the previous event's.
    """

    data: bytes | memoryview
    buffer: BytesIO | None = None
    """The buffer behind `data`, if it should be returned with `ChangeCapture.recycle`."""


def encode_events(events: Iterable[tuple[bytes, bytes]]) -> EncodedEvents:
    """Encodes rows that were read from the events table."""
    parts: list[bytes] = []
    for row, value in events:
        parts += row, varint(len(value)), value
    return EncodedEvents(b"".join(parts))


class TombstoneBlockRefs(NamedTuple):
    """References to the tombstone blocks of a bulk delete. They may continue a revision."""

    rows: list[bytes]
    events: Snapshot
    """A snapshot of the events table that contains these rows."""

    def read_chunks(self) -> Iterator[EncodedEvents]:
        """Reads the blocks lazily, one chunk per block. Raises `CorruptBackendError`."""
        for row in self.rows:
            yield encode_events([(row, require_from_snapshot(self.events, row))])


class ChangeCapture:
    """Captures every event of a keyspace, and passes the events to a consumer in chunks.

    Each event is copied immediately, while it is still in the CPU cache.
    """

    def __init__(self, consume: Callable[[EncodedEvents | TombstoneBlockRefs], None]) -> None:
        """`consume` is called with each chunk of events, after they are written to the backend."""
        self._consume = consume
        self._free_buffers: list[BytesIO] = []
        """Buffers for reuse. The kernel takes longer to supply new memory than we take to
        fill it.
        """
        self._block_refs: list[tuple[int, TombstoneBlockRefs]] = []
        """Tombstone blocks among the buffered events, each with its offset in the buffer."""
        self._committed_bytes = 0
        """Size of the buffer's committed part, which `rollback` keeps."""
        self._next_revision = 0
        """The revision after that of the last buffered event; 0 if the next event needs its row
        key.
        """
        self._buffer: BytesIO
        self._write: Callable[[bytes], int]
        self._next_buffer()

    def _next_buffer(self) -> None:
        # Preallocate: an empty BytesIO grows in many steps, and copies its content in each.
        self._buffer = (
            self._free_buffers.pop()
            if self._free_buffers
            else BytesIO(bytes(_FLUSH_THRESHOLD_BYTES + _BUFFER_SLACK_BYTES))
        )
        self._buffer.seek(0)
        self._write, self._next_revision = self._buffer.write, 0

    def add(self, revision: int, row: bytes, value: bytes) -> None:
        """Captures one row of the events table. Each buffer write adds about 1 % to a
        put's time.
        """
        if revision != self._next_revision or value[12] != PUT_EVENT_TAG:
            self._write(row)
            self._write(varint(len(value)))
        self._write(value)
        self._next_revision = revision + 1

    def add_tombstone_blocks(self, blocks: list[BlockHandle], events: Snapshot) -> None:
        """Captures tombstone blocks by reference. They are read later from the snapshot
        `events`.
        """
        refs = TombstoneBlockRefs([handle.row for handle in blocks], events)
        self._block_refs.append((self._buffer.tell(), refs))
        self._next_revision = 0

    def rollback(self) -> None:
        """Discards the events captured since the last `commit`."""
        self._block_refs.clear()
        self._buffer.seek(self._committed_bytes)
        self._next_revision = 0

    def commit(self) -> None:
        """Marks the captured events as written to the backend, so that `rollback` keeps them."""
        self._committed_bytes = self._buffer.tell()
        if self._committed_bytes > _FLUSH_THRESHOLD_BYTES or self._block_refs:
            self.flush()

    def flush(self) -> None:
        """Passes the buffered events to the consumer. All of them must be committed."""
        if not (self._committed_bytes or self._block_refs):
            return
        start, buffer, size = 0, self._buffer, self._committed_bytes
        with buffer.getbuffer() as content:
            for end, blocks in self._block_refs:
                if end > start:
                    self._consume(EncodedEvents(bytes(content[start:end])))
                self._consume(blocks)
                start = end
            rest = content[start:size]
        self._block_refs.clear()
        self._committed_bytes = 0
        self._next_buffer()
        self._consume(EncodedEvents(rest, buffer))

    def recycle(self, chunk: EncodedEvents) -> None:
        """Takes back the buffer of a chunk that is no longer read. Safe to call from any thread."""
        if chunk.buffer is not None and isinstance(chunk.data, memoryview):
            chunk.data.release()
            if len(self._free_buffers) < _MAX_FREE_BUFFERS:
                self._free_buffers.append(chunk.buffer)
