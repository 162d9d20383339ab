"""How waiting Lock and Election calls end, on a running member.

`tests/compat/test_locks.py` compares these services with etcd's.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import Mock

import pytest
from google.protobuf.message import Message

from rusd.api import errors, lock
from rusd.api.local_client import LocalCallError, LocalClient
from rusd.pb.election_pb2 import CampaignRequest, LeaderRequest, LeaderResponse
from rusd.pb.lock_pb2 import LockRequest
from rusd.pb.quota_pb2 import PrefixQuota
from rusd.pb.rpc_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    LeaseGrantRequest,
    PutRequest,
    RangeRequest,
    TxnRequest,
    WatchCreateRequest,
)
from rusd.statemachine.entry import RequestKind
from rusd.wire.grpc import Code, Status
from rusd.wire.inprocess import InProcessPeer, InProcessStream
from rusd.wire.service import RequestHeaders
from tests.support.api.fakes import RecordedStream
from tests.support.inprocess_cluster import BlockableDisk
from tests.support.inprocess_member import RunningMember, in_process_server, running, until
from tests.support.users import AuthUsers
from tests.support.wire.http2.in_memory import run_pending

FIRST_LOCK_REQUEST = LockRequest(name=b"l", lease=5)
SECOND_LOCK_REQUEST = LockRequest(name=b"l", lease=6)


class RecordingClient:
    """The caller's side of a stream."""

    def __init__(self) -> None:
        self.responses: list[bytes] = []
        self.final_statuses: list[Status | None] = []
        self.congested = False

    def message(self, data: bytes, /) -> None:
        self.responses.append(data)

    def finished(self, status: Status | None, /) -> None:
        self.final_statuses.append(status)


class LockHarness:
    """A member with two leases, whose services call each other."""

    def __init__(self, member: RunningMember) -> None:
        self.member = member
        self.keys = member.keyspace.state.index
        self.channel = in_process_server(member.services, member.log).in_process

    def call(self, method: str, *requests: Message) -> tuple[RecordingClient, InProcessStream]:
        client = RecordingClient()
        stream = self.channel.stream(RequestHeaders(method.encode(), {}), client)
        for request in requests:
            stream.message(request.SerializeToString())
        stream.half_close()
        return client, stream

    def lock(self, *requests: LockRequest) -> tuple[RecordingClient, InProcessStream]:
        return self.call("/v3lockpb.Lock/Lock", *requests)

    async def start_waiter(self) -> RecordingClient:
        """Returns a client that is waiting for a lock held by another."""
        holder, _ = self.lock(FIRST_LOCK_REQUEST)
        await until(lambda: holder.responses, "the lock")
        waiting, _ = self.lock(SECOND_LOCK_REQUEST)
        await until(lambda: len(self.member.storage.watchers), "it waits")
        return waiting


@asynccontextmanager
async def lock_service(directory: Path) -> AsyncIterator[LockHarness]:
    async with running(directory) as member:
        await member.request_all(*(LeaseGrantRequest(ID=lease, TTL=60) for lease in (5, 6)))
        yield LockHarness(member)


@pytest.mark.parametrize(
    ("method", "message"),
    [
        ("/v3lockpb.Lock/Lock", FIRST_LOCK_REQUEST),
        ("/v3electionpb.Election/Campaign", CampaignRequest(name=b"l", lease=5)),
    ],
    ids=["lock", "campaign"],
)
async def test_cancelled_call_does_not_delete_the_key_that_its_retry_holds(
    tmp_path: Path, method: str, message: Message
) -> None:
    async with lock_service(tmp_path) as harness:
        member = harness.member
        disk = BlockableDisk(member.wal)
        disk.block()
        _, stream = harness.call(method, message)
        await until(disk.waiting.is_set, "its key is being written")
        stream.cancel()
        retry, _ = harness.call(method, message)
        await run_pending()
        disk.unblock()
        await until(lambda: retry.responses, "the lock")
        for _ in range(3):
            await member.request(PutRequest(key=b"later"))
        assert b"l/5" in harness.keys


@pytest.mark.medium
@pytest.mark.parametrize("retry", ["none", "holds", "waits again"])
async def test_late_cleanup_deletes_no_key_that_a_retry_relies_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, retry: str
) -> None:
    """A member can stall until the client has retried on another one, with the same lease."""
    async with lock_service(tmp_path) as harness:
        member = harness.member
        await member.request(PutRequest(key=b"l/nested/1"))
        await member.request(PutRequest(key=b"l/holder"))
        _, stream = harness.lock(FIRST_LOCK_REQUEST)
        await until(lambda: len(member.storage.watchers), "it waits")
        delayed: list[TxnRequest] = []
        monkeypatch.setattr(
            LocalClient, "detached_txns", lambda _: lambda txn, _handler: delayed.append(txn)
        )
        stream.cancel()
        await until(lambda: delayed, "the cleanup")
        if retry == "holds":
            await member.request(DeleteRangeRequest(key=b"l/holder"))
            client, _ = harness.lock(FIRST_LOCK_REQUEST)
            await until(lambda: client.responses, "the lock")
        elif retry == "waits again":
            await member.request(DeleteRangeRequest(key=b"l/5"))
            harness.lock(FIRST_LOCK_REQUEST)
            await until(lambda: b"l/5" in harness.keys, "its new key")
        await member.request(delayed[0])
        assert (b"l/5" in harness.keys) == (retry != "none")


@pytest.mark.medium
@pytest.mark.parametrize("credentials", ["token", "authorization", "certificate"])
async def test_cancelled_waiter_deletes_its_key_as_its_user(
    tmp_path: Path, credentials: str
) -> None:
    async with lock_service(tmp_path) as harness:
        member = harness.member
        await member.request(PutRequest(key=b"l/holder"))
        await AuthUsers(member).set_up()
        member.applier.auth_applier.activate_tokens(
            Mock(resolve=lambda _: member.storage.auth_store.identity("root"))
        )
        has_token = credentials != "certificate"
        head = RequestHeaders(
            b"/v3lockpb.Lock/Lock", {credentials.encode(): b"t"} if has_token else {}
        )
        origin = InProcessPeer(None if has_token else "root")
        revision = member.keyspace.revision
        stream = harness.channel.stream(head, RecordingClient(), origin)
        stream.message(FIRST_LOCK_REQUEST.SerializeToString())
        await until(lambda: len(member.storage.watchers), "it waits")
        stream.cancel()
        await until(lambda: member.keyspace.revision == revision + 2, "it is put and deleted")
        assert b"l/5" not in harness.keys


async def test_lock_call_requires_exactly_one_message(tmp_path: Path) -> None:
    async with lock_service(tmp_path) as harness:
        for requests in ((), (FIRST_LOCK_REQUEST, FIRST_LOCK_REQUEST)):
            client, _ = harness.lock(*requests)
            (status,) = client.final_statuses
            assert status is not None
            assert (status.code, client.responses) == (Code.INTERNAL, [])
        for _ in range(2):
            await harness.member.request(PutRequest(key=b"later"))
        assert b"l/5" not in harness.keys


async def test_lock_waiter_fails_on_watch_failure_or_shutdown(tmp_path: Path) -> None:
    """A waiter fails if its watch fails, which also removes its key, or if the member stops."""
    async with lock_service(tmp_path) as harness:
        waiting = await harness.start_waiter()
        harness.member.services.watch.stop()
        await until(lambda: waiting.final_statuses, "the end")
        assert waiting.final_statuses == [Status(Code.UNKNOWN, errors.STOPPED.message)]
        await until(lambda: b"l/6" not in harness.keys, "its key is deleted")
        waiting = await harness.start_waiter()
        harness.member.services._locks.tasks.stop()
        assert waiting.final_statuses == [errors.STOPPED]


async def test_internal_error_fails_only_its_lock_call(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    exceptions: list[object] = []
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(lambda _, context: exceptions.append(context["exception"]))

    async def fail(*_: object) -> None:
        raise RuntimeError("a bug")

    async with lock_service(tmp_path) as harness:
        with monkeypatch.context() as patched:
            patched.setattr(lock, "enqueue_waiter", fail)
            client, _ = harness.lock(FIRST_LOCK_REQUEST)
            await until(lambda: client.final_statuses, "the end")
        assert client.final_statuses == [errors.INTERNAL]
        await harness.start_waiter()


@pytest.mark.medium
async def test_election_observer_misses_no_proclamation(tmp_path: Path) -> None:
    """That includes one in the same entry as the first, and many that queue while it is
    congested.
    """
    async with lock_service(tmp_path) as harness:
        values = [b"%d" % number for number in range(200)]
        client, stream = harness.call("/v3electionpb.Election/Observe", LeaderRequest(name=b"e"))
        await until(lambda: len(harness.member.storage.watchers), "it waits for a leader")
        await harness.member.request_all(
            *(PutRequest(key=b"e/1", value=each) for each in values[:2])
        )
        await until(lambda: len(client.responses) == 2, "both")
        client.congested = True
        for value in values[2:]:
            await harness.member.request(PutRequest(key=b"e/1", value=value))
        assert len(client.responses) == 2
        (watch,) = harness.member.services.watch.streams
        assert watch.congested, "its watch pauses"
        client.congested = False
        stream.notify_writable()
        await until(lambda: len(client.responses) == 200, "all of them")
        assert [LeaderResponse.FromString(each).kv.value for each in client.responses] == values
        stream.cancel()


async def test_election_observer_reports_only_the_leader(tmp_path: Path) -> None:
    async with lock_service(tmp_path) as harness:
        member = harness.member
        client, _ = harness.call("/v3electionpb.Election/Observe", LeaderRequest(name=b"e"))
        await until(lambda: len(member.storage.watchers), "it waits for a leader")
        for key in b"e/1", b"e/2", b"e/3", b"e/1":
            await member.request(PutRequest(key=key))
        for key in b"e/2", b"e/1":
            await member.request(DeleteRangeRequest(key=key))
        await until(lambda: len(client.responses) >= 3, "the next leader")
        leaders = [LeaderResponse.FromString(each).kv.key for each in client.responses]
        assert leaders == [b"e/1", b"e/1", b"e/3"]


async def test_nested_names_neither_block_a_lock_nor_hide_its_holder(tmp_path):
    async with lock_service(tmp_path) as harness:
        member = harness.member

        async def put_nested(name):
            for number in range(6):
                await member.request(PutRequest(key=b"l/%b/%d" % (name, number)))

        await put_nested(b"before")
        holder, _ = harness.lock(FIRST_LOCK_REQUEST)
        await until(lambda: holder.responses, "the lock")
        await put_nested(b"between")
        waiting, _ = harness.lock(SECOND_LOCK_REQUEST)
        await until(lambda: len(member.storage.watchers), "it waits")
        assert not waiting.responses
        await member.request(DeleteRangeRequest(key=b"l/5"))
        await until(lambda: waiting.responses, "the lock")


async def test_cancelled_waiter_leaves_although_its_predecessor_has_just_left(tmp_path):
    async with lock_service(tmp_path) as harness:
        member = harness.member
        for key in b"l/holder", b"l/a/1", b"l/a/2", b"l/predecessor":
            await member.request(PutRequest(key=key))
        _, stream = harness.lock(FIRST_LOCK_REQUEST)
        await until(lambda: len(member.storage.watchers), "it waits")
        disk = BlockableDisk(member.wal)
        disk.block()
        leaving = asyncio.ensure_future(member.request(DeleteRangeRequest(key=b"l/predecessor")))
        await until(disk.waiting.is_set, "the predecessor is being deleted")
        stream.cancel()
        await run_pending()
        disk.unblock()
        await leaving
        await until(lambda: b"l/5" not in harness.keys, "its key is deleted")


async def test_election_does_not_report_the_leader_of_a_nested_election(tmp_path):
    async with lock_service(tmp_path) as harness:
        member = harness.member

        async def leaders():
            client, _ = harness.call("/v3electionpb.Election/Leader", LeaderRequest(name=b"e"))
            await until(lambda: client.final_statuses, "the response")
            return [LeaderResponse.FromString(each).kv.value for each in client.responses]

        await member.request(PutRequest(key=b"e/eu/1", value=b"nested"))
        observer, _ = harness.call("/v3electionpb.Election/Observe", LeaderRequest(name=b"e"))
        await until(lambda: len(member.storage.watchers), "it waits for a leader")
        await member.request(PutRequest(key=b"e/eu/2", value=b"nested"))
        assert await leaders() == []
        await member.request(PutRequest(key=b"e/1", value=b"own"))
        assert await leaders() == [b"own"]
        await until(lambda: observer.responses, "the leader")
        assert [LeaderResponse.FromString(each).kv.value for each in observer.responses] == [b"own"]


async def test_local_watch_ends_on_compaction_and_raises_on_rejection(
    tmp_path: Path,
) -> None:
    async with lock_service(tmp_path) as harness:
        await harness.member.request_all(*[PutRequest(key=b"a")] * 3)
        await harness.member.request(CompactionRequest(revision=3))
        client = LocalClient(
            harness.channel, harness.member.services.authenticator, RecordedStream().stream
        )
        compacted = WatchCreateRequest(key=b"a", start_revision=1)
        on_event = Mock()
        await client.watch(on_event, compacted)
        on_event.assert_not_called()
        with pytest.raises(LocalCallError, match="watcher range is empty"):
            await client.watch(on_event, WatchCreateRequest(key=b"b", range_end=b"a"))
        assert not harness.member.services.watch.streams


@pytest.mark.medium
async def test_repeated_campaign_updates_its_value_or_keeps_the_old_one(tmp_path: Path) -> None:
    async with lock_service(tmp_path) as harness:
        await harness.member.request(PrefixQuota(max_bytes=10))
        for value, stored in (
            (b"a", [(b"a", 1)]),
            (b"a", [(b"a", 1)]),
            (b"b", [(b"b", 2)]),
            (b"exceeds the quota", [(b"b", 2)]),
        ):
            request = CampaignRequest(name=b"e", lease=5, value=value)
            client, _ = harness.call("/v3electionpb.Election/Campaign", request)
            await until(lambda client=client: client.final_statuses, "the end")
            assert (client.final_statuses == [None]) == (value == stored[0][0])
            found = await harness.member.request(RangeRequest(key=b"e/5"))
            assert [(kv.value, kv.version) for kv in found.kvs] == stored


async def test_lock_waiter_fails_if_its_key_is_recreated(tmp_path: Path) -> None:
    async with lock_service(tmp_path) as harness:
        waiting = await harness.start_waiter()
        harness.member.submit(
            RequestKind.DELETE_RANGE, DeleteRangeRequest(key=b"l", range_end=b"m")
        )
        harness.member.submit(RequestKind.PUT, PutRequest(key=b"l/6"))
        await until(lambda: waiting.final_statuses, "the end")
        assert waiting.final_statuses == [Status(Code.UNKNOWN, "mutex: session is expired")]


async def test_election_observer_continues_after_a_compaction(tmp_path: Path) -> None:
    async with lock_service(tmp_path) as harness:
        member = harness.member
        client, _ = harness.call("/v3electionpb.Election/Observe", LeaderRequest(name=b"e"))
        await until(lambda: len(member.storage.watchers), "it waits for a leader")
        (watch,) = member.services.watch.streams
        (watcher,) = watch.watchers
        member.storage.watchers.remove(watcher)
        await member.request(PutRequest(key=b"e/1"))
        watch.on_compacted(watcher, 3)  # as the hub does to a slow watcher
        await until(lambda: client.responses or client.final_statuses, "a response")
        assert [LeaderResponse.FromString(each).kv.key for each in client.responses] == [b"e/1"]
