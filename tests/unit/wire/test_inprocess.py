"""In-process calls: their outcomes, deadlines, cancellation and metrics."""

import asyncio
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest

from rusd.wire.grpc import Code, Status
from rusd.wire.inprocess import InProcessPeer
from rusd.wire.latency import LatencyRecorder
from rusd.wire.refusals import Limit
from rusd.wire.service import RequestHeaders, StreamMethod, UnaryCall
from rusd.wire.streamed_call import StreamedCall
from tests.support.node.virtual_time import in_virtual_time
from tests.support.wire.virtual_server import VirtualServer, head, settle

pytestmark = pytest.mark.usefixtures("virtual_clock")

EXPIRED = Status(Code.DEADLINE_EXCEEDED, "context deadline exceeded")
TOO_LARGE = Status(Code.RESOURCE_EXHAUSTED, "too large", Limit.RESPONSE_SIZE)
ALICE = InProcessPeer("alice", "192.0.2.1:1")


class Observer(list[object]):
    congested = False
    message = finished = list[object].append


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        (Code.OK, [b"response"]),
        (Code.RESOURCE_EXHAUSTED, [TOO_LARGE]),
        (Code.CANCELLED, []),
        (Code.DEADLINE_EXCEEDED, [EXPIRED]),
    ],
)
@in_virtual_time
async def test_unary_call_has_exactly_one_outcome(code: Code, expected: list[object]) -> None:
    server = VirtualServer()
    latency = server.dispatcher.latency = LatencyRecorder()
    responses: list[object] = []
    events: list[str] = []
    call = server.in_process.call(head("Hold", 5), b"request", responses.append, ALICE)
    assert server.counts().started == server.counts().open == {head("Hold").path: 1}
    await asyncio.sleep(4)
    ((client, tag, _, request),) = server.service.held
    assert (client.common_name, client.remote, request) == ("alice", ALICE.remote, b"request")
    assert (client.is_awaiting(tag), client.may_build_large_response(tag)) == (True, True)
    client.call_on_cancel(tag, partial(events.append, "cancelled"))
    client.defer(tag, partial(events.append, "retried"))
    if code is Code.OK:
        client.reply(tag, b"response")
    elif code is Code.RESOURCE_EXHAUSTED:
        client.fail(tag, TOO_LARGE)
    elif code is Code.CANCELLED:
        call.cancel()
    await asyncio.sleep(2)
    has_responded = code in (Code.OK, Code.RESOURCE_EXHAUSTED)
    assert latency.histograms[head("Hold").path].total == (4 if has_responded else 0)
    assert not client.is_awaiting(tag)
    client.call_on_cancel(tag, partial(events.append, "at once"))
    client.reply(tag, b"late")
    call.cancel()
    assert (responses, events) == (expected, ["retried", "cancelled", "at once"])
    assert server.finished_calls() == {code: 1}
    assert server.refusals.counts[Limit.RESPONSE_SIZE] == expected.count(TOO_LARGE)


@pytest.mark.parametrize("is_cancelled", [False, True])
@in_virtual_time
async def test_only_an_awaited_call_waits_for_its_clients_slot(is_cancelled: bool) -> None:
    server = VirtualServer()
    slot = Mock(try_acquire=lambda: False)
    call = server.in_process.call(head("Hold"), b"", Mock(), InProcessPeer(response_slot=slot))
    if is_cancelled:
        call.cancel()
    await settle()
    ((client, tag, _, _),) = server.service.held
    assert not client.may_build_large_response(tag)
    client.defer(tag, Mock())
    assert slot.wait.called is not is_cancelled


@in_virtual_time
async def test_call_with_a_hopeless_timeout_does_not_reach_its_service() -> None:
    server = VirtualServer()
    responses: list[object] = []
    server.in_process.call(head("Echo", 1e-5), b"", responses.append)
    await asyncio.sleep(1)
    assert (responses, server.events()) == ([EXPIRED], [])
    assert server.finished_calls() == {Code.DEADLINE_EXCEEDED: 1}


@pytest.mark.parametrize(
    ("code", "statuses", "last_events"),
    [
        (Code.OK, [None], []),
        (Code.RESOURCE_EXHAUSTED, [TOO_LARGE], []),
        (Code.CANCELLED, [], ["closed"]),
        (Code.DEADLINE_EXCEEDED, [EXPIRED], ["closed"]),
    ],
)
@in_virtual_time
async def test_stream_is_silent_after_its_one_outcome(
    code: Code, statuses: list[Any], last_events: list[str]
) -> None:
    server = VirtualServer()
    latency = server.dispatcher.latency = LatencyRecorder()
    stream = server.in_process.stream(head("Silent", 5), observer := Observer())
    for _ in range(2):
        stream.message(b"abc")
        stream.half_close()
        stream.notify_writable()
        stream.send_with_common_suffix([b"1", b"2"], b"!")
        await asyncio.sleep(6 if code is Code.DEADLINE_EXCEEDED else 4)
        if not last_events:
            stream.finish(*statuses)
        stream.cancel()
        stream.fail(Status(Code.ABORTED))
    assert observer == [b"1!", b"2!", *statuses]
    assert server.events() == ["open", "message 3", "half_closed", "writable", *last_events]
    assert server.finished_calls() == {code: 1}
    path = stream.head.path
    assert (server.counts().received, server.counts().sent) == ({path: 1}, {path: 2})
    assert latency.histograms[path].total == (5 if code is Code.DEADLINE_EXCEEDED else 4)
    assert server.refusals.counts[Limit.RESPONSE_SIZE] == statuses.count(TOO_LARGE)


@in_virtual_time
async def test_streaming_method_can_be_called_like_a_unary_one() -> None:
    server = VirtualServer()
    channel = server.in_process
    responses: list[object] = []
    channel.call(head("Bidi"), b"echo", responses.append)
    for status in (TOO_LARGE, Status(Code.OK)):
        channel.call(head("Silent"), b"", responses.append)
        server.service.streams[-1].finish(status)
    empty = Status(Code.INTERNAL, "the call finished without a response")
    assert responses == [b"echo", TOO_LARGE, empty]


@in_virtual_time
async def test_postponed_work_runs_once_unless_its_caller_is_cancelled() -> None:
    channel = VirtualServer().in_process
    items = ["at once", "at once", "cancelled", "postponed"]
    await channel.run_when_scheduled(partial(items.remove, "at once"))
    await settle()
    channel.scheduler.exhaust_slice()
    cancelled, postponed, failing = (
        asyncio.create_task(channel.run_when_scheduled(partial(items.remove, item)))
        for item in ("cancelled", "postponed", "absent")
    )
    await asyncio.sleep(0)
    cancelled.cancel()
    await postponed
    with pytest.raises(ValueError, match="not in list"):
        await failing
    assert items == ["at once", "cancelled"]


@pytest.mark.parametrize("is_cancelled", [False, True])
@in_virtual_time
async def test_streamed_call_has_one_request_and_waits_for_its_client(is_cancelled: bool) -> None:
    channel = VirtualServer().in_process
    calls: list[UnaryCall] = []
    channel.register([StreamMethod("/one", partial(StreamedCall, calls.append))])
    stream = channel.stream(RequestHeaders(b"/one", {}), seen := Observer(), ALICE)
    stream.message(b"first")
    stream.message(b"second")
    ((call, tag, _, request),) = calls
    assert isinstance(call, StreamedCall)
    assert (call.common_name, call.remote, request) == ("alice", ALICE.remote, b"first")
    for wait, delay_s, result in (
        (partial(call.defer, tag, partial(seen.append, "retried")), 9, "retried"),
        (partial(call.wait_until_writable, 5, seen.append), 4, True),
        (partial(call.wait_until_writable, None, seen.append), 9, True),
        (partial(call.wait_until_writable, 5, seen.append), 6, False),
    ):
        wait()
        for seen.congested in (True, False, False):
            assert call.may_build_large_response(tag) is not seen.congested
            stream.notify_writable()
            await asyncio.sleep(delay_s)
        assert (seen.pop(), seen) == (result, [])
    if is_cancelled:
        stream.cancel()
    assert call.is_awaiting(tag) is not is_cancelled
    call.call_on_cancel(tag, partial(seen.append, "cancelled"))
    call.wait_until_writable(5, seen.append)
    call.reply(tag, b"last")
    await asyncio.sleep(6)
    assert seen == (["cancelled"] if is_cancelled else [b"last", None])
