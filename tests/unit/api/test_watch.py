"""The Watch service: requests, progress notifications and the end of a stream."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

import rusd.api.watch
from rusd.api import errors
from rusd.api.watch import WatchStream
from rusd.mvcc import watch
from rusd.pb.kv_pb2 import Event
from rusd.pb.rpc_pb2 import (
    PutRequest,
    WatchCreateRequest,
    WatchProgressRequest,
    WatchRequest,
    WatchResponse,
)
from rusd.statemachine.entry import RequestKind
from tests.unit.api.fakes import RecordedStream
from tests.unit.running import CLUSTER_ID, MEMBER_ID, Running, running


class Scene:
    """A running member whose Watch service has one stream."""

    def __init__(self, member: Running) -> None:
        self.member, self.service, self.watchers = member, member.services.watch, member.watchers
        self.client = RecordedStream()
        (method,) = self.service.methods()
        handler = method.open(self.client.stream)
        assert isinstance(handler, WatchStream)
        self.stream = handler

    def create(self, **fields: Any) -> None:
        self.send(create_request=WatchCreateRequest(**fields))

    def ask_progress(self) -> None:
        self.send(progress_request=WatchProgressRequest())

    def send(self, **fields: Any) -> None:
        self.stream.message(WatchRequest(**fields).SerializeToString())

    async def put(self, key: bytes, value: bytes = b"v") -> None:
        await self.member.propose(RequestKind.PUT, PutRequest(key=key, value=value))

    async def responses(self, count: int) -> list[WatchResponse]:
        """Waits for exactly `count` responses since the last call, and returns them."""
        sent = await self.client.messages(count)
        assert len(sent) == count
        found = [WatchResponse.FromString(message) for message in sent]
        sent.clear()
        for response in found:
            ids = (response.header.cluster_id, response.header.member_id)
            assert ids == (CLUSTER_ID, MEMBER_ID)
        return found

    async def response(self) -> WatchResponse:
        (response,) = await self.responses(1)
        return response


@asynccontextmanager
async def watching(directory: Path, *flags: str) -> AsyncIterator[Scene]:
    async with running(directory, *flags) as member:
        scene = Scene(member)
        yield scene
        scene.stream.closed()
        assert not len(scene.watchers)


def brief(response: WatchResponse) -> tuple[int, list[tuple[Any, bytes, int]]]:
    """Returns a response's watch ID, and the type, key and revision of each event."""
    events = [(event.type, event.kv.key, event.kv.mod_revision) for event in response.events]
    return response.watch_id, events


async def test_progress_is_told_when_all_watchers_have_their_events(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Even during a broadcast, no revision is reported before its events are delivered."""
    monkeypatch.setattr(watch, "_WATCHERS_PER_STEP", 1)
    monkeypatch.setattr(watch, "_TIME_SLICE_S", 0)

    async with watching(tmp_path) as scene:
        for number in range(50):
            scene.create(key=b"%02d" % number, range_end=b"\x00", progress_notify=True)
        await scene.responses(50)
        put = asyncio.create_task(scene.put(b"x"))
        await scene.client.messages(1)
        assert scene.watchers.synced_revision == 1
        scene.ask_progress()
        scene.service._notify_progress()
        await put
        sent = [WatchResponse.FromString(m) for m in await scene.client.messages(51)]
        while sent[-1].watch_id != -1:
            sent = [WatchResponse.FromString(m) for m in scene.client.sent]
            await asyncio.sleep(0)
        events = 0
        for response in sent:
            events += len(response.events)
            if not response.events:
                assert response.header.revision == (2 if events == 50 else 1)
        assert (events, sent[-1].header.revision) == (50, 2)
        scene.client.sent.clear()


async def test_quiet_watchers_that_want_it_are_told_how_far_the_keyspace_is(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The notifications are spread over several event loop iterations."""
    monkeypatch.setattr(rusd.api.watch, "_PROGRESS_BATCH_WATCHERS", 1)

    async with watching(tmp_path) as scene:
        scene.create(key=b"quiet", progress_notify=True)
        scene.create(key=b"busy", progress_notify=True)
        scene.create(key=b"other")
        await scene.responses(3)
        await scene.put(b"busy")
        await scene.response()
        scene.service._notify_progress()
        response = await scene.response()
        assert (response.watch_id, response.header.revision) == (0, 2)
        assert not response.events
        scene.service._notify_progress()
        assert [r.watch_id for r in await scene.responses(2)] == [0, 1]


async def test_progress_is_told_at_the_interval(tmp_path: Path) -> None:
    async with watching(tmp_path, "--watch-progress-notify-interval=50ms") as scene:
        scene.create(key=b"a", progress_notify=True)
        sent = await scene.client.messages(4)
        told = [WatchResponse.FromString(message) for message in sent[1:4]]
        assert [(r.watch_id, len(r.events)) for r in told] == [(0, 0)] * 3


async def test_a_stream_ends_alone_and_leaves_nothing_behind(tmp_path: Path) -> None:
    """A stream survives a half-close after the first request, which simple clients send."""
    async with watching(tmp_path) as scene:
        (method,) = scene.service.methods()
        malformed = RecordedStream()
        method.open(malformed.stream).message(b"\xff\xff")
        assert malformed.ended == [errors.MALFORMED_REQUEST]
        scene.create(key=b"a")
        scene.stream.half_closed()
        assert (await scene.response()).created
        await scene.put(b"a")
        assert brief(await scene.response()) == (0, [(Event.PUT, b"a", 2)])
        assert scene.client.ended == []
        scene.stream.closed()
        await scene.put(b"a")
        assert scene.client.sent == []
        assert not scene.service.streams
        assert not scene.member.keyspace.has_watchers


async def test_a_stopping_member_ends_its_streams(tmp_path: Path) -> None:
    async with watching(tmp_path) as scene:
        scene.create(key=b"a")
        await scene.response()
        scene.service.stop()
        assert scene.client.ended == [errors.STOPPED]
        assert not len(scene.watchers)
