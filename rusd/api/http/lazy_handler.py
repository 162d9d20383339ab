"""Loads an HTTP handler on a thread when its first request arrives."""

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor
from typing import Final

from rusd.wire.http import HttpExchange, HttpHandler, HttpRequest, HttpResponse

_FAILED: Final = HttpResponse(500, b"internal error\n")


class LateHandler:
    """An HTTP handler that loads the real handler on first use, and queues requests meanwhile."""

    def __init__(
        self,
        load: Callable[[], Callable[[], HttpHandler]],
        threads: Executor,
        failed: Callable[[Exception], None],
    ) -> None:
        """`load` runs on a thread, and returns a factory that then creates the handler on the event
        loop.

        If either raises, `on_error` gets the exception and the next request tries again.
        """
        self._load, self._threads, self._failed = load, threads, failed
        self._handler: HttpHandler | None = None
        self._waiting: list[tuple[HttpRequest, HttpExchange]] = []
        """Holds at most one request per HTTP/1 connection or HTTP/2 stream."""

    def handle(self, request: HttpRequest, exchange: HttpExchange) -> None:
        """Passes a request to the handler, or queues it until the handler is loaded."""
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
