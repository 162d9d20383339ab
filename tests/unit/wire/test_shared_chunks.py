"""The memory budget counts an event once, however many frozen clients have it queued."""

import random

import pytest

from rusd.wire.http2.calls import CallTable
from rusd.wire.http2.frames import DEFAULT_WINDOW_BYTES
from rusd.wire.http2.windows import SendQueue
from rusd.wire.limits import KIB, MIB
from rusd.wire.memory_budget import MemoryUnavailableError, Reservation
from rusd.wire.shared_chunks import MIN_SHARED_BYTES, SharedChunks, shared_part
from tests.support.node.virtual_time import in_virtual_time
from tests.support.wire.http2.in_memory import MAX_WINDOW_UPDATE, InMemoryConnection, run_pending

BUDGET_BYTES = 16 * MIB


async def frozen_watchers(count: int, window: int) -> list[InMemoryConnection]:
    """Returns connections to one server, each with a stream whose client reads nothing."""
    first = InMemoryConnection(window=window)
    clients = [first, *(InMemoryConnection(beside=first, window=window) for _ in range(count - 1))]
    first.dispatcher.memory.resize(BUDGET_BYTES)
    first.dispatcher.memory.connections = [each.connection for each in clients]
    for client in clients:
        await client.feed(MAX_WINDOW_UPDATE + client.headers(1, "Silent"))
        client.transport.stalled = True
        client.transport.on_full = client.connection.pause_writing
    return clients


@pytest.mark.parametrize("is_shared", [True, False])
@pytest.mark.parametrize("window", [DEFAULT_WINDOW_BYTES, 4 * MIB])
@pytest.mark.parametrize(("event_count", "event_bytes"), [(1, MIB), (200, 5 * KIB)])
@in_virtual_time
async def test_list_waits_only_if_frozen_watchers_have_their_own_events(
    event_count: int, event_bytes: int, window: int, is_shared: bool
) -> None:
    clients = await frozen_watchers(16, window)
    memory = clients[0].dispatcher.memory
    for _ in range(event_count):
        event = bytes(event_bytes)
        for stream in clients[0].service.streams:
            stream.send(event if is_shared else bytes(event_bytes))
        await run_pending()
    memory.check_slow_clients()
    assert memory.has_room(5 * MIB) == is_shared
    assert memory.used_bytes > 900 * KIB
    for client in clients:
        client.connection.abort()
    await run_pending()
    memory.check_slow_clients()
    assert (memory.used_bytes, memory.shared_chunks.size_bytes) == (0, 0)


@pytest.mark.parametrize("is_memory_needed", [False, True])
@in_virtual_time
async def test_frozen_watchers_that_share_an_event_are_closed_only_for_waiting_work(
    is_memory_needed: bool,
) -> None:
    clients = await frozen_watchers(8, window=0)
    memory = clients[0].dispatcher.memory
    event = bytes(4 * MIB)
    for stream in clients[0].service.streams:
        stream.send(event)
    await run_pending()
    memory.check_slow_clients()
    large_list = Reservation(memory, ("", "list"))
    if is_memory_needed:
        with pytest.raises(MemoryUnavailableError):
            large_list.take(12 * MIB)
        large_list.wait(lambda: None)
    for _ in range(20):
        memory.check_slow_clients()
        await run_pending()
    assert [each.transport.closed for each in clients] == [is_memory_needed] * len(clients)


@in_virtual_time
async def test_nothing_follows_a_message_that_closing_has_truncated() -> None:
    client = InMemoryConnection(window=DEFAULT_WINDOW_BYTES)
    ids = range(1, 4 * CallTable.MAX_CLOSED_PER_STEP, 2)
    await client.feed(MAX_WINDOW_UPDATE + b"".join(client.headers(each, "Silent") for each in ids))
    stream = client.service.streams[-1]
    stream.send(bytes(MIB))
    await run_pending()
    client.connection.close()
    assert not stream.closed, "the streams are closed in batches"
    stream.send(b"next")
    stream.finish()
    outbound = client.connection.calls.outbound
    assert (outbound.queued_bytes, client.connection.shared_bytes) == (0, 0)


@pytest.mark.parametrize("seed", range(5))
def test_shared_total_equals_the_distinct_chunks_in_all_queues(seed: int) -> None:
    rng = random.Random(seed)
    shared = SharedChunks()
    queues = [(SendQueue(shared), bytearray()) for _ in range(4)]
    sizes = (0, 10, MIN_SHARED_BYTES - 1, MIN_SHARED_BYTES, 5000, 5000)
    chunks = [rng.randbytes(size) for size in sizes]
    for _ in range(1000):
        queue, expected = rng.choice(queues)
        action = rng.choices(("push", "pop", "clear"), (10, 10, 1))[0]
        if action == "push":
            parts = rng.choices(chunks, k=3)
            queue.push(parts, sum(map(len, parts)))
            expected += b"".join(parts)
        elif action == "pop":
            size = rng.randint(0, queue.size)
            assert b"".join(queue.pop(size)) == expected[:size]
            del expected[:size]
        else:
            queue.clear()
            expected.clear()
        large = [[c for c in each._chunks if len(c) >= MIN_SHARED_BYTES] for each, _ in queues]
        assert [each.shared_bytes for each, _ in queues] == [
            sum(map(shared_part, c)) for c in large
        ]
        distinct = {id(chunk): chunk for queued in large for chunk in queued}
        assert shared.size_bytes == sum(map(shared_part, distinct.values()))
