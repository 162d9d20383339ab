"""Reads at past revisions agree with the model, in every order and with every kind of option."""

from collections.abc import Iterator
from contextlib import closing
from itertools import permutations, product
from random import Random
from typing import Any

import pytest

from rusd.mvcc.store import historical_view
from rusd.mvcc.store.backend import scan
from rusd.mvcc.store.encoding import REVISION_BYTES
from rusd.mvcc.store.errors import CompactedError
from rusd.mvcc.store.historical_view import open_historical_view
from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.read_view import keys_only_kv, without_value
from rusd.pb.kv_pb2 import Event, KeyValue
from rusd.pb.rpc_pb2 import DeleteRangeRequest, RangeRequest
from rusd.runtime.steps import run_to_completion
from tests.support.mvcc.keyspace_harness import KeyspaceHarness, final_result, fresh_directory
from tests.support.mvcc.model import KeyspaceModel
from tests.support.mvcc.modelled_store import KEYS, ModelledStore, encoded, numbered, packed
from tests.support.mvcc.slow_disk import TickingClock
from tests.support.prefix_quota_requests import put

LEASE = 7
Pair = tuple[KeyspaceHarness, KeyspaceModel]


@pytest.fixture
def pair() -> Iterator[Pair]:
    """Has keys that were overwritten, deleted and recreated, with small and large values."""
    model = KeyspaceModel({LEASE})
    with fresh_directory() as directory, closing(KeyspaceHarness(directory, (LEASE,))) as harness:
        for number, letter in enumerate("dbeacbDaBfdbEc"):
            key = letter.lower().encode()
            if letter.isupper():
                deletion = DeleteRangeRequest(key=key)
                assert harness.execute(deletion) == model.delete_range(deletion)
            else:
                request = put(key, (3, 5000, 1)[number % 3] + number, lease=LEASE * (number % 2))
                assert harness.execute(request) == model.put(request)
        yield harness, model


@pytest.mark.medium
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"sort_order": "DESCEND"},
        *({"sort_target": each} for each in ("VERSION", "CREATE", "MOD", "VALUE")),
        {"sort_target": "MOD", "sort_order": "DESCEND"},
        {"min_mod_revision": 5, "max_mod_revision": 11},
        {"min_create_revision": 3, "max_create_revision": 5},
    ],
    ids=str,
)
def test_range_at_every_revision_matches_model(pair: Pair, options: dict[str, Any]) -> None:
    harness, model = pair
    for revision, limit, keys_only in product(range(model.revision), (0, 2), (False, True)):
        request = RangeRequest(
            key=b"a", range_end=b"z", revision=revision, limit=limit, keys_only=keys_only, **options
        )
        assert harness.execute(request) == model.range(request), request


def test_page_matches_model_whichever_page_was_counted_before(pair: Pair) -> None:
    harness, model = pair
    for revision, starts in product((6, 10), permutations((b"a", b"b", b"c", b"e", b"g"), 2)):
        for start in starts:
            request = RangeRequest(key=start, range_end=b"z", revision=revision, limit=2)
            assert harness.execute(request) == model.range(request), (starts, request)


@pytest.fixture
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(historical_view, "_ROWS_PER_CHECK", 3)
    monkeypatch.setattr(historical_view, "_KEYS_PER_PART", 3)


def check_view(
    keyspace: Keyspace, start: bytes, end: bytes | None, revision: int, kvs: list[bytes], form: int
) -> None:
    """Checks a view's count, and its keys in one of the three forms in which it can be read."""
    view = run_to_completion(open_historical_view(keyspace, start, end, revision))
    if form == 0:
        found = list(filter(None, view.encoded_kvs()))
    elif form == 1:
        found = list(filter(None, view.keys_only_kvs()))
    else:
        found = [keys_only_kv(*row) for rows in view.row_batches() for row in rows]
    expected = list(map(without_value, kvs)) if form else kvs
    assert (view.count, found) == (len(kvs), expected), (start, end, revision)


def check_random_views(store: ModelledStore, rng: Random) -> None:
    """Reads single keys, and two ranges with the same end, at every earlier revision."""
    for revision in range(1, store.model.revision):
        end = rng.choice((None, None, *KEYS[5:]))
        ranges = [(key, end) for key in rng.choices(KEYS[:6], k=2)]
        for bounds in *ranges, *((key, key + b"\0") for key in rng.sample(KEYS, 2)):
            kvs = store.kvs(*bounds, revision)
            check_view(store.keyspace, *bounds, revision, kvs, rng.randrange(3))


@pytest.mark.usefixtures("small_steps")
@pytest.mark.parametrize("is_restored", [False, True])
def test_views_of_a_random_history_match_model(store: ModelledStore, is_restored: bool) -> None:
    """A restore stores only the revision of each replaced version."""
    rng = Random(is_restored)
    store.change_randomly(rng, times=45)
    if is_restored:
        for row, meta in scan(store.backend.history, b"", None):
            store.backend.history.put(row, meta[:REVISION_BYTES])
    check_random_views(store, rng)


def test_count_by_later_events_matches_model(store: ModelledStore) -> None:
    """A range is counted by the later events if they are at most four."""
    rng = Random(1)
    for _ in range(50):
        revision = store.model.revision
        store.change_randomly(rng)
        run_to_completion(store.keyspace.stage_delete(sorted(store.model.live)))
        low, high = sorted(rng.sample(KEYS, 2))
        for start, end in (b"", None), (low, high):
            check_view(store.keyspace, start, end, revision, store.kvs(start, end, revision), 0)
        store.keyspace.discard_staged_deletes()


@pytest.mark.parametrize("tick_s", [0.0, 1.0])
def test_count_by_later_events_resumes_across_writes_and_compactions(
    store: ModelledStore, tick_s: float
) -> None:
    rng = Random(2)
    store.keyspace.now = TickingClock(tick_s)
    for _ in range(10):
        revision = store.model.revision
        store.put(*KEYS)
        store.delete(*sorted(KEYS), in_bulk=True)
        store.change_randomly(rng, times=5)
        counting = historical_view._count_by_later_events(store.keyspace, b"", None, revision)
        next(counting)
        store.change_randomly(rng, times=5)
        store.compact(revision)
        store.harness.compact_physically()
        assert final_result(counting).key_count == len(store.model.states[revision])
    counting = historical_view._count_by_later_events(store.keyspace, b"", None, revision)
    next(counting)
    store.compact(revision + 1)
    with pytest.raises(CompactedError):
        next(counting)


def test_paused_count_holds_no_later_value(store: ModelledStore) -> None:
    """An iterator would hold one for each file."""
    store.put(b"a")
    for _ in range(5):
        store.put(b"z", size=1 << 20)
        store.harness.engine.flush()
    store.keyspace.now = TickingClock(1.0)
    pinned = [
        store.backend.events.property_int_value("rocksdb.block-cache-pinned-usage") or 0
        for _ in open_historical_view(store.keyspace, b"a", b"b", 2)
    ]
    assert max(pinned) < 1 << 20


@pytest.mark.usefixtures("small_steps")
@pytest.mark.parametrize("seed", range(2))
def test_views_of_an_import_with_missing_records_match_model(
    store: ModelledStore, seed: int
) -> None:
    """As in etcd, a key has its newest imported record, whatever its create revision says."""
    rng = Random(seed)
    store.change_randomly(rng, times=30)
    model = store.model
    events = [(row, Event.FromString(event)) for row, _, event in store.events()]
    for table in store.backend.by_name().values():
        table.delete_range(b"", b"\xff\xff")
    store.keyspace = store.reloaded()
    live = model.states[1].copy()
    for row, event in events:
        if rng.random() < 0.7 or row == events[-1][0]:
            store.keyspace.import_record(row, event.kv, is_tombstone=event.type == Event.DELETE)
            live[event.kv.key] = event.kv
        model.states[event.kv.mod_revision] = {key: kv for key, kv in live.items() if kv.version}
    store.keyspace.write()
    store.keyspace = store.reloaded()
    store.change_randomly(rng, times=8)
    check_random_views(store, rng)


def test_key_recreated_by_the_last_imported_record_keeps_its_earlier_version(
    store: ModelledStore,
) -> None:
    kvs = [KeyValue(key=b"a", create_revision=at, mod_revision=at, version=1) for at in (2, 4)]
    for kv in kvs:
        store.keyspace.import_record(packed(kv.mod_revision), kv, is_tombstone=False)
    store.keyspace.write()
    check_view(store.keyspace, b"", None, 3, [encoded(kvs[0])], 0)


@pytest.mark.parametrize("is_deleted", [False, True])
def test_imported_version_keeps_its_lease_after_that_has_ended(
    store: ModelledStore, is_deleted: bool
) -> None:
    old = KeyValue(key=b"a", create_revision=2, mod_revision=2, version=1, value=b"v", lease=99)
    new = KeyValue(key=b"a", create_revision=2, mod_revision=3, version=2)
    store.keyspace.import_record(packed(2), old, is_tombstone=False)
    store.keyspace.import_record(packed(3), new, is_tombstone=is_deleted)
    store.keyspace.write()
    for form in range(3):
        check_view(store.keyspace, b"", None, 2, [encoded(old)], form)


def test_views_find_each_generation_of_recreated_keys(store: ModelledStore) -> None:
    for _ in range(20):
        store.put(b"a", b"b")
        store.delete(b"a", b"b")
    for revision in range(1, store.model.revision):
        check_view(store.keyspace, b"", None, revision, store.kvs(revision=revision), 0)


@pytest.mark.parametrize("later", ["created", "deleted", "deleted in bulk"])
def test_view_pauses_while_it_passes_over_later_keys(
    store: ModelledStore, monkeypatch: pytest.MonkeyPatch, later: str
) -> None:
    monkeypatch.setattr(historical_view, "_KEYS_PER_PART", 50)
    keys = numbered(b"k", 200)
    store.put(b"a", b"z")
    store.put(*keys)
    if later != "created":
        store.delete(*keys, in_bulk=later == "deleted in bulk")
    store.keyspace.now = TickingClock(1.0)
    steps = len(list(open_historical_view(store.keyspace, b"", None, 2)))
    assert steps >= 10
    assert steps < 50 or later == "deleted in bulk", "it need not read all later events"
    for form in range(3):
        view = run_to_completion(open_historical_view(store.keyspace, b"", None, 2))
        parts = (view.encoded_kvs, view.keys_only_kvs, view.row_batches)[form]()
        assert sum(not part for part in parts) >= 2
    store.keyspace.now = lambda: 0.0
    assert not list(open_historical_view(store.keyspace, b"", b"zz", 2)), "there is time left"


def test_next_page_is_counted_from_the_previous_one(store: ModelledStore) -> None:
    store.put(*numbered(b"k", 200))
    store.put(*numbered(b"k", 200))
    store.keyspace.now = TickingClock(1.0)
    starts = b"k100", b"k100", b"k199", b"k199"
    steps = [len(list(open_historical_view(store.keyspace, key, None, 2))) for key in starts]
    assert list(map(bool, steps)) == [True, False, True, False]
    view = run_to_completion(open_historical_view(store.keyspace, b"", None, 2))
    assert max(map(len, view.row_batches())) < 100


def test_view_fails_if_its_revision_is_compacted_before_it_is_open(store: ModelledStore) -> None:
    for _ in range(4):
        store.put(*KEYS)
    store.keyspace.now = TickingClock(1.0)
    counting = open_historical_view(store.keyspace, b"", None, 2)
    next(counting)
    store.compact(4)
    for steps in counting, open_historical_view(store.keyspace, b"a", b"a\0", 3):
        with pytest.raises(CompactedError):
            run_to_completion(steps)
