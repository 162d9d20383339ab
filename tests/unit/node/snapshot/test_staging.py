"""Tests that staging accepts only complete, unmodified files from the snapshot's manifest."""

import errno
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock, patch
from zlib import crc32

import pytest

from rusd.node.environment import Environment
from rusd.node.snapshot.protocol import FileInfo, SnapshotError
from rusd.node.snapshot.staging import StagingDir, remove_database
from rusd.peers.errors import PeerProtocolError

FILES = [FileInfo("000012.sst", 10), FileInfo("CURRENT", 4), FileInfo("MANIFEST-000011", 0)]
CONTENT = [b"0123456789", b"name", b""]
CHECKSUMS = {number: crc32(content) for number, content in enumerate(CONTENT)}


@pytest.fixture
def staging(tmp_path: Path) -> Iterator[StagingDir]:
    """A staging directory that expects all of `FILES`."""
    made = StagingDir(tmp_path, 77)
    made.begin(FILES)
    yield made
    made._sync_executor.shutdown()  # or its pending calls would reach the next test's patches


def write_chunk(staging: StagingDir, number: int, offset: int, data: bytes) -> None:
    staging.write(number, offset, memoryview(data))


@pytest.mark.parametrize("number", [0, 1, 2])
def test_missing_or_corrupt_file_is_detected(staging: StagingDir, number: int) -> None:
    """The intact files are kept, and only the bad one is sent again."""
    for each, content in enumerate(CONTENT):
        write_chunk(staging, each, 0, content[:3])
        if content[3:]:
            write_chunk(staging, each, 3, content[3:])
    with pytest.raises(SnapshotError, match=FILES[number].name):
        staging.finish({**CHECKSUMS, number: CHECKSUMS[number] ^ 1})
    assert staging.begin(FILES) == [pair for pair in CHECKSUMS.items() if pair[0] != number]
    with pytest.raises(SnapshotError, match=FILES[number].name):
        staging.finish(CHECKSUMS)
    write_chunk(staging, number, 0, CONTENT[number])
    staging.finish(CHECKSUMS)
    assert {path.name: path.read_bytes() for path in staging.directory.iterdir()} == {
        file.name: content for file, content in zip(FILES, CONTENT, strict=True)
    }


def test_partial_file_is_discarded_on_retry(staging: StagingDir) -> None:
    write_chunk(staging, 1, 0, b"name")
    write_chunk(staging, 0, 0, b"0123")
    assert staging.begin(FILES) == [(1, crc32(b"name"))]
    assert [path.name for path in staging.directory.iterdir()] == ["CURRENT"]
    # A file of another size is another file.
    assert staging.begin([FILES[0], FileInfo("CURRENT", 5)]) == []
    assert not list(staging.directory.iterdir())


@pytest.mark.parametrize(
    ("call", "count", "chunk_bytes"),
    [("syscalls.sync", 1, 1), ("syscalls.sync", 9, 1), ("frequent_syscalls.sync_data", 1, 4 << 20)],
)
@pytest.mark.interpreted
def test_file_is_received_again_after_its_fsync_failed(
    staging: StagingDir, call: str, count: int, chunk_bytes: int
) -> None:
    chunk = bytes(chunk_bytes)
    files = [FileInfo(f"{number:06}.sst", 2 * chunk_bytes) for number in range(count)]

    def receive() -> None:
        assert staging.begin(files) == []
        for number in range(count):
            write_chunk(staging, number, 0, chunk)
            write_chunk(staging, number, chunk_bytes, chunk)
        staging.finish(dict.fromkeys(range(count), crc32(2 * chunk)))

    results = [OSError(errno.EIO, "Input/output error"), *[None] * count]
    with (
        patch(f"rusd.runtime.{call}", side_effect=results),
        pytest.raises(OSError, match="Input/output error"),
    ):
        receive()
    receive()


@pytest.mark.parametrize(
    ("number", "offset", "data"),
    [
        (3, 0, b"x"),  # not offered
        (1, 1, b"x"),  # not begun
        (1, 0, b"names"),  # larger than it was offered
        (2, 0, b"x"),
        (0, 3, b"x"),  # again
        (0, 5, b"x"),  # not yet
    ],
)
def test_invalid_chunk_raises_protocol_error(
    staging: StagingDir, number: int, offset: int, data: bytes
) -> None:
    write_chunk(staging, 0, 0, b"0123")
    with pytest.raises(PeerProtocolError):
        write_chunk(staging, number, offset, data)


def test_chunk_must_continue_the_file_that_is_open(staging: StagingDir) -> None:
    for before, chunk in (
        ((1, 0, b"na"), (0, 2, b"x")),
        ((1, 2, b"me"), (1, 4, b"")),
        ((1, 0, b"na"), (1, 2, b"mes")),
    ):
        write_chunk(staging, *before)
        with pytest.raises(PeerProtocolError):
            write_chunk(staging, *chunk)
    assert staging.begin(FILES) == [], "a file that was started again is incomplete"
    with pytest.raises(PeerProtocolError):
        write_chunk(staging, 1, 2, b"me")


def test_finished_files_are_private_durable_and_closed(staging: StagingDir) -> None:
    synced: list[int] = []
    opened: list[int] = []
    closed = Mock(wraps=os.close)

    def record_open(path: Path, flags: int, mode: int = 0o777) -> int:
        opened.append(os.open(path, flags, mode))
        return opened[-1]

    # A copy of `os`, because other threads and finalizers also open and close files.
    calls = {"open": record_open, "close": closed, "write": lambda fd, data: os.write(fd, data[:3])}
    with (
        patch("rusd.node.snapshot.staging.os", SimpleNamespace(**vars(os) | calls)),
        patch("rusd.runtime.syscalls.sync", lambda fd: synced.append(os.fstat(fd).st_ino)),
    ):
        write_chunk(staging, 0, 0, b"abandoned")
        for number, content in enumerate(CONTENT):
            write_chunk(staging, number, 0, content)
        staging.finish(CHECKSUMS)
    paths = [*(staging.directory / file.name for file in FILES), staging.directory]
    assert [path.read_bytes() for path in paths[:-1]] == CONTENT
    assert [stat.S_IMODE(path.stat().st_mode) for path in paths] == [0o600] * 3 + [0o700]
    assert synced == [path.stat().st_ino for path in paths]
    assert sorted(call.args[0] for call in closed.call_args_list) == sorted(opened)


@pytest.mark.interpreted
def test_large_file_is_synced_as_it_arrives_and_few_syncs_are_pending(staging: StagingDir) -> None:
    chunk = bytes(2 << 20)
    staging.begin([FileInfo("1.sst", 5 * len(chunk)), *FILES])
    with patch(
        "rusd.runtime.frequent_syscalls.sync_data", side_effect=[None, OSError]
    ) as sync_data:
        for count in range(4):
            write_chunk(staging, 0, count * len(chunk), chunk)
        for number, content in enumerate(CONTENT, 1):
            write_chunk(staging, number, 0, content)
        with pytest.raises(OSError, match=r"^$"):
            write_chunk(staging, 3, 0, b"")
    assert sync_data.call_count == 2


def test_missing_files_must_leave_free_disk_space(tmp_path: Path) -> None:
    free = (64 << 20) + 14
    staging = StagingDir(tmp_path, 77, Environment(disk_space=lambda _: (free, 1 << 40)))
    staging.begin(FILES)
    write_chunk(staging, 1, 0, b"name")
    free -= 4
    staging.begin(FILES)
    free -= 1
    with pytest.raises(SnapshotError, match="the snapshot needs 10 bytes"):
        staging.begin(FILES)


def test_removal_deletes_the_directory_with_foreign_files(staging: StagingDir) -> None:
    (staging.directory / "foreign").touch()
    assert remove_database(staging.directory)
    assert not staging.directory.exists()
