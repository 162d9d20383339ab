"""Fixtures for the standby tests."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.members import Member, rusd_command
from tests.support.standby.harness import Lab


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    with ExitStack() as stack:
        yield Lab(tmp_path, stack)


@pytest.fixture
def etcd(lab: Lab, etcd37_command: tuple[str, ...]) -> Member:
    """A running etcd 3.7."""
    return lab.member(etcd37_command).start()


@pytest.fixture(
    params=[
        pytest.param("etcd37", marks=pytest.mark.slow),
        "rusd",
        pytest.param("etcd", marks=[pytest.mark.slow, pytest.mark.soak]),
    ]
)
def source(lab: Lab, request: pytest.FixtureRequest) -> Member:
    """A running source of each kind. "etcd" is 3.5."""
    is_rusd = request.param == "rusd"
    command = rusd_command() if is_rusd else request.getfixturevalue(f"{request.param}_command")
    return lab.member(command).start()
