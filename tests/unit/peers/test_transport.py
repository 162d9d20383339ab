"""The peer transport over real sockets, with several members in one event loop."""

import asyncio
import contextlib
import socket
import time
from dataclasses import replace

import pytest

from rusd.peers.bootstrap_client import call_as_non_member
from rusd.peers.errors import HandshakeRejectedError, PeerCallError, PeerUnreachableError
from rusd.peers.handshake import Hello, HelloResponse, encode_hello, encode_hello_response
from rusd.peers.limits import PeerLimits
from rusd.peers.protocol import (
    ConnectionType,
    FrameKind,
    PeerMethod,
    encode_message,
    encode_peer_frame,
)
from rusd.raft.message import Entry, Message, MessageKind
from rusd.runtime.feature_levels import MAX_FEATURE_LEVEL, release_for_level
from tests.support.heap import allocated_bytes
from tests.support.members import free_ports
from tests.support.peers.harness import (
    CLUSTER_ID,
    FAST_LIMITS,
    OTHER_HOST,
    SHORT_READ_LIMITS,
    TIMEOUT_S,
    UNREACHABLE_URL,
    BlockingHandler,
    DrainingStreamHandler,
    Node,
    SlowRpcHandler,
    connect,
    connected_members,
    echo,
    eventually,
    force_reconnect,
    listening,
    member_with_absent_peers,
    proxied_pair,
    proxy_to,
    send_raw,
)


def append(to: int, sender: int, index: int, size: int = 10) -> Message:
    entries = (Entry(7, index + 1, bytes(size)),)
    return Message(MessageKind.APPEND, to, sender, term=7, index=index, entries=entries)


def heartbeat(to: int, sender: int, commit: int = 0) -> Message:
    return Message(MessageKind.HEARTBEAT, to, sender, term=7, commit=commit)


# Messages


async def test_link_delivers_messages_in_order() -> None:
    async with connected_members(2) as (one, two):
        appends = [append(2, 1, n, size=n) for n in range(300)]
        beats = [heartbeat(2, 1, n) for n in range(300)]
        for sent in zip(appends, beats, strict=True):
            one.peers.send(sent)
        acks = [Message(MessageKind.APPEND_REPLY, 1, 2, term=7, index=n) for n in range(300)]
        two.peers.send(acks)
        await eventually(lambda: len(two.received) == 600 and len(one.received) == 300)
        assert [m for m in two.received if m.kind == MessageKind.APPEND] == appends
        assert [m for m in two.received if m.kind == MessageKind.HEARTBEAT] == beats
        assert one.received == acks
        assert one.unreachable == two.unreachable == []


async def test_link_keeps_no_buffer_after_a_large_message() -> None:
    async with connected_members(2) as (one, two):
        before = allocated_bytes()
        one.peers.send([append(2, 1, 0, size=4 << 20)])
        await eventually(lambda: len(two.received) == 1)
        two.received.clear()
        assert allocated_bytes() - before < 200_000


async def test_message_with_wrong_sender_or_recipient_is_dropped() -> None:
    async with connected_members(3) as (one, two, _):
        link = one.peers._peers[2].control.connection
        assert link is not None
        for wrong in (heartbeat(2, 3), heartbeat(3, 1), heartbeat(2, 2)):
            link.enqueue(*encode_message(wrong))
        one.peers.send([heartbeat(2, 1, 9)])
        await eventually(lambda: two.received)
        assert two.received == [heartbeat(2, 1, 9)]


# Calls


async def test_rpc_returns_matching_response_or_error() -> None:
    async with connected_members(2) as (one, two):

        async def refuse(member: int, body: bytes) -> bytes:
            raise PeerCallError(f"not for {member}: {body.decode()}")

        async def break_down(_member: int, _body: bytes) -> bytes:
            raise ZeroDivisionError

        two.peers.register_rpc_handler(PeerMethod.PROBE, echo)
        two.peers.register_rpc_handler(PeerMethod.PROMOTE, refuse)
        two.peers.register_rpc_handler(PeerMethod.VERSION, break_down)
        bodies = [b"%d" % n for n in range(100)]
        calls = [one.peers.call(2, PeerMethod.PROBE, body, TIMEOUT_S) for body in bodies]
        assert await asyncio.gather(*calls) == bodies
        with pytest.raises(PeerCallError, match=r"^not for 1: x$"):
            await one.peers.call(2, PeerMethod.PROMOTE, b"x", TIMEOUT_S)
        with pytest.raises(PeerCallError, match=r"^internal error$"):
            await one.peers.call(2, PeerMethod.VERSION, b"x", TIMEOUT_S)
        with pytest.raises(PeerCallError, match=r"^unknown method 2$"):
            await one.peers.call(2, PeerMethod.KEEP_ALIVE, b"x", TIMEOUT_S)
        assert len(two.logged("call of remote peer failed")) == 1


async def test_rpc_times_out_when_handler_hangs() -> None:
    async with connected_members(2, limits=replace(FAST_LIMITS, max_calls=1)) as (one, two):
        two.peers.register_rpc_handler(PeerMethod.PROBE, handler := BlockingHandler())
        with pytest.raises((TimeoutError, PeerCallError)):
            await one.peers.call(2, PeerMethod.PROBE, b"", 0.05)
        async with asyncio.timeout(TIMEOUT_S):
            await handler.exited.wait()
        first = asyncio.create_task(one.peers.call(2, PeerMethod.PROBE, b"", TIMEOUT_S))
        await asyncio.sleep(0)
        with pytest.raises(TimeoutError):  # it waits for the first one
            await one.peers.call(2, PeerMethod.PROBE, b"", 0.05)
        first.cancel()
        with pytest.raises(PeerUnreachableError):
            await one.peers.call(9, PeerMethod.PROBE, b"", TIMEOUT_S)


@pytest.mark.parametrize("stops", [1, 2])
async def test_rpc_fails_when_either_member_stops(stops: int) -> None:
    async with connected_members(2) as nodes:
        one, two = nodes
        two.peers.register_rpc_handler(PeerMethod.PROBE, handler := BlockingHandler())
        call = asyncio.create_task(one.peers.call(2, PeerMethod.PROBE, b"", 2 * TIMEOUT_S))
        async with asyncio.timeout(TIMEOUT_S):
            await handler.started.wait()
            await nodes[stops - 1].peers.stop()
            with pytest.raises(PeerUnreachableError):
                await call
            await handler.exited.wait()


async def test_rpc_request_and_response_sizes_are_limited() -> None:
    limits = replace(FAST_LIMITS, max_control_frame_bytes=10_000)
    async with connected_members(2, limits=limits) as (one, two):

        async def grow(_member: int, body: bytes) -> bytes:
            return body * 2

        two.peers.register_rpc_handler(PeerMethod.PROBE, grow)
        assert len(await one.peers.call(2, PeerMethod.PROBE, bytes(4000), TIMEOUT_S)) == 8000
        with pytest.raises(PeerCallError, match="the response is too large"):
            await one.peers.call(2, PeerMethod.PROBE, bytes(6000), TIMEOUT_S)
        with pytest.raises(PeerCallError, match="the call is too large"):
            await one.peers.call(2, PeerMethod.PROBE, bytes(12_000), TIMEOUT_S)


async def test_rpcs_over_concurrency_limit_are_queued() -> None:
    async with connected_members(2, limits=replace(FAST_LIMITS, max_calls=3)) as (one, two):
        two.peers.register_rpc_handler(PeerMethod.PROBE, slow := SlowRpcHandler())
        bodies = [bytes([number]) for number in range(50)]
        calls = [one.peers.call(2, PeerMethod.PROBE, body, TIMEOUT_S) for body in bodies]
        assert await asyncio.gather(*calls) == bodies
        assert slow.max_in_flight == 3


@pytest.mark.parametrize(
    "limits",
    [replace(FAST_LIMITS, max_calls=2), replace(FAST_LIMITS, max_queued_control_bytes=2000)],
    ids=["count", "size"],
)
async def test_abandoned_rpcs_do_not_block_raft_messages(limits: PeerLimits) -> None:
    async with connected_members(2, limits=limits) as (one, two):

        async def wait_for_heartbeats(_member: int, body: bytes) -> bytes:
            await eventually(lambda: len(two.received) == 5)
            return body

        two.peers.register_rpc_handler(PeerMethod.PROBE, wait_for_heartbeats)
        for _ in range(4):  # two run, and two are queued
            call = one.peers.call_in_steps(2, PeerMethod.PROBE, bytes(1000), 2 * TIMEOUT_S)
            next(call)
            call.close()
            one.peers.send([heartbeat(2, 1)])
        await eventually(lambda: len(two.received) == 4)
        with pytest.raises(PeerCallError, match="too many calls"):
            await one.peers.call(2, PeerMethod.PROBE, b"", TIMEOUT_S)
        one.peers.send([heartbeat(2, 1)])
        await eventually(lambda: len(two.received) == 5)


async def test_non_member_can_call_only_public_methods() -> None:
    node = Node(1)
    node.peers.register_rpc_handler(PeerMethod.PROBE, echo, public=True)
    node.peers.register_rpc_handler(PeerMethod.PROMOTE, echo)
    server, silent = await serve_bytes(b"")
    async with listening(node):
        urls = [UNREACHABLE_URL, node.url]
        assert await call_as_non_member(urls, PeerMethod.PROBE, b"who?", TIMEOUT_S) == b"who?"
        with pytest.raises(PeerCallError, match="unknown method 4"):
            await call_as_non_member(urls, PeerMethod.PROMOTE, b"me", TIMEOUT_S)
        for unreachable in ([UNREACHABLE_URL], ["http://127.0.0.1:1:1", "what?"]):
            with pytest.raises(PeerUnreachableError):
                await call_as_non_member(unreachable, PeerMethod.PROBE, b"", TIMEOUT_S)
        with pytest.raises(TimeoutError):
            await call_as_non_member([silent], PeerMethod.PROBE, b"", 0.1)
    server.close()


@pytest.mark.medium
async def test_non_member_waits_for_a_slow_peer_but_not_for_a_silent_one() -> None:
    async def respond_late(_member: int, body: bytes) -> bytes:
        await asyncio.sleep(1.5 * PeerLimits().read_timeout)
        return body

    node = Node(1)
    node.peers.register_rpc_handler(PeerMethod.PROBE, respond_late, public=True)
    node.peers.register_rpc_handler(PeerMethod.REJOIN, blocked := BlockingHandler(), public=True)
    async with listening(node), proxy_to(node.port) as proxy:
        slow = asyncio.create_task(call_as_non_member([node.url], PeerMethod.PROBE, b"late", 30))
        lost = asyncio.create_task(call_as_non_member([proxy.url], PeerMethod.REJOIN, b"", 30))
        await blocked.started.wait()
        proxy.freeze()
        with pytest.raises(PeerUnreachableError, match="nothing was received"):
            await lost
        assert await slow == b"late"


# Streams


async def test_stream_is_bidirectional_from_first_byte() -> None:
    async with connected_members(2) as (one, two):

        async def greet(
            member: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
        ) -> None:
            writer.write(b"hello %d\n" % member)
            writer.write(await reader.readexactly(1 << 20))
            await writer.drain()

        two.peers.register_stream_handler(ConnectionType.SNAPSHOT, greet)
        reader, writer = await one.peers.open_stream(2, ConnectionType.SNAPSHOT)
        sock = writer.get_extra_info("socket")
        if hasattr(socket, "TCP_NOTSENT_LOWAT"):  # portable builds of Python lack it
            assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT) == 128 << 10
        data = bytes(range(256)) * 4096
        writer.write(data)
        async with asyncio.timeout(TIMEOUT_S):
            assert await reader.readline() == b"hello 1\n"
            assert await reader.read() == data
        writer.close()
        with pytest.raises(PeerUnreachableError, match="purpose"):
            await two.peers.open_stream(1, ConnectionType.SNAPSHOT)


async def test_streams_are_limited_and_close_when_member_leaves() -> None:
    async with connected_members(2, limits=replace(FAST_LIMITS, max_streams=2)) as (one, two):
        two.peers.register_stream_handler(
            ConnectionType.SNAPSHOT, handler := DrainingStreamHandler()
        )
        streams = [await one.peers.open_stream(2, ConnectionType.SNAPSHOT) for _ in range(2)]
        with pytest.raises(PeerUnreachableError, match="too many connections"):
            await one.peers.open_stream(2, ConnectionType.SNAPSHOT)
        streams[0][1].close()
        await eventually(lambda: handler.ended == [1])
        streams[0] = await one.peers.open_stream(2, ConnectionType.SNAPSHOT)
        two.peers.update_members({}, ())
        async with asyncio.timeout(TIMEOUT_S):
            for reader, writer in streams:
                assert await reader.read() == b""
                writer.close()
        assert handler.ended == [1, 1, 1]
        await eventually(lambda: one.peers._acceptor.connected_since(2) is None)


async def test_unknown_members_share_one_stream_limit() -> None:
    one = Node(1, limits=replace(FAST_LIMITS, max_streams=2))
    others = [Node(member) for member in range(2, 6)]
    one.peers.register_stream_handler(ConnectionType.SNAPSHOT, DrainingStreamHandler())
    async with listening(one, *others):
        one.peers.update_members({5: [others[3].url]}, ())
        for other in others:
            other.advertise(other.url)
            other.peers.update_members({1: [one.url]}, ())
        opened = [await other.peers.open_stream(1, ConnectionType.SNAPSHOT) for other in others[:2]]
        one.peers.update_members({5: [others[3].url], 6: [UNREACHABLE_URL]}, ())  # closes no stream
        with pytest.raises(PeerUnreachableError, match="too many connections"):
            await others[2].peers.open_stream(1, ConnectionType.SNAPSHOT)
        opened.append(await others[3].peers.open_stream(1, ConnectionType.SNAPSHOT))
        for _, writer in opened:
            writer.close()


async def test_stream_handler_exception_is_logged_and_closes_stream() -> None:
    async with connected_members(2) as (one, two):
        kept = []

        async def fail(
            _member: int, _reader: asyncio.StreamReader, writer: asyncio.StreamWriter
        ) -> None:
            kept.append(writer)
            raise ZeroDivisionError

        two.peers.register_stream_handler(ConnectionType.SNAPSHOT, fail)
        reader, writer = await one.peers.open_stream(2, ConnectionType.SNAPSHOT)
        async with asyncio.timeout(TIMEOUT_S):
            assert await reader.read() == b""
        writer.close()
        assert two.logged("connection of remote peer failed")


async def test_stop_closes_inbound_streams() -> None:
    async with connected_members(2) as (one, two):
        two.peers.register_stream_handler(
            ConnectionType.SNAPSHOT, handler := DrainingStreamHandler()
        )
        _, writer = await one.peers.open_stream(2, ConnectionType.SNAPSHOT)
        await eventually(lambda: two.peers._acceptor._open_streams)
        await asyncio.sleep(0)
        await two.peers.stop()
        assert handler.ended == [1]
        assert two.peers._context.connections == set()
        writer.close()


# Handshake


@pytest.mark.medium
@pytest.mark.parametrize(
    ("cluster", "claims", "reason"),
    [
        (CLUSTER_ID + 1, 2, "request cluster ID mismatch"),
        (CLUSTER_ID, 3, "member 3 is not known"),
        (CLUSTER_ID, 4, "permanently removed"),
    ],
)
async def test_rejected_handshake_is_logged_once_on_both_sides(
    cluster: int, claims: int, reason: str
) -> None:
    one = Node(1)
    other = Node(claims, cluster)
    loop = asyncio.get_running_loop()
    first_minute = loop.time() // 60
    async with listening(one, other), proxy_to(one.port) as proxy:
        one.peers.update_members({2: [UNREACHABLE_URL]}, [4])
        other.peers.update_members({1: [proxy.url]}, ())
        await eventually(lambda: proxy.accepted > 12)
        other.peers.send([heartbeat(1, claims)])
        assert one.received == []
        assert one.peers.active_since(claims) is None
        # The rejection of an unknown member is logged again in each new minute.
        repeats = loop.time() // 60 - first_minute if claims == 3 else 0
        assert 1 <= len(one.logged(reason)) <= 1 + repeats
        assert len(other.logged(reason)) == 1
        assert bool(other.removed) == (claims == 4)
        assert one.removed == 0


async def serve_bytes(response: bytes) -> tuple[asyncio.Server, str]:
    """Starts a server that sends `response` to every connection. Returns it and its URL."""

    async def say(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(response)
        with contextlib.suppress(OSError):
            await reader.read()
        writer.close()

    server = await asyncio.start_server(say, "127.0.0.1", 0)
    return server, f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"


@pytest.mark.parametrize(
    ("response", "reason"),
    [
        (encode_hello_response(HelloResponse(CLUSTER_ID + 1, 2)), "request cluster ID mismatch"),
        (encode_hello_response(HelloResponse(CLUSTER_ID, 3)), "this is member 3, not 2"),
        (
            encode_hello_response(HelloResponse(CLUSTER_ID, 2, protocol=1)),
            "peer protocol 1 instead of 3",
        ),
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "received an HTTP response"),
        (encode_peer_frame(FrameKind.PONG), "not a rusd peer handshake"),
    ],
)
async def test_dialer_rejects_invalid_handshake_response(response: bytes, reason: str) -> None:
    server, url = await serve_bytes(response)
    one = Node(1)
    async with listening(one):
        one.peers.update_members({2: [url]}, ())
        await eventually(lambda: one.logged(reason))
        assert one.peers._peers[2].control.connection is None
        one.peers.send([heartbeat(2, 1)])
        await eventually(lambda: one.unreachable == [2])
    server.close()


async def test_handshake_rejects_other_protocol_version() -> None:
    async with member_with_absent_peers(2) as one:
        response = await send_raw(
            one, encode_hello(Hello(ConnectionType.CONTROL, CLUSTER_ID, 2, 1, protocol=1))
        )
        assert b"peer protocol 1 instead of 3" in response


async def test_handshake_rejects_low_feature_level_and_names_required_version() -> None:
    """Covers the hello, its response, and a joining member's call."""
    needed = f"need {release_for_level(MAX_FEATURE_LEVEL)}, and not rusd 0.0.9"
    server, url = await serve_bytes(
        encode_hello_response(HelloResponse(CLUSTER_ID, 2, "0.0.9", level=0))
    )
    async with member_with_absent_peers(2) as one:
        one.peers.set_cluster_level(MAX_FEATURE_LEVEL)
        for hello in (
            Hello(ConnectionType.CONTROL, CLUSTER_ID, 2, 1, "0.0.9", level=0),
            Hello(ConnectionType.ASK, version="0.0.9", level=0),
        ):
            assert needed.encode() in await send_raw(one, encode_hello(hello))
        one.peers.update_members({2: [url]}, ())
        await eventually(lambda: one.logged(needed))
        assert one.peers.supported_level(2) is None
        one.peers.set_cluster_level(MAX_FEATURE_LEVEL + 1)
        with pytest.raises(HandshakeRejectedError, match="need a later rusd"):
            await call_as_non_member([one.url], PeerMethod.PROBE, b"", TIMEOUT_S)
    server.close()


async def test_rejection_is_logged_again_after_successful_handshake() -> None:
    one = Node(1)
    two = Node(2)
    async with listening(one, two):
        one.peers.update_members({}, {2})
        two.peers.update_members({1: [one.url]}, ())
        for times in (1, 2):
            await eventually(lambda: len(one.logged("removed from")) == times)  # noqa: B023
            one.peers.update_members({2: [two.url]}, ())
            await eventually(lambda: one.is_connected_to(two))
            one.peers.update_members({}, {2})
        await eventually(lambda: len(one.logged("removed from")) == 3)


async def test_new_inbound_connection_replaces_old_one() -> None:
    async with member_with_absent_peers(2) as one:
        greeting = encode_hello(Hello(ConnectionType.CONTROL, CLUSTER_ID, 2, 1))
        opened = []
        for _ in range(2):
            opened.append(await asyncio.open_connection("127.0.0.1", one.port))
            opened[-1][1].write(greeting)
            await opened[-1][0].readexactly(10)
        async with asyncio.timeout(TIMEOUT_S):
            with contextlib.suppress(ConnectionResetError):
                await opened[0][0].read()
        since = one.peers._acceptor.connected_since(2)
        assert since is not None
        opened[1][1].write(b"".join(encode_message(heartbeat(1, 2))))
        await eventually(lambda: one.received)
        assert one.peers._acceptor.connected_since(2) == since
        for _, writer in opened:
            writer.close()


async def test_removed_member_is_notified_and_cannot_send() -> None:
    async with connected_members(3) as (one, two, three):
        one.peers.update_members({2: [two.url]}, [3])
        two.peers.update_members({1: [one.url]}, [3])
        await eventually(lambda: three.removed)
        three.peers.send([heartbeat(1, 3), heartbeat(2, 3)])
        one.peers.send([heartbeat(3, 1), heartbeat(2, 1)])
        await eventually(lambda: two.received)
        assert one.received == []
        assert two.received == [heartbeat(2, 1)]
        assert one.removed == two.removed == 0
        assert one.peers.active_since(3) is None
        assert one.is_connected_to(two)


async def test_member_with_stale_membership_talks_to_unknown_member() -> None:
    behind = Node(1)
    new = Node(9)
    async with listening(behind, new):
        behind.peers.update_members({2: [UNREACHABLE_URL]}, ())
        new.advertise(new.url)
        new.peers.update_members({1: [behind.url]}, ())
        await eventually(lambda: behind.is_connected_to(new))
        new.peers.send([heartbeat(1, 9)])
        behind.peers.send([append(9, 1, 1)])
        await eventually(lambda: behind.received and new.received)
        since = behind.peers.active_since(9)
        behind.peers.update_members({9: [new.url]}, [2])
        assert behind.peers.active_since(9) == since
        behind.peers.send([append(9, 1, 2)])
        await eventually(lambda: len(new.received) == 2)
        assert 2 not in behind.unreachable
        await new.stop()
        await eventually(lambda: behind.peers.active_since(9) is None)
        behind.peers.send([append(9, 1, 3)])
        await eventually(lambda: 9 in behind.unreachable)


async def test_unknown_members_are_limited_and_dropped_on_disconnect() -> None:
    limits = replace(FAST_LIMITS, max_unknown_members=2)
    one = Node(1, limits=limits)
    unknown_members = [Node(member) for member in (7, 8, 9)]
    async with listening(one, *unknown_members):
        for unknown in unknown_members:
            unknown.advertise(unknown.url)
            unknown.peers.update_members({1: [one.url]}, ())
        await eventually(lambda: one.logged("is not known"))
        await eventually(lambda: sum(one.is_connected_to(v) for v in unknown_members) == 2)
        gone = next(v for v in unknown_members if one.is_connected_to(v))
        link = one.peers._peers[gone.member].bulk
        assert link.connection is not None
        link.connection.abort("test")
        await eventually(lambda: link.connection is None)
        await eventually(lambda: one.is_connected_to(gone))
        assert one.unreachable == []
        await gone.stop()
        unknown_members.remove(gone)
        await eventually(lambda: gone.member not in one.peers._peers)
        await eventually(lambda: one.is_connected_to(*unknown_members))


# Reconnection


async def test_reconnect_uses_backoff() -> None:
    one = Node(1, limits=replace(FAST_LIMITS, max_backoff=0.2))
    async with listening(one), proxy_to(1) as proxy:
        started_at = time.monotonic()
        one.peers.update_members({2: [proxy.url]}, ())
        # Two links, whose backoff grows to 200 ms, with jitter down to half of it. Without backoff
        # there would be thousands of attempts.
        await asyncio.sleep(1.0)
        await eventually(lambda: proxy.accepted > 2)
        assert proxy.accepted <= 2 * (7 + 10 * (time.monotonic() - started_at))
        # The proxy's close arrives as EOF or as a reset, and each distinct error is logged.
        reasons = [line["error"] for line in one.logged("remote peer cannot be reached")]
        assert 1 <= len(set(reasons)) == len(reasons) <= 2
        assert one.exited == [], "the member was never connected"


async def test_each_distinct_dial_error_is_logged_once() -> None:
    """The first error is usually "connection refused". It must not hide later, more useful ones."""
    one = Node(1, limits=FAST_LIMITS)
    (port,) = free_ports(1)
    async with listening(one):
        one.peers.update_members({2: [f"http://127.0.0.1:{port}"]}, ())
        await eventually(lambda: one.logged("Connection refused"))
        async with await asyncio.start_server(lambda _, to: to.close(), "127.0.0.1", port):
            await eventually(lambda: len(one.logged("remote peer cannot be reached")) >= 2)
            await asyncio.sleep(0.3)
        for _ in range(2):  # as a TLS alert, which is only read if it comes before the reset
            one.peers._peers[2].on_dial_failed(ConnectionResetError("remote error: tls: revoked"))
        reasons = [line["error"] for line in one.logged("remote peer cannot be reached")]
        assert len(set(reasons)) == len(reasons)
        assert "remote error: tls: revoked" in reasons


async def test_inbound_connection_interrupts_backoff() -> None:
    # A dial that timed out would be repeated only after the backoff.
    limits = PeerLimits(max_backoff=1000.0, connect_timeout=TIMEOUT_S, hello_timeout=TIMEOUT_S)
    one = Node(1, limits=limits)
    two = Node(2)
    async with listening(one):
        await two.listen()
        port = two.port
        url = two.url
        await two.stop()
        one.peers.update_members({2: [url]}, ())
        await eventually(lambda: one.logged("remote peer cannot be reached"))
        again = Node(2)
        await again.listen(port)
        again.peers.update_members({1: [one.url]}, ())
        await eventually(lambda: one.is_connected_to(again))
        await again.stop()


async def test_moved_member_is_dialed_at_its_source_address() -> None:
    """DNS has its old address for a while, as in Kubernetes when a pod restarts."""
    one = Node(1)
    two = Node(2)
    async with listening(one, two):
        moved = two.url.replace("127.0.0.1", OTHER_HOST)
        two.advertise(moved)
        one.peers.update_members({2: [moved]}, ())
        await eventually(lambda: one.logged("remote peer cannot be reached"))
        two.peers.update_members({1: [one.url]}, ())
        await eventually(lambda: one.is_connected_to(two))
        await two.peers.stop()
        await eventually(lambda: one.peers._peers[2].dial_targets == [(moved, "")])


@pytest.mark.parametrize("has_same_urls", [False, True])
async def test_clone_does_not_displace_a_connected_member(has_same_urls: bool) -> None:
    one = Node(1)
    two = Node(2)
    clone = Node(2)
    async with listening(one, two, clone):
        connect([one, two])
        await eventually(lambda: one.is_connected_to(two))
        since = one.peers.active_since(2)
        clone.advertise(two.url if has_same_urls else clone.url)
        clone.peers.update_members({1: [one.url]}, ())
        await eventually(lambda: clone.logged("another process is connected as member 2"))
        assert one.peers.active_since(2) == since


async def test_member_at_its_registered_url_displaces_a_clone() -> None:
    one = Node(1)
    stopped = Node(2)
    clone = Node(2)
    async with listening(one, stopped, clone):
        url = stopped.url
        port = stopped.port
        await stopped.peers.stop()
        one.peers.update_members({2: [url]}, ())
        clone.advertise(clone.url)
        clone.peers.update_members({1: [one.url]}, ())
        await eventually(lambda: one.is_connected_to(clone))
        restarted = Node(2)
        try:
            await restarted.listen(port)
            restarted.peers.update_members({1: [one.url]}, ())
            await eventually(lambda: clone.logged("another process is connected as member 2"))
            await eventually(lambda: one.is_connected_to(restarted))
        finally:
            await restarted.stop()


async def test_dial_binds_configured_source_address() -> None:
    one = Node(1)
    two = Node(2, source=OTHER_HOST)
    async with listening(one, two):
        connect([one, two])
        await eventually(lambda: one.is_connected_to(two))
        assert one.peers._peers[2]._inbound_address == OTHER_HOST
        assert two.peers._peers[1]._inbound_address == "127.0.0.1"


async def test_backoff_resets_after_stable_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    limits = replace(FAST_LIMITS, max_backoff=0.4)
    async with connected_members(2, limits) as (one, two), proxy_to(two.port) as proxy:
        server, unreachable = await serve_bytes(b"")
        server.close()
        await server.wait_closed()
        one.peers.update_members({}, ())
        one.peers.update_members({2: [unreachable]}, ())
        link = one.peers._peers[2].control
        timeout = asyncio.timeout
        waits: list[float] = []

        def recorded(delay: float) -> asyncio.Timeout:
            # The timeouts for dialing are longer than any back-off.
            if asyncio.current_task() is link.task and delay <= limits.max_backoff:
                waits.append(delay)
            return timeout(delay)

        monkeypatch.setattr(asyncio, "timeout", recorded)
        await eventually(lambda: max(waits, default=0) > limits.max_backoff / 2)
        one.peers._peers[2].on_inbound_connected([proxy.url], "127.0.0.1")
        await eventually(lambda: link.connection is not None and not link.is_reverse)
        await asyncio.sleep(1.5 * limits.max_backoff)  # the connection lasts
        waits.clear()
        assert link.connection is not None
        link.connection.abort("test")
        await eventually(lambda: bool(waits))
        assert waits[0] <= limits.max_backoff / 20


async def test_dial_tries_all_urls_and_prefers_last_working_one() -> None:
    async with connected_members(2) as (one, two), proxy_to(1) as proxy:
        one.peers.update_members({2: ["unix://a:1", "http://256.0.0.1:1", proxy.url, two.url]}, ())
        await force_reconnect(one, two)
        before = proxy.accepted
        await force_reconnect(one, two)
        assert proxy.accepted == before


async def test_peer_url_update_keeps_existing_connection() -> None:
    async with connected_members(2) as (one, two), proxy_to(two.port) as moved:
        since = one.peers.active_since(2)
        one.peers.update_members({2: [UNREACHABLE_URL]}, ())
        one.peers.send([heartbeat(2, 1)])
        await eventually(lambda: two.received)
        assert one.peers.active_since(2) == since
        await force_reconnect(one, two)
        one.peers.update_members({2: [moved.url]}, ())
        await force_reconnect(one, two)
        assert moved.accepted == 2


async def test_link_detects_partition_and_reconnects() -> None:
    async with proxied_pair(SHORT_READ_LIMITS) as (one, two, proxy):
        since = one.peers.active_since(2)
        proxy.freeze()
        with pytest.raises(TimeoutError):
            await one.peers.call(2, PeerMethod.PROBE, b"", 0.05)
        await eventually(lambda: one.peers.active_since(2) is None)
        await eventually(lambda: two.peers.active_since(1) is None)
        await eventually(lambda: bool(one.logged("nothing was received for 0.5s")))
        proxy.thaw()
        await eventually(lambda: one.is_connected_to(two))
        active = one.peers.active_since(2)
        assert since is not None
        assert active is not None
        assert active > since


async def test_write_timeout_closes_connection_to_stalled_reader() -> None:
    # The read timeout is long, so only the write timeout can close the connection.
    limits = replace(FAST_LIMITS, read_timeout=2 * TIMEOUT_S, max_control_frame_bytes=64 << 20)
    async with member_with_absent_peers(2, limits=limits) as one:
        _, writer = await asyncio.open_connection("127.0.0.1", one.port, limit=1)
        writer.write(encode_hello(Hello(ConnectionType.CONTROL, CLUSTER_ID, 2, 1)))
        await eventually(lambda: one.peers._acceptor.connected_since(2))
        (connection,) = one.peers._context.connections
        connection.enqueue(bytes(32 << 20))
        connection.flush()
        await eventually(lambda: one.peers._acceptor.connected_since(2) is None)
        assert connection.closed.is_set()
        writer.close()


async def test_process_pause_does_not_trigger_read_timeout() -> None:
    async with connected_members(2, SHORT_READ_LIMITS) as (one, two):
        since = one.peers.active_since(2), two.peers.active_since(1)
        # Blocks the loop of both, as SIGSTOP does.
        time.sleep(3 * SHORT_READ_LIMITS.read_timeout)
        await asyncio.sleep(SHORT_READ_LIMITS.read_timeout)
        assert (one.peers.active_since(2), two.peers.active_since(1)) == since


# Load


@pytest.mark.medium
async def test_heartbeats_overtake_large_append_on_slow_link() -> None:
    async with (
        proxied_pair(PeerLimits(), bytes_per_s=8 << 20) as (one, two, _),
        asyncio.timeout(5 * TIMEOUT_S),
    ):
        one.peers.send([append(2, 1, 0, size=16 << 20)])
        count = 0
        while not any(m.kind == MessageKind.APPEND for m in two.received):
            one.peers.send([heartbeat(2, 1, count)])
            await eventually(lambda: heartbeat(2, 1, count) in two.received[-3:])  # noqa: B023
            count += 1
        assert count > 2, "the first one does not wait for the append"
        assert one.unreachable == []


@pytest.mark.parametrize("kind", [MessageKind.APPEND, MessageKind.HEARTBEAT])
async def test_send_queue_is_bounded_and_drops_excess(kind: MessageKind) -> None:
    bound = 4 << 20
    limits = PeerLimits(max_queued_bulk_bytes=bound, max_queued_control_bytes=bound)
    async with proxied_pair(limits) as (one, two, proxy):
        proxy.freeze()
        data = bytes(100_000)
        messages = [
            Message(kind, 2, 1, 7, index=n, entries=(Entry(7, n, data),)) for n in range(300)
        ]
        for message in messages:
            one.peers.send([message])
            await asyncio.sleep(0)
        waiting = sum(connection.unsent_bytes for connection in one.peers._context.connections)
        assert bound / 2 < waiting < 1.5 * bound
        assert one.unreachable.count(2) > 100
        proxy.thaw()
        await eventually(lambda: len(two.received) > 20)
        connections = one.peers._context.connections  # a queue that is still full would drop it
        await eventually(lambda: not any(each.unsent_bytes for each in connections))
        one.peers.send([message])
        await eventually(lambda: message in two.received)
        # The messages arrive in order, except for those dropped when the queue was full.
        indexes = [m.index for m in two.received]
        assert indexes == sorted(indexes)
        assert len(indexes) < 250


async def test_oversized_message_is_dropped_and_logged_once() -> None:
    async with connected_members(2, limits=replace(FAST_LIMITS, max_frame_bytes=100_000)) as (
        one,
        two,
    ):
        for _ in range(3):
            one.peers.send([append(2, 1, 0, size=200_000)])
        one.peers.send([append(2, 1, 1, size=99_000)])
        await eventually(lambda: two.received)
        assert two.received == [append(2, 1, 1, size=99_000)]
        assert len(one.logged("exceeds the maximum frame size")) == 1
        assert one.is_connected_to(two)


@pytest.mark.medium
async def test_stop_during_connect_leaves_no_connections() -> None:
    for iterations in range(25):
        one = Node(1)
        two = Node(2)
        async with listening(one, two):
            for node, other in ((one, two), (two, one)):
                node.advertise(node.url)
                node.peers.update_members({other.member: [other.url]}, ())
            for _ in range(iterations):
                await asyncio.sleep(0)
            async with asyncio.timeout(TIMEOUT_S):
                await asyncio.gather(one.peers.stop(), two.peers.stop())
            assert one.peers._context.connections == two.peers._context.connections == set()


# Reverse connections


async def test_undialable_member_is_served_over_reverse_connections() -> None:
    """Messages, RPCs and streams use reverse connections until the member's URL is corrected."""
    one = Node(1, limits=SHORT_READ_LIMITS)
    two = Node(2, limits=SHORT_READ_LIMITS)
    async with listening(one, two):
        two.peers.register_rpc_handler(PeerMethod.PROBE, echo)
        two.peers.register_stream_handler(
            ConnectionType.SNAPSHOT, handler := DrainingStreamHandler()
        )
        two.peers.update_members({1: [one.url]}, ())
        one.peers.update_members({2: [UNREACHABLE_URL]}, ())
        await eventually(lambda: one.is_connected_to(two))
        sent = [append(2, 1, n, size=n * 10) for n in range(300)]
        one.peers.send([*sent, heartbeat(2, 1)])
        await eventually(lambda: len(two.received) == 301)
        assert [m for m in two.received if m.kind == MessageKind.APPEND] == sent
        assert await one.peers.call(2, PeerMethod.PROBE, b"x", TIMEOUT_S) == b"x"
        _, writer = await one.peers.open_stream(2, ConnectionType.SNAPSHOT)
        writer.close()
        await eventually(lambda: handler.ended == [1])

        (line,) = one.logged("cannot be dialed at its URLs")
        assert line["peer-urls"] == [UNREACHABLE_URL]
        await eventually(lambda: two.peers.is_undialable)
        (line,) = two.logged("other members cannot dial this one")
        assert line["listens-at"] == [f"127.0.0.1:{two.port}"]
        assert one.logged("other members cannot dial this one") == []
        reasons = [line["error"] for line in one.logged("remote peer cannot be reached")]
        assert len(set(reasons)) == len(reasons)

        one.peers.update_members({2: [two.url]}, ())
        to_two = one.peers._peers[2]
        await eventually(lambda: not to_two.control.is_reverse and not to_two.bulk.is_reverse)
        await eventually(lambda: not two.peers.is_undialable and one.is_connected_to(two))
        one.peers.send([heartbeat(2, 1, 7), append(2, 1, 300)])
        await eventually(lambda: len(two.received) == 303)


async def test_reverse_connection_is_reestablished_after_loss() -> None:
    one = Node(1)
    two = Node(2)
    async with listening(one, two):
        one.peers.update_members({2: [UNREACHABLE_URL]}, ())
        two.peers.update_members({1: [one.url]}, ())
        await eventually(lambda: one.is_connected_to(two))
        await force_reconnect(one, two)
        await force_reconnect(two, one)
        one.peers.send([heartbeat(2, 1)])
        await eventually(lambda: two.received)


async def test_unsolicited_reverse_connection_is_rejected() -> None:
    """While a member can be dialed, no reverse connection is requested from it or accepted."""
    async with connected_members(2) as (one, two):
        response = await send_raw(one, encode_hello(Hello(ConnectionType.LENT, CLUSTER_ID, 2, 1)))
        assert b"has not requested a reverse connection" in response
        assert not one.peers._peers[2].control.is_reverse
        assert one.is_connected_to(two)
