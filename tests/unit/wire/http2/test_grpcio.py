"""Interoperability with the grpcio client: large messages, compression and many
concurrent calls.
"""

from collections.abc import Iterator

import grpc
import pytest

from tests.support.wire.harness import TIMEOUT_S, RunningServer


@pytest.fixture
def channel(shared_server: RunningServer) -> Iterator[grpc.Channel]:
    options = [("grpc.max_receive_message_length", -1), ("grpc.use_local_subchannel_pool", 1)]
    with grpc.insecure_channel(f"127.0.0.1:{shared_server.port}", options) as opened:
        yield opened


def unary(channel: grpc.Channel, method: str) -> grpc.UnaryUnaryMultiCallable:
    return channel.unary_unary(f"/test.Test/{method}")


def stream(channel: grpc.Channel, method: str) -> grpc.StreamStreamMultiCallable:
    return channel.stream_stream(f"/test.Test/{method}")


def test_grpcio_exchanges_messages_of_any_size(channel: grpc.Channel) -> None:
    for size in (0, 16_379, 16_380, 65_535, 2_000_000):
        body = (bytes(range(256)) * (size // 256 + 1))[:size]
        assert unary(channel, "Echo")(body, timeout=TIMEOUT_S) == body
    bodies = [bytes((n,)) * 1_000_000 for n in range(10)]
    assert list(stream(channel, "Bidi")(iter(bodies), timeout=TIMEOUT_S)) == bodies


@pytest.mark.medium
def test_grpcio_calls_complete_during_large_response(channel: grpc.Channel) -> None:
    large = unary(channel, "Large").future(b"80000000", timeout=TIMEOUT_S)
    beside = 0
    while not large.done():
        assert unary(channel, "Echo")(b"beside", timeout=TIMEOUT_S) == b"beside"
        assert list(stream(channel, "Bidi")(iter([b"x"]), timeout=TIMEOUT_S)) == [b"x"]
        beside += 1
    assert len(large.result()) == 80_000_000
    assert beside


def test_grpcio_gzip_request_is_decompressed(shared_server: RunningServer) -> None:
    gzip = grpc.Compression.Gzip
    with grpc.insecure_channel(f"127.0.0.1:{shared_server.port}", compression=gzip) as channel:
        assert unary(channel, "Echo")(b"q" * 100_000, timeout=TIMEOUT_S) == b"q" * 100_000


@pytest.mark.medium
def test_grpcio_runs_thousand_concurrent_calls(
    shared_server: RunningServer, channel: grpc.Channel
) -> None:
    echo = unary(channel, "Echo")
    held = [unary(channel, "Hold").future(b"%d" % n, timeout=TIMEOUT_S) for n in range(1000)]
    while len(shared_server.service.held) < 1000:
        assert echo(b"between", timeout=TIMEOUT_S) == b"between"
    calls = shared_server.service.held
    shared_server.service.held = []

    def respond() -> None:
        for connection, stream_id, _, message in calls:
            connection.reply(stream_id, message)

    shared_server.run(respond)
    assert [call.result() for call in held] == [b"%d" % n for n in range(1000)]
