"""The history of a key and the differences between revisions agree with the model."""

from random import Random

import pytest

from rusd.mvcc.store.errors import CompactedError, FutureRevisionError
from rusd.mvcc.store.historical_view import PAUSED_SCAN_BYTES
from rusd.mvcc.store.key_history import diff_revisions, read_key_history
from rusd.runtime.steps import run_to_completion
from tests.support.mvcc.history_checks import check_differences, check_history
from tests.support.mvcc.modelled_store import KEYS, ModelledStore, numbered
from tests.support.mvcc.slow_disk import TickingClock


def test_key_history_matches_model(store: ModelledStore) -> None:
    store.change_randomly(Random(1), times=40)
    for compacted in 1, store.keyspace.state.tombstone_blocks[1].revision, 30:
        store.compact(compacted)
        for key in KEYS:
            check_history(store.keyspace, store.model, key)


def test_key_history_omits_a_delete_of_its_neighbours(store: ModelledStore) -> None:
    store.put(b"a", b"b", b"c")
    store.delete(b"a", b"c", in_bulk=True)
    check_history(store.keyspace, store.model, b"b")


def test_differences_match_model(store: ModelledStore) -> None:
    rng = Random(1)
    store.change_randomly(rng, times=20)
    for size, lease in (1, 0), (1, 0), (1, 7), (2, 7):
        store.put(b"a", size=size, lease=lease)
    for revision in range(1, 25):
        check_differences(store.keyspace, store.model, (revision, rng.randint(1, 25)))
    for revision in range(22, 25):
        check_differences(store.keyspace, store.model, (revision, revision + 1))
    store.compact(5)
    for revisions, error in ((4, 5), CompactedError), ((26, 5), FutureRevisionError):
        with pytest.raises(error):
            next(diff_revisions(store.keyspace, b"", b"", revisions, 1))


def test_pages_are_limited_in_items_and_in_bytes(store: ModelledStore) -> None:
    for key in b"a", b"a", b"a", b"b", b"c":
        store.put(key, size=1_100_000)
    reserved: list[int] = []
    for limit, count in (1, 1), (9, 2):
        events, more_events = run_to_completion(read_key_history(store.keyspace, b"a", 9, limit))
        steps = diff_revisions(store.keyspace, b"", b"", (1, 6), limit, reserved.append)
        diffs, more_diffs = run_to_completion(steps)
        assert (len(events), len(diffs), more_events, more_diffs) == (count, count, True, True)
    assert reserved == [PAUSED_SCAN_BYTES] * 2


def test_long_queries_pause(store: ModelledStore) -> None:
    keyspace = store.keyspace
    store.put(*[b"a"] * 50, *numbered(b"k", 10))
    for tick_s, history_steps, diff_steps in (0.0, 2, 0), (1.0, 50, 11):
        keyspace.now = TickingClock(tick_s)
        assert len(list(read_key_history(keyspace, b"a", 9, 99))) == history_steps
        assert len(list(diff_revisions(keyspace, b"", b"", (1, 2), 99))) == diff_steps
