"""RFC 9113 conformance, frame by frame over a socket: calls, stream states and error codes."""

import gzip
from collections.abc import Callable

import pytest

from rusd.wire.http2 import frames
from rusd.wire.http2.frames import ErrorCode
from rusd.wire.server import ServerLimits
from tests.support.wire.harness import RawClient, RunningServer, prefixed, serving
from tests.support.wire.http2.in_memory import InMemoryConnection, parse_responses

FRAME = frames.encode_frame


def test_padding_and_priority_are_ignored(client: RawClient) -> None:
    stream_id = client.new_stream_id()
    block = client.header_block()
    client.send(FRAME(2, 0, stream_id, bytes(5)))
    client.send(FRAME(1, 4 | 8 | 32, stream_id, b"\3" + bytes(5) + block + bytes(3)))
    client.send(FRAME(0, 1 | 8, stream_id, b"\7" + prefixed(b"padded") + bytes(7)))
    assert client.read_response(stream_id).messages == [b"padded"]


def test_unknown_frames_and_settings_are_ignored(client: RawClient) -> None:
    client.send(FRAME(0xBB, 0xFF, 77, b"junk"), FRAME(4, 0, 0, b"\x7f\x7f\0\0\0\1"))
    client.assert_echo_works()


def test_reserved_stream_id_bit_is_ignored(client: RawClient) -> None:
    stream_id = client.new_stream_id()
    client.send(FRAME(1, 4, stream_id | 1 << 31, client.header_block()))
    client.send(FRAME(0, 1, stream_id | 1 << 31, prefixed(b"bit")))
    assert client.read_response(stream_id).messages == [b"bit"]


def test_reply_after_disconnect_is_ignored(shared_server: RunningServer) -> None:
    service = shared_server.service
    with RawClient(shared_server.port) as client:
        client.data(client.open("/test.Test/Hold"), prefixed(b""))
        service.expect(("held", "1"))
    call = service.held.pop()
    while shared_server.server._connections:
        shared_server.run(lambda: None)
    shared_server.run(lambda: call[0].reply(call[1], b"too late"))


# --- send windows -------------------------------------------------------------------------------


def test_streams_share_connection_window_fairly(shared_server: RunningServer) -> None:
    with RawClient(shared_server.port, initial_window_size=1 << 20) as client:
        ids = [client.open("/test.Test/Large") for _ in range(4)]
        for stream_id in ids:
            client.data(stream_id, prefixed(b"400000"))
        got = dict.fromkeys(ids, 0)

        def read(size: int) -> None:
            while size:
                frame = client.read_until(lambda f: f.kind == 0)
                got[frame.stream_id] += len(frame.payload)
                size -= len(frame.payload)

        read(65535)
        client.sync()
        got = dict.fromkeys(ids, 0)
        client.send(frames.encode_window_update(0, 8 * 16384))
        read(8 * 16384)
        assert max(got.values()) - min(got.values()) <= 16384


def test_new_initial_window_adjusts_open_streams(shared_server: RunningServer) -> None:
    with RawClient(shared_server.port, initial_window_size=10) as client:
        stream_id = client.open("/test.Test/Large")
        client.data(stream_id, prefixed(b"100"))
        client.read_until(lambda f: f.kind == 0)
        # All 10 bytes are used, so an initial window of 4 leaves -6, and one of 30 leaves 20.
        client.send(frames.encode_settings({frames.Setting.INITIAL_WINDOW_SIZE: 4}))
        client.read_until(lambda f: f.kind == 4 and f.flags == 1)
        client.send(frames.encode_settings({frames.Setting.INITIAL_WINDOW_SIZE: 30}))
        # The acknowledgement comes first: until then the old window holds.
        assert client.read_until(lambda f: f.kind in (0, 4)).kind == frames.SETTINGS
        assert len(client.read_until(lambda f: f.kind == 0).payload) == 20


# --- receive windows ----------------------------------------------------------------------------


def test_stream_window_overrun_is_stream_error(client: RawClient) -> None:
    stream_id = client.open()
    body = prefixed(bytes(200_000))
    # The first frame gives the message length, and the window opens for exactly that much.
    for _ in range(13):
        client.data(stream_id, body[:16384], end=False)
    assert client.reset_code(stream_id) == ErrorCode.FLOW_CONTROL_ERROR
    client.assert_echo_works()


# --- stream errors ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("more", "changes"),
    [
        pytest.param([("Upper", "x")], {}, id="upper-case name"),
        pytest.param([("connection", "close")], {}, id="connection-specific field"),
        pytest.param([("transfer-encoding", "chunked")], {}, id="transfer-encoding"),
        pytest.param([("te", "gzip")], {}, id="te other than trailers"),
        pytest.param([(":path", "/again")], {}, id="pseudo-header after regular field"),
        pytest.param([("x", "a\r\nb")], {}, id="line break in a value"),
        pytest.param([("x", " a")], {}, id="space before a value"),
        pytest.param([("x y", "a")], {}, id="space in a name"),
        pytest.param([], {"method": ""}, id="no method"),
        pytest.param([], {"scheme": ""}, id="no scheme"),
        pytest.param([], {"path": ""}, id="no path"),
        pytest.param([], {"status": "200"}, id="response pseudo-header"),
        pytest.param([], {"unknown": "1"}, id="unknown pseudo-header"),
        pytest.param([("content-length", "x")], {}, id="content-length no number"),
        pytest.param([("content-length", "6"), ("content-length", "7")], {}, id="two lengths"),
    ],
)
def test_malformed_headers_are_a_stream_error(
    client: RawClient, more: list[tuple[str, str]], changes: dict[str, str]
) -> None:
    stream_id = client.new_stream_id()
    client.send(FRAME(1, 4, stream_id, client.header_block("/test.Test/Echo", *more, **changes)))
    assert client.reset_code(stream_id) == ErrorCode.PROTOCOL_ERROR
    client.data(stream_id, prefixed(b"on its way"))  # is ignored
    client.assert_echo_works()


@pytest.mark.parametrize("length", [5, 7, 100])
def test_content_length_mismatch_is_stream_error(client: RawClient, length: int) -> None:
    stream_id = client.open("/test.Test/Echo", ("content-length", str(length)))
    client.data(stream_id, prefixed(b"a"))
    assert client.reset_code(stream_id) == ErrorCode.PROTOCOL_ERROR
    client.assert_echo_works()


REQUEST = prefixed(b"")
STREAM_ERRORS: dict[str, tuple[Callable[[RawClient, int], bytes], str]] = {
    "DATA after the request": (lambda _, i: FRAME(0, 1, i, REQUEST) * 2, "STREAM_CLOSED"),
    "HEADERS after the request": (
        lambda client, i: FRAME(0, 1, i, REQUEST) + FRAME(1, 5, i, client.header_block()),
        "STREAM_CLOSED",
    ),
    "trailers that do not end the stream": (
        lambda client, i: FRAME(1, 4, i, client.encoder.encode([("a", "b")])),
        "PROTOCOL_ERROR",
    ),
    "pseudo-headers in trailers": (
        lambda client, i: FRAME(1, 5, i, client.encoder.encode([(":path", "/")])),
        "PROTOCOL_ERROR",
    ),
    "WINDOW_UPDATE of 0": (lambda _, i: frames.encode_window_update(i, 0), "PROTOCOL_ERROR"),
    "WINDOW_UPDATE over the maximum": (
        lambda _, i: frames.encode_window_update(i, 2**31 - 1),
        "FLOW_CONTROL_ERROR",
    ),
    "PRIORITY of a wrong size": (lambda _, i: FRAME(2, 0, i, b"1234"), "FRAME_SIZE_ERROR"),
}


@pytest.mark.parametrize("case", STREAM_ERRORS)
def test_invalid_frame_resets_stream(client: RawClient, case: str) -> None:
    wrong, code = STREAM_ERRORS[case]
    stream_id = client.open("/test.Test/Hold")
    client.send(wrong(client, stream_id))
    assert client.reset_code(stream_id).name == code
    client.assert_echo_works()


async def test_connection_window_overrun_is_connection_error() -> None:
    memory = InMemoryConnection(ServerLimits(receive_window=65535))
    data = prefixed(bytes(60000))[:16384]
    chunks = [memory.headers(i, "Echo") for i in (1, 3, 5)]
    chunks += [FRAME(0, 0, i, data) for i in (1, 3, 5) * 2]
    goaway = parse_responses(await memory.feed(b"".join(chunks)))[0][0]
    assert int.from_bytes(goaway[4:8], "big") == ErrorCode.FLOW_CONTROL_ERROR


def test_streams_over_limit_get_refused_stream() -> None:
    with serving(ServerLimits(max_open_streams=3)) as small, RawClient(small.port) as client:
        ids = [client.open("/test.Test/Hold") for _ in range(4)]
        assert client.reset_code(ids[3]) == ErrorCode.REFUSED_STREAM
        client.send(frames.encode_rst_stream(ids[0], ErrorCode.CANCEL))
        client.assert_echo_works()


# --- connection errors --------------------------------------------------------------------------

CONNECTION_ERRORS = {
    "DATA on stream 0": (FRAME(0, 0, 0, b"x"), "PROTOCOL_ERROR"),
    "DATA on an idle stream": (FRAME(0, 0, 5, b"x"), "PROTOCOL_ERROR"),
    "DATA padded beyond its size": (FRAME(0, 8, 1, b"\5abc"), "PROTOCOL_ERROR"),
    "DATA padded by its size": (FRAME(0, 8, 1, b"\4\0\0\0"), "PROTOCOL_ERROR"),
    "DATA padded without a pad length": (FRAME(0, 8, 1, b""), "FRAME_SIZE_ERROR"),
    "HEADERS on stream 0": (FRAME(1, 4, 0, b"\x82"), "PROTOCOL_ERROR"),
    "HEADERS on an even stream": (FRAME(1, 4, 2, b"\x82"), "PROTOCOL_ERROR"),
    "HEADERS padded beyond its size": (FRAME(1, 12, 3, b"\x09\x82"), "PROTOCOL_ERROR"),
    "HEADERS too short for a priority": (FRAME(1, 36, 3, b"\0\0\0\0"), "FRAME_SIZE_ERROR"),
    "HEADERS inside a header block": (
        FRAME(1, 0, 3, b"\x82") + FRAME(1, 4, 5, b"\x82"),
        "PROTOCOL_ERROR",
    ),
    "a PING inside a header block": (
        FRAME(1, 0, 3, b"\x82") + FRAME(6, 0, 0, bytes(8)),
        "PROTOCOL_ERROR",
    ),
    "CONTINUATION of another stream": (
        FRAME(1, 0, 3, b"\x82") + FRAME(9, 4, 5, b"\x82"),
        "PROTOCOL_ERROR",
    ),
    "CONTINUATION alone": (FRAME(9, 4, 3, b"\x82"), "PROTOCOL_ERROR"),
    "an index outside of the table": (FRAME(1, 4, 3, b"\xff\x20"), "COMPRESSION_ERROR"),
    "a cut header block": (FRAME(1, 4, 3, b"\x40\x0aab"), "COMPRESSION_ERROR"),
    "bad Huffman code": (FRAME(1, 4, 3, b"\x00\x81\xff\x81\xff"), "COMPRESSION_ERROR"),
    "a table size update over the maximum": (FRAME(1, 4, 3, b"\x3f\xe2\x1f"), "COMPRESSION_ERROR"),
    "a table size update inside a block": (FRAME(1, 4, 3, b"\x82\x20"), "COMPRESSION_ERROR"),
    "bad trailers": (FRAME(1, 5, 1, b"\xff\x20"), "COMPRESSION_ERROR"),
    "PRIORITY on stream 0": (FRAME(2, 0, 0, bytes(5)), "PROTOCOL_ERROR"),
    "RST_STREAM on stream 0": (FRAME(3, 0, 0, bytes(4)), "PROTOCOL_ERROR"),
    "RST_STREAM on an idle stream": (FRAME(3, 0, 9, bytes(4)), "PROTOCOL_ERROR"),
    "RST_STREAM of a wrong size": (FRAME(3, 0, 1, bytes(3)), "FRAME_SIZE_ERROR"),
    "SETTINGS on a stream": (FRAME(4, 0, 1, b""), "PROTOCOL_ERROR"),
    "SETTINGS of a wrong size": (FRAME(4, 0, 0, bytes(5)), "FRAME_SIZE_ERROR"),
    "SETTINGS ACK with a payload": (FRAME(4, 1, 0, bytes(6)), "FRAME_SIZE_ERROR"),
    "a bad ENABLE_PUSH": (FRAME(4, 0, 0, b"\0\2\0\0\0\2"), "PROTOCOL_ERROR"),
    "a bad INITIAL_WINDOW_SIZE": (FRAME(4, 0, 0, b"\0\4\x80\0\0\0"), "FLOW_CONTROL_ERROR"),
    "a MAX_FRAME_SIZE too small": (FRAME(4, 0, 0, b"\0\5\0\0\x3f\xff"), "PROTOCOL_ERROR"),
    "a MAX_FRAME_SIZE too large": (FRAME(4, 0, 0, b"\0\5\1\0\0\0"), "PROTOCOL_ERROR"),
    "PUSH_PROMISE": (FRAME(5, 4, 1, bytes(4)), "PROTOCOL_ERROR"),
    "PING on a stream": (FRAME(6, 0, 1, bytes(8)), "PROTOCOL_ERROR"),
    "PING of a wrong size": (FRAME(6, 0, 0, bytes(7)), "FRAME_SIZE_ERROR"),
    "GOAWAY on a stream": (FRAME(7, 0, 1, bytes(8)), "PROTOCOL_ERROR"),
    "GOAWAY of a wrong size": (FRAME(7, 0, 0, bytes(7)), "FRAME_SIZE_ERROR"),
    "WINDOW_UPDATE of 0": (frames.encode_window_update(0, 0), "PROTOCOL_ERROR"),
    "WINDOW_UPDATE over the maximum": (
        frames.encode_window_update(0, 2**31 - 1),
        "FLOW_CONTROL_ERROR",
    ),
    "WINDOW_UPDATE on an idle stream": (frames.encode_window_update(7, 1), "PROTOCOL_ERROR"),
    "WINDOW_UPDATE of a wrong size": (FRAME(8, 0, 0, bytes(3)), "FRAME_SIZE_ERROR"),
    "a frame larger than allowed": (FRAME(0, 0, 1, bytes(16385)), "FRAME_SIZE_ERROR"),
    "an unknown frame larger than allowed": (FRAME(99, 0, 0, bytes(16385)), "FRAME_SIZE_ERROR"),
}


@pytest.mark.parametrize("case", CONNECTION_ERRORS)
def test_invalid_frame_closes_connection(client: RawClient, case: str) -> None:
    wrong, code = CONNECTION_ERRORS[case]
    client.open()  # stream 1
    client.send(wrong)
    assert client.goaway()[0].name == code


@pytest.mark.parametrize("kind", [0, 1])
def test_frame_on_closed_stream_is_connection_error(client: RawClient, kind: int) -> None:
    client.assert_echo_works()
    client.send(FRAME(kind, 5, 1, client.header_block() if kind else prefixed(b"")))
    assert client.goaway()[0] == ErrorCode.STREAM_CLOSED


def test_initial_window_overflow_is_connection_error(
    client: RawClient,
) -> None:
    stream_id = client.open()
    client.send(frames.encode_window_update(stream_id, 2**31 - 1 - 65535))
    client.send(frames.encode_settings({frames.Setting.INITIAL_WINDOW_SIZE: 65536}))
    assert client.goaway()[0] == ErrorCode.FLOW_CONTROL_ERROR


def test_first_frame_must_be_settings(shared_server: RunningServer) -> None:
    with RawClient(shared_server.port, greet=False) as client:
        client.send(frames.PREFACE, FRAME(6, 0, 0, bytes(8)))
        assert client.goaway()[0] == ErrorCode.PROTOCOL_ERROR


# --- gRPC over it -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("/test.Test/None", "unknown method None for service test.Test"),
        ("/no.Such/Echo", "unknown service no.Such"),
        ("/nothing", 'malformed method name: "/nothing"'),
    ],
)
def test_unknown_method_is_unimplemented(client: RawClient, path: str, text: str) -> None:
    response = client.call(path, b"")
    assert (response.headers["grpc-status"], response.headers["grpc-message"]) == ("12", text)


def test_non_grpc_content_type_gets_415(client: RawClient) -> None:
    for kind in ("text/plain", "application/grpcx", ""):
        response = client.call("/test.Test/Echo", b"", ("content-type", kind))
        assert response.headers[":status"] == "415"
        text = f'invalid gRPC request content-type "{kind}"'
        assert (response.headers["grpc-status"], response.headers["grpc-message"]) == ("3", text)
    for kind in ("application/grpc+proto", "application/grpc;x=y"):
        assert client.call("/test.Test/Echo", b"", ("content-type", kind)).messages == [b""]


def test_non_post_method_gets_405(client: RawClient) -> None:
    stream_id = client.new_stream_id()
    client.send(FRAME(1, 5, stream_id, client.header_block(method="GET")))
    assert client.read_response(stream_id).headers[":status"] == "405"


@pytest.mark.parametrize(
    "body",
    [None, b"", b"\0", b"\0\0\0\0\1", prefixed(b"abc")[:-1], prefixed(b"one") + prefixed(b"two")],
    ids=["no body", "empty", "1 byte", "5 bytes", "cut", "two messages"],
)
def test_unary_call_without_exactly_one_message_fails(
    client: RawClient, body: bytes | None
) -> None:
    stream_id = client.open(flags=5 if body is None else 4)
    if body is not None:
        client.data(stream_id, body)
    assert client.read_response(stream_id).headers["grpc-status"] == "13"


def test_oversized_message_is_rejected_from_its_prefix(client: RawClient) -> None:
    stream_id = client.open()
    client.data(stream_id, b"\0" + (2097153).to_bytes(4, "big"), end=False)
    response = client.read_response(stream_id)
    assert response.headers["grpc-status"] == "8"
    assert response.headers["grpc-message"] == (
        "grpc: received message larger than max (2097153 vs. 2097152)"
    )


@pytest.mark.parametrize(
    ("encoding", "body", "status"),
    [
        ("zstd", prefixed(b"x", 1), "12"),
        ("identity", prefixed(gzip.compress(b"x"), 1), "13"),
        ("gzip", prefixed(b"no gzip", 1), "13"),
        ("gzip", prefixed(gzip.compress(b"x" * 100)[:-9], 1), "13"),
        ("gzip", prefixed(gzip.compress(b"x"), 2), "13"),
        ("gzip", prefixed(gzip.compress(bytes(2097153)), 1), "8"),
    ],
    ids=["unknown", "undeclared", "not gzip", "cut", "bad flag", "zip bomb"],
)
def test_bad_compression_fails_the_call(
    client: RawClient, encoding: str, body: bytes, status: str
) -> None:
    stream_id = client.open("/test.Test/Echo", ("grpc-encoding", encoding))
    client.data(stream_id, body)
    fields = client.read_response(stream_id).headers
    assert fields["grpc-status"] == status
    assert fields.get("grpc-accept-encoding") == ("identity,gzip" if status == "12" else None)
    client.assert_echo_works()


def test_deadline_applies_to_each_incomplete_call(client: RawClient) -> None:
    never = client.open("/test.Test/Hold", ("grpc-timeout", "1H"))
    soon = client.open("/test.Test/Hold", ("grpc-timeout", "30m"))
    late = client.open("/test.Test/Hold", ("grpc-timeout", "300m"))
    for call in (soon, late):
        assert client.read_response(call).headers["grpc-status"] == "4"
        assert client.reset_code(call) == ErrorCode.NO_ERROR
    assert not [f for f in client.received if f.stream_id == never]


def test_malformed_timeout_fails_call(client: RawClient) -> None:
    response = client.call("/test.Test/Echo", b"", ("grpc-timeout", "5 parsecs"))
    assert response.headers["grpc-status"] == "13"


@pytest.mark.medium
def test_in_flight_data_for_rejected_streams_is_ignored(client: RawClient) -> None:
    """This happens when thousands of watches are reopened while the member has no leader."""
    ids = [client.new_stream_id() for _ in range(3000)]
    client.send(
        *(frames.encode_frame(1, 4, each, client.header_block("/test.Test/None")) for each in ids)
    )
    client.sync()
    client.send(*(frames.encode_frame(0, 0, each, prefixed(b"x")) for each in ids))
    client.assert_echo_works()
