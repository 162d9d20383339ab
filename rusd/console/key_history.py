"""The history of a key, and the differences between two revisions."""

from bisect import bisect_left
from collections.abc import Generator, Iterator
from heapq import merge
from typing import Final, NamedTuple

from rusd.mvcc import tombstone_blocks
from rusd.mvcc.backend import backwards, get, row_if_any, row_in
from rusd.mvcc.encoding import (
    META_SIZE,
    NO_REVISION,
    REVISION,
    U64,
    delete_event,
    escape,
)
from rusd.mvcc.keyspace import Keyspace
from rusd.mvcc.ranges import check_revision
from rusd.mvcc.read_view import parse, past
from rusd.mvcc.revision_delta import Changed
from rusd.mvcc.state import Content
from rusd.pb.kv_pb2 import KeyValue
from rusd.pb.ranges import prefix_range

_MOST_BYTES: Final = 2 << 20
"""An answer ends with the item that makes it larger than this."""
_SLICE: Final = 20
"""Events that are read between two yields: a millisecond or two where they are not cached."""


_LIVE: Final = 0
"""In place of the revision that replaced an event, for the event of a live key."""


class Page(NamedTuple):
    """Events, the newest first, and whether there are older ones."""

    events: list[bytes]
    more: bool


def history(keyspace: Keyspace, key: bytes, before: int, most: int) -> Generator[None, None, Page]:
    """The events of a key before a revision, the newest first."""
    content = keyspace.content
    tables, now, compacted = content.tables, content.revision, content.compacted
    # Both show the tables as of now, whatever is written or swept before the last step.
    events, start = tables.events.snapshot(), escape(key)
    replaced = backwards(tables.history, start, start + U64.pack(before - 1))
    live = content.index.get(key)
    newest = [] if live is None else [(live[: REVISION.size], _LIVE)]
    deleted = yield from _deleted_together(content, key)
    found: list[bytes] = []
    size = following = 0
    for row, until in merge(newest, _places(replaced), deleted, reverse=True):
        main = REVISION.unpack(row)[0]
        # A large delete may be writing rows ahead.
        if main >= before or until > now:
            continue
        if until != _LIVE and until <= compacted:
            break
        parts = [row_in(events, row)[REVISION.size :]]
        if until != _LIVE and until != following and until < before:
            parts.insert(0, delete_event(key, until))
        following = main
        for part in parts:
            if len(found) == most or size > _MOST_BYTES:
                return Page(found, more=True)
            found.append(part)
            size += len(part)
        if len(found) % _SLICE == 0:
            yield
    return Page(found, more=False)


def _places(replaced: Iterator[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, int]]:
    """Of each replaced revision, its row in the events table, and the revision that replaced it."""
    for row, value in replaced:
        yield row[-8:] + value[8:], U64.unpack_from(value)[0]


def _deleted_together(
    content: Content, key: bytes
) -> Generator[None, None, list[tuple[bytes, int]]]:
    """As `_places`, for the revisions that ended with a large delete, the newest first."""
    found = []
    events = content.tables.events
    for place in reversed(content.packs):
        if place.first <= key <= place.last:
            row = get(events, place.row)
            keys, metas = (
                tombstone_blocks.unpack(row) if row is not None else ([], b"")
            )  # just swept
            at = bisect_left(keys, key)
            if keys[at : at + 1] == [key]:
                found.append((metas[at * META_SIZE :][: REVISION.size], place.main))
            yield
    return found


class Difference(NamedTuple):
    """A key with its items at two revisions; None where it was not live."""

    key: bytes
    before: KeyValue | None
    after: KeyValue | None


def differences(
    keyspace: Keyspace, prefix: bytes, after: bytes, revisions: tuple[int, int], most: int
) -> Generator[None, None, tuple[list[Difference], bool]]:
    """The keys with a prefix, after `after`, whose values or leases differ between two revisions;
    and whether there are more. Raises CompactedError and FutureRevisionError.
    """
    older, newer = sorted(revisions)
    check_revision(keyspace, newer)
    start, end = prefix_range(prefix)
    start = max(start, after and after + b"\0")
    tables = keyspace.tables
    latest, events = tables.latest.snapshot(), tables.events.snapshot()
    since_newer = dict(zip(*(yield from _changed(keyspace, start, end, newer)), strict=True))
    since_older = dict(zip(*(yield from _changed(keyspace, start, end, older)), strict=True))
    found: list[Difference] = []
    size = 0
    # A key that was live neither at a revision nor now may be missing in what has changed since.
    for number, key in enumerate(sorted(since_older.keys() | since_newer.keys())):
        if number % _SLICE == _SLICE - 1:
            yield
        row = since_older.get(key, NO_REVISION)
        # Changes since the snapshots were taken are looked up there.
        other = since_newer.get(key) or (row_if_any(latest, key) or NO_REVISION)[: REVISION.size]
        if row == other:
            continue
        items = [
            None if each == NO_REVISION else parse(row_in(events, each)[REVISION.size :])
            for each in (row, other)
        ]
        if _alike(*items):
            continue
        if len(found) == most or size > _MOST_BYTES:
            return found, True
        size += sum(len(each.value) for each in items if each is not None)
        found.append(Difference(key, *(items if revisions[0] == older else reversed(items))))
    return found, False


def _changed(
    keyspace: Keyspace, start: bytes, end: bytes | None, revision: int
) -> Generator[None, None, Changed]:
    """The keys of a range that have changed since a revision."""
    check_revision(keyspace, revision)
    if revision >= keyspace.revision:
        return Changed([], [])
    return (yield from past(keyspace, start, end, revision)).changed


def _alike(one: KeyValue | None, other: KeyValue | None) -> bool:
    if one is None or other is None:
        return one is other
    return one.value == other.value and one.lease == other.lease
