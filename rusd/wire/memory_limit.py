"""One bound on the memory that all clients' connections hold. At the bound, the one that holds most
is closed first. Sizes are counted exactly only when they may have become much.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from typing import Final, Protocol

_LOOKS: Final = 16
"""Looks at all connections while they take as much as they may hold."""


class Holder(Protocol):
    @property
    def held(self) -> int:
        """Bytes that it holds."""

    @property
    def peer(self) -> str:
        """The client's address."""

    def abort(self) -> None:
        """End the connection, and free its memory."""


class Memory:
    """The memory of some connections together."""

    def __init__(
        self, most: int, connections: Callable[[], Iterable[Holder]], log: logging.Logger
    ) -> None:
        self._most, self._connections, self._log = most, connections, log
        self._loop = asyncio.get_running_loop()
        self._taken = 0

    def take(self, size: int) -> None:
        """A connection holds so many more bytes, perhaps only for a moment."""
        before, self._taken = self._taken, self._taken + size
        if before * _LOOKS < self._most <= self._taken * _LOOKS:
            self._loop.call_soon(self.look)

    def look(self) -> None:
        """Close the connections that hold most, until the others are within the bound."""
        self._taken = 0
        sizes = [(each.held, each) for each in self._connections()]
        total = sum(size for size, _ in sizes)
        if total <= self._most:
            return
        for size, connection in sorted(sizes, key=lambda each: each[0], reverse=True):
            extra = {"peer": connection.peer, "bytes": size, "all": total, "limit": self._most}
            self._log.warning("clients hold too much memory: closing a connection", extra=extra)
            connection.abort()
            total -= size
            if total <= self._most:
                return
