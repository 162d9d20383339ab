"""The peer transport over real sockets, with several members in one event loop."""

import asyncio
import contextlib
import time
from dataclasses import replace

import pytest

from rusd.peers.bootstrap_client import call_as_non_member
from rusd.peers.errors import HandshakeRejectedError, PeerCallError, PeerUnreachableError
from rusd.peers.limits import PeerLimits
from rusd.peers.protocol import (
    PING_FRAME,
    PONG_FRAME,
    REVERSE_REQUEST_FRAME,
    ConnectionType,
    FrameKind,
    Hello,
    HelloResponse,
    PeerMethod,
    encode_hello,
    encode_hello_response,
    encode_message,
    encode_peer_frame,
)
from rusd.raft.message import Entry, Message, MessageKind
from rusd.runtime.feature_levels import MAX_FEATURE_LEVEL, release_for_level
from tests.members import free_ports
from tests.unit.peers.harness import (
    CLUSTER,
    DEADLINE,
    ELSEWHERE,
    NOWHERE,
    QUICK,
    Hanging,
    Holding,
    Node,
    Relay,
    Slow,
    connect,
    cut,
    echo,
    eventually,
    expecting,
    members,
    network,
    relayed,
    say,
)


def append(to: int, sender: int, index: int, size: int = 10) -> Message:
    entries = (Entry(7, index + 1, bytes(size)),)
    return Message(MessageKind.APPEND, to, sender, term=7, index=index, entries=entries)


def heartbeat(to: int, sender: int, commit: int = 0) -> Message:
    return Message(MessageKind.HEARTBEAT, to, sender, term=7, commit=commit)


# Messages


async def test_messages_of_a_lane_arrive_in_order_both_ways() -> None:
    async with network(2) as (one, two):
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


async def test_a_message_for_or_from_another_than_the_hello_said_is_dropped() -> None:
    async with network(3) as (one, two, _):
        lane = one.peers._peers[2].control.connection
        assert lane is not None
        for wrong in (heartbeat(2, 3), heartbeat(3, 1), heartbeat(2, 2)):
            lane.enqueue(*encode_message(wrong))
        one.peers.send([heartbeat(2, 1, 9)])
        await eventually(lambda: two.received)
        assert two.received == [heartbeat(2, 1, 9)]


# Calls


async def test_a_call_is_answered_with_its_own_body_or_error() -> None:
    async with network(2) as (one, two):

        async def refuse(member: int, body: bytes) -> bytes:
            raise PeerCallError(f"not for {member}: {body.decode()}")

        async def break_down(_member: int, _body: bytes) -> bytes:
            raise ZeroDivisionError

        two.peers.register_rpc_handler(PeerMethod.MEMBERS, echo)
        two.peers.register_rpc_handler(PeerMethod.PROMOTE, refuse)
        two.peers.register_rpc_handler(PeerMethod.VERSION, break_down)
        bodies = [b"%d" % n for n in range(100)]
        calls = [one.peers.call(2, PeerMethod.MEMBERS, body, DEADLINE) for body in bodies]
        assert await asyncio.gather(*calls) == bodies
        with pytest.raises(PeerCallError, match=r"^not for 1: x$"):
            await one.peers.call(2, PeerMethod.PROMOTE, b"x", DEADLINE)
        with pytest.raises(PeerCallError, match=r"^internal error$"):
            await one.peers.call(2, PeerMethod.VERSION, b"x", DEADLINE)
        with pytest.raises(PeerCallError, match=r"^unknown method 2$"):
            await one.peers.call(2, PeerMethod.KEEP_ALIVE, b"x", DEADLINE)
        assert len(two.logged("call of remote peer failed")) == 1


async def test_a_call_ends_in_time_whatever_the_other_side_does() -> None:
    async with network(2, limits=replace(QUICK, max_calls=1)) as (one, two):
        two.peers.register_rpc_handler(PeerMethod.MEMBERS, hangs := Hanging())
        with pytest.raises((TimeoutError, PeerCallError)):
            await one.peers.call(2, PeerMethod.MEMBERS, b"", 0.05)
        async with asyncio.timeout(DEADLINE):
            await hangs.ended.wait()
        first = asyncio.create_task(one.peers.call(2, PeerMethod.MEMBERS, b"", DEADLINE))
        await asyncio.sleep(0)
        with pytest.raises(TimeoutError):  # it waits for the first one
            await one.peers.call(2, PeerMethod.MEMBERS, b"", 0.05)
        first.cancel()
        with pytest.raises(PeerUnreachableError):
            await one.peers.call(9, PeerMethod.MEMBERS, b"", DEADLINE)


@pytest.mark.parametrize("stops", [1, 2])
async def test_a_call_ends_when_either_of_its_members_does(stops: int) -> None:
    async with network(2) as nodes:
        one, two = nodes
        two.peers.register_rpc_handler(PeerMethod.MEMBERS, hangs := Hanging())
        call = asyncio.create_task(one.peers.call(2, PeerMethod.MEMBERS, b"", 2 * DEADLINE))
        async with asyncio.timeout(DEADLINE):
            await hangs.begun.wait()
            await nodes[stops - 1].peers.stop()
            with pytest.raises(PeerUnreachableError):
                await call
            await hangs.ended.wait()


async def test_calls_and_answers_have_a_largest_size() -> None:
    limits = replace(QUICK, max_control_frame_bytes=10_000)
    async with network(2, limits=limits) as (one, two):

        async def grow(_member: int, body: bytes) -> bytes:
            return body * 2

        two.peers.register_rpc_handler(PeerMethod.MEMBERS, grow)
        assert len(await one.peers.call(2, PeerMethod.MEMBERS, bytes(4000), DEADLINE)) == 8000
        with pytest.raises(PeerCallError, match="the response is too large"):
            await one.peers.call(2, PeerMethod.MEMBERS, bytes(6000), DEADLINE)
        with pytest.raises(PeerCallError, match="the call is too large"):
            await one.peers.call(2, PeerMethod.MEMBERS, bytes(12_000), DEADLINE)


async def test_more_calls_than_may_be_under_way_wait_for_the_others() -> None:
    async with network(2, limits=replace(QUICK, max_calls=3)) as (one, two):
        two.peers.register_rpc_handler(PeerMethod.MEMBERS, slow := Slow())
        bodies = [bytes([number]) for number in range(50)]
        calls = [one.peers.call(2, PeerMethod.MEMBERS, body, DEADLINE) for body in bodies]
        assert await asyncio.gather(*calls) == bodies
        assert slow.most == 3


async def test_one_who_is_no_member_may_ask_what_is_public() -> None:
    node = Node(1)
    node.peers.register_rpc_handler(PeerMethod.MEMBERS, echo, public=True)
    node.peers.register_rpc_handler(PeerMethod.PROMOTE, echo)
    server, silent = await serve_bytes(b"")
    async with members(node):
        urls = [NOWHERE, node.url]
        assert await call_as_non_member(urls, PeerMethod.MEMBERS, b"who?", DEADLINE) == b"who?"
        with pytest.raises(PeerCallError, match="unknown method 4"):
            await call_as_non_member(urls, PeerMethod.PROMOTE, b"me", DEADLINE)
        for nobody in ([NOWHERE], ["http://127.0.0.1:1:1", "what?"]):
            with pytest.raises(PeerUnreachableError):
                await call_as_non_member(nobody, PeerMethod.MEMBERS, b"", DEADLINE)
        with pytest.raises(TimeoutError):
            await call_as_non_member([silent], PeerMethod.MEMBERS, b"", 0.1)
    server.close()


# Streams


async def test_a_stream_carries_bytes_both_ways_from_the_first_one() -> None:
    async with network(2) as (one, two):

        async def greet(
            member: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
        ) -> None:
            writer.write(b"hello %d\n" % member)
            writer.write(await reader.readexactly(1 << 20))
            await writer.drain()

        two.peers.register_stream_handler(ConnectionType.SNAPSHOT, greet)
        reader, writer = await one.peers.open_stream(2, ConnectionType.SNAPSHOT)
        data = bytes(range(256)) * 4096
        writer.write(data)
        async with asyncio.timeout(DEADLINE):
            assert await reader.readline() == b"hello 1\n"
            assert await reader.read() == data
        writer.close()
        with pytest.raises(PeerUnreachableError, match="purpose"):
            await two.peers.open_stream(1, ConnectionType.SNAPSHOT)


async def test_a_stream_ends_when_its_member_leaves_and_streams_are_few() -> None:
    async with network(2, limits=replace(QUICK, max_streams=2)) as (one, two):
        two.peers.register_stream_handler(ConnectionType.SNAPSHOT, holds := Holding())
        streams = [await one.peers.open_stream(2, ConnectionType.SNAPSHOT) for _ in range(2)]
        with pytest.raises(PeerUnreachableError, match="too many connections"):
            await one.peers.open_stream(2, ConnectionType.SNAPSHOT)
        streams[0][1].close()
        await eventually(lambda: holds.ended == [1])
        streams[0] = await one.peers.open_stream(2, ConnectionType.SNAPSHOT)
        two.peers.update_members({}, ())
        async with asyncio.timeout(DEADLINE):
            for reader, writer in streams:
                assert await reader.read() == b""
                writer.close()
        assert holds.ended == [1, 1, 1]
        await eventually(lambda: one.peers._acceptor.connected_since(2) is None)


async def test_streams_of_visitors_are_few_together() -> None:
    one = Node(1, limits=replace(QUICK, max_streams=2))
    others = [Node(member) for member in range(2, 6)]
    one.peers.register_stream_handler(ConnectionType.SNAPSHOT, Holding())
    async with members(one, *others):
        one.peers.update_members({5: [others[3].url]}, ())
        for other in others:
            other.peers.set_advertised_urls([other.url])
            other.peers.update_members({1: [one.url]}, ())
        opened = [await other.peers.open_stream(1, ConnectionType.SNAPSHOT) for other in others[:2]]
        one.peers.update_members({5: [others[3].url], 6: [NOWHERE]}, ())  # closes no stream
        with pytest.raises(PeerUnreachableError, match="too many connections"):
            await others[2].peers.open_stream(1, ConnectionType.SNAPSHOT)
        opened.append(await others[3].peers.open_stream(1, ConnectionType.SNAPSHOT))
        for _, writer in opened:
            writer.close()


async def test_a_stream_handler_that_fails_is_logged_and_ends_its_stream() -> None:
    async with network(2) as (one, two):
        kept = []

        async def fail(
            _member: int, _reader: asyncio.StreamReader, writer: asyncio.StreamWriter
        ) -> None:
            kept.append(writer)
            raise ZeroDivisionError

        two.peers.register_stream_handler(ConnectionType.SNAPSHOT, fail)
        reader, writer = await one.peers.open_stream(2, ConnectionType.SNAPSHOT)
        async with asyncio.timeout(DEADLINE):
            assert await reader.read() == b""
        writer.close()
        assert two.logged("connection of remote peer failed")


async def test_stop_ends_the_streams_and_calls_that_others_made() -> None:
    async with network(2) as (one, two):
        two.peers.register_stream_handler(ConnectionType.SNAPSHOT, holds := Holding())
        _, writer = await one.peers.open_stream(2, ConnectionType.SNAPSHOT)
        await eventually(lambda: two.peers._acceptor._open_streams)
        await asyncio.sleep(0)
        await two.peers.stop()
        assert holds.ended == [1]
        assert two.peers._context.connections == set()
        writer.close()


# Handshake


@pytest.mark.parametrize(
    ("cluster", "claims", "reason"),
    [
        (CLUSTER + 1, 2, "request cluster ID mismatch"),
        (CLUSTER, 3, "member 3 is not known"),
        (CLUSTER, 4, "permanently removed"),
    ],
)
async def test_who_does_not_belong_here_is_refused_and_told_why_once(
    cluster: int, claims: int, reason: str
) -> None:
    one, other = Node(1), Node(claims, cluster)
    async with members(one, other), Relay(one.port) as relay:
        one.peers.update_members({2: [NOWHERE]}, [4])
        other.peers.update_members({1: [relay.url]}, ())
        await eventually(lambda: relay.accepted > 12)
        other.peers.send([heartbeat(1, claims)])
        assert one.received == []
        assert one.peers.active_since(claims) is None
        assert len(one.logged(reason)) == 1
        assert len(other.logged(reason)) == 1
        assert bool(other.removed) == (claims == 4)
        assert one.removed == 0


async def serve_bytes(answer: bytes) -> tuple[asyncio.Server, str]:
    """Starts a server that sends `response` to every connection. Returns it and its URL."""

    async def say(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(answer)
        with contextlib.suppress(OSError):
            await reader.read()
        writer.close()

    server = await asyncio.start_server(say, "127.0.0.1", 0)
    return server, f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"


@pytest.mark.parametrize(
    ("response", "reason"),
    [
        (encode_hello_response(HelloResponse(CLUSTER + 1, 2)), "request cluster ID mismatch"),
        (encode_hello_response(HelloResponse(CLUSTER, 3)), "this is member 3, not 2"),
        (
            encode_hello_response(HelloResponse(CLUSTER, 2, protocol=2)),
            "peer protocol 2 instead of 1",
        ),
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "received an HTTP response"),
        (encode_peer_frame(FrameKind.PONG), "not a rusd peer handshake"),
    ],
)
async def test_who_answers_and_is_not_the_member_that_was_dialed_gets_nothing(
    response: bytes, reason: str
) -> None:
    server, url = await serve_bytes(response)
    one = Node(1)
    async with members(one):
        one.peers.update_members({2: [url]}, ())
        await eventually(lambda: one.logged(reason))
        assert one.peers._peers[2].control.connection is None
        one.peers.send([heartbeat(2, 1)])
        await eventually(lambda: one.unreachable == [2])
    server.close()


async def test_a_member_of_another_protocol_version_is_refused() -> None:
    async with expecting(2) as one:
        said = await say(
            one, encode_hello(Hello(ConnectionType.CONTROL, CLUSTER, 2, 1, protocol=2))
        )
        assert b"peer protocol 2 instead of 1" in said


async def test_members_that_do_not_know_the_clusters_level_hear_which_release_they_need() -> None:
    """Covers the hello, its response, and a joining member's call. Version 0.1.0 sends no level."""
    needed = f"need {release_for_level(MAX_FEATURE_LEVEL)}, and not rusd 0.1.0"
    server, url = await serve_bytes(
        encode_hello_response(HelloResponse(CLUSTER, 2, "0.1.0", level=0))
    )
    async with expecting(2) as one:
        one.peers.set_cluster_level(MAX_FEATURE_LEVEL)
        for hello in (
            Hello(ConnectionType.CONTROL, CLUSTER, 2, 1, "0.1.0", level=0),
            Hello(ConnectionType.ASK, version="0.1.0", level=0),
        ):
            assert needed.encode() in await say(one, encode_hello(hello))
        one.peers.update_members({2: [url]}, ())
        await eventually(lambda: one.logged(needed))
        assert one.peers.supported_level(2) is None
        one.peers.set_cluster_level(MAX_FEATURE_LEVEL + 1)
        with pytest.raises(HandshakeRejectedError, match="need a later rusd"):
            await call_as_non_member([one.url], PeerMethod.MEMBERS, b"", DEADLINE)
    server.close()


async def test_a_refusal_is_logged_again_when_there_was_success_between() -> None:
    one, two = Node(1), Node(2)
    async with members(one, two):
        one.peers.update_members({}, {2})
        two.peers.update_members({1: [one.url]}, ())
        for times in (1, 2):
            await eventually(lambda: len(one.logged("removed from")) == times)  # noqa: B023
            one.peers.update_members({2: [two.url]}, ())
            await eventually(lambda: one.active(two))
            one.peers.update_members({}, {2})
        await eventually(lambda: len(one.logged("removed from")) == 3)


async def test_a_new_connection_of_a_member_takes_the_place_of_the_old_one() -> None:
    async with expecting(2) as one:
        greeting = encode_hello(Hello(ConnectionType.CONTROL, CLUSTER, 2, 1))
        opened = []
        for _ in range(2):
            opened.append(await asyncio.open_connection("127.0.0.1", one.port))
            opened[-1][1].write(greeting)
            await opened[-1][0].readexactly(10)
        async with asyncio.timeout(DEADLINE):
            with contextlib.suppress(ConnectionResetError):
                await opened[0][0].read()
        since = one.peers._acceptor.connected_since(2)
        assert since is not None
        opened[1][1].write(b"".join(encode_message(heartbeat(1, 2))))
        await eventually(lambda: one.received)
        assert one.peers._acceptor.connected_since(2) == since
        for _, writer in opened:
            writer.close()


async def test_a_member_that_is_removed_is_told_and_can_send_nothing_more() -> None:
    async with network(3) as (one, two, three):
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
        assert one.active(two)


async def test_a_member_that_missed_how_all_others_were_replaced_is_reached_and_can_answer() -> (
    None
):
    behind, new = Node(1), Node(9)
    async with members(behind, new):
        behind.peers.update_members({2: [NOWHERE]}, ())
        new.peers.set_advertised_urls([new.url])
        new.peers.update_members({1: [behind.url]}, ())
        await eventually(lambda: behind.active(new))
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


async def test_visitors_are_few_and_forgotten_when_they_leave() -> None:
    limits = replace(QUICK, max_unknown_members=2)
    one = Node(1, limits=limits)
    visitors = [Node(member) for member in (7, 8, 9)]
    async with members(one, *visitors):
        for visitor in visitors:
            visitor.peers.set_advertised_urls([visitor.url])
            visitor.peers.update_members({1: [one.url]}, ())
        await eventually(lambda: one.logged("is not known"))
        await eventually(lambda: sum(one.active(v) for v in visitors) == 2)
        gone = next(v for v in visitors if one.active(v))
        lane = one.peers._peers[gone.member].bulk
        assert lane.connection is not None
        lane.connection.abort("test")
        await eventually(lambda: lane.connection is None)
        await eventually(lambda: one.active(gone))
        assert one.unreachable == []
        await gone.stop()
        visitors.remove(gone)
        await eventually(lambda: gone.member not in one.peers._peers)
        await eventually(lambda: one.active(*visitors))


# Reconnection


async def test_attempts_to_connect_back_off() -> None:
    one = Node(1, limits=replace(QUICK, max_backoff=0.2))
    async with members(one), Relay(1) as relay:
        one.peers.update_members({2: [relay.url]}, ())
        # Two links, whose backoff grows to 200 ms, with jitter down to half of it. Without backoff
        # there would be thousands of attempts.
        await asyncio.sleep(1.0)
        assert 2 <= relay.accepted <= 2 * (7 + 10)
        assert len(one.logged("remote peer cannot be reached")) == 1
        assert one.ended == [], "the member was never connected"


async def test_each_reason_why_a_member_cannot_be_reached_is_logged_once() -> None:
    """The first error is usually "connection refused". It must not hide later, more useful ones."""
    one = Node(1, limits=QUICK)
    (port,) = free_ports(1)
    async with members(one):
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


async def test_a_member_that_connects_is_connected_to_at_once() -> None:
    one, two = Node(1, limits=PeerLimits(max_backoff=1000.0)), Node(2)
    async with members(one):
        await two.listen()
        port, url = two.port, two.url
        await two.stop()
        one.peers.update_members({2: [url]}, ())
        await eventually(lambda: one.logged("remote peer cannot be reached"))
        again = Node(2)
        await again.listen(port)
        again.peers.update_members({1: [one.url]}, ())
        await eventually(lambda: one.active(again))
        await again.stop()


async def test_a_member_that_has_moved_is_dialed_where_it_comes_from() -> None:
    """DNS has its old address for a while, as in Kubernetes when a pod restarts."""
    one, two = Node(1), Node(2)
    async with members(one, two):
        moved = two.url.replace("127.0.0.1", ELSEWHERE)
        two.peers.set_advertised_urls([moved])
        one.peers.update_members({2: [moved]}, ())
        await eventually(lambda: one.logged("remote peer cannot be reached"))
        two.peers.update_members({1: [one.url]}, ())
        await eventually(lambda: one.active(two))
        await two.peers.stop()
        await eventually(lambda: one.peers._peers[2].dial_targets == [(moved, "")])


async def test_a_member_can_be_told_from_which_address_to_dial() -> None:
    one, two = Node(1), Node(2, source=ELSEWHERE)
    async with members(one, two):
        connect([one, two])
        await eventually(lambda: one.active(two))
        assert one.peers._peers[2]._inbound_address == ELSEWHERE
        assert two.peers._peers[1]._inbound_address == "127.0.0.1"


async def test_back_off_begins_anew_after_a_connection_that_lasted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    limits = replace(QUICK, max_backoff=0.4)
    async with network(2, limits) as (one, two), Relay(two.port) as relay:
        server, nobody = await serve_bytes(b"")
        server.close()
        await server.wait_closed()
        one.peers.update_members({}, ())
        one.peers.update_members({2: [nobody]}, ())
        lane, timeout = one.peers._peers[2].control, asyncio.timeout
        waits: list[float] = []

        def recorded(delay: float) -> asyncio.Timeout:
            # The timeouts for dialing are longer than any back-off.
            if asyncio.current_task() is lane.task and delay <= limits.max_backoff:
                waits.append(delay)
            return timeout(delay)

        monkeypatch.setattr(asyncio, "timeout", recorded)
        await eventually(lambda: max(waits, default=0) > limits.max_backoff / 2)
        one.peers._peers[2].on_inbound_connected([relay.url], "127.0.0.1")
        await eventually(lambda: lane.connection is not None)
        await asyncio.sleep(1.5 * limits.max_backoff)  # the connection lasts
        waits.clear()
        assert lane.connection is not None
        lane.connection.abort("test")
        await eventually(lambda: bool(waits))
        assert waits[0] <= limits.max_backoff / 20


async def test_every_peer_url_of_a_member_is_tried_and_first_the_one_that_worked() -> None:
    async with network(2) as (one, two), Relay(1) as relay:
        one.peers.update_members({2: ["unix://a:1", "http://256.0.0.1:1", relay.url, two.url]}, ())
        await cut(one, two)
        before = relay.accepted
        await cut(one, two)
        assert relay.accepted == before


async def test_a_member_with_new_peer_urls_stays_connected_until_it_has_moved() -> None:
    async with network(2) as (one, two), Relay(two.port) as moved:
        since = one.peers.active_since(2)
        one.peers.update_members({2: [NOWHERE]}, ())
        one.peers.send([heartbeat(2, 1)])
        await eventually(lambda: two.received)
        assert one.peers.active_since(2) == since
        await cut(one, two)
        one.peers.update_members({2: [moved.url]}, ())
        await cut(one, two)
        assert moved.accepted == 2


async def test_a_link_that_goes_silent_is_noticed_and_used_again_when_it_heals() -> None:
    async with relayed() as (one, two, relay):
        since = one.peers.active_since(2)
        relay.silence()
        with pytest.raises(TimeoutError):
            await one.peers.call(2, PeerMethod.MEMBERS, b"", 0.05)
        await eventually(lambda: one.peers.active_since(2) is None)
        await eventually(lambda: two.peers.active_since(1) is None)
        await eventually(lambda: bool(one.logged("nothing was received for 0.5s")))
        relay.heal()
        await eventually(lambda: one.active(two))
        active = one.peers.active_since(2)
        assert since is not None
        assert active is not None
        assert active > since


async def test_a_member_that_reads_nothing_is_given_up() -> None:
    # The read timeout is long, so only the write timeout can close the connection.
    limits = replace(QUICK, read_timeout=2 * DEADLINE, max_control_frame_bytes=64 << 20)
    async with expecting(2, limits=limits) as one:
        _, writer = await asyncio.open_connection("127.0.0.1", one.port, limit=1)
        writer.write(encode_hello(Hello(ConnectionType.CONTROL, CLUSTER, 2, 1)))
        await eventually(lambda: one.peers._acceptor.connected_since(2))
        (connection,) = one.peers._context.connections
        connection.enqueue(bytes(32 << 20))
        connection.flush()
        await eventually(lambda: one.peers._acceptor.connected_since(2) is None)
        assert connection.closed.is_set()
        writer.close()


async def test_a_member_that_was_suspended_does_not_take_it_for_silence_of_the_others() -> None:
    async with network(2) as (one, two):
        since = one.peers.active_since(2), two.peers.active_since(1)
        # Blocks the loop of both, as SIGSTOP does.
        time.sleep(3 * QUICK.read_timeout)
        await asyncio.sleep(QUICK.read_timeout)
        assert (one.peers.active_since(2), two.peers.active_since(1)) == since


# Load


async def test_heartbeats_pass_while_a_large_append_fills_a_slow_link() -> None:
    async with relayed(PeerLimits(), rate=8 << 20) as (one, two, _), asyncio.timeout(DEADLINE):
        one.peers.send([append(2, 1, 0, size=16 << 20)])
        count = 0
        while not any(m.kind == MessageKind.APPEND for m in two.received):
            one.peers.send([heartbeat(2, 1, count)])
            await eventually(lambda: heartbeat(2, 1, count) in two.received[-3:])  # noqa: B023
            count += 1
        assert count > 2, "the first one does not wait for the append"
        assert one.unreachable == []


@pytest.mark.parametrize("kind", [MessageKind.APPEND, MessageKind.HEARTBEAT])
async def test_what_a_member_does_not_take_is_bounded_and_dropped(kind: MessageKind) -> None:
    bound = 4 << 20
    limits = PeerLimits(max_queued_bulk_bytes=bound, max_queued_control_bytes=bound)
    async with relayed(limits) as (one, two, relay):
        relay.silence()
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
        relay.heal()
        await eventually(lambda: len(two.received) > 20)
        one.peers.send([message])
        await eventually(lambda: message in two.received)
        # The messages arrive in order, except for those dropped when the queue was full.
        indexes = [m.index for m in two.received]
        assert indexes == sorted(indexes)
        assert len(indexes) < 250


async def test_a_message_over_the_limit_is_dropped_and_said_so_once() -> None:
    async with network(2, limits=replace(QUICK, max_frame_bytes=100_000)) as (one, two):
        for _ in range(3):
            one.peers.send([append(2, 1, 0, size=200_000)])
        one.peers.send([append(2, 1, 1, size=99_000)])
        await eventually(lambda: two.received)
        assert two.received == [append(2, 1, 1, size=99_000)]
        assert len(one.logged("exceeds the maximum frame size")) == 1
        assert one.active(two)


async def test_stop_at_any_moment_of_connecting_leaves_nothing_open() -> None:
    for moment in range(25):
        one, two = Node(1), Node(2)
        async with members(one, two):
            for node, other in ((one, two), (two, one)):
                node.peers.set_advertised_urls([node.url])
                node.peers.update_members({other.member: [other.url]}, ())
            for _ in range(moment):
                await asyncio.sleep(0)
            async with asyncio.timeout(DEADLINE):
                await asyncio.gather(one.peers.stop(), two.peers.stop())
            assert one.peers._context.connections == two.peers._context.connections == set()


# Reverse connections


async def test_a_member_that_cannot_be_dialed_gets_all_that_others_get() -> None:
    """Messages, RPCs and streams use reverse connections until the member's URL is corrected."""
    one, two = Node(1), Node(2)
    async with members(one, two):
        two.peers.register_rpc_handler(PeerMethod.MEMBERS, echo)
        two.peers.register_stream_handler(ConnectionType.SNAPSHOT, holds := Holding())
        two.peers.update_members({1: [one.url]}, ())
        one.peers.update_members({2: [NOWHERE]}, ())
        await eventually(lambda: one.active(two))
        sent = [append(2, 1, n, size=n * 10) for n in range(300)]
        one.peers.send([*sent, heartbeat(2, 1)])
        await eventually(lambda: len(two.received) == 301)
        assert [m for m in two.received if m.kind == MessageKind.APPEND] == sent
        assert await one.peers.call(2, PeerMethod.MEMBERS, b"x", DEADLINE) == b"x"
        _, writer = await one.peers.open_stream(2, ConnectionType.SNAPSHOT)
        writer.close()
        await eventually(lambda: holds.ended == [1])

        (line,) = one.logged("cannot be dialed at its URLs")
        assert line["peer-urls"] == [NOWHERE]
        await eventually(lambda: two.peers.is_undialable)
        (line,) = two.logged("other members cannot dial this one")
        assert line["listens-at"] == [f"127.0.0.1:{two.port}"]
        assert one.logged("other members cannot dial this one") == []
        reasons = [line["error"] for line in one.logged("remote peer cannot be reached")]
        assert len(set(reasons)) == len(reasons)

        one.peers.update_members({2: [two.url]}, ())
        to_two = one.peers._peers[2]
        await eventually(lambda: not to_two.control.is_reverse and not to_two.bulk.is_reverse)
        await eventually(lambda: not two.peers.is_undialable and one.active(two))
        one.peers.send([heartbeat(2, 1, 7), append(2, 1, 300)])
        await eventually(lambda: len(two.received) == 303)


async def test_a_member_that_cannot_be_dialed_is_reached_again_after_a_loss() -> None:
    one, two = Node(1), Node(2)
    async with members(one, two):
        one.peers.update_members({2: [NOWHERE]}, ())
        two.peers.update_members({1: [one.url]}, ())
        await eventually(lambda: one.active(two))
        await cut(one, two)
        await cut(two, one)
        one.peers.send([heartbeat(2, 1)])
        await eventually(lambda: two.received)


async def test_a_process_that_poses_as_a_member_cannot_take_its_messages() -> None:
    """While a member can be dialed, no reverse connection is requested from it or accepted."""
    async with network(2) as (one, two):
        said = await say(one, encode_hello(Hello(ConnectionType.LENT, CLUSTER, 2, 1)))
        assert b"has not requested a reverse connection" in said
        assert not one.peers._peers[2].control.is_reverse
        assert one.active(two)


async def test_a_member_of_a_release_that_lends_nothing_is_not_asked() -> None:
    """Version 0.1.0 does not know the LEND frame, and would close the connection."""
    async with expecting(2) as one, Relay(1) as relay:
        one.peers.update_members({2: [relay.url]}, ())
        reader, writer = await asyncio.open_connection("127.0.0.1", one.port)
        writer.write(encode_hello(Hello(ConnectionType.CONTROL, CLUSTER, 2, 1, "0.1.0", level=0)))
        await eventually(lambda: relay.accepted > 8)
        writer.write(PING_FRAME)
        async with asyncio.timeout(DEADLINE):
            assert REVERSE_REQUEST_FRAME not in await reader.readuntil(PONG_FRAME)
        writer.close()
