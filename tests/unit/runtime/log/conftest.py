"""Fixtures for the logging tests."""

from pathlib import Path

import pytest


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """The path of a log file that does not exist yet."""
    return tmp_path / "member.log"
