"""A claim follows the path, not the directory, and ends with its process."""

import errno
import fcntl
import os
import subprocess
import sys
from pathlib import Path

import pytest

from rusd.storage.path_claim import claim_path, is_path_claimed
from tests.support.storage.system_calls import failing_with, track_descriptors

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="claims need Linux")

_CLAIM_AND_WAIT = """
import pathlib, sys
from rusd.storage.path_claim import claim_path
claim_path(pathlib.Path(sys.argv[1]))
print(flush=True)
sys.stdin.read()
"""


def test_claim_outlives_the_directories_but_not_the_process(tmp_path: Path) -> None:
    data = tmp_path / "parent" / "data"
    data.mkdir(parents=True)
    (link := tmp_path / "link").symlink_to(data)
    command = [sys.executable, "-c", _CLAIM_AND_WAIT, str(link)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout
        assert process.stdout.readline()
        data.parent.rename(tmp_path / "moved")
        link.unlink()
        assert is_path_claimed(data)
        assert is_path_claimed(link)
        for other in (data.parent, data.with_name("other"), data / "member"):
            assert not is_path_claimed(other)
    assert not is_path_claimed(data)


def test_claim_ends_at_a_mount_point(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (volume := tmp_path / "volume").mkdir()
    monkeypatch.setattr(os.path, "ismount", volume.__eq__)
    claim_path(volume / "data")
    assert is_path_claimed(volume / "data")
    volume.rename(tmp_path / "elsewhere")  # as seen from another mount namespace
    assert not is_path_claimed(volume / "data")


def test_claim_ignores_only_a_file_system_without_locks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    descriptors = track_descriptors(monkeypatch, tmp_path)
    assert not is_path_claimed(tmp_path)
    monkeypatch.setattr(fcntl, "fcntl", failing_with(errno.ENOLCK))
    claim_path(tmp_path)
    assert not is_path_claimed(tmp_path)
    monkeypatch.setattr(fcntl, "fcntl", failing_with(errno.EIO))
    with pytest.raises(OSError, match="Input/output"):
        is_path_claimed(tmp_path)
    assert not descriptors


def test_claim_works_on_a_python_built_with_old_headers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("F_OFD_GETLK", "F_OFD_SETLK"):
        monkeypatch.delattr(fcntl, name, raising=False)
    assert not is_path_claimed(tmp_path)
    claim_path(tmp_path)
    assert is_path_claimed(tmp_path)
