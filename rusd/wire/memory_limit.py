"""Limits the total memory buffered by client connections, by closing those that use the most.

Measuring all connections is slow, so it is done periodically, and whenever they have buffered
another sixteenth of the limit.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from typing import Final, Protocol

_CHECKS_PER_LIMIT: Final = 16
"""Sets how often memory usage is measured: each time that connections have buffered another `limit
/ _CHECKS_PER_LIMIT` bytes.
"""


class MemoryConsumer(Protocol):
    """A client connection whose buffers count towards the memory limit."""

    @property
    def buffered_bytes(self) -> int:
        """Approximate bytes of memory that the connection uses."""

    @property
    def peer(self) -> str:
        """The client's address."""

    def abort(self) -> None:
        """Closes the connection immediately and frees its buffers."""


class MemoryLimiter:
    """Enforces one memory limit, in bytes, across a set of connections."""

    def __init__(
        self,
        max_bytes: int,
        connections: Callable[[], Iterable[MemoryConsumer]],
        log: logging.Logger,
    ) -> None:
        self._max_bytes, self._connections, self._log = max_bytes, connections, log
        self._loop = asyncio.get_running_loop()
        self._bytes_since_check = 0

    def record_buffered(self, size: int) -> None:
        """Records that a connection has buffered `size` more bytes. Once enough bytes have
        accumulated, schedules `enforce` to measure the actual usage, since the bytes may have been
        freed already.
        """
        before, self._bytes_since_check = self._bytes_since_check, self._bytes_since_check + size
        if (
            before * _CHECKS_PER_LIMIT
            < self._max_bytes
            <= self._bytes_since_check * _CHECKS_PER_LIMIT
        ):
            self._loop.call_soon(self.enforce)

    def enforce(self) -> None:
        """Closes the connections that use the most memory until the total is within the limit."""
        self._bytes_since_check = 0
        sizes = [(each.buffered_bytes, each) for each in self._connections()]
        total = sum(size for size, _ in sizes)
        if total <= self._max_bytes:
            return
        for size, connection in sorted(sizes, key=lambda each: each[0], reverse=True):
            extra = {"peer": connection.peer, "bytes": size, "all": total, "limit": self._max_bytes}
            self._log.warning(
                "client connections exceed the memory limit; closing the largest one", extra=extra
            )
            connection.abort()
            total -= size
            if total <= self._max_bytes:
                return
