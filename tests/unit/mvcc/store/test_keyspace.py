"""The keyspace agrees with its model across all kinds of request, compactions and restarts."""

import sys
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, cast

import pytest
from hypothesis import HealthCheck, given, note, settings
from hypothesis import strategies as st

from rusd import is_compiled
from rusd.mvcc.execution import ranges, txn_executor
from rusd.mvcc.execution.ranges import read_range
from rusd.mvcc.store import hashing, historical_view, key_history, key_usage, read_view
from rusd.mvcc.store import state as state_module
from rusd.mvcc.store.backend import scan, scan_values
from rusd.mvcc.store.bulk_delete import stage_tombstones
from rusd.mvcc.store.change_capture import ChangeCapture
from rusd.mvcc.store.compaction import compact_physically
from rusd.mvcc.store.encoding import NO_REVISION
from rusd.mvcc.store.errors import (
    BackendError,
    CompactedError,
    CorruptBackendError,
    FutureRevisionError,
    KeyspaceError,
)
from rusd.mvcc.store.events import Record, encode_tombstone, read_events
from rusd.mvcc.store.keyspace import DISCARDED_CHANGES, Keyspace, newest_revision, oldest_revision
from rusd.mvcc.store.limits import KeyspaceLimits
from rusd.mvcc.store.metadata import ConsistentIndex, DurableLogPosition
from rusd.mvcc.store.rows import KEY_META_BYTES
from rusd.mvcc.store.state import KeyMeta
from rusd.pb.kv_pb2 import Event, KeyValue
from rusd.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
)
from rusd.runtime.replicated_rules import MAX_COPIED_BYTES
from rusd.runtime.steps import Steps, run_to_completion
from tests.support.limits import limits_with_rules
from tests.support.mvcc import requests
from tests.support.mvcc.history_checks import check_history, check_history_queries
from tests.support.mvcc.keyspace_harness import (
    FEWER_EXAMPLES,
    KeyspaceHarness,
    ResponseOrErrorType,
    final_result,
    fresh_directory,
    sending_to,
)
from tests.support.mvcc.model import KeyspaceModel
from tests.support.mvcc.modelled_store import ModelledStore, encoded, packed
from tests.support.mvcc.requests import KEYS, LEASES, write_requests
from tests.support.mvcc.slow_disk import TickingClock
from tests.support.prefix_quota_requests import put, txn

RANGE_ALL_KEYS = RangeRequest(key=b"\x00", range_end=b"\x00")


# The model has exact sizes, so the usage scan must sample every row.
_LIMITS = limits_with_rules(
    KeyspaceLimits(max_history_stride=1, tombstone_stride=1),
    max_unprepared_keys=1,
    staged_keys_per_step=5,
    max_block_keys=2,
)
open_harness = partial(KeyspaceHarness, limits=_LIMITS)


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lowers all step sizes, so that short tests yield often."""
    monkeypatch.setattr(read_view, "_MAX_IN_MEMORY_RANGE_KEYS", 3)
    monkeypatch.setattr(historical_view, "_ROWS_PER_CHECK", 2)
    monkeypatch.setattr(historical_view, "_KEYS_PER_PART", 3)
    if is_compiled():
        return  # that build inlines what follows, and is tested with the real sizes
    monkeypatch.setattr(ranges, "_STREAM_CHUNK_BYTES", 200)
    monkeypatch.setattr(key_usage, "_ROWS_PER_CHUNK", 3)
    monkeypatch.setattr(ranges, "_KEYS_PER_STEP", 2)
    monkeypatch.setattr(key_history, "_EVENTS_PER_YIELD", 2)
    monkeypatch.setattr("rusd.mvcc.store.rows.LARGE_KV_BYTES", 500)
    monkeypatch.setattr(state_module, "_CACHE_LOOKUP_BATCH_KEYS", 2)
    monkeypatch.setattr(state_module, "MAX_CACHE_MISSES_PER_BATCH", 1)
    monkeypatch.setattr(txn_executor, "_KEYS_PER_STEP", 2)
    monkeypatch.setattr(hashing, "_BYTES_PER_STEP", 800)


def execute_on_model(model: KeyspaceModel, request: Any) -> ResponseOrErrorType:
    try:
        match request:
            case RangeRequest():
                return model.range(request)
            case PutRequest():
                return model.put(request)
            case DeleteRangeRequest():
                return model.delete_range(request)
        return model.txn(request)
    except KeyspaceError as error:
        return type(error)


def can_be_streamed(request: Any) -> bool:
    """Returns whether RangeStream accepts a request."""
    return isinstance(request, RangeRequest) and not any(
        (
            request.sort_order,
            request.min_mod_revision,
            request.max_mod_revision,
            request.min_create_revision,
            request.max_create_revision,
        )
    )


def read_streamed(harness: KeyspaceHarness, request: RangeRequest) -> ResponseOrErrorType:
    """Returns the merged response of a streamed range, or the type of its error.

    The final chunk must hold the last keys, because a client stops reading when it reaches its
    limit.
    """
    chunks: list[bytes] = []
    try:
        last = run_to_completion(read_range(harness.keyspace, request, send=sending_to(chunks)))
    except KeyspaceError as error:
        return type(error)
    body = b""
    for chunk in chunks:
        response = RangeResponse.FromString(chunk)
        assert not response.count
        assert not response.more
        body += chunk
    assert RangeResponse.FromString(last).kvs or not body
    return RangeResponse.FromString(body + last)


class KeyspaceAndModel:
    """A keyspace and its model, which receive the same requests."""

    def __init__(self, directory: Path, **rules: int) -> None:
        self._limits = limits_with_rules(_LIMITS, **rules)
        self.model = KeyspaceModel(set(LEASES))
        self.harness = open_harness(directory, LEASES, cache=10_000, limits=self._limits)
        self.reads: list[tuple[Steps[bytes], ResponseOrErrorType]] = []
        self.physical_compaction: Any = None

    def execute(self, request: Any) -> None:
        expected = execute_on_model(self.model, request)
        assert self.harness.execute(request) == expected, request
        if can_be_streamed(request):
            assert read_streamed(self.harness, request) == expected, request
        keyspace = self.harness.keyspace
        assert keyspace.revision == self.model.revision
        for key in KEYS:
            item = keyspace.get(key)
            live = self.model.live.get(key)
            if live is None:
                assert item is None
            else:
                assert RangeResponse.FromString(item or b"").kvs[0] == live

    def begin_read(self, request: RangeRequest) -> None:
        """Runs the first step of a read, whose result must not reflect later changes."""
        self.harness.keyspace.write()
        read = read_range(self.harness.keyspace, request)
        expected = execute_on_model(self.model, request)
        self.reads.append((read, expected))
        self.resume_read(len(self.reads) - 1)

    def resume_read(self, number: int) -> None:
        read, expected = self.reads[number]
        try:
            next(read)
        except StopIteration as finished:
            found: ResponseOrErrorType = RangeResponse.FromString(finished.value)
        except KeyspaceError as error:
            found = type(error)
        else:
            return
        del self.reads[number]
        assert found == expected

    def compact(self, revision: int) -> None:
        try:
            self.model.compact(revision)
        except KeyspaceError:
            return
        self.harness.compact(revision)

    def physical_compaction_step(self) -> None:
        keyspace = self.harness.keyspace
        if (
            self.physical_compaction is None
            and keyspace.physically_compacted_revision < keyspace.compacted_revision
        ):
            self.physical_compaction = compact_physically(keyspace, 3)
        if self.physical_compaction is not None and next(self.physical_compaction, self) is self:
            self.physical_compaction = None

    def reopen(self) -> None:
        while self.reads:
            self.resume_read(0)
        self.physical_compaction = None
        directory = self.harness.engine.path.parent
        self.harness.close()
        self.harness = open_harness(directory, LEASES, cache=10_000, limits=self._limits)

    def install_snapshot(self, script: list[Any]) -> None:
        """Installs a snapshot of a keyspace that is ahead by `script`. Reads in progress
        continue.
        """
        ahead = self.harness.copy()
        for request in script:
            assert ahead.execute(request) == execute_on_model(self.model, request)
        self.physical_compaction = None
        self.harness.install_snapshot(ahead)

    def close(self) -> None:
        self.reads.clear()
        self.physical_compaction = None
        self.harness.close()

    def check(self) -> None:
        while self.reads:
            self.resume_read(0)
        keyspace = self.harness.keyspace
        model = self.model
        assert (keyspace.revision, keyspace.compacted_revision) == (model.revision, model.compacted)
        for revision in range(max(1, model.compacted), model.revision + 1):
            self.execute(RangeRequest(key=b"\x00", range_end=b"\x00", revision=revision))
        for lease in self.harness.leases:
            assert lease.keys == model.keys_of_lease(lease.id)
        assert len(keyspace.state) == len(model.live)
        self.physical_compaction = None
        self.harness.compact_physically()
        check_history_queries(keyspace, model)


steps = st.one_of(
    write_requests,
    write_requests,
    write_requests,
    requests.any_ranges,
    st.tuples(st.just("write")),
    st.tuples(st.just("begin_read"), requests.any_ranges),
    st.tuples(st.just("resume_read"), st.integers(0, 9)),
    st.tuples(st.just("compact"), st.integers(0, 4)),
    st.tuples(st.just("compaction_step")),
    st.tuples(st.just("abandon_compaction")),
    st.tuples(st.just("reopen")),
    st.tuples(st.just("snapshot"), st.lists(write_requests, max_size=5)),
)


def run_step(pair: KeyspaceAndModel, step: Any) -> None:
    match step:
        case ("write",):
            pair.harness.keyspace.write()
        case ("begin_read", request):
            pair.begin_read(request)
        case ("resume_read", number):
            if pair.reads:
                pair.resume_read(number % len(pair.reads))
        case ("compact", back):
            pair.compact(pair.model.revision - back)
        case ("compaction_step",):
            pair.physical_compaction_step()
        case ("abandon_compaction",):
            pair.physical_compaction = None
        case ("reopen",):
            pair.reopen()
        case ("snapshot", ahead):
            pair.install_snapshot(ahead)
        case _:
            pair.execute(step)


@given(
    st.lists(steps, min_size=5, max_size=40),
    st.sampled_from([-1.0, 1.0]),
    st.sampled_from([0, 1, 2000]),
)
@pytest.mark.medium
def test_keyspace_matches_model(script: list[Any], step_s: float, large: int) -> None:
    """Covers both one-step and incremental execution, of reads and of writes."""
    with (
        pytest.MonkeyPatch.context() as monkeypatch,
        fresh_directory() as directory,
        closing(KeyspaceAndModel(directory, max_small_request_keys=large)) as pair,
    ):
        monkeypatch.setattr("rusd.runtime.steps.STEP_DURATION_S", step_s)
        for step in script:
            run_step(pair, step)
        pair.check()
        pair.reopen()
        pair.check()


@pytest.mark.medium
@pytest.mark.parametrize("put_keys", [b"a", b"d", b"e", b"z", b"bcdj"])
def test_txn_that_deletes_its_own_puts_has_one_history_whether_large_or_small(
    put_keys: bytes,
) -> None:
    delete = DeleteRangeRequest(key=b"a", range_end=b"~", prev_kv=True)
    request = txn(txn(*(put(bytes([key]), 2) for key in put_keys)), txn(delete), put(b"~"))
    hashes = set()
    for max_small_keys in 2000, 1:
        with (
            fresh_directory() as directory,
            closing(KeyspaceAndModel(directory, max_small_request_keys=max_small_keys)) as pair,
        ):
            for key in b"bdfhj":
                pair.execute(put(bytes([key])))
            pair.execute(request)
            pair.reopen()
            for revision in pair.model.revision - 1, 0:
                pair.execute(RangeRequest(key=b"a", range_end=b"\0", revision=revision))
            check_history(pair.harness.keyspace, pair.model, put_keys[:1])
            hashes.add(pair.harness.hash())
    assert len(hashes) == 1


def test_hash_ignores_staged_tombstones(tmp_path: Path) -> None:
    harness = open_harness(tmp_path)
    for number in range(20):
        harness.execute(PutRequest(key=b"%d" % number))
    expected = [harness.hash_keys(), harness.hash_keys(10), harness.hash()]
    steps = stage_tombstones(
        harness.keyspace.state, list(harness.keyspace.state.keys), 0, _LIMITS.rules
    )
    next(steps)
    assert [harness.hash_keys(), harness.hash_keys(10), harness.hash()] == expected
    harness.close()


@pytest.mark.medium
def test_hash_differs_for_different_histories(tmp_path: Path) -> None:
    """That includes swapped values, and the order of puts within a transaction."""

    def both(*puts: PutRequest) -> TxnRequest:
        return TxnRequest(success=[RequestOp(request_put=each) for each in puts])

    a1 = PutRequest(key=b"a", value=b"1")
    a2 = PutRequest(key=b"a", value=b"2")
    b1 = PutRequest(key=b"b", value=b"1")
    b2 = PutRequest(key=b"b", value=b"2")
    large = [PutRequest(key=b"a", value=b"v" * 5000 + last) for last in (b"1", b"2")]
    scripts: list[list[Any]] = [
        [],
        [a1],
        [a2],
        [PutRequest(key=b"a", value=b"1", lease=7)],
        [both(a1, b2)],
        [both(a2, b1)],
        [both(b2, a1)],
        *([each] for each in large),
        [a1, a1],
        [a1, DeleteRangeRequest(key=b"a")],
        [a1, DeleteRangeRequest(key=b"a"), a1],
        [a2, b1, a1],
    ]
    key_hashes = set()
    history_hashes = set()
    for number, script in enumerate(scripts):
        with closing(open_harness(tmp_path / str(number), LEASES)) as harness:
            for request in script:
                harness.execute(request)
            key_hashes.add(harness.hash_keys())
            history_hashes.add(harness.hash().hash)
    assert len(key_hashes) == len(history_hashes) == len(scripts)


@pytest.mark.parametrize("take", [hashing.hash_history, hashing.hash_keys])
@pytest.mark.parametrize("back", [0, 10])
def test_hash_is_isolated_from_concurrent_writes(tmp_path: Path, take: Any, back: int) -> None:
    harness = open_harness(tmp_path)
    for number in range(20):
        harness.execute(PutRequest(key=b"%d" % (number % 7), value=b"%d" % number * 300))
    harness.keyspace.write()
    harness.keyspace.now = TickingClock(1.0)  # so that every step yields
    revision = harness.keyspace.revision - back
    expected = final_result(take(harness.keyspace, revision))
    hash_steps = take(harness.keyspace, revision)
    next(hash_steps)
    harness.execute(DeleteRangeRequest(key=b"\0", range_end=b"\0"))
    harness.execute(PutRequest(key=b"0"))
    harness.compact(harness.keyspace.revision)
    harness.compact_physically()
    assert final_result(hash_steps) == expected
    harness.close()


def test_physical_compaction_keeps_only_readable_rows(tmp_path: Path) -> None:
    """Each key keeps its newest event up to the compacted revision, and all later ones.

    A tombstone stays only while a watcher may start at it.
    """
    harness = open_harness(tmp_path)
    for number in range(50):
        harness.execute(PutRequest(key=b"kept", value=b"%d" % number))
        harness.execute(PutRequest(key=b"gone", value=b"%d" % number))
    deleted = harness.keyspace.revision + 1
    harness.execute(DeleteRangeRequest(key=b"gone"))
    harness.execute(PutRequest(key=b"later"))
    tables = harness.engine.tables
    for compacted, events in ((deleted - 1, 4), (deleted, 3), (deleted + 1, 2)):
        harness.compact(compacted)
        harness.compact_physically()
        assert len(list(tables.events.keys())) == events
        assert len(list(tables.history.keys())) == (1 if compacted < deleted else 0)
    harness.close()


def test_physical_compaction_step_is_bounded_in_bytes(tmp_path: Path) -> None:
    """The values may have to be read from disk, which blocks the event loop."""
    harness = open_harness(tmp_path)
    for _ in range(10):
        harness.execute(PutRequest(key=b"k", value=bytes(300_000)))
    harness.compact(harness.keyspace.revision)
    assert list(compact_physically(harness.keyspace)) == [4, 4]
    assert len(list(harness.engine.tables.events.keys())) == 1
    harness.close()


@pytest.mark.interpreted
def test_range_does_not_cache_stale_values(tmp_path: Path) -> None:
    harness = open_harness(tmp_path)
    keys = [b"a", b"b", b"c"]
    for key in keys:
        harness.execute(PutRequest(key=key, value=b"old"))
    harness.close()
    harness = open_harness(tmp_path)
    assert harness.keyspace.state.cached_range(b"a", 3, 1 << 20) is None
    read = read_range(harness.keyspace, RANGE_ALL_KEYS)
    next(read)
    harness.execute(PutRequest(key=b"a", value=b"new"))
    harness.keyspace.write()
    assert [kv.value for kv in RangeResponse.FromString(run_to_completion(read)).kvs] == [
        b"old"
    ] * 3
    for _ in range(2):
        found = harness.execute(RANGE_ALL_KEYS)
        assert [kv.value for kv in found.kvs] == [b"new", b"old", b"old"]
        assert harness.keyspace.state.cached_range(b"a", 3, 1 << 20) is not None
    harness.close()


@pytest.mark.interpreted
def test_limit_and_count_only_read_no_extra_values(tmp_path: Path) -> None:
    harness = open_harness(tmp_path)
    for number in range(1000):
        harness.keyspace.put(b"%04d" % number, b"v" * 100, 0)
    harness.keyspace.end_txn()
    harness.keyspace.write()
    pauses = sum(
        1 for _ in read_range(harness.keyspace, RangeRequest(key=b"0", range_end=b"1", limit=8))
    )
    assert pauses == 3, "four steps of two keys"
    counted = RangeRequest(key=b"0", range_end=b"1", count_only=True)
    assert sum(1 for _ in read_range(harness.keyspace, counted)) == 0
    harness.close()


def test_get_raises_if_backend_lacks_an_indexed_key(tmp_path: Path) -> None:
    harness = open_harness(tmp_path, cache=0)
    harness.execute(PutRequest(key=b"a"))
    harness.close()
    harness = open_harness(tmp_path)
    harness.engine.tables.events.delete_range(b"", b"\xff")
    assert harness.keyspace.get(b"a"), "a small value has a second copy"
    harness.keyspace.state.young_cache.clear()
    harness.engine.tables.latest.delete(b"a")
    with pytest.raises(CorruptBackendError, match="lacks b'a'"):
        harness.keyspace.get(b"a")
    harness.close()


def test_large_value_is_stored_once(tmp_path: Path) -> None:
    with closing(open_harness(tmp_path)) as harness:
        for number in range(6):
            harness.execute(
                PutRequest(key=b"k%d" % number, value=b"v" * (2000 if number % 2 else 100))
            )
        harness.keyspace.write()
        sizes = [len(row) for row in scan_values(harness.keyspace.backend.latest, b"", None, 6)]
        assert sizes == [sizes[0], KEY_META_BYTES] * 3


def test_compare_with_unknown_target_counts_as_equal(tmp_path: Path) -> None:
    harness = open_harness(tmp_path)
    harness.execute(PutRequest(key=b"a"))
    for key in (b"a", b"missing"):
        holds = []
        for result in Compare.CompareResult.values():
            compare = Compare(key=key, result=cast(Any, result), target=cast(Any, 99), version=7)
            holds.append(harness.execute(TxnRequest(compare=[compare])).succeeded)
        assert holds == [True, False, False, False]
    harness.close()


@pytest.mark.soak
@FEWER_EXAMPLES
@given(st.lists(write_requests, min_size=10, max_size=40), st.data())
def test_history_hash_is_independent_of_physical_compaction_timing(
    script: list[Any], data: st.DataObject
) -> None:
    """Members compact at the same revisions, but physically compact and restart independently."""
    with (
        fresh_directory() as one,
        fresh_directory() as two,
        closing(KeyspaceAndModel(one)) as pair,
        closing(open_harness(two, LEASES)) as others,
    ):
        compactions: list[int] = []
        for request in script:
            pair.execute(request)
            others.execute(request)
            for _ in range(data.draw(st.integers(0, 2))):
                pair.physical_compaction_step()
            match data.draw(st.integers(0, 9)):
                case 0:
                    compactions.append(pair.model.revision - data.draw(st.integers(0, 3)))
                    pair.compact(compactions[-1])
                    others.compact(compactions[-1])
                case 1:
                    pair.physical_compaction = None
                case 2:
                    pair.reopen()
        pair.physical_compaction = None
        revision = pair.model.revision
        note(f"compactions at {compactions}, up to {revision}")
        hashes = [pair.harness.hash(at) for at in (0, revision, -1)]
        assert hashes == [others.hash()] * 3
        assert hashes[0][1:] == (revision, pair.model.compacted)
        pair.reopen()
        assert pair.harness.hash() == hashes[0]


def reads_at_revision(request: Any) -> bool:
    """Returns whether a request reads at a given revision, so that a compaction may make
    it fail.
    """
    return isinstance(request, TxnRequest) and any(
        op.request_range.revision or reads_at_revision(op.request_txn)
        for op in (*request.success, *request.failure)
    )


@pytest.mark.soak
@settings(
    FEWER_EXAMPLES,
    suppress_health_check=[HealthCheck.filter_too_much, *FEWER_EXAMPLES.suppress_health_check],
)
@given(
    st.lists(
        write_requests.filter(lambda each: not reads_at_revision(each)), min_size=10, max_size=40
    ),
    st.data(),
)
def test_key_hash_is_independent_of_compaction(script: list[Any], data: st.DataObject) -> None:
    """The hash covers only readable data, so two members agree even if one never compacts."""
    with (
        fresh_directory() as one,
        fresh_directory() as two,
        closing(KeyspaceAndModel(one)) as pair,
        closing(open_harness(two, LEASES)) as other,
    ):
        first = {1: pair.harness.hash_keys()}
        for request in script:
            pair.execute(request)
            other.execute(request)
            first.setdefault(pair.model.revision, pair.harness.hash_keys())
            match data.draw(st.integers(0, 9)):
                case 0:
                    pair.compact(pair.model.revision - data.draw(st.integers(0, 3)))
                case 1:
                    pair.physical_compaction = None
                case 2:
                    pair.reopen()
                case _:
                    pair.physical_compaction_step()
            revision = data.draw(st.sampled_from(sorted(first)))
            if revision >= pair.model.compacted:
                assert pair.harness.hash_keys(revision) == first[revision]
        assert {at: other.hash_keys(at) for at in first} == first
        assert len(set(first.values())) == len(first)


@pytest.mark.medium
def test_value_cache_stays_bounded_with_tiny_values(tmp_path: Path) -> None:
    harness = open_harness(tmp_path, cache=1 << 18)
    keyspace = harness.keyspace
    content = harness.keyspace.state
    for number in range(10_000):
        keyspace.put(b"%d" % number, b"", 0)
        keyspace.end_txn()
        keyspace.write()
    parts = content.young_cache, content.old_cache
    held = [*parts, *(each for part in parts for pair in part.items() for each in pair)]
    harness.engine.close()
    assert sum(map(sys.getsizeof, held)) < 1 << 18


def test_long_keys_are_charged_for_their_copies_in_rocksdb(tmp_path: Path) -> None:
    with closing(open_harness(tmp_path)) as harness:
        harness.execute(PutRequest(key=b"a" * 4000))
        short_bytes = harness.keyspace.index_bytes
        harness.execute(PutRequest(key=b"b" * 100_000))
        assert short_bytes < 5000
        assert harness.keyspace.index_bytes > 800_000
        with closing(harness.copy()) as reopened:
            assert reopened.keyspace.index_bytes == harness.keyspace.index_bytes
        harness.execute(DeleteRangeRequest(key=b"b" * 100_000))
        assert harness.keyspace.index_bytes == short_bytes


def test_cleared_durable_log_position_stays_cleared_after_a_restart(tmp_path: Path) -> None:
    """Otherwise recovery would excuse a WAL that has lost entries."""
    with closing(open_harness(tmp_path)) as harness:
        keyspace = harness.keyspace
        for position in DurableLogPosition(3, 1), None:
            keyspace.set_durable_log_position(position)
            keyspace.write()
            assert Keyspace(keyspace.backend, keyspace.leases).durable_log_position == position


def test_only_revisions_from_the_compacted_to_the_current_are_readable(
    store: ModelledStore,
) -> None:
    for _ in range(3):
        store.put(b"a")
    store.compact(3)
    for keyspace in store.keyspace, store.reloaded():
        for revision in -1, 0, 3, 4:
            keyspace.check_revision(revision)
        for revision, error in (1, CompactedError), (2, CompactedError), (5, FutureRevisionError):
            with pytest.raises(error):
                keyspace.check_revision(revision)


def test_each_new_revision_is_reported_with_its_changes(store: ModelledStore) -> None:
    keyspace = store.keyspace
    revisions: list[int] = []
    keyspace.on_revision = lambda: revisions.append(keyspace.revision)
    for keyspace.has_watchers in False, True:
        store.put(b"a", b"b", b"c", b"a")
        store.delete(b"b", b"c", in_bulk=True)
        store.delete(b"a")
        store.put()
    with store.batch():
        store.put(b"undone")
        store.rollback()
    txns = keyspace.undelivered_txns
    assert revisions == [2, 3, 4, 5, 6, 7, 8]
    assert (oldest_revision(txns), newest_revision(txns), len(txns)) == (5, 7, 3)
    assert [isinstance(changes, list) for _, changes in txns] == [True, False, True]
    assert [change for _, changes in txns for change in changes] == [
        (Event.FromString(event).kv.key, event, replaced)
        for _, replaced, event in store.events()[7:]
    ]


def test_changes_for_watchers_are_discarded_once_an_entry_has_copied_too_much(
    store: ModelledStore,
) -> None:
    keyspace = store.keyspace

    def write_copies(size: int, *, ends_entry: bool) -> list[tuple[int, bool]]:
        keyspace.state.pending.copied_bytes = size
        keyspace.set_consistent_index(ConsistentIndex(requests=0 if ends_entry else 1))
        store.put(b"a")
        return [(at, each is DISCARDED_CHANGES) for at, each in keyspace.undelivered_txns]

    assert write_copies(MAX_COPIED_BYTES + 1, ends_entry=True) == []
    keyspace.has_watchers = True
    assert write_copies(MAX_COPIED_BYTES, ends_entry=False) == [(3, False)]
    assert write_copies(0, ends_entry=True) == [(3, False), (4, False)]
    assert write_copies(MAX_COPIED_BYTES, ends_entry=False)[2:] == [(5, False)]
    assert write_copies(1, ends_entry=False) == [(3, True)]
    assert write_copies(0, ends_entry=True) == [(3, True)]


def test_batch_has_room_up_to_its_limits_until_it_is_written(store: ModelledStore) -> None:
    keyspace = store.keyspace
    pending = keyspace.state.pending
    keyspace.limits = limits_with_rules(max_small_request_keys=3)
    with store.batch():
        store.put(b"a")
        assert [keyspace.has_room_for(count) for count in (2, 3)] == [True, False]
    for visited, copied in (3, MAX_COPIED_BYTES), (4, 0), (0, MAX_COPIED_BYTES + 1):
        pending.visited_keys += visited
        pending.copied_bytes += copied
        assert keyspace.has_room_for(3) == (visited == 3)
        keyspace.write()


@pytest.mark.interpreted
def test_change_capture_gets_each_event_until_it_is_stopped(store: ModelledStore) -> None:
    calls: list[object] = []

    class Recorder(ChangeCapture):
        def add_put(self, revision: int, packed_revision: bytes, encoded_kv: bytes) -> None:
            calls.append((revision, packed_revision, encoded_kv))

        def add_delete(self, revision: int, packed_revision: bytes, key: bytes) -> None:
            calls.append((revision, packed_revision, key))

        def add_bulk_delete(self, tombstones: Iterator[Record]) -> None:
            calls.extend(tombstones)

        def commit(self) -> None:
            calls.append("commit")

        def rollback(self) -> None:
            calls.append("rollback")

    capture = Recorder()
    store.keyspace.start_capture(capture)
    store.keyspace.stop_capture(Recorder())
    store.put(b"a", b"b")
    store.delete(b"a")
    store.delete(b"b", in_bulk=True)
    store.rollback()
    store.keyspace.stop_capture(capture)
    store.put(b"c")
    assert calls == [
        *((2, packed(2, sub), kv) for sub, kv in enumerate(store.kvs(revision=2))),
        "commit",
        (3, packed(3), b"a"),
        "commit",
        (packed(4), True, encode_tombstone(b"b")),
        "commit",
        "rollback",
    ]


def test_imported_records_keep_their_revisions_and_lose_unknown_leases(
    store: ModelledStore,
) -> None:
    keyspace = store.keyspace
    kvs = [
        KeyValue(key=key, create_revision=3, mod_revision=9, version=4, value=b"v", lease=lease)
        for key, lease in ((b"a", 7), (b"b", 99))
    ]
    for sub, kv in enumerate(kvs):
        keyspace.import_record(packed(9, sub), kv, is_tombstone=False)
    keyspace.import_record(packed(8), KeyValue(key=b"c"), is_tombstone=True)
    keyspace.put(b"d", b"", 0)
    keyspace.end_txn()
    keyspace.advance_revision(10)
    keyspace.write()
    tombstone = Event(type=Event.DELETE, kv=KeyValue(key=b"c", mod_revision=8))
    assert list(read_events(store.backend, 0, 9)) == [
        (packed(8), NO_REVISION, tombstone.SerializeToString()),
        *((packed(9, sub), NO_REVISION, encoded(kv)) for sub, kv in enumerate(kvs)),
    ]
    for each in keyspace, store.reloaded():
        assert (each.revision, each.state.imported_revision) == (10, 9)
        metas = [KeyMeta(9, 0, 3, 4, 7), KeyMeta(9, 1, 3, 4, 0), None, KeyMeta(10, 0, 10, 1, 0)]
        assert list(map(each.meta, (b"a", b"b", b"c", b"d"))) == metas
        assert [each.is_live(key) for key in (b"a", b"c")] == [True, False]


def test_state_rows_and_consistent_index_are_stored_by_the_next_write(store: ModelledStore) -> None:
    keyspace = store.keyspace
    for name in b"x1", b"x2", b"x3", b"x4":
        keyspace.set_state_row(name, name)
    keyspace.set_state_row(b"x1", None)
    keyspace.delete_state_rows(b"x2", b"x4")
    keyspace.end_entry(2, 5, b"")
    assert keyspace.has_unwritten_changes
    store.put(b"a", size=500)
    assert list(scan(store.backend.state, b"x", None)) == [(b"x4", b"x4")]
    assert store.reloaded().consistent_index == ConsistentIndex(2, 5, 0)
    assert keyspace.counters.puts == 1
    assert 500 < keyspace.counters.written_bytes < 2000


def test_load_reports_a_lost_key_or_lease_as_corruption(store: ModelledStore) -> None:
    store.put(b"a", b"b", lease=7)
    with pytest.raises(CorruptBackendError, match="lease 7 is missing"):
        store.reloaded(leases=[-2])
    store.backend.latest.delete(b"a")
    with pytest.raises(CorruptBackendError, match="it has 1 keys"):
        store.reloaded().verify_totals()


def test_read_error_reaches_every_listener(store: ModelledStore) -> None:
    errors: list[BackendError] = []
    for _ in range(2):
        store.keyspace.subscribe_to_read_errors(errors.append)
    store.keyspace.report_read_error(error := BackendError())
    assert errors == [error, error]


def test_swapped_state_uses_the_same_disk_reader_and_can_be_freed(store: ModelledStore) -> None:
    old = store.reloaded()
    store.put(b"a", b"b")
    new = store.reloaded()
    old.swap_state(new)
    assert (old.revision, new.revision, old.installed_snapshots) == (2, 1, 1)
    assert old.state.disk is old.disk
    old.free_index()
    assert (old.key_count, list(old.state.index)) == (0, [])
