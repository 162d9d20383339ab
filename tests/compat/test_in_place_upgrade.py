"""An upgrade replaces the installed files of a running member.

The member runs no code of the new version. It keeps serving, except for requests that need a new
worker process: those fail with an error that says to restart it.
"""

import secrets
import shutil
import site
import sys
from contextlib import ExitStack, closing
from http.client import HTTPSConnection
from pathlib import Path
from typing import Final

import grpc
import pytest

import rusd
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.insight_pb2 import YamlRequest
from rusd.testing.member_process import initial_cluster
from tests.support.auth.keys import private_key, write_private, write_public
from tests.support.certificates import Certificates
from tests.support.compat.client import CompatClient
from tests.support.members import Member, rusd_command
from tests.support.methods import METHODS, UNARY_METHODS

TIMEOUT_S: Final = 30.0
LEASE_OBJECT_FILE: Final = Path(__file__).parents[1] / "unit" / "kubernetes" / "objects" / "lease"
LATE_IMPORT_PACKAGES: Final = ("rusd", "google", "prometheus_client", "yaml")
"""Packages with modules that a member might import after startup."""
BODY_PREFIX_BY_PATH: Final = {
    "/console": b"<!doctype html>",
    "/debug/vars": b"{",
    "/metrics": b"# HELP",
    "/metrics/recent": b"{",
}
"""The expected start of the response body, by HTTP path."""


class Installation:
    """A private installation of rusd and its dependencies, made of symbolic links."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        directory.mkdir()
        package_dir = Path(rusd.__file__).parent
        paths = [
            package_dir,
            *package_dir.parent.glob("rusd__mypyc*"),
            *Path(*site.getsitepackages()).iterdir(),
        ]
        for path in paths:
            if path.name != "rusd" or path == package_dir:
                (directory / path.name).symlink_to(path)
        # -S: the tests' environment itself is not used.
        interpreter = getattr(sys, "_base_executable", sys.executable)
        self.command = (interpreter, "-S", "-P", "-c", "from rusd.cli import main; main()")
        self.environment = {"PYTHONPATH": str(directory)}

    def replace(self) -> None:
        """Installs version 99.0.0, in which only the version guard can be imported."""
        before = self._directory.rename(self._directory.with_suffix(".before"))
        self._directory.mkdir()
        for path in before.iterdir():
            modules = (
                path.rglob("*.py")
                if path.name in LATE_IMPORT_PACKAGES
                else path.glob("__init__.py")
            )
            for module in (path,) if path.suffix == ".py" else modules:
                new = self._directory / module.relative_to(before)
                new.parent.mkdir(parents=True, exist_ok=True)
                new.write_text("raise RuntimeError(f'{__name__} of another release')\n")
        (self._directory / "rusd/__init__.py").write_text('__version__ = "99.0.0"\n')
        for name in ("rusd/runtime/__init__.py", "rusd/runtime/version_guard.py"):
            shutil.copy(before / name, self._directory / name)


@pytest.mark.soak
def test_member_runs_no_code_of_a_version_installed_over_it(tmp_path: Path) -> None:
    installation = Installation(tmp_path / "installed")
    certificates = Certificates.generate(tmp_path / "certificates")
    new = Certificates(shutil.copytree(certificates.directory, tmp_path / "copy"))
    key = private_key("P-256")
    keys = f"priv-key={write_private(tmp_path, key)},pub-key={write_public(tmp_path, key)}"
    first = Member(
        installation.command,
        tmp_path / "first",
        (f"--auth-token=jwt,{keys},sign-method=ES256", "--bcrypt-cost=4"),
        installation.environment,
        "first",
        certificates=certificates,
    )
    with ExitStack() as stack:
        stack.enter_context(closing(first.start()))
        client = CompatClient(first.channel())
        stack.callback(client.close)
        client.add_user("root")  # starts the bcrypt worker, which keeps running
        installation.replace()

        for path, prefix in BODY_PREFIX_BY_PATH.items():
            assert fetch(first, path).startswith(prefix), path
        assert b'"revision"' in fetch(first, "/v3/kv/range", b'{"key": "YQ=="}')

        channel = stack.enter_context(first.channel())
        request = YamlRequest(values=[LEASE_OBJECT_FILE.read_bytes()])
        texts = UNARY_METHODS[YamlRequest].bind(channel)(request, timeout=TIMEOUT_S).texts
        assert texts == [LEASE_OBJECT_FILE.with_suffix(".yaml").read_text()]

        snapshot = METHODS["/etcdserverpb.Maintenance/Snapshot"].bind(channel)
        put = rpc.PutRequest(key=b"a", value=secrets.token_bytes(16))
        assert client.call("Put", put).code == "OK"
        chunks = snapshot(rpc.SnapshotRequest(), timeout=TIMEOUT_S)
        assert put.value in b"".join(chunk.blob for chunk in chunks)

        for suffix in ("crt", "key"):  # read for each connection
            shutil.copy(new[f"peer.{suffix}"], certificates[f"server.{suffix}"])
        fetch(first, "/health")

        second = Member(rusd_command(), tmp_path / "second", name="second", certificates=new)
        second.initial_cluster = initial_cluster([first, second])
        second.initial_cluster_state = "existing"
        add_learner = rpc.MemberAddRequest(peerURLs=[second.peer_url], isLearner=True)
        assert client.call("MemberAdd", add_learner).code == "OK"
        stack.enter_context(closing(second.start()))

        assert client.call("AuthEnable", rpc.AuthEnableRequest()).code == "OK"
        response, token = client.login("root", "root")
        assert response.code == "OK", response
        response = client.call("Put", rpc.PutRequest(key=b"b"), (("token", token),))
        assert response.code == "OK", response
        assert '"level":"error"' not in first.log

        # A large snapshot needs a new worker process.
        put = rpc.PutRequest(key=b"a", value=secrets.token_bytes(1_000_000))
        metadata = (("token", token),)
        assert client.call("Put", put, metadata).code == "OK"
        with pytest.raises(grpc.RpcError, match=r"but 99\.0\.0 has been installed over its files"):
            list(snapshot(rpc.SnapshotRequest(), timeout=TIMEOUT_S, metadata=metadata))
        assert client.call("Put", rpc.PutRequest(key=b"c"), metadata).code == "OK"
        first.stop()
        assert "of another release" not in first.log


def fetch(member: Member, path: str, body: bytes | None = None) -> bytes:
    """Sends a GET request, or a POST if there is a body, and returns the response body."""
    assert member.certificates is not None
    context = member.certificates.ssl_context()
    connection = HTTPSConnection(member.host, member.port, timeout=TIMEOUT_S, context=context)
    with closing(connection):
        connection.request("GET" if body is None else "POST", path, body)
        response = connection.getresponse()
        content = response.read()
    assert response.status == 200, (path, content)
    return content
