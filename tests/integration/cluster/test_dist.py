"""Tests the packages that `make dist` builds, installed in a clean environment."""

import os
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import zipfile
from collections.abc import Sequence
from email.parser import Parser
from pathlib import Path

import pytest

import rusd
from tests.conftest import StartMember
from tests.support import programs
from tests.support.requirements import require_program, skip_or_fail

_ROOT = Path(__file__).parents[3]


def run(*command: str | Path, directory: Path, environment: dict[str, str] | None = None) -> str:
    """Runs a program outside the checkout, and returns its output."""
    variables = {**os.environ, "PYTHONPATH": "", **(environment or {})}
    done = programs.run_command(*command, cwd=directory, env=variables)
    return done.stdout + done.stderr


@pytest.fixture(scope="module")
def dist_directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory with the source distribution and the wheel built from it.

    The wheel is not compiled, which would take minutes: `make slow` tests a compiled wheel.
    """
    directory = tmp_path_factory.mktemp("dist")
    build = (sys.executable, "-m", "build", "--no-isolation", "--outdir", directory, _ROOT)
    run(*build, directory=directory, environment={"RUSD_COMPILE": "0"})
    return directory


@pytest.fixture(scope="module")
def clean_bin(dist_directory: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The `bin` directory of a virtual environment with only the wheel and its dependencies."""
    directory = tmp_path_factory.mktemp("clean")
    uv = Path(sys.executable).with_name("uv")
    environment = {"VIRTUAL_ENV": str(directory / "venv")}
    run(uv, "venv", "--quiet", "--python", sys.executable, directory / "venv", directory=directory)
    (wheel,) = dist_directory.glob("*.whl")
    install = (uv, "pip", "install", "--constraint", _ROOT / "requirements/dev.lock", wheel)
    run(*install, directory=directory, environment=environment)
    return directory / "venv" / "bin"


def test_wheel_is_typed_and_contains_only_rusd(dist_directory: Path) -> None:
    (path,) = dist_directory.glob("*.whl")
    with zipfile.ZipFile(path) as wheel:
        names = wheel.namelist()
        info = f"rusd-{rusd.__version__}.dist-info"
        metadata = Parser().parsestr(wheel.read(f"{info}/METADATA").decode())
        entries = wheel.read(f"{info}/entry_points.txt").decode().split("\n")
    assert {name.partition("/")[0] for name in names} == {"rusd", info}
    assert {"rusd/py.typed", f"{info}/licenses/LICENSE"} <= set(names)
    assert not [name for name in names if "__pycache__" in name]
    assert metadata["Requires-Python"] == ">=3.11"
    assert metadata["License-Expression"] == "Apache-2.0"
    assert {"rusd = rusd.cli:main", "rusd = rusd.testing.plugin"} <= set(entries)
    needed = [each for each in metadata.get_all("Requires-Dist", []) if "extra ==" not in each]
    assert not [each for each in needed if each.startswith("pytest")]


def test_compile_failure_fails_the_build_and_names_the_workaround(tmp_path: Path) -> None:
    if not Path(sysconfig.get_path("include"), "Python.h").exists():
        skip_or_fail("Python's headers are not installed: apt install python3-dev")
    for name in ("pyproject.toml", "hatch_build.py", "README.md", "LICENSE"):
        shutil.copy(_ROOT / name, tmp_path)
    (tmp_path / "rusd" / "runtime").mkdir(parents=True)
    shutil.copy(_ROOT / "rusd" / "__init__.py", tmp_path / "rusd")
    (tmp_path / "rusd" / "runtime" / "histogram.py").write_text("not Python\n(")
    build = subprocess.run(
        [sys.executable, "-m", "hatchling", "build", "--target=wheel"],
        cwd=tmp_path,
        env={**os.environ, "CC": "true", "RUSD_COMPILE": ""},
        capture_output=True,
        text=True,
        check=False,
    )
    assert build.returncode != 0
    assert "RUSD_COMPILE=0" in build.stderr
    assert not [*tmp_path.glob("dist/*.whl")]


def test_source_distribution_contains_all_tracked_files(dist_directory: Path) -> None:
    (path,) = dist_directory.glob("*.tar.gz")
    with tarfile.open(path) as source:
        names = {name.partition("/")[2] for name in source.getnames()}
    tracked = subprocess.run(
        [require_program("git"), "ls-files"], cwd=_ROOT, capture_output=True, text=True, check=False
    )
    if tracked.returncode:
        pytest.skip("no checkout to compare with")
    assert {each for each in tracked.stdout.splitlines() if (_ROOT / each).exists()} <= names


@pytest.mark.soak
def test_installed_rusd_prints_version_and_help(clean_bin: Path, tmp_path: Path) -> None:
    lines = run(clean_bin / "rusd", "--version", directory=tmp_path).splitlines()
    assert lines[:2] == [f"rusd {rusd.__version__}", f"etcd Version: {rusd.ETCD_VERSION}"]
    assert "--data-dir" in run(clean_bin / "rusd", "--help", directory=tmp_path)
    assert "--initial-cluster" in run(clean_bin / "rusd", "--help-all", directory=tmp_path)


def test_installed_rusd_serves_etcdctl(
    clean_bin: Path, etcd_programs: Path, start_member: StartMember, tmp_path: Path
) -> None:
    member = start_member([str(clean_bin / "rusd")])
    etcdctl: Sequence[str | Path] = (etcd_programs / "etcdctl", "--endpoints", member.endpoint)
    assert run(*etcdctl, "put", "greeting", "hello", directory=tmp_path) == "OK\n"
    assert run(*etcdctl, "get", "greeting", directory=tmp_path) == "greeting\nhello\n"
    assert "is healthy" in run(
        clean_bin / "rusd", "healthcheck", "--endpoint", member.client_url, directory=tmp_path
    )
    ctl = (clean_bin / "rusd", "ctl", "--endpoints", member.endpoint)
    assert run(*ctl, "get", "greeting", directory=tmp_path) == "greeting\nhello\n"
    assert "--seconds" in run(*ctl, "check", "perf", "--help", directory=tmp_path)
    member.stop()


@pytest.mark.soak
def test_installed_test_server_runs_without_pytest(clean_bin: Path, tmp_path: Path) -> None:
    assert not (clean_bin / "pytest").exists()
    program = "import rusd.testing\nwith rusd.testing.server() as m: print(m.is_running)"
    assert run(clean_bin / "python", "-c", program, directory=tmp_path) == "True\n"


def test_make_dist_uses_the_tested_build_command() -> None:
    assert shutil.which("make")
    recipe = subprocess.run(
        ["make", "--dry-run", "VENV=none", "dist"],
        cwd=_ROOT,
        capture_output=True,
        text=True,
        check=True,
    )
    assert "python -m build --no-isolation" in recipe.stdout
    assert "-r requirements/dev.lock" not in recipe.stdout, "it needs no development packages"


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({}, 8),
        ({"cpu.max": "max 100000"}, 8),
        ({"cpu.max": "150000 100000"}, 2),
        ({"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, 8),
        ({"cpu/cpu.cfs_quota_us": "50000", "cpu/cpu.cfs_period_us": "100000"}, 1),
    ],
)
def test_build_stays_within_the_cpu_limit_of_a_container(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, files: dict[str, str], expected: int
) -> None:
    from hatch_build import _usable_cpus  # `make test` does not install hatchling

    monkeypatch.setattr("os.sched_getaffinity", lambda _: range(8))
    (tmp_path / "cpu").mkdir()
    for name, text in files.items():
        (tmp_path / name).write_text(f"{text}\n")
    assert _usable_cpus(tmp_path) == expected
