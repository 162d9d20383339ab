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
from tests.certificates import Certificates
from tests.compat.client import Client
from tests.members import Member, rusd_command
from tests.methods import METHODS, UNARY
from tests.unit.auth.keys import private_key, write_private, write_public

SECONDS: Final = 30.0
LEASE: Final = Path(__file__).parents[1] / "unit" / "console" / "kubernetes" / "objects" / "lease"
LATE: Final = ("rusd", "google", "prometheus_client", "yaml")
"""Packages with modules that a member might import after startup."""
PAGES: Final = {
    "/console": b"<!doctype html>",
    "/debug/vars": b"{",
    "/metrics": b"# HELP",
    "/metrics/recent": b"{",
}
"""The expected start of the response body, by HTTP path."""


class Installation:
    """A private installation of rusd and its dependencies, made of symbolic links."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        folder.mkdir()
        ours = Path(rusd.__file__).parent
        found = [ours, *ours.parent.glob("rusd__mypyc*"), *Path(*site.getsitepackages()).iterdir()]
        for path in found:
            if path.name != "rusd" or path == ours:
                (folder / path.name).symlink_to(path)
        # -S: the tests' environment itself is not used.
        interpreter = getattr(sys, "_base_executable", sys.executable)
        self.command = (interpreter, "-S", "-P", "-c", "from rusd.cli import main; main()")
        self.environment = {"PYTHONPATH": str(folder)}

    def replace(self) -> None:
        """Installs version 99.0.0, in which only the version guard can be imported."""
        before = self._folder.rename(self._folder.with_suffix(".before"))
        self._folder.mkdir()
        for path in before.iterdir():
            modules = path.rglob("*.py") if path.name in LATE else path.glob("__init__.py")
            for module in (path,) if path.suffix == ".py" else modules:
                new = self._folder / module.relative_to(before)
                new.parent.mkdir(parents=True, exist_ok=True)
                new.write_text("raise RuntimeError(f'{__name__} of another release')\n")
        (self._folder / "rusd/__init__.py").write_text('__version__ = "99.0.0"\n')
        for name in ("rusd/runtime/__init__.py", "rusd/runtime/version_guard.py"):
            shutil.copy(before / name, self._folder / name)


def test_member_runs_no_code_of_a_version_installed_over_it(tmp_path: Path) -> None:
    installation = Installation(tmp_path / "installed")
    certificates = Certificates.made(tmp_path / "certificates")
    new = Certificates(shutil.copytree(certificates.folder, tmp_path / "copy"))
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
        client = Client(first.channel())
        stack.callback(client.close)
        client.add_user("root")  # starts the bcrypt worker, which keeps running
        installation.replace()

        for path, begin in PAGES.items():
            assert fetch(first, path).startswith(begin), path
        assert b'"revision"' in fetch(first, "/v3/kv/range", b'{"key": "YQ=="}')

        channel = stack.enter_context(first.channel())
        request = YamlRequest(values=[LEASE.read_bytes()])
        texts = UNARY[YamlRequest].on(channel)(request, timeout=SECONDS).texts
        assert texts == [LEASE.with_suffix(".yaml").read_text()]

        snapshot = METHODS["/etcdserverpb.Maintenance/Snapshot"].on(channel)
        put = rpc.PutRequest(key=b"a", value=secrets.token_bytes(16))
        assert client.call("Put", put).code == "OK"
        chunks = snapshot(rpc.SnapshotRequest(), timeout=SECONDS)
        assert put.value in b"".join(chunk.blob for chunk in chunks)

        for suffix in ("crt", "key"):  # read for each connection
            shutil.copy(new[f"peer.{suffix}"], certificates[f"server.{suffix}"])
        fetch(first, "/health")

        second = Member(rusd_command(), tmp_path / "second", name="second", certificates=new)
        second.initial_cluster, second.initial_cluster_state = (
            initial_cluster([first, second]),
            "existing",
        )
        joining = rpc.MemberAddRequest(peerURLs=[second.peer_url], isLearner=True)
        assert client.call("MemberAdd", joining).code == "OK"
        stack.enter_context(closing(second.start()))

        assert client.call("AuthEnable", rpc.AuthEnableRequest()).code == "OK"
        answer, token = client.login("root", "root")
        assert answer.code == "OK", answer
        answer = client.call("Put", rpc.PutRequest(key=b"b"), (("token", token),))
        assert answer.code == "OK", answer
        assert '"level":"error"' not in first.log

        # A large snapshot needs a new worker process.
        put = rpc.PutRequest(key=b"a", value=secrets.token_bytes(1_000_000))
        metadata = (("token", token),)
        assert client.call("Put", put, metadata).code == "OK"
        with pytest.raises(grpc.RpcError, match=r"but 99\.0\.0 has been installed over its files"):
            list(snapshot(rpc.SnapshotRequest(), timeout=SECONDS, metadata=metadata))
        assert client.call("Put", rpc.PutRequest(key=b"c"), metadata).code == "OK"
        first.stop()
        assert "of another release" not in first.log


def fetch(member: Member, path: str, body: bytes | None = None) -> bytes:
    """Sends a GET request, or a POST if there is a body, and returns the response body."""
    assert member.certificates is not None
    context = member.certificates.context()
    connection = HTTPSConnection(member.host, member.port, timeout=SECONDS, context=context)
    with closing(connection):
        connection.request("GET" if body is None else "POST", path, body)
        answer = connection.getresponse()
        content = answer.read()
    assert answer.status == 200, (path, content)
    return content
