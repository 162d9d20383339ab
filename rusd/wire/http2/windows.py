"""Building blocks for HTTP/2 flow control (RFC 9113 sections 5.2 and 6.9)."""

from collections import deque
from collections.abc import Hashable, Iterable
from typing import Generic, TypeVar

from rusd.wire.http2.frames import DEFAULT_WINDOW_BYTES, MAX_WINDOW_BYTES
from rusd.wire.shared_chunks import MIN_SHARED_BYTES, SharedChunks, shared_part

ByteChunk = bytes | memoryview
T = TypeVar("T", bound=Hashable)


def increase_window(window: int, increment: int) -> int | None:
    """Returns a send window increased by `increment`, or None if it would exceed the maximum."""
    window += increment
    return window if window <= MAX_WINDOW_BYTES else None


class ReceiveWindow:
    """A receive window: the bytes that the peer may still send, replenished as data is consumed."""

    __slots__ = ("_consumed_bytes", "_size", "_total_granted_bytes", "available")

    def __init__(self, size: int = DEFAULT_WINDOW_BYTES) -> None:
        self._size = size
        self._consumed_bytes = 0
        self._total_granted_bytes = self.available = size

    @property
    def received(self) -> int:
        """Total bytes that the peer has sent against this window."""
        return self._total_granted_bytes - self.available

    def charge(self, size: int) -> bool:
        """Subtracts `size` received bytes from the flow-control window. Returns False if the peer
        sent more than the window allowed.
        """
        self.available -= size
        return self.available >= 0

    def consume(self, size: int) -> int:
        """Marks `size` bytes as processed, and returns the WINDOW_UPDATE increment to send.

        The increment is 0 until half of the window has been consumed.
        """
        self._consumed_bytes += size
        if self._consumed_bytes * 2 < self._size:
            return 0
        increment = self._consumed_bytes
        self._consumed_bytes = 0
        self.extend(increment)
        return increment

    def extend(self, size: int) -> None:
        """Allows the peer to send `size` more bytes."""
        self.available += size
        self._total_granted_bytes += size


class SendQueue:
    """A stream's outgoing data that is waiting for HTTP/2 flow-control window. `pop` splits it into
    frames without copying.
    """

    __slots__ = (
        "_chunks",
        "_shared_chunks",
        "may_start_mid_message",
        "pinned_bytes",
        "shared_bytes",
        "size",
    )

    def __init__(self, shared_chunks: SharedChunks | None = None) -> None:
        """If `shared_chunks` is given, large chunks are recorded there while they are queued."""
        self._chunks: deque[bytes] = deque()
        self._shared_chunks = shared_chunks
        self.size = 0
        self.shared_bytes = 0
        """The total `shared_part` of the chunks that are recorded in `shared_chunks`."""
        self.pinned_bytes = 0
        """The sent part of the first chunk, which stays in memory until the rest is sent."""
        self.may_start_mid_message = False
        """Whether the queue may start in the middle of a message whose beginning was
        already sent.
        """

    def push(self, chunks: Iterable[bytes], size: int) -> None:
        """Appends chunks that total `size` bytes."""
        for chunk in chunks:
            self._chunks.append(chunk)
            if self._shared_chunks is not None and len(chunk) >= MIN_SHARED_BYTES:
                self._shared_chunks.add(chunk)
                self.shared_bytes += shared_part(chunk)
        self.size += size

    def pop(self, size: int) -> list[ByteChunk]:
        """Removes and returns the first `size` bytes. The queue must hold at least that many."""
        self.size -= size
        self.may_start_mid_message = self.size > 0
        taken: list[ByteChunk] = []
        while size > 0:
            chunk = self._chunks[0]
            start = self.pinned_bytes
            end = min(start + size, len(chunk))
            taken.append(chunk if end - start == len(chunk) else memoryview(chunk)[start:end])
            size -= end - start
            self.pinned_bytes = end
            if end == len(chunk):
                self._drop_first()
        return taken

    def _drop_first(self) -> None:
        chunk = self._chunks.popleft()
        self.pinned_bytes = 0
        if self._shared_chunks is not None and len(chunk) >= MIN_SHARED_BYTES:
            self._shared_chunks.remove(chunk)
            self.shared_bytes -= shared_part(chunk)

    def clear(self) -> None:
        """Drops all queued data."""
        while self.shared_bytes:
            self._drop_first()
        self._chunks.clear()
        self.size = 0
        self.pinned_bytes = 0
        self.may_start_mid_message = False


class LargeMessageBudget(Generic[T]):
    """A first-come, first-served memory budget for receiving large gRPC messages on one connection.

    A message's full size is reserved before its stream's flow-control window is extended, so every
    message that gets a reservation can be received completely.
    """

    __slots__ = ("_free_bytes", "_reserved_bytes_by_owner", "_waiting")

    def __init__(self, size: int) -> None:
        self._free_bytes = size
        self._reserved_bytes_by_owner: dict[T, int] = {}
        self._waiting: dict[T, int] = {}

    def reserve(self, owner: T, size: int) -> bool:
        """Reserves `size` bytes for `owner` and returns True. If too little is free or others are
        already waiting, adds `owner` to the waiting queue and returns False.
        """
        if owner in self._reserved_bytes_by_owner:
            return True
        if self._waiting or not self._fits(size):
            self._waiting[owner] = size
            return False
        self._grant(owner, size)
        return True

    def release(self, owner: T) -> list[T]:
        """Frees the bytes reserved for `owner`, and grants them to waiting owners in order. Returns
        the owners that now have a reservation.
        """
        self._waiting.pop(owner, None)
        self._free_bytes += self._reserved_bytes_by_owner.pop(owner, 0)
        admitted = []
        while self._waiting:
            waiting, size = next(iter(self._waiting.items()))
            if not self._fits(size):
                break
            del self._waiting[waiting]
            self._grant(waiting, size)
            admitted.append(waiting)
        return admitted

    def _fits(self, size: int) -> bool:
        # A message exceeds the whole budget if the limit on messages was raised after the
        # connection was opened. It is then received alone.
        return size <= self._free_bytes or not self._reserved_bytes_by_owner

    def _grant(self, owner: T, size: int) -> None:
        self._free_bytes -= size
        self._reserved_bytes_by_owner[owner] = size
