"""Building blocks for HTTP/2 flow control (RFC 9113 sections 5.2 and 6.9)."""

from collections import deque
from collections.abc import Hashable, Iterable
from typing import Generic, TypeVar

from rusd.wire.http2.frames import DEFAULT_WINDOW, MAX_WINDOW

Piece = bytes | memoryview
T = TypeVar("T", bound=Hashable)


def widened(window: int, increment: int) -> int | None:
    """Returns a send window increased by `increment`, or None if it would exceed the maximum."""
    window += increment
    return window if window <= MAX_WINDOW else None


class ReceiveWindow:
    """A receive window: the bytes that the peer may still send, replenished as data is consumed."""

    __slots__ = ("_consumed", "_granted", "_size", "available")

    def __init__(self, size: int = DEFAULT_WINDOW) -> None:
        self._size = size
        self._consumed = 0
        self._granted = self.available = size

    @property
    def received(self) -> int:
        """Total bytes that the peer has sent against this window."""
        return self._granted - self.available

    def take(self, size: int) -> bool:
        """Charges `size` received bytes to the window. Returns False if they overflow it."""
        self.available -= size
        return self.available >= 0

    def consumed(self, size: int) -> int:
        """Marks `size` bytes as processed, and returns the WINDOW_UPDATE increment to send.

        The increment is 0 until half of the window has been consumed.
        """
        self._consumed += size
        if self._consumed * 2 < self._size:
            return 0
        increment, self._consumed = self._consumed, 0
        self.extend(increment)
        return increment

    def extend(self, size: int) -> None:
        """Allows the peer to send `size` more bytes."""
        self.available += size
        self._granted += size


class SendQueue:
    """A stream's outgoing data that is waiting for window space. It is split without copying."""

    __slots__ = ("_pieces", "cut", "size")

    def __init__(self) -> None:
        self._pieces: deque[Piece] = deque()
        self.size = 0
        self.cut = False
        """Whether the queue may start in the middle of a message whose beginning was
        already sent.
        """

    def push(self, pieces: Iterable[bytes], size: int) -> None:
        """Appends chunks that total `size` bytes."""
        self._pieces.extend(pieces)
        self.size += size

    def pop(self, size: int) -> list[Piece]:
        """Removes and returns the first `size` bytes. The queue must hold at least that many."""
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
        """Drops all queued data."""
        self._pieces.clear()
        self.size, self.cut = 0, False


class Budget(Generic[T]):
    """A first-come, first-served memory budget for receiving large messages.

    A message's full size is reserved before its window is extended, so every admitted message can
    complete.
    """

    __slots__ = ("_free", "_granted", "_waiting")

    def __init__(self, size: int) -> None:
        self._free = size
        self._granted: dict[T, int] = {}
        self._waiting: dict[T, int] = {}

    def ask(self, owner: T, size: int) -> bool:
        """Reserves `size` bytes for `owner` and returns True, or queues `owner` and
        returns False.
        """
        if owner in self._granted:
            return True
        if self._waiting or size > self._free:
            self._waiting[owner] = size
            return False
        self._grant(owner, size)
        return True

    def release(self, owner: T) -> list[T]:
        """Releases the reservation of `owner`. Returns the queued owners that this admits, in
        order.
        """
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
