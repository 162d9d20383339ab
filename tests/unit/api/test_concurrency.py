"""How waiting Lock and Election calls end, on a running member.

`tests/compat/test_locks.py` compares these services with etcd's.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from google.protobuf.message import Message

from rusd.api import errors, lock
from rusd.api.local_client import LocalCallError, LocalClient
from rusd.pb.election_pb2 import LeaderRequest, LeaderResponse
from rusd.pb.lock_pb2 import LockRequest
from rusd.pb.rpc_pb2 import CompactionRequest, LeaseGrantRequest, PutRequest, WatchCreateRequest
from rusd.wire.grpc import Code, Status
from rusd.wire.inprocess import InProcessStream
from rusd.wire.service import RequestHeaders
from tests.unit.api.fakes import RecordedStream
from tests.unit.running import Running, called_inside, running, until
from tests.unit.trio import Disk

FIRST, SECOND = LockRequest(name=b"l", lease=5), LockRequest(name=b"l", lease=6)


class Client:
    """The caller's side of a stream."""

    def __init__(self) -> None:
        self.answers: list[bytes] = []
        self.ended: list[Status | None] = []
        self.congested = False

    def message(self, data: bytes, /) -> None:
        self.answers.append(data)

    def finished(self, status: Status | None, /) -> None:
        self.ended.append(status)


class Scene:
    """A member with two leases, whose services call each other."""

    def __init__(self, member: Running) -> None:
        self.member, self.keys = member, member.keyspace.content.index
        self.calls = called_inside(member.services, member.log).in_process

    def call(self, method: str, *requests: Message) -> tuple[Client, InProcessStream]:
        client = Client()
        stream = self.calls.stream(RequestHeaders(method.encode(), {}), client)
        for request in requests:
            stream.message(request.SerializeToString())
        stream.half_close()
        return client, stream

    def lock(self, *requests: LockRequest) -> tuple[Client, InProcessStream]:
        return self.call("/v3lockpb.Lock/Lock", *requests)

    async def locked(self) -> Client:
        """Returns a client that is waiting for a lock held by another."""
        holder, _ = self.lock(FIRST)
        await until(lambda: holder.answers, "the lock")
        waiting, _ = self.lock(SECOND)
        await until(lambda: len(self.member.watchers), "it waits")
        return waiting


@asynccontextmanager
async def serving(directory: Path) -> AsyncIterator[Scene]:
    async with running(directory) as member:
        await member.ask_all(*(LeaseGrantRequest(ID=lease, TTL=60) for lease in (5, 6)))
        yield Scene(member)


async def test_who_goes_while_its_key_is_written_leaves_none_behind(tmp_path: Path) -> None:
    """A key that already existed is kept: it belongs to another call with the same lease."""
    async with serving(tmp_path) as scene:
        member = scene.member
        member.replica.max_inline_sync_bytes = -1
        disk = Disk(member.wal)
        for is_held in (False, True):
            if is_held:
                holder, _ = scene.lock(FIRST)
                await until(lambda holder=holder: holder.answers, "the lock")
            disk.stop()
            _, stream = scene.lock(FIRST)
            await until(disk.waiting.is_set, "its key is being written")
            stream.cancel()
            disk.go_on()
            for _ in range(3):
                await member.ask(PutRequest(key=b"later"))
            assert (b"l/5" in scene.keys) is is_held


async def test_a_call_has_one_message(tmp_path: Path) -> None:
    async with serving(tmp_path) as scene:
        for requests in ((), (FIRST, FIRST)):
            client, _ = scene.lock(*requests)
            (status,) = client.ended
            assert status is not None
            assert (status.code, client.answers) == (Code.INTERNAL, [])


async def test_who_waits_is_told_when_it_waits_in_vain(tmp_path: Path) -> None:
    """A waiter fails if its watch fails, which also removes its key, or if the member stops."""
    async with serving(tmp_path) as scene:
        waiting = await scene.locked()
        scene.member.services.watch.stop()
        await until(lambda: waiting.ended, "the end")
        assert waiting.ended == [Status(Code.UNKNOWN, errors.STOPPED.message)]
        await until(lambda: b"l/6" not in scene.keys, "its key is deleted")
        waiting = await scene.locked()
        scene.member.services._locks.tasks.stop()
        assert waiting.ended == [errors.STOPPED]


async def test_a_defect_ends_the_call_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    told: list[object] = []
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(lambda _, context: told.append(context["exception"]))

    async def fail(*_: object) -> None:
        raise RuntimeError("a bug")

    async with serving(tmp_path) as scene:
        with monkeypatch.context() as patched:
            patched.setattr(lock, "enqueue_waiter", fail)
            client, _ = scene.lock(FIRST)
            await until(lambda: client.ended, "the end")
        assert client.ended == [errors.INTERNAL]
        await scene.locked()


async def test_an_observer_misses_no_proclamation(tmp_path: Path) -> None:
    """That includes one in the same entry as the first, and many that queue while it is
    congested.
    """
    async with serving(tmp_path) as scene:
        values = [b"%d" % number for number in range(200)]
        client, stream = scene.call("/v3electionpb.Election/Observe", LeaderRequest(name=b"e"))
        await until(lambda: len(scene.member.watchers), "it waits for a leader")
        await scene.member.ask_all(*(PutRequest(key=b"e/1", value=each) for each in values[:2]))
        await until(lambda: len(client.answers) == 2, "both")
        client.congested = True
        for value in values[2:]:
            await scene.member.ask(PutRequest(key=b"e/1", value=value))
        assert len(client.answers) == 2
        client.congested = False
        stream.notify_writable()
        await until(lambda: len(client.answers) == 200, "all of them")
        assert [LeaderResponse.FromString(each).kv.value for each in client.answers] == values
        stream.cancel()


async def test_a_watch_ends_where_events_are_compacted_and_fails_where_it_is_refused(
    tmp_path: Path,
) -> None:
    async with serving(tmp_path) as scene:
        await scene.member.ask_all(*[PutRequest(key=b"a")] * 3)
        await scene.member.ask(CompactionRequest(revision=3))
        client = LocalClient(scene.calls, RecordedStream().stream)
        compacted = WatchCreateRequest(key=b"a", start_revision=1)
        assert [each async for each in client.watch_events(compacted)] == []
        with pytest.raises(LocalCallError, match="watcher range is empty"):
            await anext(client.watch_events(WatchCreateRequest(key=b"b", range_end=b"a")))
