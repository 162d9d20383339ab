"""Loading a handler lazily delays only the requests for that handler."""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from rusd.api.http.lazy_handler import LazyHandler
from rusd.wire.http import HttpExchange, HttpHandler, HttpRequest, HttpResponse
from tests.unit.api.http.test_gateway import RecordingExchange

TIMEOUT_S = 20.0


def echo(request: HttpRequest, exchange: HttpExchange) -> None:
    exchange.respond(HttpResponse(200, request.path.encode()))


async def test_lazy_handler_loads_without_blocking_event_loop() -> None:
    proceed = threading.Event()
    threads = list[threading.Thread]()
    errors: list[Exception] = []

    def load() -> Callable[[], HttpHandler]:
        threads.append(threading.current_thread())
        assert proceed.wait(TIMEOUT_S)
        return made

    def made() -> HttpHandler:
        threads.append(threading.current_thread())
        return echo

    with ThreadPoolExecutor(1) as pool:
        lazy = LazyHandler(load, pool, errors.append)
        exchanges = [RecordingExchange() for _ in range(4)]
        for number, exchange in enumerate(exchanges[:3]):
            lazy.handle(HttpRequest("POST", f"/v3/{number}"), exchange)
        await asyncio.sleep(0.02)
        assert not any(exchange.is_finished for exchange in exchanges)
        exchanges[1].is_finished = True  # its client has disconnected
        proceed.set()
        for exchange in (exchanges[0], exchanges[2]):
            await exchange.wait()
        lazy.handle(HttpRequest("POST", "/v3/3"), exchanges[3])
        bodies = [each.response and each.response.body for each in exchanges]
        assert bodies == [b"/v3/0", None, b"/v3/2", b"/v3/3"]
    assert threads[1:] == [threading.main_thread()] != threads[:1]
    assert not errors


async def test_lazy_handler_retries_failed_load() -> None:
    broken = [True]
    seen = list[Exception]()

    def load() -> Callable[[], HttpHandler]:
        if broken:
            raise ImportError("gone")
        return lambda: echo

    with ThreadPoolExecutor(1) as pool:
        lazy = LazyHandler(load, pool, seen.append)
        statuses = []
        for _ in range(2):
            exchange = RecordingExchange()
            lazy.handle(HttpRequest("POST", "/v3/a"), exchange)
            await exchange.wait()
            assert exchange.response is not None
            statuses.append(exchange.response.status)
            broken.clear()
    assert statuses == [500, 200]
    assert [str(each) for each in seen] == ["gone"]
