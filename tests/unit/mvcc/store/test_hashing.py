"""The hashes follow their definitions, on which members of different releases must agree."""

from random import Random
from zlib import crc32

import pytest

from rusd.mvcc.store.errors import CompactedError, CorruptBackendError, FutureRevisionError
from rusd.mvcc.store.hashing import HashResult, hash_history, hash_keys
from rusd.runtime.steps import run_to_completion
from tests.support.mvcc.modelled_store import LARGE, ModelledStore, numbered, packed
from tests.support.mvcc.slow_disk import TickingClock


def expected_key_hash(store: ModelledStore, revision: int) -> int:
    rows = {event: row for row, _, event in store.events()}
    total = revision + sum(crc32(rows[kv] + kv) ** 2 for kv in store.kvs(revision=revision))
    return crc32(total.to_bytes(16, "big"))


def test_hashes_of_a_random_history_match_their_definitions(store: ModelledStore) -> None:
    store.change_randomly(Random(1), times=20)
    current = store.model.revision
    events = store.events()
    for requested in -1, 0, *range(1, current + 1, 2):
        revision = requested if requested > 0 else current
        history = b"".join(row + event for row, _, event in events if row < packed(revision + 1))
        hashes = expected_key_hash(store, revision), crc32(b"\xff" * 8 + history)
        for take, expected in zip((hash_keys, hash_history), hashes, strict=True):
            found = run_to_completion(take(store.keyspace, requested))
            assert found == HashResult(expected, revision, -1)
    store.compact(5)
    for take in hash_keys, hash_history:
        assert run_to_completion(take(store.keyspace, 5)).compacted_revision == 5
        for requested, error in (4, CompactedError), (current + 1, FutureRevisionError):
            with pytest.raises(error):
                next(take(store.keyspace, requested))


@pytest.mark.parametrize("seed", range(3))
def test_key_hash_of_files_with_compacted_gaps_matches_its_definition(
    store: ModelledStore, seed: int
) -> None:
    rng = Random(seed)
    for _ in range(3):
        store.change_randomly(rng, numbered(b"k", 60), times=10)
        store.harness.engine.flush()
        compacted = store.model.revision - rng.randrange(5)
        store.compact(compacted)
        store.harness.compact_physically()
        for revision in range(compacted, store.model.revision + 1):
            assert store.harness.hash_keys(revision) == expected_key_hash(store, revision)


def test_key_hash_reports_a_lost_event_instead_of_hashing_the_next(store: ModelledStore) -> None:
    store.put(b"a", b"b", b"c", size=LARGE)
    store.backend.events.delete(packed(2, 1))
    with pytest.raises(CorruptBackendError, match="lacks the row"):
        store.harness.hash_keys()


def test_key_hash_ignores_unwritten_keys_and_reports_lost_ones(store: ModelledStore) -> None:
    store.put(b"a", b"b")
    store.keyspace.put(b"c", b"", 0)
    assert run_to_completion(hash_keys(store.keyspace, 0)).hash == expected_key_hash(store, 2)
    store.rollback()
    store.backend.latest.delete(b"a")
    with pytest.raises(CorruptBackendError):
        run_to_completion(hash_keys(store.keyspace, 0))


def test_hashes_pause_when_their_time_or_bytes_are_used_up(store: ModelledStore) -> None:
    keyspace = store.keyspace
    store.put(b"large", size=LARGE)
    store.put(*numbered(b"k", 600))
    store.put(b"x", b"y", b"z", size=150_000)
    assert [len(list(take(keyspace, 0))) for take in (hash_keys, hash_history)] == [0, 2]
    keyspace.now = TickingClock(1.0)
    for revision, least_steps in (2, 9), (3, 4), (4, 7):
        assert least_steps <= len(list(hash_keys(keyspace, revision))) < 20
    assert run_to_completion(hash_keys(keyspace, 3)).hash == expected_key_hash(store, 3)
