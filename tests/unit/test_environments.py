"""`make` builds its virtual environment with a supported Python, or says how to get one."""

import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from tests.support.programs import run_command

_SCRIPT: Final = Path(__file__).parents[2] / "requirements/venv"
_PYTHON: Final = Path(sys.executable).resolve()


def install_python3(home: Path, minor: int) -> None:
    """Creates a `python3` that reports the version 3.`minor`."""
    program = home / "python3"
    program.write_text(f'#!/bin/sh\n"{_PYTHON}" -c "import sys; sys.version_info = 3, {minor}\n$2"')
    program.chmod(0o755)


def venv(action: str, home: Path, code: int = 0) -> subprocess.CompletedProcess[str]:
    """Runs the script on a machine that has only the programs in `home`."""
    return run_command(_SCRIPT, action, home / "env", code=code, env={"HOME": home, "PATH": home})


@pytest.mark.parametrize("minor", [10, 15])
def test_unsupported_python_creates_nothing_and_prints_the_remedy(
    minor: int, tmp_path: Path
) -> None:
    install_python3(tmp_path, minor)
    assert "uv python install" in venv("create", tmp_path, code=1).stderr
    assert not (tmp_path / "env").exists()


@pytest.mark.slow
@pytest.mark.parametrize("is_environment", [True, False])
def test_other_python_is_found_and_only_an_environment_is_emptied(
    is_environment: bool, tmp_path: Path
) -> None:
    install_python3(tmp_path, 15)
    (tmp_path / f"python3.{sys.version_info.minor}").symlink_to(_PYTHON)
    directory = tmp_path / "env"
    (directory / "bin").mkdir(parents=True)
    (directory / "old").touch()
    if is_environment:
        (directory / "pyvenv.cfg").touch()
        for name in ("python", "pip"):
            shutil.copy(tmp_path / "python3", directory / "bin" / name)
    venv("check", tmp_path, code=1)
    venv("create", tmp_path)
    venv("check", tmp_path)
    assert (directory / "old").exists() != is_environment


@pytest.mark.slow
def test_moved_or_copied_environment_is_rejected_and_a_linked_one_is_not(tmp_path: Path) -> None:
    original = tmp_path / "with space"
    run_command(_PYTHON, "-m", "venv", original / "env")
    venv("check", original)
    (tmp_path / "link").symlink_to(original)
    venv("check", tmp_path / "link")
    venv("check", shutil.copytree(original, tmp_path / "copy", symlinks=True), code=1)
    venv("check", original.rename(tmp_path / "moved"), code=1)
