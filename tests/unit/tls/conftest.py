"""Certificate and log fixtures for the TLS tests."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster.tls.authority import CertificateAuthority
from tests.unit.tls.certificates import Lines, Site


@pytest.fixture
def authority() -> CertificateAuthority:
    return CertificateAuthority.create("test CA")


@pytest.fixture
def logs(tmp_path: Path) -> Iterator[Lines]:
    logs = Lines(tmp_path / "log")
    yield logs
    logs.log.close()


@pytest.fixture
def certs(tmp_path: Path, authority: CertificateAuthority) -> Site:
    return Site(tmp_path, authority)
