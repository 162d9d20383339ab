"""Tests of the client for the worker process that serves historical queries from the archive."""

import asyncio
from dataclasses import dataclass
from pathlib import Path

import pytest

from rusd.extensions.archive.query_client import QUERY_KEYS_AT, QueryClient, QueryError
from rusd.pb import insight_pb2 as pb
from rusd.pb.archive_pb2 import Settings
from tests.support.archive.timeline_builder import TimelineBuilder, corrupt
from tests.support.files import extract_fixture
from tests.support.inprocess_member import until
from tests.support.upgrade.record_fixtures import ARCHIVE_FIXTURES


@dataclass
class Location:
    settings: Settings
    timeline: str = ""


async def test_stopped_query_worker_leaves_no_temporary_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This holds even during a read: the archive may be encrypted, and the worker's copy is not."""
    extract_fixture(max(ARCHIVE_FIXTURES.iterdir()), tmp_path)
    scratch = tmp_path / "scratch"
    scratch.mkdir()
    monkeypatch.setenv("TMPDIR", str(scratch))
    settings = Settings(url=f"file://{tmp_path / 'archive'}")
    client = QueryClient(Location(settings), "")
    request = pb.KeysAtRequest(key=b"\0", range_end=b"\0")
    response = await client.query(QUERY_KEYS_AT, request.SerializeToString(), 0)
    assert b"changed" in {kv.key for kv in pb.KeysAtResponse.FromString(response).kvs}
    (worker_directory,) = scratch.iterdir()
    (worker_directory / "unpacked").touch()
    client.stop()
    await until(lambda: not [*scratch.iterdir()], "it is empty")


async def revision_at(client: QueryClient, revision: int) -> int:
    request = pb.KeysAtRequest(key=b"k", at=pb.HistoryPoint(revision=revision)).SerializeToString()
    return pb.KeysAtResponse.FromString(await client.query(QUERY_KEYS_AT, request, 0)).revision


async def test_each_query_gets_its_own_response(
    built: TimelineBuilder, monkeypatch: pytest.MonkeyPatch
) -> None:
    built.write_until(16)
    location = Location(Settings(url=built.root.as_uri()), "unknown")
    client = QueryClient(location, "")
    try:
        with pytest.raises(QueryError, match="there is no timeline unknown"):
            await revision_at(client, 1)
        location.timeline = built.name
        *accepted, rejected = (asyncio.create_task(revision_at(client, n)) for n in range(1, 18))
        with pytest.raises(QueryError, match="too many queries"):
            await rejected
        assert await asyncio.gather(*accepted) == [*range(1, 17)]
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await revision_at(client, 1)
        assert await revision_at(client, 2) == 2
        with monkeypatch.context() as patch:
            patch.setattr("rusd.extensions.archive.query_client._QUERY_TIMEOUT_S", 0)
            with pytest.raises(QueryError, match="TimeoutError"):
                await revision_at(client, 3)
        assert await revision_at(client, 4) == 4
        corrupt(built.snapshots[1])
        assert await revision_at(client, 5) == 5, "the worker and its cache are kept"
        location.settings.key_id = b"key"
        with pytest.raises(QueryError, match="this member has no --archive-key-file"):
            await revision_at(client, 1)
    finally:
        client.stop()


async def test_cancelling_a_waiting_query_spares_the_running_one(built: TimelineBuilder) -> None:
    built.write_until(2)
    client = QueryClient(Location(Settings(url=built.root.as_uri()), built.name), "")
    try:
        running, waiting = (asyncio.create_task(revision_at(client, n)) for n in (1, 2))
        await asyncio.sleep(0)
        waiting.cancel()
        assert await running == 1
    finally:
        client.stop()
