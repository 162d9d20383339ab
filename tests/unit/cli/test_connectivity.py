"""The diagnosis of an unreachable endpoint names the cause and the remedy."""

import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import grpc
import pytest

from rusd.cli.ctl import connectivity
from rusd.cli.ctl.connectivity import probe_endpoint
from rusd.cli.ctl.global_flags import GlobalFlags
from tests.support.backup.fake_server import snapshot_server
from tests.support.certificates import Certificates
from tests.support.members import free_ports

StartServer = Callable[..., str]
LONG_TIMEOUT_FLAGS = GlobalFlags.with_defaults(dial_timeout=30)


@pytest.fixture(autouse=True)
def _uncapped_probe_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets a probe wait for its whole dial timeout, so that a stalled server is not silent."""
    monkeypatch.setattr(connectivity, "_MAX_PROBE_TIMEOUT_S", 30.0)


@pytest.fixture
def start_server() -> Iterator[StartServer]:
    """Starts gRPC servers that stop with the test. Each call returns a host:port."""
    with ExitStack() as servers:
        yield lambda *given: servers.enter_context(snapshot_server(lambda _: iter(()), *given))


@pytest.mark.medium
def test_probe_diagnoses_plaintext_endpoints(start_server: StartServer) -> None:
    settings = LONG_TIMEOUT_FLAGS
    plain = start_server()
    assert probe_endpoint(plain, False, settings) == ""
    assert f"http://{plain}" in probe_endpoint(plain, True, settings)
    assert probe_endpoint(f"127.0.0.1:{free_ports(1)[0]}", False, settings) == "connection refused"
    assert probe_endpoint(plain.removeprefix("127.0.0.1"), False, settings) == ""
    for target in ("nosuch.invalid:1", "127.0.0.1:99999", "127.0.0.1:port", f"{'a' * 70}:1"):
        assert probe_endpoint(target, False, settings), target
    with pytest.raises(socket.gaierror) as lookup:  # its text depends on whether DNS is reachable
        socket.getaddrinfo("nosuch.invalid", 1)
    assert probe_endpoint("nosuch.invalid:1", False, settings) == lookup.value.args[1].lower()
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        settings = GlobalFlags.with_defaults(dial_timeout=0.2)
        assert probe_endpoint(address, False, settings) == "no response to the HTTP/2 preface"
        assert probe_endpoint(address, True, settings) == "no response to the TLS handshake"


@pytest.mark.medium
def test_probe_diagnoses_tls_endpoints(start_server: StartServer, tmp_path: Path) -> None:
    certificates = Certificates.generate(tmp_path)
    pair = (
        Path(certificates["server.key"]).read_bytes(),
        Path(certificates["server.crt"]).read_bytes(),
    )
    authority = Path(certificates["ca.crt"]).read_bytes()
    secure = start_server(grpc.ssl_server_credentials([pair], authority, True))

    def probe(**settings: str) -> str:
        return probe_endpoint(secure, True, GlobalFlags.with_defaults(dial_timeout=30, **settings))

    assert "certificate was rejected: " in probe()
    assert "--cert" in probe(cacert=certificates["ca.crt"])
    assert (
        probe(
            cacert=certificates["ca.crt"],
            cert=certificates["client.crt"],
            key=certificates["client.key"],
        )
        == ""
    )
    assert f"https://{secure}" in probe_endpoint(secure, False, LONG_TIMEOUT_FLAGS)
