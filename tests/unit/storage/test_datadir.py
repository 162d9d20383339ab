"""Tests of the data directory: the active database, cleanup after a crash, and permissions."""

import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from rusd.runtime.log import Logger
from rusd.storage import datadir
from rusd.storage.datadir import (
    current_database,
    make_directory,
    remove_leftovers,
    restrict_permissions,
    set_current_database,
)


def test_current_database_is_keyspace_until_another_is_set(tmp_path: Path) -> None:
    assert current_database(tmp_path) == tmp_path / "keyspace"
    for name in ("keyspace-a", "keyspace-b"):
        (tmp_path / name).mkdir()
        set_current_database(tmp_path / name)
        assert current_database(tmp_path) == tmp_path / name


@pytest.mark.parametrize("name", ["keyspace-gone", "", "../keyspace-a", "wal"])
def test_current_database_rejects_invalid_current_file(tmp_path: Path, name: str) -> None:
    """Starting with an empty database instead would lose acknowledged writes."""
    (tmp_path / "wal").mkdir()
    (tmp_path / "CURRENT").write_text(name)
    with pytest.raises(OSError, match="does not exist"):
        current_database(tmp_path)


def test_remove_leftovers_keeps_active_database_and_other_files(tmp_path: Path) -> None:
    kept = {"wal", "keyspace", "other"}
    for name in (*kept, "keyspace-1-a", "checkpoint-b"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "file").write_text("x")
    remove_leftovers(tmp_path)
    assert {path.name for path in tmp_path.iterdir()} == kept
    assert remove_leftovers(tmp_path) == []
    shutil.rmtree(tmp_path / "keyspace")
    (tmp_path / "keyspace-2").mkdir()
    set_current_database(tmp_path / "keyspace-2")
    remove_leftovers(tmp_path)
    assert current_database(tmp_path) == tmp_path / "keyspace-2"


@pytest.mark.parametrize("is_read_only", [False, True])
def test_make_directory_syncs_each_parent_unless_it_is_read_only(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_read_only: bool
) -> None:
    synced: list[Path] = []
    status = SimpleNamespace(f_flag=os.ST_NOSUID | (os.ST_RDONLY if is_read_only else 0))
    monkeypatch.setattr(os, "statvfs", lambda _: status)
    monkeypatch.setattr(datadir, "sync_directory", synced.append)
    make_directory(tmp_path / "a" / "b")
    assert synced == ([] if is_read_only else [tmp_path, tmp_path / "a"])


def file_modes(directory: Path) -> dict[str, int]:
    """Returns the permission bits of each file under a directory, by name."""
    return {path.name: path.stat().st_mode & 0o777 for path in directory.rglob("*")}


def test_restrict_permissions_makes_member_files_private(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    """The mode of the data directory itself is the operator's choice, and only causes a warning."""
    keyspace = tmp_path / "member" / "keyspace"
    keyspace.mkdir(parents=True)
    for path in (keyspace / "1.sst", tmp_path / "notes"):
        path.write_text("secret")
        path.chmod(0o664)
    (keyspace / "gone").symlink_to("nowhere")
    tmp_path.chmod(0o755)
    log = Logger()
    restrict_permissions(tmp_path, log)
    (keyspace / "gone").unlink()
    assert file_modes(tmp_path) == {
        "member": 0o700,
        "keyspace": 0o700,
        "1.sst": 0o600,
        "notes": 0o664,
    }
    assert tmp_path.stat().st_mode & 0o777 == 0o755
    tmp_path.chmod(0o700)
    restrict_permissions(tmp_path, log)
    log.close()
    (line,) = capfd.readouterr().err.splitlines()
    assert f'directory \\"{tmp_path}\\" exist, but the permission is \\"drwxr-xr-x\\"' in line
