"""Flow control in both directions (RFC 9113 section 6.9), and the memory of the data that waits."""

import gzip

import pytest

from rusd.wire.http2.frames import Setting, encode_settings, encode_window_update
from rusd.wire.limits import MIB, STREAM_OVERHEAD_BYTES
from rusd.wire.memory_budget import Reservation
from tests.support.node.virtual_time import in_virtual_time, now
from tests.support.wire.harness import prefixed
from tests.support.wire.http2.in_memory import MAX_WINDOW_UPDATE
from tests.support.wire.http2.scripted_client import (
    ScriptedClient,
    call,
    cancel,
    data,
    headers,
    response,
)

pytestmark = pytest.mark.usefixtures("virtual_clock")

LARGE = prefixed(bytes(99_995))


@pytest.mark.parametrize(
    ("max_frame", "size", "sizes"),
    [(16_384, 16_385, [16_384, 1]), (2**24 - 1, 65_537, [65_536, 1])],
)
@in_virtual_time
async def test_response_is_split_at_the_frame_size(
    max_frame: int, size: int, sizes: list[int]
) -> None:
    client = ScriptedClient(window=MIB)
    await client.send(MAX_WINDOW_UPDATE, encode_settings({Setting.MAX_FRAME_SIZE: max_frame}))
    assert await client.send(call(1, "Large", b"%d" % (size - 5))) == response(1, *sizes)


@in_virtual_time
async def test_responses_use_both_windows_to_the_last_byte() -> None:
    client = ScriptedClient(window=16_384)
    message = bytes(16_379)
    for stream_id, method in ((1, "Echo"), (3, "Bidi"), (5, "Echo")):
        assert await client.send(call(stream_id, method, message)) == response(stream_id, 16_384)
    assert await client.send(call(7, "Echo", message)) == ["HEADERS 7 200", "DATA 7 16383"]
    assert await client.send(encode_window_update(0, 1)) == ["DATA 7 1", "HEADERS 7 OK end"]
    await client.send(MAX_WINDOW_UPDATE, headers(9, "Bidi"), data(9, prefixed(message[1:])))
    assert await client.send(data(9, prefixed(b""), end=True)) == ["DATA 9 1"]
    assert await client.send(encode_window_update(9, 3)) == ["DATA 9 3"]
    larger = encode_settings({Setting.INITIAL_WINDOW_SIZE: 16_385})
    assert await client.send(larger) == ["SETTINGS ack", "DATA 9 1", "HEADERS 9 OK end"]
    assert client.connection.transferred_bytes == 2 * (5 * 16_384 + 4)


@in_virtual_time
async def test_partly_sent_response_counts_in_full_until_it_is_sent_or_reset() -> None:
    client = ScriptedClient(window=20_000)
    await client.send(MAX_WINDOW_UPDATE, call(1, "Large", b"50000"), call(3, "Large", b"50000"))
    assert client.memory.used_bytes >= 100_000
    assert client.connection.buffered_bytes == 2 * (50_000 + STREAM_OVERHEAD_BYTES)
    await client.send(encode_window_update(1, 1000), encode_window_update(3, MIB))
    assert client.connection.buffered_bytes == 50_000 + STREAM_OVERHEAD_BYTES
    await client.send(cancel(1))
    assert client.connection.buffered_bytes == 100  # its ID


@in_virtual_time
async def test_large_response_is_sent_over_several_iterations() -> None:
    client = ScriptedClient(max_send_bytes_per_iteration=10_000)
    sent = await client.send(call(1, "Large", b"39995"), call(3, "Large", b"0"))
    assert sent == [
        "HEADERS 1 200",
        "DATA 1 16384",
        *response(3, 5),
        *response(1, 16_384, 7232)[1:],
    ]


@in_virtual_time
async def test_stream_is_congested_between_its_water_marks() -> None:
    client = ScriptedClient(window=0, stream_high_water=1000, stream_low_water=500)
    await client.send(headers(1, "Silent"))
    (stream,) = client.service.streams
    stream.send(bytes(995))
    await client.read()
    assert (stream.congested, client.events()) == (False, ["open"])
    await client.send(encode_window_update(1, 4))
    stream.send(b"")
    assert stream.congested
    for increment, events in ((500, []), (1, ["writable"]), (500, [])):
        await client.send(encode_window_update(1, increment))
        assert client.events() == events
    client.transport.unread = 50_000
    client.connection.pause_writing()
    assert min(client.connection.buffered_bytes, client.memory.used_bytes) > 50_000
    await client.send(encode_window_update(1, 1001))
    stream.send(bytes(996))
    assert (stream.congested, await client.read()) == (True, [])
    client.transport.unread = 0
    client.connection.resume_writing()
    assert (await client.read(), client.events()) == (["DATA 1 1001"], ["writable"])


@pytest.mark.parametrize("cause", ["memory is tight", "a request waits"])
@in_virtual_time
async def test_stream_drains_completely_while_its_queue_is_in_the_way(cause: str) -> None:
    client = ScriptedClient(window=0, max_stream_backlog_bytes=100)
    await client.send(headers(1, "Silent"))
    (stream,) = client.service.streams
    stream.send(bytes(995))
    assert (stream.congested, client.events()) == (False, ["open"])
    if cause == "memory is tight":
        Reservation(client.memory, ("", "hog")).resize(client.memory.capacity_bytes * 3 // 4)
    else:
        await client.send(data(1, prefixed(b"x")))
    assert stream.congested
    await client.send(encode_window_update(1, 800))
    assert (stream.congested, client.events()) == (True, [])
    await client.send(encode_window_update(1, 200))
    assert (stream.congested, client.events()[-1]) == (False, "writable")


@in_virtual_time
async def test_large_response_to_a_slow_reader_does_not_pause_another_stream() -> None:
    client = ScriptedClient(window=8 * MIB)
    client.transport.unread = MIB + 1
    client.connection.pause_writing()
    await client.send(MAX_WINDOW_UPDATE, headers(1, "Silent"), call(3, "Large", b"5000000"))
    (stream,) = client.service.streams
    assert (stream.congested, client.events()) == (False, ["open"])
    stream.send(bytes(MIB))
    assert stream.congested
    events: list[object] = []
    while not events:  # each stream gets half of each write
        client.connection.resume_writing()
        client.connection.pause_writing()
        assert "HEADERS 3 OK end" not in await client.read()
        events += client.events()
    assert events == ["writable"]


@in_virtual_time
async def test_backlog_of_other_calls_pauses_a_stream_only_while_memory_is_tight() -> None:
    client = ScriptedClient(window=0, stream_high_water=1000)
    hog = Reservation(client.memory, ("", "hog"))
    hog.resize(client.memory.capacity_bytes * 3 // 4)
    await client.send(headers(1, "Silent"), call(3, "Large", b"995"), call(5, "Large", b"9000"))
    await client.send(call(7, "Fail"))
    (stream,) = client.service.streams
    assert not stream.congested, "the largest response does not count"
    await client.send(call(9, "Large", b"0"))
    assert stream.congested
    for events in (["open"], ["writable"]):
        client.connection.check_timeouts(now())
        assert client.events() == events
        hog.release()


@in_virtual_time
async def test_held_calls_count_as_memory_and_all_proceed_once_the_client_reads() -> None:
    client = ScriptedClient(window=0, max_queued_response_bytes=1000, receive_window=65_535)
    await client.send(call(1, "Large", b"2000"), call(3, "Large", b"2000"))
    before = client.connection.buffered_bytes
    assert await client.send(call(5, "Hold", bytes(40_000))) == []
    assert client.connection.buffered_bytes == before + 40_000 + STREAM_OVERHEAD_BYTES
    assert await client.send(cancel(5)) == ["WINDOW_UPDATE 0 40023"]
    await client.send(*(call(each, "Hold") for each in range(7, 87, 2)))
    for increment, count in ((1004, 0), (1, 40)):
        await client.send(encode_window_update(3, increment))
        assert len(client.service.held) == count


@in_virtual_time
async def test_receive_windows_are_renewed_when_half_is_used() -> None:
    client = ScriptedClient(receive_window=100_000)
    message = data(1, prefixed(bytes(9995)))
    await client.send(headers(1, "Silent"))
    for stream_id in (3, 5):
        assert await client.send(message * 3) == []
        assert await client.send(message) == ["WINDOW_UPDATE 1 40000"]
        assert await client.send(call(stream_id, "Hold", bytes(9995))) == ["WINDOW_UPDATE 0 50000"]
    assert client.events().count("message 9995") == 8
    assert client.connection.bytes_received == 100_000


@in_virtual_time
async def test_large_uploads_hold_their_memory_until_they_are_handled() -> None:
    client = ScriptedClient(max_message_bytes=99_995, large_message_budget=200_000, window=0)
    memory = client.memory
    starts = [headers(each, "Hold") + data(each, LARGE[:1000]) for each in (1, 3, 5)]
    assert await client.send(*starts) == ["WINDOW_UPDATE 1 34465", "WINDOW_UPDATE 3 34465"]
    assert await client.send(data(1, LARGE[1000:]), data(5, LARGE[1000:2000])) == [
        "WINDOW_UPDATE 1 65535"
    ]
    assert client.connection.buffered_bytes == 102_995 + 3 * STREAM_OVERHEAD_BYTES
    assert (memory.used_bytes, len(memory.client_paced)) == (1_102_995, 2)
    assert await client.send(data(1, b"", end=True), data(3, LARGE[1000:], end=True)) == []
    assert (memory.reserved_request_bytes, memory.client_paced) == (200_000, set())
    assert client.connection.buffered_bytes == 2000 + 3 * STREAM_OVERHEAD_BYTES
    client.calls.reply(1, b"")
    assert await client.read() == ["WINDOW_UPDATE 5 34465", "HEADERS 1 200"]
    # A call must hold no reservation while it waits for that of its response.
    assert client.calls.may_build_large_response(3)
    assert (memory.reserved_bytes, client.calls.inbound.buffered_bytes) == (500_000, 101_995)
    await client.send(cancel(3), cancel(5))
    assert (memory.reserved_bytes, client.calls.inbound.buffered_bytes) == (0, 0)


@in_virtual_time
async def test_padded_upload_holds_only_the_memory_of_its_message() -> None:
    client = ScriptedClient()
    empty = gzip.compress(b"")
    empty_deflate_block = b"\x00\x00\x00\xff\xff"
    padded = prefixed(empty[:10] + empty_deflate_block * 20_000 + empty[10:], True)
    await client.send(headers(1, "Hold", ("grpc-encoding", "gzip")), data(1, padded[:1000]))
    assert client.memory.reserved_bytes > len(padded)
    assert "HEADERS 1 200" not in await client.send(data(1, padded[1000:], end=True))
    assert 0 < client.memory.reserved_bytes < 100


@pytest.mark.parametrize("end", [False, True])
@in_virtual_time
async def test_large_stream_message_holds_its_memory_until_it_is_delivered(end: bool) -> None:
    client = ScriptedClient(max_message_bytes=99_995, large_message_budget=0)
    hog = Reservation(client.memory, ("", "hog"))
    hog.resize(client.memory.capacity_bytes)
    assert await client.send(headers(1, "Silent"), data(1, LARGE[:65_535])) == []
    hog.release()
    assert await client.read(after_s=1) == ["WINDOW_UPDATE 1 34465"]
    await client.send(data(1, LARGE[65_535:], end=end))
    assert (client.events()[1], client.memory.reserved_bytes) == ("message 99995", 0)


@pytest.mark.parametrize("flags", [0, 4, 5])
@in_virtual_time
async def test_large_header_block_counts_as_memory_once(flags: int) -> None:
    client = ScriptedClient()
    await client.send(call(1, "Hold"), headers(3, "Silent", ("x", "y" * 10_000), flags=flags))
    assert 10_000 < client.connection.buffered_bytes < 30_000
    assert (client.memory.used_bytes > 10_000) == bool(flags)


@in_virtual_time
async def test_stream_window_opens_for_the_rest_of_a_message() -> None:
    client = ScriptedClient()
    await client.send(headers(1, "Silent"), data(1, prefixed(bytes(9995))))
    assert await client.send(data(1, prefixed(bytes(65_530))[:5])) == ["WINDOW_UPDATE 1 10000"]
    assert client.memory.reserved_bytes == 0


@pytest.mark.parametrize("is_reset", [False, True])
@in_virtual_time
async def test_stream_with_a_backlog_keeps_its_order_and_gets_no_requests(is_reset: bool) -> None:
    client = ScriptedClient(window=MIB, max_stream_backlog_bytes=10)
    client.connection.pause_writing()
    client.dispatcher.message_scheduler.exhaust_slice()
    await client.send(headers(1, "Bidi"), data(1, prefixed(b"") * 4))
    assert await client.send(cancel(1) if is_reset else data(1, prefixed(b"1"))) == []
    client.connection.resume_writing()
    assert await client.read() == ([] if is_reset else ["DATA 1 15", "DATA 1 5", "DATA 1 6"])


@in_virtual_time
async def test_large_headers_count_at_their_largest_size_until_their_calls_end() -> None:
    client = ScriptedClient()
    await client.send(*(call(each, "Hold", b"", ("x", "y" * (15_000 // each))) for each in (1, 3)))
    assert client.connection.buffered_bytes > 60_000
    for each in (1, 3):
        client.calls.reply(each, b"")
    await client.send(call(5, "Hold", b"", ("x", "y" * 15_000)), call(7, "Hold"), call(9, "Hold"))
    assert client.connection.buffered_bytes < 45_000


@in_virtual_time
async def test_stream_retains_only_its_first_request() -> None:
    client = ScriptedClient()
    await client.send(headers(1, "Silent"), data(1, prefixed(bytes(9000))))
    retained = client.connection.buffered_bytes
    await client.send(data(1, prefixed(bytes(20_000))))
    assert client.connection.buffered_bytes == retained > 9000
