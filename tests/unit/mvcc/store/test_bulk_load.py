"""A restore builds the rows that the keyspace would have written."""

from random import Random

from rusd.mvcc.store.backend import EVENTS_TABLE, HISTORY_TABLE, LATEST_TABLE, get, scan
from rusd.mvcc.store.bulk_load import BulkLoader, SortedRows, totals_row
from rusd.mvcc.store.encoding import NO_REVISION, REVISION_BYTES, delete_event
from rusd.pb.kv_pb2 import Event
from tests.support.mvcc.modelled_store import KEYS, LARGE, ModelledStore, packed


def test_loaded_rows_equal_those_of_the_keyspace(store: ModelledStore) -> None:
    rng = Random(1)
    for size in 0, LARGE, 5:
        store.put(*rng.sample(KEYS, 6), size=size, lease=-2)
        store.delete(*rng.sample(sorted(store.model.live), 2))
    written: list[tuple[str, SortedRows]] = []
    loader = BulkLoader(lambda table, rows: written.append((table, rows)))
    for number, (row, replaced, serialized) in enumerate(store.events()):
        event = Event.FromString(serialized)
        kv = event.kv
        if event.type == Event.DELETE:
            loader.delete(row, replaced, kv.key)
        else:
            loader.put(row, replaced, kv.key, serialized, kv.create_revision, kv.version, kv.lease)
        if number == 4:
            loader.flush()
            loader.flush()
    loader.finish()
    backend = store.backend
    events = list(scan(backend.events, b"", None))
    keys = sorted({change.event.kv.key for change in store.model.changes})
    history = [(row, meta[:REVISION_BYTES]) for row, meta in scan(backend.history, b"", None)]
    assert written == [
        (EVENTS_TABLE, events[:5]),
        (EVENTS_TABLE, events[5:]),
        (LATEST_TABLE, [(key, get(backend.latest, key)) for key in keys]),
        (HISTORY_TABLE, history),
    ]
    name, totals = totals_row(backend, 2)
    assert get(backend.state, name) == totals


def test_tombstone_of_a_compacted_key_is_only_an_event() -> None:
    written: list[tuple[str, SortedRows]] = []
    loader = BulkLoader(lambda table, rows: written.append((table, rows)))
    loader.delete(packed(5), NO_REVISION, b"a")
    loader.finish()
    assert written == [(EVENTS_TABLE, [(packed(5), NO_REVISION + delete_event(b"a", 5))])]
