"""The TLS endpoints that a member's flags produce, with connections in memory."""

import asyncio
import ssl
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from rusd.config import load
from rusd.runtime.log import NULL_LOGGER, Logger
from rusd.tls.acceptor import TlsAcceptor
from rusd.tls.chain import matches_host
from rusd.tls.context import dial_context
from rusd.tls.errors import TlsError
from rusd.tls.listeners import TlsEndpoints, setup_tls
from rusd.tls.reload import read_certificates
from tests.support.node.virtual_time import in_virtual_time, sleep_until
from tests.support.tls.certificates import CapturedLog, CertificateDirectory
from tests.support.tls.handshake import connect_contexts
from tests.support.wire.memory_socket import MemorySocket

HTTPS = ("--listen-metrics-urls=https://127.0.0.1:1", "--listen-peer-urls=https://127.0.0.1:2")


def mutual_tls(certs: CertificateDirectory, *flags: str, log: Logger = NULL_LOGGER) -> TlsEndpoints:
    trust = [f"--{prefix}trusted-ca-file={certs.path('ca.crt')}" for prefix in ("", "peer-")]
    return setup_tls(certs.config(*HTTPS, *trust, *flags), log)


class Connection(asyncio.Protocol):
    """A client at 192.0.2.1, and a record of what the protocol behind the acceptor sees of it."""

    def __init__(self, acceptor: TlsAcceptor | None, *, keep_open: bool = False) -> None:
        assert acceptor is not None
        self.events: list[object] = []
        self.keep_open = keep_open
        self.tls: Any = acceptor.wrap(lambda: self, b"rejected")()
        self.socket = MemorySocket(self.tls)
        self.incoming = ssl.MemoryBIO()
        self.outgoing = ssl.MemoryBIO()

    async def handshake(self, context: ssl.SSLContext) -> ssl.SSLObject:
        client = context.wrap_bio(self.incoming, self.outgoing)
        for _ in range(3):
            with suppress(ssl.SSLWantReadError):
                client.do_handshake()
            await self.exchange()
        return client

    async def exchange(self) -> None:
        await self.socket.deliver(self.outgoing.read())
        self.incoming.write(self.socket.take_written())

    def data_received(self, data: bytes) -> None:
        self.events.append(data)

    def eof_received(self) -> bool:
        self.events.append("EOF")
        return self.keep_open

    def connection_lost(self, exc: Exception | None) -> None:
        self.events.append(exc)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("endpoint", "flags", "user", "protocol"),
    [
        ("clients", [], None, "http/1.1"),
        ("clients", ["--client-cert-auth"], "server", "http/1.1"),
        ("peers", ["--peer-client-cert-auth", "--peer-skip-client-san-verification"], None, None),
    ],
)
async def test_common_name_is_a_user_only_with_client_cert_auth(
    certs: CertificateDirectory, endpoint: str, flags: list[str], user: object, protocol: object
) -> None:
    context = dial_context(certs.peer_config())
    context.set_alpn_protocols(["http/1.1", *100 * [200 * "x"]])  # its hello exceeds one record
    connection = Connection(getattr(mutual_tls(certs, *flags), endpoint))
    client = await connection.handshake(context)
    assert not connection.tls.is_closing()
    assert connection.tls.get_extra_info("common_name") == user
    assert client.selected_alpn_protocol() == protocol
    connection.tls.close()
    assert connection.tls.is_closing()
    await connection.exchange()
    assert client.read() == b"", "close_notify"
    assert client.session is not None
    assert not client.session.has_ticket


@pytest.mark.parametrize("keep_open", [False, True])
async def test_protocol_gets_all_records_one_eof_and_the_socket_error(
    certs: CertificateDirectory, keep_open: bool
) -> None:
    connection = Connection(mutual_tls(certs).clients, keep_open=keep_open)
    client = await connection.handshake(dial_context(certs.peer_config()))
    client.write(b"two ")
    client.write(b"records")
    with suppress(ssl.SSLWantReadError):
        client.unwrap()
    await connection.exchange()
    assert connection.socket.closed is not keep_open
    connection.tls.write_eof()
    assert connection.socket.half_closed is keep_open
    assert connection.tls.eof_received() is keep_open
    connection.tls.connection_lost(reset := ConnectionResetError())
    assert connection.events == [b"two records", "EOF", reset]


async def test_client_learns_why_its_connection_is_closed(certs: CertificateDirectory) -> None:
    certs.issue("server", "server", ["192.0.2.2"])
    endpoints = mutual_tls(certs)
    context = dial_context(certs.peer_config())
    assert (await Connection(endpoints.peers).handshake(context)).read() == b"rejected"
    anonymous = ssl.create_default_context(cafile=certs.path("ca.crt"))
    anonymous.check_hostname = False
    with pytest.raises(ssl.SSLError, match="ALERT_CERTIFICATE_REQUIRED"):
        (await Connection(endpoints.peers).handshake(anonymous)).read()
    client = await (connection := Connection(endpoints.clients)).handshake(context)
    connection.outgoing.write(b"\x17\x03\x03\x00\x20" + bytes(32))
    await connection.exchange()
    with pytest.raises(ssl.SSLError, match="ALERT_BAD_RECORD_MAC"):
        client.read()


async def test_only_peers_are_limited_to_64_handshakes(certs: CertificateDirectory) -> None:
    endpoints = mutual_tls(certs)
    sockets = [Connection(each).socket for each in 65 * [endpoints.peers, endpoints.clients]]
    assert [each for each in sockets if each.closed] == sockets[:1]
    endpoints.stop()
    assert all(each.closed for each in sockets)


@in_virtual_time
async def test_repeated_rejection_is_counted_instead_of_logged(
    certs: CertificateDirectory, logs: CapturedLog
) -> None:
    acceptor = mutual_tls(certs, log=logs.log).clients
    for time, reason in [(0, "a"), (1, "a"), (9, "a"), (9, ""), (10, "a"), (120, "a")]:
        await sleep_until(time)
        Connection(acceptor).tls.connection_lost(OSError(reason))
    lines = [line for line in logs.entries("warn") if line["msg"].startswith("rejected")]
    logged = [(line["error"], line.get("similar-lines-skipped")) for line in lines]
    assert logged == [("a", None), ("OSError", None), ("a", 2), ("a", None)]


@pytest.mark.soak_except("--listen-metrics-urls=http://127.0.0.1:1-ignoring key and cert files")
@pytest.mark.medium
@pytest.mark.parametrize(
    ("flags", "warning"),
    [
        ("--client-crl-file=crl --trusted-ca-file=ca.crt", None),
        ("--auto-tls", "ignoring client auto TLS"),
        ("--peer-auto-tls --self-signed-cert-validity=0", "ignoring peer auto TLS"),
        ("--listen-peer-urls=http://127.0.0.1:2", "ignoring key and cert files"),
        ("--listen-metrics-urls=http://127.0.0.1:1", "ignoring key and cert files"),
        ("--cert-file=old.crt --key-file=old.key", "starting with an expired certificate"),
    ],
)
async def test_member_starts_with_a_warning_about_ineffective_flags(
    certs: CertificateDirectory,
    logs: CapturedLog,
    monkeypatch: pytest.MonkeyPatch,
    flags: str,
    warning: str | None,
) -> None:
    monkeypatch.chdir(certs.directory)
    Path("crl").write_bytes(certs.authority.build_crl())
    certs.issue("old", "old", days=-1)
    urls = [f"--{kind}-client-urls=https://127.0.0.1:3" for kind in ("listen", "advertise")]
    setup_tls(certs.config(*HTTPS, *urls, *flags.split()), logs.log)
    warnings = [each["msg"] for each in logs.entries("warn") if "a renewed file" not in each["msg"]]
    assert len(warnings) == bool(warning)
    assert all(warning in each for each in warnings)


async def test_unusable_files_are_reported_once_each(certs: CertificateDirectory) -> None:
    with pytest.raises(TlsError, match="open /absent"):
        mutual_tls(certs, f"--client-cert-file={certs.path('ca.crt')}", "--client-key-file=/absent")
    key = certs.directory / "server.key"
    crl = certs.directory / "crl"
    crl.write_bytes(certs.authority.build_crl())
    endpoints = mutual_tls(certs, f"--peer-crl-file={crl}")
    key.unlink()
    crl.unlink()
    assert endpoints.reload_errors() == [f"open {f}: no such file or directory" for f in (key, crl)]


@pytest.mark.medium
async def test_certificate_without_a_common_name_is_no_user_and_no_allowed_peer(
    certs: CertificateDirectory,
) -> None:
    certs.issue("server", "")  # its organization is "rusd"
    endpoints = mutual_tls(certs, "--client-cert-auth", "--peer-cert-allowed-cn=rusd")
    context = dial_context(certs.peer_config())
    await (connection := Connection(endpoints.clients)).handshake(context)
    assert not connection.socket.closed
    assert connection.tls.get_extra_info("common_name") is None
    assert (await Connection(endpoints.peers).handshake(context)).read() == b"rejected"


@pytest.mark.medium
async def test_auto_tls_names_a_unix_socket_localhost_and_verifies_no_peer(tmp_path: Path) -> None:
    urls = "--listen-peer-urls=unixs://socket:1,https://127.0.0.2:2"
    config = load(["--peer-auto-tls", urls, f"--data-dir={tmp_path}"], {})
    _, acceptor, dialer, _ = setup_tls(config, NULL_LOGGER)
    (certificate,) = read_certificates(f"{tmp_path}/fixtures/peer/cert.pem")
    assert all(matches_host(certificate, host) for host in ("localhost", "127.0.0.2"))
    assert acceptor is not None
    assert dialer is not None
    _, dialed = connect_contexts(acceptor.contexts.get(), dialer.contexts.get())
    dialer.verifier.check_outbound(dialed, "elsewhere")


@pytest.mark.medium
async def test_close_notify_after_a_half_close_ends_the_connection(
    certs: CertificateDirectory,
) -> None:
    connection = Connection(mutual_tls(certs).clients)
    client = await connection.handshake(dial_context(certs.peer_config()))
    connection.tls.write_eof()
    await connection.exchange()
    client.unwrap()
    await connection.exchange()
    assert (connection.events, connection.socket.closed) == (["EOF"], True)
