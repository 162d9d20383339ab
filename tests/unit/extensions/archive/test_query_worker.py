"""Historical queries read the cluster's own history, including across a restore."""

import random
import re
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from rusd.extensions.archive.codec import Keyring
from rusd.extensions.archive.errors import GapError, TargetError
from rusd.extensions.archive.objectstore.connect import open_store
from rusd.extensions.archive.query_client import QUERY_HISTORY, QUERY_KEYS_AT
from rusd.extensions.archive.query_worker import QueryServer
from rusd.pb import insight_pb2 as pb
from rusd.pb.rpc_pb2 import CompactionRequest
from tests.support.archive.harness import ArchiveHarness

Query = pb.KeysAtRequest | pb.ArchivedHistoryRequest


def server_of(archive: ArchiveHarness, timeline: str) -> closing[QueryServer]:
    return closing(QueryServer(open_store(archive.url, 0), Keyring(), timeline))


def value_at(server: QueryServer, current: int = 0, **target: int) -> bytes:
    request = pb.KeysAtRequest(key=b"k", at=pb.HistoryPoint(**target)).SerializeToString()
    (kv,) = pb.KeysAtResponse.FromString(server.respond(QUERY_KEYS_AT, request, current)).kvs
    return kv.value


async def test_repeated_query_sees_later_changes(archive: ArchiveHarness) -> None:
    async with archive.run_member("data") as member:
        await archive.wait_caught_up(member)
        with server_of(archive, member.archiver.timeline) as server:
            for value in (b"a", b"b"):
                revision = await archive.put(member, value)
                assert value_at(server) == value
            later = int(archive.time()) + 50
            assert value_at(server, revision, time=later) == b"b", "the cluster is idle"
            with pytest.raises(TargetError, match="the archive ends at"):
                value_at(server, revision + 1, time=later)


def assert_same_as_fresh(
    archive: ArchiveHarness, timeline: str, server: QueryServer, request: Query
) -> None:
    kind = QUERY_KEYS_AT if isinstance(request, pb.KeysAtRequest) else QUERY_HISTORY
    with server_of(archive, timeline) as fresh:
        expected = fresh.respond(kind, request.SerializeToString(), 0)
    assert server.respond(kind, request.SerializeToString(), 0) == expected


def keys_at(revision: int, after_key: bytes = b"") -> pb.KeysAtRequest:
    return pb.KeysAtRequest(key=b"k", at=pb.HistoryPoint(revision=revision), after_key=after_key)


def history(since: int, before: int = 0) -> pb.ArchivedHistoryRequest:
    return pb.ArchivedHistoryRequest(key=b"k", since=pb.HistoryPoint(revision=since), before=before)


async def test_cached_history_gives_the_same_responses_as_a_fresh_one(
    archive: ArchiveHarness,
) -> None:
    seed = random.randrange(2**32)
    print(f"seed {seed}")
    rng = random.Random(seed)
    async with archive.run_member("data") as member:
        await archive.wait_caught_up(member)
        timeline = member.archiver.timeline
        revisions = [await archive.put(member, b"first")]
        with ExitStack() as stack:
            servers = [stack.enter_context(server_of(archive, timeline)) for _ in range(3)]
            for number in range(9):
                if number % 3:
                    revisions += [await archive.put(member, b"%d" % each) for each in range(2)]
                # The later a revision, the more likely it is that the cached history lacks it.
                before, at = (rng.choice(rng.choice((revisions, revisions[-3:]))) for _ in range(2))
                requests: list[Query] = [history(1, before), keys_at(at), keys_at(0, b"a")]
                for server, request in zip(servers, requests, strict=True):
                    assert_same_as_fresh(archive, timeline, server, request)


@pytest.mark.parametrize("query", [keys_at, history])
async def test_query_at_the_cached_base_backup_sees_the_history_before_it(
    archive: ArchiveHarness, query: Callable[[int], Query]
) -> None:
    async with archive.run_member("data") as member:
        await archive.put(member, b"a")
        base = await archive.put(member, b"b")
        await member.request(CompactionRequest(revision=base, physical=True))
        await archive.advance(member, member.archiver.settings.base_interval + 10)
        newest = await archive.put(member, b"c")
    with server_of(archive, member.archiver.timeline) as server:
        for revision in newest, base:
            assert_same_as_fresh(archive, member.archiver.timeline, server, query(revision))


async def test_repeated_query_sees_the_first_base_backup_after_a_restore(
    archive: ArchiveHarness, tmp_path: Path
) -> None:
    async with archive.run_member("data") as member:
        shared = await archive.put(member, b"shared")
    async with archive.run_member(archive.restore(f"--at={shared}")) as member:
        await archive.put(member, b"new")
    timeline = member.archiver.timeline
    (manifest,) = (x for x in archive.objects() if timeline in str(x) and "manifest" in x.name)
    with server_of(archive, timeline) as server:
        unfinished = manifest.rename(tmp_path / "unfinished")
        assert_same_as_fresh(archive, timeline, server, history(1))
        unfinished.rename(manifest)
        assert_same_as_fresh(archive, timeline, server, history(1))


async def test_query_before_the_archive_names_a_usable_revision(archive: ArchiveHarness) -> None:
    async with archive.run_member("data") as member:
        await archive.put(member, b"a")
    with server_of(archive, member.archiver.timeline) as server:
        with pytest.raises(TargetError, match="Use that revision") as raised:
            value_at(server, time=int(archive.time()) - 3600)
        (first,) = re.findall(r"revision (\d+)", str(raised.value))
        request = pb.KeysAtRequest(key=b"k", at=pb.HistoryPoint(revision=int(first)))
        response = server.respond(QUERY_KEYS_AT, request.SerializeToString(), 0)
        assert pb.KeysAtResponse.FromString(response).revision == int(first)


async def test_history_continues_in_the_parent_up_to_the_restored_point(
    archive: ArchiveHarness,
) -> None:
    async with archive.run_member("data") as member:
        shared = await archive.put(member, b"shared")
        undone = await archive.put(member, b"undone")
    async with archive.run_member(archive.restore(f"--at={shared}")) as member:
        new = await archive.put(member, b"new")
    with server_of(archive, member.archiver.timeline) as server:
        request = pb.ArchivedHistoryRequest(key=b"k", since=pb.HistoryPoint(revision=1))
        response = pb.HistoryResponse.FromString(
            server.respond(QUERY_HISTORY, request.SerializeToString(), new)
        )
        assert [each.event.kv.value for each in response.revisions] == [b"new", b"shared"]
        assert value_at(server, revision=shared) == b"shared"
        assert value_at(server, revision=new) == b"new"
        with pytest.raises(GapError, match="the cluster was restored"):
            value_at(server, revision=undone)
