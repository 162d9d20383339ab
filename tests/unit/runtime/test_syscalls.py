"""The system call wrappers work both with and without the calls that macOS lacks."""

import fcntl
import os
from functools import partial
from pathlib import Path

import pytest

from rusd.runtime import frequent_syscalls, syscalls

LINUX_ONLY_NAMES = ("fdatasync", "posix_fadvise", "posix_fallocate", "sched_getaffinity")
UNSUPPORTED_COMMAND = 9999
"""An fcntl command that no file supports."""


@pytest.fixture(params=["linux", "macos"])
def platform(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Selects the platform to imitate. "macos" has a file system that cannot preallocate."""
    if request.param == "macos":
        for name in LINUX_ONLY_NAMES:
            monkeypatch.delattr(os, name, raising=False)
        monkeypatch.setattr(syscalls, "_F_PREALLOCATE", UNSUPPORTED_COMMAND)
    return str(request.param)


def test_allocate_reserves_space_and_writes_are_readable(tmp_path: Path, platform: str) -> None:
    data = os.urandom(100_000)
    fd = os.open(tmp_path / "file", os.O_CREAT | os.O_RDWR)
    for size in (100, 20 << 20, 1):
        syscalls.allocate(fd, size)
    found = os.fstat(fd)
    assert (found.st_size, found.st_blocks * 512 >= 20 << 20) == (20 << 20, True), platform
    for write, offset in ((frequent_syscalls.write, 0), (frequent_syscalls.write_synced, 100_000)):
        write(fd, data, offset)
    syscalls.sync(fd)
    frequent_syscalls.sync_data(fd)
    assert os.pread(fd, 200_001, 0) == data + data + b"\0"
    os.close(fd)


@pytest.mark.interpreted
def test_write_synced_completes_and_syncs_a_short_write(
    tmp_path: Path, platform: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    pwrite = os.pwrite
    synced = list[int]()
    monkeypatch.setattr(os, "pwrite", lambda fd, data, at: pwrite(fd, data[:7], at))
    monkeypatch.setattr(frequent_syscalls, "sync_data", synced.append)
    fd = os.open(tmp_path / "file", os.O_CREAT | os.O_RDWR)
    frequent_syscalls.write_synced(fd, bytes(range(100)), 5)
    assert (os.pread(fd, 200, 5), synced) == (bytes(range(100)), [fd]), platform
    os.close(fd)


def test_cpu_count_is_positive(platform: str) -> None:
    assert syscalls.cpu_count() >= 1, platform


@pytest.mark.parametrize(("command", "syncs"), [(fcntl.F_GETFD, 0), (UNSUPPORTED_COMMAND, 1)])
def test_sync_uses_fullfsync_and_falls_back_to_fsync(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: int, syncs: int
) -> None:
    """Other fcntl commands stand in for F_FULLFSYNC: one that succeeds, and one that is
    unsupported.
    """
    synced: list[int] = []
    monkeypatch.setattr(os, "fsync", synced.append)
    monkeypatch.setattr(syscalls, "_F_FULLFSYNC", command)
    with (tmp_path / "file").open("w") as file:
        syscalls.sync(file.fileno())
    assert len(synced) == syncs


@pytest.mark.parametrize(
    ("line", "file"),
    [
        ("0::/slice/service", "slice/service/memory.max"),
        ("0::/slice/service", "slice/memory.max"),
        ("0::/slice/service", "slice/service/memory.high"),
        ("0::/path/of/the/host", "memory.max"),
        ("4:memory:/slice/service", "memory/slice/memory.limit_in_bytes"),
    ],
)
def test_memory_limit_is_the_lowest_of_the_cgroup_and_its_parents(
    tmp_path: Path, line: str, file: str
) -> None:
    membership = tmp_path / "cgroup"
    membership.write_text(f"{line}\n")
    limits = {"slice/service/memory.max": "max", "slice/other/memory.max": "1", file: "4096"}
    for name, limit in limits.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{limit}\n")
    assert syscalls.memory_limit_bytes(membership, tmp_path) == 4096


def test_unreadable_memory_limit_is_not_taken_for_none(tmp_path: Path) -> None:
    (tmp_path / "cgroup").write_text("0::/\n")
    (tmp_path / "memory.max").mkdir()
    with pytest.raises(IsADirectoryError):
        syscalls.memory_limit_bytes(tmp_path / "cgroup", tmp_path)


@pytest.mark.parametrize(("blocks", "is_full"), [(0, False), (1000, True)])
def test_file_system_that_reports_no_size_is_not_full(tmp_path, monkeypatch, blocks, is_full):
    """A ramfs and a tmpfs without a limit report 0 for all their counts."""
    counts = os.statvfs_result((4096, 4096, blocks, 0, 0, 0, 0, 0, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda _: counts)
    free, _ = syscalls.disk_space(tmp_path)
    assert (free < 1 << 40) is is_full


@pytest.mark.parametrize(
    ("file_system", "user", "uid_map", "expected"),
    [
        ("ext4 /dev/vda rw", 0, "0 0 4294967295", True),
        ("ext4 /dev/vda rw", 1000, "0 0 4294967295", False),
        ("ext4 /dev/vda rw,resuid=1000", 1000, "0 0 4294967295", True),
        ("ext4 /dev/vda rw", 0, "0 100000 65536", False),
        ("btrfs /dev/vda rw", 0, "0 0 4294967295", False),
    ],
)
def test_reserved_blocks_count_as_free_only_for_their_owner(
    tmp_path, monkeypatch, file_system, user, uid_map, expected
):
    device = tmp_path.stat().st_dev
    mount = f"2 1 {os.major(device)}:{os.minor(device)} / /data rw - {file_system}"
    (tmp_path / "mountinfo").write_text(f"1 0 999:9 / / rw - ext4 /dev/other rw\n{mount}\n")
    (tmp_path / "uid_map").write_text(uid_map)
    check = partial(syscalls._may_use_reserve.__wrapped__, process=tmp_path)
    monkeypatch.setattr(syscalls, "_may_use_reserve", check)
    monkeypatch.setattr(os, "geteuid", lambda: user)
    blocks = os.statvfs_result((4096, 4096, 100, 5, 0, 1, 1, 1, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda _: blocks)
    assert syscalls.disk_space(tmp_path) == (5 * 4096 * expected, 100 * 4096)


def test_dropping_cached_pages_keeps_the_data_and_never_fails(
    tmp_path: Path, platform: str
) -> None:
    data = os.urandom(100_000)
    with (tmp_path / "file").open("w+b", buffering=0) as file:
        file.write(data)
        syscalls.drop_cached_pages(file.fileno(), 0, len(data))
        assert os.pread(file.fileno(), len(data), 0) == data, platform
    reader, writer = os.pipe()
    with open(reader), open(writer, "w"):
        syscalls.drop_cached_pages(reader, 0, 1)  # the kernel rejects this with ESPIPE
