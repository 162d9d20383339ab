"""The life of a call: its exact frames, its deadline, its cancellation and its memory."""

from functools import partial
from typing import NoReturn, cast

import pytest

from rusd.wire.grpc import Code, Status
from rusd.wire.http2.frames import ErrorCode, encode_frame, encode_window_update
from rusd.wire.http2.streams import Stream
from rusd.wire.latency import LatencyRecorder
from rusd.wire.refusals import Limit
from rusd.wire.service import ServerStream, StreamMethod, UnaryCall
from rusd.wire.streamed_call import StreamedCall
from tests.support.node.virtual_time import block_loop, in_virtual_time, now
from tests.support.wire.harness import Silent, prefixed
from tests.support.wire.http2.scripted_client import (
    ScriptedClient,
    call,
    cancel,
    data,
    headers,
    response,
)

pytestmark = pytest.mark.usefixtures("virtual_clock")

TIMEOUT = ("grpc-timeout", "10S")
MESSAGE = prefixed(b"abc")
UNARY = headers(1, "Echo")
STREAM = headers(1, "Bidi") + data(1, MESSAGE)
ECHOED = ["HEADERS 1 200", "DATA 1 8"]
FAILED = "HEADERS 1 200 INTERNAL end"
STOP_SENDING = "RST_STREAM 1 NO_ERROR"
MALFORMED = "RST_STREAM 1 PROTOCOL_ERROR"
TOO_LARGE = ["HEADERS 1 200 RESOURCE_EXHAUSTED end", STOP_SENDING]
LENGTH = ("content-length", "8")
END = data(1, b"", end=True)

EXCHANGES = {
    "unary": (call(1, "Echo", b"abc", LENGTH), response(1, 8)),
    "512 bytes": (call(1, "Echo", bytes(512)), response(1, 517)),
    "separate END_STREAM": (UNARY + data(1, MESSAGE) + END, response(1, 8)),
    "only padding": (UNARY + data(1, MESSAGE) + encode_frame(0, 9, 1, b"\1\0"), response(1, 8)),
    "trailers": (UNARY + data(1, MESSAGE) + encode_frame(1, 5, 1, b"\0\1a\1b"), response(1, 8)),
    "invalid trailers": (UNARY + encode_frame(1, 5, 1, b"\0\1A\1b"), [MALFORMED]),
    "error": (call(1, "Fail"), ["HEADERS 1 200 ABORTED end"]),
    "long error": (call(1, "Fail", "€".encode() * 3000), ["HEADERS 1 200 ABORTED end"]),
    "no body": (headers(1, "Echo", flags=5), [FAILED]),
    "CONTINUATION": (encode_frame(1, 33, 1, bytes(5)) + encode_frame(9, 4, 1, UNARY[9:]), [FAILED]),
    "missing body": (headers(1, "Echo", LENGTH, flags=5), [MALFORMED]),
    "long body": (headers(1, "Bidi", LENGTH) + data(1, MESSAGE) * 2, [*ECHOED, MALFORMED]),
    "extra byte": (UNARY + data(1, MESSAGE + b"\0", end=True), [FAILED]),
    "second message": (UNARY + data(1, MESSAGE) * 2, [FAILED, STOP_SENDING]),
    "largest message": (call(1, "Echo", bytes(9000)), response(1, 9005)),
    "too large": (call(1, "Echo", bytes(9001)), TOO_LARGE),
    "empty stream": (headers(1, "Bidi", flags=5), ["HEADERS 1 200 OK end"]),
    "stream": (STREAM + data(1, MESSAGE) + data(1, MESSAGE, end=True), response(1, 8, 8, 8)),
    "shared frame": (STREAM + data(1, MESSAGE * 2) + END, response(1, 8, 8, 8)),
    "nested message": (
        STREAM + data(1, b"\0\0\0\0\x08") + data(1, MESSAGE) + END,
        response(1, 8, 13),
    ),
    "cut message": (STREAM + data(1, b"\0") + END, [*ECHOED, "HEADERS 1 INTERNAL end"]),
    "undeclared compression": (
        STREAM + data(1, prefixed(b"", 1)),
        [*ECHOED, "HEADERS 1 INTERNAL end", STOP_SENDING],
    ),
    "after END_STREAM": (call(1, "Silent") + data(1, MESSAGE), ["RST_STREAM 1 STREAM_CLOSED"]),
    "after a reset": (STREAM + cancel(1) + data(1, MESSAGE), ECHOED),
    "after a unary reset": (call(1, "Echo") + cancel(1) * 2 + END + encode_window_update(1, 0), []),
    "trailers after a reset": (
        UNARY + cancel(1) + encode_frame(1, 5, 1) + encode_window_update(1, 1),
        [],
    ),
    "too large for a stream": (headers(1, "Bidi") + data(1, b"\0\1\0\0\0"), TOO_LARGE),
    "repeated field": (encode_frame(1, 5, 1, UNARY[9:] + b"\0\1a\1b\0\1a\1c"), [FAILED]),
    "unknown frame type": (encode_frame(99, 4, 1, UNARY[9:]), []),
    "reset without a body": (UNARY + cancel(1), []),
    "repeated pseudo-header": (encode_frame(1, 4, 1, b"\x83" + UNARY[9:]), [MALFORMED]),
    "late pseudo-header": (encode_frame(1, 4, 1, b"\0\1a\1b" + UNARY[9:]), [MALFORMED]),
    "repeated length": (
        encode_frame(1, 4, 1, UNARY[9:] + b"\x0f\x0d\x018" * 2) + data(1, MESSAGE, end=True),
        response(1, 8),
    ),
    "huge length": (headers(1, "Echo", ("content-length", "9" * 5000)), [MALFORMED]),
}


@pytest.mark.parametrize("case", EXCHANGES)
@in_virtual_time
async def test_call_gets_exactly_its_response_and_leaves_nothing_behind(case: str) -> None:
    sent, expected = EXCHANGES[case]
    client = ScriptedClient(max_open_streams=1, max_message_bytes=9000)
    assert await client.send(sent) == expected
    assert client.connection.buffered_bytes in (0, 100)  # the ID of a reset stream
    assert await client.send(call(3, "Echo"), call(5, "Echo")) == [
        "RST_STREAM 5 REFUSED_STREAM",
        *response(3, 5),
    ]
    assert min(client.server.counts().finished.values()) >= 0


@pytest.mark.parametrize("is_busy", [False, True])
@pytest.mark.parametrize(
    ("sent", "more"),
    [
        pytest.param(call(1, "Hold", b"", TIMEOUT), [], id="unary"),
        pytest.param(call(1, "Hold", bytes(20_000), TIMEOUT), [], id="large"),
        pytest.param(headers(1, "Hold", TIMEOUT), [STOP_SENDING], id="incomplete"),
        pytest.param(headers(1, "Silent", TIMEOUT), [STOP_SENDING], id="stream"),
    ],
)
@in_virtual_time
async def test_deadline_counts_from_arrival_on_an_old_connection(
    sent: bytes, more: list[str], is_busy: bool
) -> None:
    client = ScriptedClient()
    await client.read(after_s=60)
    if is_busy:
        client.dispatcher.frame_scheduler.exhaust_slice()
    client.connection.data_received(sent + call(3, "Hold", b"", ("grpc-timeout", "20S")))
    assert client.transport.reading != is_busy
    block_loop(4)
    assert await client.read(after_s=5.9) == []
    assert await client.send(call(5, "Hold", b"", ("grpc-timeout", "1H"))) == []
    assert await client.read(after_s=0.2) == ["HEADERS 1 200 DEADLINE_EXCEEDED end", *more]
    assert client.fields == {
        ":status": "200",
        "content-type": "application/grpc",
        "grpc-status": "4",
        "grpc-message": "context deadline exceeded",
    }
    client.calls.reply(1, b"too late")
    assert await client.send(cancel(5)) == []
    assert await client.read(after_s=10) == ["HEADERS 3 200 DEADLINE_EXCEEDED end"]
    assert client.calls.streams.is_idle


@in_virtual_time
async def test_calls_expire_in_batches_and_may_end_meanwhile() -> None:
    client = ScriptedClient()
    ids = range(1, 241, 2)
    await client.send(*(call(each, "Hold", b"", TIMEOUT) for each in ids))
    client.calls.expire(now() + 10)
    client.calls.reply(ids[-1], b"")
    expired = [f"HEADERS {each} 200 DEADLINE_EXCEEDED end" for each in ids[:-2]]
    assert await client.send(cancel(ids[-2])) == expired[:50] + response(ids[-1], 5) + expired[50:]
    assert client.server.counts().finished[b"/test.Test/Hold", Code.DEADLINE_EXCEEDED] == 118


@pytest.mark.parametrize("age_s", [0, 10])
@in_virtual_time
async def test_disconnect_closes_every_stream_even_while_calls_expire(age_s: int) -> None:
    client = ScriptedClient()
    await client.send(call(1, "Hold", bytes(20_000), TIMEOUT), call(3, "Hold"))
    await client.send(cancel(3), *(headers(each, "Silent") for each in range(5, 225, 2)))
    client.dispatcher.message_scheduler.exhaust_slice()
    client.calls.expire(now() + age_s)
    client.connection.connection_lost(None)
    assert await client.read() == []
    assert client.events().count("closed") == 110
    assert client.calls.streams.is_idle
    assert client.server.connections == []


@pytest.mark.parametrize("size", [10_000, 20_000])
@pytest.mark.parametrize("wait", ["defer", "call_on_cancel"])
@in_virtual_time
async def test_waiting_call_counts_as_memory_until_it_is_cancelled(wait: str, size: int) -> None:
    client = ScriptedClient()
    calls = client.calls
    called: list[int] = []
    await client.send(call(1, "Hold", bytes(size)), call(3, "Hold"), encode_window_update(1, 1))
    assert client.connection.buffered_bytes < 5000
    for _ in range(2):
        getattr(calls, wait)(1, partial(called.append, 1))
    assert 2 * size < client.connection.buffered_bytes < 2 * size + 6000
    assert client.memory.used_bytes > 2 * size
    assert (calls.is_awaiting(3), called) == (True, [])
    await client.send(cancel(1), cancel(3))
    assert not calls.is_awaiting(3)
    for stream_id in (3, 5):
        getattr(calls, wait)(stream_id, partial(called.append, stream_id))
    assert called == ([] if wait == "defer" else [1, 3, 5])
    for stream_id in {3, *called}:
        calls.reply(stream_id, b"")
    assert (await client.read(), client.connection.buffered_bytes) == ([], 200)
    assert bool(called) == (wait != "defer")


@in_virtual_time
async def test_deferred_call_releases_its_memory_after_a_small_response() -> None:
    client = ScriptedClient()
    await client.send(call(1, "Hold"))
    client.calls.defer(1, partial(client.calls.reply, 1, b""))
    await client.send(call(3, "Echo"))
    assert (client.calls.streams.is_idle, client.connection.buffered_bytes) == (True, 0)


@in_virtual_time
async def test_large_responses_are_built_in_order_even_after_a_reset() -> None:
    client = ScriptedClient(max_concurrent_large_responses=1, window=0)
    await client.send(call(1, "Hold"), call(3, "Hold"))
    assert client.calls.may_build_large_response(1)
    assert await client.send(call(5, "Listing", b"1"), call(7, "Listing", b"1"), cancel(1)) == []
    assert client.calls.may_build_large_response(1)
    client.calls.reply(1, b"")
    assert not client.calls.may_build_large_response(3)
    assert await client.read() == ["HEADERS 5 200", "HEADERS 7 200"]


@pytest.mark.parametrize("size", [0, 20_000])
@in_virtual_time
async def test_no_frame_is_parsed_while_too_many_calls_are_abandoned(size: int) -> None:
    client = ScriptedClient(max_open_streams=1)
    await client.send(call(1, "Hold", bytes(size)))
    await client.send(cancel(1), call(3, "Hold", bytes(size)))
    assert await client.send(cancel(3), headers(5, "Bidi", flags=5)) == []
    client.calls.reply(1, b"")
    assert await client.read() == ["HEADERS 5 200 OK end"]


@in_virtual_time
async def test_handler_bugs_are_logged_and_fail_only_their_calls(
    caplog: pytest.LogCaptureFixture,
) -> None:
    def raise_bug(*_: ServerStream) -> NoReturn:
        raise RuntimeError

    client = ScriptedClient(StreamMethod("/test.Test/Bug", raise_bug))
    assert await client.send(headers(1, "Bug")) == [FAILED, STOP_SENDING]
    await client.send(call(3, "Raising"), call(5, "Hold"))
    client.calls.call_on_cancel(5, raise_bug)
    assert await client.send(cancel(5), call(7, "Echo", bytes(16_380))) == response(7, 16_384, 1)
    logged = [(each.message, vars(each)["path"]) for each in caplog.records]
    assert logged == [("handler failed", f"/test.Test/{x}") for x in ("Bug", "Raising", "Hold")]


@in_virtual_time
async def test_finished_stream_sends_only_its_queued_messages_and_is_counted() -> None:
    client = ScriptedClient(window=0)
    client.dispatcher.latency = latency = LatencyRecorder()
    await client.send(headers(1, "Silent"), data(1, MESSAGE) * 2, call(3, "Fail", bytes(20_000)))
    (stream,) = client.service.streams
    for status in (Status(Code.ABORTED, "", Limit.MEMORY), None):
        stream.send_with_common_suffix([b"a", b"b"], b"c")
        stream.send_with_common_suffix([b"d"], b"")
        assert await client.read() == (["HEADERS 1 200"] if status else [])
        stream.finish(status)
    stream.send(b"too late")
    await client.read(after_s=3)
    assert await client.send(data(1, MESSAGE), END, encode_window_update(1, 99)) == [
        "DATA 1 20",
        "HEADERS 1 ABORTED end",
    ]
    assert client.events() == ["open", "message 3", "message 3"]
    await client.send(call(5, "Large", b"1"), headers(7, "Echo"), data(7, b"\0"))
    counts = client.server.counts()
    path = b"/test.Test/Silent"
    assert (counts.received, counts.sent) == ({path: 2}, {path: 3})
    assert +counts.finished == {(path, Code.ABORTED): 1, (b"/test.Test/Fail", Code.ABORTED): 1}
    assert [sum(each.counts) for each in latency.histograms.values()] == [1, 1, 1]
    assert latency.histograms[path].total == pytest.approx(3, abs=0.01)
    assert client.server.refusals.counts[Limit.MEMORY] == 1


@in_virtual_time
async def test_postponed_messages_of_every_stream_are_delivered() -> None:
    client = ScriptedClient()
    client.dispatcher.message_scheduler.exhaust_slice()
    invalid = headers(1, "Bidi") + data(1, prefixed(b"", 1), end=True)
    long = headers(7, "Silent") + data(7, prefixed(bytes(19_995)) * 3)
    sent = await client.send(invalid, call(3, "Silent"), cancel(3), call(5, "Bidi"), long)
    assert sent == [FAILED, *response(5, 5), "WINDOW_UPDATE 7 60000"]
    assert client.calls.inbound.buffered_bytes == 0
    await client.send(data(7, MESSAGE, end=True))
    assert client.events()[-5:] == ["message 19995"] * 3 + ["message 3", "half_closed"]


@in_virtual_time
async def test_postponed_stream_that_responds_is_half_closed_once() -> None:
    class Talkative(Silent):
        def message(self, data: bytes) -> None:
            self.stream.send(data + bytes(20_000))

    client: ScriptedClient = ScriptedClient(
        StreamMethod("/test.Test/Talk", lambda each: Talkative(client.service, cast(Stream, each)))
    )
    client.dispatcher.message_scheduler.exhaust_slice()
    await client.send(call(1, "Talk"))
    assert client.events().count("half_closed") == 1


@in_virtual_time
async def test_stream_that_another_ones_handler_closes_is_not_notified() -> None:
    class Closing(Silent):
        def writable(self) -> None:
            super().writable()
            client.calls.reset(3, ErrorCode.CANCEL)

    client: ScriptedClient = ScriptedClient(
        StreamMethod(
            "/test.Test/Closing", lambda each: Closing(client.service, cast(Stream, each))
        ),
        stream_high_water=500,
    )
    await client.send(headers(1, "Closing"), headers(3, "Closing"))
    client.connection.pause_writing()
    for stream in client.service.streams:
        stream.send(bytes(1000))
        assert stream.congested
    client.connection.resume_writing()
    await client.read()
    assert client.events() == ["open", "open", "writable", "closed"]
    assert await client.send(call(5, "Echo")) == response(5, 5)


@in_virtual_time
async def test_connection_identifies_its_latest_user_until_it_is_lost() -> None:
    client = ScriptedClient()
    client.dispatcher.user_of = lambda _, head: head.metadata[b"token"].decode()
    for stream_id, name in ((1, "Echo"), (3, "Bidi")):
        await client.send(call(stream_id, name, b"", ("token", name)))
        assert client.calls.user == name
    client.transport.extra_info |= {"sockname": ("::1", 2379, 0, 0), "common_name": "app"}
    assert (client.calls.local, client.calls.common_name) == (("::1", 2379), "app")
    client.connection.connection_lost(None)
    assert not client.calls.is_awaiting(1)
    assert (client.calls.user, client.calls.local, client.calls.common_name) == ("", None, None)


@in_virtual_time
async def test_only_complete_requests_are_counted_and_only_once() -> None:
    client = ScriptedClient()
    partial_calls = [headers(each, "Hold") + data(each, b"\0") for each in (1, 3)]
    await client.send(*partial_calls, cancel(1), call(5, "Hold", bytes(20_000)))
    await client.send(call(7, "Large", b"20000"))
    hold = b"/test.Test/Hold"
    assert +client.server.counts().open == {hold: 1}
    client.connection.connection_lost(None)
    counts = client.server.counts()
    assert +counts.finished == {(hold, Code.CANCELLED): 1, (b"/test.Test/Large", Code.OK): 1}
    assert not counts.sent + counts.received


@in_virtual_time
async def test_call_that_starts_to_wait_after_a_disconnect_is_cancelled() -> None:
    client = ScriptedClient()
    await client.send(call(1, "Hold", bytes(20_000)), headers(3, "Silent"))
    client.dispatcher.message_scheduler.exhaust_slice()
    client.connection.connection_lost(None)
    called: list[str] = []
    client.calls.defer(1, partial(called.append, "retry"))
    client.calls.call_on_cancel(1, partial(called.append, "cancel"))
    assert (called, "closed" in client.events()) == (["cancel"], False)
    await client.read()
    assert (called, client.events()) == (["cancel"], ["closed"])


@in_virtual_time
async def test_busy_server_postpones_messages_and_expiry() -> None:
    client = ScriptedClient()
    await client.send(call(1, "Hold", b"", TIMEOUT), headers(3, "Silent"), data(3, MESSAGE))
    client.events()
    client.dispatcher.message_scheduler.exhaust_slice()
    client.connection.data_received(data(3, MESSAGE))
    client.calls.expire(now() + 10)
    assert (client.events(), client.calls.is_awaiting(1)) == ([], True)
    await client.read()
    assert (client.events(), client.calls.is_awaiting(1)) == (["message 3"], False)


@in_virtual_time
async def test_stream_with_slow_messages_yields_to_the_next_stream() -> None:
    class Slow(Silent):
        def message(self, data: bytes) -> None:
            super().message(data)
            block_loop(0.1)

    client: ScriptedClient = ScriptedClient(
        StreamMethod("/test.Test/Slow", lambda stream: Slow(client.service, cast(Stream, stream)))
    )
    await client.send(headers(1, "Slow"), headers(3, "Slow"))
    client.dispatcher.message_scheduler.exhaust_slice()
    await client.send(data(1, prefixed(b"a") * 2), data(3, MESSAGE * 2))
    await client.read(after_s=1)
    assert client.events()[2:] == ["message 1", "message 3"] * 2


@in_virtual_time
async def test_backlogged_stream_gets_no_requests_and_does_not_delay_another() -> None:
    client = ScriptedClient(window=0, max_stream_backlog_bytes=10)
    await client.send(*(headers(each, "Silent") + data(each, MESSAGE) for each in (1, 3)))
    client.events()
    client.dispatcher.message_scheduler.exhaust_slice()
    client.connection.data_received(data(1, MESSAGE) + data(3, prefixed(b"")))
    first, second = client.service.streams
    first.send(bytes(20))
    await client.read()
    second.send(bytes(20))
    await client.send(data(3, MESSAGE))
    assert client.events() == ["message 0"]


@in_virtual_time
async def test_streamed_call_is_cancelled_at_its_deadline() -> None:
    def wait(request: UnaryCall) -> None:
        caller, tag, _, _ = request
        caller.call_on_cancel(tag, lambda: awaited.append(caller.is_awaiting(tag)))

    awaited: list[bool] = []
    client = ScriptedClient(StreamMethod("/test.Test/Wait", partial(StreamedCall, wait)))
    await client.send(call(1, "Wait", b"", TIMEOUT))
    assert await client.read(after_s=11) == ["HEADERS 1 200 DEADLINE_EXCEEDED end"]
    assert awaited == [False]
