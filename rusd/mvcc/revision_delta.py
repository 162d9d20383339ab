"""Changes since a revision, for reads of the past. Kubernetes reads a list in pages, all at the
first page's revision: what was found for one page is kept for the next.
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
"""Events between two yields: about half a millisecond."""

_KEPT_REVISIONS: Final = 8
_KEPT_KEYS: Final = 50_000
"""Up to so many changed keys are kept for a revision."""


class Changed(NamedTuple):
    """Keys that have changed since a revision, in order."""

    keys: list[bytes]
    rows: list[bytes]
    """For each key, the row of its event as of that revision; NO_REVISION if it was not live."""


class Changes:
    """All that has changed since a revision."""

    def __init__(self, revision: int) -> None:
        self.until = revision
        """The last revision whose changes are here."""
        self._rows: dict[bytes, bytes] = {}
        """By key, the row of the event that its first change replaced."""
        self._deleted: set[bytes] = set()
        """The changed keys that are not live at the revision `until`."""
        self._keys: list[bytes] = []

    @property
    def number(self) -> int:
        return len(self._keys)

    def follow(self, events: Rdict, now: int) -> Generator[None, None, None]:
        """Adds the changes up to the revision `now`. Other reads must wait for the last step."""
        rows, deleted = self._rows, self._deleted
        # Beyond the keyspace's revision there may be events that a large delete writes ahead.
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
        """The changed keys of [start, end), and how many of them are live at `until`."""
        first = bisect_left(self._keys, start)
        keys = self._keys[first : None if end is None else bisect_left(self._keys, end, first)]
        live = len(keys) - len(self._deleted.intersection(keys))
        return Changed(keys, list(map(self._rows.__getitem__, keys))), live


class Pasts:
    """The changes since the revisions that were read last: the next page of a list needs them."""

    def __init__(self) -> None:
        self._kept: OrderedDict[int, Changes] = OrderedDict()

    def take(self, revision: int) -> Changes:
        """The known changes since a revision. The caller gives them back with `keep`."""
        kept = self._kept.pop(revision, None)
        return Changes(revision) if kept is None else kept

    def keep(self, revision: int, changes: Changes) -> None:
        if changes.number <= _KEPT_KEYS:
            self._kept[revision] = changes
            if len(self._kept) > _KEPT_REVISIONS:
                self._kept.popitem(last=False)
