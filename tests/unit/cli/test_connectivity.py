"""The diagnosis of an unreachable endpoint names the cause and the remedy."""

import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import grpc
import pytest

from rusd.cli.ctl.connectivity import probe_endpoint
from rusd.cli.ctl.global_flags import GlobalFlags
from tests.certificates import Certificates
from tests.members import free_ports
from tests.unit.backup.fake_server import served

Start = Callable[..., str]


@pytest.fixture
def start() -> Iterator[Start]:
    """Starts gRPC servers that stop with the test. Each call returns a host:port."""
    with ExitStack() as servers:
        yield lambda *given: servers.enter_context(served(lambda _: iter(()), *given))


def test_without_tls(start: Start) -> None:
    settings = GlobalFlags.with_defaults(dial_timeout=30)
    plain = start()
    assert probe_endpoint(plain, False, settings) == ""
    assert f"http://{plain}" in probe_endpoint(plain, True, settings)
    assert probe_endpoint(f"127.0.0.1:{free_ports(1)[0]}", False, settings) == "connection refused"
    assert probe_endpoint(plain.removeprefix("127.0.0.1"), False, settings) == ""
    for target in ("nosuch.invalid:1", "127.0.0.1:99999", "127.0.0.1:port", f"{'a' * 70}:1"):
        assert probe_endpoint(target, False, settings), target
    assert "not known" in probe_endpoint("nosuch.invalid:1", False, settings)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        settings = GlobalFlags.with_defaults(dial_timeout=0.2)
        assert probe_endpoint(address, False, settings) == "no response to the HTTP/2 preface"
        assert probe_endpoint(address, True, settings) == "no response to the TLS handshake"


def test_with_tls(start: Start, tmp_path: Path) -> None:
    made = Certificates.made(tmp_path)
    pair = (Path(made["server.key"]).read_bytes(), Path(made["server.crt"]).read_bytes())
    authority = Path(made["ca.crt"]).read_bytes()
    secure = start(grpc.ssl_server_credentials([pair], authority, True))

    def found(**settings: str) -> str:
        return probe_endpoint(secure, True, GlobalFlags.with_defaults(**settings))

    assert "certificate was rejected: " in found()
    assert "--cert" in found(cacert=made["ca.crt"])
    assert found(cacert=made["ca.crt"], cert=made["client.crt"], key=made["client.key"]) == ""
    assert f"https://{secure}" in probe_endpoint(secure, False, GlobalFlags.with_defaults())
