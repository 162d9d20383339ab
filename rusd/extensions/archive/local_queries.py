"""Serves historical queries from a member's local backups, in the query worker's process.

Each query opens its backups anew, so that an idle worker does not keep deleted ones on the disk.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from rusd.mvcc.store.backend import Backend
from rusd.mvcc.store.metadata import read_store_metadata
from rusd.mvcc.store.stored_versions import stored_versions
from rusd.pb import insight_pb2 as pb
from rusd.pb.kv_pb2 import Event, KeyValue
from rusd.pb.ranges import key_range
from rusd.storage.engine import open_read_only
from rusd.storage.manifest import live_files

_PAGE_BYTES: Final = 2 << 20
_PAGE_REVISIONS: Final = 1000


def respond(message: bytes) -> bytes:
    """Returns the serialized response to a `LocalQuery`. Raises OSError."""
    query = pb.LocalQuery.FromString(message)
    paths = [Path(each.decode(errors="surrogateescape")) for each in query.paths]
    if query.HasField("keys_at"):
        return _keys_at(paths[0], query.keys_at).SerializeToString()
    if query.HasField("history"):
        return _history(paths, query.history).SerializeToString()
    return _last_deletion(paths, query.last_deletion).SerializeToString()


@contextmanager
def _opened(path: Path) -> Iterator[Backend]:
    # Safety: if the MANIFEST is corrupt, this raises. RocksDB might silently open an older state.
    live_files(path)
    with open_read_only(path) as backend:
        yield backend


def _keys_at(path: Path, request: pb.KeysAtRequest) -> pb.KeysAtResponse:
    start, end = key_range(request.key, request.range_end)
    start = max(start, request.after_key and request.after_key + b"\0")
    response = pb.KeysAtResponse(revision=request.at.revision)
    size = 0
    with _opened(path) as backend:
        for each in stored_versions(backend, start, end):
            if each.put_at <= response.revision < each.ended_at:
                if size > _PAGE_BYTES:
                    response.more = True
                    break
                response.kvs.append(kv := each.load(backend))
                size += kv.ByteSize()
    return response


def _history(paths: Sequence[Path], request: pb.ArchivedHistoryRequest) -> pb.HistoryResponse:
    limit = min(request.limit or 100, _PAGE_REVISIONS)
    response = pb.HistoryResponse()
    size = 0
    for event in _events(paths, request.key, request.before or 1 << 63):
        if len(response.revisions) == limit or size > _PAGE_BYTES:
            response.more = True
            break
        size += response.revisions.add(event=event).ByteSize()
    return response


def _events(paths: Sequence[Path], key: bytes, before: int) -> Iterator[Event]:
    """Yields the changes of a key below the revision `before`, newest first, and each once."""
    for path in paths:
        with _opened(path) as backend:
            for each in reversed(list(stored_versions(backend, *key_range(key)))):
                if each.is_deleted and each.ended_at < before:
                    before = each.ended_at
                    yield Event(type=Event.DELETE, kv=KeyValue(key=key, mod_revision=before))
                if each.put_at < before:
                    before = each.put_at
                    yield Event(kv=each.load(backend))


def _last_deletion(
    paths: Sequence[Path], request: pb.LastDeletionRequest
) -> pb.LastDeletionResponse:
    """Returns the last known revision before a key without a lease was deleted.

    `paths` begin with the current database. Keys with leases are left out, because their routine
    expiry would hide the deletion that the caller wants to undo.
    """
    keys = key_range(request.key, request.range_end)
    with _opened(paths[0]) as current:
        now = searched_from = read_store_metadata(current.state).revision
        for path in paths:
            with _opened(path) as backend:
                revision, compacted, _, _ = read_store_metadata(backend.state)
                # No backup has the revisions in a gap. A key that was live before it, and is
                # missing now, was deleted there.
                has_gap = revision < searched_from
                live = (x.key for x in stored_versions(current, *keys) if x.ended_at > now)
                next_live: bytes | None = b""
                found = 0
                for each in stored_versions(backend, *keys):
                    is_deleted = each.is_deleted
                    if has_gap and each.ended_at > revision:
                        while next_live is not None and next_live < each.key:
                            next_live = next(live, None)
                        is_deleted = next_live != each.key
                    if is_deleted and each.ended_at - 1 > found and not each.load(backend).lease:
                        found = each.ended_at - 1
            if found:
                return pb.LastDeletionResponse(revision_before=found, is_in_gap=found == revision)
            searched_from = compacted
    return pb.LastDeletionResponse()
