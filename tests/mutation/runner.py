"""Runs tests on copies of the repository, each with one mutant at a time."""

import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from importlib.util import cache_from_source
from pathlib import Path
from queue import SimpleQueue
from typing import IO, Final

import pytest

from tests.mutation.operators import ROOT, Mutant
from tests.support.requirements import JOB_RUN_VARIABLE

Stages = Sequence[Sequence[str]]
"""Lists of node IDs. Each is one run of pytest, and the first failure ends them all."""

_TEST_TIMEOUT_S: Final = 150
_FAILURE: Final = re.compile(r"^(?:FAILED|ERROR) (\S+?)(?:\[.*)?(?: - .*)?$", re.MULTILINE)


class ControlError(Exception):
    """Tests fail without a mutant, or pytest could not run them."""


@contextmanager
def copy_of(root: Path) -> Iterator[Path]:
    """Copies the files that git tracks or would add. Mutants never touch the checkout."""
    listing = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
    with tempfile.TemporaryDirectory(prefix="rusd-mutation-") as directory:
        copy = Path(directory, "repository")
        for name in subprocess.check_output(listing, cwd=root, text=True).splitlines():
            if (root / name).exists():  # git also lists deleted files
                (copy / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy2(root / name, copy / name)
        yield copy


def find_survivors(plan: Mapping[Mutant, Stages], root: Path = ROOT) -> list[Mutant]:
    """Returns the mutants with which all their tests pass. Prints a line for each mutant.

    Raises ControlError if a test that killed a mutant also fails without it.
    """
    worker_count = 2 * (os.cpu_count() or 1)  # many tests wait
    idle_copies: SimpleQueue[Path] = SimpleQueue()

    def find_killer(mutant: Mutant) -> str | None:
        copy = idle_copies.get()
        try:
            with _applied(copy, mutant):
                failures = (_first_failure(copy, tests) for tests in plan[mutant] if tests)
                killer = next(filter(None, failures), None)
        finally:
            idle_copies.put(copy)
        print(f"killed    {mutant}  by {killer}" if killer else f"SURVIVED  {mutant}", flush=True)
        return killer

    with copy_of(root) as original, ThreadPoolExecutor(worker_count) as workers:
        for number in range(worker_count):
            idle_copies.put(shutil.copytree(original, original.with_name(str(number))))
        killers = dict(zip(plan, workers.map(find_killer, plan), strict=True))
        control = sorted({each for each in killers.values() if each and each.startswith("tests/")})
        print(f"Running the {len(control)} tests that failed, without mutants", flush=True)
        if control and (failure := _first_failure(original, control)):
            raise ControlError(f"{failure} also fails without a mutant")
    return [mutant for mutant, killer in killers.items() if killer is None]


@contextmanager
def _applied(copy: Path, mutant: Mutant) -> Iterator[None]:
    path = copy / mutant.path
    original = path.read_text()
    _write_source(path, mutant.apply(original))
    try:
        yield
    finally:
        _write_source(path, original)


def _write_source(path: Path, text: str) -> None:
    path.write_text(text)
    # Python would reuse the bytecode after an edit of equal size within the same second.
    Path(cache_from_source(str(path))).unlink(missing_ok=True)


def _first_failure(copy: Path, tests: Iterable[str]) -> str | None:
    """Runs tests, also soak tests, and returns the first that fails. Their servers import the copy
    too. Raises ControlError if pytest finds no test to run.
    """
    options = ["-xq", "-n0", "-m", "", "--tb=no", f"--timeout={_TEST_TIMEOUT_S}"]
    variables = {"PYTHONPATH": str(copy), "PYTHONDONTWRITEBYTECODE": "", JOB_RUN_VARIABLE: ""}
    with tempfile.TemporaryDirectory() as scratch, tempfile.TemporaryFile("w+") as output:
        process = subprocess.Popen(
            [sys.executable, "-m", "pytest", *options, f"--basetemp={scratch}", *tests],
            cwd=copy,
            env={**os.environ, **variables},
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
        status = _wait_while_it_prints(process, output)
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)  # also the members of a failed test
        process.wait()
        output.seek(0)
        text = output.read()
    if status == pytest.ExitCode.OK:
        return None
    if failure := _FAILURE.search(text):
        return failure[1]
    if status in (pytest.ExitCode.USAGE_ERROR, pytest.ExitCode.NO_TESTS_COLLECTED):
        if "while loading conftest" in text:
            return "the import of rusd"
        raise ControlError(text)
    return "a hang of pytest" if status is None else f"the exit of pytest with status {status}"


def _wait_while_it_prints(process: subprocess.Popen[bytes], output: IO[str]) -> int | None:
    """Returns the exit status, or None if the process has hung. A test's own timeout cannot end a
    blocked teardown, or a thread that keeps Python from exiting.
    """
    printed_bytes = -1
    while printed_bytes < (printed_bytes := os.fstat(output.fileno()).st_size):
        with suppress(subprocess.TimeoutExpired):
            return process.wait(1.2 * _TEST_TIMEOUT_S)
    return None
