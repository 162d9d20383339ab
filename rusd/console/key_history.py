"""Reads the revision history of a key, and diffs the keyspace between two revisions."""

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
"""A page ends with the first item that takes it over this size."""
_SLICE: Final = 20
"""The number of events to read between two yields: 1 to 2 ms if they are not cached."""


_LIVE: Final = 0
"""The "replaced at" revision of a key's current event, which nothing has replaced."""


class Page(NamedTuple):
    """A page of a key's serialized events, newest first. `more` is set if older events exist."""

    events: list[bytes]
    more: bool


def history(keyspace: Keyspace, key: bytes, before: int, most: int) -> Generator[None, None, Page]:
    """Returns up to `limit` events of `key` with revisions below `before`, newest first.

    The generator yields between batches of reads. Compacted revisions are omitted.
    """
    content = keyspace.content
    tables, now, compacted = content.tables, content.revision, content.compacted
    # Both read a snapshot, so writes and compactions between the yields do not affect them.
    events, start = tables.events.snapshot(), escape(key)
    replaced = backwards(tables.history, start, start + U64.pack(before - 1))
    live = content.index.get(key)
    newest = [] if live is None else [(live[: REVISION.size], _LIVE)]
    deleted = yield from _deleted_together(content, key)
    found: list[bytes] = []
    size = following = 0
    for row, until in merge(newest, _places(replaced), deleted, reverse=True):
        main = REVISION.unpack(row)[0]
        # A large range delete in progress may have written rows for a future revision.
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
    """Maps rows of the history table to (row key in the events table, revision that replaced the
    event).
    """
    for row, value in replaced:
        yield row[-8:] + value[8:], U64.unpack_from(value)[0]


def _deleted_together(
    content: Content, key: bytes
) -> Generator[None, None, list[tuple[bytes, int]]]:
    """Returns (event row key, delete revision) for each large range delete that removed `key`,
    newest first.
    """
    found = []
    events = content.tables.events
    for place in reversed(content.packs):
        if place.first <= key <= place.last:
            row = get(events, place.row)
            keys, metas = (
                tombstone_blocks.unpack(row) if row is not None else ([], b"")
            )  # just removed by a compaction
            at = bisect_left(keys, key)
            if keys[at : at + 1] == [key]:
                found.append((metas[at * META_SIZE :][: REVISION.size], place.main))
            yield
    return found


class Difference(NamedTuple):
    """A key's KeyValue at two revisions; None where the key did not exist."""

    key: bytes
    before: KeyValue | None
    after: KeyValue | None


def differences(
    keyspace: Keyspace, prefix: bytes, after: bytes, revisions: tuple[int, int], most: int
) -> Generator[None, None, tuple[list[Difference], bool]]:
    """Returns the keys under `prefix` whose value or lease differs between two revisions.

    The result has up to `limit` keys greater than `after`, and a flag that is set if there are
    more. Raises CompactedError and FutureRevisionError.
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
    # A key that existed neither at a revision nor now may be absent from that revision's changes.
    for number, key in enumerate(sorted(since_older.keys() | since_newer.keys())):
        if number % _SLICE == _SLICE - 1:
            yield
        row = since_older.get(key, NO_REVISION)
        # For keys unchanged since the newer revision, the snapshot has the row.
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
    """Returns the keys in [start, end) that were modified after `revision`."""
    check_revision(keyspace, revision)
    if revision >= keyspace.revision:
        return Changed([], [])
    return (yield from past(keyspace, start, end, revision)).changed


def _alike(one: KeyValue | None, other: KeyValue | None) -> bool:
    if one is None or other is None:
        return one is other
    return one.value == other.value and one.lease == other.lease
