"""Certificate and log fixtures for the TLS tests."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster.tls.authority import Authority
from tests.unit.tls.certificates import Lines, Site


@pytest.fixture
def authority() -> Authority:
    return Authority.create("test CA")


@pytest.fixture
def logs(tmp_path: Path) -> Iterator[Lines]:
    logs = Lines(tmp_path / "log")
    yield logs
    logs.log.close()


@pytest.fixture
def certs(tmp_path: Path, authority: Authority) -> Site:
    return Site(tmp_path, authority)
