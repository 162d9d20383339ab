"""Tests of the WAL: synced entries survive, torn tails are dropped, and corruption is reported."""

import os
import random
import shutil
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from rusd.raft.message import Entry, HardState
from rusd.runtime import syscalls
from rusd.storage import wal as wal_module
from rusd.storage.errors import CorruptWalError, WalDiskFullError
from rusd.storage.wal import ReadableWal, SnapshotRecord, Wal, WalLimits
from tests.support.members import wait_for
from tests.support.storage.corruption import flip_bit

SECTOR_BYTES = 512


open_wal = partial(Wal, limits=WalLimits(segment_bytes=4096))


def read_entries(log: Wal, after: int = 0) -> list[Entry]:
    return list(log.entries(after))


def segment_files(directory: Path) -> list[Path]:
    return sorted(directory.glob("*.log"))


def write_wal(*appends: list[Entry], directory: Path) -> list[int]:
    """Writes a WAL with these appends, and returns the end offset of each frame in the last
    segment.
    """
    log = open_wal(directory)
    ends = [log._offset]
    for entries in appends:
        log.append(entries)
        ends.append(log._offset)
    log.close()
    return ends


def nonzero_bytes(size: int, seed: int = 1) -> bytes:
    """Returns random nonzero bytes, so that no part of them looks unwritten."""
    source = random.Random(seed)
    return bytes(source.randrange(1, 256) for _ in range(size))


WAL_OPERATIONS = st.lists(
    st.tuples(
        st.integers(0, 4).map(lambda short: short - 1),  # how much of the log's tail is replaced
        st.lists(st.one_of(st.binary(max_size=40), st.just(b"x" * 1500)), max_size=4),
        st.booleans(),  # whether a hard state is written too
        st.sampled_from(["", "", "reopen", "drop"]),
    ),
    max_size=14,
)


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
@given(WAL_OPERATIONS, st.data())
@pytest.mark.medium
def test_wal_returns_the_last_entry_appended_at_each_index(
    tmp_path_factory: pytest.TempPathFactory,
    steps: list[tuple[int, list[bytes], bool, str]],
    data: st.DataObject,
) -> None:
    """Replaces suffixes within and across segments, and reopens and truncates the WAL."""
    directory = tmp_path_factory.mktemp("log")
    log = open_wal(directory)
    model: list[Entry] = []
    dropped = 0
    hard_state = HardState()
    for term, (shorter, bodies, with_state, then) in enumerate(steps, 1):
        first = max(len(model) + 1 - max(0, shorter) * 3, dropped + 1, 1)
        entries = [
            Entry(term, first + offset, body, len(body) % 2) for offset, body in enumerate(bodies)
        ]
        if with_state:
            hard_state = HardState(term, term * 7, first)
        log.append(entries, hard_state if with_state else None)
        if entries:
            model = [*model[: first - 1], *entries]
        if then == "reopen":
            log.close()
            log = open_wal(directory)
        elif then == "drop" and model:
            dropped = data.draw(st.integers(dropped, len(model)))
            log.drop_before(dropped + 1)
        after = max(dropped, data.draw(st.integers(0, len(model))))
        assert read_entries(log, after) == model[after:]
        assert log.last_index == len(model)
        assert log.hard_state == hard_state
        assert log.first_index <= dropped + 1
    log.close()
    log = open_wal(directory)
    assert read_entries(log, dropped) == model[dropped:]
    assert (log.last_index, log.hard_state, log.torn_tail) == (len(model), hard_state, None)
    log.close()
    shutil.rmtree(directory)


def test_segment_roll_on_full_disk_expedites_deletion_of_old_segments(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def remove_late(path: Path, is_urgent: Callable[[], bool]) -> None:
        wait_for(is_urgent, 10, "the removal to become urgent")
        path.unlink()

    monkeypatch.setattr(wal_module, "remove_in_steps", remove_late)
    log = open_wal(tmp_path, disk_space=lambda _: (4096 * (3 - len(segment_files(tmp_path))), 0))
    for index in (1, 2, 3):
        log.append([Entry(1, index, nonzero_bytes(3000))])
    log.drop_before(3)
    log.append([Entry(1, 4, nonzero_bytes(3000))])
    assert [entry.index for entry in read_entries(log)] == [3, 4]
    log.close()


def test_drop_before_deletes_only_segments_below_the_index(tmp_path: Path) -> None:
    log = open_wal(tmp_path)
    for index in range(1, 21):
        log.append([Entry(1, index, nonzero_bytes(900, index))], HardState(index, 0, index))
    names = segment_files(tmp_path)
    firsts = [int(name.stem.split("-")[1]) for name in names]
    log.drop_before(firsts[2])
    wait_for(lambda: segment_files(tmp_path) == names[2:], 10, "the removal of two segments")
    assert log.first_index == firsts[2]
    log.drop_before(1000)
    log.close()
    assert segment_files(tmp_path) == names[-1:], "the last one stays"
    log = open_wal(tmp_path)
    assert (log.first_index, log.last_index) == (firsts[-1], 20)
    assert log.hard_state == HardState(20, 0, 20)
    log.close()


def test_wal_zero_fills_extents_ahead_of_small_frames(tmp_path: Path) -> None:
    """The zero fill is written once for many frames, is not read as a frame, and ends with the
    segment.
    """
    limits = WalLimits(segment_bytes=200_000)
    writes: list[tuple[int, int]] = []

    def put(descriptor: int, data: bytes, offset: int) -> None:
        writes.append((offset, offset + len(data)))
        syscalls.write(descriptor, data, offset)

    log = Wal(tmp_path, put, limits=limits)
    entries = [Entry(1, index, nonzero_bytes(300)) for index in range(1, 591)]
    for entry in entries:
        log.append([entry])
    log.close()
    assert [end for start, end in writes if end - start > 400] == [131_072, 196_608, 200_000]
    log = Wal(tmp_path, limits=limits)
    assert (read_entries(log), log.torn_tail, log.segment_count) == (entries, None, 1)
    log.close()


def check_torn_tail_recovery(directory: Path, kept: list[Entry]) -> None:
    """Opens a WAL with a torn tail, and checks that earlier entries survive and appends work."""
    log = open_wal(directory)
    assert read_entries(log) == kept
    assert log.last_index == len(kept)
    more = Entry(2, len(kept) + 1, b"more")
    log.append([more], HardState(2))
    log.close()
    log = open_wal(directory)
    assert log.torn_tail is None
    assert read_entries(log) == [*kept, more]
    assert log.hard_state == HardState(2)
    log.close()


@pytest.mark.parametrize("start", [100, 505, 512])
def test_wal_drops_last_frame_with_any_unwritten_sectors(tmp_path: Path, start: int) -> None:
    """Sectors reach the disk in any order: a power loss leaves any subset of them."""
    origin = tmp_path / "origin"
    log = open_wal(origin)
    overhead = log._offset + 16 + 5 + 16
    while start < overhead:
        start += SECTOR_BYTES
    first = Entry(1, 1, nonzero_bytes(start - overhead))
    second = Entry(1, 2, nonzero_bytes(1400))
    log.append([first])
    begin = log._offset
    assert begin == start
    log.append([second])
    end = log._offset
    log.close()
    (segment,) = segment_files(origin)
    data = segment.read_bytes()
    sectors = list(range(begin - begin % SECTOR_BYTES, end, SECTOR_BYTES))
    for chosen in range(1, 1 << len(sectors)):
        torn = bytearray(data)
        for position, sector in enumerate(sectors):
            if chosen >> position & 1:
                # An old sector has the end of the frame before, and nothing of this one.
                since = max(begin, sector)
                torn[since : sector + SECTOR_BYTES] = bytes(sector + SECTOR_BYTES - since)
        directory = tmp_path / str(chosen)
        directory.mkdir()
        (directory / segment.name).write_bytes(torn)
        check_torn_tail_recovery(directory, [first])


def test_wal_drops_torn_frame_whose_payload_looks_like_a_frame(tmp_path: Path) -> None:
    whole = wal_module._encode_frame([b"a client may write this"])
    _, begin, end = write_wal(
        [Entry(1, 1, b"kept")],
        [Entry(1, 2, nonzero_bytes(50) + whole + nonzero_bytes(50))],
        directory=tmp_path,
    )
    (segment,) = segment_files(tmp_path)
    os.truncate(segment, end - 10)
    log = open_wal(tmp_path)
    assert log.torn_tail is not None
    assert (log.torn_tail.path, log.torn_tail.offset, log.torn_tail.size) == (
        segment,
        begin,
        end - 10 - begin,
    )
    log.close()
    check_torn_tail_recovery(tmp_path, [Entry(1, 1, b"kept")])


def test_wal_fails_to_open_after_any_bit_flip(tmp_path: Path) -> None:
    """This includes the last frame, because it may have been acknowledged."""
    origin = tmp_path / "origin"
    ends = write_wal(
        [Entry(1, 1, nonzero_bytes(30, 1))],
        [Entry(1, 2, nonzero_bytes(30, 2))],
        [Entry(1, 3, nonzero_bytes(30, 3))],
        directory=origin,
    )
    (segment,) = segment_files(origin)
    data = segment.read_bytes()
    directory = tmp_path / "flipped"
    directory.mkdir()
    path = directory / segment.name
    for byte in range(ends[-1]):
        flipped = bytearray(data)
        flipped[byte] ^= 1 << byte % 8
        path.write_bytes(flipped)
        with pytest.raises(CorruptWalError) as corruption:
            open_wal(directory)
        assert corruption.value.path == path
        assert corruption.value.offset == max((end for end in ends if end <= byte), default=0)
        assert str(path) in str(corruption.value)


def test_wal_reports_missing_or_truncated_earlier_segment_as_corruption(
    tmp_path: Path,
) -> None:
    log = open_wal(tmp_path)
    for index in range(1, 11):
        log.append([Entry(1, index, nonzero_bytes(900, index))])
    log.close()
    first, second, *_ = segment_files(tmp_path)
    second.rename(tmp_path / "away")
    missing = int(second.stem.split("-")[1])
    with pytest.raises(CorruptWalError, match=f"entry {missing} is missing"):
        open_wal(tmp_path)
    (tmp_path / "away").rename(second)
    os.truncate(first, first.stat().st_size - 5)
    with pytest.raises(CorruptWalError, match=first.name):
        open_wal(tmp_path)


@pytest.mark.parametrize("allocated", [0, 4096])
def test_wal_survives_crash_during_segment_creation(tmp_path: Path, allocated: int) -> None:
    """The hard state also survives the later deletion of the earlier segments."""
    log = open_wal(tmp_path)
    entries = [Entry(1, 1, b"a"), Entry(1, 2, b"b")]
    log.append(entries, HardState(3, 4, 2))
    log.close()
    (tmp_path / f"{2:016d}-{3:020d}.log").write_bytes(bytes(allocated))
    log = open_wal(tmp_path)
    assert read_entries(log) == entries
    log.append([Entry(3, 3, b"c")])
    log.drop_before(3)
    log.close()
    assert len(segment_files(tmp_path)) == 1
    log = open_wal(tmp_path)
    assert read_entries(log, 2) == [Entry(3, 3, b"c")]
    assert log.hard_state == HardState(3, 4, 2)
    log.close()


def raise_io_error(_: int) -> None:
    raise OSError(5, "Input/output error")


@pytest.mark.parametrize("sync", [True, False])
def test_wal_rejects_appends_after_io_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sync: bool
) -> None:
    """A successful fsync after a failed one does not prove that the earlier data is on disk."""
    fail: Callable[..., None] = lambda *_: raise_io_error(0)  # noqa: E731
    log = open_wal(tmp_path, syscalls.write_synced if sync else syscalls.write)
    monkeypatch.setattr(syscalls if sync else os, "sync_data" if sync else "pwrite", fail)
    with pytest.raises(OSError, match="Input/output error"):
        log.append([Entry(1, 1, b"a")])
    monkeypatch.undo()
    with pytest.raises(OSError, match="earlier I/O error"):
        log.append([Entry(1, 2, b"b")])
    assert log.last_index == 0
    log.close()


@pytest.mark.parametrize("step", ["allocate", "statvfs"])
def test_segment_roll_on_full_disk_keeps_pending_entries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    """Pending entries are written exactly once, despite several attempts, and so are later ones."""
    log = open_wal(tmp_path)
    log.append([Entry(1, 1, nonzero_bytes(3000))])
    before = os.statvfs(tmp_path)

    def full(*_: object) -> Any:
        if step == "statvfs":
            return SimpleNamespace(f_blocks=before.f_blocks, f_frsize=before.f_frsize, f_bavail=1)
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os if step == "statvfs" else syscalls, step, full)
    for attempt in range(3):
        with pytest.raises(WalDiskFullError, match="No space left"):
            log.append([Entry(1, 2 + attempt, nonzero_bytes(3000))])
        assert [path.name for path in tmp_path.iterdir()] == [segment_files(tmp_path)[0].name]
    assert log.last_index == 1
    monkeypatch.undo()
    log.append([Entry(1, 5, b"last")])
    expected = [Entry(1, index, nonzero_bytes(3000)) for index in range(1, 5)] + [
        Entry(1, 5, b"last")
    ]
    assert read_entries(log) == expected
    log.close()
    log = open_wal(tmp_path)
    assert read_entries(log) == expected
    assert log.torn_tail is None
    log.close()


def test_wal_syncs_pending_writes_atomically_with_one_fdatasync(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = open_wal(tmp_path / "log")
    syncs: list[int] = []
    monkeypatch.setattr(syscalls, "sync_data", syncs.append)
    log.append([Entry(1, 1, b"a"), Entry(1, 2, b"replaced"), Entry(1, 3, b"replaced")])
    log.write([Entry(1, 4, b"replaced")])
    log.write([Entry(2, 2, b"b")], HardState(2, 7, 1))
    log.write([], HardState(2, 7, 2))
    assert len(syncs) == 1
    shutil.copytree(tmp_path / "log", tmp_path / "before")
    log.sync()
    log.sync()
    assert len(syncs) == 2
    expected = [Entry(1, 1, b"a"), Entry(2, 2, b"b")]
    assert (read_entries(log), log.last_index) == (expected, 2)
    assert log.hard_state == HardState(2, 7, 2)
    log.close()
    log = open_wal(tmp_path / "log")
    assert (read_entries(log), log.last_index, log.hard_state) == (expected, 2, HardState(2, 7, 2))
    log.close()
    before = open_wal(tmp_path / "before")
    assert (before.last_index, before.hard_state) == (3, HardState())
    before.close()


@pytest.mark.interpreted
def test_wal_syncs_large_pending_frame_automatically(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wal_module, "_AUTO_SYNC_BYTES", 1000)
    log = open_wal(tmp_path)
    log.write([Entry(1, 1, bytes(600))])
    assert log.last_index == 0
    log.write([Entry(1, 2, bytes(600))])
    assert log.last_index == 2
    log.close()


def test_reset_restarts_wal_after_the_snapshot(tmp_path: Path) -> None:
    log = open_wal(tmp_path)
    for index in range(1, 11):
        log.append([Entry(1, index, nonzero_bytes(900, index))], HardState(1, 7, index))
    log.write([], HardState(3, 8, 10))
    log.record_snapshot(7, 2)
    assert (log.snapshot, log.last_index) == (SnapshotRecord(7, 2), 10)
    log.reset(7, 2)
    for _ in range(2):
        assert read_entries(log) == []
        assert (log.first_index, log.last_index) == (8, 7)
        assert (log.snapshot, log.hard_state) == (SnapshotRecord(7, 2), HardState(3, 8, 10))
        assert len(segment_files(tmp_path)) == 1
        log.close()
        log = open_wal(tmp_path)
    more = [Entry(3, index, nonzero_bytes(900, index)) for index in range(8, 20)]
    for entry in more:
        log.append([entry])
    log.drop_before(18)
    log.close()
    log = open_wal(tmp_path)
    assert read_entries(log, 17) == more[10:]
    assert (log.snapshot, log.hard_state) == (SnapshotRecord(7, 2), HardState(3, 8, 10))
    log.close()


def test_reconcile_resets_wal_only_if_it_does_not_match_the_snapshot(tmp_path: Path) -> None:
    """A recorded snapshot may never be installed, if the log reaches its index by replication."""
    for term in (1, 2):
        log = open_wal(tmp_path / str(term))
        log.append([Entry(1, index, b"") for index in range(1, 4)])
        log.record_snapshot(5, 2)
        entries = [Entry(term, index, b"") for index in range(4, 9)]
        log.append(entries)
        log.finish_interrupted_reset(4)
        assert log.last_index == 8
        log.close()
        log = open_wal(tmp_path / str(term))
        log.finish_interrupted_reset(5)
        assert read_entries(log, 3) == (entries if term == 2 else [])
        assert log.last_index == (8 if term == 2 else 5)
        log.close()


@pytest.mark.parametrize("seed", range(10))
def test_read_committed_returns_current_entries_and_no_replaced_ones(
    tmp_path: Path, seed: int
) -> None:
    limits = WalLimits(segment_bytes=4096, span_bytes=400, read_bytes=800)
    rng = random.Random(seed)
    log = Wal(tmp_path, syscalls.write, limits=limits)
    expected: list[Entry] = []
    for term in range(1, 150):
        if rng.random() < 0.2:
            del expected[-rng.randint(1, 12) :]
        indexes = range(len(expected) + 1, len(expected) + rng.randint(2, 5))
        expected += [Entry(term, index, bytes(40)) for index in indexes]
        log.write(expected[-len(indexes) :])
        if rng.random() < 0.7:
            log.sync()
    log.sync()
    log.close()
    for each in (log, Wal(tmp_path, limits=limits)):
        for first in range(1, len(expected) + 1):
            last = rng.randint(first, len(expected))
            entries = each.read_committed(first, last)
            assert 0 < len(entries) < 50
            assert entries == expected[first - 1 : last][: len(entries)]
        each.close()


def test_read_committed_rejects_deleted_and_corrupt_entries(tmp_path: Path) -> None:
    log = open_wal(tmp_path)
    for index in (1, 2, 3):
        log.append([Entry(1, index, b"x" * 3000)])
    path = segment_files(tmp_path)[-1]
    log.drop_before(2)
    with pytest.raises(CorruptWalError, match="missing"):
        log.read_committed(1, 3)
    path.write_bytes(path.read_bytes().replace(b"xx", b"xy", 1))
    with pytest.raises(CorruptWalError, match="checksum"):
        log.read_committed(2, 3)
    log.close()


def test_reopening_syncs_the_name_of_the_last_segment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The previous process may have been killed between the rename and the directory's fsync."""
    open_wal(tmp_path).close()
    synced: list[Path] = []
    monkeypatch.setattr(wal_module, "sync_directory", synced.append)
    open_wal(tmp_path).close()
    assert synced == [tmp_path]


def test_entry_that_ends_in_zeros_survives_as_a_hole_in_a_sparse_copy(tmp_path: Path) -> None:
    entry = Entry(1, 1, bytes(1 << 20))
    with closing(open_wal(tmp_path)) as log:
        log.append([entry])
    path = max(tmp_path.glob("*.log"))
    size = path.stat().st_size
    os.truncate(path, 4096)
    os.truncate(path, size)
    with closing(open_wal(tmp_path)) as log:
        assert (list(log.entries(0)), log.torn_tail) == ([entry], None)


def test_entries_end_at_the_last_index_after_a_crash_in_a_truncation(tmp_path: Path) -> None:
    """The crash comes between the creation of a segment and its first entries."""
    entries = [Entry(1, index, b"x" * 1500) for index in range(1, 6)]
    write_wal(*([entry] for entry in entries), directory=tmp_path)
    with (
        closing(open_wal(tmp_path, lambda *_: raise_io_error(0))) as log,
        pytest.raises(OSError, match="Input/output error"),
    ):
        log.append([Entry(2, 2, b"of a new leader")])
    with closing(open_wal(tmp_path)) as log:
        assert log.last_index == 1
        assert read_entries(log) == entries[:1]


@pytest.mark.parametrize("corrupt_byte", [0, 8, 12, 50])
def test_salvage_finds_the_frame_after_a_corrupt_one(tmp_path: Path, corrupt_byte: int) -> None:
    appends = [[Entry(1, index, nonzero_bytes(600))] for index in (1, 2, 3)]
    ends = write_wal(*appends, directory=tmp_path)
    flip_bit(segment_files(tmp_path)[0], ends[1] + corrupt_byte)
    found = wal_module.read_past_corruption(tmp_path, 1)
    assert (list(found.entries), len(found.errors)) == ([1, 3], 1)


def test_salvage_reads_neither_replaced_entries_nor_those_before_a_reset(tmp_path: Path) -> None:
    first = Entry(1, 1, b"kept")
    replacement = Entry(2, 2, b"replacement")
    with closing(open_wal(tmp_path)) as log:
        log.append([first, Entry(1, 2, b"replaced"), Entry(1, 3, b"replaced")], HardState(1, 0, 1))
        log.append([replacement], HardState(2, 0, 2))
        found = wal_module.read_past_corruption(tmp_path, 1)
        assert found == ReadableWal({1: first, 2: replacement}, [], commit=2, last_index=2)
        log.reset(9, 3)
        found = wal_module.read_past_corruption(tmp_path, 1)
        assert found == ReadableWal({}, [], commit=2, last_index=9)


@pytest.mark.parametrize(
    ("corrupt_frame", "indexes", "commit", "has_corrupt_tail"),
    [
        (None, [1, 2, 3], 3, False),
        (1, [3], 3, False),
        (2, [1, 2], 0, True),
        (3, [1, 2, 3], 0, True),
    ],
)
def test_salvage_distrusts_only_what_a_corrupt_frame_may_have_changed(
    tmp_path: Path,
    corrupt_frame: int | None,
    indexes: list[int],
    commit: int,
    has_corrupt_tail: bool,
) -> None:
    starts = []
    with closing(open_wal(tmp_path)) as log:
        for index, term in enumerate((1, 1, 2), 1):
            starts.append(log._offset)
            log.append([Entry(term, index, b"data")])
        starts.append(log._offset)
        log.append([], HardState(2, 0, 3))
    if corrupt_frame is not None:
        flip_bit(segment_files(tmp_path)[0], starts[corrupt_frame] + 4)
    found = wal_module.read_past_corruption(tmp_path, 1)
    assert (list(found.entries), found.commit) == (indexes, commit)
    assert found.has_corrupt_tail is has_corrupt_tail


def test_salvage_reports_a_missing_segment_but_not_a_torn_tail(tmp_path: Path) -> None:
    entries = [Entry(1, index, nonzero_bytes(4096)) for index in range(1, 5)]
    ends = write_wal(*([entry] for entry in entries), directory=tmp_path)
    segments = segment_files(tmp_path)
    os.truncate(segments[-1], ends[-1] - SECTOR_BYTES)
    found = wal_module.read_past_corruption(tmp_path, 1)
    assert (list(found.entries), found.errors, found.has_corrupt_tail) == ([1, 2, 3], [], False)
    segments[-3].unlink()
    found = wal_module.read_past_corruption(tmp_path, 1)
    assert list(found.entries) == [1, 3]
    assert found.errors == [f"the WAL segment before {segments[-2]} is missing"]


@pytest.mark.interpreted
def test_wal_buffers_again_after_an_automatic_sync(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wal_module, "_AUTO_SYNC_BYTES", 1000)
    log = open_wal(tmp_path)
    log.write([Entry(1, 1, bytes(1500))])
    log.write([Entry(1, 2, b"small")])
    assert log.last_index == 1
    log.close()
