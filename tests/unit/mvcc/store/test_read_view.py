"""Views of the current revision return the model's keys, whatever is written meanwhile."""

from collections.abc import Iterator
from itertools import chain, product

import pytest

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
from tests.support.mvcc.modelled_store import LARGE, ModelledStore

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
