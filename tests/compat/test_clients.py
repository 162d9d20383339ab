"""Programs that use popular client libraries run unchanged against etcd and rusd.

The runs against etcd validate the programs themselves.
"""

import os
import shutil
import sys
from pathlib import Path

import pytest

from rusd.pb import rpc_pb2 as rpc
from tests.support.compat.client import CompatClient
from tests.support.members import Member
from tests.support.programs import run_command
from tests.support.requirements import require_program

HERE = Path(__file__).parent


@pytest.fixture(params=[pytest.param("reference", marks=pytest.mark.slow), "subject"])
def server(request: pytest.FixtureRequest) -> Member:
    """etcd, then the server under test, with all keys deleted."""
    member: Member = request.getfixturevalue(request.param)
    everything = rpc.DeleteRangeRequest(key=b"\0", range_end=b"\0")
    client = CompatClient(member.channel())
    response = client.call("DeleteRange", everything)
    client.close()
    assert response.code == "OK", response
    return member


CLIENT_PROGRAMS = (
    pytest.param("asyncio_aetcd", marks=pytest.mark.quick),
    "sync_etcd_sdk",
    "rust_etcd_client",
    "gateway_etcd3gw",
    "gateway_patroni",
)


@pytest.mark.parametrize("program", CLIENT_PROGRAMS)
def test_python_client_works(program: str, server: Member, tmp_path: Path) -> None:
    """Keys, transactions, watches and leases with a library from PyPI."""
    script = HERE / "clients" / f"{program}.py"
    run_command(sys.executable, script, str(server.port), cwd=tmp_path)


@pytest.fixture(scope="session")
def npm_directory() -> Path:
    """A cache directory with the locked npm packages installed."""
    require_program("npm")
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    directory = cache / "rusd-tests" / "npm"
    directory.mkdir(parents=True, exist_ok=True)
    installed = directory / "installed-lock.json"
    lock = (HERE / "npm" / "package-lock.json").read_bytes()
    if not installed.exists() or installed.read_bytes() != lock:
        installed.unlink(missing_ok=True)
        for name in ("package.json", "package-lock.json"):
            shutil.copy(HERE / "npm" / name, directory / name)
        run_command("npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund", cwd=directory)
        installed.write_bytes(lock)
    return directory


@pytest.mark.soak_except("subject")
def test_npm_client_works(server: Member, npm_directory: Path) -> None:
    """Keys, transactions, watches, leases and a lock with npm's etcd3."""
    run_command("node", HERE / "npm" / "etcd3.mjs", str(server.port), cwd=npm_directory)
