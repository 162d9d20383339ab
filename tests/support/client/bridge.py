"""Gives `AsyncClient` the interface of `Client`, so that one test runs with both."""

import asyncio
import inspect
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Any

from rusd.client.resource import AsyncResource


class LoopThread:
    """An event loop that runs in its own thread."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self.errors: list[dict[str, Any]] = []
        """The errors that the loop would have logged, such as exceptions of background tasks."""
        self._loop.set_exception_handler(lambda _, context: self._record(context))
        threading.Thread(target=self._loop.run_forever, daemon=True).start()

    def _record(self, context: dict[str, Any]) -> None:
        # Other tests use `grpc.aio` on their own loops while this one runs. Older versions of
        # grpcio then wake both loops, and the slower one finds nothing to read.
        is_from_poller = "PollerCompletionQueue" in context["message"]
        if not (is_from_poller and isinstance(context.get("exception"), BlockingIOError)):
            self.errors.append(context)

    def call(self, function: Callable[[], Any]) -> Any:
        """Calls `function` on the loop and waits for its result. Async client objects are
        wrapped.
        """

        async def main() -> Any:
            result = function()
            return await result if isinstance(result, Awaitable | AsyncResource) else result

        result = asyncio.run_coroutine_threadsafe(main(), self._loop).result()
        return self.wrap(result)

    def wrap(self, value: Any) -> Any:
        is_async = type(value).__name__.startswith("Async") or isinstance(value, AsyncGenerator)
        return BlockingBridge(value, self) if is_async else value


class BlockingBridge:
    """A blocking wrapper that forwards calls to an asyncio object and waits for their results."""

    def __init__(self, core: Any, loop: LoopThread) -> None:
        self._core = core
        self._loop = loop

    def __getattr__(self, name: str) -> Any:
        if name == "close" and isinstance(self._core, AsyncGenerator):
            name = "aclose"
        value = getattr(self._core, name)
        if inspect.isroutine(value):
            return lambda *args, **kwargs: self._loop.call(lambda: value(*args, **kwargs))
        return self._loop.wrap(value)

    def __enter__(self) -> Any:
        return self._loop.call(self._core.__aenter__)

    def __exit__(self, *arguments: object) -> None:
        self._loop.call(lambda: self._core.__aexit__(*arguments))

    def __iter__(self) -> Any:
        return self if hasattr(self._core, "__anext__") else iter(self._core)

    def __next__(self) -> Any:
        try:
            return self._loop.call(self._core.__anext__)
        except StopAsyncIteration:
            raise StopIteration from None

    def __getitem__(self, key: object) -> Any:
        return self._core[key]

    def __contains__(self, key: object) -> bool:
        return key in self._core
