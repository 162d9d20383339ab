"""The caches of past events, the chunks of a batch, and the fragments of a response."""

from collections.abc import Iterator
from contextlib import closing
from itertools import pairwise, product
from pathlib import Path
from random import Random

import pytest

from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.limits import KeyspaceLimits
from rusd.mvcc.watch.watch_events import (
    CHANGE_OVERHEAD_BYTES,
    EventBatch,
    EventChunk,
    EventHistory,
    EventsTooLargeError,
    WatchFilter,
    load_transactions,
    split_into_fragments,
)
from rusd.pb.kv_pb2 import Event
from rusd.pb.rpc_pb2 import WatchResponse
from rusd.runtime.steps import run_to_completion
from tests.support.mvcc.keyspace_harness import KeyspaceHarness
from tests.support.mvcc.numbered_keys import put_numbered
from tests.support.mvcc.slow_disk import SlowDisk, TickingClock

_MIB = 1 << 20
_LIMITS = KeyspaceLimits(
    max_chunk_bytes=200,
    max_prev_kv_bytes=600,
    max_recent_events_bytes=3 * _MIB,
    history_batch_revisions=3,
    loaded_batch_revisions=3,
)
_WITH_PREV_KV = WatchFilter(b"", None, prev_kv=True)


@pytest.fixture
def keyspace(tmp_path: Path) -> Iterator[Keyspace]:
    with closing(KeyspaceHarness(tmp_path, limits=_LIMITS)) as harness:
        yield harness.keyspace


def bounds(batch: EventBatch) -> tuple[int, int]:
    revisions = [revision for revision, _ in batch.transactions]
    assert revisions == list(range(batch.first_revision, batch.last_revision + 1))
    return batch.first_revision, batch.last_revision


def stored_batch(keyspace: Keyspace, first: int) -> EventBatch:
    return run_to_completion(EventHistory(keyspace).batch_at(first, keyspace.revision))


def test_recent_events_are_cached_in_bounded_batches_without_gaps(keyspace: Keyspace) -> None:
    """Each size is that of one revision's events, and 0 is a revision that is not added."""
    keyspace.state.oldest_complete_revision = 100  # so only the cache has events
    half = _MIB // 2
    for sizes, expected in (
        ([300] * 7, [(1, 3), (4, 6), (7, 7)]),
        ([half, half, half, 300], [(1, 2), (3, 4)]),
        ([300, _MIB, 300, 300], [(1, 1), (2, 2), (3, 4)]),
        ([half, half - 1, 300, half, half - 1, 300], [(1, 3), (4, 6)]),
        ([_MIB] * 5, [(3, 3), (4, 4), (5, 5)]),
        ([_MIB, _MIB, 3 * _MIB - 1], [(3, 3)]),
        ([_MIB, 300, 3 * _MIB], []),
        ([_MIB, 0, _MIB, _MIB, _MIB], [(3, 3), (4, 4), (5, 5)]),
        ([half, 0, half, _MIB // 2 - 1, 300, 0], [(3, 5)]),
    ):
        history = EventHistory(keyspace)
        cached: list[tuple[int, int]] = []
        for revision, size in enumerate(sizes, 1):
            if size:
                change = b"k", bytes(size - CHANGE_OVERHEAD_BYTES - 1), b""
                history.add(EventBatch(keyspace, revision, revision, [(revision, [change])]))
            cached = [
                bounds(run_to_completion(history.batch_at(each, revision)))
                for each in range(10)
                if history.has_events_from(each)
            ]
        assert cached == [each for each in expected for _ in range(each[0], each[1] + 1)], sizes


def test_events_are_available_unless_physically_compacted_or_imported(keyspace: Keyspace) -> None:
    history = EventHistory(keyspace)
    keyspace.state.oldest_complete_revision = 3
    assert [history.has_events_from(each) for each in (2, 3)] == [False, True]
    keyspace.advance_revision(5)
    assert [history.has_events_from(each) for each in (5, 6)] == [False, True]


def test_loaded_batches_are_aligned_and_the_least_recently_used_is_evicted(
    keyspace: Keyspace,
) -> None:
    for number in range(60):
        put_numbered(keyspace, 2, 300_000 if number < 4 else 10)
    history = EventHistory(keyspace)

    def batch_at(revision: int, last: int = 61) -> EventBatch:
        return run_to_completion(history.batch_at(revision, last))

    loaded = [batch_at(2), batch_at(3), batch_at(7), batch_at(9, 10)]
    assert list(map(bounds, loaded)) == [(2, 2), (3, 4), (7, 8), (9, 10)]
    loaded += map(batch_at, range(12, 48, 3))
    for each in *loaded[::-1], *loaded:
        assert batch_at(each.last_revision) is each
    newest = batch_at(48)
    assert batch_at(3) is loaded[1]
    assert batch_at(2) is not loaded[0]
    history.clear()
    assert batch_at(48) is not newest


def test_loaded_batches_of_large_transactions_are_bounded_in_bytes(keyspace: Keyspace) -> None:
    for _ in range(3):
        put_numbered(keyspace, 2, _MIB)
    history = EventHistory(keyspace)
    loaded = [run_to_completion(history.batch_at(each, each)) for each in (2, 3, 4)]
    assert run_to_completion(history.batch_at(3, 3)) is loaded[1]
    assert run_to_completion(history.batch_at(2, 2)) is not loaded[0]


def test_chunks_end_with_the_transaction_that_fills_them_and_are_shared_within_a_budget(
    keyspace: Keyspace,
) -> None:
    for count, size in (2, 88), (3, 88), (1, 88), (1, 88):  # an event has 12 more bytes
        put_numbered(keyspace, count, size)
    batch = stored_batch(keyspace, 3)

    def chunks(start: bytes, since: int = 0) -> list[EventChunk]:
        return run_to_completion(batch.chunks_incrementally(WatchFilter(start, None), since))

    assert [(each.revision, each.event_count) for each in chunks(b"")] == [(3, 3), (5, 2)]
    assert chunks(b"") is chunks(b"", 3)
    assert [(each.revision, each.event_count) for each in chunks(b"", 5)] == [(5, 1)]
    assert chunks(b"", 6) == []
    assert [(each.revision, each.event_count) for each in chunks(b"k0001")] == [(5, 2)]
    assert chunks(b"a") is not chunks(b"a")
    assert chunks(b"z") is not chunks(b"z")


def test_cached_chunks_are_charged_for_the_keys_of_their_filter(keyspace: Keyspace) -> None:
    put_numbered(keyspace, 2, 1000)
    batch = stored_batch(keyspace, 2)
    for event_filter in WatchFilter(b"k0001", b"l" * 10_000), WatchFilter(b"l" * 10_000, None):
        first = run_to_completion(batch.chunks_incrementally(event_filter))
        assert run_to_completion(batch.chunks_incrementally(event_filter)) is not first


def test_filter_selects_the_same_events_from_a_single_change_as_from_a_batch(
    keyspace: Keyspace,
) -> None:
    put_numbered(keyspace, 1)
    (key,) = put_numbered(keyspace, 1)
    keyspace.delete(key)
    keyspace.end_txn()
    keyspace.write()
    ranges = [(key, None), (key, key + b"\0"), (b"a", key), (key + b"\0", None)]
    flags = False, True
    for revision in 2, 3, 4:
        batch = run_to_completion(EventHistory(keyspace).batch_at(revision, revision))
        for (start, end), puts, deletes, prev_kv in product(ranges, flags, flags, flags):
            event_filter = WatchFilter(start, end, puts, deletes, prev_kv)
            chunks = run_to_completion(batch.chunks_incrementally(event_filter))
            assert batch.single_event_chunks(event_filter) == chunks
            assert len(chunks) == (start == key and (deletes if revision == 4 else puts))


def test_many_small_events_fill_a_batch_and_are_processed_in_steps(keyspace: Keyspace) -> None:
    for count in 2, 5000, 1:
        put_numbered(keyspace, count)
    batch = stored_batch(keyspace, 3)
    assert bounds(batch) == (3, 3)
    for steps in (
        EventHistory(keyspace).batch_at(3, 3),
        load_transactions(list(batch.transactions)),
        batch.index_by_key(),
        batch.chunks_incrementally(WatchFilter(b"", None)),
    ):
        assert 10 < len(list(steps)) < 50
    keyspace.now = TickingClock(1.0)
    assert len(list(EventHistory(keyspace).batch_at(2, 2))) == 2


def test_indexed_batch_tells_which_ranges_it_affects(keyspace: Keyspace) -> None:
    put_numbered(keyspace, 600)
    batch = stored_batch(keyspace, 2)
    ranges = [(b"a", b"k0000"), (b"l", None), (b"a", b"k0000\0"), (b"k0599", None)]
    ranges.append((b"k0001", b"k0599"))
    assert [batch.count_changes(WatchFilter(*each)) for each in ranges] == [600] * 5
    assert list(batch.index_by_key())
    assert not list(batch.index_by_key())
    assert [batch.count_changes(WatchFilter(*each)) for each in ranges] == [0, 0, 1, 1, 598]
    (chunk,) = run_to_completion(batch.chunks_incrementally(WatchFilter(b"k0001", b"k0599")))
    keys = [event.kv.key for event in WatchResponse.FromString(chunk.events).events]
    assert keys == [b"k%04d" % number for number in range(1, 599)]


def test_previous_values_are_encoded_up_to_a_limit_that_is_higher_for_the_first_revision(
    keyspace: Keyspace,
) -> None:
    for count in 5, 2, 2, 1:
        put_numbered(keyspace, count, 88)  # 200 bytes per event, with the previous value
    for max_bytes, revisions in (199, []), (200, [3]), (599, [3]), (600, [3, 4]), (9999, [3, 4]):
        keyspace.responses.max_txn_bytes = max_bytes
        with pytest.raises(EventsTooLargeError) as raised:
            list(stored_batch(keyspace, 3).chunks_incrementally(_WITH_PREV_KV))
        assert [chunk.revision for chunk in raised.value.chunks] == revisions


@pytest.mark.parametrize(
    ("count", "old_size", "new_size", "fetches"),
    [(200, 10, 10, [128, 72]), (6, 10, 300_000, [4, 2]), (190, 20_000, 10, [128, 53, 9])],
)
def test_previous_values_are_fetched_from_a_slow_disk_in_bounded_groups(
    keyspace: Keyspace, count: int, old_size: int, new_size: int, fetches: list[int]
) -> None:
    for size in old_size, new_size:
        put_numbered(keyspace, count, size)
    disk = SlowDisk(keyspace)
    keyspace.disk.start(disk, delay_read=lambda: None)  # also fetches what RocksDB has in memory
    disk.release()
    batch = stored_batch(keyspace, 3)
    totals = {0, *(disk.row_count for _ in batch.chunks_incrementally(_WITH_PREV_KV))}
    assert [b - a for a, b in pairwise(sorted({*totals, disk.row_count}))] == fetches


def test_fragments_hold_whole_events_in_order_and_are_as_large_as_allowed() -> None:
    events = [Event(kv={"value": bytes(size)}) for size in (200, 1, 1, 123, 124, 20_000, 1, 300)]
    encoded = [WatchResponse(events=[event]).SerializeToString() for event in events]
    two_events = len(encoded[0] + encoded[1])
    for max_bytes in 1, two_events - 1, two_events, 500, 30_000:
        expected = [encoded[0]]
        for event in encoded[1:]:
            if len(expected[-1] + event) > max_bytes:
                expected.append(b"")
            expected[-1] += event
        assert list(split_into_fragments(b"".join(encoded), max_bytes)) == expected


def test_fragments_of_random_events_parse_to_the_same_events() -> None:
    random = Random(0)
    for _ in range(100):
        sizes = [random.choice((0, 120, 250, 16_370)) + random.randrange(12) for _ in range(6)]
        events = [Event(kv={"value": random.randbytes(size)}) for size in sizes]
        encoded = WatchResponse(events=events).SerializeToString()
        max_bytes = random.choice((1, 300, 17_000))
        fragments = map(WatchResponse.FromString, split_into_fragments(encoded, max_bytes))
        parsed: list[Event] = []
        for fragment in fragments:
            assert len(fragment.events) == 1 or 0 < fragment.ByteSize() <= max_bytes
            parsed += fragment.events
        assert parsed == events
