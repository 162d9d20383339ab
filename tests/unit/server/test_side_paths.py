"""HTTP pages, the JSON gateway and the Lock and Election services stay within the memory budget.

The tests take the routes from a member's own tables, so that a new one cannot be left out.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import pytest
from google.protobuf.json_format import MessageToDict
from h2.connection import H2Connection
from h2.events import DataReceived
from h2.settings import SettingCodes
from hpack import NeverIndexedHeaderTuple

from rusd.api.method_permissions import Access
from rusd.api.rpc import Rpc
from rusd.auth.token_provider import parse_auth_token_flag
from rusd.node.proposer import ProposalLimits
from rusd.pb.rpc_pb2 import LeaseGrantRequest, PutRequest
from rusd.peers.protocol import PeerMethod
from rusd.runtime.memory_plan import plan_memory
from rusd.server.listeners import Listeners
from rusd.tls.listeners import setup_tls
from rusd.wire.limits import ServerLimits
from rusd.wire.server import ListenerProtocols, Server
from tests.support.heap import allocated_bytes
from tests.support.inprocess_cluster import inprocess_cluster
from tests.support.inprocess_member import WAIT_TIMEOUT_S, RunningMember, running, until
from tests.support.methods import METHODS
from tests.support.wire.harness import prefixed
from tests.unit.api.test_call_memory import assert_freed

pytestmark = pytest.mark.medium

VALUE_BYTES: Final = 500_000
FIELDS: Final = {"name": b"e", "key": b"e/1", "lease": 2}
"""Values by field name, with which a request refers to an election whose leader has a value."""
MAX_WINDOW_BYTES: Final = 1 << 30


class Http2Client:
    """One connection, whose streams get no data until `read`."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self.writer = writer
        self._h2 = H2Connection()
        self._h2.initiate_connection()
        self._h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 0})
        self._body_bytes: dict[int, int] = {}

    def send(self, path: str, body: bytes | None, *fields: tuple[str, str]) -> None:
        """Sends a POST, or without a body, a GET."""
        stream = self._h2.get_next_available_stream_id()
        method = "GET" if body is None else "POST"
        pseudo = {":method": method, ":scheme": "https", ":authority": "x", ":path": path}
        headers = [NeverIndexedHeaderTuple(k.encode(), v.encode()) for k, v in pseudo.items()]
        headers += [NeverIndexedHeaderTuple(k.encode(), v.encode()) for k, v in fields]
        self._h2.send_headers(stream, headers, end_stream=body is None)
        if body is not None:
            self._h2.send_data(stream, body, end_stream=True)
        self.writer.write(self._h2.data_to_send())

    def call(self, rpc: Rpc, *, is_json: bool) -> None:
        names = FIELDS.keys() & set(rpc.descriptor.input_type.fields_by_name)
        request = METHODS[rpc.path].request(**{name: FIELDS[name] for name in names})
        if is_json:
            self.send("/v3/" + rpc.route, json.dumps(MessageToDict(request)).encode())
        else:
            body = prefixed(request.SerializeToString())
            self.send(rpc.path, body, ("content-type", "application/grpc"))

    def cancel(self, streams: Sequence[int]) -> None:
        for stream in streams:
            self._h2.reset_stream(stream)
        self.writer.write(self._h2.data_to_send())

    async def read(self, calls: int, min_bytes: int) -> None:
        """Reads until so many streams have each received at least `min_bytes`."""
        if not self._body_bytes:
            self._h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: MAX_WINDOW_BYTES})
            self._h2.increment_flow_control_window(MAX_WINDOW_BYTES)
            self.writer.write(self._h2.data_to_send())
        sizes = self._body_bytes
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while sum(size >= min_bytes for size in sizes.values()) < calls:
                data = await self._reader.read(1 << 20)
                assert data
                for event in self._h2.receive_data(data):
                    if isinstance(event, DataReceived):
                        sizes[event.stream_id] = sizes.get(event.stream_id, 0) + len(event.data)


class Ports:
    """A member's client and metrics servers. They accept plain HTTP/2 requests even without TLS."""

    def __init__(self, member: RunningMember) -> None:
        config = member.config
        tokens = parse_auth_token_flag(config.auth_token, config.auth_token_ttl)
        tls = setup_tls(config, member.log)
        self.listeners = Listeners(member, config, tls, tokens, None, member.log)
        self.client = self.listeners._client_server
        self.metrics = self.listeners._metrics_server
        self.services = self.listeners._services
        self.memory = self.client.dispatcher.memory

    def rpcs(self, *accesses: Access) -> Sequence[Rpc]:
        return [rpc for rpc in self.services.rpcs.values() if rpc.access in accesses]


@asynccontextmanager
async def serving(member: RunningMember) -> AsyncIterator[Ports]:
    ports = Ports(member)
    for server in ports.client, ports.metrics:
        server.grpc_router = server.tls_routers[ListenerProtocols.ALL]
        await server.listen("127.0.0.1", 0)
    try:
        yield ports
    finally:
        await ports.client.close()
        await ports.metrics.close()
        await ports.services.stop()
        ports.listeners._metrics_handler.stop()
        ports.services.close()


async def connect(server: Server) -> Http2Client:
    return Http2Client(*await asyncio.open_connection(*server.addresses[0]))


@pytest.mark.parametrize("version", [1, 2])
async def test_abandoned_page_request_is_freed_while_it_waits(tmp_path: Path, version: int) -> None:
    limits = ProposalLimits(request_timeout_s=10 * WAIT_TIMEOUT_S)  # no timeout may free it
    async with inprocess_cluster(tmp_path, limits) as cluster, serving(cluster[2]) as ports:
        cluster.isolate(2)
        writers = []
        for server in ports.client, ports.metrics:
            for path in ports.listeners.http_paths:
                target = f"{path}?member=1&exclude=%3Crequest%20of%20{path}%3E"
                marker = f"<headers of {path}>"
                reader, writer = await asyncio.open_connection(*server.addresses[0])
                writers.append(writer)
                if version == 1:
                    writer.write(
                        f"GET {target} HTTP/1.1\r\nhost: x\r\nx: {marker}\r\n\r\n".encode()
                    )
                else:
                    Http2Client(reader, writer).send(target, None, ("x", marker))
        del marker, target  # or the search would find this test's own copies
        waiting = 2 * len(["/health", "/readyz", "/readyz/linearizable_read"])
        reads = cluster[2].consensus.read_index
        await until(lambda: reads.pending_count >= waiting, "the checks wait for a quorum")
        for writer in writers:
            writer.close()
        await assert_freed("headers")
        await assert_freed("request")
        assert reads.pending_count >= waiting


async def test_requests_for_another_members_charts_share_one_peer_call(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path) as cluster, serving(cluster[2]) as ports:
        calls = 50
        served = list[int]()

        async def serve(member: int, _body: bytes) -> bytes:
            served.append(member)
            (connection,) = ports.client.connections
            await until(lambda: connection.calls.streams.last_stream_id == 2 * calls - 1, "all")
            return b"x" * 100

        cluster[1].peers.register_rpc_handler(PeerMethod.RECENT, serve)
        client = await connect(ports.client)
        for _ in range(calls):
            client.send("/metrics/recent?member=1", None)
        await client.read(calls, 1)
        client.writer.close()
        assert len(served) < calls // 2


async def test_metrics_port_does_not_double_the_memory_budget(tmp_path: Path) -> None:
    async with running(tmp_path) as member, serving(member) as ports:
        assert ports.metrics.dispatcher.memory.capacity_bytes <= plan_memory().min_share_bytes


@asynccontextmanager
async def election(directory: Path) -> AsyncIterator[tuple[RunningMember, Ports]]:
    async with running(directory) as member, serving(member) as ports:
        await member.request(LeaseGrantRequest(ID=2, TTL=1000))
        for key in b"e/1", b"e/2":
            await member.request(PutRequest(key=key, value=bytes(VALUE_BYTES), lease=2))
        yield member, ports


async def settle(member: RunningMember, ports: Ports) -> None:
    """Waits until the calls have got as far as they can."""
    previous = None
    while previous != (state := (ports.memory.used_bytes, ports.client.counts().started.total())):
        previous = state
        for _ in range(10):
            await member.request(PutRequest(key=b"later"))


@pytest.mark.soak_except("grpc")
@pytest.mark.parametrize("is_json", [False, True], ids=["grpc", "json"])
async def test_local_calls_keep_no_value_outside_the_budget(tmp_path: Path, is_json: bool) -> None:
    """Their client does not read, and the leader proclaims new values meanwhile."""
    calls = 60
    async with election(tmp_path) as (member, ports):
        for rpc in ports.rpcs(Access.DELEGATED):
            await member.request(PutRequest(key=b"e/1", value=bytes(VALUE_BYTES), lease=2))
            ports.memory.check_slow_clients()
            before = allocated_bytes() - ports.memory.used_bytes
            client = await connect(ports.client)
            started = ports.client.dispatcher.stats.started
            for _ in range(calls):
                client.call(rpc, is_json=is_json)
            path = rpc.path.encode()
            await until(lambda: started[path] == calls, "they have started")  # noqa: B023
            for _ in range(2):
                await settle(member, ports)
                await member.request(PutRequest(key=b"e/1", value=bytes(VALUE_BYTES), lease=2))
            await settle(member, ports)
            ports.memory.check_slow_clients()  # which measures the connections
            uncounted = allocated_bytes() - ports.memory.used_bytes - before
            assert uncounted < calls * VALUE_BYTES // 2, rpc.path
            client.writer.close()
            await until(lambda: not ports.memory.connections, "it has closed")
            await settle(member, ports)


@pytest.mark.soak_except("/v3electionpb.Election/Leader-False")
@pytest.mark.parametrize(
    ("path", "is_json"),
    [
        ("/etcdserverpb.KV/Range", True),
        ("/v3electionpb.Election/Leader", False),
        ("/v3electionpb.Election/Observe", False),
    ],
)
async def test_in_process_reads_wait_until_their_client_reads(
    tmp_path: Path, path: str, is_json: bool
) -> None:
    """Those that are cancelled meanwhile keep no other waiting."""
    limits = ServerLimits()
    max_responses = limits.max_queued_response_bytes // VALUE_BYTES
    calls = 2 * max_responses
    async with election(tmp_path) as (member, ports):
        client = await connect(ports.client)
        for _ in range(calls):
            client.call(ports.services.rpcs[path], is_json=is_json)
        await until(lambda: ports.client.connections, "it is connected")
        (connection,) = ports.client.connections
        backpressure = connection.calls.backpressure
        await until(lambda: backpressure.is_saturated, "its responses are unread")
        waiting = backpressure.deferred_calls
        await until(lambda: len(waiting) > calls // 4, "further calls wait")
        await settle(member, ports)
        assert len(waiting) > calls // 4
        cancelled = list(waiting)[::4]
        client.cancel(cancelled)
        await until(lambda: waiting.keys().isdisjoint(cancelled), "they are cancelled")
        await client.read(calls - len(cancelled), VALUE_BYTES)
        client.writer.close()
        await until(lambda: not ports.memory.reserved_bytes, "the memory is released")
