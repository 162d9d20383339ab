"""A WAL that loses synced frames says so: at the next write, or else at the next start."""

import os
import shutil
import subprocess
from contextlib import closing

import pytest

from rusd.raft.message import Entry
from rusd.storage.errors import CorruptWalError, DataDirectoryLostError
from rusd.storage.wal import Wal, WalLimits
from rusd.storage.wal_inspection import check_continuity, read_past_corruption

LIMITS = WalLimits(segment_bytes=4096)


def append(wal, count, size=50):
    for _ in range(count):
        wal.append([Entry(1, wal.last_index + 1, b"<%d>" % (wal.last_index + 1) + b"v" * size)])


def write_wal(directory, count, size=50):
    with closing(Wal(directory, limits=LIMITS)) as wal:
        append(wal, count, size)
    return max(directory.glob("*.log"))


def assert_end_is_lost(directory):
    with pytest.raises(CorruptWalError, match="its end is missing"):
        check_continuity(directory, 0)
    assert read_past_corruption(directory, 1).has_corrupt_tail
    check_continuity(directory, None)  # as for --force-new-cluster


@pytest.mark.medium
@pytest.mark.parametrize("is_zeroed", [False, True], ids=["cut", "zeroed"])
def test_wal_that_lost_any_part_of_its_end_is_corrupt(tmp_path, is_zeroed):
    segment = write_wal(tmp_path, 4)
    content = segment.read_bytes()
    check_continuity(tmp_path, 0)
    for size in range(content.index(b"<1>"), len(content.rstrip(b"\0"))):
        segment.write_bytes(content[:size].ljust(len(content) * is_zeroed, b"\0"))
        assert_end_is_lost(tmp_path)


def test_wal_that_lost_its_last_segment_is_corrupt(tmp_path):
    write_wal(tmp_path, 3, size=3000).unlink()
    assert_end_is_lost(tmp_path)


def test_wal_that_was_cut_within_a_frame_is_corrupt_without_the_mark_too(tmp_path):
    segment = write_wal(tmp_path, 4)
    (tmp_path / "synced").unlink()
    check_continuity(tmp_path, 0)
    os.truncate(segment, segment.read_bytes().index(b"<3>"))
    assert_end_is_lost(tmp_path)


@pytest.mark.parametrize("size", [2000, 9000], ids=["preallocated", "beyond the allocation"])
def test_write_that_a_crash_tore_is_no_loss(tmp_path, size):
    write_wal(tmp_path, 2)
    mark = (tmp_path / "synced").read_bytes()
    segment = write_wal(tmp_path, 1, size)
    (tmp_path / "synced").write_bytes(mark)
    content = segment.read_bytes()
    kept = content[:5120] if size > LIMITS.segment_bytes else content[:1024].ljust(4096, b"\0")
    segment.write_bytes(kept)
    check_continuity(tmp_path, 0)
    with closing(Wal(tmp_path, limits=LIMITS)) as wal:
        assert (wal.last_index, wal.torn_tail.path) == (2, segment)


@pytest.mark.parametrize("mark", ["empty", "garbled", "of another WAL"])
def test_mark_that_says_nothing_about_this_wal_is_ignored(tmp_path, mark):
    write_wal(tmp_path / "wal", 1)
    with closing(Wal(tmp_path / "other", limits=LIMITS, wal_id="ab" * 8)) as other:
        append(other, 5)
    foreign = (tmp_path / "other/synced").read_bytes()
    marks = {"empty": b"", "garbled": bytes(8) + foreign[8:], "of another WAL": foreign}
    (tmp_path / "wal/synced").write_bytes(marks[mark])
    check_continuity(tmp_path / "wal", 0)


@pytest.mark.parametrize("size", [50, 4000], ids=["same segment", "new segment"])
@pytest.mark.parametrize(
    ("command", "is_lost"),
    [
        ("cp -r backup/. wal", True),
        ("cp backup/*.log wal", True),
        ("truncate -s 200 wal/*.log", True),
        ("rm wal/*.log", True),
        ("mv wal old", True),
        ("cp -a wal copy && cp -r copy/. wal", False),
        ("touch wal/* wal/other && chmod 640 wal/*", False),
        ("mv wal old && ln -s old wal", False),
    ],
)
def test_write_fails_exactly_if_the_next_start_would_lose_it(tmp_path, command, is_lost, size):
    with closing(Wal(tmp_path / "wal", limits=LIMITS)) as wal:
        append(wal, 2)
        shutil.copytree(tmp_path / "wal", tmp_path / "backup")
        append(wal, 2)
        subprocess.run(["sh", "-c", command], cwd=tmp_path, check=True)
        if is_lost:
            with pytest.raises(DataDirectoryLostError):
                append(wal, 1, size)
            return
        append(wal, 1, size)
    with closing(Wal(tmp_path / "wal", limits=LIMITS)) as wal:
        assert wal.last_index == 5


@pytest.mark.parametrize("command", ["cp -r backup/. wal", "mv wal old && cp -a old wal"])
def test_write_fails_after_a_change_that_spares_the_open_segment(tmp_path, command):
    with closing(Wal(tmp_path / "wal", limits=LIMITS)) as wal:
        append(wal, 2)
        shutil.copytree(tmp_path / "wal", tmp_path / "backup")
        append(wal, 2, size=3000)
        subprocess.run(["sh", "-c", command], cwd=tmp_path, check=True)
        with pytest.raises(DataDirectoryLostError):
            append(wal, 1)
