"""Views of the current revision return the model's keys, whatever is written meanwhile."""

from collections.abc import Iterator
from itertools import chain, product
from random import Random

import pytest

from rusd.mvcc.execution.ranges import ResponseBuffer, execute_range, read_range
from rusd.mvcc.store import read_view
from rusd.mvcc.store.errors import CorruptBackendError
from rusd.mvcc.store.read_view import (
    CurrentView,
    ReadMemory,
    ReadView,
    TxnView,
    batches_of,
    pin_views,
    without_value,
)
from rusd.pb.rpc_pb2 import RangeRequest, RangeResponse
from rusd.runtime.steps import run_to_completion
from tests.support.mvcc.modelled_store import LARGE, ModelledStore, numbered

RANGES: list[tuple[bytes, bytes | None]] = [
    (b"", None),
    (b"b", b"d"),
    (b"b\0", b"e\0"),
    (b"c", b"c\0"),
    (b"d", b"b"),
    (b"x", None),
]


def load_rows(view: ReadView) -> Iterator[bytes]:
    return (view.load(key, row) for key, row in chain.from_iterable(view.row_batches()))


@pytest.mark.parametrize("max_in_memory_keys", [2, 100])
def test_views_are_isolated_from_later_writes_and_compactions(
    store: ModelledStore, monkeypatch: pytest.MonkeyPatch, max_in_memory_keys: int
) -> None:
    monkeypatch.setattr(read_view, "_MAX_IN_MEMORY_RANGE_KEYS", max_in_memory_keys)
    keyspace = store.keyspace
    for size in 0, LARGE:
        store.put(b"a", b"b", b"d", b"f", lease=-2)
        store.put(b"c", b"e", size=size)
        reads: list[tuple[Iterator[bytes | None], list[bytes]]] = []
        pinned = pin_views(keyspace, set(RANGES))
        for start, end in RANGES:
            kvs = store.kvs(start, end)
            keys_only = list(map(without_value, kvs))
            in_txn = TxnView(keyspace.state, start, end)
            assert list(in_txn.keys_only_kvs()) == keys_only
            view = CurrentView(keyspace, start, end)
            assert view.count == in_txn.count == pinned[start, end].count == len(kvs)
            assert view.from_cache(len(kvs), 1 << 20) == (
                kvs if len(kvs) <= max_in_memory_keys else None
            )
            reads += [
                (view.encoded_kvs(), kvs),
                (view.keys_only_kvs(), keys_only),
                (load_rows(CurrentView(keyspace, start, end)), kvs),
                (pinned[start, end].encoded_kvs(), kvs),
                (pinned[start, end].keys_only_kvs(), keys_only),
            ]
        store.put(b"b", b"bb", b"c", size=2)
        store.delete(b"bb", b"d", b"e")
        store.compact(keyspace.revision)
        store.harness.compact_physically()
        for read, expected in reads:
            assert list(read) == expected


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(5))
def test_keys_only_list_from_the_index_matches_the_scan_during_random_changes(
    store: ModelledStore, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(read_view, "_MAX_IN_MEMORY_RANGE_KEYS", 0)
    rng = Random(seed)
    keys = numbered(b"k", 30)
    for _ in range(6):
        store.change_randomly(rng, keys, times=5)
        start = rng.choice(keys[:10])
        end = rng.choice([*keys[20:], None])
        view = CurrentView(store.keyspace, start, end)
        from_index = view.all_keys_only_kvs()
        scanned = view.keys_only_kvs()
        for expected in map(without_value, store.kvs(start, end)):
            with store.batch():
                store.change_randomly(rng, keys, times=rng.randrange(2))
                assert next(from_index) == next(scanned) == expected
        assert [*from_index, *scanned] == []


@pytest.mark.parametrize(("max_copied_keys", "listed"), [(3, [b"a", b"b", b"c"]), (2, [b"a"])])
def test_keys_only_list_reads_the_table_only_if_it_has_too_many_keys_to_copy(
    store: ModelledStore, monkeypatch: pytest.MonkeyPatch, max_copied_keys: int, listed: list[bytes]
) -> None:
    monkeypatch.setattr(read_view, "_MAX_IN_MEMORY_RANGE_KEYS", 0)
    monkeypatch.setattr(read_view, "_MAX_COPIED_KEYS", max_copied_keys)
    store.put(b"a", b"b", b"c")
    store.backend.latest.delete_range(b"b", b"d")  # shows where the keys come from
    request = RangeRequest(key=b"a", range_end=b"z", keys_only=True)
    response = RangeResponse.FromString(run_to_completion(read_range(store.keyspace, request)))
    assert [kv.key for kv in response.kvs] == listed


def test_keys_only_list_during_a_txn_returns_the_written_keys(
    store: ModelledStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(read_view, "_MAX_IN_MEMORY_RANGE_KEYS", 0)
    store.put(b"a", b"b")
    store.keyspace.delete(b"a")
    store.keyspace.put(b"c", b"", 0)
    listed = CurrentView(store.keyspace, b"", None).all_keys_only_kvs()
    assert list(listed) == list(map(without_value, store.kvs()))


def test_scan_during_a_txn_returns_the_written_keys(store: ModelledStore) -> None:
    store.put(b"a", b"b", b"c")
    store.keyspace.delete(b"a")
    for key in b"x", b"y":
        store.keyspace.put(key, b"", 0)
    assert list(CurrentView(store.keyspace, b"", None).encoded_kvs()) == store.kvs()


def test_views_report_a_lost_row_as_corruption(store: ModelledStore) -> None:
    keyspace = store.keyspace
    store.put(b"a", b"b", b"c", b"d")
    store.backend.latest.delete(b"b")
    for end, is_pinned in product((b"d", None), (False, True)):
        pinned = pin_views(keyspace, {(b"a", end)})[b"a", end]
        view = pinned if is_pinned else CurrentView(keyspace, b"a", end)
        with pytest.raises(CorruptBackendError, match=f"only {view.count - 1} rows"):
            list(view.encoded_kvs())


def test_view_fills_the_cache_only_if_no_key_has_changed(store: ModelledStore) -> None:
    store.put(b"a", b"b")
    for change in "none", "pending", "written":
        keyspace = store.reloaded()
        view = CurrentView(keyspace, b"", None)
        if change != "none":
            keyspace.put(b"b", b"new", 0)
        if change == "written":
            keyspace.end_txn()
            keyspace.write()
        view.fill_cache(store.kvs())
        assert keyspace.get_cached(b"a") == (store.kvs()[0] if change == "none" else None)


def test_view_loads_cached_and_small_values_without_the_events_table(store: ModelledStore) -> None:
    store.put(b"a", b"b")
    store.put(b"c", size=LARGE)
    keyspace = store.reloaded()
    keyspace.get(b"c")
    store.backend.events.delete_range(b"", b"\xff")
    assert list(pin_views(keyspace, {(b"", None)})[b"", None].encoded_kvs()) == store.kvs()
    assert list(CurrentView(keyspace, b"c", None).encoded_kvs()) == store.kvs(b"c")


def test_row_batches_start_small_and_stay_bounded() -> None:
    sizes = [len(batch) for batch in batches_of(iter([(b"", b"")] * 3000))]
    assert sum(sizes) == 3000
    assert sizes[0] < 10 < max(sizes) <= 256


def test_read_memory_reserves_only_its_growth() -> None:
    reserved: list[int] = []
    memory = ReadMemory(reserved.append)
    for size in 10, 10, 4, 25:
        memory.expect(size)
        ReadMemory(None).expect(size)
    assert reserved == [10, 15]


@pytest.mark.parametrize("order", [RangeRequest.ASCEND, RangeRequest.DESCEND])
def test_limited_range_in_a_transaction_visits_few_keys(
    store: ModelledStore, monkeypatch: pytest.MonkeyPatch, order: "RangeRequest.SortOrder.ValueType"
) -> None:
    keys = [b"k%03d" % number for number in range(100)]
    store.put(*keys, b"z")
    state = store.keyspace.state
    visited: list[bytes] = []

    def irange(*bounds: bytes, **options: object) -> Iterator[bytes]:
        for key in type(state.keys).irange(state.keys, *bounds, **options):
            visited.append(key)
            yield key

    monkeypatch.setattr(state.keys, "irange", irange)
    request = RangeRequest(key=b"k", range_end=b"l", limit=2, sort_order=order)
    read = execute_range(store.keyspace, request, ResponseBuffer(LARGE), TxnView(state, b"k", b"l"))
    response = RangeResponse.FromString(run_to_completion(read))
    expected = keys if order == RangeRequest.ASCEND else keys[::-1]
    assert [kv.key for kv in response.kvs] == expected[:2]
    assert (response.count, response.more) == (100, True)
    assert 2 <= len(visited) < 10
