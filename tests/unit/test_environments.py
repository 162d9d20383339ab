"""`make` builds its virtual environment with a supported Python, and downloads one if necessary."""

import hashlib
import json
import os
import platform
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from tests.support.programs import run_command
from tests.support.requirements import require_program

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


@pytest.mark.medium
@pytest.mark.parametrize("minor", [10, 15])
def test_unsupported_python_creates_nothing_and_prints_the_remedy(
    minor: int, tmp_path: Path
) -> None:
    install_python3(tmp_path, minor)
    assert "uv python install" in venv("create", tmp_path, code=1).stderr
    assert not (tmp_path / "env").exists()


@pytest.mark.soak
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


@pytest.mark.soak
@pytest.mark.slow
def test_moved_or_copied_environment_is_rejected_and_a_linked_one_is_not(tmp_path: Path) -> None:
    original = tmp_path / "with space"
    run_command(_PYTHON, "-m", "venv", original / "env")
    venv("check", original)
    (tmp_path / "link").symlink_to(original)
    venv("check", tmp_path / "link")
    venv("check", shutil.copytree(original, tmp_path / "copy", symlinks=True), code=1)
    venv("check", original.rename(tmp_path / "moved"), code=1)


def install_program(path: Path, script: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)


def publish_python(mirror: Path) -> dict[str, object]:
    """Publishes this Python as uv's 3.14, and returns its entry for uv's list of downloads."""
    install_program(mirror / "python/bin/python3.14", f'exec "{_PYTHON}" "$@"')
    (mirror / "python/bin/python3").symlink_to("python3.14")
    library = mirror / "python/lib/python3.14"
    library.mkdir(parents=True)
    (library / "_sysconfigdata__linux_.py").write_text(  # uv requires this file and its comment
        "# system configuration generated and used by the sysconfig module\nbuild_time_vars = {}\n"
    )
    archive = Path(shutil.make_archive(str(mirror / "python"), "gztar", mirror, "python"))
    return {
        "name": "cpython",
        "arch": {"family": platform.machine(), "variant": None},
        "os": "linux",
        "libc": "gnu",
        "major": 3,
        "minor": 14,
        "patch": 0,
        "url": "https://github.com/astral-sh/python-build-standalone/releases/download/python.tar.gz",
        "sha256": hashlib.sha256(archive.read_bytes()).hexdigest(),
    }


@pytest.mark.soak
@pytest.mark.slow
@pytest.mark.parametrize("is_intact", [True, False])
def test_python_is_downloaded_into_the_checkout_only_if_its_checksum_matches(
    is_intact: bool, tmp_path: Path
) -> None:
    home, programs, mirror = (tmp_path / name for name in ("home", "bin", "mirror"))
    home.mkdir()
    # The machine's only Python reports an unsupported version, but can run modules.
    install_program(
        programs / "python3.15",
        f'[ "$1" = -c ] || exec "{_PYTHON}" "$@"\n'
        f'exec "{_PYTHON}" -c "import sys; sys.version_info = 3, 15\n$2"',
    )
    (programs / "awk").symlink_to(require_program("awk"))
    entry = publish_python(mirror) | ({} if is_intact else {"sha256": "0" * 64})
    (mirror / "list.json").write_text(json.dumps({"cpython-3.14.0": entry}))
    variables = {
        **{name: value for name, value in os.environ.items() if name.startswith(("PIP_", "SSL_"))},
        **{name: value for name, value in os.environ.items() if name.lower().endswith("_proxy")},
        "HOME": home,
        "PATH": programs,
        "UV_PYTHON_INSTALL_MIRROR": mirror.as_uri(),
        "UV_PYTHON_DOWNLOADS_JSON_URL": mirror / "list.json",
    }
    directory = tmp_path / "env"
    result = run_command(_SCRIPT, "create", directory, code=0 if is_intact else 1, env=variables)
    assert "downloading Python 3.14" in result.stdout
    assert not [*home.iterdir()]
    if is_intact:
        run_command(_SCRIPT, "check", directory)
        assert "downloading" not in run_command(_SCRIPT, "create", directory, env=variables).stdout
    else:
        assert "Hash mismatch" in result.stderr
        assert "Install one, then run make again" in result.stderr
        assert not directory.exists()


def test_nothing_is_downloaded_if_the_user_has_chosen_a_python(tmp_path: Path) -> None:
    install_python3(tmp_path, 15)
    variables = {"HOME": tmp_path, "PATH": tmp_path, "PYTHON": "python3"}
    result = run_command(_SCRIPT, "create", tmp_path / "env", code=1, env=variables)
    assert "Leave PYTHON unset" in result.stderr
    assert "downloading" not in result.stdout


@pytest.mark.medium
def test_nothing_is_downloaded_if_a_supported_python_lacks_only_venv(tmp_path: Path) -> None:
    install_python3(tmp_path, 15)
    script = f'exec "{_PYTHON}" -c "import sys; sys.modules.update(ensurepip=None)\n$2"'
    install_program(tmp_path / f"python3.{sys.version_info.minor}", script)
    result = venv("create", tmp_path, code=1)
    assert "-venv" in result.stderr
    assert "downloading" not in result.stdout
