"""TLS over real sockets: data is delivered, and bad connections do not affect others."""

import asyncio
import os
import select
import socket
import ssl
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import replace
from itertools import count, pairwise
from pathlib import Path
from typing import Any

import pytest

from rusd.tls.acceptor import HandshakeLimits, TlsAcceptor
from rusd.tls.config import TlsConfig
from rusd.tls.context import dial_context, server_context
from rusd.tls.reload import FileReloader
from rusd.tls.transport import TlsTransport
from rusd.tls.verify import PeerCertVerifier
from rusd.wire import round_robin
from tests.unit.gc_cycles import uncollected
from tests.unit.tls.certificates import SECONDS, Lines, Site, dialing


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


class Listening:
    """A TLS listener for one endpoint's settings, with a record of the accepted protocols."""

    def __init__(
        self, settings: TlsConfig, logs: Lines, limits: HandshakeLimits, protocol: type[Echo]
    ) -> None:
        self._settings, self._logs, self._protocol = settings, logs, protocol
        contexts = FileReloader(lambda: server_context(settings), settings.files, logs.log)
        admission = PeerCertVerifier(settings, logs.log)
        self.handshakes = TlsAcceptor(
            settings.endpoint, contexts, admission, True, logs.log, limits
        )
        self.accepted: list[Echo] = []
        self.port = 0

    def make(self) -> Echo:
        self.accepted.append(self._protocol())
        return self.accepted[-1]

    async def connected(self, client: Echo) -> Echo:
        """Connects a client, and returns the protocol that serves it."""
        before = len(self.accepted)
        await dialing(self._settings, self._logs.log).connect("localhost", self.port, client)
        await until(lambda: len(self.accepted) > before)
        return self.accepted[-1]


@asynccontextmanager
async def listening(
    settings: TlsConfig,
    logs: Lines,
    limits: HandshakeLimits | None = None,
    protocol: type[Echo] = Echo,
) -> AsyncIterator[Listening]:
    listener = Listening(settings, logs, limits or HandshakeLimits(timeout=SECONDS), protocol)
    loop = asyncio.get_running_loop()
    server = await loop.create_server(listener.handshakes.wrap(listener.make), "127.0.0.1", 0)
    listener.port = server.sockets[0].getsockname()[1]
    try:
        yield listener
    finally:
        server.close()
        listener.handshakes.stop()


async def until(done: Callable[[], bool]) -> None:
    while not done():
        await asyncio.sleep(0.01)


class Collect(Echo):
    def data_received(self, data: bytes) -> None:
        self.received += data


async def test_many_handshakes_at_once_leave_others_their_turn(
    certs: Site, logs: Lines, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Each reading of the clock takes a quarter of a time slice.
    monkeypatch.setattr(
        round_robin,
        "monotonic",
        count(1.0, round_robin.RoundRobinScheduler.TIME_SLICE_S / 4).__next__,
    )
    settings = certs.peers()
    hello = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        dial_context(settings).wrap_bio(ssl.MemoryBIO(), hello).do_handshake()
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
                responses.append(len(select.select(opened, (), (), 0)[0]))
    assert max(after - before for before, after in pairwise(responses)) <= len(opened) / 10


async def test_a_certificate_must_name_what_is_expected_instead_of_the_host(
    certs: Site, logs: Lines
) -> None:
    settings = certs.peers()
    async with listening(settings, logs) as listener:
        dial = dialing(settings, logs.log)
        here = ("elsewhere.test", listener.port, Echo(), "127.0.0.1")
        await dial.with_server_name("localhost").connect(*here)
        with pytest.raises(ConnectionError, match=r"not valid for 'example\.test'"):
            await dial.with_server_name("example.test").connect("localhost", listener.port, Echo())


async def test_what_waits_for_a_slow_reader_is_counted_and_bounds_are_told(
    certs: Site, logs: Lines
) -> None:
    class Slow(Collect):
        events: list[str] = []

        def pause_writing(self) -> None:
            self.events.append("pause")

        def resume_writing(self) -> None:
            self.events.append("resume")

    async with listening(certs.peers(), logs) as listener:
        reader = await listener.connected(client := Slow())
        reader.transport.pause_reading()
        client.transport.set_write_buffer_limits(1 << 20, 1 << 18)
        client.transport.write(bytes(32 << 20))
        assert client.transport.get_write_buffer_size() > 16 << 20
        await until(lambda: client.events == ["pause"])
        await asyncio.sleep(0.05)
        assert client.transport.get_write_buffer_size() > 1 << 20
        reader.transport.resume_reading()
        await until(lambda: client.events == ["pause", "resume"])
        client.transport.abort()
        await reader.lost.wait()


async def test_one_end_may_end_before_the_other(certs: Site, logs: Lines) -> None:
    class Farewell(Collect):
        def eof_received(self) -> bool:
            self.transport.write(b"goodbye")
            asyncio.get_running_loop().call_soon(self.transport.close)
            return True

    async with listening(certs.peers(), logs, protocol=Farewell) as listener:
        other = await listener.connected(client := Collect())
        client.transport.write(b"hello")
        client.transport.write_eof()
        client.transport.write(b"nothing more")
        await client.lost.wait()
        assert (client.received, other.received) == (b"goodbye", b"hello")


async def test_a_connection_that_is_cut_is_lost_for_its_owner(certs: Site, logs: Lines) -> None:
    async with listening(certs.peers(), logs) as listener:
        other = await listener.connected(client := Collect())
        raw = client.transport.get_extra_info("socket")
        os.write(raw.fileno(), b"\x17\x03\x03\x00\x10" + bytes(16))  # no valid record
        await other.lost.wait()
        assert str(other.error) == "tls: decryption failed or bad record mac"
        await client.lost.wait()


async def refused(listener: Listening, context: ssl.SSLContext) -> bool:
    """Returns whether a client that uses `context` is rejected."""
    try:
        reader, writer = await asyncio.open_connection(
            "127.0.0.1", listener.port, ssl=context, server_hostname="localhost"
        )
        writer.write(b"x")
        answer = await reader.read(1)
    except OSError:
        return True
    writer.close()
    return not answer


def client_context(certs: Site, name: str = "") -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=certs.path("ca.crt"))
    if name:
        context.load_cert_chain(certs.path(f"{name}.crt"), certs.path(f"{name}.key"))
    return context


async def test_who_shows_no_good_certificate_is_refused_and_the_log_says_why(
    certs: Site, logs: Lines
) -> None:
    type(certs.authority).create("untrusted").issue("client").write(certs.folder, "untrusted")
    certs.write("old", "client", days=-1)
    certs.write("serves", "client", client=False)
    certs.write("named", "client", ["192.0.2.1"])
    certs.authority.issue("client", client=False, any_usage=True).write(certs.folder, "any")
    async with listening(certs.peers(), logs) as listener:
        assert not await refused(listener, client_context(certs, "client"))
        for name, reason in (
            ("", "peer did not return a certificate"),
            ("untrusted", "unable to get local issuer certificate"),
            ("old", "certificate has expired"),
            ("serves", "unsuitable certificate purpose"),
            ("named", "certificate is valid for 192.0.2.1, not 127.0.0.1"),
        ):
            assert await refused(listener, client_context(certs, name)), name
            line = logs.all("warn")[-1]
            assert reason in line["error"], name
            assert line["msg"] == "rejected connection on peer endpoint"
            assert line["remote-addr"].startswith("127.0.0.1:")
        assert not await refused(listener, client_context(certs, "client"))
        assert not await refused(listener, client_context(certs, "any"))
    assert len(listener.accepted) == 3


async def test_what_is_no_tls_is_refused_and_told_of(certs: Site, logs: Lines) -> None:
    async with listening(certs.clients(), logs) as listener:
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
            assert reason in logs.all("warn")[-1]["error"]
    assert not listener.accepted


async def test_silent_and_slow_handshakes_end_in_time(certs: Site, logs: Lines) -> None:
    async with listening(certs.clients(), logs, HandshakeLimits(timeout=0.3)) as listener:
        silent = [await asyncio.open_connection("127.0.0.1", listener.port) for _ in range(20)]
        silent[0][1].write(b"\x16\x03\x01")
        for reader, _ in silent:
            with suppress(OSError):
                assert await reader.read() == b""
        assert logs.all("warn")[0]["error"] == "tls: handshake timed out"
        assert not await refused(listener, client_context(certs))
        for _, writer in silent:
            writer.close()


async def test_too_many_handshakes_make_room_for_new_ones(certs: Site, logs: Lines) -> None:
    limits = HandshakeLimits(timeout=10 * SECONDS, max_pending=10)
    async with listening(certs.clients(), logs, limits) as listener:
        silent = [await asyncio.open_connection("127.0.0.1", listener.port) for _ in range(30)]
        assert not await refused(listener, client_context(certs))
        for reader, _ in silent[:20]:
            with suppress(OSError):
                assert await reader.read() == b""
        assert logs.all("warn")[0]["error"] == "tls: too many concurrent handshakes"
        assert not silent[-1][0].at_eof()
        for _, writer in silent:
            writer.close()


async def test_a_new_certificate_and_authority_count_from_the_next_handshake_on(
    certs: Site, logs: Lines
) -> None:
    async def serial(listener: Listening, context: ssl.SSLContext) -> str:
        _, writer = await asyncio.open_connection(
            "127.0.0.1", listener.port, ssl=context, server_hostname="localhost"
        )
        found: str = writer.get_extra_info("peercert")["serialNumber"]
        writer.close()
        return found.lower().lstrip("0")

    settings = certs.clients(f"--trusted-ca-file={certs.path('ca.crt')}")
    async with listening(settings, logs) as listener:
        context = client_context(certs, "client")
        before = await serial(listener, context)
        kept = Collect()
        await dialing(replace(settings, endpoint="peer"), logs.log).connect(
            "localhost", listener.port, kept
        )
        made = certs.write("server", "server", ["localhost"])
        after = await serial(listener, context)
        assert before != after == f"{made.certificate.serial_number:x}"
        Path(certs.path("server.key")).write_text("half a key")
        assert await serial(listener, context) == after
        assert "server.key" in logs.all("error")[-1]["error"]
        made.write(certs.folder, "server")

        other = type(certs.authority).create("the next CA")
        Path(certs.path("ca.crt")).write_bytes(other.credential.certificate_pem)
        assert await refused(listener, context)
        other.issue("client").write(certs.folder, "next")
        context.load_cert_chain(certs.path("next.crt"), certs.path("next.key"))
        assert not await refused(listener, context)
        kept.transport.write(b"still here")
        await until(lambda: kept.received == b"still here")
        kept.transport.close()


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_a_session_opens_no_door_that_its_certificate_opens_no_more(
    certs: Site, logs: Lines, version: ssl.TLSVersion
) -> None:
    crl = Path(certs.path("crl"))
    crl.write_bytes(certs.authority.build_crl())
    settings = certs.clients(
        f"--trusted-ca-file={certs.path('ca.crt')}", f"--client-crl-file={crl}"
    )
    client = certs.write("client", "client")
    context = client_context(certs, "client")
    context.maximum_version = version
    sessions: list[ssl.SSLSession] = []

    def connect(listener: Listening) -> str:
        address = ("127.0.0.1", listener.port)
        session = sessions[-1] if sessions else None
        with (
            socket.create_connection(address, SECONDS) as raw,
            context.wrap_socket(raw, server_hostname="localhost", session=session) as secure,
        ):
            secure.sendall(b"x")
            if not secure.recv(1):
                return "refused"
            if secure.session is not None:
                sessions.append(secure.session)
            return "resumed" if secure.session_reused else "served"

    async def outcome(listener: Listening) -> str:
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


async def test_who_waits_to_be_admitted_is_not_read_from(certs: Site, logs: Lines) -> None:
    context = server_context(certs.clients())
    shaken: asyncio.Future[TlsTransport] = asyncio.get_running_loop().create_future()
    server = await asyncio.get_running_loop().create_server(
        lambda: TlsTransport(context, lambda _: None, lambda made, _: shaken.set_result(made)),
        "127.0.0.1",
        0,
    )
    port = server.sockets[0].getsockname()[1]
    client = Collect()
    settings = certs.peers("--peer-skip-client-san-verification")
    await dialing(settings, logs.log).connect("localhost", port, client)
    accepted = await shaken
    client.transport.write(bytes(32 << 20))
    waiting = -1
    while waiting != (waiting := client.transport.get_write_buffer_size()):
        await asyncio.sleep(0.2)  # the kernel's buffers fill
    assert waiting > 16 << 20
    admitted = Collect()
    accepted.open(admitted)
    await until(lambda: len(admitted.received) == 32 << 20)
    client.transport.close()
    server.close()


async def test_nothing_is_made_for_who_is_gone_before_the_address_is_checked(
    certs: Site, logs: Lines, monkeypatch: pytest.MonkeyPatch
) -> None:
    checking, left = asyncio.Event(), asyncio.Event()

    async def check_address(_: PeerCertVerifier, __: ssl.SSLObject, ___: str) -> None:
        checking.set()
        await left.wait()

    monkeypatch.setattr(PeerCertVerifier, "check_address", check_address)
    settings = certs.peers()
    async with listening(settings, logs) as listener:
        client = Collect()
        await dialing(settings, logs.log).connect("localhost", listener.port, client)
        await checking.wait()
        pending = listener.handshakes._pending_handshakes
        next(iter(pending)).abort()  # as after a reset
        await client.lost.wait()
        left.set()
        await until(lambda: not pending)
        assert not listener.accepted
        other = await listener.connected(Collect())
        other.transport.close()


async def test_a_plain_port_that_is_dialed_is_said_to_be_one(certs: Site, logs: Lines) -> None:
    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(10)
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        writer.close()

    server = await asyncio.start_server(respond, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    with pytest.raises(ConnectionError, match="does not look like a TLS handshake"):
        await dialing(certs.peers(), logs.log).connect("localhost", port, Collect())
    server.close()


async def test_a_dialer_uses_the_certificate_that_its_files_have_now(
    certs: Site, logs: Lines
) -> None:
    async with listening(certs.peers(), logs) as listener:
        dials = dialing(certs.peers(), logs.log)
        serials = set()
        for count in (1, 2):
            client = Collect()
            await dials.connect("localhost", listener.port, client)
            await until(lambda count=count: len(listener.accepted) == count)  # type: ignore[misc]
            shown = listener.accepted[-1].transport.ssl.getpeercert() or {}
            serials.add(shown["serialNumber"])
            client.transport.close()
            certs.write("server", "server", ["localhost", "127.0.0.1"])
        assert len(serials) == 2


async def test_a_thread_can_take_a_connection_over_and_give_it_back(
    certs: Site, logs: Lines
) -> None:
    content = os.urandom(3 << 20)
    async with listening(certs.peers(), logs) as listener:
        other = await listener.connected(client := Collect())
        other.transport.write(b"from the loop")
        await until(lambda: client.received == b"from the loop")

        def use() -> bytes:
            taken = client.transport.to_blocking_socket()
            taken.settimeout(SECONDS)
            done = threading.Thread(target=taken.sendall, args=(content,))
            done.start()
            received, buffer = bytearray(), memoryview(bytearray(100_000))
            while len(received) < len(content):
                received += buffer[: taken.recv_into(buffer)]
            done.join()
            taken.close()
            return bytes(received)

        assert await asyncio.to_thread(use) == content
        client.transport.write(b"the loop again")
        await until(lambda: other.received.endswith(b"the loop again"))
        client.transport.close()
        await other.lost.wait()


@pytest.mark.parametrize("end", ["close", "abort", "silence"])
async def test_who_has_taken_over_hears_of_the_end(certs: Site, logs: Lines, end: str) -> None:
    async with listening(certs.peers(), logs) as listener:
        other = await listener.connected(client := Collect())
        taken = client.transport.to_blocking_socket()
        taken.settimeout(0.2 if end == "silence" else SECONDS)
        reading = asyncio.create_task(asyncio.to_thread(taken.recv_into, memoryview(bytearray(10))))
        if end == "silence":
            with pytest.raises(TimeoutError):
                await reading
        else:
            getattr(other.transport, end)()
            assert await reading == 0
        taken.close()
        client.transport.abort()


async def test_a_server_that_is_refused_leaves_nothing_to_the_garbage_collector(
    certs: Site, logs: Lines
) -> None:
    """A member redials a peer with a bad certificate ten times a second, so a leak would add up."""
    type(certs.authority).create("x").issue("server", ["localhost"]).write(
        certs.folder, "untrusted"
    )
    settings = certs.peers("--peer-skip-client-san-verification")
    stranger = replace(
        settings,
        cert_file=certs.path("untrusted.crt"),
        key_file=certs.path("untrusted.key"),
        trusted_ca_file="",
    )
    for served, dialed in (
        (stranger, settings),
        (settings, replace(settings, allowed_common_names=("other",))),
    ):
        async with listening(served, logs) as listener:
            with uncollected() as found:
                for _ in range(3):
                    with pytest.raises(OSError, match="certificate"):
                        await dialing(dialed, logs.log).connect(
                            "localhost", listener.port, Collect()
                        )
                await asyncio.sleep(0)
            assert not found


async def test_corrupt_record_after_half_close_only_closes_the_connection(
    certs: Site, logs: Lines
) -> None:
    async with listening(certs.peers(), logs) as listener:
        client = HalfOpen()
        served = await listener.connected(client)
        served.transport.write_eof()
        client.transport._tcp_transport.write(b"\x17\x03\x03\x00\x20" + bytes(32))
        async with asyncio.timeout(SECONDS):
            await served.lost.wait()
        client.transport.abort()
    assert isinstance(served.error, ConnectionResetError), served.error


class HalfOpen(Echo):
    """Keeps the connection open when the other end has finished sending."""

    def eof_received(self) -> bool:
        return True
