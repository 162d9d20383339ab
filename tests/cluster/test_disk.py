"""Tests the simulated disk with known sequences of writes and fsyncs."""

import errno
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from rusd.runtime import syscalls
from tests.cluster.child import ChildError
from tests.cluster.disk import SECTOR, Disk

StartDisk = Callable[..., tuple[Disk, Path]]


@pytest.fixture
def start_disk(tmp_path: Path) -> Iterator[StartDisk]:
    """Mounts disks that are removed after the test: `start_disk(seed, strict)`."""
    with ExitStack() as disks:

        def start(seed: int, strict: bool = False) -> tuple[Disk, Path]:
            folder = tmp_path / f"disk{seed}"
            try:
                disk = Disk(folder, seed, strict)
            except ChildError as error:
                pytest.skip(str(error))
            disks.callback(disk.close)
            return disk, folder

        yield start


def write(path: Path, data: bytes, offset: int = 0, sync: bool = False) -> None:
    descriptor = os.open(path, os.O_CREAT | os.O_WRONLY, 0o600)
    os.pwrite(descriptor, data, offset)
    if sync:
        syscalls.sync_data(descriptor)
    os.close(descriptor)


def test_what_was_synced_stays_and_what_was_not_is_kept_lost_or_torn_by_sectors(
    start_disk: StartDisk,
) -> None:
    """After an unsynced overwrite of synced data, each sector comes from one of the two writes."""
    seen = set()
    size = 20 * SECTOR
    for seed in range(12):
        disk, folder = start_disk(seed)
        write(folder / "file", b"s" * size, sync=True)
        write(folder / "file", b"u" * size)
        assert (folder / "file").read_bytes() == b"u" * size, "before the power loss"
        disk.lose_power()
        content = (folder / "file").read_bytes()
        sectors = [content[at : at + SECTOR] for at in range(0, size, SECTOR)]
        assert all(sector in (b"s" * SECTOR, b"u" * SECTOR) for sector in sectors)
        kept = sum(sector[:1] == b"u" for sector in sectors)
        seen.add("lost" if not kept else "kept" if kept == len(sectors) else "torn")
        disk.close()
    assert seen >= {"lost", "torn"}


def test_a_full_disk_refuses_and_a_failed_sync_never_comes_true(start_disk: StartDisk) -> None:
    """A later successful fsync does not persist the data of a failed one."""
    disk, folder = start_disk(3)
    write(folder / "file", b"before", sync=True)
    disk.fill()
    with pytest.raises(OSError, match="No space") as refused:
        write(folder / "file", b"reject")
    assert refused.value.errno == errno.ENOSPC
    disk.fill(False)

    disk.fail_syncs(1)
    with pytest.raises(OSError, match="Input/output"):
        write(folder / "file", b"failed", sync=True)
    write(folder / "file", b"7", offset=6, sync=True)
    assert (folder / "file").read_bytes() == b"failed7"
    disk.lose_power()
    assert (folder / "file").read_bytes() == b"before7"
    assert disk.counts()["failed"] == 1
