"""Tracks the keys that have changed since a revision, for reads at that revision.

Kubernetes reads a list in pages, all at the first page's revision, so the result for one page is
cached for the next.
"""

from bisect import bisect_left
from collections import OrderedDict, deque
from collections.abc import Generator
from itertools import islice
from typing import Final, NamedTuple

from rocksdict import Rdict

from rusd.mvcc.encoding import DELETED, REVISION, event_key
from rusd.mvcc.sorted_keys import merged
from rusd.mvcc.tombstone_blocks import events_in

_SLICE: Final = 1000
"""Events per step: about half a millisecond."""

_KEPT_REVISIONS: Final = 8
_KEPT_KEYS: Final = 50_000
"""A delta with more changed keys than this is not cached."""


class Changed(NamedTuple):
    """The keys that have changed since a revision, sorted, with their state at that revision."""

    keys: list[bytes]
    rows: list[bytes]
    """For each key, the row key of its event as of that revision; `NO_REVISION` if it was
    not live.
    """


class Changes:
    """All changes to the keyspace between a base revision and `last_revision`."""

    def __init__(self, revision: int) -> None:
        self.until = revision
        """The last revision whose changes are included."""
        self._rows: dict[bytes, bytes] = {}
        """For each key, the row key of the event that its first change replaced."""
        self._deleted: set[bytes] = set()
        """The changed keys that are not live at `last_revision`."""
        self._keys: list[bytes] = []

    @property
    def number(self) -> int:
        return len(self._keys)

    def follow(self, events: Rdict, now: int) -> Generator[None, None, None]:
        """Incrementally adds the changes up to `revision`. The delta is unusable until the last
        step.
        """
        rows, deleted = self._rows, self._deleted
        # Stop at the keyspace's revision: a bulk delete may have staged events beyond it.
        bounds = REVISION.pack(self.until + 1, 0), REVISION.pack(now + 1, 0)
        later = events_in(events, *bounds)
        runs = deque([self._keys])
        while step := list(islice(later, _SLICE)):
            known = len(rows)
            for _, value in step:
                key = event_key(value[12:])
                rows.setdefault(key, value[:12])
                if value[12] == DELETED:
                    deleted.add(key)
                else:
                    deleted.discard(key)
            if len(rows) > known:
                runs.append(sorted(islice(reversed(rows), len(rows) - known)))
            if len(step) == _SLICE:
                yield
        self._keys = yield from merged(runs)
        self.until = now

    def within(self, start: bytes, end: bytes | None) -> tuple[Changed, int]:
        """Returns the changed keys in [start, end), and how many are live at `last_revision`."""
        first = bisect_left(self._keys, start)
        keys = self._keys[first : None if end is None else bisect_left(self._keys, end, first)]
        live = len(keys) - len(self._deleted.intersection(keys))
        return Changed(keys, list(map(self._rows.__getitem__, keys))), live


class Pasts:
    """An LRU cache of deltas by base revision, which serves the next page of a paginated list."""

    def __init__(self) -> None:
        self._kept: OrderedDict[int, Changes] = OrderedDict()

    def take(self, revision: int) -> Changes:
        """Removes and returns the delta for a revision, or a new one. Return it with `put`."""
        kept = self._kept.pop(revision, None)
        return Changes(revision) if kept is None else kept

    def keep(self, revision: int, changes: Changes) -> None:
        """Caches a delta unless it is too large, evicting the least recently used one if needed."""
        if changes.number <= _KEPT_KEYS:
            self._kept[revision] = changes
            if len(self._kept) > _KEPT_REVISIONS:
                self._kept.popitem(last=False)
