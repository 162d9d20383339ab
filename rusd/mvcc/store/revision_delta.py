"""Tracks the keys that have changed since a revision, for reads at that revision.

Kubernetes reads a list in pages, all at the first page's revision, so the result for one page is
cached for the next.
"""

from bisect import bisect_left
from collections import OrderedDict, deque
from itertools import islice
from typing import Final, NamedTuple

from rocksdict import Rdict

from rusd.mvcc.store.encoding import DELETE_EVENT_TAG, REVISION_STRUCT, event_key
from rusd.mvcc.store.sorted_keys import merge_sorted_runs
from rusd.mvcc.store.tombstone_blocks import scan_events
from rusd.runtime.steps import Steps, TimeSlice

_EVENTS_PER_STEP: Final = 1000
"""How many events are scanned before yielding to the event loop: about 0.5 ms of work."""

_MAX_CACHED_DELTAS: Final = 8
_MAX_CACHED_DELTA_KEYS: Final = 50_000
"""A `RevisionDelta` with more changed keys than this is not cached for the next page of a list."""

CHANGED_KEY_BYTES: Final = 250
"""The memory that tracking a changed key takes, beyond the key's length."""
_EVENT_COPIES: Final = 5
"""A paused scan holds about this many events: in RocksDB's blocks, and as Python objects."""


class ChangedKeys(NamedTuple):
    """The keys that have changed since a revision, sorted, with their state at that revision."""

    keys: list[bytes]
    rows: list[bytes]
    """For each changed key, the events table row that holds its old value; `NO_REVISION` if the key
    did not exist at the revision being read.
    """


class RevisionDelta:
    """The keys that changed between a base revision and `last_revision`, with the location of their
    old values.

    A read at the base revision uses it to undo those changes.
    """

    def __init__(self, revision: int) -> None:
        self.last_revision = revision
        """The last revision whose changes are included."""
        self._replaced_rows: dict[bytes, bytes] = {}
        """For each changed key, the events table row that holds its value at the base revision;
        `NO_REVISION` if it did not exist then.
        """
        self._deleted: set[bytes] = set()
        """The changed keys that are not live at `last_revision`."""
        self._keys: list[bytes] = []
        self._key_bytes = self._largest_event_bytes = 0

    @property
    def held_bytes(self) -> int:
        """An estimate of the memory of the delta, and of an `advance_to` that is paused."""
        return self._key_bytes + _EVENT_COPIES * self._largest_event_bytes

    @property
    def key_count(self) -> int:
        return len(self._keys)

    def advance_to(self, events: Rdict, revision: int, time_slice: TimeSlice) -> Steps[None]:
        """Extends the delta with the events up to `revision`, yielding to the event loop in
        between.

        The delta must not be used until this generator has finished.
        """
        rows = self._replaced_rows
        deleted = self._deleted
        # Stop at the keyspace's revision: a bulk delete may have staged events beyond it.
        bounds = (
            REVISION_STRUCT.pack(self.last_revision + 1, 0),
            REVISION_STRUCT.pack(revision + 1, 0),
        )
        later = scan_events(events, *bounds)
        runs = deque([self._keys])
        step_events = _EVENTS_PER_STEP
        while step_events == _EVENTS_PER_STEP:
            previous_count = len(rows)
            step_events = 0
            for _, value in islice(later, _EVENTS_PER_STEP):  # one at a time: they may be large
                step_events += 1
                key = event_key(value[12:])
                if key not in rows:
                    rows[key] = value[:12]
                    self._key_bytes += len(key) + CHANGED_KEY_BYTES
                self._largest_event_bytes = max(self._largest_event_bytes, len(value))
                if value[12] == DELETE_EVENT_TAG:
                    deleted.add(key)
                else:
                    deleted.discard(key)
                if time_slice.is_over():
                    yield from time_slice.pause()
            if len(rows) > previous_count:
                runs.append(sorted(islice(reversed(rows), len(rows) - previous_count)))
            if step_events == _EVENTS_PER_STEP:
                yield from time_slice.pause()
        self._keys = yield from merge_sorted_runs(runs)
        self.last_revision = revision
        self._largest_event_bytes = 0

    def changes_in_range(self, start: bytes, end: bytes | None) -> tuple[ChangedKeys, int]:
        """Returns the changed keys in [start, end), and how many are live at `last_revision`."""
        first = bisect_left(self._keys, start)
        keys = self._keys[first : None if end is None else bisect_left(self._keys, end, first)]
        live = len(keys) - len(self._deleted.intersection(keys))
        return ChangedKeys(keys, list(map(self._replaced_rows.__getitem__, keys))), live


class RevisionDeltaCache:
    """An LRU cache of deltas by base revision, which serves the next page of a paginated list."""

    def __init__(self) -> None:
        self._deltas: OrderedDict[int, RevisionDelta] = OrderedDict()

    def take(self, revision: int) -> RevisionDelta:
        """Removes and returns the cached delta whose base is `revision`, or returns an empty delta
        if none is cached.

        The caller puts it back with `put` after use.
        """
        cached = self._deltas.pop(revision, None)
        return RevisionDelta(revision) if cached is None else cached

    def put(self, revision: int, delta: RevisionDelta) -> None:
        """Caches a delta unless it is too large, evicting the least recently used one if needed."""
        if delta.key_count <= _MAX_CACHED_DELTA_KEYS:
            self._deltas[revision] = delta
            if len(self._deltas) > _MAX_CACHED_DELTAS:
                self._deltas.popitem(last=False)
