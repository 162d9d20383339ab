"""A test that needs a missing program is skipped with the remedy, and fails in CI."""

import os
import shutil
from typing import Final, NoReturn

import pytest

COMPILED_RUN_VARIABLE: Final = "RUSD_TEST_COMPILED"
"""Set for a job whose members must run the compiled build."""
JOB_RUN_VARIABLE: Final = "RUSD_TEST_JOB"
"""Set for a job of `make slow` or `make soak`, which fails if all its tests are skipped."""
QUICK_RUN_VARIABLE: Final = "RUSD_TEST_QUICK"
"""Set while `make test` runs. tests/fetch-etcd reads it too."""


def forbid_in_quick_run(name: str) -> None:
    """Fails a test of `make test` that needs a program, even on a machine that has it."""
    __tracebackhide__ = True
    if os.environ.get(QUICK_RUN_VARIABLE):
        pytest.fail(f"make test must not need {name}: mark this test as slow", pytrace=False)


def skip_or_fail(reason: str) -> NoReturn:
    """Skips the current test, or fails it if CI=true. `reason` says what to install."""
    __tracebackhide__ = True  # the summary names the caller
    if os.environ.get("CI") == "true":
        pytest.fail(reason, pytrace=False)
    pytest.skip(reason)


def require_program(name: str, remedy: str = "") -> str:
    """Returns the path of a program on PATH, or calls `skip_or_fail`.

    The default remedy is to install the Debian package of the same name.
    """
    __tracebackhide__ = True
    forbid_in_quick_run(name)
    if path := shutil.which(name):
        return path
    skip_or_fail(f"{name} is not installed: {remedy or f'apt install {name}'}")
