"""Encodes a keyspace's puts and deletes for the archive, as they are written."""

from collections.abc import Callable, Iterator
from io import BytesIO
from typing import Final, NamedTuple

from rusd.extensions.archive.event_encoding import DELETE_TAG, REVISION_PREFIX
from rusd.mvcc.store.change_capture import ChangeCapture
from rusd.mvcc.store.encoding import encode_field
from rusd.mvcc.store.events import Record, encode_tombstone

_FLUSH_THRESHOLD_BYTES: Final = 4 << 20
"""Captured events are passed to the consumer once the buffer exceeds this size.

It is large because each handoff to a thread costs the event loop 0.3 ms, whatever the size.
"""
_BUFFER_SLACK_BYTES: Final = 512 << 10
"""Spare buffer capacity, which usually holds the write that crosses the flush threshold."""
_MAX_FREE_BUFFERS: Final = 3
"""Maximum number of idle buffers kept for reuse."""


class EncodedEvents(NamedTuple):
    """A chunk of consecutive put and delete events, in the format of `event_encoding`."""

    data: bytes | memoryview
    buffer: BytesIO | None = None
    """The buffer behind `data`, if it should be returned with `EventBuffer.recycle`."""


class StoredEvents(NamedTuple):
    """The events of a bulk delete, which are read from the backend instead of being copied.

    They may belong to the same revision as those of the previous chunk.
    """

    records: Iterator[Record]


class EventBuffer(ChangeCapture):
    """Captures every event of a keyspace, and passes the events to a consumer in chunks.

    Each event is copied immediately, while it is still in the CPU cache.
    """

    def __init__(self, consume: Callable[[EncodedEvents | StoredEvents], None]) -> None:
        """`consume` is called with each chunk of events, after they are written to the backend."""
        self._consume = consume
        self._free_buffers: list[BytesIO] = []
        """Idle event buffers, kept for reuse because allocating a new one takes longer than filling
        it.
        """
        self._bulk_deletes: list[tuple[int, StoredEvents]] = []
        """The bulk deletes captured since the last flush, each with the buffer offset at which its
        events belong.
        """
        self._committed_bytes = 0
        """How many bytes of the buffer hold events that are written to the backend. `rollback`
        truncates the buffer to this size.
        """
        self._next_revision = 0
        """The revision that follows the last buffered event. A put at this revision is encoded
        without its revision.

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
        self._write = self._buffer.write
        self._next_revision = 0

    def add_put(self, revision: int, packed_revision: bytes, encoded_kv: bytes) -> None:
        # Each write to the buffer adds about 1 % to the time of a put. So the revision is normally
        # omitted if it is the previous one plus 1, and `encoded_kv` is written as it is: it already
        # starts with the protobuf tag and length that the archive needs.
        if revision != self._next_revision:
            self._write(REVISION_PREFIX + packed_revision)
        self._write(encoded_kv)
        self._next_revision = revision + 1

    def add_delete(self, revision: int, packed_revision: bytes, key: bytes) -> None:
        self._write(REVISION_PREFIX + packed_revision)
        self._write(encode_field(DELETE_TAG, encode_tombstone(key)))
        self._next_revision = revision + 1

    def add_bulk_delete(self, tombstones: Iterator[Record]) -> None:
        self._bulk_deletes.append((self._buffer.tell(), StoredEvents(tombstones)))
        self._next_revision = 0

    def rollback(self) -> None:
        self._bulk_deletes.clear()
        self._buffer.seek(self._committed_bytes)
        self._next_revision = 0

    def commit(self) -> None:
        self._committed_bytes = self._buffer.tell()
        if self._committed_bytes > _FLUSH_THRESHOLD_BYTES or self._bulk_deletes:
            self.flush()

    def flush(self) -> None:
        """Passes the buffered events to the consumer. All of them must be committed."""
        if not (self._committed_bytes or self._bulk_deletes):
            return
        start = 0
        buffer = self._buffer
        size = self._committed_bytes
        with buffer.getbuffer() as content:
            for end, tombstones in self._bulk_deletes:
                if end > start:
                    self._consume(EncodedEvents(bytes(content[start:end])))
                self._consume(tombstones)
                start = end
            rest = content[start:size]
        self._bulk_deletes.clear()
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
