"""Change data capture: copies a keyspace's put and delete events as they are written, for
continuous backup.
"""

from collections.abc import Callable, Iterable, Iterator
from io import BytesIO
from typing import Final, NamedTuple

from rocksdict import Snapshot

from rusd.mvcc.backend import require_from_snapshot
from rusd.mvcc.encoding import varint
from rusd.mvcc.tombstone_blocks import BlockHandle

PUT_EVENT_TAG: Final = 0x12
"""The protobuf tag with which a put event starts, at offset 12 of its row value in the events
table.

No row value has a length equal to this tag. So a reader of `EncodedEvents` that finds it in place
of a length knows that the row's key and length were omitted.
"""
_FLUSH_THRESHOLD_BYTES: Final = 4 << 20
"""Captured events are passed to the consumer once the buffer exceeds this size.

It is large because each handoff to a thread costs the event loop 0.3 ms, whatever the size.
"""
_BUFFER_SLACK_BYTES: Final = 512 << 10
"""Spare buffer capacity, which usually holds the write that crosses the flush threshold."""
_MAX_FREE_BUFFERS: Final = 3
"""Maximum number of idle buffers kept for reuse."""


class EncodedEvents(NamedTuple):
    """A chunk of consecutive put and delete events, serialized for the backup archive.

    Each is a row of the events table: row key, value size (a varint) and value. Key and size may be
    omitted for a put that starts the revision after the previous event's.
    """

    data: bytes | memoryview
    buffer: BytesIO | None = None
    """The buffer behind `data`, if it should be returned with `ChangeCapture.recycle`."""


def encode_events(events: Iterable[tuple[bytes, bytes]]) -> EncodedEvents:
    """Serializes (row key, value) pairs from the events table into one chunk for the backup
    archive.
    """
    parts: list[bytes] = []
    for row, value in events:
        parts += row, varint(len(value)), value
    return EncodedEvents(b"".join(parts))


class TombstoneBlockRefs(NamedTuple):
    """The events of a bulk delete, captured as row keys in a RocksDB snapshot instead of being
    copied.

    Each row is a tombstone block, which records many deleted keys. The events may belong to the
    same revision as those of the previous chunk.
    """

    rows: list[bytes]
    events: Snapshot
    """The RocksDB snapshot of the events table from which the referenced tombstone blocks
    are read.
    """

    def read_chunks(self) -> Iterator[EncodedEvents]:
        """Reads each referenced row of tombstones from the snapshot, and yields it as a chunk of
        events.

        Raises `CorruptBackendError`.
        """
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
        """Idle event buffers, kept for reuse because allocating a new one takes longer than filling
        it.
        """
        self._block_refs: list[tuple[int, TombstoneBlockRefs]] = []
        """The bulk deletes captured since the last flush, each with the buffer offset at which its
        events belong.
        """
        self._committed_bytes = 0
        """How many bytes of the buffer hold events that are written to the backend. `rollback`
        truncates the buffer to this size.
        """
        self._next_revision = 0
        """The revision that follows the last buffered event. A put at this revision is encoded
        without its row key.

        0 forces the next event to be encoded in full.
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
        """Appends one put or delete event to the buffer, given as its `row` key and `value` in the
        events table.

        Each write to the buffer adds about 1 % to the time of a put.
        """
        if revision != self._next_revision or value[12] != PUT_EVENT_TAG:
            self._write(row)
            self._write(varint(len(value)))
        self._write(value)
        self._next_revision = revision + 1

    def add_tombstone_blocks(self, blocks: list[BlockHandle], events: Snapshot) -> None:
        """Captures the events of a bulk delete without copying them.

        Only the row keys of `blocks` are kept. The consumer reads the rows later from the RocksDB
        snapshot `events`.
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
        """Returns a chunk's buffer to the pool, once the consumer has finished reading it.
        Thread-safe.
        """
        if chunk.buffer is not None and isinstance(chunk.data, memoryview):
            chunk.data.release()
            if len(self._free_buffers) < _MAX_FREE_BUFFERS:
                self._free_buffers.append(chunk.buffer)
