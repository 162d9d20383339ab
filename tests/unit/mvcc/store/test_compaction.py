"""Physical compaction deletes exactly the rows that no read or watcher needs."""

from itertools import islice
from random import Random

import pytest

from rusd.mvcc.store.backend import scan
from rusd.mvcc.store.compaction import compact_physically
from rusd.mvcc.store.consistency import are_events_linked
from rusd.mvcc.store.encoding import DELETE_EVENT_TAG, REVISION_BYTES
from rusd.mvcc.store.events import read_events
from tests.support.mvcc.modelled_store import ModelledStore, packed
from tests.support.mvcc.slow_disk import TickingClock


def test_compaction_of_a_random_history_keeps_the_rows_that_are_needed(
    store: ModelledStore,
) -> None:
    keyspace = store.keyspace
    store.change_randomly(Random(1), times=40)
    events = store.events()
    history = [row for row, _ in scan(store.backend.history, b"", None)]
    blocks = list(keyspace.state.tombstone_blocks)
    for revision in sorted({*range(2, 42, 4), *(block.revision for block in blocks)}):
        store.compact(revision)
        list(islice(compact_physically(keyspace, 2), revision % 3))  # as before a restart
        assert are_events_linked(store.backend)
        list(compact_physically(keyspace, 3))
        end = packed(revision + 1)
        obsolete = {replaced for row, replaced, _ in events if row < end} | {
            row for row, _, kv in events if kv[0] == DELETE_EVENT_TAG and row < packed(revision)
        }
        assert list(read_events(store.backend, 0, 99)) == [
            event for event in events if event[0] not in obsolete
        ]
        assert [row for row, _ in scan(store.backend.history, b"", None)] == [
            row for row in history if row[-REVISION_BYTES:] >= end
        ]
        for state in keyspace.state, store.reloaded().state:
            assert state.physically_compacted_revision == state.oldest_complete_revision == revision
            assert state.tombstone_blocks == [each for each in blocks if each.revision > revision]


@pytest.mark.parametrize(
    ("tick_s", "steps"), [(0.0, [4, 4]), (0.0006, [2, 2, 2, 2]), (1.0, [1] * 8)]
)
def test_compaction_reports_each_visited_event_once(
    store: ModelledStore, tick_s: float, steps: list[int]
) -> None:
    keyspace = store.keyspace
    for _ in range(12):
        store.put(b"a")
    store.compact(13)
    keyspace.now = TickingClock(tick_s)
    assert list(compact_physically(keyspace, 4, up_to=10)) == steps
    assert (keyspace.physically_compacted_revision, keyspace.counters.compacted_events) == (10, 9)
    list(compact_physically(keyspace))
    assert (keyspace.physically_compacted_revision, keyspace.counters.compacted_events) == (13, 13)
