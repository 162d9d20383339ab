"""Adapters between the small reads and writes of a caller and the large transfers of a store."""

from collections.abc import Callable


class ChunkReader:
    """A `Reader` over a function that returns the next chunk, or nothing at the end."""

    def __init__(self, next_chunk: Callable[[], bytes]) -> None:
        self._next_chunk = next_chunk
        self._unread = memoryview(b"")

    def read(self, size: int, /) -> bytes:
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
    """A `Writer` that passes on chunks of `chunk_bytes`. The remainder stays in `pending`."""

    def __init__(self, write_chunk: Callable[[bytes], object], chunk_bytes: int) -> None:
        self._write_chunk = write_chunk
        self.chunk_bytes = chunk_bytes
        self.pending = bytearray()

    def write(self, data: bytes, /) -> int:
        rest = memoryview(data)
        while rest:
            room = self.chunk_bytes - len(self.pending)
            self.pending += rest[:room]
            rest = rest[room:]
            # A chunk that fails stays pending, so that no later chunk can take its place.
            if len(self.pending) == self.chunk_bytes:
                self._write_chunk(bytes(self.pending))
                self.pending.clear()
        return len(data)

    def flush(self) -> None:
        """Does nothing: the object appears only when it is complete. `pyrage` calls this."""
