"""Streaming calls: messages in both directions, half-close, reset, errors and backpressure."""

import asyncio
import time

import pytest

from rusd.wire.grpc import Code, Status
from rusd.wire.http2 import frames
from rusd.wire.http2.frames import ErrorCode
from rusd.wire.http2.streams import NO_DEADLINE, StreamTable
from rusd.wire.server import ServerLimits
from tests.support.members import wait_for
from tests.support.wire.harness import TIMEOUT_S, RawClient, RunningServer, prefixed, serving
from tests.support.wire.http2.in_memory import InMemoryConnection, run_pending

TIMEOUT = ("grpc-timeout", "1H")


def test_common_suffix_send_produces_separate_messages(shared_server: RunningServer) -> None:
    def respond() -> None:
        stream.send_with_common_suffix([b"1", b"", b"22"], b"rest")
        stream.finish()
        stream.send_with_common_suffix([b"too"], b"late")

    with RawClient(shared_server.port) as client:
        stream_id = client.open("/test.Test/Silent")
        shared_server.service.expect(("open", ""))
        stream = shared_server.service.streams[-1]
        shared_server.run(respond)
        assert client.read_response(stream_id).messages == [b"1rest", b"rest", b"22rest"]


def test_reset_closes_stream_exactly_once(shared_server: RunningServer) -> None:
    def respond_too_late() -> None:
        stream.send(b"x")
        stream.finish()

    with RawClient(shared_server.port) as client:
        stream_id = client.open("/test.Test/Silent")
        client.data(stream_id, prefixed(b"abc"), end=False)
        shared_server.service.expect(("open", ""), ("message", "3"))
        client.send(frames.encode_rst_stream(stream_id, ErrorCode.CANCEL))
        shared_server.service.expect(("closed", ""))
        stream = shared_server.service.streams[-1]
        shared_server.run(respond_too_late)
        client.assert_echo_works()
        assert not [f for f in client.received if f.stream_id == stream_id]
    while shared_server.server._connections:
        shared_server.run(lambda: None)
    assert ("closed", "") not in list(shared_server.service.events.queue)


def test_deadline_counts_from_the_arrival_of_its_call() -> None:
    with serving() as running, RawClient(running.port) as client:
        client.open("/test.Test/Silent")
        running.service.expect(("open", ""))
        sent_at = time.monotonic()
        client.open("/test.Test/Silent", ("grpc-timeout", "1H"))
        (calls,) = [each.calls for each in running.server.connections]
        wait_for(lambda: calls.next_deadline != NO_DEADLINE, TIMEOUT_S, "the deadline")
        assert sent_at <= calls.next_deadline - 3600 <= time.monotonic()


def test_disconnect_and_deadline_close_streams(shared_server: RunningServer) -> None:
    with RawClient(shared_server.port) as client:
        client.open("/test.Test/Silent", ("grpc-timeout", "10m"))
        shared_server.service.expect(("open", ""), ("closed", ""))
        client.open("/test.Test/Silent")
        client.open("/test.Test/Silent")
        shared_server.service.expect(("open", ""), ("open", ""))
    shared_server.service.expect(("closed", ""), ("closed", ""))


def test_finished_stream_gets_no_more_callbacks(shared_server: RunningServer) -> None:
    def finish() -> None:
        stream.send(b"last")
        stream.finish(Status(Code.ABORTED, "enough"))

    with RawClient(shared_server.port) as client:
        stream_id = client.open("/test.Test/Silent")
        shared_server.service.expect(("open", ""))
        stream = shared_server.service.streams[-1]
        shared_server.run(finish)
        response = client.read_response(stream_id)
        assert response.messages == [b"last"]
        assert (response.headers["grpc-status"], response.headers["grpc-message"]) == (
            "10",
            "enough",
        )
        assert client.reset_code(stream_id) == ErrorCode.NO_ERROR
        client.data(stream_id, prefixed(b"on its way"))
        client.assert_echo_works()
    assert not {e[0] for e in list(shared_server.service.events.queue)} & {"message", "closed"}


def test_handler_exception_fails_only_its_stream(shared_server: RunningServer) -> None:
    with RawClient(shared_server.port) as client:
        stream_id = client.open("/test.Test/Raising")
        client.data(stream_id, prefixed(b"abc") * 2, end=False)
        assert client.read_response(stream_id).headers["grpc-status"] == "13"
        client.assert_echo_works()
    shared_server.service.expect(("open", ""), ("closed", ""))


def test_congested_stream_is_notified_when_writable() -> None:
    limits = ServerLimits(stream_high_water=100_000, stream_low_water=50_000)
    with serving(limits) as running, RawClient(running.port) as client:
        stream_id = client.open("/test.Test/Push")
        client.data(stream_id, prefixed(b"100 10000"), end=False)
        service = running.service
        service.expect(("open", ""))
        # The window admits 65,535 bytes, and then the stream's queue fills to the high-water mark.
        # The kernel may slow it down before that.
        left = 100
        while left > 89:
            _, text = service.events.get(timeout=TIMEOUT_S)
            left = int(text)
        client.sync()
        assert min([left, *(int(text) for _, text in list(service.events.queue))]) >= 80
        stream = service.streams[-1]
        assert 40_000 < running.run(lambda: stream.send_queue.size) < 120_000
        client.send(
            frames.encode_window_update(0, 1 << 30), frames.encode_window_update(stream_id, 1 << 30)
        )
        response = client.read_response(stream_id)
        assert response.messages == [bytes(10000)] * 100
        assert response.headers["grpc-status"] == "0"


def test_stream_is_congested_while_client_does_not_read() -> None:
    limits = ServerLimits(stream_high_water=100_000, stream_low_water=50_000)
    with (
        serving(limits) as running,
        RawClient(running.port, initial_window_size=2**31 - 1) as client,
    ):
        client.send(frames.encode_window_update(0, 2**31 - 1 - 65535))
        stream_id = client.open("/test.Test/Push")
        client.data(stream_id, prefixed(b"2000 10000"), end=False)
        service = running.service
        service.expect(("open", ""))
        _, left = service.events.get(timeout=TIMEOUT_S)
        assert int(left) > 0, "20 MB were sent without backpressure"
        stream = service.streams[-1]
        assert running.run(lambda: stream.send_queue.size) < 120_000
        buffer_bound = limits.stream_low_water + limits.max_send_bytes_per_iteration + 20_000
        assert running.run(lambda: stream.connection.unsent_bytes) < buffer_bound
        assert client.read_response(stream_id).messages == [bytes(10000)] * 2000


def test_blocked_stream_does_not_block_another(shared_server: RunningServer) -> None:
    with RawClient(shared_server.port, initial_window_size=100) as client:
        slow = client.open("/test.Test/Push")
        client.data(slow, prefixed(b"3 1000"), end=False)
        quick = client.open("/test.Test/Bidi")
        client.data(quick, prefixed(b"quick"))
        assert client.read_response(quick).messages == [b"quick"]


def test_aborted_stream_drops_queued_messages() -> None:
    with serving() as running, RawClient(running.port, initial_window_size=0) as client:
        client.send(
            frames.encode_rst_stream(client.open("/test.Test/Push", TIMEOUT), ErrorCode.CANCEL)
        )
        stream_id = client.open("/test.Test/Push", ("grpc-timeout", "100m"))
        client.data(stream_id, prefixed(b"10 10000"), end=False)
        assert client.read_response(stream_id).headers["grpc-status"] == "4"
        calls = running.service.streams[-1].connection
        assert running.run(lambda: (calls.outbound.queued_bytes, calls.streams.is_idle)) == (
            0,
            True,
        )


@pytest.mark.parametrize(("path", "asked"), [("Large", b"100000"), ("Push", b"100 10000")])
def test_deadline_does_not_truncate_message(path: str, asked: bytes) -> None:
    """Go clients would report a truncated message as an internal error, "unexpected EOF"."""
    limits = ServerLimits(stream_high_water=100_000, stream_low_water=50_000)
    with serving(limits) as running, RawClient(running.port) as client:
        stream_id = client.start_call(
            f"/test.Test/{path}", asked, ("grpc-timeout", "100m"), end=path == "Large"
        )
        client.read_until(lambda frame: frame.stream_id == stream_id and frame.kind == frames.DATA)
        (calls,) = [each.calls for each in running.server.connections]
        wait_for(lambda: calls.next_deadline == NO_DEADLINE, TIMEOUT_S, "the call's end")
        client.send(
            frames.encode_window_update(0, 1 << 30), frames.encode_window_update(stream_id, 1 << 30)
        )
        response = client.read_response(stream_id)
        if path == "Large":
            assert (response.messages, response.headers["grpc-status"]) == ([bytes(100_000)], "0")
        else:
            assert set(response.messages) == {bytes(10_000)}
            assert response.headers["grpc-status"] == "4"
            running.service.expect(("open", ""))
            assert ("closed", "") in list(running.service.events.queue)


async def test_streams_of_lost_connection_are_closed_in_batches() -> None:
    memory = InMemoryConnection()
    left = []
    for number in range(1, 2001, 2):
        memory.connection.data_received(memory.headers(number, "Silent"))
    while len(memory.service.streams) < 1000:
        await run_pending()
    assert len(memory.service.streams) == 1000
    memory.connection.connection_lost(None)
    while not memory.calls.streams.is_idle:
        left.append(sum(not stream.closed for stream in memory.service.streams))
        await asyncio.sleep(0)
    assert memory.service.events.qsize() == 2000, "each was opened and closed"
    assert left[0] == 950, "only the first batch is closed immediately"


@pytest.mark.parametrize(("max_open", "kept"), [(1, 16_384), (17_000, 17_000)])
def test_only_the_latest_reset_streams_are_remembered(max_open: int, kept: int) -> None:
    streams = StreamTable(ServerLimits(max_open_streams=max_open))
    for stream_id in range(1, 2 * kept + 2, 2):
        streams.record_reset(stream_id)
    assert (streams.was_reset(1), streams.was_reset(3)) == (False, True)
