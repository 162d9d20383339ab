"""The stored bytes of keys, their history and the metadata, which later releases must read."""

from rusd.mvcc.store.backend import scan
from rusd.mvcc.store.metadata import (
    ConsistentIndex,
    DurableLogPosition,
    StoreMetadata,
    read_store_metadata,
)
from rusd.mvcc.store.rows import (
    HISTORY_SECTIONS,
    history_range,
    history_row,
    latest_value,
    size_in_meta,
    unescape_key,
)
from tests.support.mvcc.modelled_store import KEYS, ModelledStore, packed


def numbers(*values: int) -> bytes:
    return b"".join(value.to_bytes(8, "big", signed=True) for value in values)


def test_tables_have_the_documented_layout(store: ModelledStore) -> None:
    store.put(b"a\0", b"b", b"cc", b"d")
    store.put(b"a\0", lease=-2)
    store.delete(b"b")
    store.keyspace.set_consistent_index(ConsistentIndex(3, 9, 1))
    store.keyspace.set_durable_log_position(DurableLogPosition(8, 2))
    store.delete(b"cc", b"d", in_bulk=True)
    store.compact(2)
    store.harness.compact_physically()
    a, b, c, d = (
        packed(2, sub) + numbers(2, 1) + bytes([0, 0, 0, size]) + numbers(0)
        for sub, size in enumerate((3, 2, 3, 2))
    )
    tables = {name: dict(scan(each, b"", None)) for name, each in store.backend.by_name().items()}
    assert tables == {
        "latest": {b"a\0": packed(3) + numbers(2, 2) + b"\0\0\0\3" + numbers(-2) + store.kvs()[0]},
        "events": {
            **{row: replaced + event for row, replaced, event in store.events()[:6]},
            packed(5, 1): bytes(13) + b"\0\0\0\2" + b"\0\0\0\2\0\0\0\1" + c + d + b"ccd",
        },
        "history": {b"a\0\xff\0\1" + packed(3): a, b"\0\0b\0\1" + packed(4): b},
        "state": {
            b"applied": numbers(3, 9, 1),
            b"compacted": numbers(2),
            b"logged": numbers(8, 2),
            b"packs/" + packed(5, 1): b"\0\0\0\2ccd",
            b"revision": numbers(5),
            b"swept": numbers(2),
            b"totals": numbers(1, 3, 2),
        },
    }


def test_metadata_is_read_back_from_its_rows(store: ModelledStore) -> None:
    state = store.backend.state
    assert read_store_metadata(state) == StoreMetadata() == (1, -1, -1, (0, 0, 0))
    for metadata in StoreMetadata(5, 0), StoreMetadata(9, 7, 3, ConsistentIndex(2, 4, 1)):
        for name, row in metadata.rows():
            state.put(name, row)
        assert read_store_metadata(state) == metadata


def test_latest_table_copies_only_kvs_below_a_kibibyte() -> None:
    assert [len(latest_value(b"m", bytes(size))) for size in (1023, 1024)] == [1024, 1]


def test_size_in_meta_has_four_bytes() -> None:
    assert size_in_meta(b"\xff" * 28 + b"\1\2\3\4" + b"\xff" * 8) == 0x01020304


def test_history_range_selects_its_keys_in_one_section() -> None:
    rows = sorted(history_row(each, key, packed(2)) for each in HISTORY_SECTIONS for key in KEYS)
    for section in HISTORY_SECTIONS:
        for end, keys in (KEYS[4], KEYS[1:4]), (None, KEYS[1:]):
            first, last = history_range(section, KEYS[1], end)
            found = [row for row in rows if first <= row and (last is None or row < last)]
            assert list(map(unescape_key, found)) == keys
