"""The JSON gateway translates HTTP requests into gRPC calls, and their results into JSON."""

import asyncio
import json
import logging
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from rusd.api.http.gateway import JsonGateway, RequestBodyParser, respond_with_error
from rusd.pb.kv_pb2 import Event, KeyValue
from rusd.pb.rpc_pb2 import PutRequest, PutResponse, RangeResponse, WatchResponse
from rusd.wire.dispatcher import BatchDispatcher
from rusd.wire.grpc import Code, Status
from rusd.wire.http import HeaderFields, HttpRequest, HttpResponse, HttpStreamListener
from rusd.wire.inprocess import InProcessChannel
from rusd.wire.refusals import Limit
from rusd.wire.server import Server, ServerLimits
from rusd.wire.service import ServerStream, StreamMethod, UnaryCall, UnaryMethod
from tests.support.declared_rpcs import ROUTES
from tests.support.heap import allocated_bytes
from tests.support.inprocess_member import until
from tests.support.wire.credentials import FakeCredentials
from tests.support.wire.http2.in_memory import run_pending
from tests.support.wire.websocket import handshake

TIMEOUT_S = 20.0


class RecordingExchange:
    """An HTTP exchange that records the response."""

    remote = "10.0.0.1:4711"

    def __init__(self) -> None:
        self.headers: list[tuple[str, str]] = []
        self.listener: HttpStreamListener | None = None
        self.secure = self.congested = self.is_finished = False
        self.response: HttpResponse | None = None
        self.stream_head: tuple[int, HeaderFields] | None = None
        self.written = b""
        self.done = asyncio.Event()

    def respond(self, response: HttpResponse) -> None:
        self.response = response
        self.is_finished = True
        self.done.set()

    def begin(self, status: int, headers: HeaderFields) -> None:
        assert self.stream_head is None
        self.stream_head = (status, headers)

    def write(self, data: bytes) -> None:
        assert self.stream_head is not None
        self.written += data

    def end(self) -> None:
        assert self.stream_head is not None
        self.done.set()

    async def wait(self) -> "RecordingExchange":
        await asyncio.wait_for(self.done.wait(), TIMEOUT_S)
        return self

    @property
    def status_and_json(self) -> tuple[int, Any]:
        """The status and the parsed JSON body of a non-streamed response."""
        assert self.response is not None
        assert self.response.content_type == "application/json"
        return self.response.status, json.loads(self.response.body)

    @property
    def lines(self) -> list[Any]:
        return [json.loads(line) for line in self.written.splitlines()]


class GatewayHarness:
    """A gateway in front of stubs for a few of etcd's methods."""

    def __init__(self) -> None:
        log = logging.getLogger("test")
        methods = [
            UnaryMethod("/etcdserverpb.KV/Put", self.put),
            UnaryMethod("/etcdserverpb.KV/Range", self.leave_pending),
        ]
        self.dispatcher = BatchDispatcher(methods, log)
        streams = [
            StreamMethod("/etcdserverpb.Watch/Watch", self.open),
            StreamMethod("/v3lockpb.Lock/Lock", self.open),
        ]
        self.channel = InProcessChannel(
            self.dispatcher, {method.path.encode(): method for method in streams}
        )
        self.thread = ThreadPoolExecutor(1)
        self.gateway = JsonGateway(ROUTES, self.channel, self.thread, 1_000_000, 128)
        self.pending_calls: list[UnaryCall] = []
        self.streams: list[ServerStream] = []
        self.events: list[object] = []

    def put(self, calls: list[UnaryCall]) -> None:
        for connection, stream, head, message in calls:
            assert connection.remote == RecordingExchange.remote
            request = PutRequest.FromString(message)
            if request.key == b"fail":
                connection.fail(stream, Status(Code.UNAUTHENTICATED, "who?"))
            else:
                token = head.metadata.get(b"token", head.metadata.get(b"authorization", b"-"))
                response = PutResponse(prev_kv=KeyValue(key=token, value=request.value))
                connection.reply(stream, response.SerializeToString())

    def leave_pending(self, calls: list[UnaryCall]) -> None:
        self.pending_calls += calls

    def open(self, stream: ServerStream) -> "GatewayHarness":
        self.streams.append(stream)
        return self

    def message(self, data: bytes) -> None:
        self.events.append(data)

    def half_closed(self) -> None:
        self.events.append("half_closed")

    def closed(self) -> None:
        self.events.append("closed")

    def writable(self) -> None:
        self.events.append("writable")

    def send_request(
        self, path: str, body: str | bytes, method: str = "POST", **headers: str
    ) -> RecordingExchange:
        exchange = RecordingExchange()
        data = body.encode() if isinstance(body, str) else body
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        self.gateway.handle(HttpRequest(method, path, "", named, data), exchange)
        return exchange


async def test_gateway_enforces_and_validates_grpc_timeout() -> None:
    services = GatewayHarness()
    bad = await services.send_request("/v3/kv/range", "{}", grpc_timeout="1x").wait()
    assert bad.status_and_json == (
        400,
        {"error": "invalid grpc-timeout: 1x", "code": 3, "message": "invalid grpc-timeout: 1x"},
    )
    for path in ("/v3/kv/range", "/v3/lock/lock"):
        exchange = await services.send_request(path, "{}", grpc_timeout="20m").wait()
        assert exchange.status_and_json == (
            504,
            {
                "error": "context deadline exceeded",
                "code": 4,
                "message": "context deadline exceeded",
            },
        )
    assert services.events[-1] == "closed"
    ((connection, stream, _, _),) = services.pending_calls
    connection.reply(stream, b"")  # too late: the call has already timed out


async def test_gateway_converts_large_json_on_a_thread() -> None:
    services = GatewayHarness()
    body = json.dumps({"value": "A" * 400_000})
    exchange = services.send_request("/v3/kv/put", body)
    assert exchange.response is None
    assert len((await exchange.wait()).lines[0]["prev_kv"]["value"]) == 400_000


async def test_client_disconnect_cancels_gateway_call() -> None:
    services = GatewayHarness()
    exchange = services.send_request("/v3/kv/range", "{}")
    await asyncio.sleep(0)
    (held,) = services.pending_calls
    assert exchange.listener is not None
    exchange.listener.closed()
    held[0].reply(held[1], RangeResponse(count=1).SerializeToString())
    assert exchange.response is None
    waiting = services.send_request("/v3/lock/lock", "{}")
    assert waiting.listener is not None
    waiting.listener.closed()
    assert services.events == [b"", "half_closed", "closed"]


async def test_disconnect_during_parsing_makes_no_call() -> None:
    services = GatewayHarness()
    body = '{"create_request":{"key":"' + "A" * 400_000 + '"}}'
    gone = services.send_request("/v3/watch", body)
    assert not services.streams
    gone.is_finished = True
    other = services.send_request("/v3/watch", body)
    async with asyncio.timeout(TIMEOUT_S):
        while not services.streams:
            await asyncio.sleep(0.001)
    assert other.listener is not None
    assert len(services.streams) == 1


async def test_stream_failing_before_first_message_sets_http_status() -> None:
    services = GatewayHarness()
    exchange = services.send_request("/v3/watch", "")
    services.streams[0].finish(Status(Code.UNAVAILABLE, "no"))
    await exchange.wait()
    assert exchange.stream_head is not None
    assert exchange.stream_head[0] == 503
    assert exchange.lines == [{"error": {"code": 14, "message": "no"}}]
    assert exchange.written.endswith(b"\n")


async def test_streamed_messages_of_mixed_size_stay_in_order() -> None:
    services = GatewayHarness()
    exchange = services.send_request("/v3/watch", "{}")
    (stream,) = services.streams
    sizes = [0, 100_000, 3, 50_000, 0, 40_000]
    for number, size in enumerate(sizes):
        stream.send(
            WatchResponse(watch_id=number + 1, cancel_reason="x" * size).SerializeToString()
        )
    stream.finish()
    await exchange.wait()
    seen = [line["result"] for line in exchange.lines]
    assert [int(each["watch_id"]) for each in seen] == [1, 2, 3, 4, 5, 6]
    assert [len(each.get("cancel_reason", "")) for each in seen] == sizes


async def test_gateway_stream_pauses_its_service_during_a_conversion() -> None:
    services = GatewayHarness()
    services.send_request("/v3/watch", "{}")
    (stream,) = services.streams
    stream.send(WatchResponse(cancel_reason="x" * 400_000).SerializeToString())
    assert stream.congested
    await until(lambda: not stream.congested, "the message is converted")
    assert "writable" in services.events


async def test_large_responses_are_converted_in_order_and_let_other_work_run(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """One that raises an exception fails alone."""
    monkeypatch.setattr("rusd.runtime.steps.STEP_DURATION_S", -1.0)
    failures: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: failures.append(context))
    services = GatewayHarness()
    exchanges = [services.send_request("/v3/watch", "{}") for _ in range(4)]
    await until(lambda: len(services.streams) == len(exchanges), "the calls start")
    valid = WatchResponse(cancel_reason="x" * 100_000).SerializeToString()
    for stream, message in zip(services.streams, (valid, valid[:-1], valid, valid), strict=True):
        stream.send(message)
    seen = set()
    async with asyncio.timeout(TIMEOUT_S):
        while not exchanges[-1].written:
            await asyncio.sleep(0)
            seen.add(tuple(len(each.lines) for each in exchanges))
    assert seen - {(0, 0, 0, 0)} == {(1, 0, 0, 0), (1, 0, 1, 0), (1, 0, 1, 1)}
    assert len(failures) == 1


@pytest.mark.medium
@pytest.mark.parametrize("list_bytes", [100_000, 500_000])
async def test_short_conversion_does_not_wait_for_other_clients_long_ones(
    monkeypatch: pytest.MonkeyPatch, list_bytes: int
) -> None:
    monkeypatch.setattr("rusd.runtime.steps.STEP_DURATION_S", -1.0)  # each part is a step
    harness = GatewayHarness()
    watches = [harness.send_request("/v3/watch", "{}") for _ in range(3)]
    listing = harness.send_request("/v3/kv/range", "{}")
    listing.remote = "10.0.0.2:4711"
    await until(lambda: len(harness.streams) == 3 and harness.pending_calls, "the calls start")
    events = WatchResponse(events=[Event(kv=KeyValue(key=bytes(20)))] * 100_000)
    for stream in harness.streams:
        stream.send(events.SerializeToString())
    await run_pending()
    ((connection, tag, _, _),) = harness.pending_calls
    kvs = [KeyValue(value=bytes(10_000))] * (list_bytes // 10_000)
    connection.reply(tag, RangeResponse(kvs=kvs).SerializeToString())
    await listing.wait()
    assert not any(each.written for each in watches)
    for each in watches:
        assert each.listener is not None
        each.listener.closed()


async def test_stream_message_counts_with_its_json_until_it_is_written() -> None:
    harness = GatewayHarness()
    memory = harness.dispatcher.memory
    exchange = harness.send_request("/v3/watch", "{}")
    (stream,) = harness.streams
    assert stream.head.is_json
    message = WatchResponse(events=[Event(kv=KeyValue(value=bytes(400_000)))]).SerializeToString()
    stream.send(message)
    reserved_bytes = memory.reserved_bytes
    await until(lambda: exchange.written, "the message is converted")
    assert reserved_bytes >= len(message) + len(exchange.written)
    assert memory.reserved_bytes == 0


async def test_gateway_stream_applies_backpressure_to_service() -> None:
    services = GatewayHarness()
    exchange = services.send_request("/v3/watch", "{}")
    (stream,) = services.streams
    assert not stream.congested
    large = WatchResponse(cancel_reason="x" * 400_000).SerializeToString()
    for _ in range(4):
        stream.send(large)
    assert stream.congested
    async with asyncio.timeout(TIMEOUT_S):
        while "writable" not in services.events:
            await asyncio.sleep(0.001)
    assert not stream.congested
    exchange.congested = True
    assert stream.congested
    exchange.congested = False
    before = services.events.count("writable")
    assert exchange.listener is not None
    exchange.listener.writable()
    await until(lambda: services.events.count("writable") > before, "the service may send")
    assert services.events.count("writable") == before + 1


async def test_stream_disconnect_is_reported_once() -> None:
    services = GatewayHarness()
    exchange = services.send_request("/v3/watch", "{}")
    (stream,) = services.streams
    for _ in range(3):
        stream.send(WatchResponse(cancel_reason="x" * 400_000).SerializeToString())
    assert exchange.listener is not None
    exchange.listener.closed()
    stream.send(b"")
    stream.finish()
    assert services.events.count("closed") == 1
    assert services.dispatcher.memory.reserved_bytes == 0
    await run_pending()
    assert not exchange.written, "the conversion is cancelled"


async def test_gateway_calls_pass_through_interceptor() -> None:
    services = GatewayHarness()
    seen = []

    def gate(path: str, calls: list[UnaryCall]) -> list[UnaryCall]:
        for connection, stream, _, _ in calls:
            seen.append(path)
            assert connection.common_name is None
            connection.fail(stream, Status(Code.PERMISSION_DENIED, "closed"))
        return []

    services.dispatcher.set_gate(gate)
    exchange = await services.send_request("/v3/kv/put", "{}").wait()
    assert exchange.status_and_json == (403, {"error": "closed", "code": 7, "message": "closed"})
    assert seen == ["/etcdserverpb.KV/Put"]


def long_watch_body() -> bytes:
    """Returns 2.3 MB of requests, which take four times as much as text."""
    return ('{"progress_request":{}}' * 100_000 + "\N{GRINNING FACE}").encode()


async def test_gateway_holds_one_copy_of_a_body_until_its_call_ends() -> None:
    harness = GatewayHarness()
    before = allocated_bytes()
    exchange = harness.send_request("/v3/watch", long_watch_body())
    exchange.congested = True
    await until(lambda: harness.streams, "the call starts")
    assert allocated_bytes() - before < 3_000_000
    harness.streams[0].finish()
    assert allocated_bytes() - before < 1_000_000


async def test_gateway_drops_an_unparsed_body_when_its_client_disconnects() -> None:
    harness = GatewayHarness()
    is_released = threading.Event()
    harness.thread.submit(is_released.wait, TIMEOUT_S)
    before = allocated_bytes()
    exchange = harness.send_request("/v3/watch", long_watch_body())
    exchange.is_finished = True
    if exchange.listener is not None:
        exchange.listener.closed()
    held_bytes = allocated_bytes() - before
    is_released.set()
    await asyncio.to_thread(harness.thread.shutdown)
    assert held_bytes < 1_000_000


async def test_gateway_drops_the_headers_of_an_unparsed_request_when_its_client_leaves() -> None:
    harness = GatewayHarness()
    is_released = threading.Event()
    harness.thread.submit(is_released.wait, TIMEOUT_S)
    exchange = RecordingExchange()
    size = 1_000_000
    before = allocated_bytes()
    request = HttpRequest("POST", "/v3/kv/put", "", {"grpc-metadata-x": "x" * size}, b" " * size)
    harness.gateway.handle(request, exchange)
    del request
    exchange.is_finished = True
    assert exchange.listener is not None
    exchange.listener.closed()
    held_bytes = allocated_bytes() - before
    is_released.set()
    await asyncio.to_thread(harness.thread.shutdown)
    assert held_bytes < size // 2


@pytest.mark.parametrize("client", ["reads", "leaves while idle", "leaves during a conversion"])
async def test_large_response_is_reserved_and_paced_by_its_client(client: str) -> None:
    harness = GatewayHarness()
    memory = harness.dispatcher.memory
    exchange = harness.send_request("/v3/kv/range", "{}")
    exchange.congested = True
    await asyncio.sleep(0)
    ((connection, tag, _, _),) = harness.pending_calls
    response = RangeResponse(kvs=[KeyValue(value=bytes(300_000))] * 4).SerializeToString()
    connection.reply(tag, response)
    await asyncio.wrap_future(harness.thread.submit(int))
    headers = (
        ("Content-Type", "application/json"),
        ("Grpc-Metadata-Content-Type", "application/grpc"),
    )
    assert (exchange.stream_head, exchange.written) == ((200, headers), b"")
    assert [each.size_bytes for each in memory.client_paced] == [len(response)]

    assert exchange.listener is not None
    if client != "leaves while idle":
        exchange.congested = False
        exchange.listener.writable()
        exchange.listener.writable()
    if client != "reads":
        exchange.is_finished = True
        exchange.listener.closed()
    if client != "leaves while idle":
        assert memory.reserved_bytes == len(response)
        await exchange.wait()
    assert memory.reserved_bytes == 0
    expected = {"kvs": [{"value": "A" * 400_000}] * 4}
    assert exchange.lines == ([expected] if client == "reads" else [])


@pytest.mark.parametrize("step_s", [-1.0, 1000.0])
async def test_streamed_requests_wait_while_their_client_does_not_read(
    monkeypatch: pytest.MonkeyPatch, step_s: float
) -> None:
    """They are parsed one at a time, or all at once. Invalid JSON only ends the requests."""
    monkeypatch.setattr("rusd.runtime.steps.STEP_DURATION_S", step_s)
    harness = GatewayHarness()
    exchange = RecordingExchange()
    exchange.congested = True
    harness.gateway.handle(HttpRequest("POST", "/v3/watch", body=b"{}{}{}bad{}"), exchange)
    await asyncio.sleep(0)
    assert not harness.events
    exchange.congested = False
    assert exchange.listener is not None
    exchange.listener.writable()
    await until(lambda: "half_closed" in harness.events, "all are delivered")
    assert harness.events[:3] == [b"", b"", b""], "they precede more responses"
    await until(lambda: "writable" in harness.events, "the service may send again")
    exchange.listener.writable()
    assert [each for each in harness.events if each != "writable"] == [b"", b"", b"", "half_closed"]
    harness.streams[0].finish(Status(Code.OK))
    assert (exchange.stream_head, exchange.written) == ((200, ()), b"")


async def test_gateway_counts_only_too_many_values_as_a_refusal() -> None:
    harness = GatewayHarness()
    for body, count in ("{", 0), ('{"a":[' + '"",' * 70_000, 1):
        assert (await harness.send_request("/v3/kv/put", body).wait()).status_and_json[0] == 400
        assert harness.dispatcher.stats.refusals.counts[Limit.REQUEST_COMPLEXITY] == count


async def test_gateway_forwards_only_metadata_and_authorization_headers() -> None:
    harness = GatewayHarness()
    harness.send_request("/v3/watch", "", token="a", grpc_metadata_x="b", authorization="c")
    assert harness.streams[0].head.metadata == {b"x": b"b", b"authorization": b"c"}


def test_body_parser_yields_and_stops_at_an_oversized_message(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("rusd.runtime.steps.STEP_DURATION_S", -1.0)
    parser = RequestBodyParser(ROUTES["/v3/lease/keepalive"], 2, 128, is_websocket=True)
    parser.feed(b'{"ID":1}{"ID":')
    for progress in (False, 0), (True, len('{"ID":\n')):
        parser.parse_more()
        assert (parser.is_exhausted, parser.partial_bytes) == progress
    parser.feed(b'128}{"ID":2}')
    while not parser.is_exhausted:
        parser.parse_more()
    assert list(parser.messages) == [b"\x08\x01"]
    text = "grpc: received message larger than max (3 vs. 2)"
    assert parser.error == Status(Code.RESOURCE_EXHAUSTED, text)


def test_gateway_errors_have_the_http_statuses_of_google_rpc_code() -> None:
    statuses = 499, 500, 400, 504, 404, 409, 403, 429, 400, 409, 400, 501, 500, 503, 500, 401
    for code, status in enumerate(statuses, 1):
        respond_with_error(exchange := RecordingExchange(), Status(Code(code), ""))
        assert exchange.status_and_json == (status, {"error": "", "code": code})
        assert exchange.headers == ([("Www-Authenticate", "")] if status == 401 else [])


def test_closed_body_parser_holds_no_input(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rusd.runtime.steps.STEP_DURATION_S", 1000.0)
    parser = RequestBodyParser(ROUTES["/v3/watch"], 100, 128, is_websocket=True)
    parser.feed(b"{}{")
    parser.parse_more()
    line = bytes(100)
    references = sys.getrefcount(line)
    parser.feed(line)
    parser.closed()
    assert (len(parser.messages), parser.partial_bytes) == (0, 0)
    assert sys.getrefcount(line) == references


async def test_websocket_is_admitted_by_its_token_before_the_first_message() -> None:
    harness = GatewayHarness()
    FakeCredentials(harness.dispatcher).valid_tokens = {b"Bearer t"}
    channel = InProcessChannel(harness.dispatcher, {})
    server = Server((), harness.gateway.handle, ServerLimits(), logging.getLogger("test"), channel)
    await server.listen("127.0.0.1", 0)
    _, writer = await asyncio.open_connection(*server.addresses[0])
    try:
        writer.write(handshake("/v3/kv/put", {"Cookie": "token=t"}))
        await until(lambda: harness.dispatcher.memory.connections, "the connection is admitted")
    finally:
        writer.close()
        await server.close()


async def test_websocket_upgrade_needs_http1() -> None:
    headers = {"upgrade": "websocket", "connection": "upgrade"}
    exchange = GatewayHarness().send_request("/v3/watch", "", "GET", **headers)
    assert exchange.status_and_json[0] == 501
