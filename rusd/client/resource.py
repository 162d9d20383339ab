"""The base class that starts and closes watches, sessions, caches and service registrations."""

from abc import ABC, abstractmethod
from collections.abc import Generator
from typing import Any, Self


class AsyncResource(ABC):
    """An object that `await` or `async with` starts, and that `close` stops."""

    _is_started = False

    @abstractmethod
    async def _start(self) -> None: ...

    @abstractmethod
    async def close(self) -> None:
        """Stops the resource. Closing it again does nothing."""

    async def __aenter__(self) -> Self:
        if not self._is_started:
            self._is_started = True
            try:
                await self._start()
            except BaseException:
                await self.close()
                raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()
