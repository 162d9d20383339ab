"""Tests of the WAL: synced entries survive, torn tails are dropped, and corruption is reported."""

import errno
import os
import random
import shutil
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext
from functools import partial
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from rusd.raft.message import Entry, HardState
from rusd.runtime import frequent_syscalls, syscalls
from rusd.storage import wal as wal_module
from rusd.storage.errors import CorruptWalError, DataDirectoryLostError, WalDiskFullError
from rusd.storage.wal import TornTail, Wal, WalLimits
from rusd.storage.wal_format import SnapshotRecord, read_segment
from rusd.storage.wal_inspection import (
    ReadableWal,
    check_continuity,
    is_unused,
    read_intact_frames,
    read_past_corruption,
)
from tests.support.members import wait_for
from tests.support.storage.corruption import flip_bit
from tests.support.storage.system_calls import failing_with, record_syncs, track_descriptors

SECTOR_BYTES = 512
FIRST_FRAME_BYTES = 49
ENTRY_FRAME_OVERHEAD_BYTES = 41
SALT = "0123456789abcdef"
NO_ID_OR_LINK = f"{0:016}-{0:016}"


open_wal = partial(
    Wal, limits=WalLimits(segment_bytes=4096), random_salt=lambda _: bytes.fromhex(SALT)
)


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
        frequent_syscalls.write(descriptor, data, offset)

    log = Wal(tmp_path, put, limits=limits)
    entries = [Entry(1, index, nonzero_bytes(296)) for index in range(1, 591)]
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
    overhead = log._offset + ENTRY_FRAME_OVERHEAD_BYTES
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
    write_wal(directory=tmp_path)
    whole = segment_files(tmp_path)[0].read_bytes()[:FIRST_FRAME_BYTES]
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


@pytest.mark.medium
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
    (tmp_path / f"{2:016d}-{3:020d}-{NO_ID_OR_LINK}-{SALT}.log").write_bytes(bytes(allocated))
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
@pytest.mark.interpreted
def test_wal_rejects_appends_after_io_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sync: bool
) -> None:
    """A successful fsync after a failed one does not prove that the earlier data is on disk."""
    fail: Callable[..., None] = lambda *_: raise_io_error(0)  # noqa: E731
    log = open_wal(tmp_path, frequent_syscalls.write_synced if sync else frequent_syscalls.write)
    monkeypatch.setattr(frequent_syscalls if sync else os, "sync_data" if sync else "pwrite", fail)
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
            return SimpleNamespace(
                f_blocks=before.f_blocks, f_frsize=before.f_frsize, f_bavail=1, f_bfree=1
            )
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os if step == "statvfs" else syscalls, step, full)
    for attempt in range(3):
        with pytest.raises(WalDiskFullError, match="No space left"):
            log.append([Entry(1, 2 + attempt, nonzero_bytes(3000))])
        assert sorted(os.listdir(tmp_path)) == [segment_files(tmp_path)[0].name, "synced"]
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


@pytest.mark.interpreted
def test_wal_syncs_pending_writes_atomically_with_one_fdatasync(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = open_wal(tmp_path / "log")
    syncs: list[int] = []
    monkeypatch.setattr(frequent_syscalls, "sync_data", syncs.append)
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


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(10))
def test_read_committed_returns_current_entries_and_no_replaced_ones(
    tmp_path: Path, seed: int
) -> None:
    limits = WalLimits(segment_bytes=4096, span_bytes=400, read_bytes=800)
    rng = random.Random(seed)
    log = Wal(tmp_path, frequent_syscalls.write, limits=limits)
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


@pytest.mark.parametrize("corrupt_byte", [0, 8, 12, 16, 50])
def test_salvage_finds_the_frame_after_a_corrupt_one(tmp_path: Path, corrupt_byte: int) -> None:
    appends = [[Entry(1, index, nonzero_bytes(600))] for index in (1, 2, 3)]
    ends = write_wal(*appends, directory=tmp_path)
    flip_bit(segment_files(tmp_path)[0], ends[1] + corrupt_byte)
    found = read_past_corruption(tmp_path, 1)
    assert (list(found.entries), len(found.errors)) == ([1, 3], 1)


def test_salvage_reads_neither_replaced_entries_nor_those_before_a_reset(tmp_path: Path) -> None:
    first = Entry(1, 1, b"kept")
    replacement = Entry(2, 2, b"replacement")
    with closing(open_wal(tmp_path)) as log:
        log.append([first, Entry(1, 2, b"replaced"), Entry(1, 3, b"replaced")], HardState(1, 0, 1))
        log.append([replacement], HardState(2, 0, 2))
        found = read_past_corruption(tmp_path, 1)
        assert found == ReadableWal({1: first, 2: replacement}, [], commit=2, last_index=2)
        log.reset(9, 3)
        found = read_past_corruption(tmp_path, 1)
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
    found = read_past_corruption(tmp_path, 1)
    assert (list(found.entries), found.commit) == (indexes, commit)
    assert found.has_corrupt_tail is has_corrupt_tail


def test_salvage_reports_a_missing_segment_but_not_a_torn_tail(tmp_path: Path) -> None:
    entries = [Entry(1, index, nonzero_bytes(4096)) for index in range(1, 5)]
    ends = write_wal(*([entry] for entry in entries), directory=tmp_path)
    segments = segment_files(tmp_path)
    os.truncate(segments[-1], ends[-1] - SECTOR_BYTES)
    (tmp_path / "synced").unlink()  # a write is marked only once it is durable
    found = read_past_corruption(tmp_path, 1)
    assert (list(found.entries), found.errors, found.has_corrupt_tail) == ([1, 2, 3], [], False)
    segments[-3].unlink()
    found = read_past_corruption(tmp_path, 1)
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


def entry_of_size(index: int, frame_bytes: int, term: int = 1) -> Entry:
    """Returns an entry that alone makes a frame of this size."""
    return Entry(term, index, b"x" * (frame_bytes - ENTRY_FRAME_OVERHEAD_BYTES))


def segment_sizes(directory: Path) -> list[tuple[int, int]]:
    """Returns the first index and the file size of each segment."""
    return [
        (int(path.stem.split("-")[1]), path.stat().st_size) for path in segment_files(directory)
    ]


def overwrite(path: Path, offset: int, data: bytes) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)


def test_wal_format_is_stable(tmp_path: Path) -> None:
    with closing(open_wal(tmp_path)) as log:
        log.reset(6, 2)
        log.write([Entry(2, 7, b"a"), Entry(2, 8, b"b", 1)], HardState(2, 9, 7))
        log.record_snapshot(10, 3)
    (path,) = segment_files(tmp_path)
    assert path.name == (
        "0000000000000002-00000000000000000007-0000000000000000-00000031dacbe774-0123456789abcdef.log"
    )
    assert path.stat().st_mode & 0o777 == 0o600
    assert path.read_bytes() == bytes.fromhex(
        "52574c31 55a29f4c 36000000 00000000 0037294e"
        "02 18000000 0000000000000000 0000000000000000 0000000000000000"
        "05 10000000 0600000000000000 0200000000000000"
        "52574c31 e5aa970c 63000000 00000000 6784a6c1"
        "01 11000000 0200000000000000 0700000000000000 61"
        "03 12000000 01 0200000000000000 0800000000000000 62"
        "02 18000000 0200000000000000 0900000000000000 0700000000000000"
        "04 10000000 0a00000000000000 0300000000000000"
    ).ljust(4096, b"\0")


def test_wal_reports_its_range_and_its_writes(tmp_path: Path) -> None:
    for _ in range(2):
        with closing(open_wal(tmp_path)) as log:
            log.append([], HardState(1))
            assert (log.first_index, log.last_index, log.snapshot) == (0, 0, SnapshotRecord(0, 0))
            assert segment_sizes(tmp_path) == [(1, 4096)]
    with closing(open_wal(tmp_path, now=count(100, 0.25).__next__)) as log:
        entries = [entry_of_size(index, 100) for index in (1, 2)]
        for entry in entries:
            log.append([entry])
            assert (log.first_index, log.last_index) == (1, entry.index)
        assert [read_entries(log, after) for after in range(3)] == [entries, entries[1:], []]
        assert (log.bytes_written, log.fsync_seconds.total) == (200, 0.5)
    assert segment_files(tmp_path)[0].stem == f"{1:016}-{1:020}-{NO_ID_OR_LINK}-{SALT}"


def test_segment_rolls_when_it_is_full_or_a_lower_index_is_written(tmp_path: Path) -> None:
    with closing(open_wal(tmp_path)) as log:
        log.append([entry_of_size(1, 100)])
        log.append([entry_of_size(2, 4096 - 100 - FIRST_FRAME_BYTES)])
        assert segment_sizes(tmp_path) == [(1, 4096)]
        log.append([], HardState(2))
        log.append([entry_of_size(3, 100, term=2)])
        log.append([entry_of_size(3, 100, term=3)])
        assert segment_sizes(tmp_path) == [(1, 4096), (3, 4096)]
        log.append([entry_of_size(2, 100, term=4)])
        assert segment_sizes(tmp_path) == [(1, 4096), (3, 298), (2, 4096)]
    with closing(open_wal(tmp_path)) as reopened:
        for each in (log, reopened):
            assert read_entries(each) == [entry_of_size(1, 100), entry_of_size(2, 100, term=4)]


def test_segment_is_durable_before_it_is_named_or_appended_to(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    syncs = record_syncs(monkeypatch, tmp_path)
    descriptors = track_descriptors(monkeypatch, tmp_path)
    open_wal(tmp_path).close()
    name = segment_files(tmp_path)[0].name
    log = open_wal(tmp_path)
    assert syncs == ["next (4096)", f".: {name}", f".: {name}", f"{name} (4096)"]
    log.append([entry_of_size(1, 5000)])
    log.reset(2, 1)
    log.close()
    log.close()
    assert not descriptors


def test_stale_temporary_segment_contributes_no_frames(tmp_path: Path) -> None:
    write_wal([Entry(1, 1, b"stale")], directory=tmp_path)
    segment_files(tmp_path)[0].rename(tmp_path / "next")
    open_wal(tmp_path).close()
    assert is_unused(tmp_path)


@pytest.mark.parametrize(("index", "first_index"), [(1, 1), (2, 2), (3, 2), (4, 4), (99, 5)])
@pytest.mark.parametrize("is_reopened", [False, True])
def test_drop_before_keeps_the_segment_that_has_the_index(
    tmp_path: Path, index: int, first_index: int, is_reopened: bool
) -> None:
    entries = [entry_of_size(*each) for each in enumerate((3000, 2000, 1000, 3000, 3000), 1)]
    log = open_wal(tmp_path, frequent_syscalls.write)
    for entry in entries:
        log.append([entry])
    if is_reopened:
        log.close()
        log = open_wal(tmp_path)
    log.drop_before(index)
    log.close()
    assert (log.first_index, read_entries(log)) == (first_index, entries[first_index - 1 :])
    assert segment_sizes(tmp_path)[0][0] == first_index


@pytest.mark.parametrize("is_closed", [False, True])
def test_failed_deletion_is_reported_once_and_leaves_no_gap(
    tmp_path: Path, is_closed: bool
) -> None:
    remover = ThreadPoolExecutor(1)
    log = open_wal(tmp_path, remover=remover)
    for index in (1, 2, 3):
        log.append([entry_of_size(index, 3000)])
    oldest, *others = segment_files(tmp_path)
    oldest.unlink()
    log.drop_before(2)
    log.drop_before(2)  # has nothing to delete, and so does not wait
    wait_for_deletion: Callable[[], None] = log.close if is_closed else partial(log.drop_before, 3)
    with pytest.raises(FileNotFoundError):
        wait_for_deletion()
    log.close()
    assert segment_files(tmp_path) == others
    with pytest.raises(RuntimeError, match="after shutdown"):
        remover.submit(int)


def test_old_segments_are_freed_in_steps(tmp_path: Path) -> None:
    remover = ThreadPoolExecutor(1)
    with closing(open_wal(tmp_path, frequent_syscalls.write, remover)) as log:
        log.reset(1, 1)  # its deletion is urgent
        log.append([entry_of_size(2, 3000)])
        log.append([entry_of_size(3, 3000)])
        with segment_files(tmp_path)[0].open("r+b") as oldest:
            oldest.truncate(3 << 20)
            log.drop_before(3)
            remover.submit(int).result()
            assert os.fstat(oldest.fileno()).st_size < 3 << 20


@pytest.mark.parametrize(("disk_bytes", "reserved"), [(8000, 1000), (1 << 40, 192 << 20)])
def test_new_segment_must_leave_space_for_the_backend(
    tmp_path: Path, disk_bytes: int, reserved: int
) -> None:
    free = 4096 + reserved - 1
    with closing(open_wal(tmp_path, disk_space=lambda _: (free, disk_bytes))) as log:
        assert log.disk_space() == (free, free + 1)
        with pytest.raises(WalDiskFullError):
            log.append([entry_of_size(1, 5000)])
        free += 1
        log.sync()
        assert log.last_index == 1


@pytest.mark.parametrize(
    ("code", "error"), [(errno.EDQUOT, WalDiskFullError), (errno.EIO, OSError)]
)
def test_failed_allocation_is_a_full_disk_only_if_space_is_lacking(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int, error: type[OSError]
) -> None:
    descriptors = track_descriptors(monkeypatch, tmp_path)
    monkeypatch.setattr(syscalls, "allocate", failing_with(code))
    with pytest.raises(error) as raised:
        open_wal(tmp_path)
    assert (raised.type, raised.value.errno) == (error, code)
    assert (descriptors, os.listdir(tmp_path)) == (set(), [])


def test_wal_rejects_appends_after_a_failed_reset(tmp_path: Path) -> None:
    with closing(open_wal(tmp_path)) as log:
        (tmp_path / "next").mkdir()
        with pytest.raises(IsADirectoryError):
            log.reset(5, 1)
        with pytest.raises(OSError, match="earlier I/O error"):
            log.append([Entry(1, 6, b"")])


@pytest.mark.parametrize("index", [2, 9])
def test_reopening_deletes_the_segments_before_a_reset(tmp_path: Path, index: int) -> None:
    """A crash has kept them, or some of them."""
    with closing(open_wal(tmp_path)) as log:
        for each in range(1, 5):
            log.append([entry_of_size(each, 3000)])
        old = {path: path.read_bytes() for path in segment_files(tmp_path)[::2]}
        log.write([], HardState(2))
        log.reset(index, 2)
    for path, data in old.items():
        path.write_bytes(data)
    found = read_past_corruption(tmp_path, 1)
    assert (found.entries, found.last_index, found.has_corrupt_tail) == ({}, index, False)
    with closing(open_wal(tmp_path)) as log:
        assert segment_sizes(tmp_path) == [(index + 1, 4096)]
        assert (log.first_index, log.last_index, read_entries(log)) == (index + 1, index, [])
        assert (log.snapshot, log.hard_state) == (SnapshotRecord(index, 2), HardState(2))


def test_snapshot_record_in_a_new_segment_does_not_reset_the_wal(tmp_path: Path) -> None:
    entries = [entry_of_size(index, 3000) for index in (1, 2, 3)]
    with closing(open_wal(tmp_path)) as log:
        log.record_snapshot(9, 2)
        for entry in entries:
            log.append([entry])
    # Reopening writes its first frame.
    (tmp_path / f"{4:016}-{4:020}-{NO_ID_OR_LINK}-{SALT}.log").touch()
    for _ in range(2):
        with closing(open_wal(tmp_path)) as log:
            assert (read_entries(log), log.snapshot) == (entries, SnapshotRecord(9, 2))


@pytest.mark.parametrize(
    ("snapshot", "applied", "expected"),
    [
        (None, 0, (0, 0)),
        ((1, 1), 1, (1, 3)),
        ((1, 2), 1, (2, 1)),
        ((2, 2), 2, (1, 3)),
        ((3, 3), 3, (1, 3)),
        ((4, 3), 3, (1, 3)),
        ((4, 3), 4, (5, 4)),
    ],
)
def test_interrupted_reset_is_finished_once_and_only_for_an_installed_snapshot(
    tmp_path: Path, snapshot: tuple[int, int] | None, applied: int, expected: tuple[int, int]
) -> None:
    with closing(open_wal(tmp_path)) as log:
        if snapshot:
            log.append([Entry(index, index, b"") for index in (1, 2, 3)])
            log.record_snapshot(*snapshot)
        log.finish_interrupted_reset(applied)
        assert (log.first_index, log.last_index) == expected
        log.append([Entry(5, expected[1] + 1, b"")])
        log.finish_interrupted_reset(applied)
        assert log.last_index == expected[1] + 1


@pytest.mark.parametrize(
    ("zeroed", "corrupt_at", "torn_bytes"),
    [
        ([(1024, 1536)], 600, 0),
        ([(600, 1024)], 600, 0),
        ([(0, 1024), (1536, 2048)], 0, 0),
        ([(2560, 3072)], 0, 1500),
        ([(2100, 2560)], 0, 1500),
        ([(3584, 3600)], 0, 1484),
        ([(2560, 3071)], 2100, 0),
        ([(2561, 3072)], 2100, 0),
        ([(2101, 2560)], 2100, 0),
        ([(2100, 2101), (2560, 3072)], 2100, 0),
        ([(2119, 3600)], 0, 19),
    ],
)
def test_only_whole_unwritten_sectors_of_the_last_frame_are_a_torn_write(
    tmp_path: Path, zeroed: list[tuple[int, int]], corrupt_at: int, torn_bytes: int
) -> None:
    """The frames start at 49, 600 and 2100. Their data has the magic number."""
    entries = [entry_of_size(1, 551), entry_of_size(2, 1500), entry_of_size(3, 1500)]
    for entry in entries:
        entry.data = entry.data[:-20] + b"RWL1" * 5
    write_wal(*([entry] for entry in entries), directory=tmp_path)
    (path,) = segment_files(tmp_path)
    for start, end in zeroed:
        overwrite(path, start, bytes(end - start))
    if torn_bytes:
        with closing(open_wal(tmp_path)) as log:
            assert log.torn_tail == TornTail(path, 2100, torn_bytes)
        assert path.read_bytes()[2100:] == bytes(4096 - 2100)
    else:
        with pytest.raises(CorruptWalError, match=f"at byte {corrupt_at}$"):
            open_wal(tmp_path)


@pytest.mark.parametrize("kept_bytes", [1, 15, 16, 19, 20, 99])
def test_wal_drops_last_frame_that_the_end_of_the_file_cuts(
    tmp_path: Path, kept_bytes: int
) -> None:
    write_wal([entry_of_size(1, 100)], directory=tmp_path)
    os.truncate(segment_files(tmp_path)[0], FIRST_FRAME_BYTES + kept_bytes)
    check_torn_tail_recovery(tmp_path, [])


def test_incomplete_read_is_not_taken_for_the_end_of_the_wal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    open_wal(tmp_path).close()
    monkeypatch.setattr(os, "fstat", lambda _: os.stat_result([0] * 6 + [4097] + [0] * 3))
    with pytest.raises(OSError, match="ended at byte 4096, before its end"):
        is_unused(tmp_path)


@pytest.mark.parametrize("offset", [300_000, (1 << 20) - 1])
def test_data_far_behind_the_last_frame_is_read(tmp_path: Path, offset: int) -> None:
    segment = tmp_path / "segment"
    segment.write_bytes(bytes(1 << 20))
    assert read_segment(segment) == b""
    content = (bytes(offset) + b"x").ljust(1 << 20, b"\0")
    segment.write_bytes(content)
    assert read_segment(segment) == content


def test_wal_is_unused_until_its_first_write(tmp_path: Path) -> None:
    assert is_unused(tmp_path)
    with closing(open_wal(tmp_path)) as log:
        assert is_unused(tmp_path)
        (second := tmp_path / f"{2:016}-{1:020}-{NO_ID_OR_LINK}-{SALT}.log").touch()
        assert not is_unused(tmp_path)
        second.unlink()
        log.append([], HardState(1))
    assert not is_unused(tmp_path)


def test_readers_of_a_corrupt_wal_take_no_value_for_a_frame(tmp_path: Path) -> None:
    _, end = write_wal([Entry(9, 9, b"forged")], directory=tmp_path / "other")
    forged = segment_files(tmp_path / "other")[0].read_bytes()[FIRST_FRAME_BYTES:end]
    entries = [Entry(1, 1, forged), Entry(1, 2, b"typed", 1)]
    with closing(open_wal(tmp_path)) as log:
        log.append(entries[:1], HardState(1, 2, 1))
        log.write(entries[1:])
        log.record_snapshot(5, 1)
    (path,) = segment_files(tmp_path)
    frames = [(entries[:1], HardState(1, 2, 1)), (entries[1:], HardState())]
    assert list(read_intact_frames(tmp_path)) == [([], HardState()), *frames]
    flip_bit(path, 20)
    assert list(read_intact_frames(tmp_path)) == frames
    flip_bit(path, 20)
    flip_bit(path, FIRST_FRAME_BYTES + 20)
    error = f"the WAL is corrupt: a frame fails its checksum in {path} at byte {FIRST_FRAME_BYTES}"
    assert read_past_corruption(tmp_path, 1) == ReadableWal({2: entries[1]}, [error], 0, 2)


@pytest.mark.parametrize("fill", [b"\0", b"\xff"])
@pytest.mark.parametrize("intact_bytes", [0, 4, 8])
def test_erased_frame_header_is_corruption_and_hides_no_later_frame(
    tmp_path: Path, fill: bytes, intact_bytes: int
) -> None:
    """Erased flash reads as 0xFF."""
    last = Entry(1, 2, b"kept")
    write_wal([Entry(1, 1, b"lost")], [last], directory=tmp_path)
    (path,) = segment_files(tmp_path)
    with path.open("r+b") as file:
        file.seek(FIRST_FRAME_BYTES + intact_bytes)
        file.write(fill * 16)
    with pytest.raises(CorruptWalError):
        open_wal(tmp_path)
    assert read_past_corruption(tmp_path, 1).entries == {2: last}


def test_salvage_keeps_committed_entries_of_an_older_term_before_a_missing_segment(
    tmp_path: Path,
) -> None:
    assert read_past_corruption(tmp_path, 1) == ReadableWal({}, [], 0, 0, has_corrupt_tail=False)
    with closing(open_wal(tmp_path)) as log:
        log.append([entry_of_size(index, 1000) for index in (1, 2, 3)], HardState(1, 0, 2))
        log.append([entry_of_size(4, 3000)])
        log.append([entry_of_size(5, 3000, term=2)], HardState(2, 0, 9))
    segment_files(tmp_path)[1].unlink()
    found = read_past_corruption(tmp_path, 2)
    assert (list(found.entries), found.commit, found.last_index) == ([2, 5], 2, 5)


@pytest.mark.parametrize("kept_bytes", [5, 2000])
def test_salvage_takes_no_cut_frame_of_an_earlier_segment_for_a_torn_tail(
    tmp_path: Path, kept_bytes: int
) -> None:
    write_wal([entry_of_size(1, 3000)], [entry_of_size(2, 3000)], directory=tmp_path)
    os.truncate(segment_files(tmp_path)[0], FIRST_FRAME_BYTES + kept_bytes)
    found = read_past_corruption(tmp_path, 1)
    assert (list(found.entries), len(found.errors)) == ([2], 1)


@pytest.mark.parametrize(
    ("change", "continues"),
    [("none", True), ("preallocated", True), ("cut", False), ("longer", False), ("other", False)],
)
def test_segment_continues_only_the_frames_that_preceded_it(
    tmp_path: Path, change: str, continues: bool
) -> None:
    """A crash can undo the truncation of a closed segment, which is not synced."""
    write_wal([entry_of_size(1, 3000)], [entry_of_size(2, 3000)], directory=tmp_path)
    first = segment_files(tmp_path)[0]
    data = first.read_bytes()
    changed = {
        "none": data,
        "preallocated": data + bytes(1000),
        "cut": data[:FIRST_FRAME_BYTES],
        "longer": data + data,
        "other": data[:-1] + bytes([data[-1] ^ 1]),
    }
    first.write_bytes(changed[change])
    with nullcontext() if continues else pytest.raises(CorruptWalError, match="does not continue"):
        check_continuity(tmp_path, 0)


def test_wal_continues_only_a_database_that_reaches_its_first_segment(tmp_path: Path) -> None:
    with closing(open_wal(tmp_path)) as log:
        log.reset(6, 2)
    for applied in (None, 6):
        check_continuity(tmp_path, applied)
    with pytest.raises(CorruptWalError, match="between the database and the log"):
        check_continuity(tmp_path, 5)


def test_drop_before_deletes_a_segment_without_entries(tmp_path: Path) -> None:
    with closing(open_wal(tmp_path)) as log:
        log.append([entry_of_size(1, 5000)])
        assert log.segment_count == 2
        log.drop_before(1)
        assert log.segment_count == 1


def test_read_committed_reads_only_the_frames_that_it_returns(tmp_path: Path) -> None:
    entries = [entry_of_size(index, 100) for index in range(1, 21)]
    limits = WalLimits(segment_bytes=4096, span_bytes=350, read_bytes=750)
    with closing(Wal(tmp_path, frequent_syscalls.write, limits=limits)) as log:
        for entry in entries:
            log.append([entry])
        start = FIRST_FRAME_BYTES + 1700
        flip_bit(segment_files(tmp_path)[0], start + 50)
        assert log.read_committed(9, 20) == entries[8:16]
        assert log.read_committed(14, 16) == entries[13:16]
        with pytest.raises(CorruptWalError, match=f"at byte {start}$"):
            log.read_committed(17, 20)


def test_frame_that_is_zeroed_after_its_header_within_a_sector_is_corrupt(tmp_path: Path) -> None:
    write_wal([entry_of_size(1, 100)], directory=tmp_path)
    overwrite(segment_files(tmp_path)[0], FIRST_FRAME_BYTES + 20, bytes(100))
    with pytest.raises(CorruptWalError):
        open_wal(tmp_path)


def test_salvage_ignores_a_commit_index_that_may_describe_lost_entries(tmp_path: Path) -> None:
    with closing(open_wal(tmp_path)) as log:
        log.append([entry_of_size(1, 100)])
        log.append([entry_of_size(1, 100, term=2)])
        log.append([], HardState(2, 0, 1))
    for offset in (20, FIRST_FRAME_BYTES + 150):
        flip_bit(segment_files(tmp_path)[0], offset)
    found = read_past_corruption(tmp_path, 1)
    assert (list(found.entries), found.commit, found.has_corrupt_tail) == ([1], 0, True)


@pytest.mark.parametrize("code", [errno.EMFILE, errno.ENFILE])
def test_write_needs_no_free_file_descriptor(tmp_path, monkeypatch, code):
    with closing(open_wal(tmp_path / "wal")) as wal, monkeypatch.context() as patch:
        wal.append((), HardState(term=1))
        patch.setattr(os, "open", failing_with(code))
        wal.append((), HardState(term=2))
        (tmp_path / "wal").rename(tmp_path / "moved")
        with pytest.raises(DataDirectoryLostError):
            wal.append((), HardState(term=3))
