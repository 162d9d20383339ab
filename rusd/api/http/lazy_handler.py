"""Loads an HTTP handler on a thread when its first request arrives."""

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor
from typing import Final

from rusd.wire.http import HttpExchange, HttpHandler, HttpRequest, HttpResponse

_LOAD_FAILED_RESPONSE: Final = HttpResponse(500, b"internal error\n")


class LazyHandler:
    """An HTTP handler that loads the real handler on first use, and queues requests meanwhile."""

    def __init__(
        self,
        load: Callable[[], Callable[[], HttpHandler]],
        executor: Executor,
        on_error: Callable[[Exception], None],
    ) -> None:
        """`load` runs on `executor` at the first request and returns a factory. The factory then
        creates the real HTTP handler on the event loop.

        If either step raises, `on_error` gets the exception and the next request tries again.
        """
        self._load = load
        self._executor = executor
        self._on_error = on_error
        self._handler: HttpHandler | None = None
        self._queued_requests: list[tuple[HttpRequest, HttpExchange]] = []
        """Requests that arrived while the handler is being loaded. There is at most one per HTTP/1
        connection or HTTP/2 stream.
        """

    def handle(self, request: HttpRequest, exchange: HttpExchange) -> None:
        """Passes a request to the handler, or queues it until the handler is loaded."""
        if self._handler is not None:
            self._handler(request, exchange)
            return
        self._queued_requests.append((request, exchange))
        if len(self._queued_requests) == 1:
            loop = asyncio.get_running_loop()
            loop.run_in_executor(self._executor, self._load).add_done_callback(self._on_loaded)

    def _on_loaded(self, loaded: "asyncio.Future[Callable[[], HttpHandler]]") -> None:
        waiting = self._queued_requests
        self._queued_requests = []
        try:
            self._handler = loaded.result()()
        except Exception as error:
            self._on_error(error)
            for _, exchange in waiting:
                exchange.respond(_LOAD_FAILED_RESPONSE)
            return
        for request, exchange in waiting:
            if not exchange.is_finished:  # else its client has disconnected
                self._handler(request, exchange)
