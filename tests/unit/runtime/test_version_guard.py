"""A member rejects workers and late imports of another rusd version."""

import asyncio
import subprocess
import sys

import pytest

import rusd
from rusd.auth.password_hasher import PasswordHasher
from rusd.extensions.archive.objectstore.connect import open_store
from rusd.extensions.archive.objectstore.interface import StoreError
from rusd.extensions.archive.query_client import QUERY_KEYS_AT, QueryClient, QueryError
from rusd.pb.archive_pb2 import Settings
from rusd.runtime.version_guard import (
    VERSION_MISMATCH_EXIT_CODE,
    VersionMismatchError,
    import_same_version,
    worker_command,
)

INSTALLED = rusd.__version__
WORKERS = (
    "rusd.auth.bcrypt_worker",
    "rusd.backup.export_worker",
    "rusd.extensions.archive.query_worker",
    "rusd.extensions.archive.verify",
)


@pytest.fixture
def upgraded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes this process look like an older member whose files were replaced."""
    monkeypatch.setattr(rusd, "__version__", "0.0.1")


def test_worker_of_the_same_version_gets_its_arguments() -> None:
    command = worker_command("base64", "-d")
    assert "-P" in command
    assert subprocess.check_output(command, input=b"cnVzZA==") == b"rusd"


@pytest.mark.medium
@pytest.mark.usefixtures("upgraded")
@pytest.mark.parametrize("module", WORKERS)
def test_worker_of_another_version_exits_with_a_message(module: str) -> None:
    result = subprocess.run(worker_command(module), input="", capture_output=True, text=True)
    assert (result.returncode, result.stdout) == (VERSION_MISMATCH_EXIT_CODE, "")
    assert f"runs rusd 0.0.1, but {INSTALLED} has been installed" in result.stderr


@pytest.mark.usefixtures("upgraded")
def test_password_hashing_reports_the_version_mismatch() -> None:
    async def hash_password() -> None:
        hasher = PasswordHasher(4)
        try:
            await hasher.hash("secret")
        finally:
            hasher.stop()

    with pytest.raises(ChildProcessError, match="Restart the member"):
        asyncio.run(hash_password())


@pytest.mark.usefixtures("upgraded")
def test_archive_query_reports_the_version_mismatch() -> None:
    class Location:
        settings = Settings(url="file:///none")
        timeline = "none"

    with pytest.raises(QueryError, match="Restart the member"):
        asyncio.run(QueryClient(Location(), "").query(QUERY_KEYS_AT, b"", 1))


@pytest.mark.usefixtures("upgraded")
def test_late_import_of_another_version_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    import_same_version("rusd.runtime.version_guard")  # loaded already
    module = "rusd.extensions.archive.objectstore.s3"
    monkeypatch.delitem(sys.modules, module, raising=False)
    with pytest.raises(VersionMismatchError, match=f"but {INSTALLED} has been installed"):
        import_same_version(module)
    with pytest.raises(StoreError, match="Restart the member"):
        open_store("s3://bucket", 0)
    assert module not in sys.modules
