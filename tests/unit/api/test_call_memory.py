"""A call's memory is free once it has ended, however it ended, without the garbage collector.

Each declared RPC is called on a follower, through a socket. Its request and its headers carry a
marker, which the test then searches for in all objects.
"""

import asyncio
import gc
import json
import re
from collections.abc import AsyncIterator, Container, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from hashlib import sha256
from pathlib import Path
from time import monotonic
from typing import Any, Final

import pytest
from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message
from h2.connection import H2Connection
from h2.events import ResponseReceived
from hpack import NeverIndexedHeaderTuple

from rusd.api.http.gateway import JsonGateway
from rusd.api.http.routes import gateway_routes
from rusd.api.method_permissions import Access
from rusd.api.rpc import Rpc
from rusd.auth.simple_tokens import SimpleTokens, TokenRecord, new_secret, secret_digest
from rusd.mvcc.store.encoding import varint
from rusd.node.proposer import ProposalLimits
from rusd.pb.rpc_pb2 import AuthenticateResponse
from rusd.raft.message import Entry
from rusd.runtime.log.stdlib_handler import standard_logger
from rusd.statemachine.entry import RequestKind
from rusd.wire.server import Server, ServerLimits
from rusd.wire.transport import SMALL_READ_BYTES
from tests.support.gc_cycles import find_cyclic_garbage
from tests.support.inprocess_cluster import InProcessCluster, inprocess_cluster
from tests.support.inprocess_member import WAIT_TIMEOUT_S, ResponseRecorder, until
from tests.support.methods import METHODS
from tests.support.users import AuthUsers
from tests.support.wire.harness import prefixed

pytestmark = pytest.mark.medium

PADDING_BYTES: Final = 70_000
"""More than a stream's first window, so that the request needs a reservation."""
UNKNOWN_FIELD_TAG: Final = varint(1000 << 3 | 2)
FIELDS: Final[dict[str, Any]] = {
    "key": b"k",
    "name": b"n",
    "role": "n",
    "user": "n",
    "password": "p",
    "ID": 8,
    "TTL": 1000,
    "lease": 7,
    "linearizable": True,
    "milliseconds": 1,
    "leader": {"name": b"n", "key": b"n/7", "lease": 7},
    "create_request": {"key": b"k"},
    "success": [{"request_put": {"key": b"k"}}],
}
"""Values by field name, which take most requests past their validation."""


@dataclass(frozen=True, slots=True)
class Request:
    rpc: Rpc
    token: str
    padding_bytes: int
    is_malformed: bool
    stalls: bool = False
    """Whether the member takes no more of the request, because it cannot judge the token."""

    def marker(self, part: str) -> str:
        return f"<{part} of {self.rpc.path}>"

    @property
    def headers(self) -> list[tuple[str, str]]:
        credentials = [("authorization", self.token)] if self.token else []
        return [("grpc-metadata-marker", self.marker("headers")), *credentials]

    @property
    def padding(self) -> str:
        return self.marker("request").ljust(self.padding_bytes) if self.padding_bytes else ""

    @property
    def message(self) -> Message:
        names = FIELDS.keys() & set(self.rpc.descriptor.input_type.fields_by_name)
        return METHODS[self.rpc.path].request(**{name: FIELDS[name] for name in names})


class JsonCall:
    """One call to the gateway, on a connection of its own."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    async def send(self, request: Request) -> None:
        body = json.dumps({"padding": request.padding, **MessageToDict(request.message)})
        body = body[:-1] if request.is_malformed else body
        headers = [("host", "localhost"), ("content-length", len(body)), *request.headers]
        lines = [f"POST /v3/{request.rpc.route} HTTP/1.1", *(f"{k}: {v}" for k, v in headers)]
        self.writer.write("\r\n".join([*lines, "", body]).encode())

    async def wait_for_response(self) -> None:
        assert await self.reader.readline()

    def cancel(self) -> None:
        self.writer.close()


class GrpcCall(JsonCall):
    """The same over gRPC."""

    async def send(self, request: Request) -> None:
        self._h2 = h2 = H2Connection()
        self._has_response = False
        h2.initiate_connection()
        pseudo = {
            ":method": "POST",
            ":scheme": "http",
            ":authority": "x",
            ":path": request.rpc.path,
        }
        headers = [*pseudo.items(), ("content-type", "application/grpc"), *request.headers]
        h2.send_headers(1, [NeverIndexedHeaderTuple(k.encode(), v.encode()) for k, v in headers])
        message = request.message.SerializeToString()
        if padding := request.padding.encode():
            message += UNKNOWN_FIELD_TAG + varint(len(padding)) + padding
        data = prefixed(message + b"\xff" * request.is_malformed)
        while data and not self._has_response:
            if size := min(h2.local_flow_control_window(1), h2.max_outbound_frame_size):
                h2.send_data(1, data[:size], end_stream=size >= len(data))
                data = data[size:]
                self.writer.write(h2.data_to_send())
            elif request.stalls:
                return
            else:
                await self._receive()

    async def _receive(self) -> None:
        data = await self.reader.read(1 << 20)
        assert data
        events = self._h2.receive_data(data)
        self._has_response |= any(isinstance(each, ResponseReceived) for each in events)

    async def wait_for_response(self) -> None:
        while not self._has_response:
            await self._receive()

    def cancel(self) -> None:
        if self._h2.open_outbound_streams:
            self._h2.reset_stream(1)
            self.writer.write(self._h2.data_to_send())


def live_markers(part: str) -> set[str]:
    """Returns the RPCs whose marker is in any object, garbage included, except in a Raft log."""
    search = re.compile(rb"<%b of (/[\w./]*)>" % part.encode()).search
    tracked = [each for each in gc.get_objects() if type(each) is not Entry]
    found = set()
    while tracked:
        untracked = [each for each in gc.get_referents(*tracked) if not gc.is_tracked(each)]
        for each in tracked:
            if Message in type(each).__mro__:
                each = each.SerializeToString()
            elif type(each) is str:
                each = each.encode(errors="replace")
            elif type(each) is bytearray and len(each) == SMALL_READ_BYTES:
                continue  # the server's one read buffer, which still has its latest input
            if type(each) in (bytes, bytearray) and (match := search(each)):
                found.add(match[1].decode())
        tracked = list({id(each): each for each in untracked}.values())
    return found


async def assert_freed(part: str, paths: Container[str] | None = None) -> None:
    def live() -> list[str]:
        return sorted(each for each in live_markers(part) if paths is None or each in paths)

    with suppress(AssertionError):
        await until(lambda: not live(), "the calls are freed")
        return
    pytest.fail(f"still in memory: the {part} of {live()}")


class Caller:
    """Calls every RPC of member 2 with one protocol."""

    def __init__(self, cluster: InProcessCluster, server: Server, protocol: type[JsonCall]) -> None:
        self.cluster = cluster
        self.member = cluster[2]
        self.server = server
        self._protocol = protocol
        self.calls: list[JsonCall] = []
        self.tokens = {"anonymous": "", "invalid": "x.1", "future": "x.999999"}

    async def log_in(self, user: str) -> None:
        secret = new_secret(0)
        login = TokenRecord(user, secret_digest(secret), sha256(b"none").digest())
        recorder = ResponseRecorder()
        self.member.proposer.propose(RequestKind.AUTHENTICATE, login.encode(), login, recorder, 1)
        response = await recorder.wait_response()
        assert isinstance(response, bytes), response
        self.tokens[user] = secret + AuthenticateResponse.FromString(response).token

    def requests(self, *users: str, is_malformed: bool = False) -> Iterator[Request]:
        """Yields large requests, and small ones for the shortcuts and for anonymous callers."""
        rpcs = self.member.services.rpcs.values()
        for rpc in sorted(rpcs, key=lambda rpc: rpc.path.endswith("/AuthDisable")):
            for user in users if rpc.route or self._protocol is GrpcCall else ():
                for padding_bytes in PADDING_BYTES, 0:
                    yield Request(rpc, self.tokens[user], padding_bytes, is_malformed)

    async def send(self, request: Request) -> JsonCall:
        call = self._protocol(*await asyncio.open_connection(*self.server.addresses[0]))
        self.calls.append(call)
        await call.send(request)
        return call

    async def start(self, *users: str) -> None:
        """Starts all calls, and waits until their services have them."""
        started = self.server.dispatcher.stats.started
        for request in self.requests(*users):
            if request.token == self.tokens["future"] and request.padding_bytes:
                # The small request that follows shows that the member has read this one.
                await self.send(replace(request, stalls=True))
                continue
            path = request.rpc.path.encode()
            before = started[path]
            await self.send(request)
            async with asyncio.timeout(WAIT_TIMEOUT_S):
                while started[path] == before:
                    await asyncio.sleep(0)

    def end(self, *, disconnects: bool) -> None:
        for call in self.calls:
            if disconnects:
                call.writer.close()
            else:
                call.cancel()

    async def assert_nothing_is_left(self) -> None:
        await assert_freed("request")
        self.end(disconnects=True)  # a connection keeps its latest headers
        await until(lambda: not self.server._connections, "all are closed")
        await assert_freed("headers")
        await assert_freed("request")


@asynccontextmanager
async def calling(directory: Path, protocol: type[JsonCall]) -> AsyncIterator[Caller]:
    # No timeout may free a call before the test gives up.
    limits = ProposalLimits(request_timeout_s=10 * WAIT_TIMEOUT_S)
    async with inprocess_cluster(directory, limits) as cluster:
        member = cluster[2]
        services = member.services
        auth = member.applier.auth_applier
        auth.activate_tokens(
            SimpleTokens(auth.store, lambda: member.replica.applied_index, monotonic)
        )
        await member.grant(7, 1000)
        await AuthUsers(member).set_up()
        with ThreadPoolExecutor(1) as thread:
            channel = services.local_channel
            routes = gateway_routes(services.rpcs.values())
            gateway = JsonGateway(routes, channel, thread, 1 << 20, 128).handle
            log = standard_logger(member.log, "rusd.tests")
            server = Server(services.intercepted_methods(), gateway, ServerLimits(), log, channel)
            await server.listen("127.0.0.1", 0)
            caller = Caller(cluster, server, protocol)
            await caller.log_in("root")
            await caller.log_in("nobody")
            try:
                with find_cyclic_garbage() as garbage:
                    yield caller
                    await caller.assert_nothing_is_left()
            finally:
                await server.close()
                await cluster.reset()
        assert not garbage


@pytest.fixture(params=[GrpcCall, JsonCall])
def protocol(request: pytest.FixtureRequest) -> Any:
    return request.param


@pytest.mark.soak_except("GrpcCall-invalid")
@pytest.mark.parametrize(
    ("users", "is_malformed"),
    [("root", False), ("root", True), ("nobody", False), ("anonymous invalid future", False)],
    ids=["served", "invalid", "denied", "unauthenticated"],
)
async def test_call_is_freed_after_its_response(
    tmp_path: Path, protocol: type[JsonCall], users: str, is_malformed: bool
) -> None:
    async with calling(tmp_path, protocol) as caller:
        for request in caller.requests(*users.split(), is_malformed=is_malformed):
            async with asyncio.timeout(WAIT_TIMEOUT_S):
                call = await caller.send(request)
                await call.wait_for_response()
            if request.rpc.descriptor.server_streaming:
                call.cancel()


@pytest.mark.soak_except("GrpcCall")
async def test_call_is_freed_if_cancelled_before_it_starts(
    tmp_path: Path, protocol: type[JsonCall]
) -> None:
    async with calling(tmp_path, protocol) as caller:
        for request in caller.requests("root"):
            (await caller.send(request)).cancel()


@pytest.mark.soak_except("JsonCall-False")
@pytest.mark.parametrize("disconnects", [False, True])
async def test_call_is_freed_if_abandoned_while_it_waits_for_the_log(
    tmp_path: Path, protocol: type[JsonCall], disconnects: bool
) -> None:
    async with calling(tmp_path, protocol) as caller:
        caller.member.stall_apply()
        await caller.start("root")
        caller.end(disconnects=disconnects)
        # Only the writes of the Lock and Election services continue.
        await until(lambda: all(b".KV/" in x for x in +caller.server.counts().open), "they end")
        # Only a write keeps anything: its own log entry.
        rpcs = caller.member.services.rpcs.values()
        delegated = {rpc.path for rpc in rpcs if rpc.access is Access.DELEGATED}
        await assert_freed("request", delegated)
        caller.end(disconnects=True)
        await assert_freed("headers")
        caller.member.resume_apply()


@pytest.mark.soak_except("JsonCall-False")
@pytest.mark.parametrize("disconnects", [False, True])
async def test_abandoned_call_is_freed_without_a_quorum(
    tmp_path: Path, protocol: type[JsonCall], disconnects: bool
) -> None:
    async with calling(tmp_path, protocol) as caller:
        await caller.cluster.elect(2)
        await caller.cluster.depose(2)
        await caller.start("root", "anonymous", "future")
        caller.end(disconnects=disconnects)
