"""HTTP/2 flow control (RFC 9113 sections 5.2 and 6.9): how many bytes each side may still send."""

from collections import deque
from collections.abc import Hashable, Iterable
from typing import Generic, TypeVar

from rusd.wire.http2.frames import DEFAULT_WINDOW, MAX_WINDOW

Piece = bytes | memoryview
T = TypeVar("T", bound=Hashable)


def widened(window: int, increment: int) -> int | None:
    """A send window after WINDOW_UPDATE or a change of settings; None when it overflows."""
    window += increment
    return window if window <= MAX_WINDOW else None


class ReceiveWindow:
    """Bytes that the peer may still send, given back as they are consumed."""

    __slots__ = ("_consumed", "_granted", "_size", "available")

    def __init__(self, size: int = DEFAULT_WINDOW) -> None:
        self._size = size
        self._consumed = 0
        self._granted = self.available = size

    @property
    def received(self) -> int:
        """Bytes that the peer has sent until now."""
        return self._granted - self.available

    def take(self, size: int) -> bool:
        """The peer sent `size` bytes; False when they exceed the window."""
        self.available -= size
        return self.available >= 0

    def consumed(self, size: int) -> int:
        """`size` bytes are processed. Returns the increment to send to the peer now; mostly 0."""
        self._consumed += size
        if self._consumed * 2 < self._size:
            return 0
        increment, self._consumed = self._consumed, 0
        self.extend(increment)
        return increment

    def extend(self, size: int) -> None:
        """Let the peer send `size` more bytes."""
        self.available += size
        self._granted += size


class SendQueue:
    """Bytes that wait for a window, kept by reference and cut without copying."""

    __slots__ = ("_pieces", "cut", "size")

    def __init__(self) -> None:
        self._pieces: deque[Piece] = deque()
        self.size = 0
        self.cut = False
        """Whether the bytes may begin within a message: those before them are sent."""

    def push(self, pieces: Iterable[bytes], size: int) -> None:
        """Append pieces of `size` bytes in all."""
        self._pieces.extend(pieces)
        self.size += size

    def pop(self, size: int) -> list[Piece]:
        """Remove and return the first `size` bytes; the queue must have as many."""
        self.size -= size
        self.cut = self.size > 0
        taken: list[Piece] = []
        while size > 0:
            piece = self._pieces.popleft()
            if len(piece) > size:
                view = memoryview(piece)
                self._pieces.appendleft(view[size:])
                piece = view[:size]
            taken.append(piece)
            size -= len(piece)
        return taken

    def clear(self) -> None:
        """Drop all bytes."""
        self._pieces.clear()
        self.size, self.cut = 0, False


class Budget(Generic[T]):
    """Memory for large messages, first come, first served: the whole size of one is taken before
    its window opens further, so that every admitted message can be finished.
    """

    __slots__ = ("_free", "_granted", "_waiting")

    def __init__(self, size: int) -> None:
        self._free = size
        self._granted: dict[T, int] = {}
        self._waiting: dict[T, int] = {}

    def ask(self, owner: T, size: int) -> bool:
        """True when `owner` has room for `size` bytes now; else `owner` waits in line."""
        if owner in self._granted:
            return True
        if self._waiting or size > self._free:
            self._waiting[owner] = size
            return False
        self._grant(owner, size)
        return True

    def release(self, owner: T) -> list[T]:
        """Give back the room of `owner`. Returns the waiting owners admitted now, in order."""
        self._waiting.pop(owner, None)
        self._free += self._granted.pop(owner, 0)
        admitted = []
        while self._waiting:
            waiting, size = next(iter(self._waiting.items()))
            if size > self._free:
                break
            del self._waiting[waiting]
            self._grant(waiting, size)
            admitted.append(waiting)
        return admitted

    def _grant(self, owner: T, size: int) -> None:
        self._free -= size
        self._granted[owner] = size
