"""Every RPC that waits does so alike: for permissions, cancellation, metrics and the slow log."""

import asyncio
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final
from unittest.mock import patch

import pytest

from rusd.api import errors
from rusd.api.pipeline import Call, Read
from rusd.extensions import EXTENSIONS
from rusd.mvcc.execution.txn import TxnPlan
from rusd.mvcc.store.disk_reader import MAX_FETCHED_BYTES
from rusd.mvcc.store.errors import BackendError, CorruptBackendError
from rusd.mvcc.store.limits import KeyspaceLimits
from rusd.node.environment import Environment
from rusd.pb import rpc_pb2 as rpc
from rusd.runtime.steps import Steps
from rusd.statemachine.entry import RequestKind
from rusd.wire.grpc import Code
from rusd.wire.http2 import frames
from rusd.wire.memory_budget import Reservation
from rusd.wire.service import RequestHeaders
from tests.support.extensions import extension_of
from tests.support.inprocess_cluster import inprocess_cluster
from tests.support.inprocess_member import (
    ResponseRecorder,
    RunningMember,
    in_process_server,
    running,
    unary_call,
    until,
)
from tests.support.methods import METHODS
from tests.support.mvcc.slow_disk import SlowDisk
from tests.support.tls.certificates import CapturedLog
from tests.support.users import AuthUsers, IdentifiedClient
from tests.support.wire.http2.in_memory import MAX_WINDOW_UPDATE, InMemoryConnection
from tests.unit.api.test_authenticator import authenticating_member
from tests.unit.api.test_point_get import BusyClient

LIST: Final = {"key": b"a", "range_end": b"b"}
READ: Final = {"request_range": LIST}
WAITING_CALLS: Final[list[tuple[str, dict[str, Any], str]]] = [
    ("KV/Range", LIST, "barrier time disk memory"),
    ("KV/Range", {"key": b"a"}, "disk memory"),
    ("KV/RangeStream", LIST, "barrier time disk memory"),
    ("KV/Txn", {"success": [READ]}, "barrier time disk memory"),
    ("KV/Txn", {"success": [READ, {"request_put": {"key": b"z"}}]}, "disk memory"),
    ("KV/Put", {"key": b"a", "prev_kv": True}, "disk memory"),
    ("KV/DeleteRange", {"key": b"a", "prev_kv": True}, "disk memory"),
    ("Lease/LeaseTimeToLive", {"ID": 1, "keys": True}, "time memory"),
    ("Lease/LeaseLeases", {}, "time"),
    ("Cluster/MemberList", {"linearizable": True}, "barrier time"),
    ("Maintenance/Hash", {}, "time"),
    ("Maintenance/HashKV", {}, "time"),
    ("Quota/List", {}, "barrier time"),
    ("Config/Show", {}, "barrier time"),
    ("Auth/AuthStatus", {}, "barrier time"),
    ("Auth/UserGet", {"name": "reader"}, "barrier time"),
    ("Auth/UserList", {}, "barrier time"),
    ("Login/ListPasswordless", {}, "barrier time"),
    ("Auth/RoleGet", {"role": "reader"}, "barrier time"),
    ("Auth/RoleList", {}, "barrier time"),
    ("Standby/Status", {"linearizable": True, "with_quotas": True}, "barrier time"),
    ("Insight/Usage", {}, "time"),
    ("Insight/Top", {"milliseconds": 1}, "time"),
    ("Insight/History", {"key": b"a"}, "barrier time memory"),
    ("Insight/Diff", {}, "barrier time memory"),
    ("Insight/Search", LIST, "time"),
    ("Insight/RevisionAt", {}, "time"),
    ("Insight/KeysAt", LIST, "archive"),
    ("Insight/ArchivedHistory", {"key": b"a"}, "archive"),
    ("Insight/LastDeletion", LIST, "barrier"),
]
"""Each method of the pipeline, with a request and the waits in which the test holds it."""
OTHER_METHODS: Final = {
    "the state machine authorizes them, and a proposal cannot be cancelled": """
        KV/Compact Lease/LeaseGrant Lease/LeaseRevoke Maintenance/Alarm Quota/Set Quota/Delete
        Auth/AuthEnable Auth/AuthDisable Auth/Authenticate Auth/UserAdd Auth/UserDelete
        Auth/UserChangePassword Auth/UserGrantRole Auth/UserRevokeRole Auth/RoleAdd Auth/RoleDelete
        Auth/RoleGrantPermission Auth/RoleRevokePermission Login/LogOut""",
    "an operator's command is authorized when it starts": """
        Cluster/MemberAdd Cluster/MemberRemove Cluster/MemberUpdate Cluster/MemberPromote
        Maintenance/Defragment Maintenance/MoveLeader Maintenance/Downgrade Maintenance/Snapshot
        Overview/Finalize Overview/AddReadReplica Config/Set Config/Unset
        Standby/Promote Standby/Abort Standby/Follow""",
    "these streams never finish, and follow each auth change": "Watch/Watch Lease/LeaseKeepAlive",
    "they call KV, Lease and Watch as their user": """
        Lock/Lock Lock/Unlock
        Election/Campaign Election/Proclaim Election/Leader Election/Observe Election/Resign""",
    "they return no stored data": """
        Maintenance/Status Overview/Members Overview/Diagnostics Insight/Yaml
        Health/Check Health/Watch""",
}
"""The methods outside the pipeline, by reason."""
BY_NAME: Final = {path.rpartition(".")[2]: method for path, method in METHODS.items()}


@contextmanager
def holding(member: RunningMember, wait: str) -> Iterator[Callable[[], object]]:
    """Keeps calls in one kind of wait. Yields a function that tells whether one has reached it."""
    pipeline = member.services.pipeline
    if wait == "memory":
        hog = Reservation(pipeline.memory, ("", "hog"))
        hog.resize(pipeline.memory.capacity_bytes)
        yield lambda: pipeline.memory.waiting_count
        hog.release()
    elif wait == "disk":
        disk = SlowDisk(member.keyspace)
        yield lambda: disk.held
        disk.release()
    elif wait == "barrier":
        with patch.object(pipeline, "barrier") as barrier:
            yield lambda: barrier.wait.called
        pipeline.barrier.wait(*barrier.wait.call_args.args)
    elif wait == "archive":
        payload = asyncio.Future[bytes]()
        with patch.object(extension_of(member, "archive")._service, "_query_client") as archive:
            archive.query.return_value = payload
            yield lambda: archive.query.called
        payload.set_result(b"")
    else:
        is_busy = True

        def wait_for_time(_call: object) -> Steps[None]:
            while is_busy:
                yield None

        with patch.object(pipeline, "_wait_for_time", wait_for_time):
            yield lambda: pipeline.waiting
        is_busy = False


class SlowMember:
    """A member on which every call is slow, and an HTTP/2 connection of the user `admin`."""

    def __init__(self, member: RunningMember, log: CapturedLog) -> None:
        self.member = member
        self.log = log
        self.users = AuthUsers(member)
        self.dispatcher = in_process_server(member.services, log.log).dispatcher
        service = SimpleNamespace(methods=member.services.intercepted_methods)
        self.server: Any = SimpleNamespace(service=service, dispatcher=self.dispatcher)

    async def as_root(self, kind: int, request: object) -> None:
        await self.users.request("root", kind, request)

    def logged(self, path: str) -> int:
        return sum(entry.get("method") == path for entry in self.log.entries("warn"))

    async def check(self, name: str, fields: dict[str, Any], wait: str, event: str) -> None:
        member = self.member
        method = BY_NAME[name]
        pipeline = member.services.pipeline
        if self.users.store.find_user("admin") is None:
            await self.users.add("admin")
            grant = rpc.AuthUserGrantRoleRequest(user="admin", role="root")
            await self.as_root(RequestKind.USER_GRANT_ROLE, grant)
        if member.keyspace.size_of(b"a") < 50_000:
            await self.as_root(RequestKind.PUT, rpc.PutRequest(key=b"a", value=bytes(50_000)))
        client = InMemoryConnection(beside=self.server, window=1 << 20)
        client.transport.extra_info["common_name"] = "admin"
        stats = self.dispatcher.stats
        finished_before = stats.counts([], {}).finished
        ranges_before = member.keyspace.counters.ranges
        logged_before = self.logged(method.path)

        def assert_all_is_free() -> None:
            assert not pipeline.waiting
            assert pipeline.disk_slots.free == MAX_FETCHED_BYTES
            assert not client.calls.inbound.retained_bytes
            assert not self.dispatcher.observers

        with holding(member, wait) as is_held:
            request = method.request(**fields).SerializeToString()
            await client.feed(MAX_WINDOW_UPDATE, client.call(1, request, method.path))
            await until(is_held, "the call waits")
            assert client.calls.inbound.retained_bytes, "its connection is charged for it"
            for call in pipeline.waiting:
                call.started_at -= 1  # Top deducts its interval, whose timer can fire early
            if event == "revoked":
                await self.users.delete("admin")
            elif event == "cancelled":
                await client.feed(frames.encode_rst_stream(1, frames.ErrorCode.CANCEL))
            elif event == "disconnected":
                client.connection.connection_lost(None)
            if event in ("cancelled", "disconnected"):
                await until(lambda: not client.calls.streams.calls, "it ends before its wait")
                assert_all_is_free()
        await until(lambda: not client.calls.streams.calls, "the call ends")
        await until(lambda: not pipeline.memory.waiting_count, "nothing waits for memory")
        assert_all_is_free()
        assert not pipeline.memory.reserved_bytes

        ((_, code),) = (stats.counts([], {}).finished - finished_before).elements()
        if event == "served" or (event, name) == ("revoked", "Auth/AuthStatus"):
            assert code == Code.OK
        elif event == "revoked":  # a write is told that the auth revision has changed
            is_write = "prev_kv" in fields or len(fields.get("success", ())) > 1
            assert code == (Code.INVALID_ARGUMENT if is_write else Code.PERMISSION_DENIED)
        else:
            assert code == Code.CANCELLED
        has_read = code == Code.OK and name in ("KV/Range", "KV/RangeStream", "KV/Txn")
        assert member.keyspace.counters.ranges - ranges_before == has_read
        await until(lambda: self.logged(method.path) == logged_before + 1, "it is logged once")


@pytest.mark.parametrize("event", ["served", "revoked", "cancelled", "disconnected"])
@pytest.mark.medium
async def test_every_rpc_that_waits_is_treated_alike(tmp_path: Path, event: str) -> None:
    log = CapturedLog(tmp_path / "log")
    flag = "--warning-unary-request-duration=1us"
    async with running(tmp_path / "data", flag, log=log.log) as member:
        listed = {name for name, _, _ in WAITING_CALLS}.union(
            *map(str.split, OTHER_METHODS.values())
        )
        served = {method.path.rpartition(".")[2] for method in member.services.methods}
        assert served == {
            x for x in listed if EXTENSIONS or not x.startswith(("Insight", "Standby"))
        }
        lab = SlowMember(member, log)
        await member.request(rpc.LeaseGrantRequest(ID=1, TTL=1000))
        await member.request(rpc.PutRequest(key=b"k" * 20_000, lease=1))
        await lab.users.set_up()
        for name, fields, waits in WAITING_CALLS:
            for wait in waits.split() if name in served else ():
                print(name, fields, wait)
                await lab.check(name, fields, wait, event)


@pytest.mark.parametrize("max_pause_s", [0, 1000])
@pytest.mark.parametrize("deleted_user", ["lister", "other"])
@pytest.mark.medium
async def test_paused_range_stream_ends_only_if_its_own_user_is_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, deleted_user: str, max_pause_s: float
) -> None:
    monkeypatch.setattr("rusd.api.pipeline._MAX_STREAM_PAUSE_S", max_pause_s)
    log = CapturedLog(tmp_path / "log")
    async with running(tmp_path / "data", log=log.log) as member:
        lab = SlowMember(member, log)
        for number in range(12):
            await member.request(rpc.PutRequest(key=b"k%d" % number, value=bytes(1 << 20)))
        await lab.users.set_up()
        await lab.users.add("lister")
        await lab.users.add("other")
        grant = rpc.AuthUserGrantRoleRequest(user="lister", role="root")
        await lab.as_root(RequestKind.USER_GRANT_ROLE, grant)
        client = InMemoryConnection(beside=lab.server, window=1 << 30)
        client.transport.extra_info["common_name"] = "lister"
        request = rpc.RangeRequest(key=b"k", range_end=b"l").SerializeToString()
        path = BY_NAME["KV/RangeStream"].path
        await client.feed(client.call(1, request, path))
        await until(lambda: client.calls.congested_streams, "the stream waits for its client")
        await lab.users.delete(deleted_user)
        await client.feed(MAX_WINDOW_UPDATE)
        await until(lambda: not client.calls.streams.calls, "the call ends")
        code = Code.PERMISSION_DENIED if deleted_user == "lister" else Code.OK
        assert lab.dispatcher.stats.counts([], {}).finished[path.encode(), code] == 1
        assert (len(client.transport.written) > 6 << 20) == (code == Code.OK), "it ends at once"


@pytest.mark.parametrize("pause", ["between steps", "for an operation"])
@pytest.mark.medium
async def test_running_read_fails_only_if_its_user_loses_the_permission(
    tmp_path: Path, pause: str
) -> None:
    paused: list[Callable[[], None]] = []
    continued: list[Call[rpc.RangeRequest]] = []

    def scan(call: Call[rpc.RangeRequest]) -> Steps[bytes]:
        if pause == "between steps":
            yield paused.append
        else:
            yield from pipeline.wait(call, paused.append)
            continued.append(call)
        return b"secret"

    async with running(tmp_path) as member:
        users = AuthUsers(member)
        await users.set_up()
        pipeline = member.services.pipeline
        authorize = member.storage.authorizer.check_range
        read = Read(parse=rpc.RangeRequest.FromString, authorize=authorize, execute=scan)
        revoked, other = (IdentifiedClient(users.identity(user)) for user in ("reader", "both"))
        for client in revoked, other:
            pipeline.read(read, unary_call(client, 1, rpc.RangeRequest(key=b"a")))
        await until(lambda: len(paused) == 2, "both have begun")
        await users.revoke("reader", b"a")
        for resume in paused:
            resume()
        assert await revoked.wait_response() == errors.PERMISSION_DENIED
        assert await other.wait_response() == b"secret"
        assert all(call.client is other for call in continued)


async def test_reads_and_failures_wait_while_the_event_loop_has_no_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    paused: list[Callable[[object], None]] = []
    async with running(tmp_path) as member:
        monkeypatch.setattr("rusd.runtime.steps.STEP_DURATION_S", -1.0)
        pipeline = member.services.pipeline
        read = Read(parse=bytes, execute=lambda call: pipeline.wait(call, paused.append))
        for result, response in (
            (b"done", b"done"),
            (BackendError("I/O error"), errors.READ_FAILED),
            (CorruptBackendError("checksum mismatch"), errors.CORRUPT),
        ):
            pipeline.read(read, unary_call(client := ResponseRecorder(), 1, b""))
            assert not paused
            await until(lambda: paused, "it starts")
            paused.pop()(result)
            assert not client.responses
            assert await client.wait_response() == response
        assert member.storage.corruption_reporter.count == 1


@pytest.mark.medium
async def test_slow_request_log_shows_keys_only_of_known_clients(tmp_path: Path) -> None:
    log = CapturedLog(tmp_path / "log")

    async def logged(request: Any, user: str | None = None) -> list[object]:
        response = await member.request(request, IdentifiedClient(users.identity(user)))
        *_, line = (entry for entry in log.entries("warn") if "method" in entry)
        size = 0 if response == errors.USER_EMPTY else response.ByteSize()
        assert line["response-size"] == size
        return [line.get(name) for name in ("key", "range-end", "limit", "ranges")]

    async with running(
        tmp_path / "data", "--warning-unary-request-duration=1us", log=log.log
    ) as member:
        users = AuthUsers(member)
        page = rpc.RangeRequest(key=b"p", range_end=b"q", limit=3)
        assert await logged(page) == ["p", "q", 3, None]
        txn = rpc.TxnRequest(success=[READ, {"request_range": page}])
        assert await logged(txn) == ["a", "b", None, 2]
        assert await logged(rpc.TxnRequest()) == [None] * 4
        await users.set_up()
        assert await logged(page, "reader") == ["p", "q", 3, None]
        assert await logged(page) == [None] * 4


async def test_fast_read_is_not_logged(tmp_path: Path) -> None:
    log = CapturedLog(tmp_path / "log")
    async with running(
        tmp_path / "data", "--warning-unary-request-duration=1m", log=log.log
    ) as member:
        await member.request(rpc.RangeRequest(key=b"p", range_end=b"q"))
    assert "request stats" not in str(log.entries())


@pytest.mark.parametrize("wait", ["client", "time", "disk", "memory"])
@pytest.mark.medium
async def test_waiting_read_frees_its_parsed_request(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, wait: str
) -> None:
    """No memory budget counts it."""

    def execute(call: Call[rpc.RangeRequest]) -> bytes:
        call.reservation.take(1 << 20)
        return b""

    async with running(tmp_path) as member:
        await member.request(rpc.PutRequest(key=b"a", value=bytes(MAX_FETCHED_BYTES)))
        for name in "STEP_DURATION_S", "ITERATION_BUDGET_S":
            monkeypatch.setattr(f"rusd.runtime.steps.{name}", -1.0 if wait == "time" else 1000.0)
        pipeline = member.services.pipeline
        read = Read(parse=rpc.RangeRequest.FromString, execute=execute)
        client = BusyClient() if wait == "client" else ResponseRecorder()
        request = rpc.RangeRequest(key=b"a")
        references = sys.getrefcount(request)
        with holding(member, "disk" if wait == "disk" else "memory") as is_held:
            if wait == "disk":
                pipeline.read(read, unary_call(client, 0, request))
                await until(is_held, "another read occupies the disk")
            pipeline.read(read, unary_call(client, 1, request), request)
            assert not client.responses
            assert sys.getrefcount(request) == references


@pytest.mark.medium
async def test_work_limit_is_checked_with_current_keys_and_permissions(tmp_path: Path) -> None:
    environment = Environment(keyspace_limits=KeyspaceLimits(max_txn_revisited_keys=0))
    txn = rpc.TxnRequest(success=[READ, READ, READ, {"request_put": {"key": b"z"}}])
    async with inprocess_cluster(tmp_path, environment=environment) as cluster:
        await cluster[2].write(b"a")
        cluster[2].stall_apply()
        await cluster[1].request(rpc.DeleteRangeRequest(key=b"a"))
        client = ResponseRecorder()
        plan = TxnPlan(txn)
        references = sys.getrefcount(plan)
        cluster[2].services.pipeline.write(RequestKind.TXN, unary_call(client, 1, txn), plan)
        assert sys.getrefcount(plan) == references, "it waits without its parsed request"
        cluster[2].resume_apply()
        assert isinstance(await client.wait_response(), bytes)

        await cluster[1].write(b"a")
        users = AuthUsers(cluster[1])
        await users.set_up()
        for user, status in ("root", errors.TXN_TOO_COMPLEX), ("nobody", errors.PERMISSION_DENIED):
            assert await cluster[1].request(txn, IdentifiedClient(users.identity(user))) == status


async def test_write_of_a_client_that_does_not_read_gets_only_spare_memory(tmp_path: Path) -> None:
    put = rpc.PutRequest(key=b"a", value=bytes(50_000), prev_kv=True)
    async with running(tmp_path) as member:
        await member.request(put)
        assert (await member.request(put, BusyClient())).prev_kv.value == put.value
        with holding(member, "memory") as waits_for_memory:
            member.services.kv.put([unary_call(client := BusyClient(), 1, put)])
            assert not waits_for_memory()
    assert client.responses == {1: errors.STOPPED}


@pytest.mark.medium
async def test_running_read_needs_a_valid_token_once_auth_is_enabled(tmp_path: Path) -> None:
    paused: list[Callable[[object], None]] = []
    async with authenticating_member(tmp_path) as harness:
        client = IdentifiedClient(harness.users.identity("root"))
        await harness.users.disable()
        pipeline = harness.member.services.pipeline
        read = Read(parse=bytes, execute=lambda call: pipeline.wait(call, paused.append))
        pipeline.read(read, (client, 1, RequestHeaders(b"", {b"token": b"forged.9999"}), b""))
        await until(lambda: paused, "it starts")
        await harness.users.enable()
        paused.pop()(b"secret")
        assert await client.wait_response() == errors.INVALID_AUTH_TOKEN
