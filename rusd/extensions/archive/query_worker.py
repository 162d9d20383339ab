"""The worker process that serves historical queries from the archive.

    python -m rusd.extensions.archive.query_worker URL KEY-FILE TIMELINE

A member starts this process on demand, because reading an archive is slow. It reads requests from
stdin and writes responses to stdout (see `query_client`). It caches the history of the last query's
keys, which the next query often needs again.
"""

import os
import signal
import sys
import tempfile
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator
from operator import itemgetter
from pathlib import Path
from shutil import rmtree
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple, NoReturn

from rusd.extensions.archive import local_queries
from rusd.extensions.archive.catalog import (
    BaseBackup,
    Catalog,
    StoredTimeline,
    describe_end,
    read_base_backups,
)
from rusd.extensions.archive.codec import Keyring
from rusd.extensions.archive.errors import ArchiveError, GapError, TargetError
from rusd.extensions.archive.layout import list_since_newest_base
from rusd.extensions.archive.objectstore.connect import open_store
from rusd.extensions.archive.objectstore.interface import ObjectStore
from rusd.extensions.archive.query_client import (
    QUERY_KEYS_AT,
    QUERY_LOCAL,
    REQUEST_HEADER,
    RESPONSE_HEADER,
)
from rusd.extensions.archive.restore import (
    NEWEST_TARGET,
    READ_ERRORS,
    BackupChain,
    RecoveryTarget,
    no_progress,
    recovery_point_at_end,
)
from rusd.mvcc.store.encoding import REVISION_STRUCT, U64
from rusd.pb import insight_pb2 as pb
from rusd.pb.kv_pb2 import Event, KeyValue
from rusd.pb.ranges import key_range

_MAX_HISTORY_BYTES: Final = 512 << 20
"""The maximum total size of the archived revisions that are loaded for a queried key range. They
are all held in memory.
"""
_PAGE_BYTES: Final = 2 << 20
_PAGE_REVISIONS: Final = 1000
_STORE_RETRY_TIMEOUT_S: Final = 20.0
_MAX_REVISION: Final = 2**63 - 1


class KeyEvent(NamedTuple):
    """One put or delete of a key, read from the archive."""

    revision: int
    key: bytes
    value: bytes | None
    """A serialized KeyValue; None for a deletion."""


class ContiguousHistory:
    """The archived puts and deletes of a key range, from one base backup up to the first missing
    change or the end of the archive.
    """

    def __init__(
        self, chain: BackupChain, start: bytes, end: bytes | None, last_revision: int
    ) -> None:
        """Loads the events of the keys in [`start`, `end`) up to `last_revision` from `chain`, a
        downloaded base backup with its later changes. Raises `READ_ERRORS`.
        """
        self.chain = chain
        self.base = chain.base.manifest
        self.last_revision = min(last_revision, chain.last_header.end.revision)
        self.events: list[KeyEvent] = []
        size = 0
        with chain.open(recovery_point_at_end(chain.last_header)) as backup:
            for records in backup.records(lambda _: None):
                for row, is_tombstone, value, key in zip(*records, records.keys(), strict=True):
                    if start <= key and (end is None or key < end):
                        revision = REVISION_STRUCT.unpack(row)[0]
                        if revision <= last_revision:
                            event = KeyEvent(revision, key, None if is_tombstone else value)
                            self.events.append(event)
                            size += len(value)
                if size > _MAX_HISTORY_BYTES:
                    raise ArchiveError("the range has too many keys: use a longer prefix")
            writers = [
                (U64.unpack(name[-U64.size :])[0], user)
                for name, user in backup.revision_author_rows()
            ]
        self.revision_authors = sorted((at, user.decode()) for at, user in writers)
        labels = [(each.last, each.time // 1000) for each in chain.changes() if each.time]
        self.revision_times = [(self.base.end.revision, self.base.time // 1000), *labels]
        """Pairs of a revision and a Unix time in seconds by which that revision had been
        written.
        """
        self.revision_times = [each for each in self.revision_times if each[0] <= last_revision]
        chain.discard_base()

    def adjacent_revisions(self, revision: int) -> tuple[int, int]:
        """Returns the nearest earlier and later revisions at which the key range differs from its
        state at `revision`.

        These are the revision just before the range's last change, and the revision of its next
        change. Each is 0 if there is none.
        """
        at = bisect_right(self.events, revision, key=itemgetter(0))
        before = self.events[at - 1].revision - 1 if at else 0
        later = self.events[at].revision if at < len(self.events) else 0
        return (before if before >= self.base.end.revision else 0), later

    def keys_at(self, revision: int, after: bytes) -> Iterator[KeyValue]:
        """Returns the keys at a revision in order, starting after the key `after`."""
        live: dict[bytes, bytes] = {}
        for event in self.events:
            if event.revision > revision:
                break
            if event.value is None:
                live.pop(event.key, None)
            else:
                live[event.key] = event.value
        return (KeyValue.FromString(live[key]) for key in sorted(live) if key > after)


class ArchivedKeyRange:
    """The archived history of a key range, loaded into memory to serve historical queries. It may
    span several base backups and timelines.
    """

    def __init__(
        self, catalog: Catalog, name: str, start: bytes, end: bytes | None, since: RecoveryTarget
    ) -> None:
        """Downloads the history of the keys in [`start`, `end`), from the point `since` onward. It
        reads the timeline `name`, and its ancestors up to where it branched off. Raises
        `READ_ERRORS`.
        """
        self.start = start
        self.end = end
        self._scratch = TemporaryDirectory(prefix="rusd-archive-")
        self._timeline = catalog.choose_timeline(name)
        self._histories: list[ContiguousHistory] = []
        bases = _base_backups_with_ancestors(catalog, self._timeline)
        if not bases:
            raise TargetError("the archive has no base backup yet")
        usable = since.usable_bases([base for _, base, _ in bases])
        first = next((at for at, each in enumerate(bases) if usable and each[1] is usable[0]), 0)
        self.starts_at_oldest_base = not first
        for timeline, base, last_revision in bases[first:]:
            if self._histories and self._histories[-1].chain.covers(base):
                continue
            chain = BackupChain(catalog, timeline, base, Path(self._scratch.name))
            chain.download_segments(NEWEST_TARGET, no_progress)
            chain.download_base(no_progress)
            self._histories.append(ContiguousHistory(chain, start, end, last_revision))
        self._revision_times = sorted(
            {each for history in self._histories for each in history.revision_times}
        )

    def close(self) -> None:
        """Deletes the downloaded files."""
        self._scratch.cleanup()

    def starts_before(self, target: RecoveryTarget) -> bool:
        """Returns whether the loaded history starts before the revision or time `target`, or where
        the archive's recovery window starts.
        """
        first = self._histories[0]
        return self.starts_at_oldest_base or (
            first.base.end.revision != target.revision
            and bool(target.usable_bases([first.chain.base]))
        )

    def reaches(self, target: RecoveryTarget) -> bool:
        """Returns whether the loaded history has all changes up to `target`."""
        chain = self._histories[-1].chain
        return chain.timeline is self._timeline and target.is_reached(chain.last_header)

    def is_current(self, store: ObjectStore) -> bool:
        """Returns whether nothing has been archived since it was loaded. Raises StoreError."""
        now = list_since_newest_base(store, self._timeline.name)
        then = self._timeline.listing
        return now.last_sequence == then.last_sequence and now.manifests == then.manifests

    def locate(
        self, target: RecoveryTarget, current_revision: int
    ) -> tuple[ContiguousHistory, int]:
        """Resolves `target` to a revision. Returns the gap-free part of the loaded history that
        contains it, and that revision.

        `current_revision` is the running cluster's revision. Raises ArchiveError if the archive
        does not cover `target`.
        """
        history = next(
            (each for each in self._histories[::-1] if target.usable_bases([each.chain.base])), None
        )
        if history is None:
            start = describe_end(self._histories[0].base)
            raise TargetError(f"the archive starts at {start}. Use that revision, or a later point")
        chain = history.chain
        revision = target.revision
        if revision is None:
            point = chain.locate(target)
            revision = _MAX_REVISION if point is None else point.revision
        if revision <= history.last_revision:
            return history, revision
        if chain.gap_reason or chain.timeline is not self._timeline:
            reason = chain.gap_reason or "the cluster was restored or rolled back"
            raise GapError(
                f"the archive has a gap after revision {history.last_revision}: {reason}"
            )
        # The target lies after the archive's end, which for an idle cluster is up to a minute ago.
        # A target time can still be served if the archive has the cluster's current revision,
        # because no key has changed since then.
        if target.time_ms is None or history.last_revision < current_revision:
            raise TargetError(f"the archive ends at {describe_end(chain.last_header)}")
        return history, history.last_revision

    def events(self) -> Iterator[KeyEvent]:
        """Yields all loaded puts and deletes of the key range, newest first."""
        before = _MAX_REVISION
        for history in reversed(self._histories):
            for event in reversed(history.events):
                if event.revision < before:
                    yield event
            before = min([before, *(event.revision for event in history.events[:1])])

    def time_of(self, revision: int) -> int:
        """Returns the Unix time at which a revision was written; 0 if that is not known."""
        at = bisect_left(self._revision_times, revision, key=itemgetter(0))
        if not 0 < at < len(self._revision_times):
            return 0
        _, committed_at = self._revision_times[at]
        return committed_at

    def author_of(self, revision: int) -> str:
        """Returns the user who wrote a revision; empty if that is not known."""
        for history in reversed(self._histories):
            at = bisect_right(history.revision_authors, revision, key=itemgetter(0))
            # Each `history` is a run of archived revisions without gaps. Do not extend its last
            # author beyond its end, because another user may have written the revisions that
            # follow.
            if at and revision <= history.last_revision:
                _, author = history.revision_authors[at - 1]
                return author
        return ""


def _base_backups_with_ancestors(
    catalog: Catalog, descendant: StoredTimeline
) -> list[tuple[StoredTimeline, BaseBackup, int]]:
    """Returns the base backups of the timeline `descendant` and of its ancestors, oldest first.

    Each item is (timeline, base backup, last revision), where the last revision is the one up to
    which that timeline has the same history as `descendant`.
    """
    found: list[tuple[StoredTimeline, BaseBackup, int]] = []
    seen: set[str] = set()
    timeline: StoredTimeline | None = descendant
    last_revision = _MAX_REVISION
    while timeline is not None and timeline.header is not None and timeline.name not in seen:
        seen.add(timeline.name)
        bases = read_base_backups(catalog.store, catalog.keyring, timeline.listing).valid
        shared = [each for each in bases if each.manifest.end.revision <= last_revision]
        found[:0] = [(timeline, base, last_revision) for base in shared]
        last_revision = min(last_revision, timeline.header.parent.shared_revision)
        timeline = catalog.parent_of(timeline)
    return found


class QueryServer:
    """Serves historical queries from the archive, one at a time."""

    def __init__(self, store: ObjectStore, keyring: Keyring, timeline: str) -> None:
        """Creates a server that reads from `store`. `timeline` names the archive timeline that the
        cluster currently writes to.
        """
        self._store = store
        self._keyring = keyring
        self._timeline = timeline
        self._cached: ArchivedKeyRange | None = None

    def respond(self, kind: int, request: bytes, current_revision: int) -> bytes:
        """Runs the serialized query `request`, whose `kind` is `QUERY_KEYS_AT` or `QUERY_HISTORY`,
        and returns the serialized response. `current_revision` is the running cluster's revision.
        Raises `READ_ERRORS`.
        """
        if kind == QUERY_KEYS_AT:
            keys_at = pb.KeysAtRequest.FromString(request)
            return self._keys_at(keys_at, current_revision).SerializeToString()
        return self._history(pb.ArchivedHistoryRequest.FromString(request)).SerializeToString()

    def close(self) -> None:
        """Discards the key history cached from the last query, and deletes its downloaded files."""
        if self._cached is not None:
            self._cached.close()
        self._cached = None

    def _load_key_range(
        self,
        start: bytes,
        end: bytes | None,
        since: RecoveryTarget,
        is_settled: Callable[[ArchivedKeyRange], bool],
    ) -> ArchivedKeyRange:
        """Returns the archived history of the keys in [`start`, `end`) from `since` on.

        The cached one is used if nothing newer has been archived, or if it `is_settled`: newer
        changes cannot alter the response.
        """
        cached = self._cached
        if (
            cached is not None
            and (cached.start, cached.end) == (start, end)
            and cached.starts_before(since)
            and (is_settled(cached) or cached.is_current(self._store))
        ):
            return cached
        del cached
        # Free the cached history before loading the next, so that both are never in memory
        # together.
        self.close()
        catalog = Catalog(self._store, self._keyring)
        self._cached = ArchivedKeyRange(catalog, self._timeline, start, end, since)
        return self._cached

    def _keys_at(self, request: pb.KeysAtRequest, current_revision: int) -> pb.KeysAtResponse:
        start, end = key_range(request.key, request.range_end)
        target = _recovery_target(request.at)

        def is_settled(cached: ArchivedKeyRange) -> bool:
            if not cached.reaches(target):
                return False
            if request.after_key:
                # `after_key` marks a request for a page after the first. The cache reaches the
                # target, so it has the right keys. It may only lack the revision of the next change
                # after the target, if that change was archived after the cache was loaded. Only the
                # first page needs that revision.
                return True
            history, revision = cached.locate(target, current_revision)
            _, later = history.adjacent_revisions(revision)
            return later != 0

        archived = self._load_key_range(start, end, target, is_settled)
        history, revision = archived.locate(target, current_revision)
        response = pb.KeysAtResponse(revision=revision, time=archived.time_of(revision))
        response.earlier, response.later = history.adjacent_revisions(revision)
        size = 0
        for kv in history.keys_at(revision, request.after_key):
            if size > _PAGE_BYTES:
                response.more = True
                break
            response.kvs.append(kv)
            size += len(kv.key) + len(kv.value)
        return response

    def _history(self, request: pb.ArchivedHistoryRequest) -> pb.HistoryResponse:
        start, end = key_range(request.key)
        limit = min(request.limit or 100, _PAGE_REVISIONS)
        since = _recovery_target(request.since)
        until = RecoveryTarget(revision=request.before - 1) if request.before else NEWEST_TARGET
        archived = self._load_key_range(start, end, since, lambda cached: cached.reaches(until))
        response = pb.HistoryResponse()
        size = 0
        for event in archived.events():
            if request.before and event.revision >= request.before:
                continue
            if len(response.revisions) == limit or size > _PAGE_BYTES:
                response.more = True
                break
            response.revisions.append(_revision_message(archived, event))
            size += len(event.value or b"")
            if event.revision <= (since.revision or _MAX_REVISION) and (
                since.time_ms is None or 1000 * archived.time_of(event.revision) <= since.time_ms
            ):
                # This event was the key's state at `since`, or its time is unknown. In both cases,
                # omit the older events.
                break
        return response


def _revision_message(archived: ArchivedKeyRange, change: KeyEvent) -> pb.Revision:
    if change.value is None:
        event = Event(type=Event.DELETE, kv=KeyValue(key=change.key, mod_revision=change.revision))
    else:
        event = Event(kv=KeyValue.FromString(change.value))
    return pb.Revision(
        event=event,
        time=archived.time_of(change.revision),
        user=archived.author_of(change.revision),
        create_time=archived.time_of(event.kv.create_revision),
    )


def _recovery_target(point: pb.HistoryPoint) -> RecoveryTarget:
    if point.WhichOneof("point") == "time":
        return RecoveryTarget(time_ms=1000 * point.time)
    return RecoveryTarget(revision=point.revision) if point.revision > 0 else NEWEST_TARGET


def main(url: str, key_file: str, timeline: str) -> None:
    """Serves queries until stdin is closed."""
    with TemporaryDirectory(prefix="rusd-archive-") as directory:
        # Backups are decrypted into temporary files. Keep them all in one directory, which is
        # deleted when the member terminates this process.
        tempfile.tempdir = directory
        signal.signal(signal.SIGTERM, lambda *_: _clean_up_and_exit(directory))
        _serve(url, key_file, timeline)


def _clean_up_and_exit(directory: str) -> NoReturn:
    """Deletes `directory` and exits immediately, without waiting for downloads."""
    moved = f"{directory}-old"
    # Rename the directory first, so that no more files can be created under its path while it is
    # being deleted.
    os.rename(directory, moved)
    rmtree(moved, ignore_errors=True)
    os._exit(0)


def _serve(url: str, key_file: str, timeline: str) -> None:
    source = sys.stdin.buffer
    target = sys.stdout.buffer
    server: QueryServer | None = None
    while header := source.read(REQUEST_HEADER.size):
        kind, revision, size = REQUEST_HEADER.unpack(header)
        request = source.read(size)
        try:
            if kind == QUERY_LOCAL:
                response = local_queries.respond(request)
            else:
                server = server or QueryServer(
                    open_store(url, _STORE_RETRY_TIMEOUT_S), Keyring.load(key_file), timeline
                )
                response = server.respond(kind, request, revision)
            status = 0
        except READ_ERRORS as error:
            response = str(error).encode()
            status = 1
        target.write(RESPONSE_HEADER.pack(status, len(response)) + response)
        target.flush()


if __name__ == "__main__":
    main(*sys.argv[1:])
