"""Writes another cluster's changes to a keyspace, with their original revisions, for a standby."""

from collections.abc import Sequence

from rusd.mvcc.encoding import (
    KEY_META_STRUCT,
    LARGE_KV_BYTES,
    NO_REVISION,
    REVISION_STRUCT,
    delete_event,
    encode_kv,
    escape_key,
)
from rusd.mvcc.keyspace import Keyspace
from rusd.pb.kv_pb2 import Event, KeyValue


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


def jump_to_revision(keyspace: Keyspace, revision: int) -> None:
    """Sets the current revision without writing events. No transaction may be open.

    The caller must compact the skipped revisions, and end all watches.
    """
    keyspace.state.revision = revision
    keyspace.state.pending.begin_txn(revision + 1)


def import_record(keyspace: Keyspace, position: bytes, is_tombstone: bool, kv: KeyValue) -> None:
    """Writes one record of a snapshot at its `position`: the packed revision and sub-revision.

    Unlike `Keyspace.put`, it keeps the record's create revision and version, because the key's
    earlier versions may have been compacted. A key's records must be imported in order. Watchers
    are not notified.
    """
    state, key = keyspace.state, kv.key
    revision: int = REVISION_STRUCT.unpack(position)[0]
    batch, backend = state.pending.batch, state.backend
    state.pending.changed_keys.append(key)
    shard = state.index.shard(key)
    old = shard.get(key)
    replaced = NO_REVISION
    if old is not None:
        replaced = old[:12]
        batch.put(escape_key(key) + old[:8], position[:8] + old[8:12], backend.history_family)
        keyspace.leases.detach(KEY_META_STRUCT.unpack(old)[4], key)
    state.young_cache.pop(key, None)
    state.old_cache.pop(key, None)
    if is_tombstone:
        event = delete_event(key, revision)
        if old is not None:
            del shard[key]
            state.keys.remove(key)
            batch.delete(key, backend.latest_family)
    else:
        event = encode_kv(key, kv.create_revision, revision, kv.version, kv.value, kv.lease)
        # As in etcd, a key whose lease no longer exists is kept, without a lease.
        lease = kv.lease if kv.lease in keyspace.leases else 0
        if lease:
            keyspace.leases.attach(lease, key)
        if old is None:
            state.insert_sorted_key(key)
        meta = shard[key] = KEY_META_STRUCT.pack(
            revision, int.from_bytes(position[8:], "big"), kv.create_revision, kv.version, lease
        )
        is_large = len(event) >= LARGE_KV_BYTES
        state.has_large_values |= is_large
        batch.put(key, meta if is_large else meta + event, backend.latest_family)
    batch.put(position, replaced + event, backend.events_family)
    if revision > state.revision:
        jump_to_revision(keyspace, revision)
