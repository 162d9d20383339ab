"""A restore works on any empty volume, and a killed one never looks complete."""

import os
import shutil
from pathlib import Path

import pytest

from rusd.raft.message import Entry
from rusd.storage.restore_staging import RestoreError, is_unused_volume, staged_restore
from rusd.storage.wal import Wal
from tests.support.backup.files import put_record, restore_snapshot, write_snapshot
from tests.support.inprocess_member import running
from tests.support.limits import SMALL_WAL


@pytest.fixture
def backup(tmp_path: Path) -> Path:
    return write_snapshot(tmp_path / "backup", dict([put_record(2)]))


@pytest.fixture
def killed(tmp_path: Path, backup: Path) -> Path:
    """The directories `data` and `wal` as a kill just before the commit leaves them."""
    root = tmp_path / "killed"
    restore_snapshot(backup, root / "data" / "restore.part", wal=str(root / "wal"))
    return root


@pytest.mark.parametrize("wal", ["", "volume/wal", "volume/member/wal"])
async def test_restore_writes_only_inside_the_volume(
    tmp_path: Path, backup: Path, wal: str
) -> None:
    """That is what a mount point, a symbolic link and a read-only parent require."""
    volume = tmp_path / "volume"
    link = tmp_path / "link"
    wal = wal and str(tmp_path / wal)
    kept = [volume / name for name in ("lost+found", "aside-1", "fixtures")]
    for directory in kept:
        directory.mkdir(parents=True)
    link.symlink_to(volume)
    os.utime(tmp_path, (0, 0))
    restore_snapshot(backup, link, wal=wal)
    assert tmp_path.stat().st_mtime == 0
    assert all(map(Path.exists, kept))
    async with running(link, f"--wal-dir={wal}", "--force-new-cluster") as member:
        assert member.keyspace.get(b"k")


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


@pytest.mark.parametrize("sign", ["entry", "ID file", "no killed restore"])
def test_restore_never_deletes_the_wal_of_a_member(killed: Path, backup: Path, sign: str) -> None:
    data = killed / "data"
    wal = killed / "wal"
    if sign == "entry":
        log = Wal(wal, limits=SMALL_WAL)
        log.append([Entry(1, 2, b"write")])
        log.close()
    elif sign == "ID file":
        (wal / "WAL-ID").touch()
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
