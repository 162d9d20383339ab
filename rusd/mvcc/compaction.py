"""Physical compaction: deletes the backend rows that a compaction has made unreachable.

Every event refers to the event that it replaced. So the events up to the compacted revision
identify exactly which rows to delete: the replaced events and the tombstones. Tombstones at the
compacted revision itself stay until the next compaction, since a watcher may start there. No other
surviving row is visited twice.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Final

from rusd.mvcc.backend import new_batch
from rusd.mvcc.encoding import DELETED, NO_REVISION, REVISION, escape, event_key
from rusd.mvcc.keyspace import Keyspace
from rusd.mvcc.tombstone_blocks import events_in

SLICE: Final = 500
"""Events per step, which then takes about a millisecond."""
_SLICE_BYTES: Final = 1 << 20
"""A step also ends after this many bytes of events: values may be large and not cached."""


def sweep(keyspace: Keyspace, most: int = SLICE) -> Iterator[int]:
    """Physically compacts the backend up to the compacted revision, `max_events` per step.

    Yields the number of events visited in each step but the last.
    """
    tables = keyspace.tables
    goal = keyspace.compacted
    row, end = REVISION.pack(max(0, keyspace.swept), 0), REVISION.pack(goal + 1, 0)
    last = REVISION.pack(goal, 0)
    while True:
        events, left = [], _SLICE_BYTES
        for event in islice(events_in(tables.events, row, end), most):
            events.append(event)
            left -= len(event[1])
            if left <= 0:
                break
        keyspace.counters.swept += len(events)
        batch = new_batch()
        for revision, value in events:
            replaced = value[:12]
            if replaced != NO_REVISION:
                key = escape(event_key(value[12:]))
                batch.delete(replaced, tables.events_family)
                batch.delete(key + replaced[:8], tables.history_family)
            if value[12] == DELETED and revision < last:
                batch.delete(revision, tables.events_family)
        if len(events) < most and left > 0:
            keyspace.mark_swept(batch, goal)
            return
        tables.write(batch)
        row = events[-1][0] + b"\0"
        yield len(events)
