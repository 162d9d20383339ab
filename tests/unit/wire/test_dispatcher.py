"""Batches of unary calls: their size and order under load, and the isolation of failures."""

import asyncio
from functools import partial

import pytest

from rusd.runtime.steps import ITERATION_BUDGET_S
from rusd.wire.grpc import INTERNAL_ERROR, Code, Status
from rusd.wire.service import UnaryCall, UnaryMethod
from tests.support.node.virtual_time import block_loop, in_virtual_time
from tests.support.wire.http2.in_memory import FakeTransport
from tests.support.wire.virtual_server import VirtualServer, head, settle


@pytest.mark.parametrize(
    ("calls_per_budget", "sizes"),
    [(9999, [128, 256, 512, 1]), (100.5, [128, 100, 100, 1]), (1, [128, 32, 32, 1])],
)
@in_virtual_time
async def test_batches_fit_the_time_budget_and_methods_take_turns(
    calls_per_budget: float, sizes: list[int]
) -> None:
    def handle(name: str, calls: list[UnaryCall]) -> None:
        if not batches:
            asyncio.get_running_loop().call_soon(batches.append, "next iteration")
        batches.append(f"{name} {len(calls)}")
        block_loop(len(calls) * ITERATION_BUDGET_S / calls_per_budget)

    server = VirtualServer()
    batches: list[str] = []
    server.dispatcher.register([UnaryMethod(f"/test.Test/{m}", partial(handle, m)) for m in "AB"])
    for method in "AB" * sum(sizes):
        server.in_process.call(head(method), b"", lambda _: None)
    await asyncio.sleep(10)
    assert batches.pop(1 if calls_per_budget < 128 else 2) == "next iteration"
    assert batches == [f"{method} {size}" for size in sizes for method in "AB"]
    assert list(server.dispatcher.stats.batches.values()) == [4, 4]


@in_virtual_time
async def test_withdrawn_call_is_cancelled_also_in_a_backlog() -> None:
    server = VirtualServer()
    responses: list[object] = []
    for number in range(200):
        call = server.in_process.call_unary(head("Echo"), b"", responses.append, None)
        if number in (0, 199):
            server.dispatcher.withdraw(call, 0)
    await asyncio.sleep(0)
    assert not server.dispatcher.frame_scheduler.has_time(), "the backlog comes first"
    await settle()
    assert server.events() == ["batch 127", "batch 71"]
    assert responses.count(Status(Code.CANCELLED)) == 2
    assert server.finished_calls() == {Code.OK: 198, Code.CANCELLED: 2}


@in_virtual_time
async def test_bug_affects_only_its_call_or_connection(caplog: pytest.LogCaptureFixture) -> None:
    class Broken(FakeTransport):
        def flush(self) -> None:
            raise RuntimeError

    def observe(_path: bytes, _arrived: list[UnaryCall], calls: list[UnaryCall]) -> list[UnaryCall]:
        return [call for call in calls if int(call[3])]

    asyncio.get_running_loop().set_exception_handler(None)
    server = VirtualServer()
    responses: list[object] = []
    server.dispatcher.mark_dirty(connection := Broken())
    for change in (server.dispatcher.add_observer, server.dispatcher.remove_observer):
        change(observe)
        for request in (b"1", b"x", b"2"):
            server.in_process.call(head("Echo"), request, responses.append)
        await settle()
    server.in_process.call(head("Broken"), b"", responses.append)
    await settle()
    assert responses == [INTERNAL_ERROR, b"1", b"2", b"1", b"x", b"2", INTERNAL_ERROR]
    assert connection.closed
    logged = ["handler failed: /test.Test/Echo", "connection failed", "handler failed"]
    assert caplog.messages == logged
