"""A restore works on any empty volume, and a killed one never looks complete."""

import fcntl
import os
import shutil
import sys
from contextvars import copy_context
from pathlib import Path

import pytest

from rusd.raft.message import Entry
from rusd.runtime.ownership import RESTORE_OWNER
from rusd.storage.datadir import DirectoryInUseError, has_member_data, lock_directory
from rusd.storage.path_claim import claim_path
from rusd.storage.restore_staging import (
    RestoreError,
    adopt_pending_restore,
    discard_interrupted_restore,
    is_unused_volume,
    staged_restore,
)
from rusd.storage.wal import Wal
from rusd.storage.wal_inspection import change_wal_id
from tests.support.backup.files import put_record, restore_snapshot, write_snapshot
from tests.support.inprocess_member import running
from tests.support.limits import SMALL_WAL
from tests.support.storage.system_calls import record_syncs, track_descriptors


@pytest.fixture
def backup(tmp_path: Path) -> Path:
    return write_snapshot(tmp_path / "backup", dict([put_record(2)]))


@pytest.fixture
def killed(tmp_path: Path, backup: Path) -> Path:
    """The directories `data` and `wal` as a kill just before the commit leaves them."""
    root = tmp_path / "killed"
    restore_snapshot(backup, root / "data" / "restore.part", wal=str(root / "wal"))
    return root


@pytest.mark.medium
@pytest.mark.parametrize("wal", ["", "volume/wal", "volume/member/wal"])
async def test_restore_writes_only_inside_the_volume(
    tmp_path: Path, backup: Path, wal: str
) -> None:
    """That is what a mount point, a symbolic link and a read-only parent require."""
    volume = tmp_path / "volume"
    link = tmp_path / "link"
    wal = wal and str(tmp_path / wal)
    kept = [volume / name for name in ("lost+found", "quarantine-1", "fixtures")]
    for directory in kept:
        directory.mkdir(parents=True)
    link.symlink_to(volume)
    os.utime(tmp_path, (0, 0))
    restore_snapshot(backup, link, wal=wal)
    assert tmp_path.stat().st_mtime == 0
    assert all(map(Path.exists, kept))
    async with running(link, f"--wal-dir={wal}", "--force-new-cluster") as member:
        assert member.keyspace.get(b"k")


@pytest.mark.medium
async def test_killed_restore_is_not_served_and_can_be_repeated(killed: Path, backup: Path) -> None:
    data = killed / "data"
    wal = killed / "wal"
    with pytest.raises(OSError, match="was interrupted: run it again"):
        async with running(data, f"--wal-dir={wal}"):
            pass
    assert is_unused_volume(data)
    restore_snapshot(backup, data, wal=str(wal))
    assert os.listdir(data) == ["member"]
    assert len(list(data.glob("member/keyspace*"))) == 1
    assert not is_unused_volume(data)

    (data / "restore.part").mkdir()  # killed just after the commit
    async with running(data, f"--wal-dir={wal}", "--force-new-cluster") as member:
        assert member.keyspace.get(b"k")
    assert os.listdir(data) == ["member"]


async def test_empty_directory_is_not_taken_for_a_killed_restore(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        assert member.keyspace.key_count == 0


@pytest.mark.medium
@pytest.mark.parametrize("sign", ["entry", "other ID", "no killed restore"])
def test_restore_never_deletes_the_wal_of_a_member(killed: Path, backup: Path, sign: str) -> None:
    data = killed / "data"
    wal = killed / "wal"
    if sign == "entry":
        log = Wal(wal, limits=SMALL_WAL)
        log.append([Entry(1, 2, b"write")])
        log.close()
    elif sign == "other ID":
        change_wal_id(wal, "f" * 16)
    else:
        shutil.rmtree(data)
    with pytest.raises(RestoreError, match=r"wal-dir .* not empty"):
        restore_snapshot(backup, data, wal=str(wal))
    assert any(wal.glob("*.log"))


def test_restore_leaves_a_running_restore_alone(tmp_path: Path, backup: Path) -> None:
    with staged_restore(tmp_path / "data", "") as staged:
        (staged.directory / "member").mkdir()
        with pytest.raises(OSError, match="another process uses"):
            restore_snapshot(backup, tmp_path / "data")
    assert os.listdir(tmp_path / "data") == ["member"]


@pytest.fixture
def pending(tmp_path: Path) -> Path:
    """A data directory that was restored while another process had its lock."""
    lock = lock_directory(tmp_path / "data")
    restore_files(tmp_path / "data")
    with pytest.raises(DirectoryInUseError):
        adopt_pending_restore(tmp_path / "data")
    os.close(lock)
    return tmp_path / "data"


def test_pending_restore_counts_as_data_and_is_adopted_durably(
    pending: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Versions that know only `restore.part` refuse to start beside it.
    assert sorted(os.listdir(pending)) == ["member.restored", "restore.part"]
    assert has_member_data(pending)
    assert not is_unused_volume(pending)
    syncs = record_syncs(monkeypatch, pending)
    assert adopt_pending_restore(pending)
    assert syncs == [".: member restore.part"]
    assert not adopt_pending_restore(pending)


@pytest.mark.parametrize("has_member", [False, True])
async def test_restart_within_the_process_leaves_a_pending_restore_alone(
    pending: Path, has_member: bool
) -> None:
    if has_member:
        (pending / "member").mkdir()
    before = tree(pending)
    with pytest.raises(OSError, match="start the member again"):
        async with running(pending):
            pass
    assert tree(pending) == before


def test_pending_restore_does_not_replace_other_data(pending: Path) -> None:
    (pending / "member").mkdir()
    with pytest.raises(OSError, match="has both"):
        adopt_pending_restore(pending)
    assert not os.listdir(pending / "member")


def test_restore_beside_a_member_is_not_disturbed_after_that_member_exits(tmp_path: Path) -> None:
    lock = lock_directory(tmp_path)
    with staged_restore(tmp_path, "") as staged:
        (staged.directory / "member").mkdir()
        os.close(lock)
        with pytest.raises(DirectoryInUseError):
            restore_files(tmp_path)
        with pytest.raises(DirectoryInUseError):
            discard_interrupted_restore(tmp_path)
    assert adopt_pending_restore(tmp_path)


@pytest.mark.skipif(sys.platform != "linux", reason="claims need Linux")
def test_restore_rejects_the_wal_directory_of_another_running_member(tmp_path: Path) -> None:
    claim_path(tmp_path / "used")
    with pytest.raises(RestoreError, match="stop the member"):
        restore_files(tmp_path / "data", str(tmp_path / "used"))
    restore_files(tmp_path / "data", str(tmp_path / "unused"))


def tree(root: Path) -> list[str]:
    return sorted(str(path.relative_to(root)) for path in root.rglob("*"))


def restore_files(data_dir: Path, wal: str = "", error: Exception | None = None) -> None:
    """Restores an empty database and WAL, or raises `error` just before the commit."""
    with staged_restore(data_dir, wal) as staged:
        (staged.directory / "member").mkdir()
        staged.wal_dir.mkdir(parents=True, exist_ok=True)
        (staged.wal_dir / "1-1.log").touch()
        if error:
            raise error


def test_restore_discards_the_files_of_a_killed_one_and_commits_durably(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "restore.part" / "member" / "old").mkdir(parents=True)
    (tmp_path / "restore.part" / "file").touch()
    syncs = record_syncs(monkeypatch, tmp_path)
    descriptors = track_descriptors(monkeypatch, tmp_path)
    restore_files(tmp_path)
    assert tree(tmp_path) == ["member", "member/wal", "member/wal/1-1.log"]
    assert syncs == [".: restore.part", ".: member restore.part"]
    assert not descriptors


@pytest.mark.parametrize("existing", [[], ["data"], ["wal"]])
def test_failed_restore_deletes_only_what_it_created(tmp_path: Path, existing: list[str]) -> None:
    for name in existing:
        (tmp_path / name).mkdir()
    with pytest.raises(InterruptedError):
        restore_files(tmp_path / "data", str(tmp_path / "wal"), InterruptedError())
    assert tree(tmp_path) == existing


@pytest.mark.parametrize("file", ["data", "data/notes"])
def test_restore_rejects_a_data_directory_that_is_not_empty(tmp_path: Path, file: str) -> None:
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).touch()
    with pytest.raises(RestoreError, match=r"data-dir .* not empty"):
        restore_files(tmp_path / "data")


def test_restore_rejects_data_that_appears_before_it_has_the_lock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fcntl, "flock", lambda *_: (tmp_path / "member").mkdir())
    with pytest.raises(RestoreError, match=r"data-dir .* not empty"):
        restore_files(tmp_path)


@pytest.mark.parametrize(
    ("is_for_owner", "existing", "transferred"),
    [
        (False, [], ""),
        (True, [], "a a/data a/data/member b b/wal b/wal/1-1.log"),
        (True, ["a/data", "b/wal"], "a/data/member b/wal b/wal/1-1.log"),
    ],
)
def test_restore_for_the_owner_transfers_all_that_it_creates(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    is_for_owner: bool,
    existing: list[str],
    transferred: str,
) -> None:
    for name in existing:
        (tmp_path / name).mkdir(parents=True)
    inodes: set[int] = set()
    monkeypatch.setattr(os, "chown", lambda path, *_, **at: inodes.add(os.stat(path, **at).st_ino))
    context = copy_context()
    context.run(RESTORE_OWNER.set, (900, 900) if is_for_owner else None)
    context.run(restore_files, tmp_path / "a" / "data", str(tmp_path / "b" / "wal"))
    names = [name for name in tree(tmp_path) if (tmp_path / name).stat().st_ino in inodes]
    assert names == transferred.split()
