"""Call statistics: each call is counted once when it starts and once when it finishes."""

import logging
from collections.abc import Callable

import pytest

from rusd.wire.call_stats import CallCounts
from rusd.wire.grpc import Code
from rusd.wire.http2 import frames
from rusd.wire.http2.frames import ErrorCode
from rusd.wire.latency import LatencyRecorder
from rusd.wire.refusals import Limit, Refusals
from rusd.wire.service import UnaryCall
from tests.support.members import wait_for
from tests.support.wire.harness import TIMEOUT_S, RawClient, RunningServer, prefixed, serving

HOLD, ECHO, FAIL, BIDI = (
    f"/test.Test/{name}".encode() for name in ("Hold", "Echo", "Fail", "Bidi")
)


def counts(running: RunningServer) -> CallCounts:
    found: CallCounts = running.run(running.server.counts)
    return found


def wait_until(done: Callable[[], object]) -> None:
    wait_for(done, TIMEOUT_S, "the counts")


def finished_by_code(found: CallCounts, path: bytes) -> dict[int, int]:
    """Returns the number of a method's finished calls, by status code."""
    return {code: n for (each, code), n in found.finished.items() if each == path and n}


def test_call_stats_count_status_codes() -> None:
    with serving() as running, RawClient(running.port) as client:
        for _ in range(3):
            client.call("/test.Test/Echo", b"x")
        client.call("/test.Test/Fail", b"no")
        client.call("/test.Test/Broken", b"")
        client.call("/test.Test/Nothing", b"")
        found = counts(running)
        assert found.started[ECHO] == 3
        assert finished_by_code(found, ECHO) == {Code.OK: 3}
        assert finished_by_code(found, FAIL) == {Code.ABORTED: 1}
        assert finished_by_code(found, b"/test.Test/Broken") == {Code.INTERNAL: 1}
        assert b"/test.Test/Nothing" not in found.started
        assert not +found.open


def test_call_stats_count_reset_expired_and_disconnected_calls_as_failed() -> None:
    with serving() as running:
        with RawClient(running.port) as client:
            held = [client.start_call("/test.Test/Hold", b"") for _ in range(4)]
            late = client.start_call("/test.Test/Hold", b"", ("grpc-timeout", "20m"))
            wait_until(lambda: counts(running).started[HOLD] == 5)
            client.send(frames.encode_rst_stream(held[0], ErrorCode.CANCEL))
            client.read_response(late)
            client.sync()
            found = counts(running)
            assert found.open[HOLD] == 3
            assert finished_by_code(found, HOLD) == {Code.CANCELLED: 1, Code.DEADLINE_EXCEEDED: 1}
        wait_until(lambda: not counts(running).open[HOLD])
        assert finished_by_code(counts(running), HOLD) == {
            Code.CANCELLED: 4,
            Code.DEADLINE_EXCEEDED: 1,
        }


def test_call_stats_count_messages_of_open_and_finished_streams() -> None:
    with serving() as running, RawClient(running.port) as client:
        stream = client.open("/test.Test/Bidi")
        client.data(stream, prefixed(b"1") + prefixed(b"2"), end=False)
        client.data(stream, prefixed(b"3"), end=False)
        wait_until(lambda: counts(running).sent[BIDI] == 3)
        found = counts(running)
        assert (found.started[BIDI], found.open[BIDI], found.received[BIDI]) == (1, 1, 3)
        client.data(stream, b"")
        client.read_response(stream)
        found = counts(running)
        assert (found.open[BIDI], found.received[BIDI], found.sent[BIDI]) == (0, 3, 3)
        assert finished_by_code(found, BIDI) == {Code.OK: 1}


def test_byte_counters_count_data_and_survive_disconnect() -> None:
    with serving() as running:
        with RawClient(running.port) as client:
            for _ in range(20):
                client.call("/test.Test/Echo", b"x" * 3000)
            server = running.server
            received, sent = running.run(lambda: (server.bytes_received, server.bytes_sent))
            assert received == sent == 20 * 3005
        wait_until(lambda: not server.connections)
        assert running.run(lambda: (server.bytes_received, server.bytes_sent)) == (received, sent)


def test_latency_is_recorded_when_call_completes() -> None:
    with serving() as running, RawClient(running.port) as client:
        latency = running.server.dispatcher.latency = LatencyRecorder()
        held = client.start_call("/test.Test/Hold", b"")
        wait_until(
            lambda: bool(running.service.held)
        )  # so its interval contains that of the next call
        client.call("/test.Test/Echo", b"x")
        client.call("/test.Test/Fail", b"x")
        assert sum(latency.histograms[ECHO].counts) == sum(latency.histograms[FAIL].counts) == 1
        assert sum(latency.histograms[HOLD].counts) == 0
        [(connection, stream, _, _)] = running.service.held
        running.run(lambda: connection.reply(stream, b""))
        client.read_response(held)
        assert sum(latency.histograms[HOLD].counts) == 1
        assert latency.histograms[HOLD].total > latency.histograms[ECHO].total > 0


def test_requeued_call_is_counted_once() -> None:
    with serving() as running, RawClient(running.port) as client:
        dispatcher = running.server.dispatcher
        latency = dispatcher.latency = LatencyRecorder()
        parked: list[UnaryCall] = []

        def park(_: str, calls: list[UnaryCall]) -> list[UnaryCall]:
            parked.extend(calls)
            return []

        dispatcher.set_gate(park)
        stream = client.start_call("/test.Test/Echo", b"x")
        wait_until(lambda: len(parked) == 1)
        assert counts(running).open[ECHO] == counts(running).started[ECHO] == 1

        def resume() -> None:
            dispatcher.set_gate(None)
            dispatcher.requeue("/test.Test/Echo", parked[0])

        running.run(resume)
        client.read_response(stream)
        assert finished_by_code(counts(running), ECHO) == {Code.OK: 1}
        assert counts(running).started[ECHO] == 1
        assert sum(latency.histograms[ECHO].counts) == 1


def test_refusals_are_logged_once_per_limit_and_second(caplog: pytest.LogCaptureFixture) -> None:
    refusals = Refusals(logging.getLogger("wire"), iter([5, 5.9, 5.9, 6]).__next__)
    for limit in (Limit.MEMORY, Limit.MEMORY, Limit.SLOW_CLIENT, Limit.MEMORY):
        refusals.record(limit, "a:1", "why")
    logged = ["{limit} {peer} {reason} {total}".format_map(vars(each)) for each in caplog.records]
    assert logged == ["memory a:1 why 1", "slow-client a:1 why 1", "memory a:1 why 3"]
