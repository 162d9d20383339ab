"""Writes archives as protos/archive.proto specifies them, with exact positions and times."""

import os
from collections.abc import Mapping, Sequence
from hashlib import sha256
from io import BytesIO
from pathlib import Path
from typing import Any

from zstandard import compress

from rusd.backup import bbolt, schema
from rusd.extensions.archive import layout
from rusd.extensions.archive.catalog import Catalog
from rusd.extensions.archive.codec import PLAINTEXT, Keyring
from rusd.extensions.archive.envelope import sign_and_serialize
from rusd.extensions.archive.event_encoding import encode_events
from rusd.extensions.archive.objectstore.directory import DirectoryStore
from rusd.mvcc.store.encoding import REVISION_STRUCT, U64
from rusd.pb import archive_pb2 as pb
from rusd.pb.kv_pb2 import KeyValue


def position(revision: int) -> pb.Position:
    return pb.Position(index=10 * revision, revision=revision)


class TimelineBuilder:
    """An unencrypted timeline that starts with a base backup at `revision`.

    Each segment holds one revision. Revision N has log index 10 N and Unix time 10 N seconds.
    """

    def __init__(self, root: Path, revision: int = 1, parent: pb.Parent | None = None) -> None:
        self.root = root
        self.store = DirectoryStore(root, create=False)
        self.name = layout.new_timeline_name(revision, 0)
        self.headers: dict[int, pb.Header] = {}
        """By revision, like the next four."""
        self.kvs: dict[int, KeyValue] = {}
        self.segments: dict[int, Path] = {}
        self.manifests: dict[int, Path] = {}
        self.snapshots: dict[int, Path] = {}
        self._revision = revision - 1
        self._parent = parent
        self._hash = b""
        self._live: dict[bytes, KeyValue] = {}
        self.write(b"", start=position(revision))
        self.back_up()

    def catalog(self) -> Catalog:
        return Catalog(self.store, Keyring())

    def write(
        self,
        key: bytes = b"k",
        value: bytes | None = b"v",
        changes: Sequence[pb.Changes] = (),
        since: int = 0,
        **fields: Any,
    ) -> None:
        """Adds a segment with a put, a delete (no value) or no event (no key). `changes` precede
        its time label, and `since` and `fields` override parts of that label and of the header.
        """
        revision = self._revision = self._revision + 1
        time = 10_000 * revision
        label = pb.Changes(time=time, since=since or time - 1, index=10 * revision, last=revision)
        messages = [*changes, label]
        if key:
            old = self._live.pop(key, KeyValue(create_revision=revision))
            kv = self.kvs[revision] = KeyValue(key=key, value=value)
            if value is not None:
                kv.MergeFrom(KeyValue(create_revision=old.create_revision, mod_revision=revision))
                self._live[key] = kv
            event = REVISION_STRUCT.pack(revision, 0), value is None, kv.SerializeToString()
            messages.insert(0, pb.Changes(events=[encode_events([event])]))
            label.MergeFrom(pb.Changes(entry_indexes=[label.index], entry_revisions=[revision]))
        payload = pb.Object(changes=messages).SerializeToString()
        start = position(revision - 1)
        fields = {"start": start, "complete_until": time, "clock_time": time, **fields}
        header = self.headers[revision] = pb.Header(
            timeline=self.name,
            parent=self._parent,
            sequence=len(self.headers) + 1,
            previous=self._hash,
            end=position(revision),
            time=time,
            content=pb.Content(raw_size=len(payload)),
            **fields,
        )
        segment, data = sign_and_serialize(header, PLAINTEXT, compress(payload))
        self._hash = segment.header_hash
        name = layout.segment_object_name(self.name, header.sequence, header.sequence)
        self.segments[revision] = self._save(name, data)

    def write_until(self, revision: int, bases: Sequence[int] = ()) -> None:
        """Puts the key `k` up to `revision`, with base backups at the revisions `bases`."""
        while self._revision < revision:
            self.write()
            if self._revision in bases:
                self.back_up()

    def back_up(
        self, buckets: Mapping[bytes, Mapping[bytes, bytes]] | None = None, **fields: Any
    ) -> None:
        """Adds a compacted base backup. `fields` are merged into its manifest."""
        last = self.headers[self._revision]
        records = {
            schema.pack_revision(kv.mod_revision): kv.SerializeToString()
            for kv in self._live.values()
        }
        meta = {
            schema.CONSISTENT_INDEX: U64.pack(last.end.index),
            schema.SCHEDULED_COMPACTION: schema.pack_revision(self._revision),
        }
        buckets = {schema.KEY: records, schema.META: meta, **(buckets or {})}
        items = [(name, sorted(bucket.items())) for name, bucket in buckets.items()]
        bbolt.write(file := BytesIO(), items, bbolt.measure(items))
        data = compress(file.getvalue())
        base = pb.Base(first_sequence=last.sequence, segment_hash=self._hash, latest_time=last.time)
        content = pb.Content(size=len(data), sha256=sha256(data).digest(), raw_size=file.tell())
        manifest = pb.Header()
        for part in last, pb.Header(base=base, content=content), pb.Header(**fields):
            manifest.MergeFrom(part)
        span = self.name, manifest.base.first_sequence, last.sequence
        name = layout.base_data_name(*span, is_encrypted=False)
        self.snapshots[self._revision] = self._save(name, data)
        manifest.base.version = self.store.stat(name).version
        _, data = sign_and_serialize(manifest, PLAINTEXT)
        self.manifests[self._revision] = self._save(layout.manifest_name(*span), data)

    def _save(self, name: str, data: bytes) -> Path:
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)
        return path


def corrupt(path: Path) -> None:
    """Overwrites a file with zeros. Its version changes even within one tick of the clock."""
    path.write_bytes(bytes(path.stat().st_size))
    os.utime(path, (0, 0))
