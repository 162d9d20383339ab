"""TLS over real sockets: data is delivered, and bad connections do not affect others."""

import asyncio
import logging
import os
import socket
import ssl
import threading
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import count, pairwise
from pathlib import Path
from subprocess import DEVNULL, PIPE
from typing import Any, cast

import pytest
import uvloop

from rusd.runtime.steps import ITERATION_BUDGET_S, STEP_DURATION_S
from rusd.tls import endpoint
from rusd.tls.acceptor import HandshakeLimits, TlsAcceptor
from rusd.tls.config import TlsConfig
from rusd.tls.context import dial_context, server_context
from rusd.tls.reload import FileReloader
from rusd.tls.transport import TlsTransport
from rusd.tls.verify import PeerCertVerifier
from rusd.wire.listener import Listener
from rusd.wire.round_robin import RoundRobinScheduler
from rusd.wire.server import Server, ServerLimits
from tests.support.files import count_readable
from tests.support.gc_cycles import find_cyclic_garbage
from tests.support.heap import allocated_bytes
from tests.support.inprocess_member import until
from tests.support.requirements import require_program
from tests.support.tls.certificates import (
    TIMEOUT_S,
    CapturedLog,
    CertificateDirectory,
    create_dialer,
)


class Echo(asyncio.Protocol):
    """A protocol that echoes and records the data that it receives."""

    def __init__(self) -> None:
        self.transport: TlsTransport
        self.received = b""
        self.lost = asyncio.Event()
        self.error: Exception | None = None

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.received += data
        self.transport.write(data)

    def connection_lost(self, exc: Exception | None) -> None:
        self.error = exc
        self.lost.set()


class TlsListener:
    """A TLS listener for one endpoint's settings, with a record of the accepted protocols."""

    def __init__(
        self, settings: TlsConfig, logs: CapturedLog, limits: HandshakeLimits, protocol: type[Echo]
    ) -> None:
        self._settings = settings
        self._logs = logs
        self._protocol = protocol
        contexts = FileReloader(lambda: server_context(settings), settings.files, logs.log)
        verifier = PeerCertVerifier(settings, logs.log)
        self.acceptor = TlsAcceptor(settings.endpoint, contexts, verifier, True, logs.log, limits)
        self.accepted: list[Echo] = []
        self.port = 0

    def create_protocol(self) -> Echo:
        self.accepted.append(self._protocol())
        return self.accepted[-1]

    async def connect(self, client: Echo) -> Echo:
        """Connects a client, and returns the protocol that serves it."""
        before = len(self.accepted)
        await create_dialer(self._settings, self._logs.log).connect("localhost", self.port, client)
        await until(lambda: len(self.accepted) > before)
        return self.accepted[-1]


@asynccontextmanager
async def listening(
    settings: TlsConfig,
    logs: CapturedLog,
    limits: HandshakeLimits | None = None,
    protocol: type[Echo] = Echo,
) -> AsyncIterator[TlsListener]:
    listener = TlsListener(settings, logs, limits or HandshakeLimits(timeout=TIMEOUT_S), protocol)
    loop = asyncio.get_running_loop()
    server = await loop.create_server(
        listener.acceptor.wrap(listener.create_protocol), "127.0.0.1", 0
    )
    listener.port = server.sockets[0].getsockname()[1]
    try:
        yield listener
    finally:
        server.close()
        listener.acceptor.stop()


class Collector(Echo):
    def data_received(self, data: bytes) -> None:
        self.received += data


@pytest.mark.medium
async def test_acceptor_spreads_handshake_burst_over_loop_iterations(
    certs: CertificateDirectory, logs: CapturedLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Each reading of the clock takes a quarter of a time slice.
    now = count(1.0, (STEP_DURATION_S + ITERATION_BUDGET_S) / 4).__next__
    monkeypatch.setattr(
        "rusd.tls.acceptor.RoundRobinScheduler", partial(RoundRobinScheduler, now=now)
    )
    settings = certs.peer_config()
    hello = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        dial_context(settings).wrap_bio(
            ssl.MemoryBIO(), hello, server_hostname="localhost"
        ).do_handshake()
    first = hello.read()
    async with listening(settings, logs) as listener:
        with ExitStack() as clients:
            opened = []
            for _ in range(200):
                address = "127.0.0.1", listener.port
                opened.append(clients.enter_context(socket.create_connection(address)))
                await asyncio.sleep(0)
            for client in opened:
                client.sendall(first)
            responses = [0]
            while responses[-1] < len(opened):
                await asyncio.sleep(0)
                responses.append(count_readable(opened, 0))
    assert max(after - before for before, after in pairwise(responses)) <= len(opened) / 10


async def test_dialer_verifies_server_name_override(
    certs: CertificateDirectory, logs: CapturedLog
) -> None:
    settings = certs.peer_config()
    async with listening(settings, logs) as listener:
        dial = create_dialer(settings, logs.log)
        here = ("elsewhere.test", listener.port, Echo(), "127.0.0.1")
        await dial.with_server_name("localhost").connect(*here)
        with pytest.raises(OSError, match=r"not example\.test"):
            await dial.with_server_name("example.test").connect("localhost", listener.port, Echo())


@pytest.mark.soak
async def test_transport_reports_buffer_size_and_pauses_writer(
    certs: CertificateDirectory, logs: CapturedLog
) -> None:
    class Slow(Collector):
        events: list[str] = []

        def pause_writing(self) -> None:
            self.events.append("pause")

        def resume_writing(self) -> None:
            self.events.append("resume")

    async with listening(certs.peer_config(), logs) as listener:
        reader = await listener.connect(client := Slow())
        assert reader.transport.is_reading()
        reader.transport.pause_reading()
        assert not reader.transport.is_reading()
        client.transport.set_write_buffer_limits(1 << 20, 1 << 18)
        assert client.transport.get_write_buffer_limits() == (1 << 18, 1 << 20)
        client.transport.write(bytes(32 << 20))
        assert client.transport.get_write_buffer_size() > 16 << 20
        await until(lambda: client.events == ["pause"])
        await asyncio.sleep(0.05)
        assert client.transport.get_write_buffer_size() > 1 << 20
        reader.transport.resume_reading()
        await until(lambda: client.events == ["pause", "resume"])
        client.transport.abort()
        await reader.lost.wait()


async def test_transport_supports_half_close(
    certs: CertificateDirectory, logs: CapturedLog
) -> None:
    class Farewell(Collector):
        def eof_received(self) -> bool:
            self.transport.write(b"goodbye")
            asyncio.get_running_loop().call_soon(self.transport.close)
            return True

    async with listening(certs.peer_config(), logs, protocol=Farewell) as listener:
        other = await listener.connect(client := Collector())
        client.transport.writelines([b"hel", b"lo"])
        assert client.transport.can_write_eof()
        client.transport.write_eof()
        client.transport.write(b"nothing more")
        await client.lost.wait()
        assert (client.received, other.received) == (b"goodbye", b"hello")


async def test_corrupt_record_closes_connection_with_error(
    certs: CertificateDirectory, logs: CapturedLog
) -> None:
    async with listening(certs.peer_config(), logs) as listener:
        other = await listener.connect(client := Collector())
        raw = client.transport.get_extra_info("socket")
        os.write(raw.fileno(), b"\x17\x03\x03\x00\x10" + bytes(16))  # no valid record
        await other.lost.wait()
        assert str(other.error) in (
            "tls: decryption failed or bad record mac",
            "tls: record layer failure",  # since OpenSSL 3.2
        )
        await client.lost.wait()
        assert str(client.error).startswith("remote error: tls: ")


async def is_rejected(listener: TlsListener, context: ssl.SSLContext) -> bool:
    """Returns whether a client that uses `context` is rejected."""
    try:
        reader, writer = await asyncio.open_connection(
            "127.0.0.1", listener.port, ssl=context, server_hostname="localhost"
        )
        writer.write(b"x")
        response = await reader.read(1)
    except OSError:
        return True
    writer.close()
    return not response


def client_context(certs: CertificateDirectory, name: str = "") -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=certs.path("ca.crt"))
    if name:
        context.load_cert_chain(certs.path(f"{name}.crt"), certs.path(f"{name}.key"))
    return context


@pytest.mark.medium
async def test_acceptor_rejects_invalid_certificate_and_logs_reason(
    certs: CertificateDirectory, logs: CapturedLog
) -> None:
    type(certs.authority).create("untrusted").issue("client").write(certs.directory, "untrusted")
    certs.issue("old", "client", days=-1)
    certs.issue("serves", "client", client=False)
    certs.issue("named", "client", ["192.0.2.1"])
    certs.authority.issue("client", client=False, any_usage=True).write(certs.directory, "any")
    async with listening(certs.peer_config(), logs) as listener:
        assert not await is_rejected(listener, client_context(certs, "client"))
        for name, reason in (
            ("", "peer did not return a certificate"),
            ("untrusted", "unable to get local issuer certificate"),
            ("old", "certificate has expired"),
            ("serves", "unsuitable certificate purpose"),
            ("named", "certificate is valid for 192.0.2.1, not 127.0.0.1"),
        ):
            assert await is_rejected(listener, client_context(certs, name)), name
            line = logs.entries("warn")[-1]
            assert reason in line["error"], name
            assert line["msg"] == "rejected connection on peer endpoint"
            assert line["remote-addr"].startswith("127.0.0.1:")
        assert not await is_rejected(listener, client_context(certs, "client"))
        assert not await is_rejected(listener, client_context(certs, "any"))
    assert len(listener.accepted) == 3


async def test_acceptor_rejects_and_logs_non_tls_input(
    certs: CertificateDirectory, logs: CapturedLog
) -> None:
    async with listening(certs.client_config(), logs) as listener:
        for sent, reason in (
            (b"GET /health HTTP/1.1\r\n\r\n", "sent an HTTP request to an HTTPS server"),
            (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", "does not look like a TLS handshake"),
            (b"\x00\x00\x01\x02" + bytes(20), "does not look like a TLS handshake"),
            (b"\x16\x03\x01\x00\x05\x01\x00\x00\x01\x00", "tls: "),
            (b"\x16", "closed during the TLS handshake"),
        ):
            reader, writer = await asyncio.open_connection("127.0.0.1", listener.port)
            writer.write(sent)
            if len(sent) == 1:
                writer.write_eof()
            with suppress(OSError):
                await reader.read()
            writer.close()
            assert reason in logs.entries("warn")[-1]["error"]
    assert not listener.accepted


async def test_acceptor_times_out_stalled_handshakes(
    certs: CertificateDirectory, logs: CapturedLog
) -> None:
    async with listening(certs.client_config(), logs, HandshakeLimits(timeout=0.3)) as listener:
        silent = [await asyncio.open_connection("127.0.0.1", listener.port) for _ in range(20)]
        silent[0][1].write(b"\x16\x03\x01")
        for reader, _ in silent:
            with suppress(OSError):
                assert await reader.read() == b""
        assert logs.entries("warn")[0]["error"] == "tls: handshake timed out"
        listener.acceptor._limits = HandshakeLimits(timeout=TIMEOUT_S)  # the next must not expire
        assert not await is_rejected(listener, client_context(certs))
        for _, writer in silent:
            writer.close()


async def test_acceptor_evicts_oldest_handshakes_at_limit(
    certs: CertificateDirectory, logs: CapturedLog
) -> None:
    limits = HandshakeLimits(timeout=10 * TIMEOUT_S, max_pending=10)
    async with listening(certs.client_config(), logs, limits) as listener:
        silent = [await asyncio.open_connection("127.0.0.1", listener.port) for _ in range(30)]
        assert not await is_rejected(listener, client_context(certs))
        for reader, _ in silent[:20]:
            with suppress(OSError):
                assert await reader.read() == b""
        assert logs.entries("warn")[0]["error"] == "tls: too many concurrent handshakes"
        assert not silent[-1][0].at_eof()
        for _, writer in silent:
            writer.close()


def client_hello(certs: CertificateDirectory) -> bytes:
    outgoing = ssl.MemoryBIO()
    client = client_context(certs).wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="localhost")
    with suppress(ssl.SSLWantReadError):
        client.do_handshake()
    return outgoing.read()


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_queued_handshake_reads_one_piece_and_resumes_in_its_turn(
    certs: CertificateDirectory, logs: CapturedLog, run: Any
) -> None:
    async def check() -> None:
        async with listening(certs.client_config(), logs) as listener:
            acceptor = listener.acceptor
            acceptor._is_run_scheduled = True  # the queue gets no turn
            acceptor._scheduler.exhaust_slice()
            _, writer = await asyncio.open_connection("127.0.0.1", listener.port)
            writer.write(client_hello(certs) + bytes(4 << 20))
            honest = asyncio.create_task(is_rejected(listener, client_context(certs)))
            await until(lambda: acceptor._scheduler.queued_count == 2, "both are queued")
            for transport in acceptor._pending_handshakes:
                assert not transport.is_reading()
                assert len(transport._received) <= 16 << 10
            acceptor._run_scheduler()
            assert not await honest
            writer.transport.abort()

    run(check())


@pytest.mark.medium
@pytest.mark.parametrize("others", ["are silent", "stall after their hello"])
@pytest.mark.parametrize("other_count", [9, 30])
async def test_handshakes_that_wait_for_their_clients_do_not_delay_a_new_client(
    certs: CertificateDirectory, logs: CapturedLog, others: str, other_count: int
) -> None:
    limits = HandshakeLimits(10 * TIMEOUT_S, max_pending=10)
    tls = TlsListener(certs.client_config(), logs, limits, Echo)
    factory = tls.acceptor.wrap(tls.create_protocol)
    listener = Listener("127.0.0.1", 0, factory, max_accepts=tls.acceptor.max_accepts)
    tls.port = listener.address[1]
    await listener.start()
    pending = tls.acceptor._pending_handshakes
    clients: list[asyncio.StreamWriter] = []
    for _ in range(other_count):
        reader, writer = await asyncio.open_connection(*listener.address)
        clients.append(writer)
        if others == "stall after their hello":
            writer.write(client_hello(certs))
            assert await asyncio.wait_for(reader.read(1), TIMEOUT_S)
        await until(lambda: len(pending) == min(len(clients), limits.max_pending), "it is accepted")
        assert tls.acceptor.max_accepts()
    assert not await is_rejected(tls, client_context(certs))
    assert bool(logs.entries("warn")) == (other_count >= limits.max_pending)
    listener.close()
    tls.acceptor.stop()
    for writer in clients:
        writer.close()


@pytest.mark.medium
@pytest.mark.parametrize("is_trickled", [False, True])
async def test_accepts_pause_while_whole_messages_wait_for_cpu_time(
    certs: CertificateDirectory, logs: CapturedLog, is_trickled: bool
) -> None:
    """A client that sends a byte at a time always waits for CPU time, and must not count."""
    hello = client_hello(certs)
    async with listening(certs.client_config(), logs) as listener:
        acceptor = listener.acceptor
        clients = [await asyncio.open_connection("127.0.0.1", listener.port) for _ in range(70)]
        await until(lambda: len(acceptor._pending_handshakes) == len(clients), "all are accepted")
        transports = list(acceptor._pending_handshakes)
        first_bytes = 1 if is_trickled else 0
        for transport in transports * first_bytes:
            transport.data_received(hello[:first_bytes])
        await until(lambda: not acceptor._scheduler.queued_count, "the first bytes are processed")
        acceptor._scheduler.exhaust_slice()
        for transport in transports:
            transport.data_received(hello[first_bytes:])
        assert bool(acceptor.max_accepts()) == is_trickled
        for reader, writer in clients:
            assert await asyncio.wait_for(reader.read(1), TIMEOUT_S)
            writer.close()
        await until(acceptor.max_accepts, "accepting resumes")


@pytest.mark.medium
@pytest.mark.parametrize("is_whole_hello", [True, False])
async def test_handshake_timeout_excludes_the_wait_of_a_whole_message_for_cpu_time(
    certs: CertificateDirectory, logs: CapturedLog, is_whole_hello: bool
) -> None:
    hello = client_hello(certs)
    async with listening(certs.client_config(), logs, HandshakeLimits(timeout=0.5)) as listener:
        acceptor = listener.acceptor
        acceptor._is_run_scheduled = True  # the queue gets no turn
        acceptor._scheduler.exhaust_slice()
        with socket.create_connection(("127.0.0.1", listener.port)) as queued:
            queued.sendall(hello if is_whole_hello else hello[:-1])
            await until(lambda: acceptor._scheduler.queued_count, "the hello is queued")
            reader, writer = await asyncio.open_connection("127.0.0.1", listener.port)
            assert await reader.read() == b"", "a silent client that came later has timed out"
            writer.close()
            acceptor._run_scheduler()
            assert len(acceptor._pending_handshakes) == is_whole_hello
            await until(lambda: not acceptor._pending_handshakes, "the client's own time runs out")


@pytest.mark.medium
async def test_fleet_on_a_slow_link_connects_without_an_aborted_handshake(
    certs: CertificateDirectory, logs: CapturedLog
) -> None:
    """All handshakes are pending at once, because no client has had a response yet."""
    limits = HandshakeLimits(10 * TIMEOUT_S, max_pending=100)
    tls = TlsListener(certs.client_config(), logs, limits, Echo)
    factory = tls.acceptor.wrap(tls.create_protocol)
    listener = Listener("127.0.0.1", 0, factory, max_accepts=tls.acceptor.max_accepts)
    clients = [await asyncio.open_connection(*listener.address) for _ in range(limits.max_pending)]
    await listener.start()
    await until(lambda: len(tls.acceptor._pending_handshakes) == len(clients), "all are accepted")
    context = client_context(certs)
    handshakes = [writer.start_tls(context, server_hostname="localhost") for _, writer in clients]
    await asyncio.wait_for(asyncio.gather(*handshakes), TIMEOUT_S)
    await until(lambda: len(tls.accepted) == len(clients), "the whole fleet is connected")
    assert not logs.entries("warn")
    listener.close()
    for _, writer in clients:
        writer.close()


@pytest.mark.parametrize(
    ("sent", "kib"), [("nothing", 4), ("a hello", 56), ("a huge header", 224), ("both", 228)]
)
async def test_handshake_is_charged_for_what_openssl_allocates(
    certs: CertificateDirectory, logs: CapturedLog, sent: str, kib: int
) -> None:
    tls = TlsListener(certs.client_config(), logs, HandshakeLimits(10 * TIMEOUT_S), Echo)
    server = Server((), lambda *_: None, ServerLimits(), logging.getLogger("wire"))
    await server.listen("127.0.0.1", 0, tls.acceptor.wrap)
    _, writer = await asyncio.open_connection(*server.addresses[0])
    huge_header = b"\x16\x03\x01\x00\x04\x01\x02\x00\x00"
    inputs = {"a hello": client_hello(certs), "a huge header": huge_header}
    inputs["both"] = inputs["a hello"] + b"\x17\x03\x03\x10\x00" + bytes(4)
    writer.write(inputs.get(sent, b""))
    await until(
        lambda: abs(server.anonymous_clients.held_bytes / 1024 - kib) < kib / 10, "it is charged"
    )
    (transport,) = tls.acceptor._pending_handshakes
    assert (transport._ssl is None) == (sent == "nothing")
    writer.close()
    await until(
        lambda: not server.anonymous_clients.held_bytes, "the charge ends with the connection"
    )
    await server.close()


def test_handshakes_leave_half_of_the_file_descriptors(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(endpoint, "current_fd_limit", lambda: 1024)
    assert endpoint.max_pending_client_handshakes() == 512


async def test_acceptor_reloads_certificate_and_ca_for_new_handshakes(
    certs: CertificateDirectory, logs: CapturedLog
) -> None:
    async def serial(listener: TlsListener, context: ssl.SSLContext) -> str:
        _, writer = await asyncio.open_connection(
            "127.0.0.1", listener.port, ssl=context, server_hostname="localhost"
        )
        found: str = writer.get_extra_info("peercert")["serialNumber"]
        writer.close()
        return found.lower().lstrip("0")

    settings = certs.client_config(f"--trusted-ca-file={certs.path('ca.crt')}")
    async with listening(settings, logs) as listener:
        context = client_context(certs, "client")
        before = await serial(listener, context)
        kept = Collector()
        await create_dialer(replace(settings, endpoint="peer"), logs.log).connect(
            "localhost", listener.port, kept
        )
        made = certs.issue("server", "server", ["localhost"])
        after = await serial(listener, context)
        assert before != after == f"{made.certificate.serial_number:x}"
        Path(certs.path("server.key")).write_text("half a key")
        assert await serial(listener, context) == after
        assert "server.key" in logs.entries("error")[-1]["error"]
        made.write(certs.directory, "server")

        other = type(certs.authority).create("the next CA")
        Path(certs.path("ca.crt")).write_bytes(other.credential.certificate_pem)
        assert await is_rejected(listener, context)
        other.issue("client").write(certs.directory, "next")
        context.load_cert_chain(certs.path("next.crt"), certs.path("next.key"))
        assert not await is_rejected(listener, context)
        kept.transport.write(b"still here")
        await until(lambda: kept.received == b"still here")
        kept.transport.close()


@pytest.mark.medium
@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_session_resumption_does_not_bypass_revocation_or_ca_change(
    certs: CertificateDirectory, logs: CapturedLog, version: ssl.TLSVersion
) -> None:
    crl = Path(certs.path("crl"))
    crl.write_bytes(certs.authority.build_crl())
    settings = certs.client_config(
        f"--trusted-ca-file={certs.path('ca.crt')}", f"--client-crl-file={crl}"
    )
    client = certs.issue("client", "client")
    context = client_context(certs, "client")
    context.maximum_version = version
    sessions: list[ssl.SSLSession] = []

    def connect(listener: TlsListener) -> str:
        address = ("127.0.0.1", listener.port)
        session = sessions[-1] if sessions else None
        with (
            socket.create_connection(address, TIMEOUT_S) as raw,
            context.wrap_socket(raw, server_hostname="localhost", session=session) as secure,
        ):
            secure.sendall(b"x")
            if not secure.recv(1):
                return "refused"
            if secure.session is not None:
                sessions.append(secure.session)
            return "resumed" if secure.session_reused else "served"

    async def outcome(listener: TlsListener) -> str:
        try:
            return await asyncio.to_thread(connect, listener)
        except OSError:
            return "refused"

    async with listening(settings, logs) as listener:
        again = "resumed" if version is ssl.TLSVersion.TLSv1_2 else "served"
        assert [await outcome(listener) for _ in range(2)] == ["served", again]
        certs.authority.revoke(client)
        crl.write_bytes(certs.authority.build_crl())
        assert await outcome(listener) == "refused"
        certs.authority.revoked_serials.clear()
        crl.write_bytes(certs.authority.build_crl())
        assert await outcome(listener) != "refused"
        other = type(certs.authority).create("the next CA")
        Path(certs.path("ca.crt")).write_bytes(other.credential.certificate_pem)
        assert await outcome(listener) == "refused"


@pytest.mark.medium
async def test_transport_reads_nothing_until_opened(
    certs: CertificateDirectory, logs: CapturedLog
) -> None:
    context = server_context(certs.client_config())
    handshake_done: asyncio.Future[TlsTransport] = asyncio.get_running_loop().create_future()
    server = await asyncio.get_running_loop().create_server(
        lambda: cast(
            asyncio.Protocol,
            TlsTransport(context, lambda _: None, lambda made, _: handshake_done.set_result(made)),
        ),
        "127.0.0.1",
        0,
    )
    port = server.sockets[0].getsockname()[1]
    client = Collector()
    settings = certs.peer_config("--peer-skip-client-san-verification")
    await create_dialer(settings, logs.log).connect("localhost", port, client)
    accepted = await handshake_done
    client.transport.write(bytes(32 << 20))
    waiting = -1
    while waiting != (waiting := client.transport.get_write_buffer_size()):
        await asyncio.sleep(0.2)  # the kernel's buffers fill
    assert waiting > 16 << 20
    admitted = Collector()
    accepted.open(admitted)
    await until(lambda: len(admitted.received) == 32 << 20)
    client.transport.close()
    server.close()


async def test_acceptor_drops_connection_closed_during_address_check(
    certs: CertificateDirectory, logs: CapturedLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    checking = asyncio.Event()
    left = asyncio.Event()

    async def check_address(_: PeerCertVerifier, __: ssl.SSLObject, ___: str) -> None:
        checking.set()
        await left.wait()

    monkeypatch.setattr(PeerCertVerifier, "check_address", check_address)
    settings = certs.peer_config()
    async with listening(settings, logs) as listener:
        client = Collector()
        await create_dialer(settings, logs.log).connect("localhost", listener.port, client)
        await checking.wait()
        pending = listener.acceptor._pending_handshakes
        next(iter(pending)).abort()  # as after a reset
        await client.lost.wait()
        left.set()
        await until(lambda: not pending)
        assert not listener.accepted
        other = await listener.connect(Collector())
        other.transport.close()


async def test_dialer_reports_plaintext_server(
    certs: CertificateDirectory, logs: CapturedLog
) -> None:
    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(10)
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        writer.close()

    server = await asyncio.start_server(respond, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    with pytest.raises(ConnectionError, match="does not look like a TLS handshake"):
        await create_dialer(certs.peer_config(), logs.log).connect("localhost", port, Collector())
    server.close()


@pytest.mark.medium
async def test_dialer_reports_silent_server_and_invalid_name(certs: CertificateDirectory) -> None:
    dialer = create_dialer(certs.peer_config())
    with socket.create_server(("127.0.0.1", 0)) as silent:
        port = silent.getsockname()[1]
        with pytest.raises(TimeoutError, match=f"dial 127.0.0.1:{port}: .*i/o timeout"):
            await dialer.connect("127.0.0.1", port, Echo(), timeout_s=0.1)
        with pytest.raises(OSError, match=f"dial 127.0.0.1:{port}: "):
            await dialer.connect(".invalid", port, Echo(), "127.0.0.1")


async def test_dialer_reloads_changed_certificate(
    certs: CertificateDirectory, logs: CapturedLog
) -> None:
    async with listening(certs.peer_config(), logs) as listener:
        dials = create_dialer(certs.peer_config(), logs.log)
        serials = set()
        for count in (1, 2):
            client = Collector()
            await dials.connect("localhost", listener.port, client)
            await until(lambda count=count: len(listener.accepted) == count)
            shown = listener.accepted[-1].transport.ssl.getpeercert() or {}
            serials.add(shown["serialNumber"])
            client.transport.close()
            certs.issue("server", "server", ["localhost", "127.0.0.1"])
        assert len(serials) == 2


async def test_transport_hands_connection_to_thread_and_back(
    certs: CertificateDirectory, logs: CapturedLog
) -> None:
    content = os.urandom(3 << 20)
    async with listening(certs.peer_config(), logs) as listener:
        other = await listener.connect(client := Collector())
        other.transport.write(b"from the loop")
        await until(lambda: client.received == b"from the loop")

        def use() -> bytes:
            blocking = client.transport.to_blocking_socket()
            blocking.settimeout(TIMEOUT_S)
            done = threading.Thread(target=blocking.sendmsg, args=([content],))
            done.start()
            received = bytearray()
            buffer = memoryview(bytearray(100_000))
            while len(received) < len(content):
                received += buffer[: blocking.recv_into(buffer)]
            done.join()
            assert blocking.sendmsg([b"ab", b"c"]) == 3
            echo = b""
            while len(echo) < 3:  # no later write pushes these bytes out
                echo += buffer[: blocking.recv_into(buffer)]
            assert echo == b"abc"
            blocking.close()
            return bytes(received)

        assert await asyncio.to_thread(use) == content
        client.transport.write(b"the loop again")
        await until(lambda: other.received.endswith(b"the loop again"))
        client.transport.close()
        await other.lost.wait()


@pytest.mark.parametrize("end", ["close", "abort", "silence", "shutdown"])
async def test_blocking_socket_sees_close_abort_and_timeout(
    certs: CertificateDirectory, logs: CapturedLog, end: str
) -> None:
    async with listening(certs.peer_config(), logs) as listener:
        other = await listener.connect(client := Collector())
        blocking = client.transport.to_blocking_socket()
        blocking.settimeout(0.2 if end == "silence" else TIMEOUT_S)
        reading = asyncio.create_task(
            asyncio.to_thread(blocking.recv_into, memoryview(bytearray(10)))
        )
        if end == "silence":
            with pytest.raises(TimeoutError):
                await reading
        elif end == "shutdown":
            blocking.shutdown(socket.SHUT_RD)
            assert await reading == 0
        else:
            getattr(other.transport, end)()
            assert await reading == 0
        blocking.close()
        with pytest.raises(OSError, match="Bad file descriptor"):
            blocking.shutdown(socket.SHUT_RD)
        client.transport.abort()


@pytest.mark.medium
async def test_rejected_server_certificate_leaves_no_reference_cycles(
    certs: CertificateDirectory, logs: CapturedLog
) -> None:
    """A member redials a peer with a bad certificate ten times a second, so a leak would add up."""
    type(certs.authority).create("x").issue("server", ["localhost"]).write(
        certs.directory, "untrusted"
    )
    settings = certs.peer_config("--peer-skip-client-san-verification")
    untrusted = replace(
        settings,
        cert_file=certs.path("untrusted.crt"),
        key_file=certs.path("untrusted.key"),
        trusted_ca_file="",
    )
    for served, dialed in (
        (untrusted, settings),
        (settings, replace(settings, allowed_common_names=("other",))),
    ):
        async with listening(served, logs) as listener:
            with find_cyclic_garbage() as found:
                for _ in range(3):
                    with pytest.raises(OSError, match="certificate"):
                        await create_dialer(dialed, logs.log).connect(
                            "localhost", listener.port, Collector()
                        )
                await asyncio.sleep(0)
            assert not found


async def test_corrupt_record_after_half_close_only_closes_the_connection(
    certs: CertificateDirectory, logs: CapturedLog
) -> None:
    async with listening(certs.peer_config(), logs) as listener:
        client = HalfOpen()
        served = await listener.connect(client)
        served.transport.write_eof()
        client.transport._tcp_transport.write(b"\x17\x03\x03\x00\x20" + bytes(32))
        async with asyncio.timeout(TIMEOUT_S):
            await served.lost.wait()
        client.transport.abort()
    assert isinstance(served.error, ConnectionResetError), served.error


class HalfOpen(Echo):
    """Keeps the connection open when the other end has finished sending."""

    def eof_received(self) -> bool:
        return True


@pytest.mark.medium
async def test_tls_connection_keeps_no_buffer_after_a_large_message(
    certs: CertificateDirectory, logs: CapturedLog
) -> None:
    """The message follows the handshake at once, so that both arrive in one read."""
    message = os.urandom(1 << 20)

    class EagerClient(Collector):
        def connection_made(self, transport: Any) -> None:
            super().connection_made(transport)
            transport.write(message)

    async def echo_once(client: Echo) -> None:
        server = await listener.connect(client)
        await until(lambda: client.received == message)
        client.received = b""
        server.received = b""

    async with listening(certs.peer_config(), logs) as listener:
        first, *others = [EagerClient() for _ in range(11)]
        await echo_once(first)
        before = allocated_bytes()
        for client in others:
            await echo_once(client)
        bytes_per_end = (allocated_bytes() - before) / len(others) / 2
        for client in (first, *others):
            client.transport.close()
    assert bytes_per_end < 120_000


@pytest.mark.medium
@pytest.mark.parametrize("ending", ["completes", "closes", "cancelled"])
def test_dialer_hands_over_only_an_open_connection(
    certs: CertificateDirectory, monkeypatch: pytest.MonkeyPatch, ending: str
) -> None:
    async def dial() -> None:
        loop = asyncio.get_running_loop()
        dialing = asyncio.create_task(create_dialer(config).connect("./socket", 0, client))
        with (await loop.sock_accept(server))[0] as accepted:
            incoming = ssl.MemoryBIO()
            outgoing = ssl.MemoryBIO()
            incoming.write(await loop.sock_recv(accepted, 1 << 16))
            with suppress(ssl.SSLWantReadError):
                server_context(config).wrap_bio(incoming, outgoing, server_side=True).do_handshake()
            if ending == "cancelled":
                loop.call_later(0.01, dialing.cancel)
                assert await loop.sock_recv(accepted, 1) == b""
                return
            accepted.sendall(outgoing.read())
            if ending == "closes":  # so that sending the last handshake message fails
                accepted.close()
                with pytest.raises(ConnectionResetError, match="closed by the remote peer"):
                    await dialing
            else:
                await dialing
                client.transport.abort()

    config = certs.peer_config()
    client = Collector()
    monkeypatch.chdir(certs.directory)
    with socket.create_server("socket", family=socket.AF_UNIX) as server:
        server.settimeout(0)
        asyncio.run(asyncio.wait_for(dial(), TIMEOUT_S))
    assert hasattr(client, "transport") == (ending == "completes")


@pytest.mark.slow
async def test_renegotiation_gets_its_alert_on_an_idle_connection(
    certs: CertificateDirectory, logs: CapturedLog
) -> None:
    command = require_program("openssl"), "s_client", "-tls1_2", "-connect"
    async with listening(certs.client_config(), logs) as listener:
        client = await asyncio.create_subprocess_exec(
            *command, f"127.0.0.1:{listener.port}", stdin=PIPE, stdout=DEVNULL, stderr=PIPE
        )
        assert client.stdin is not None
        client.stdin.write(b"R\n")
        try:
            await asyncio.wait_for(client.wait(), TIMEOUT_S)
        finally:
            client.stdin.close()
        assert b"no renegotiation" in (await client.communicate())[1]
