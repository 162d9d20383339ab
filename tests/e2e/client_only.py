"""Tests rusd on a Python that is too new for the server. `tests/e2e/client-only` runs this file.

The file is also a pytest plugin, which gives the client's tests members that run on another Python.
"""

import os
import sys
from pathlib import Path
from typing import Final
from unittest.mock import patch

import pytest

from rusd.testing import Member, fork_server
from tests.support.members import rusd_command
from tests.support.programs import run_command

_REMEDY: Final = "Install rusd with Python 3.11 to 3.14"


def pytest_configure() -> None:
    """Starts the fork server, from which all members are forked, on the server's Python."""
    with (
        patch("sys.executable", os.environ["RUSD_TEST_SERVER_PYTHON"]),
        patch("rusd.testing.processes.unsupported_python_message", return_value=""),
    ):
        fork_server()


@pytest.mark.parametrize("arguments", ["", "--help", "demo", "snapshot restore backup.db"])
def test_command_that_needs_the_server_prints_only_the_remedy(arguments: str) -> None:
    result = run_command(*rusd_command(), *arguments.split(), code=1)
    (line,) = result.stderr.splitlines()
    assert _REMEDY in line
    assert not os.listdir(), "no data directory is created"


@pytest.mark.parametrize("arguments", ["ctl --help", "--version"])
def test_version_and_help_of_ctl_work_without_the_server(arguments: str) -> None:
    assert "rusd" in run_command(*rusd_command(), *arguments.split()).stdout


def test_ctl_works_without_the_server(rusd_server: Member) -> None:
    ctl = (*rusd_command(), "ctl", "--endpoints", rusd_server.endpoint, "--command-timeout=60s")
    run_command(*ctl, "put", "greeting", "hello")
    assert run_command(*ctl, "get", "greeting").stdout == "greeting\nhello\n"


def test_status_and_doctor_work_without_the_server(rusd_server: Member) -> None:
    flags = "--endpoints", rusd_server.endpoint, "--command-timeout=60s"
    assert "leader" in run_command(*rusd_command(), "status", *flags).stdout
    assert "no backup" in run_command(*rusd_command(), "doctor", *flags, code=1).stdout


def test_plugin_fails_only_the_tests_that_need_a_member() -> None:
    Path("test_app.py").write_text("def test_plain(): pass\ndef test_member(rusd_client): pass\n")
    pytest_command = (sys.executable, "-m", "pytest")
    assert "1 passed, 1 deselected in" in run_command(*pytest_command, "-k", "plain").stdout
    result = run_command(*pytest_command, code=1)
    assert "1 passed, 1 error in" in result.stdout
    assert _REMEDY in result.stdout
    assert "ModuleNotFoundError" not in result.stdout + result.stderr
