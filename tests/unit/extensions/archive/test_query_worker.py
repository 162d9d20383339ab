"""Historical queries read the cluster's own history, including across a restore."""

import random
import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from rusd.extensions.archive.codec import Keyring
from rusd.extensions.archive.errors import ArchiveError, GapError, TargetError
from rusd.extensions.archive.layout import new_timeline_name
from rusd.extensions.archive.objectstore.connect import open_store
from rusd.extensions.archive.query_client import QUERY_HISTORY, QUERY_KEYS_AT
from rusd.extensions.archive.query_worker import QueryServer
from rusd.mvcc.store.encoding import U64
from rusd.pb import insight_pb2 as pb
from rusd.pb.archive_pb2 import Changes, Parent, Row
from rusd.pb.kv_pb2 import Event, KeyValue
from rusd.pb.rpc_pb2 import CompactionRequest
from rusd.statemachine.revision_authors import AUTHOR_ROW_PREFIX
from tests.support.archive.harness import ArchiveHarness
from tests.support.archive.timeline_builder import TimelineBuilder, corrupt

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


@pytest.fixture
def server(built: TimelineBuilder) -> Iterator[QueryServer]:
    with closing(QueryServer(built.store, Keyring(), built.name)) as server:
        yield server


def get_keys(server: QueryServer, request: pb.KeysAtRequest) -> pb.KeysAtResponse:
    return pb.KeysAtResponse.FromString(
        server.respond(QUERY_KEYS_AT, request.SerializeToString(), 0)
    )


def get_history(server: QueryServer, request: pb.ArchivedHistoryRequest) -> pb.HistoryResponse:
    return pb.HistoryResponse.FromString(
        server.respond(QUERY_HISTORY, request.SerializeToString(), 0)
    )


def page_of(server: QueryServer, request: pb.ArchivedHistoryRequest) -> tuple[list[int], bool]:
    response = get_history(server, request)
    return [each.event.kv.mod_revision for each in response.revisions], response.more


def written_by(user: bytes, revision: int) -> list[Changes]:
    return [Changes(state=[Row(name=AUTHOR_ROW_PREFIX + U64.pack(revision), value=user)])]


def test_keys_at_returns_the_range_and_its_adjacent_revisions(
    built: TimelineBuilder, server: QueryServer
) -> None:
    for key in b"c", b"a", b"b", b"d":
        built.write(key)
    built.write(b"c", None)
    for at, kvs, expected in (
        ({"revision": 1}, [], pb.KeysAtResponse(revision=1, later=2)),
        ({"revision": 2}, [2], pb.KeysAtResponse(revision=2, time=20, earlier=1, later=4)),
        ({"time": 59}, [4, 2], pb.KeysAtResponse(revision=5, time=50, earlier=3, later=6)),
        ({"time": 99}, [4], pb.KeysAtResponse(revision=6, time=60, earlier=5)),
    ):
        expected.kvs.extend(built.kvs[each] for each in kvs)
        request = pb.KeysAtRequest(key=b"b", range_end=b"d", at=pb.HistoryPoint(**at))
        assert get_keys(server, request) == expected
    with pytest.raises(TargetError, match="ends at log index 60,"):
        get_keys(server, keys_at(7))
    built.write()
    assert [*get_keys(server, keys_at(7, b"a")).kvs] == [built.kvs[7]]


def test_history_returns_events_with_their_times_and_users(
    built: TimelineBuilder, server: QueryServer
) -> None:
    built.write()
    built.write(changes=written_by(b"ann", 3))
    built.write(value=None, changes=written_by(b"bob", 4))
    deletion = Event(type=Event.DELETE, kv=KeyValue(key=b"k", mod_revision=4))
    assert [*get_history(server, history(1)).revisions] == [
        pb.Revision(event=deletion, time=40, user="bob"),
        pb.Revision(event=Event(kv=built.kvs[3]), time=30, user="ann", create_time=20),
        pb.Revision(event=Event(kv=built.kvs[2]), time=20, create_time=20),
    ]
    assert page_of(server, history(3)) == ([4, 3], False)
    assert page_of(server, history(1, before=4)) == ([3, 2], False)
    for time, has_more in (30, False), (29, True):
        request = pb.ArchivedHistoryRequest(key=b"k", since=pb.HistoryPoint(time=time), limit=2)
        assert page_of(server, request) == ([4, 3], has_more)
    for revision, before in (5, 6), (6, 0):
        built.write()
        assert page_of(server, history(revision, before)) == ([revision], False)


def test_large_responses_are_paged(
    built: TimelineBuilder, server: QueryServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    for key in b"a", b"b", b"k", b"k", b"k":
        built.write(key, bytes(1 << 20))
    assert page_of(server, history(1)) == ([6, 5], True)
    for after, keys, has_more in (b"", [b"a", b"b"], True), (b"b", [b"k"], False):
        page = get_keys(server, pb.KeysAtRequest(key=b"\0", range_end=b"\0", after_key=after))
        assert ([kv.key for kv in page.kvs], page.more) == (keys, has_more)
    monkeypatch.setattr("rusd.extensions.archive.query_worker._MAX_HISTORY_BYTES", 3 << 20)
    with pytest.raises(ArchiveError, match="use a longer prefix"):
        get_keys(server, keys_at(0))


def test_queries_read_both_sides_of_a_gap(built: TimelineBuilder, server: QueryServer) -> None:
    built.write_until(3, bases=[3])
    corrupt(built.snapshots[3])  # the segments make it redundant
    built.write(b"lost")
    built.write(b"other")
    built.back_up()
    built.write()
    built.segments[4].unlink()
    assert [*get_keys(server, keys_at(6)).kvs] == [built.kvs[6]]
    assert page_of(server, history(1)) == ([6, 3, 2], False)
    assert get_keys(server, keys_at(5)) == pb.KeysAtResponse(
        kvs=[built.kvs[3]], revision=5, time=50, later=6
    )
    with pytest.raises(GapError, match="after revision 3: segment 4 "):
        get_keys(server, keys_at(4))
    with pytest.raises(TargetError, match="starts at log index 10,"):
        value_at(server, time=9)


def test_author_from_before_a_gap_does_not_extend_over_it(
    built: TimelineBuilder, server: QueryServer
) -> None:
    built.write(changes=written_by(b"ann", 2))
    built.write(changes=written_by(b"lost", 3))
    built.write(b"other", changes=written_by(b"bob", 4))
    built.back_up()
    built.write()
    built.segments[3].unlink()
    revisions = get_history(server, history(1)).revisions
    assert [each.user for each in revisions] == ["bob", "", "ann"]


def test_cache_is_used_unless_new_changes_matter(
    built: TimelineBuilder, server: QueryServer
) -> None:
    built.write_until(4, bases=[2])
    corrupt(built.snapshots[1])
    newest = get_keys(server, keys_at(0))
    corrupt(built.snapshots[2])  # from now on, only the cache can respond
    assert get_keys(server, keys_at(0)) == newest
    built.write()
    assert get_keys(server, keys_at(3)).later == 4
    assert get_keys(server, keys_at(4, b"a")).kvs == newest.kvs
    assert page_of(server, history(3, before=5)) == ([4, 3], False)
    for revision in 4, 3:  # the first query discards the cache
        with pytest.raises(GapError, match="checksum"):
            get_keys(server, keys_at(revision))
    for path in built.manifests.values():
        path.unlink()
    with pytest.raises(TargetError, match="no base backup yet"):
        get_keys(server, keys_at(0))


def test_history_omits_what_two_restores_have_undone(built: TimelineBuilder) -> None:
    built.write(changes=written_by(b"ann", 2))
    built.back_up()
    built.manifests[1].unlink()
    built.write(changes=written_by(b"undone", 3))
    child = TimelineBuilder(built.root, 5, Parent(name=built.name, shared_revision=3))
    corrupt(child.snapshots[5])
    newest = TimelineBuilder(built.root, 7, Parent(name=child.name, shared_revision=2))
    newest.write()
    with closing(QueryServer(built.store, Keyring(), newest.name)) as server:
        assert page_of(server, history(1)) == ([8, 2], False)
        last, first = get_history(server, history(1)).revisions
        assert first.user == "ann"
        assert not last.user
        with pytest.raises(GapError, match="after revision 2: the cluster was restored"):
            get_keys(server, keys_at(3))


@pytest.mark.soak
def test_history_page_has_100_revisions_by_default_and_1000_at_most(
    built: TimelineBuilder, server: QueryServer
) -> None:
    built.write_until(1002)
    request = history(1)
    for request.limit, count in (0, 100), (5000, 1000):
        assert page_of(server, request) == ([*range(1002, 1002 - count, -1)], True)
    assert get_keys(server, keys_at(1002)).time == 10_020
    at_time = pb.KeysAtRequest(key=b"k", at=pb.HistoryPoint(time=10_009))
    assert get_keys(server, at_time).revision == 1000


def test_history_takes_no_time_from_undone_revisions(built: TimelineBuilder) -> None:
    built.write()
    built.write(changes=[Changes(time=25_000, index=25, last=3)])
    child = TimelineBuilder(built.root, 2, Parent(name=built.name, shared_revision=2))
    child.write()
    with closing(QueryServer(built.store, Keyring(), child.name)) as server:
        assert [each.time for each in get_history(server, history(1)).revisions] == [30, 20]


def test_history_ends_at_an_unreadable_or_circular_parent(built: TimelineBuilder) -> None:
    for path in built.segments[1], built.manifests[1]:
        corrupt(path)
    for revision, parent in (2, built.name), (3, new_timeline_name(3, 0)):
        child = TimelineBuilder(built.root, revision, Parent(name=parent, shared_revision=1))
        child.write()
        with closing(QueryServer(built.store, Keyring(), child.name)) as server:
            assert page_of(server, history(1)) == ([revision + 1], False)
