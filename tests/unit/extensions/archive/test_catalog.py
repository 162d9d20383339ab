"""A restore rejects lost, corrupt, forged, swapped and replayed objects, and says what to do."""

import asyncio
import shutil
import tracemalloc
from collections.abc import Callable
from dataclasses import replace
from datetime import datetime
from os.path import dirname
from pathlib import Path

import pytest
import zstandard

from rusd.extensions.archive import catalog, layout
from rusd.extensions.archive.catalog import Catalog, find_last_segment
from rusd.extensions.archive.check import ChainChecker
from rusd.extensions.archive.codec import PLAINTEXT, ArchiveKey, Keyring
from rusd.extensions.archive.envelope import sign_and_serialize
from rusd.extensions.archive.errors import TargetError
from rusd.extensions.archive.layout import find_deleted_end, list_segments, segment_object_name
from rusd.extensions.archive.objectstore.connect import open_store
from rusd.extensions.archive.objectstore.directory import DirectoryStore
from rusd.extensions.archive.objectstore.interface import ObjectInfo, ObjectStore
from rusd.pb.archive_pb2 import Base, Header, Parent, Position
from tests.support.archive.harness import (
    DAY_S,
    ArchiveHarness,
    shorten_archive_intervals,
    write_key_file,
)
from tests.support.archive.timeline_builder import TimelineBuilder
from tests.unit.extensions.archive.test_leader import flip_bit


class SampleArchive(ArchiveHarness):
    """An encrypted archive that holds a base backup, the writes "a" and "b", another base backup,
    "c" and "d".
    """

    def __init__(self, root: Path, timeline: str, revisions: dict[bytes, int]) -> None:
        super().__init__(root)
        self.timeline = timeline
        self.revisions = revisions
        self.key_flag = f"--archive-key-file={root / 'key'}"
        self.keyring = Keyring.load(str(root / "key"))

    def segment_of(self, value: bytes) -> Path:
        """Returns the object with the change that has written a value."""
        store = open_store(self.url, 0)
        for listed in list_segments(store, self.timeline):
            (segment,) = catalog.fetch_segments(store, self.keyring, self.timeline, listed).segments
            if segment.header.end.revision == self.revisions[value]:
                return self.directory / listed.info.name
        raise AssertionError(value)

    def append_segment(
        self, key: ArchiveKey, content: bytes = b"", raw_size: int = 0, **changed: int
    ) -> None:
        """Adds a well-formed segment that continues the chain."""
        store = open_store(self.url, 0)
        tail = find_last_segment(
            store, self.keyring, layout.list_since_newest_base(store, self.timeline)
        )
        assert tail is not None
        header = Header.FromString(tail.header.SerializeToString())
        header.sequence = header.sequence + 1
        header.previous = tail.header_hash
        header.start.CopyFrom(header.end)
        header.end.index = header.end.index + 1
        header.content.raw_size = raw_size
        for name, value in changed.items():
            setattr(header.end, name, value)
        name = segment_object_name(self.timeline, header.sequence, header.sequence)
        store.create(name, sign_and_serialize(header, key, content)[1])


@pytest.fixture(scope="module")
def original_archive(tmp_path_factory: pytest.TempPathFactory) -> SampleArchive:
    archive = ArchiveHarness(tmp_path_factory.mktemp("original"))

    async def write() -> SampleArchive:
        revisions: dict[bytes, int] = {}
        async with archive.run_member("data", write_key_file(archive.root / "key")) as member:
            for value in (b"a", b"b", b"c", b"d"):
                if value == b"c":
                    await archive.advance(member, DAY_S)
                revisions[value] = await archive.put(member, value)
        return SampleArchive(archive.root, member.archiver.timeline, revisions)

    with pytest.MonkeyPatch.context() as patch:
        shorten_archive_intervals(patch)
        return asyncio.run(write())


@pytest.fixture
def sample(original_archive: SampleArchive, tmp_path: Path) -> SampleArchive:
    shutil.copytree(original_archive.directory, tmp_path / "archive")
    shutil.copy(original_archive.root / "key", tmp_path)
    copy = SampleArchive(tmp_path, original_archive.timeline, original_archive.revisions)
    copy.elapsed_s = DAY_S
    return copy


@pytest.mark.soak_except("swapped")
@pytest.mark.parametrize(
    ("tamper", "reason"),
    [
        (lambda path, _: path.unlink(), "is missing"),
        (lambda path, _: path.write_bytes(path.read_bytes()[:-9]), "it is truncated"),
        (lambda path, _: path.write_bytes(b""), "it is truncated"),
        (lambda path, _: path.write_bytes(bytes(999)), "it is not an archive object"),
        (lambda path, _: flip_bit(path), "its checksum does not match"),
        (lambda path, other: shutil.copy(other, path), "it has the content of another object"),
    ],
    ids=["missing", "truncated", "empty", "overwritten", "bit-flip", "swapped"],
)
def test_gap_needs_a_flag_that_accepts_the_loss(
    sample: SampleArchive, tamper: Callable[[Path, Path], object], reason: str
) -> None:
    intact = {path: path.read_bytes() for path in map(sample.segment_of, (b"d", b"a"))}
    tamper(*intact)
    error = sample.restore_error(sample.key_flag)
    assert reason in error
    assert f"revision {sample.revisions[b'c']} " in error
    assert "--accept-data-loss" in error
    assert sample.run("verify", sample.key_flag).exit_code == sample.run("status").exit_code == 1
    assert sample.restored_value(sample.key_flag, "--accept-data-loss") == b"c"
    assert sample.restored_value(sample.key_flag, f"--at={sample.revisions[b'a']}") == b"a"
    for path, content in intact.items():
        path.write_bytes(content)
    assert sample.run("verify", sample.key_flag).exit_code == sample.run("status").exit_code == 0
    sample.restore(sample.key_flag)


@pytest.mark.parametrize("pattern", ["*.manifest", "*.age"])
def test_older_base_backup_replaces_a_corrupt_one(sample: SampleArchive, pattern: str) -> None:
    expected = sample.restored_state(sample.key_flag)
    flip_bit(sample.objects(pattern)[-1])
    assert sample.restored_state(sample.key_flag) == expected
    assert "a restore would still succeed" in sample.run("verify", sample.key_flag).output
    flip_bit(sample.objects(pattern)[0])
    assert "has no usable base backup" in sample.restore_error(
        sample.key_flag, "--accept-data-loss"
    )


@pytest.mark.parametrize("forger", ["plaintext", "other-key", "public-key"])
def test_forged_segment_is_rejected(sample: SampleArchive, forger: str) -> None:
    write_key_file(sample.root / "other")
    keys = {
        "plaintext": PLAINTEXT,
        "other-key": Keyring.load(str(sample.root / "other")).keys[0],
        "public-key": replace(sample.keyring.keys[0], mac_key=b"a guess"),
    }
    sample.append_segment(keys[forger])
    assert "is rejected" in sample.restore_error(sample.key_flag)
    assert sample.run("status", sample.key_flag).exit_code == 1
    assert sample.restored_value(sample.key_flag, "--accept-data-loss") == b"d"


def test_segment_of_another_key_in_the_key_file_is_rejected(sample: SampleArchive) -> None:
    """The other key may have been retired because it leaked."""
    write_key_file(sample.root / "leaked")
    with (sample.root / "key").open("a") as file:
        file.write((sample.root / "leaked").read_text())
    sample.append_segment(Keyring.load(str(sample.root / "leaked")).keys[0])
    assert "belongs to another history" in sample.restore_error(sample.key_flag)


def test_authentic_segment_of_another_writer_is_not_spliced(sample: SampleArchive) -> None:
    """In a store without conditional puts, another writer has overwritten the second-to-last
    segment.
    """
    key = sample.keyring.keys[0]
    for _ in range(2):
        sample.append_segment(key)
    replaced, last = sample.objects("*.segments")[-2:]
    content = last.read_bytes()
    for path in (replaced, last):
        path.unlink()
    sample.append_segment(key, checksum=1)
    last.write_bytes(content)
    assert "two processes have written" in sample.restore_error(sample.key_flag)


def test_segment_that_lacks_its_events_is_rejected(sample: SampleArchive) -> None:
    sample.append_segment(sample.keyring.keys[0], revision=sample.revisions[b"d"] + 1)
    assert "are missing" in sample.restore_error(sample.key_flag)


def test_timeline_replayed_under_another_name_is_rejected(sample: SampleArchive) -> None:
    other = "20990101T000000Z-00000000"
    shutil.copytree(sample.directory / sample.timeline, sample.directory / other)
    assert "2 candidate timelines" in sample.restore_error(sample.key_flag)
    assert "content of another object" in sample.restore_error(
        sample.key_flag, f"--timeline={other}"
    )


def test_plaintext_timeline_is_not_restored_with_a_key(
    archive: ArchiveHarness, sample: SampleArchive
) -> None:
    async def write() -> None:
        async with archive.run_member("attacker") as member:
            await archive.put(member, b"evil")

    shutil.rmtree(sample.directory)
    asyncio.run(write())
    assert "it is not encrypted, so it cannot be authenticated" in sample.restore_error(
        sample.key_flag
    )


def test_encrypted_archive_needs_its_key(sample: SampleArchive) -> None:
    assert "Pass its secret key with --archive-key-file" in sample.restore_error()
    assert "does not contain" in sample.restore_error(write_key_file(sample.root / "other"))
    assert "all objects are authentic" in sample.run("verify", sample.key_flag).output
    result = sample.run("status")
    assert (result.exit_code, "not authenticated without the key" in result.output) == (0, True)


def test_commented_out_key_is_not_used_but_named(sample: SampleArchive) -> None:
    old = Path(sample.key_flag.partition("=")[2]).read_text()
    flag = write_key_file(path := sample.root / "edited")
    path.write_text(f"{path.read_text()}# leaked:\n# {old}")
    advice = "commented out on line 3 of --archive-key-file. Restore that line"
    assert advice in sample.restore_error(flag)
    TimelineBuilder(sample.directory)
    assert advice in sample.restore_error(flag).partition("2 candidate timelines")[2]
    path.write_text(path.read_text().replace("# AGE", "AGE"))
    assert sample.restored_value(flag, f"--timeline={sample.timeline}") == b"d"


def test_decompression_bomb_costs_no_memory(sample: SampleArchive) -> None:
    """This holds even for an authentic object, which any object is in an archive without a key."""
    compressor = zstandard.ZstdCompressor().compressobj()
    key = sample.keyring.keys[0]
    bomb = b"".join(compressor.compress(bytes(1 << 20)) for _ in range(200)) + compressor.flush()
    for raw_size, reason in (
        (100, "does not have the size"),
        (200 << 20, "exceeds the size limit"),
    ):
        sample.append_segment(key, key.encrypt(bomb), raw_size)
        tracemalloc.start()
        try:
            assert reason in sample.restore_error(sample.key_flag)
            assert tracemalloc.get_traced_memory()[1] < 50 << 20
        finally:
            tracemalloc.stop()
        sample.objects("*.segments")[-1].unlink()


def test_foreign_objects_are_ignored_and_not_counted(
    sample: SampleArchive, monkeypatch: pytest.MonkeyPatch
) -> None:
    changes = sample.directory / sample.timeline / "changes"
    for path in (sample.directory / "notes.txt", changes / "0-1-2.zst", changes / "v2-x.segments"):
        path.write_text("foreign")
    monkeypatch.setattr(layout, "_MAX_LISTED_OBJECTS", len(sample.objects()) - 2)
    assert sample.restored_value(sample.key_flag) == b"d"


def test_timeline_of_a_newer_format_is_not_silently_ignored(sample: SampleArchive) -> None:
    (sample.directory / sample.timeline / "changes" / "v3-foreign").touch()
    assert sample.restored_value(sample.key_flag) == b"d"
    newer = "20990101T000000Z-00000000"
    open_store(sample.url, 0).create(f"{newer}/changes/v3-anything", b"")
    for flags in ((), (f"--timeline={newer}",)):
        assert "format 3, which needs a newer rusd" in sample.restore_error(sample.key_flag, *flags)


def test_deleted_end_is_a_gap_if_the_store_reveals_it(
    sample: SampleArchive, monkeypatch: pytest.MonkeyPatch
) -> None:
    def output(name: str) -> str:
        return f"--output={sample.root / name}"

    deleted: list[str] = []
    monkeypatch.setattr(
        DirectoryStore,
        "scan_deleted",
        lambda _, first: (n for n in deleted if n >= first and n.startswith(dirname(first))),
    )
    segments = sample.objects("*.segments")
    names = [str(path.relative_to(sample.directory)) for path in segments]
    # Retention deletes older objects, and anybody may delete objects that are no segments.
    deleted += [names[0], f"{sample.timeline}/changes/zzz"]
    assert "Warning" not in sample.run("restore", sample.key_flag, output("whole")).output
    later = "20990101T000000Z-00000000"
    deleted.append(names[0].replace(sample.timeline, later))
    result = sample.run("restore", sample.key_flag, output("earlier"))
    assert (result.exit_code, f"later timeline {later} was deleted" in result.output) == (0, True)
    store = open_store(sample.url, 0)
    deleted.append(names[-2])
    assert not find_deleted_end(store, sample.timeline, 1), "the timeline has grown since"
    deleted.append(names[-1])
    for path in segments[-2:]:
        path.unlink()
    reason = f"the end of the timeline was deleted, from {names[-2]} on"
    assert reason in sample.restore_error(sample.key_flag)
    for command in "status", "verify":
        result = sample.run(command, sample.key_flag)
        assert (result.exit_code, reason in result.output) == (1, True)
    sample.restore(sample.key_flag, "--accept-data-loss")


def test_unreadable_timeline_is_a_candidate(
    sample: SampleArchive, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = open_store(sample.url, 0)
    objects = [*store.scan(), ObjectInfo("20990101T000000Z-00000000/", 0, 0, "unreadable")]
    monkeypatch.setattr(store, "scan", lambda *_: iter(objects))
    assert len(Catalog(store, sample.keyring).candidate_timelines()) == 2
    _, unreadable = layout.list_archive(store).values()
    assert "may not read the directory 2099" in unreadable.unreadable_reason


def test_timeline_behind_a_symbolic_link_is_not_overlooked(sample: SampleArchive) -> None:
    """A restore would otherwise take the timeline that it has superseded for the newest."""
    (sample.directory / "20990101T000000Z-00000000").symlink_to("unmounted")
    (sample.directory / "latest").symlink_to(sample.timeline)
    store = open_store(sample.url, 0)
    assert len(Catalog(store, sample.keyring).candidate_timelines()) == 2
    reasons = [each.unreadable_reason for _, each in sorted(layout.list_archive(store).items())]
    assert ["symbolic link" in each for each in reasons] == [False, True]


@pytest.mark.parametrize("pattern", ["*.segments", "*.manifest", "*.db.zst*"])
def test_object_that_is_a_symbolic_link_is_reported(sample: SampleArchive, pattern: str) -> None:
    path = sample.objects(pattern)[-1]
    path.symlink_to(path.rename(sample.directory.parent / "moved"))
    checker = ChainChecker(sample.timeline, sample.keyring)
    assert "is a symbolic link" in checker.check(open_store(sample.url, 0)).failure


def test_restore_finds_segments_that_were_merged_after_the_listing(
    sample: SampleArchive, monkeypatch: pytest.MonkeyPatch
) -> None:
    def list_and_merge(store: ObjectStore, _after: str) -> dict[str, layout.TimelineListing]:
        listings = layout.list_archive(store)
        paths = sample.objects("*.segments")[:-1]
        merged = sample.directory / segment_object_name(sample.timeline, 1, len(paths))
        merged.write_bytes(b"".join(path.read_bytes() for path in paths))
        for path in paths:
            path.unlink()
        return listings

    monkeypatch.setattr(catalog, "list_archive", list_and_merge)
    assert sample.restored_value(sample.key_flag) == b"d"


@pytest.mark.parametrize(
    ("parent", "origin"),
    [
        (Parent(), "it has no parent timeline"),
        (Parent(name="p", shared_revision=5, superseded_at=3), "continues p"),
        (Parent(name="p"), "forked from p by a restore"),
        (Parent(name="p", shared_revision=5), "forked from p at revision 5 by a restore"),
    ],
)
def test_timeline_is_described_by_its_newest_valid_object(
    tmp_path: Path, parent: Parent, origin: str
) -> None:
    def describe() -> str:
        return built.catalog().describe_timeline(built.catalog().choose_timeline())

    built = TimelineBuilder(tmp_path, parent=parent)
    built.write_until(3, bases=[2])
    for revision, paths in ((3, built.segments), (2, built.snapshots)):
        end = (
            f"log index {revision}0, revision {revision} ({datetime.fromtimestamp(10 * revision)})"
        )
        assert describe().startswith(f"ends at {end}; {origin}")
        for path in paths.values():
            path.write_bytes(b"")
    assert describe() == "it is corrupt, or cannot be read with the given key"


def test_missing_archive_or_timeline_is_named(built: TimelineBuilder) -> None:
    with pytest.raises(TargetError, match="there is no timeline other"):
        built.catalog().choose_timeline("other")
    shutil.rmtree(built.root / built.name)
    with pytest.raises(TargetError, match="there is no archive at this URL"):
        built.catalog().choose_timeline()


@pytest.mark.parametrize("disguise", ["forged names", "corruption", "newer format"])
def test_parent_that_may_have_grown_is_a_candidate(built: TimelineBuilder, disguise: str) -> None:
    TimelineBuilder(built.root, 2, Parent(name=built.name, superseded_at=1))
    assert len(built.catalog().candidate_timelines()) == 1
    built.write()
    for path in list(built.root.glob(f"{built.name}/*/*")):
        if disguise == "corruption":
            path.write_bytes(b"")
        elif disguise == "newer format":
            path.rename(path.with_name(path.name.replace("v2-", "v3-")))
    if disguise == "forged names":
        for sequence in range(3, 20):
            (built.root / segment_object_name(built.name, sequence, sequence)).touch()
    assert len(built.catalog().candidate_timelines()) == 2


def test_broken_chain_names_its_cause(built: TimelineBuilder) -> None:
    built.write(start=Position(index=15))
    failure = ChainChecker(built.name, Keyring()).check(built.store).failure
    assert failure.endswith("follows a gap: the log entries 11 to 15 were not archived")
    built.back_up(base=Base(segment_hash=b"another writer's"))
    assert "another history" in ChainChecker(built.name, Keyring()).check(built.store).failure


def test_gap_is_not_blamed_on_another_object(built: TimelineBuilder) -> None:
    built.write_until(5)
    built.segments[3].unlink()
    built.segments[4].write_bytes(b"")
    failure = ChainChecker(built.name, Keyring()).check(built.store).failure
    assert failure == f"segment 3 of timeline {built.name} is missing"


def test_first_segment_is_described_without_a_time() -> None:
    header = Header(end=Position(index=3, revision=2))
    assert catalog.describe_end(header) == "log index 3, revision 2"
