"""Exports a checkpoint of a member's database as a snapshot file in etcd's format."""

import json
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import BinaryIO

from rocksdict import Rdict

import rusd
from rusd.auth.store import AUTH_ENABLED_ROW, AUTH_REVISION_ROW, ROLE_PREFIX, USER_PREFIX
from rusd.backup import schema
from rusd.backup.bbolt import Buckets, Items, measure, write
from rusd.mvcc.backend import Tables, rows_under
from rusd.mvcc.encoding import DELETED, REVISION, U64, event_key, varint
from rusd.mvcc.metadata import Marks, marks_in
from rusd.mvcc.tombstone_blocks import events_in
from rusd.pb.lease_pb2 import Lease
from rusd.pb.rpc_pb2 import AlarmResponse, Member
from rusd.statemachine.alarms import Alarms
from rusd.statemachine.lessor import ROW_PREFIX, Lessor
from rusd.statemachine.membership import Membership
from rusd.storage.engine import tables_of
from rusd.storage.manifest import live_files


class ExportError(Exception):
    """The checkpoint cannot be exported."""


def export(checkpoint: Path, target: BinaryIO, begin: Callable[[int], object]) -> None:
    """Writes a checkpoint to `target` as a bbolt file, without the trailing SHA-256.

    `on_size` is called with the file's size in bytes before the first byte is written. Raises
    DamagedTableError if data that the snapshot needs is corrupt, ExportError and OSError.
    """
    live_files(checkpoint)  # with a corrupt MANIFEST, RocksDB may silently open an older state
    with tables_of(checkpoint) as tables:
        membership = Membership.load(tables.state)
        if membership is None:
            raise ExportError("the checkpoint has no cluster membership")
        layout = measure(_buckets(tables, membership))
        begin(layout.size)
        write(target, _buckets(tables, membership), layout)


def _buckets(tables: Tables, membership: Membership) -> Buckets:
    marks = marks_in(tables.state)
    yield schema.KEY, _records(tables, marks.revision)
    yield schema.META, _meta(marks, membership)
    yield schema.LEASE, _leases(tables.state)
    yield schema.ALARM, _alarms(tables.state)
    yield schema.AUTH, _auth(tables.state)
    yield schema.AUTH_USERS, _named(tables.state, USER_PREFIX)
    yield schema.AUTH_ROLES, _named(tables.state, ROLE_PREFIX)
    # A restore replaces the membership and ignores these buckets, but etcd's tools need them.
    yield schema.CLUSTER, [(schema.CLUSTER_VERSION, rusd.CLUSTER_VERSION.encode())]
    yield schema.MEMBERS, _members(membership)
    removed = sorted((_member_key(member), b"removed") for member in membership.removed)
    yield schema.MEMBERS_REMOVED, removed


def _records(tables: Tables, last: int) -> Iterator[tuple[bytes, bytes]]:
    """Yields the `key` bucket: all events up to `last_revision`, in revision order."""
    main_end = 8
    for row, value in events_in(tables.events, b"", REVISION.pack(last + 1, 0)):
        revision = row[:main_end] + b"_\0\0\0\0" + row[main_end:]
        is_tombstone, record = record_of(value)
        yield (revision + schema.TOMBSTONE if is_tombstone else revision), record


def record_of(value: bytes) -> tuple[bool, bytes]:
    """Converts a row of the events table to whether it is a delete, and etcd's serialized
    KeyValue.
    """
    # The event follows the 12-byte revision of the event that it replaced.
    if value[12] == DELETED:
        key = event_key(value[12:])
        return True, b"\x0a" + varint(len(key)) + key
    start = 13
    while value[start] > 127:
        start += 1
    return False, value[start + 1 :]


def _meta(marks: Marks, membership: Membership) -> Items:
    voters, learners, outgoing, learners_next, auto_leave = membership.conf_state
    lists = {
        "voters": voters,
        "learners": learners,
        "voters_outgoing": outgoing,
        "learners_next": learners_next,
    }
    conf_state = {name: ids for name, ids in lists.items() if ids} | {"auto_leave": auto_leave}
    found = {
        schema.CONSISTENT_INDEX: U64.pack(marks.log_extent.position),
        schema.TERM: U64.pack(marks.log_extent.term),
        schema.CONF_STATE: _json(conf_state),
        schema.STORAGE_VERSION: schema.SCHEMA_VERSION.encode(),
    }
    if marks.compacted >= 0:
        found[schema.SCHEDULED_COMPACTION] = schema.pack_revision(marks.compacted)
    if marks.swept >= 0:
        found[schema.FINISHED_COMPACTION] = schema.pack_revision(marks.swept)
    return sorted(found.items())


def _leases(state: Rdict) -> Items:
    for lease in leases_in(rows_under(state, ROW_PREFIX)):
        yield lease.ID.to_bytes(8, "big", signed=True), lease.SerializeToString()


def leases_in(found: Iterable[tuple[bytes, bytes]]) -> Iterator[Lease]:
    """Converts lease rows of the state table to etcd's `Lease` messages, in bucket key order."""
    # Only the stored TTLs are exported, so the clock does not matter.
    lessor = Lessor(lambda: 0.0)
    lessor.load(found)
    for lease in sorted(lessor, key=lambda lease: lease.id % 2**64):
        remaining = lease.remaining if lease.remaining < lease.ttl else 0
        yield Lease(ID=lease.id, TTL=lease.ttl, RemainingTTL=remaining)


def _alarms(state: Rdict) -> Items:
    stored = AlarmResponse.FromString(Alarms(state.get(Alarms.ROW)).row())
    return sorted((alarm.SerializeToString(), b"") for alarm in stored.alarms)


def _auth(state: Rdict) -> Items:
    stored = {
        schema.AUTH_ENABLED: state.get(AUTH_ENABLED_ROW),
        schema.AUTH_REVISION: state.get(AUTH_REVISION_ROW) or U64.pack(1),
    }
    return sorted((name, row) for name, row in stored.items() if row is not None)


def _named(state: Rdict, prefix: bytes) -> Items:
    """Yields the users or the roles by name. etcd and rusd serialize them identically."""
    for name, row in rows_under(state, prefix):
        yield name.removeprefix(prefix), row


def _members(membership: Membership) -> Items:
    return sorted(
        (_member_key(member.ID), _member_json(member)) for member in membership.members.values()
    )


def _member_key(member: int) -> bytes:
    return b"%x" % member


def _member_json(member: Member) -> bytes:
    document: dict[str, object] = {"id": member.ID, "peerURLs": list(member.peerURLs)}
    if member.isLearner:
        document["isLearner"] = True
    if member.name:
        document["name"] = member.name
    if member.clientURLs:
        document["clientURLs"] = list(member.clientURLs)
    return _json(document)


def _json(document: object) -> bytes:
    return json.dumps(document, separators=(",", ":")).encode()
