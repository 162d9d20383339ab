"""Reads a snapshot file: an etcd database, with or without the SHA-256 that a download appends."""

import json
import re
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from hashlib import sha256
from itertools import chain
from pathlib import Path
from typing import Final, Self

import google_crc32c
from google.protobuf.message import DecodeError, Message

from rusd.backup import schema
from rusd.backup.bbolt import BboltDatabase, BboltError
from rusd.backup.bbolt.check import PageUsageChecker
from rusd.backup.bbolt.reader import BucketItem, PageVisitor
from rusd.backup.records import RecordBatch
from rusd.backup.schema import SchemaError
from rusd.mvcc.store.metadata import SETTING_ROW_PREFIX
from rusd.mvcc.store.prefix_quotas import QUOTA_ROW_PREFIX
from rusd.pb.auth_pb2 import Role, User
from rusd.pb.lease_pb2 import Lease
from rusd.pb.quota_pb2 import PrefixQuota
from rusd.pb.rpc_pb2 import AlarmMember
from rusd.pb.settings_pb2 import Setting

ProgressCallback = Callable[[int], None]
"""A progress callback, which is called with the number of bytes processed since its last call."""
ProgressBarFactory = Callable[[str, int], AbstractContextManager[ProgressCallback]]
"""Starts a progress bar with a label and a total in bytes, and yields its progress callback."""

_SECTOR_BYTES: Final = 512
_DIGEST_BYTES: Final = 32
_READ_BYTES: Final = 1 << 20
_PAGES_PER_BATCH: Final = 64


class DigestError(Exception):
    """The SHA-256 at the end of a snapshot file is missing or does not match."""


@dataclass(frozen=True, slots=True)
class SnapshotStatus:
    """The result of `etcdutl snapshot status` for a snapshot file."""

    hash: int
    """CRC-32C of the names, keys and values of all buckets."""
    revision: int
    total_key: int
    """The number of live keys. Before etcd 3.6, etcdutl counted all items of all buckets."""
    total_size: int
    """The size of the pages in use, in bytes."""
    version: str
    """The storage schema version; empty before etcd 3.6."""

    def to_json_dict(self) -> dict[str, object]:
        """Returns the fields under the JSON names that etcdutl prints."""
        return {
            "hash": self.hash,
            "revision": self.revision,
            "totalKey": self.total_key,
            "totalSize": self.total_size,
            "version": self.version,
        }


class BackupReader:
    """An open snapshot file. Methods raise OSError on I/O errors and BboltError on corruption."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.database = BboltDatabase(path)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.database.close()

    @property
    def has_digest(self) -> bool:
        """Whether the file ends with a SHA-256 checksum, as a downloaded snapshot does."""
        return self.database.file_size % _SECTOR_BYTES == _DIGEST_BYTES

    @property
    def size(self) -> int:
        """The file size in bytes, which is the total for progress reports."""
        return self.database.file_size

    def check_digest(self, advance: ProgressCallback) -> None:
        """Verifies the SHA-256 at the end of the file. Raises DigestError if it is missing or
        wrong.
        """
        if not self.has_digest:
            raise DigestError("the file has no checksum at its end: it may be truncated")
        digest = sha256()
        remaining = self.size - _DIGEST_BYTES
        with self.path.open("rb") as file:
            while remaining and (chunk := file.read(min(remaining, _READ_BYTES))):
                digest.update(chunk)
                remaining -= len(chunk)
                advance(len(chunk))
            if remaining or file.read() != digest.digest():
                raise DigestError(
                    f"SHA-256 mismatch in a file of {self.size} bytes: {self._locate_corruption()}"
                )
        advance(_DIGEST_BYTES)

    def _locate_corruption(self) -> str:
        """Scans the file after a checksum mismatch, and returns a message that names the first
        corrupt page or record, or says that none was found.
        """
        try:
            self.verify(lambda _: None)
        except (BboltError, SchemaError) as error:
            return str(error)
        return "the location of the corruption is unknown"

    def status(self, advance: ProgressCallback) -> SnapshotStatus:
        """Reads the whole file, and returns the hash, revision, key count and size that `etcdutl
        snapshot status` reports. Raises BboltError and SchemaError.
        """
        self._require_key_bucket()
        crc = 0
        last: bytes | None = None
        live: set[bytes] = set()
        for name in self.database.buckets:
            crc = google_crc32c.extend(crc, name)
            for keys, values in self._batches(name, advance):
                items = zip(keys, values, strict=True)
                crc = google_crc32c.extend(crc, b"".join(chain.from_iterable(items)))
                if name == schema.KEY:
                    last = keys[-1]
                    records = RecordBatch(*schema.split_revisions(keys), values)
                    if any(records.are_tombstones):
                        for key, is_tombstone in zip(
                            records.keys(), records.are_tombstones, strict=True
                        ):
                            (live.discard if is_tombstone else live.add)(key)
                    else:
                        live.update(records.keys())
        return SnapshotStatus(
            crc,
            0 if last is None else schema.unpack_revision(last).main,
            len(live),
            self.database.size,
            self.meta().get(schema.STORAGE_VERSION, b"").decode(errors="replace"),
        )

    def verify(self, advance: ProgressCallback) -> None:
        """Checks every page, key and record. Raises BboltError and SchemaError."""
        page_checker = PageUsageChecker(self.database)
        for name in self.database.buckets:
            if name == schema.KEY:
                for records in self.records(advance, page_checker.visit):
                    records.parse()
                continue
            check = _VALIDATORS_BY_BUCKET.get(name)
            for keys, values in self._batches(name, advance, page_checker.visit):
                if check is not None:
                    for item in zip(keys, values, strict=True):
                        check(item)
        page_checker.finish()
        self._require_key_bucket()

    def _require_key_bucket(self) -> None:
        """Raises SchemaError if the `key` bucket is missing, which would look like no keys."""
        if schema.KEY not in self.database.buckets:
            raise SchemaError("not an etcd database: bucket key is missing")

    def meta(self) -> dict[bytes, bytes]:
        """Returns the contents of the `meta` bucket."""
        return dict(self.database.items(schema.META))

    def records(
        self, advance: ProgressCallback, visit: PageVisitor | None = None
    ) -> Iterator[RecordBatch]:
        """Yields the records of the `key` bucket in batches of a few hundred, without parsing them.

        Raises BboltError and SchemaError.
        """
        self._require_key_bucket()
        for keys, values in self._batches(schema.KEY, advance, visit):
            yield RecordBatch(*schema.split_revisions(keys), values)

    def preview_records(self, since: int) -> Iterator[RecordBatch] | None:
        """Like `records`, but skips the pages that end before the revision `since`. Returns None if
        the records are too expensive to read twice.
        """
        start = schema.pack_revision(since) if since > 0 else b""
        batches = self._batches(schema.KEY, lambda _: None, start=start)
        return (RecordBatch(*schema.split_revisions(keys), values) for keys, values in batches)

    def records_containing(self, text: bytes, advance: ProgressCallback) -> Iterator[RecordBatch]:
        """Yields the records of each page that contains `text`, and of the last page, with little
        resident memory. Raises BboltError and SchemaError.
        """
        self._require_key_bucket()
        mapped_bytes = 0

        def visit(_page: int, count: int) -> None:
            nonlocal mapped_bytes
            mapped_bytes += count * self.database.meta.page_size
            if mapped_bytes >= _READ_BYTES:
                self.database.release_memory()
                advance(mapped_bytes)
                mapped_bytes = 0

        for keys, values in self.database.pages(schema.KEY, visit, text):
            if keys:
                yield RecordBatch(*schema.split_revisions(keys), values)

    def compacted_revision(self) -> int:
        """Returns the oldest revision that can be read, or 0. Raises SchemaError."""
        meta = self.meta()
        names = meta.keys() & {schema.FINISHED_COMPACTION, schema.SCHEDULED_COMPACTION}
        return max((schema.unpack_revision(meta[name]).main for name in names), default=0)

    def saved_at(self) -> int:
        """Returns the Unix time at which rusd saved the snapshot, or 0 if that is not recorded."""
        return int.from_bytes(self.meta().get(schema.SAVED_AT, b""), "big")

    def is_from_rusd(self) -> bool:
        """Returns whether rusd wrote this database, and etcd has not run on it since.

        The mark is a cluster version above the storage version, which all versions of rusd write.
        `etcdutl snapshot restore` keeps both. A running etcd raises the storage version to its
        cluster version, or records an older cluster version. A bucket of rusd's own could not be
        the mark, because it would outlive a return to etcd, and spoil the next migration.
        """
        storage = self.meta().get(schema.STORAGE_VERSION)
        cluster = dict(self.database.items(schema.CLUSTER)).get(schema.CLUSTER_VERSION, b"")
        return storage == schema.SCHEMA_VERSION.encode() and cluster.startswith(b"3.7.")

    def is_bumped_by_etcdutl(self) -> bool:
        """Returns whether `etcdutl snapshot restore --bump-revision` has raised the revision. It
        appends an empty record, and schedules a compaction there. Raises SchemaError.
        """
        bumped = schema.pack_revision(self.compacted_revision())
        pages = self.database.pages(schema.KEY, containing=bumped)
        return any((bumped, b"") in zip(keys, values, strict=True) for keys, values in pages)

    def leases(self) -> Iterator[Lease]:
        """Yields the leases. Raises SchemaError for an invalid one."""
        return map(_parse_lease, self.database.items(schema.LEASE))

    def alarms(self) -> Iterator[AlarmMember]:
        """Yields the active alarms. Raises SchemaError for an invalid one."""
        return map(_parse_alarm, self.database.items(schema.ALARM))

    def users(self) -> Iterator[BucketItem]:
        """Yields each user's name and serialized `User`. Raises SchemaError for an invalid one."""
        return map(_check_user, self.database.items(schema.AUTH_USERS))

    def roles(self) -> Iterator[BucketItem]:
        """Yields each role's name and serialized `Role`. Raises SchemaError for an invalid one."""
        return map(_check_role, self.database.items(schema.AUTH_ROLES))

    def prefix_quota_rows(self) -> Iterator[BucketItem]:
        """Yields the prefix quotas' state table rows. Raises SchemaError for an invalid one."""
        return map(_check_prefix_quota, self.database.items(schema.QUOTAS))

    def setting_rows(self) -> Iterator[BucketItem]:
        """Yields the rows of the cluster's settings. Raises SchemaError for an invalid one."""
        return map(_check_setting, self.database.items(schema.SETTINGS))

    def seal(self) -> bytes:
        """Returns the CAs as encrypted to the recovery key; empty if the file has none."""
        return dict(self.database.items(schema.SEAL)).get(schema.SEAL, b"")

    def member_keys(self) -> dict[int, bytes]:
        """Returns the public keys of the members that the cluster had. Raises SchemaError."""
        return {_parse_member_id(id_): key for id_, key in self.database.items(schema.MEMBER_KEYS)}

    def former_members(self) -> tuple[set[int], set[str]]:
        """Returns the IDs of all members that the cluster has had, and the peer URLs of the last
        ones. Raises SchemaError.
        """
        members = dict(self.database.items(schema.MEMBERS))
        removed = dict(self.database.items(schema.MEMBERS_REMOVED))
        try:
            urls = {url for each in members.values() for url in json.loads(each)["peerURLs"]}
        except (ValueError, KeyError, TypeError):
            raise SchemaError("bucket members: a member cannot be read") from None
        return set(map(_parse_member_id, members | removed)), urls

    def auth(self) -> dict[bytes, bytes]:
        """Returns the contents of the `auth` bucket: the enabled flag and the auth revision."""
        return dict(self.database.items(schema.AUTH))

    def extra_state_rows(self) -> list[BucketItem]:
        """Returns rusd-specific metadata rows that a restore adds to the new database. A plain
        snapshot file has none; point-in-time recovery overrides this.
        """
        return []

    def _batches(
        self,
        bucket: bytes,
        advance: ProgressCallback,
        visit: PageVisitor | None = None,
        start: bytes = b"",
    ) -> Iterator[tuple[list[bytes], list[bytes]]]:
        """Yields a bucket's keys and values in batches, which are cheaper to process than single
        items.
        """
        keys: list[bytes] = []
        values: list[bytes] = []
        pages = 0
        for page_keys, page_values in self.database.pages(bucket, visit, start=start):
            keys += page_keys
            values += page_values
            pages += 1
            if pages == _PAGES_PER_BATCH:
                yield keys, values
                advance(_approximate_size(keys, values))
                keys = []
                values = []
                pages = 0
        if keys:
            yield keys, values
            advance(_approximate_size(keys, values))


_ITEM_OVERHEAD_BYTES: Final = 16


def _approximate_size(keys: list[bytes], values: list[bytes]) -> int:
    """Returns the approximate size of items in the file, in bytes."""
    return _ITEM_OVERHEAD_BYTES * len(keys) + sum(map(len, keys)) + sum(map(len, values))


def _parse_message(kind: type[Message], bucket: bytes, key: bytes, data: bytes) -> Message:
    try:
        return kind.FromString(data)
    except DecodeError:
        raise SchemaError(f"bucket {bucket.decode()}: {key[:64]!r} cannot be read") from None


def _parse_member_id(text: bytes) -> int:
    if not re.fullmatch(rb"[0-9a-f]{1,16}", text):
        raise SchemaError(f"{text[:64]!r} is not the ID of a member")
    return int(text, 16)


def _parse_lease(item: BucketItem) -> Lease:
    lease = _parse_message(Lease, schema.LEASE, *item)
    assert isinstance(lease, Lease)
    if lease.ID.to_bytes(8, "big", signed=True) != item[0]:
        raise SchemaError(f"bucket lease: {item[0].hex()} has lease {lease.ID:x}")
    return lease


def _parse_alarm(item: BucketItem) -> AlarmMember:
    alarm = _parse_message(AlarmMember, schema.ALARM, item[0], item[0])
    assert isinstance(alarm, AlarmMember)
    return alarm


def _check_user(item: BucketItem) -> BucketItem:
    user = _parse_message(User, schema.AUTH_USERS, *item)
    assert isinstance(user, User)
    return _check_name(schema.AUTH_USERS, item, user.name)


def _check_role(item: BucketItem) -> BucketItem:
    role = _parse_message(Role, schema.AUTH_ROLES, *item)
    assert isinstance(role, Role)
    return _check_name(schema.AUTH_ROLES, item, role.name)


def _check_setting(item: BucketItem) -> BucketItem:
    setting = _parse_message(Setting, schema.SETTINGS, *item)
    assert isinstance(setting, Setting)
    if item[0] != SETTING_ROW_PREFIX + setting.name.encode():
        raise SchemaError(f"bucket rusdSettings: key {item[0]!r} holds {setting.name!r}")
    return item


def _check_prefix_quota(item: BucketItem) -> BucketItem:
    quota = _parse_message(PrefixQuota, schema.QUOTAS, *item)
    assert isinstance(quota, PrefixQuota)
    if item[0] != QUOTA_ROW_PREFIX + quota.prefix:
        raise SchemaError(f"bucket rusdQuotas: key {item[0]!r} holds the prefix {quota.prefix!r}")
    return item


def _check_name(bucket: bytes, item: BucketItem, name: bytes) -> BucketItem:
    try:
        item[0].decode()
    except UnicodeDecodeError:
        raise SchemaError(f"bucket {bucket.decode()}: {item[0]!r} is not valid UTF-8") from None
    if name != item[0]:
        raise SchemaError(f"bucket {bucket.decode()}: key {item[0]!r} holds the name {name!r}")
    return item


def _check_compaction_revision(item: BucketItem) -> None:
    if item[0] in (schema.SCHEDULED_COMPACTION, schema.FINISHED_COMPACTION):
        schema.unpack_revision(item[1])


_VALIDATORS_BY_BUCKET: Final[dict[bytes, Callable[[BucketItem], object]]] = {
    schema.LEASE: _parse_lease,
    schema.ALARM: _parse_alarm,
    schema.AUTH_USERS: _check_user,
    schema.AUTH_ROLES: _check_role,
    schema.QUOTAS: _check_prefix_quota,
    schema.META: _check_compaction_revision,
}
