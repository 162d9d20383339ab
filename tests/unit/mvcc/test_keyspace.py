"""The keyspace agrees with its model across all kinds of request, compactions and restarts."""

import sys
from collections.abc import Generator
from contextlib import closing
from pathlib import Path
from typing import Any, cast

import pytest
from hypothesis import HealthCheck, given, note, settings
from hypothesis import strategies as st

from rusd.console import key_history, key_usage
from rusd.mvcc import (
    bulk_delete,
    hashing,
    incremental_txn,
    ranges,
    read_view,
    revision_delta,
    tombstone_blocks,
)
from rusd.mvcc import keyspace as keyspace_module
from rusd.mvcc import state as state_module
from rusd.mvcc.backend import CorruptBackendError, scan_values
from rusd.mvcc.bulk_delete import stage_tombstones
from rusd.mvcc.compaction import compact_physically
from rusd.mvcc.encoding import META_SIZE
from rusd.mvcc.errors import KeyspaceError
from rusd.mvcc.ranges import read_range, run_to_completion, stream_range
from rusd.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
)
from tests.unit.mvcc import requests
from tests.unit.mvcc.history_checks import check_past
from tests.unit.mvcc.keyspace_harness import FEWER, Answer, Opened, finished, fresh_directory
from tests.unit.mvcc.model import Model
from tests.unit.mvcc.requests import KEYS, LEASES, changes

ALL = RangeRequest(key=b"\x00", range_end=b"\x00")


@pytest.fixture(autouse=True)
def small_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lowers all step sizes, so that short tests yield often."""
    monkeypatch.setattr(ranges, "_CHUNK_BYTES", 200)
    monkeypatch.setattr(read_view, "_MAX_IN_MEMORY_RANGE_KEYS", 3)
    monkeypatch.setattr(key_usage, "_ROWS_PER_CHUNK", 3)
    monkeypatch.setattr(key_usage, "_TOMBSTONE_STRIDE", 1)
    monkeypatch.setattr(ranges, "_KEYS_PER_STEP", 2)
    monkeypatch.setattr(read_view, "_ROWS_PER_STEP", 2)
    monkeypatch.setattr(revision_delta, "_EVENTS_PER_STEP", 2)
    monkeypatch.setattr(key_history, "_EVENTS_PER_YIELD", 2)
    monkeypatch.setattr(keyspace_module, "LARGE_KV_BYTES", 500)
    monkeypatch.setattr(state_module, "_CACHE_LOOKUP_BATCH_KEYS", 2)
    monkeypatch.setattr(state_module, "_MAX_CACHE_MISSES_PER_BATCH", 1)
    monkeypatch.setattr(bulk_delete, "_KEYS_PER_STEP", 5)
    monkeypatch.setattr(tombstone_blocks, "MAX_BLOCK_KEYS", 2)
    monkeypatch.setattr(incremental_txn, "_MAX_UNPREPARED_KEYS", 1)
    monkeypatch.setattr(incremental_txn, "_KEYS_PER_STEP", 2)
    monkeypatch.setattr(hashing, "_BYTES_PER_STEP", 800)


def ask_model(model: Model, request: Any) -> Answer:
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


def in_pieces(opened: Opened, request: RangeRequest) -> Answer:
    """Returns the merged response of a streamed range, or the type of its error.

    The final chunk must hold the last keys, because a client stops reading when it reaches its
    limit.
    """
    body = b""
    chunks = stream_range(opened.keyspace, request)
    while True:
        try:
            piece = next(chunks)
        except StopIteration as finished:
            last: bytes = finished.value
            break
        except KeyspaceError as error:
            return type(error)
        response = RangeResponse.FromString(piece)
        assert not response.count
        assert not response.more
        body += piece
    assert RangeResponse.FromString(last).kvs or not body
    return RangeResponse.FromString(body + last)


class Pair:
    """A keyspace and its model, which receive the same requests."""

    def __init__(self, directory: Path) -> None:
        self.model = Model(set(LEASES))
        self.opened = Opened(directory, LEASES, cache=10_000)
        self.reads: list[tuple[Generator[None, None, bytes], Answer]] = []
        self.sweep: Any = None

    def ask(self, request: Any) -> None:
        expected = ask_model(self.model, request)
        assert self.opened.ask(request) == expected, request
        if can_be_streamed(request):
            assert in_pieces(self.opened, request) == expected, request
        keyspace = self.opened.keyspace
        assert keyspace.revision == self.model.revision
        for key in KEYS:
            item, live = keyspace.get(key), self.model.live.get(key)
            if live is None:
                assert item is None
            else:
                assert RangeResponse.FromString(item or b"").kvs[0] == live

    def begin_read(self, request: RangeRequest) -> None:
        """Runs the first step of a read, whose result must not reflect later changes."""
        self.opened.keyspace.write()
        read = read_range(self.opened.keyspace, request)
        expected = ask_model(self.model, request)
        self.reads.append((read, expected))
        self.go_on(len(self.reads) - 1)

    def go_on(self, number: int) -> None:
        read, expected = self.reads[number]
        try:
            next(read)
        except StopIteration as finished:
            found: Answer = RangeResponse.FromString(finished.value)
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
        self.opened.compact(revision)

    def sweep_slice(self) -> None:
        keyspace = self.opened.keyspace
        if (
            self.sweep is None
            and keyspace.physically_compacted_revision < keyspace.compacted_revision
        ):
            self.sweep = compact_physically(keyspace, 3)
        if self.sweep is not None and next(self.sweep, self) is self:
            self.sweep = None

    def reopen(self) -> None:
        while self.reads:
            self.go_on(0)
        self.sweep = None
        directory = self.opened.engine.path.parent
        self.opened.close()
        self.opened = Opened(directory, LEASES, cache=10_000)

    def take(self, script: list[Any]) -> None:
        """Installs a snapshot of a keyspace that is ahead by `script`. Reads in progress
        continue.
        """
        ahead = self.opened.copy()
        for request in script:
            assert ahead.ask(request) == ask_model(self.model, request)
        self.sweep = None
        self.opened.take(ahead)

    def close(self) -> None:
        self.reads.clear()
        self.sweep = None
        self.opened.close()

    def check(self) -> None:
        while self.reads:
            self.go_on(0)
        keyspace, model = self.opened.keyspace, self.model
        assert (keyspace.revision, keyspace.compacted_revision) == (model.revision, model.compacted)
        for revision in range(max(1, model.compacted), model.revision + 1):
            self.ask(RangeRequest(key=b"\x00", range_end=b"\x00", revision=revision))
        for lease in self.opened.leases:
            assert lease.keys == model.attached(lease.id)
        assert len(keyspace.content) == len(model.live)
        self.sweep = None
        self.opened.sweep()
        check_past(keyspace, model)


steps = st.one_of(
    changes,
    changes,
    changes,
    requests.any_ranges,
    st.tuples(st.just("write")),
    st.tuples(st.just("begin_read"), requests.any_ranges),
    st.tuples(st.just("resume_read"), st.integers(0, 9)),
    st.tuples(st.just("compact"), st.integers(0, 4)),
    st.tuples(st.just("compaction_step")),
    st.tuples(st.just("abandon_compaction")),
    st.tuples(st.just("reopen")),
    st.tuples(st.just("snapshot"), st.lists(changes, max_size=5)),
)


def carry_out(pair: Pair, step: Any) -> None:
    match step:
        case ("write",):
            pair.opened.keyspace.write()
        case ("begin_read", request):
            pair.begin_read(request)
        case ("resume_read", number):
            if pair.reads:
                pair.go_on(number % len(pair.reads))
        case ("compact", back):
            pair.compact(pair.model.revision - back)
        case ("compaction_step",):
            pair.sweep_slice()
        case ("abandon_compaction",):
            pair.sweep = None
        case ("reopen",):
            pair.reopen()
        case ("snapshot", ahead):
            pair.take(ahead)
        case _:
            pair.ask(step)


@given(
    st.lists(steps, min_size=5, max_size=40), st.sampled_from([0, 2000]), st.sampled_from([1, 2000])
)
def test_answers_as_the_model_whatever_happens(
    script: list[Any], events_at_least: int, large: int
) -> None:
    """Covers both strategies for historical reads, and both one-step and incremental execution."""
    with (
        pytest.MonkeyPatch.context() as monkeypatch,
        fresh_directory() as directory,
        closing(Pair(directory)) as pair,
    ):
        monkeypatch.setattr(read_view, "_ALWAYS_SCANNED_REVISIONS", events_at_least)
        monkeypatch.setattr(incremental_txn, "INCREMENTAL_THRESHOLD_KEYS", large)
        for step in script:
            carry_out(pair, step)
        pair.check()
        pair.reopen()
        pair.check()


def test_what_a_large_delete_writes_ahead_is_in_no_hash(tmp_path: Path) -> None:
    opened = Opened(tmp_path)
    for number in range(20):
        opened.ask(PutRequest(key=b"%d" % number))
    expected = [opened.hash_keys(), opened.hash_keys(10), opened.hash()]
    steps = stage_tombstones(opened.keyspace.content, list(opened.keyspace.content.keys), 0)
    next(steps)
    assert [opened.hash_keys(), opened.hash_keys(10), opened.hash()] == expected
    opened.close()


def test_a_hash_sees_every_difference(tmp_path: Path) -> None:
    """That includes swapped values, and the order of puts within a transaction."""

    def both(*puts: PutRequest) -> TxnRequest:
        return TxnRequest(success=[RequestOp(request_put=each) for each in puts])

    a1, a2 = PutRequest(key=b"a", value=b"1"), PutRequest(key=b"a", value=b"2")
    b1, b2 = PutRequest(key=b"b", value=b"1"), PutRequest(key=b"b", value=b"2")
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
    of_keys, of_history = set(), set()
    for number, script in enumerate(scripts):
        with closing(Opened(tmp_path / str(number), LEASES)) as opened:
            for request in script:
                opened.ask(request)
            of_keys.add(opened.hash_keys())
            of_history.add(opened.hash().hash)
    assert len(of_keys) == len(of_history) == len(scripts)


@pytest.mark.parametrize("take", [hashing.hash_history, hashing.hash_keys])
@pytest.mark.parametrize("back", [0, 10])
def test_a_hash_is_of_the_moment_when_it_began(tmp_path: Path, take: Any, back: int) -> None:
    opened = Opened(tmp_path)
    for number in range(20):
        opened.ask(PutRequest(key=b"%d" % (number % 7), value=b"%d" % number * 300))
    opened.keyspace.write()
    revision = opened.keyspace.revision - back
    expected = finished(take(opened.keyspace, revision))
    slices = take(opened.keyspace, revision)
    next(slices)
    opened.ask(DeleteRangeRequest(key=b"\0", range_end=b"\0"))
    opened.ask(PutRequest(key=b"0"))
    opened.compact(opened.keyspace.revision)
    opened.sweep()
    assert finished(slices) == expected
    opened.close()


def test_a_sweep_leaves_only_what_can_be_read(tmp_path: Path) -> None:
    """Each key keeps its newest event up to the compacted revision, and all later ones.

    A tombstone stays only while a watcher may start at it.
    """
    opened = Opened(tmp_path)
    for number in range(50):
        opened.ask(PutRequest(key=b"kept", value=b"%d" % number))
        opened.ask(PutRequest(key=b"gone", value=b"%d" % number))
    deleted = opened.keyspace.revision + 1
    opened.ask(DeleteRangeRequest(key=b"gone"))
    opened.ask(PutRequest(key=b"later"))
    tables = opened.engine.tables
    for compacted, events in ((deleted - 1, 4), (deleted, 3), (deleted + 1, 2)):
        opened.compact(compacted)
        opened.sweep()
        assert len(list(tables.events.keys())) == events
        assert len(list(tables.history.keys())) == (1 if compacted < deleted else 0)
    opened.close()


def test_a_slice_of_a_sweep_reads_few_large_values(tmp_path: Path) -> None:
    """The values may have to be read from disk, which blocks the event loop."""
    opened = Opened(tmp_path)
    for _ in range(10):
        opened.ask(PutRequest(key=b"k", value=bytes(300_000)))
    opened.compact(opened.keyspace.revision)
    assert list(compact_physically(opened.keyspace)) == [4, 4]
    assert len(list(opened.engine.tables.events.keys())) == 1
    opened.close()


def test_what_a_read_leaves_in_memory_is_of_the_newest_revision(tmp_path: Path) -> None:
    opened = Opened(tmp_path)
    keys = [b"a", b"b", b"c"]
    for key in keys:
        opened.ask(PutRequest(key=key, value=b"old"))
    opened.close()
    opened = Opened(tmp_path)
    assert opened.keyspace.content.cached_range(b"a", 3) is None
    read = read_range(opened.keyspace, ALL)
    next(read)
    opened.ask(PutRequest(key=b"a", value=b"new"))
    opened.keyspace.write()
    assert [kv.value for kv in RangeResponse.FromString(run_to_completion(read)).kvs] == [
        b"old"
    ] * 3
    for _ in range(2):
        found = opened.ask(ALL)
        assert [kv.value for kv in found.kvs] == [b"new", b"old", b"old"]
        assert opened.keyspace.content.cached_range(b"a", 3) is not None
    opened.close()


def test_counting_and_limits_read_no_more_values_than_they_return(tmp_path: Path) -> None:
    opened = Opened(tmp_path)
    for number in range(1000):
        opened.keyspace.put(b"%04d" % number, b"v" * 100, 0)
    opened.keyspace.end_txn()
    opened.keyspace.write()
    pauses = sum(
        1 for _ in read_range(opened.keyspace, RangeRequest(key=b"0", range_end=b"1", limit=8))
    )
    assert pauses == 3, "four steps of two keys"
    counted = RangeRequest(key=b"0", range_end=b"1", count_only=True)
    assert sum(1 for _ in read_range(opened.keyspace, counted)) == 0
    opened.close()


def test_a_database_with_a_key_missing_is_not_answered_from(tmp_path: Path) -> None:
    opened = Opened(tmp_path, cache=0)
    opened.ask(PutRequest(key=b"a"))
    opened.close()
    opened = Opened(tmp_path)
    opened.engine.tables.latest.delete(b"a")
    with pytest.raises(CorruptBackendError, match="lacks b'a'"):
        opened.keyspace.get(b"a")
    opened.close()


def test_a_large_item_is_written_once(tmp_path: Path) -> None:
    with closing(Opened(tmp_path)) as opened:
        for number in range(6):
            opened.ask(PutRequest(key=b"k%d" % number, value=b"v" * (1000 if number % 2 else 100)))
        opened.keyspace.write()
        sizes = [len(row) for row in scan_values(opened.keyspace.backend.latest, b"", None, 6)]
        assert sizes == [sizes[0], META_SIZE] * 3


def test_a_compare_of_an_unknown_target_finds_it_equal(tmp_path: Path) -> None:
    opened = Opened(tmp_path)
    opened.ask(PutRequest(key=b"a"))
    for key in (b"a", b"missing"):
        holds = []
        for result in Compare.CompareResult.values():
            compare = Compare(key=key, result=cast(Any, result), target=cast(Any, 99), version=7)
            holds.append(opened.ask(TxnRequest(compare=[compare])).succeeded)
        assert holds == [True, False, False, False]
    opened.close()


@FEWER
@given(st.lists(changes, min_size=10, max_size=40), st.data())
def test_the_hash_does_not_depend_on_when_and_how_it_was_swept(
    script: list[Any], data: st.DataObject
) -> None:
    """Members compact at the same revisions, but physically compact and restart independently."""
    with (
        fresh_directory() as one,
        fresh_directory() as two,
        closing(Pair(one)) as pair,
        closing(Opened(two, LEASES)) as others,
    ):
        compactions: list[int] = []
        for request in script:
            pair.ask(request)
            others.ask(request)
            for _ in range(data.draw(st.integers(0, 2))):
                pair.sweep_slice()
            match data.draw(st.integers(0, 9)):
                case 0:
                    compactions.append(pair.model.revision - data.draw(st.integers(0, 3)))
                    pair.compact(compactions[-1])
                    others.compact(compactions[-1])
                case 1:
                    pair.sweep = None
                case 2:
                    pair.reopen()
        pair.sweep = None
        revision = pair.model.revision
        note(f"compactions at {compactions}, up to {revision}")
        hashes = [pair.opened.hash(at) for at in (0, revision, -1)]
        assert hashes == [others.hash()] * 3
        assert hashes[0][1:] == (revision, pair.model.compacted)
        pair.reopen()
        assert pair.opened.hash() == hashes[0]


def reads_the_past(request: Any) -> bool:
    """Returns whether a request reads at a given revision, so that a compaction may make
    it fail.
    """
    return isinstance(request, TxnRequest) and any(
        op.request_range.revision or reads_the_past(op.request_txn)
        for op in (*request.success, *request.failure)
    )


@settings(FEWER, suppress_health_check=[HealthCheck.filter_too_much, *FEWER.suppress_health_check])
@given(
    st.lists(changes.filter(lambda each: not reads_the_past(each)), min_size=10, max_size=40),
    st.data(),
)
def test_the_hash_of_a_revision_stays_whatever_is_compacted_and_swept(
    script: list[Any], data: st.DataObject
) -> None:
    """The hash covers only readable data, so two members agree even if one never compacts."""
    with (
        fresh_directory() as one,
        fresh_directory() as two,
        closing(Pair(one)) as pair,
        closing(Opened(two, LEASES)) as other,
    ):
        first = {1: pair.opened.hash_keys()}
        for request in script:
            pair.ask(request)
            other.ask(request)
            first.setdefault(pair.model.revision, pair.opened.hash_keys())
            match data.draw(st.integers(0, 9)):
                case 0:
                    pair.compact(pair.model.revision - data.draw(st.integers(0, 3)))
                case 1:
                    pair.sweep = None
                case 2:
                    pair.reopen()
                case _:
                    pair.sweep_slice()
            revision = data.draw(st.sampled_from(sorted(first)))
            if revision >= pair.model.compacted:
                assert pair.opened.hash_keys(revision) == first[revision]
        assert {at: other.hash_keys(at) for at in first} == first
        assert len(set(first.values())) == len(first)


def test_the_cache_keeps_its_bound_with_tiny_values(tmp_path: Path) -> None:
    opened = Opened(tmp_path, cache=1 << 18)
    keyspace, content = opened.keyspace, opened.keyspace.content
    for number in range(10_000):
        keyspace.put(b"%d" % number, b"", 0)
        keyspace.end_txn()
        keyspace.write()
    parts = content.young_cache, content.old_cache
    held = [*parts, *(each for part in parts for pair in part.items() for each in pair)]
    opened.engine.close()
    assert sum(map(sys.getsizeof, held)) < 1 << 18
