"""The guards in tests/conftest.py against deadlocks of the process that runs the tests."""

import os
import sys
from pathlib import Path
from typing import Final

import grpc
import pytest

from tests.support.programs import run_command

_HANGING_TESTS: Final = """
import ctypes, threading
import pytest

pytestmark = pytest.mark.timeout(2, func_only=True)
mutex, lock_with_gil = ctypes.create_string_buffer(64), ctypes.PyDLL(None).pthread_mutex_lock

def test_waits_in_python():
    threading.Event().wait()

def test_deadlocks_in_native_code():
    lock_with_gil(mutex)
    lock_with_gil(mutex)
"""

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc and Linux's mutexes")


@pytest.mark.soak
def test_run_ends_with_the_name_and_stack_of_a_test_that_deadlocks(tmp_path: Path) -> None:
    (path := tmp_path / "test_hanging.py").write_text(_HANGING_TESTS)
    options = ("-c", "pyproject.toml", "-p", "tests.conftest", "-n1")
    result = run_command(
        *(sys.executable, "-m", "pytest", *options, f"--basetemp={tmp_path / 'temp'}", path),
        code=pytest.ExitCode.TESTS_FAILED,
        cwd=Path(__file__).parents[2],
    )
    assert "Failed: Timeout" in result.stdout, "the first test must fail without ending the run"
    assert "test_deadlocks_in_native_code'" in result.stdout.partition("crashed while running")[2]
    assert result.stderr.count("in test_deadlocks_in_native_code") == 1


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
def test_grpcio_runs_no_fork_handlers() -> None:
    """The handlers would start gRPC's threads in the child."""
    with grpc.insecure_channel("127.0.0.1:1"):
        if not (child := os.fork()):
            os._exit(len(os.listdir("/proc/self/task")))
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 1
