"""Each form in which other packages read the history agrees with the model."""

from random import Random

from rusd.mvcc.store.encoding import REVISION_STRUCT
from rusd.mvcc.store.events import read_events, read_key_bucket, read_records
from rusd.mvcc.store.tombstone_blocks import scan_events
from rusd.pb.kv_pb2 import Event, KeyValue
from tests.support.mvcc.modelled_store import ModelledStore, packed


def test_events_records_and_bucket_items_match_model(store: ModelledStore) -> None:
    store.change_randomly(Random(1), times=30)
    for size in range(110, 120):  # the length of the KeyValue crosses 127
        store.put(b"a", size=size)
    events = store.events()
    records = []
    items = []
    for row, _, serialized in events:
        event = Event.FromString(serialized)
        is_tombstone = event.type == Event.DELETE
        kv = (KeyValue(key=event.kv.key) if is_tombstone else event.kv).SerializeToString()
        records.append((row, is_tombstone, kv))
        main, sub = (each.to_bytes(8, "big") for each in REVISION_STRUCT.unpack(row))
        items.append((main + b"_" + sub + b"t" * is_tombstone, kv))
    assert store.keyspace.state.tombstone_blocks
    for first, last in (2, 41), (5, 5), (9, 20):
        begin, end = (sum(row < packed(at) for row, _, _ in events) for at in (first, last + 1))
        assert list(read_events(store.backend, first, last)) == events[begin:end]
        assert list(read_records(store.backend, first, last)) == records[begin:end]
        assert list(read_key_bucket(store.backend, last)) == items[:end]
    for row, replaced, serialized in events:
        assert next(scan_events(store.backend.events, row, None)) == (row, replaced + serialized)
