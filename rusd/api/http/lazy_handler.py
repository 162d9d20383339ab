"""Loads a handler on a thread, when the first request for it comes."""

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor
from typing import Final

from rusd.wire.http import HttpExchange, HttpHandler, HttpRequest, HttpResponse

_FAILED: Final = HttpResponse(500, b"internal error\n")


class LateHandler:
    """Passes requests to the handler that it loads; earlier requests wait until it is loaded."""

    def __init__(
        self,
        load: Callable[[], Callable[[], HttpHandler]],
        threads: Executor,
        failed: Callable[[Exception], None],
    ) -> None:
        """`load` runs on a thread, and returns a function that makes the handler on the event loop.
        `failed` gets the error if either raises; the next request tries again.
        """
        self._load, self._threads, self._failed = load, threads, failed
        self._handler: HttpHandler | None = None
        self._waiting: list[tuple[HttpRequest, HttpExchange]] = []
        """At most one request of each connection, or of each stream with HTTP/2."""

    def handle(self, request: HttpRequest, exchange: HttpExchange) -> None:
        if self._handler is not None:
            self._handler(request, exchange)
            return
        self._waiting.append((request, exchange))
        if len(self._waiting) == 1:
            loop = asyncio.get_running_loop()
            loop.run_in_executor(self._threads, self._load).add_done_callback(self._loaded)

    def _loaded(self, loaded: "asyncio.Future[Callable[[], HttpHandler]]") -> None:
        waiting, self._waiting = self._waiting, []
        try:
            self._handler = loaded.result()()
        except Exception as error:
            self._failed(error)
            for _, exchange in waiting:
                exchange.respond(_FAILED)
            return
        for request, exchange in waiting:
            if not exchange.answered:  # else its client has disconnected
                self._handler(request, exchange)
