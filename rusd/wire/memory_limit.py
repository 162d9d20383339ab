"""Limits the total memory buffered by client connections, closing the largest consumers first.

Usage is measured exactly only after enough bytes were added that the limit may have been reached.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from typing import Final, Protocol

_LOOKS: Final = 16
"""Usage is measured each time connections have added 1/16 of the limit."""


class Holder(Protocol):
    """A client connection whose buffers count towards the memory limit."""

    @property
    def held(self) -> int:
        """Approximate bytes of memory that the connection uses."""

    @property
    def peer(self) -> str:
        """The client's address."""

    def abort(self) -> None:
        """Closes the connection immediately and frees its buffers."""


class Memory:
    """Enforces one memory limit, in bytes, across a set of connections."""

    def __init__(
        self, most: int, connections: Callable[[], Iterable[Holder]], log: logging.Logger
    ) -> None:
        self._most, self._connections, self._log = most, connections, log
        self._loop = asyncio.get_running_loop()
        self._taken = 0

    def take(self, size: int) -> None:
        """Records that a connection has buffered `size` more bytes, possibly only briefly."""
        before, self._taken = self._taken, self._taken + size
        if before * _LOOKS < self._most <= self._taken * _LOOKS:
            self._loop.call_soon(self.look)

    def look(self) -> None:
        """Closes the connections that use the most memory until the total is within the limit."""
        self._taken = 0
        sizes = [(each.held, each) for each in self._connections()]
        total = sum(size for size, _ in sizes)
        if total <= self._most:
            return
        for size, connection in sorted(sizes, key=lambda each: each[0], reverse=True):
            extra = {"peer": connection.peer, "bytes": size, "all": total, "limit": self._most}
            self._log.warning(
                "client connections exceed the memory limit; closing the largest one", extra=extra
            )
            connection.abort()
            total -= size
            if total <= self._most:
                return
