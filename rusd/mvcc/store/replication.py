"""Checks that another cluster's events continue a keyspace's history, for a standby."""

from collections.abc import Sequence

from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.rows import KEY_META_STRUCT
from rusd.pb.kv_pb2 import Event


def find_conflict(keyspace: Keyspace, events: Sequence[Event]) -> str:
    """Checks that `events`, all events of one revision, can be the keyspace's next revision.

    Returns "" if applying them reproduces their create revisions and versions. Otherwise the two
    histories differ, and it returns a description of the first difference, which names no key.
    """
    revision = events[0].kv.mod_revision
    if revision != keyspace.revision + 1:
        return f"revision {revision} follows revision {keyspace.revision}"
    changed: dict[bytes, tuple[int, int]] = {}
    for event in events:
        kv = event.kv
        key = kv.key
        before = changed.get(key)
        if before is None:
            row = keyspace.state.index.get(key)
            before = (0, 0) if row is None else KEY_META_STRUCT.unpack(row)[2:4]
        create, version = before
        if event.type == Event.DELETE:
            if not version:
                return f"revision {revision} deletes a key that this copy lacks"
            changed[key] = (0, 0)
            continue
        expected = changed[key] = (create or revision, version + 1)
        if expected != (kv.create_revision, kv.version):
            return (
                f"revision {revision} writes version {kv.version} of a key created at"
                f" {kv.create_revision}; this copy expects version {expected[1]}, created at"
                f" {expected[0]}"
            )
    return ""
