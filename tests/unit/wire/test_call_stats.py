"""Call statistics: each call is counted once when it starts and once when it finishes."""

from collections.abc import Callable

from rusd.wire.call_stats import CallCounts
from rusd.wire.grpc import Code
from rusd.wire.http2 import frames
from rusd.wire.http2.frames import ErrorCode
from rusd.wire.latency import LatencyRecorder
from rusd.wire.service import UnaryCall
from tests.members import wait_for

from .harness import DEADLINE, RawClient, Serving, prefixed, serving

HOLD, ECHO, FAIL, BIDI = (
    f"/test.Test/{name}".encode() for name in ("Hold", "Echo", "Fail", "Bidi")
)


def counts(running: Serving) -> CallCounts:
    found: CallCounts = running.run(running.server.counts)
    return found


def begin(client: RawClient, path: str, message: bytes, *more: tuple[str, str]) -> int:
    """Starts a unary call without waiting for the response, and returns its stream ID."""
    stream = client.open(path, *more)
    client.data(stream, prefixed(message))
    return stream


def until(done: Callable[[], object]) -> None:
    wait_for(lambda: bool(done()), DEADLINE, "the counts")


def ended(found: CallCounts, path: bytes) -> dict[int, int]:
    """Returns the number of a method's finished calls, by status code."""
    return {code: n for (each, code), n in found.finished.items() if each == path and n}


def test_calls_are_counted_by_how_they_end() -> None:
    with serving() as running, RawClient(running.port) as client:
        for _ in range(3):
            client.call("/test.Test/Echo", b"x")
        client.call("/test.Test/Fail", b"no")
        client.call("/test.Test/Broken", b"")
        client.call("/test.Test/Nothing", b"")
        found = counts(running)
        assert found.started[ECHO] == 3
        assert ended(found, ECHO) == {Code.OK: 3}
        assert ended(found, FAIL) == {Code.ABORTED: 1}
        assert ended(found, b"/test.Test/Broken") == {Code.INTERNAL: 1}
        assert b"/test.Test/Nothing" not in found.started
        assert not +found.open


def test_calls_that_are_reset_late_or_lost_have_ended_otherwise_than_well() -> None:
    with serving() as running:
        with RawClient(running.port) as client:
            held = [begin(client, "/test.Test/Hold", b"") for _ in range(4)]
            late = begin(client, "/test.Test/Hold", b"", ("grpc-timeout", "20m"))
            until(lambda: counts(running).started[HOLD] == 5)
            client.send(frames.encode_rst_stream(held[0], ErrorCode.CANCEL))
            client.answer(late)
            client.sync()
            found = counts(running)
            assert found.open[HOLD] == 3
            assert ended(found, HOLD) == {Code.CANCELLED: 1, Code.DEADLINE_EXCEEDED: 1}
        until(lambda: not counts(running).open[HOLD])
        assert ended(counts(running), HOLD) == {Code.CANCELLED: 4, Code.DEADLINE_EXCEEDED: 1}


def test_messages_of_streams_are_counted_open_or_over() -> None:
    with serving() as running, RawClient(running.port) as client:
        stream = client.open("/test.Test/Bidi")
        client.data(stream, prefixed(b"1") + prefixed(b"2"), end=False)
        client.data(stream, prefixed(b"3"), end=False)
        until(lambda: counts(running).sent[BIDI] == 3)
        found = counts(running)
        assert (found.started[BIDI], found.open[BIDI], found.received[BIDI]) == (1, 1, 3)
        client.data(stream, b"")
        client.answer(stream)
        found = counts(running)
        assert (found.open[BIDI], found.received[BIDI], found.sent[BIDI]) == (0, 3, 3)
        assert ended(found, BIDI) == {Code.OK: 1}


def test_bytes_are_those_of_messages_and_stay_when_the_connection_is_gone() -> None:
    with serving() as running:
        with RawClient(running.port) as client:
            for _ in range(20):
                client.call("/test.Test/Echo", b"x" * 3000)
            server = running.server
            received, sent = running.run(lambda: (server.bytes_received, server.bytes_sent))
            assert received == sent == 20 * 3005
        until(lambda: not server.connections)
        assert running.run(lambda: (server.bytes_received, server.bytes_sent)) == (received, sent)


def test_times_are_taken_of_calls_that_are_answered() -> None:
    with serving() as running, RawClient(running.port) as client:
        timer = running.server.dispatcher.latency = LatencyRecorder()
        held = begin(client, "/test.Test/Hold", b"")
        until(lambda: bool(running.service.held))  # so its interval contains that of the next call
        client.call("/test.Test/Echo", b"x")
        client.call("/test.Test/Fail", b"x")
        assert sum(timer.histograms[ECHO].counts) == sum(timer.histograms[FAIL].counts) == 1
        assert sum(timer.histograms[HOLD].counts) == 0
        [(connection, stream, _, _)] = running.service.held
        running.run(lambda: connection.reply(stream, b""))
        client.answer(held)
        assert sum(timer.histograms[HOLD].counts) == 1
        assert timer.histograms[HOLD].total > timer.histograms[ECHO].total > 0


def test_a_call_that_waits_and_comes_again_counts_once() -> None:
    with serving() as running, RawClient(running.port) as client:
        turn = running.server.dispatcher
        timer = turn.latency = LatencyRecorder()
        parked: list[UnaryCall] = []

        def park(_: str, calls: list[UnaryCall]) -> list[UnaryCall]:
            parked.extend(calls)
            return []

        turn.set_gate(park)
        stream = begin(client, "/test.Test/Echo", b"x")
        until(lambda: len(parked) == 1)
        assert counts(running).open[ECHO] == counts(running).started[ECHO] == 1

        def resume() -> None:
            turn.set_gate(None)
            turn.requeue("/test.Test/Echo", parked[0])

        running.run(resume)
        client.answer(stream)
        assert ended(counts(running), ECHO) == {Code.OK: 1}
        assert counts(running).started[ECHO] == 1
        assert sum(timer.histograms[ECHO].counts) == 1
