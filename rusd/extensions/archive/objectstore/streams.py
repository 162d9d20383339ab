"""Adapters between a caller's small reads and writes and an object store's large transfers."""

from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from rusd.extensions.archive.objectstore.calls import CallRunner, StoreTimeouts, TransientStoreError
from rusd.extensions.archive.objectstore.interface import ByteReader, StoreError

CHUNK_BYTES: Final = 1 << 20


class ChunkReader:
    """A `ByteReader` that gets its data from `next_chunk`, a function that returns empty bytes at
    the end of the stream.
    """

    def __init__(self, next_chunk: Callable[[], bytes]) -> None:
        self._next_chunk = next_chunk
        self._unread = memoryview(b"")

    def read(self, size: int, /) -> bytes:
        """Returns `size` bytes, or fewer only at the end of the stream."""
        parts = []
        while size > 0:
            self._unread = self._unread or memoryview(self._next_chunk())
            if not self._unread:
                break
            parts.append(self._unread[:size])
            self._unread = self._unread[size:]
            size -= len(parts[-1])
        return b"".join(parts)


class ChunkWriter:
    """A `ByteWriter` that buffers its input, and calls `write_chunk` for every `chunk_bytes` bytes.
    The caller must write the final partial chunk, which stays in `pending`.
    """

    def __init__(self, write_chunk: Callable[[bytes], object], chunk_bytes: int) -> None:
        self._write_chunk = write_chunk
        self.chunk_bytes = chunk_bytes
        self.pending = bytearray()

    def write(self, data: bytes, /) -> int:
        """Buffers `data`, passes on every full chunk, and returns the length of `data`."""
        rest = memoryview(data)
        while rest:
            capacity = self.chunk_bytes - len(self.pending)
            self.pending += rest[:capacity]
            rest = rest[capacity:]
            # Clear `pending` only after the chunk was written. If the write raises, the chunk stays
            # pending, so that a later chunk cannot take its place and leave a hole in the data.
            if len(self.pending) == self.chunk_bytes:
                self._write_chunk(bytes(self.pending))
                self.pending.clear()
        return len(data)

    def flush(self) -> None:
        """Does nothing, because an object becomes visible only when it is complete. It exists
        because the encryption library `pyrage` calls it.
        """


@dataclass(frozen=True, slots=True)
class Download:
    """A response with an object's content from the requested offset to its end."""

    version: str
    size: int | None
    """The size of the whole object in bytes, if the store has reported it."""
    chunks: Generator[bytes, None, None]


class _ResumingDownload:
    def __init__(self, name: str, request: Callable[[int], Download]) -> None:
        self._name = name
        self._request = request
        self._first = request(0)
        self._chunks: Generator[bytes, None, None] | None = self._first.chunks
        self._offset = 0

    def next_chunk(self) -> bytes:
        """Returns the next bytes of the object, resuming at the current offset if the previous
        request failed. Returns empty bytes at the end.

        After an error, it returns what it has received, and raises StoreError only if that is
        nothing.
        """
        received = bytearray()
        try:
            while len(received) < CHUNK_BYTES and self._offset != self._first.size:
                self._chunks = self._chunks or self._resume()
                chunk = next(self._chunks, None)
                if chunk is None and self._first.size is None:
                    break
                if chunk is None:
                    raise TransientStoreError(f"cannot read {self._name}: the response ended early")
                received += chunk
                self._offset += len(chunk)
        except StoreError:
            self.close()
            if not received:
                raise
        return bytes(received)

    def _resume(self) -> Generator[bytes, None, None]:
        download = self._request(self._offset)
        if not download.version or download.version != self._first.version:
            raise StoreError(f"{self._name} was replaced while it was being read; try again")
        return download.chunks

    def close(self) -> None:
        chunks = self._chunks
        self._chunks = None
        if chunks is not None:
            chunks.close()


@contextmanager
def resuming_reader(
    name: str, request: Callable[[int], Download], calls: CallRunner, timeouts: StoreTimeouts
) -> Iterator[ByteReader]:
    """Yields a reader for the object `name` that resumes the download after transient failures.

    `request(offset)` starts a download at a byte offset. Reading raises StoreError if the object
    was replaced before a resumption.
    """
    download = calls.retry(lambda: _ResumingDownload(name, request), timeouts.retry_s)
    try:
        yield ChunkReader(lambda: calls.retry(download.next_chunk, timeouts.stream_retry_s))
    finally:
        calls.clean_up(download.close)
