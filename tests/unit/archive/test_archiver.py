"""What the leader writes into the archive can be brought back, to any moment."""

import asyncio
import random
import shutil
import time
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

import pyrage
import pytest
from click.testing import CliRunner

from rusd.archive.codec import Codec
from rusd.archive.search import Answers
from rusd.archive.searcher import HISTORY, KEYS_AT
from rusd.cli.archive import archive
from rusd.environment import REAL
from rusd.mvcc.hashing import HashResult
from rusd.pb.insight_pb2 import (
    ArchivedHistoryRequest,
    HistoryResponse,
    KeysAtRequest,
    KeysAtResponse,
    Moment,
)
from rusd.pb.rpc_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    HashKVRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    RangeRequest,
)
from rusd.statemachine.timeline import earlier_id, id_of
from rusd.storage.objects import StoreError, opened
from tests.unit.running import Running, running, until


class Seen(NamedTuple):
    """The keys at a revision."""

    revision: int
    keys: list[object]


async def seen(member: Running, revision: int = 0) -> Seen:
    found = await member.ask(RangeRequest(key=b"\0", range_end=b"\0", revision=revision))
    return Seen(found.header.revision, list(found.kvs))


async def archived(member: Running) -> None:
    """Returns when the store has all that the member has."""
    assert member.archiver is not None
    archiver, now = member.archiver, time.time()
    await until(lambda: archiver.complete_until > now, "the archive is complete")


def restored(url: str, *flags: str) -> str:
    """Runs `rusd archive restore`."""
    done = CliRunner().invoke(archive, ["restore", url, *flags], catch_exceptions=False)
    assert done.exit_code == 0, done.output
    return done.output


async def change(member: Running, draw: random.Random) -> None:
    """Some changes of all kinds."""
    lease = (await member.ask(LeaseGrantRequest(TTL=1000))).ID
    for _ in range(draw.randrange(1, 40)):
        key = b"k%d" % draw.randrange(30)
        if draw.random() < 0.2:
            await member.ask(DeleteRangeRequest(key=key, range_end=b"k9"))
        else:
            size = draw.choice((0, 10, 5000))
            value = draw.randbytes(size)
            await member.ask(PutRequest(key=key, value=value, lease=draw.choice((0, lease))))


async def test_each_moment_comes_back(tmp_path: Path) -> None:
    seed = random.SystemRandom().randrange(1 << 32)
    print(f"seed {seed}")
    draw, url = random.Random(seed), f"file://{tmp_path / 'archive'}"
    key = tmp_path / "key"
    key.write_text(f"{pyrage.x25519.Identity.generate()}\n")
    encrypted = f"--archive-key-file={key}"
    moments: list[Seen] = []
    async with running(tmp_path / "before", f"--archive-url={url}", encrypted) as member:
        for number in range(6):
            await change(member, draw)
            moments.append(await seen(member))
            if number == 3:
                await member.ask(CompactionRequest(revision=moments[1].revision, physical=True))
            if number % 2:
                await archived(member)
        hashed = await member.ask(HashKVRequest())
        last = moments[-1].revision
    assert all(path.suffix == ".age" for path in (tmp_path / "archive").rglob("*.*"))
    restored(url, encrypted, f"--data-dir={tmp_path / 'last'}", "--bump-revision=0")
    async with running(tmp_path / "last") as member:
        assert (await seen(member))[1] == moments[-1].keys
        await until(lambda: member.keyspace.swept == member.keyspace.compacted, "it is swept")
        assert (await member.ask(HashKVRequest())).hash == hashed.hash
    for number, moment in enumerate(moments[1:]):
        data = tmp_path / f"at-{number}"
        restored(url, encrypted, f"--data-dir={data}", f"--at={moment.revision}")
        async with running(data) as member:
            found = await seen(member)
            assert found.keys == moment.keys
            assert found.revision > last


async def test_who_asks_again_hears_of_what_has_changed_since(tmp_path: Path) -> None:
    store = opened(f"file://{tmp_path / 'archive'}")
    answers, everything = Answers(store, Codec(), ""), KeysAtRequest(key=b"\0", range_end=b"\0")
    async with running(tmp_path / "data", f"--archive-url=file://{tmp_path / 'archive'}") as member:
        for key in (b"a", b"b"):
            await member.ask(PutRequest(key=key))
            await archived(member)
            answer = answers.answer(KEYS_AT, everything.SerializeToString())
            found = KeysAtResponse.FromString(answer)
            assert (found.revision, list(found.kvs)) == await seen(member)


async def test_a_store_that_fails_for_too_long_costs_no_change(tmp_path: Path) -> None:
    """More waits than the disk may hold: that is given up, and written again from the tables."""
    url = f"file://{tmp_path / 'archive'}"
    store = opened(url)
    put, failures = store.put, list[str]()

    def refused(name: str, _: bytes) -> None:
        failures.append(name)
        raise StoreError("no room")

    environment = replace(REAL, store=lambda _: store)
    flags = f"--archive-url={url}", "--archive-spool=100000"
    async with running(tmp_path / "data", *flags, environment=environment) as member:
        await archived(member)
        with patch.object(store, "put", refused):
            while member.archiver is not None and member.archiver.writes_changes:
                await member.ask(PutRequest(key=b"k", value=random.randbytes(5000)))
                await asyncio.sleep(0.1)
        assert failures
        assert store.put == put
        await archived(member)
        found = await seen(member)
    restored(url, f"--data-dir={tmp_path / 'last'}", "--bump-revision=0")
    async with running(tmp_path / "last") as member:
        assert await seen(member) == found


async def test_the_next_leader_knows_how_far_the_archive_is_behind(tmp_path: Path) -> None:
    """It brings what the one before could not bring, which is older than its own object."""
    url, late = f"file://{tmp_path / 'archive'}", 0.0
    store = opened(url)
    environment = replace(REAL, store=lambda _: store, time=lambda: time.time() + late)

    def member() -> AbstractAsyncContextManager[Running]:
        return running(tmp_path / "data", f"--archive-url={url}", environment=environment)

    async with member() as before:
        await archived(before)
        with patch.object(store, "put", side_effect=StoreError("no room")):
            await before.ask(PutRequest(key=b"k", value=b"v"))
    shutil.rmtree(tmp_path / "data" / "archive", ignore_errors=True)  # as if on another disk
    late = 1000.0
    async with member() as leader:
        archiver = leader.archiver
        assert archiver is not None
        with patch.object(store, "put", side_effect=StoreError("no room")):
            await until(lambda: bool(archiver.uploads.waiting), "there are changes")
            assert archiver.behind > late
        await until(lambda: archiver.behind < late, "the archive is complete")


async def test_a_member_restores_its_archive_by_itself(tmp_path: Path) -> None:
    flags = f"--archive-url=file://{tmp_path / 'archive'}", "--archive-verify"
    async with running(tmp_path / "data", *flags, "--archive-base-interval=4s") as member:
        lease = (await member.ask(LeaseGrantRequest(TTL=1000))).ID
        await member.ask(PutRequest(key=b"k", value=b"v", lease=lease))
        archiver = member.archiver
        assert archiver is not None
        await until(lambda: archiver.is_verified is not None, "it was tried")
        assert archiver.is_verified


async def test_verify_says_what_it_has_compared(tmp_path: Path) -> None:
    url = f"file://{tmp_path / 'archive'}"
    async with running(tmp_path / "data", f"--archive-url={url}") as member:
        await member.ask(PutRequest(key=b"k", value=b"v"))

        def verified() -> str:
            return CliRunner().invoke(archive, ["verify", url], catch_exceptions=False).output

        async with asyncio.timeout(60):  # the hash comes some seconds after the base
            await archived(member)
            while "is as the cluster had it" not in verified():
                await archived(member)
        await member.ask(PutRequest(key=b"later"))
        await archived(member)
    assert "revision 2 with 1 keys is as the cluster had it; later ones, up to 3," in verified()
    with patch("rusd.archive.verifying.run", return_value=HashResult(0, 2, -1)):
        assert "revision 2 of the archive is not what the cluster had" in verified()


async def test_a_cluster_that_begins_anew_does_not_hide_the_one_before(tmp_path: Path) -> None:
    """Its disk was lost, and the same command was started on an empty one."""
    url = f"file://{tmp_path / 'archive'}"
    async with running(tmp_path / "first", f"--archive-url={url}") as member:
        await member.ask(PutRequest(key=b"k", value=b"v"))
        await archived(member)
        found, name = await seen(member), member.applier.timeline
    async with running(tmp_path / "empty", f"--archive-url={url}") as member:
        await archived(member)
        messages = [each.message for source in member.diagnostics for each in source()]
        assert "the archive also contains another history" in messages
    done = CliRunner().invoke(archive, ["restore", url, f"--data-dir={tmp_path / 'none'}"])
    assert "--timeline names one" in done.output
    restored(url, f"--data-dir={tmp_path / 'last'}", f"--timeline={name}")
    async with running(tmp_path / "last", f"--archive-url={url}") as member:
        assert (await seen(member)).keys == found.keys
        await member.ask(PutRequest(key=b"k", value=b"new"))
        await archived(member)
        present = member.applier.timeline
        assert id_of(name) == earlier_id(present)
    answers = Answers(opened(url), Codec(), present)
    history = ArchivedHistoryRequest(key=b"k", since=Moment(revision=1)).SerializeToString()
    changes = HistoryResponse.FromString(answers.answer(HISTORY, history)).revisions
    assert [each.event.kv.value for each in changes] == [b"new", b"v"]
    for revision, value in ((found.revision, b"v"), (changes[0].event.kv.mod_revision, b"new")):
        asked = KeysAtRequest(key=b"k", at=Moment(revision=revision)).SerializeToString()
        (kv,) = KeysAtResponse.FromString(answers.answer(KEYS_AT, asked)).kvs
        assert kv.value == value


async def test_an_archive_that_was_removed_begins_again(tmp_path: Path) -> None:
    url, passed = f"file://{tmp_path / 'archive'}", 0.0
    environment = replace(REAL, now=lambda: time.monotonic() + passed)
    flags = tmp_path / "data", f"--archive-url={url}"
    async with running(*flags, environment=environment) as member:
        await member.ask(PutRequest(key=b"k", value=b"v"))
        await archived(member)
        shutil.rmtree(tmp_path / "archive")
        passed = 100.0
        await until(lambda: any((tmp_path / "archive").rglob("*.db.zst")), "there is a base")
        found = await seen(member)
    restored(url, f"--data-dir={tmp_path / 'last'}", "--bump-revision=0")
    async with running(tmp_path / "last") as member:
        assert await seen(member) == found


@pytest.mark.parametrize("is_archived", [True, False])
async def test_a_key_does_not_outlive_a_short_lease(tmp_path: Path, is_archived: bool) -> None:
    """The lease has come and gone between two objects of the archive, or while there was none."""
    flag = f"--archive-url=file://{tmp_path / 'archive'}"
    async with running(tmp_path / "data", flag) as member:
        await archived(member)
    async with running(tmp_path / "data", *[flag] * is_archived) as member:
        lease = (await member.ask(LeaseGrantRequest(TTL=1000))).ID
        await member.ask(PutRequest(key=b"lock", lease=lease))
        locked = await member.ask(PutRequest(key=b"k"))
        await member.ask(LeaseRevokeRequest(ID=lease))
    async with running(tmp_path / "data", flag) as member:
        await archived(member)
    restored(
        flag.removeprefix("--archive-url="),
        f"--data-dir={tmp_path / 'last'}",
        f"--at={locked.header.revision}",
    )
    async with running(tmp_path / "last") as member:
        assert len((await seen(member)).keys) == 2
        assert [each.id for each in member.lessor] == [lease]


async def test_what_the_archive_missed_has_its_own_times(tmp_path: Path) -> None:
    """The member ran without an archive for a while."""
    url = f"file://{tmp_path / 'archive'}"
    async with running(tmp_path / "data", f"--archive-url={url}") as member:
        await archived(member)
    moments: list[tuple[int, Seen]] = []
    async with running(tmp_path / "data") as member:
        for number in range(3):
            await member.ask(PutRequest(key=b"k%d" % number))
            moments.append((int(time.time()) + 1, await seen(member)))
            await until(lambda: time.time() > moments[-1][0] + 1, "the next second")
    async with running(tmp_path / "data", f"--archive-url={url}") as member:
        await archived(member)
    for second, moment in moments:
        data = tmp_path / str(second)
        at = datetime.fromtimestamp(second).isoformat()
        restored(url, f"--data-dir={data}", f"--at={at}", "--bump-revision=0")
        async with running(data) as member:
            assert await seen(member) == moment
