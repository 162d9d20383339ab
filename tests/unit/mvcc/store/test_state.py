"""The index and the caches agree with the model, and stay within their bounds."""

import gc
from collections import Counter
from collections.abc import Callable
from itertools import pairwise
from random import Random

import pytest

from rusd.mvcc.execution.ranges import read_range
from rusd.mvcc.store import historical_view
from rusd.mvcc.store.compaction import compact_physically
from rusd.mvcc.store.errors import CompactedError
from rusd.mvcc.store.read_view import CurrentView, TxnView, without_value
from rusd.pb.quota_pb2 import PrefixQuota
from rusd.pb.rpc_pb2 import RangeRequest, RangeResponse
from rusd.runtime.steps import Steps, run_to_completion
from rusd.statemachine.lessor import Lessor
from tests.support.mvcc.modelled_store import LARGE, ModelledStore, encoded, numbered, packed
from tests.support.mvcc.slow_disk import SlowDisk, TickingClock

KEYS = numbered(b"k", 36)
NO_LIMIT = 1 << 30


def cached_keys(store: ModelledStore) -> list[bytes]:
    return list(filter(store.keyspace.state.is_cached, KEYS))


class RandomWorkload:
    """Interleaves changes with reads, and compares each read with the model."""

    def __init__(self, store: ModelledStore, seed: int) -> None:
        self.store = store
        self.rng = Random(seed)
        self.paused: list[tuple[Steps[bytes], RangeRequest, RangeResponse]] = []
        self.listed_revision = 1
        self.seen: Counter[str] = Counter()

    def write_batch(self) -> None:
        with self.store.batch():
            for _ in range(self.rng.randint(1, 2)):
                self.store.change_randomly(self.rng, KEYS)
                self.read_memory()
            if self.rng.random() < 0.3:
                self.store.rollback()
                self.seen["rollback"] += 1

    def compact(self) -> None:
        revision = self.store.model.revision - self.rng.randint(0, 10)
        if revision > max(1, self.store.model.compacted):
            self.store.compact(revision)
            list(compact_physically(self.store.keyspace))
            self.seen["compaction"] += 1

    def read_memory(self) -> None:
        """Makes the reads that also see unwritten changes."""
        keyspace = self.store.keyspace
        state = keyspace.state
        assert self.store.model.live.keys() >= set(cached_keys(self.store))
        changed = [change.event.kv.key for change in self.store.model.changes[-2:]]
        for key in changed + self.rng.sample(KEYS, 4):
            kv = self.store.model.live.get(key)
            self.seen["value hit" if state.is_cached(key) else "value miss"] += kv is not None
            assert keyspace.get(key) == (kv and encoded(kv))
        start = self.rng.choice(KEYS[:20])
        kvs = self.store.kvs(start)
        match self.rng.randrange(3):
            case 0:
                count = self.rng.randint(len(kvs) // 2, len(kvs))
                found = state.cached_range(start, count, self.rng.choice((1000, NO_LIMIT)))
                assert found in (None, kvs[:count])
                self.seen["range miss" if found is None else "range hit"] += 1
            case 1:
                before = set(state.keys_only_cache)
                view = CurrentView(keyspace, start, None)
                assert list(view.keys_only_kvs()) == list(map(without_value, kvs))
                self.seen["keys-only hit"] += max(before, default=b"") >= start
                self.seen["keys-only emptied"] += not before.issubset(state.keys_only_cache)
            case _:
                assert list(TxnView(state, start, None).encoded_kvs()) == kvs

    def begin_read(self) -> None:
        model = self.store.model
        rng = self.rng
        if self.listed_revision < model.compacted or rng.random() < 0.1:
            self.listed_revision = model.revision
        recent = max(1, model.compacted, model.revision - rng.randint(1, 3))
        request = RangeRequest(
            key=rng.choice(KEYS),
            range_end=rng.choice((b"", b"\0", b"\0", KEYS[25])),
            revision=rng.choice((0, recent, self.listed_revision)),
            limit=rng.choice((0, 5)),
            keys_only=rng.random() < 0.3,
        )
        self.paused.append(
            (read_range(self.store.keyspace, request), request, model.range(request))
        )
        self.resume_read(-1, rng.choice((1, 1, NO_LIMIT)))

    def resume_read(self, number: int = 0, steps: int = 12) -> None:
        if not self.paused:
            return
        read, request, expected = self.paused.pop(number)
        try:
            for _ in range(steps):
                next(read)
        except StopIteration as finished:
            found = RangeResponse.FromString(finished.value)
        except CompactedError:
            assert 0 < request.revision < self.store.model.compacted
            return
        else:
            self.paused.append((read, request, expected))
            self.seen["paused read"] += 1
            return
        assert found == expected, request


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(4))
def test_cached_reads_match_model(
    store: ModelledStore, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(historical_view, "_ROWS_PER_CHECK", 4)
    monkeypatch.setattr(historical_view, "_KEYS_PER_PART", 5)
    store.keyspace.resize_cache((2000, 4500)[seed % 2])
    store.keyspace.now = TickingClock(1.0)  # so that reads pause often
    store.put(*KEYS)
    run = RandomWorkload(store, seed)
    weights: dict[Callable[[], None], int] = {
        run.write_batch: 5,
        run.compact: 1,
        run.read_memory: 3,
        run.begin_read: 9,
        run.resume_read: 6,
    }
    for action in run.rng.choices(list(weights), list(weights.values()), k=250):
        action()
    while run.paused:
        run.resume_read()
    assert len(+run.seen) == 9, f"some situation did not occur: {run.seen}"


def test_index_matches_model_after_changes_rollbacks_and_restarts(store: ModelledStore) -> None:
    rng = Random(1)
    for _ in range(25):
        with store.batch():
            store.change_randomly(rng, times=2)
            if rng.random() < 0.4:
                store.rollback()
        live = store.model.live
        sizes = {key: len(key) + len(kv.value) for key, kv in live.items()}
        reloaded = store.reloaded()
        reloaded.verify_totals()
        for keyspace in store.keyspace, reloaded:
            assert list(keyspace.live_keys(b"", None)) == sorted(keyspace.state.index)
            assert {key: keyspace.size_of(key) for key in keyspace.state.index} == sizes
            assert keyspace.totals() == (len(live), sum(sizes.values()), 2)
            assert list(CurrentView(keyspace, b"", None).encoded_kvs()) == store.kvs()
            assert keyspace.index_bytes >= 100 * len(live)
            assert isinstance(keyspace.leases, Lessor)
            for lease in keyspace.leases:
                assert lease.keys == store.model.keys_of_lease(lease.id)
        assert store.keyspace.index_bytes == reloaded.index_bytes
        assert store.keyspace.state.tombstone_blocks == reloaded.state.tombstone_blocks


def test_rollback_after_a_restart_undoes_an_unfinished_txn(store: ModelledStore) -> None:
    store.put(b"a", b"b", b"c")
    keyspace = store.reloaded()
    before = keyspace.totals(), keyspace.index_bytes
    keyspace.bulk_delete(run_to_completion(keyspace.stage_delete([b"a", b"b"])))
    keyspace.put(b"new", b"", 0)
    keyspace.quotas.set(PrefixQuota())
    keyspace.rollback()
    assert not keyspace.quotas.is_active
    assert (keyspace.totals(), keyspace.index_bytes) == before
    assert list(TxnView(keyspace.state, b"", None).encoded_kvs()) == store.kvs()
    assert (keyspace.end_txn(), keyspace.state.tombstone_blocks) == (2, [])


def test_value_cache_keeps_the_recently_used_values_that_fit(store: ModelledStore) -> None:
    keyspace = store.keyspace
    keyspace.resize_cache(70_000)
    uses: list[Callable[[bytes], object]] = [lambda key: store.put(key, size=10_000), keyspace.get]
    for use in uses:
        use(KEYS[0])
        for previous, key in pairwise(KEYS[1:]):
            use(previous)
            use(key)
            assert keyspace.get_cached(KEYS[0])
            assert {previous, key} <= set(cached_keys(store))
            assert len(cached_keys(store)) <= 7


def test_value_cache_is_charged_for_its_own_copy_of_a_long_key(store: ModelledStore) -> None:
    store.keyspace.resize_cache(70_000)
    keys = [key.ljust(5000) for key in KEYS]
    for use in store.put, store.keyspace.get:
        for key in keys:
            use(key)
            assert sum(map(store.keyspace.state.is_cached, keys)) <= 7


def test_reads_of_a_txn_neither_evict_its_puts_nor_overfill_the_cache(store: ModelledStore) -> None:
    store.put(*KEYS, size=10_000)
    keyspace = store.reloaded()
    keyspace.resize_cache(70_000)
    keyspace.put(KEYS[0], b"unwritten", 0)
    assert all(map(keyspace.get, KEYS))
    assert list(filter(keyspace.state.is_cached, KEYS)) == KEYS[:5]


def test_keys_only_cache_is_emptied_when_it_is_full(store: ModelledStore) -> None:
    """Its entries are charged for their overhead and for their length."""
    state = store.keyspace.state
    store.keyspace.resize_cache(2000)
    for length, most in (1, 10), (200, 4):
        counts = []
        for key in KEYS:
            state.cache_keys_only(key, bytes(length))
            counts.append(len(state.keys_only_cache))
        assert max(counts[-12:]) == most


def test_cached_range_reads_only_a_few_missing_values(store: ModelledStore) -> None:
    keys = numbered(b"k", 600)
    store.put(*keys)
    kvs = store.kvs()
    keyspace = store.reloaded()
    state = keyspace.state
    assert state.cached_range(b"", 100, NO_LIMIT) is None
    assert state.cached_range(b"", 5, NO_LIMIT) == kvs[:5]
    state.cache_range(keys[5], kvs[5:])
    assert state.cached_range(keys[10], 580, NO_LIMIT) == kvs[10:590]
    keyspace.resize_cache(100_000)
    keyspace.write()  # which moves all values to the old generation
    assert state.cached_range(keys[10], 100, NO_LIMIT) == kvs[10:110]


def test_cached_range_neither_exceeds_its_limit_nor_waits_for_a_slow_disk(
    store: ModelledStore,
) -> None:
    state = store.keyspace.state
    store.put(b"a", b"b", size=LARGE)
    size = sum(map(len, store.kvs()))
    assert [state.cached_range(b"", 2, each) for each in (size, size - 1)] == [store.kvs(), None]
    disk = SlowDisk(store.keyspace)
    assert state.cached_range(b"", 2, size) is None
    assert not disk.has_blocked


def test_long_range_does_not_displace_the_cached_values(store: ModelledStore) -> None:
    store.put(*KEYS, size=10_000)
    state = store.reloaded().state
    state.cache_range(b"", store.kvs())
    assert not any(map(state.is_cached, KEYS))


def test_prefetched_event_is_cached_only_if_it_is_current(store: ModelledStore) -> None:
    store.put(b"a", b"b", b"c")
    store.put(b"b")
    store.delete(b"c")
    state = store.reloaded().state
    for sub, key in enumerate((b"a", b"b", b"c")):
        state.cache_event(key, packed(2, sub), b"".join(store.events()[sub][1:]))
    assert list(map(state.get_cached, (b"a", b"b", b"c"))) == [store.kvs()[0], None, None]


def test_deleted_key_leaves_both_generations_of_the_cache(store: ModelledStore) -> None:
    store.keyspace.resize_cache(2000)
    for in_bulk in False, True:
        store.put(*KEYS)
        assert store.keyspace.get(KEYS[0])
        store.delete(*KEYS[:2], in_bulk=in_bulk)
        assert not any(map(store.keyspace.get, KEYS[:2]))


def test_garbage_collector_visits_neither_the_index_nor_the_cache(store: ModelledStore) -> None:
    """Python 3.14 would visit all dictionaries, and earlier versions only the sorted keys."""
    store.put(*KEYS)
    state = store.keyspace.state
    store.keyspace.hide_keys_from_collector()
    caches = state.young_cache, state.old_cache, state.keys_only_cache
    assert not any(map(gc.is_tracked, (*state.keys._lists, *map(state.index.shard, KEYS), *caches)))
