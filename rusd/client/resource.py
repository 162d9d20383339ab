"""The base class that starts and closes watches, sessions, caches and service registrations."""

from abc import ABC, abstractmethod
from collections.abc import Generator
from typing import Any, Self

from rusd.client.errors import ClientClosedError


class AsyncResource(ABC):
    """An object that `await` or `async with` starts, and that `close` stops.

    A start that has failed or was cancelled can be repeated. Once the object is closed, or has
    stopped for good, starting it raises ClientClosedError.
    """

    _is_starting = _is_started = _is_closed = False

    @abstractmethod
    async def _start(self) -> None:
        """Starts the resource. If this raises, it must leave nothing running."""

    @abstractmethod
    async def close(self) -> None:
        """Stops the resource. Closing it again does nothing."""

    async def _ensure_started(self) -> None:
        if self._is_started or self._is_closed:
            return
        if self._is_starting:
            raise RuntimeError("another task is starting this object")
        self._is_starting = True
        try:
            await self._start()
            self._is_started = True
        finally:
            self._is_starting = False

    async def __aenter__(self) -> Self:
        await self._ensure_started()
        if self._is_closed:
            raise ClientClosedError("this object is closed or has failed: create a new one")
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()
