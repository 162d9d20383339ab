"""Tests the simulated disk with known sequences of writes and fsyncs."""

import errno
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from rusd.runtime import frequent_syscalls
from tests.support.cluster.child import HelperProcessError
from tests.support.cluster.disk import SECTOR_BYTES, FuseDisk

StartDisk = Callable[..., tuple[FuseDisk, Path]]


@pytest.fixture
def start_disk(tmp_path: Path) -> Iterator[StartDisk]:
    """Mounts disks that are removed after the test: `start_disk(seed, strict)`."""
    with ExitStack() as disks:

        def start(seed: int, strict: bool = False) -> tuple[FuseDisk, Path]:
            directory = tmp_path / f"disk{seed}"
            try:
                disk = FuseDisk(directory, seed, strict)
            except HelperProcessError as error:
                pytest.skip(str(error))
            disks.callback(disk.close)
            return disk, directory

        yield start


def write(path: Path, data: bytes, offset: int = 0, sync: bool = False) -> None:
    descriptor = os.open(path, os.O_CREAT | os.O_WRONLY, 0o600)
    os.pwrite(descriptor, data, offset)
    if sync:
        frequent_syscalls.sync_data(descriptor)
    os.close(descriptor)


def test_power_loss_keeps_synced_data_and_tears_unsynced_writes_by_sector(
    start_disk: StartDisk,
) -> None:
    """After an unsynced overwrite of synced data, each sector comes from one of the two writes."""
    seen = set()
    size = 20 * SECTOR_BYTES
    for seed in range(12):
        disk, directory = start_disk(seed)
        write(directory / "file", b"s" * size, sync=True)
        write(directory / "file", b"u" * size)
        assert (directory / "file").read_bytes() == b"u" * size, "before the power loss"
        disk.lose_power()
        content = (directory / "file").read_bytes()
        sectors = [content[at : at + SECTOR_BYTES] for at in range(0, size, SECTOR_BYTES)]
        assert all(sector in (b"s" * SECTOR_BYTES, b"u" * SECTOR_BYTES) for sector in sectors)
        kept = sum(sector[:1] == b"u" for sector in sectors)
        seen.add("lost" if not kept else "kept" if kept == len(sectors) else "torn")
        disk.close()
    assert seen >= {"lost", "torn"}


def test_full_disk_rejects_writes_and_failed_fsync_never_persists(start_disk: StartDisk) -> None:
    """A later successful fsync does not persist the data of a failed one."""
    disk, directory = start_disk(3)
    write(directory / "file", b"before", sync=True)
    disk.fill()
    with pytest.raises(OSError, match="No space") as raised:
        write(directory / "file", b"reject")
    assert raised.value.errno == errno.ENOSPC
    disk.fill(False)

    disk.fail_syncs(1)
    with pytest.raises(OSError, match="Input/output"):
        write(directory / "file", b"failed", sync=True)
    write(directory / "file", b"7", offset=6, sync=True)
    assert (directory / "file").read_bytes() == b"failed7"
    disk.lose_power()
    assert (directory / "file").read_bytes() == b"before7"
    assert disk.counts()["failed"] == 1


def test_disk_survives_a_request_for_a_file_that_was_just_deleted(start_disk: StartDisk) -> None:
    _, directory = start_disk(0)
    write(directory / "deleted", b"data")
    resolved = os.open(directory / "deleted", os.O_PATH)  # the disk is not told of this handle
    try:
        (directory / "deleted").unlink()
        write(directory / "kept", b"data", sync=True)
        with suppress(FileNotFoundError):
            os.fstat(resolved)
    finally:
        os.close(resolved)
    assert (directory / "kept").read_bytes() == b"data"
