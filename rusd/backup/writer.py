"""Exports a checkpoint of a member's database as a snapshot file in etcd's format.

Backup tools expect a bbolt file, and the same format lets users migrate in both directions.

* The file is streamed, because a temporary one would delay the member's fsyncs. Its first page must
  point to the root, which comes last, so the events are read twice: for the sizes, and then for the
  content.
* The storage version is 3.6.0, which etcd 3.4 to 3.7 accept. etcd 3.6 would not start from 3.7.0.
* Lease checkpoints are left out. By default, etcd would use a snapshot's remaining TTL for every
  later renewal, and the lease would expire early.
"""

import json
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import BinaryIO, Final

from rocksdict import Rdict

import rusd
from rusd.auth.store import AUTH_ENABLED_ROW, AUTH_REVISION_ROW, ROLE_PREFIX, USER_PREFIX
from rusd.backup import schema
from rusd.backup.bbolt import BucketItems, Buckets, measure, write
from rusd.mvcc.store.backend import Backend, get, scan_prefix
from rusd.mvcc.store.consistency import scan_and_verify
from rusd.mvcc.store.encoding import U64
from rusd.mvcc.store.events import read_key_bucket, to_bucket_items
from rusd.mvcc.store.metadata import SETTING_ROW_PREFIX, StoreMetadata, read_store_metadata
from rusd.mvcc.store.prefix_quotas import QUOTA_ROW_PREFIX
from rusd.pb.lease_pb2 import Lease
from rusd.pb.rpc_pb2 import AlarmResponse, Member
from rusd.runtime.files import atomic_output_file, exists
from rusd.statemachine.alarms import AlarmStore
from rusd.statemachine.lessor import ROW_PREFIX, Lessor
from rusd.statemachine.membership import Membership
from rusd.storage.engine import open_read_only
from rusd.storage.manifest import live_files

_SEAL_FILE: Final = "seal.age"


class ExportError(Exception):
    """The checkpoint cannot be exported."""


def attach_seal(checkpoint: Path, sealed: bytes) -> None:
    """Has `export` put the result of `CredentialHooks.seal` into the snapshot. Raises OSError."""
    if sealed:
        with atomic_output_file(checkpoint / _SEAL_FILE) as file:
            file.write(sealed)


def export(
    checkpoint: Path, target: BinaryIO, on_size: Callable[[int], object], saved_at: int = 0
) -> None:
    """Writes a checkpoint to `target` as a bbolt file, without the trailing SHA-256.

    `on_size` is called with the file's size in bytes before the first byte is written. The file
    records the Unix time `saved_at`, unless that is 0. Raises CorruptBackendError if data that the
    snapshot needs is corrupt or lost, ExportError and OSError.
    """
    # Call `live_files` only to check RocksDB's MANIFEST: it raises if that file is corrupt. RocksDB
    # itself may silently open an older state instead, and the backup would lack recent writes.
    live_files(checkpoint)
    seal_file = checkpoint / _SEAL_FILE
    sealed = seal_file.read_bytes() if exists(seal_file) else b""
    with open_read_only(checkpoint) as tables:
        membership = Membership.load(tables.state)
        if membership is None:
            raise ExportError("the checkpoint has no cluster membership")
        lease_count = sum(1 for _ in scan_prefix(tables.state, ROW_PREFIX))
        # Verify the data during the first pass, in which `measure` reads all items to compute the
        # file's layout. Corruption is thus found before the first byte is written to `target`.
        verified_items = to_bucket_items(scan_and_verify(tables, lease_count))
        layout = measure(_buckets(tables, membership, verified_items, saved_at, sealed))
        on_size(layout.size)
        items = read_key_bucket(tables, read_store_metadata(tables.state).revision)
        write(target, _buckets(tables, membership, items, saved_at, sealed), layout)


def _buckets(
    tables: Backend, membership: Membership, key_items: BucketItems, saved_at: int, sealed: bytes
) -> Buckets:
    metadata = read_store_metadata(tables.state)
    yield schema.KEY, key_items
    yield schema.META, _meta_bucket(metadata, membership, saved_at)
    yield schema.LEASE, _lease_bucket(tables.state)
    yield schema.ALARM, _alarm_bucket(tables.state)
    yield schema.AUTH, _auth_bucket(tables.state)
    yield schema.AUTH_USERS, _users_or_roles_bucket(tables.state, USER_PREFIX)
    yield schema.AUTH_ROLES, _users_or_roles_bucket(tables.state, ROLE_PREFIX)
    # A restore replaces the membership and ignores the next three buckets, but etcd's tools need
    # them.
    yield schema.CLUSTER, [(schema.CLUSTER_VERSION, rusd.CLUSTER_VERSION.encode())]
    yield schema.MEMBERS, _members_bucket(membership)
    removed = sorted((_member_key(member), b"removed") for member in membership.removed)
    yield schema.MEMBERS_REMOVED, removed
    keys = [each for each in membership.keys.values() if each.member_id in membership.members]
    if keys and get(tables.state, AUTH_ENABLED_ROW) is not None:
        yield schema.MEMBER_KEYS, sorted((_member_key(x.member_id), x.public_key) for x in keys)
    if quotas := list(scan_prefix(tables.state, QUOTA_ROW_PREFIX)):
        yield schema.QUOTAS, quotas
    if settings := list(scan_prefix(tables.state, SETTING_ROW_PREFIX)):
        yield schema.SETTINGS, settings
    if sealed:
        yield schema.SEAL, [(schema.SEAL, sealed)]


def _meta_bucket(metadata: StoreMetadata, membership: Membership, saved_at: int) -> BucketItems:
    lists = {"voters": membership.conf_state.voters, "learners": membership.conf_state.learners}
    conf_state = {name: ids for name, ids in lists.items() if ids} | {"auto_leave": False}
    items = {
        schema.CONSISTENT_INDEX: U64.pack(metadata.consistent_index.log_index),
        schema.TERM: U64.pack(metadata.consistent_index.term),
        schema.CONF_STATE: _compact_json(conf_state),
        schema.STORAGE_VERSION: schema.SCHEMA_VERSION.encode(),
    }
    if saved_at > 0:
        items[schema.SAVED_AT] = U64.pack(saved_at)
    if metadata.compacted_revision >= 0:
        items[schema.SCHEDULED_COMPACTION] = schema.pack_revision(metadata.compacted_revision)
    if metadata.physically_compacted_revision >= 0:
        items[schema.FINISHED_COMPACTION] = schema.pack_revision(
            metadata.physically_compacted_revision
        )
    return sorted(items.items())


def _lease_bucket(state: Rdict) -> BucketItems:
    for lease in leases_from_rows(scan_prefix(state, ROW_PREFIX)):
        yield lease.ID.to_bytes(8, "big", signed=True), lease.SerializeToString()


def leases_from_rows(lease_rows: Iterable[tuple[bytes, bytes]]) -> Iterator[Lease]:
    """Converts lease rows of the state table to etcd's `Lease` messages, in bucket key order.

    Lease checkpoints are left out. By default, etcd never clears a restored `RemainingTTL`, so etcd
    would renew the lease for only that long, while promising the client the full TTL.
    """
    # Only the stored TTLs are exported, so the lessor's clock does not matter.
    lessor = Lessor(lambda: 0.0)
    lessor.load(lease_rows)
    for lease in sorted(lessor, key=lambda lease: lease.id % 2**64):
        yield Lease(ID=lease.id, TTL=lease.ttl)


def _alarm_bucket(state: Rdict) -> BucketItems:
    stored = AlarmResponse.FromString(AlarmStore(get(state, AlarmStore.ROW)).row())
    return sorted((alarm.SerializeToString(), b"") for alarm in stored.alarms)


def _auth_bucket(state: Rdict) -> BucketItems:
    stored = {
        schema.AUTH_ENABLED: get(state, AUTH_ENABLED_ROW),
        schema.AUTH_REVISION: get(state, AUTH_REVISION_ROW) or U64.pack(1),
    }
    return sorted((name, row) for name, row in stored.items() if row is not None)


def _users_or_roles_bucket(state: Rdict, prefix: bytes) -> BucketItems:
    """Yields the users or the roles by name. etcd and rusd serialize them identically."""
    for name, row in scan_prefix(state, prefix):
        yield name.removeprefix(prefix), row


def _members_bucket(membership: Membership) -> BucketItems:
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
    return _compact_json(document)


def _compact_json(document: object) -> bytes:
    return json.dumps(document, separators=(",", ":")).encode()
