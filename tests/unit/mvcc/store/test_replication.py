"""A standby accepts only the events that continue its own history."""

from rusd.mvcc.store.replication import find_conflict
from rusd.pb.kv_pb2 import Event, KeyValue
from tests.support.mvcc.modelled_store import ModelledStore


def put(key: bytes, create: int, version: int, revision: int = 5) -> Event:
    kv = KeyValue(key=key, create_revision=create, mod_revision=revision, version=version)
    return Event(kv=kv)


def delete(key: bytes) -> Event:
    return Event(type=Event.DELETE, kv=KeyValue(key=key, mod_revision=5))


def test_conflict_names_the_first_event_that_this_copy_would_not_reproduce(
    store: ModelledStore,
) -> None:
    for key in b"other", b"a", b"a":
        store.put(key)
    lacks = "revision 5 deletes a key that this copy lacks"
    differs = "revision 5 writes version {} of a key created at {}; this copy expects version {}, "
    for events, conflict in (
        ([put(b"a", 3, 3), put(b"a", 3, 4), delete(b"a"), put(b"a", 5, 1), put(b"b", 5, 1)], ""),
        ([put(b"b", 4, 1, revision=4)], "revision 4 follows revision 4"),
        ([put(b"b", 6, 1, revision=6)], "revision 6 follows revision 4"),
        ([delete(b"b")], lacks),
        ([delete(b"a"), delete(b"a")], lacks),
        ([put(b"a", 3, 2)], differs.format(2, 3, 3) + "created at 3"),
        ([put(b"b", 2, 1)], differs.format(1, 2, 1) + "created at 5"),
    ):
        assert find_conflict(store.keyspace, events) == conflict
