"""Applying an entry takes bounded memory, and has the same effect whether or not a client waits."""

import tracemalloc
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from rusd import is_compiled
from rusd.mvcc.execution import ranges, txn
from rusd.mvcc.execution.ranges import read_range
from rusd.mvcc.execution.read_only_txn import read_only_txn
from rusd.mvcc.store.errors import (
    CompactedError,
    CorruptBackendError,
    FutureRevisionError,
    ResponseDroppedError,
    ResponseTooLargeError,
    TooManyKeysError,
)
from rusd.mvcc.store.response_budget import ResponseBudget
from rusd.mvcc.watch.hub import Watcher, WatchHub
from rusd.mvcc.watch.watch_events import WatchFilter
from rusd.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
    TxnResponse,
)
from rusd.runtime import replicated_rules as rules
from rusd.runtime.steps import run_to_completion
from rusd.statemachine.apply import Applier
from rusd.statemachine.entry import EntryRequest, RequestKind, encode
from rusd.statemachine.membership import Membership
from tests.support.inprocess_member import until
from tests.support.limits import limits_with_rules
from tests.support.mvcc.keyspace_harness import KeyspaceHarness

MEMORY_BYTES = 2 << 20
KEYS = [b"k%03d" % number for number in range(200)]
VALUE = bytes(20_000)
"""The value of each key. Together they take twice the member's memory."""
KIND_AND_FIELD: dict[type, tuple[int, str]] = {
    PutRequest: (RequestKind.PUT, "request_put"),
    DeleteRangeRequest: (RequestKind.DELETE_RANGE, "request_delete_range"),
    TxnRequest: (RequestKind.TXN, "request_txn"),
    RangeRequest: (0, "request_range"),
}


class StateMachine(KeyspaceHarness):
    """The state machine of a member that has `MEMORY_BYTES` of memory, and stores `KEYS`."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, cache=MEMORY_BYTES // 8)
        self.keyspace.responses = ResponseBudget(MEMORY_BYTES)
        self.applier = Applier(self.keyspace, self.leases, Membership(1, 1), lambda *_: None)
        for key in KEYS:
            self.apply(PutRequest(key=key, value=VALUE))

    def apply(self, *requests: Any, is_awaited: bool = True) -> list[type[Exception]]:
        """Applies `requests` as one entry, and returns the types of their errors."""
        batch = [
            EntryRequest(KIND_AND_FIELD[type(each)][0], each.SerializeToString())
            for each in requests
        ]
        index = self.keyspace.consistent_index.log_index + 1
        context = self.applier.decode_entry(1, index, encode(batch, 1, index))
        context.is_awaited |= is_awaited
        run_to_completion(self.applier.apply(context))
        return [type(error) for _, _, error in context.failures]


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    if not is_compiled():  # that build inlines the constant
        monkeypatch.setattr(ranges, "_SORT_BUFFER_BYTES", MEMORY_BYTES // 32)
    monkeypatch.setattr(rules, "MAX_COPIED_BYTES", MEMORY_BYTES // 32)


@pytest.fixture(params=[10**6, 1], ids=["one step", "incremental"])
def both_paths(request: pytest.FixtureRequest) -> None:
    for name in {"member", "other"}.intersection(request.fixturenames):
        keyspace = request.getfixturevalue(name).keyspace
        keyspace.limits = limits_with_rules(max_small_request_keys=request.param)


@pytest.fixture
def member(tmp_path: Path) -> Iterator[StateMachine]:
    with closing(StateMachine(tmp_path / "member")) as opened:
        yield opened


@pytest.fixture
def other(tmp_path: Path) -> Iterator[StateMachine]:
    with closing(StateMachine(tmp_path / "other")) as opened:
        yield opened


@contextmanager
def allocating_at_most(max_bytes: int) -> Iterator[None]:
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] <= max_bytes
    finally:
        tracemalloc.stop()


def transaction(*requests: Any, **fields: Any) -> TxnRequest:
    operations = [RequestOp(**{KIND_AND_FIELD[type(each)][1]: each}) for each in requests]
    return TxnRequest(success=operations, **fields)


def read_all(**fields: Any) -> RangeRequest:
    return RangeRequest(key=b"k", range_end=b"l", **fields)


PUT = PutRequest(key=b"x")
DELETE_ALL = DeleteRangeRequest(key=b"k", range_end=b"l", prev_kv=True)
LARGE_READS = {
    "one range": [read_all()],
    "many ranges": [read_all(limit=5)] * 50,
    "many keys": [RangeRequest(key=key) for key in KEYS],
    "sorted": [read_all(sort_target="VALUE", sort_order="DESCEND")],
    "filtered": [read_all(min_mod_revision=1)],
    "old revision": [read_all(revision=50)],
}
FAILING_UPDATE = transaction(
    PUT,
    compare=[Compare(key=KEYS[0], target="MOD", mod_revision=1)],
    failure=[RequestOp(request_range=RangeRequest(key=KEYS[0]))],
)
ENTRIES_WITH_LARGE_RESPONSES: dict[str, list[Any]] = {
    **{name: [transaction(PUT, *reads)] for name, reads in LARGE_READS.items()},
    "nested": [transaction(*[transaction(read_all(limit=5))] * 50, PUT)],
    "modified range": [transaction(PutRequest(key=b"k"), *[read_all()] * 20)],
    "delete": [DELETE_ALL],
    "delete in a transaction": [transaction(PUT, DELETE_ALL)],
    "many transactions": [transaction(PUT, read_all(limit=5))] * 50,
    "many puts": [PutRequest(key=key, prev_kv=True) for key in KEYS],
    "many failing updates": [FAILING_UPDATE] * 200,
}


@pytest.mark.usefixtures("both_paths")
@pytest.mark.parametrize(
    "name",
    [  # a sort needs the smaller buffer of `small_limits`
        pytest.param(name, marks=pytest.mark.interpreted if name == "sorted" else ())
        for name in ENTRIES_WITH_LARGE_RESPONSES
    ],
)
@pytest.mark.medium
def test_large_response_is_dropped_and_its_write_is_applied(
    member: StateMachine, other: StateMachine, name: str
) -> None:
    entry = ENTRIES_WITH_LARGE_RESPONSES[name]
    with allocating_at_most(MEMORY_BYTES):
        assert set(member.apply(*entry)) == {ResponseDroppedError}
    with allocating_at_most(MEMORY_BYTES // 8):
        assert not other.apply(*entry, is_awaited=False)
    assert member.hash() == other.hash()
    assert member.applier.internal_error_count == other.keyspace.counters.ranges == 0


def test_response_limits_are_the_documented_shares_of_the_memory_budget() -> None:
    for memory_bytes, limits in (1200, (900, 400)), (1 << 40, (2**31 - 1, 2**31 - 1)):
        budget = ResponseBudget(memory_bytes)
        assert (budget.max_range_bytes, budget.max_txn_bytes) == limits


@pytest.mark.usefixtures("both_paths")
def test_dropped_response_names_a_revision_only_if_its_write_created_one(
    member: StateMachine,
) -> None:
    for write, outcome in (
        (DeleteRangeRequest(key=PUT.key), "without changing a key"),
        (PUT, f"at revision {member.keyspace.revision + 1}"),
    ):
        with pytest.raises(ResponseDroppedError, match=f"^{outcome}$"):
            member.execute(transaction(write, read_all()))


def test_small_response_is_built_after_its_entry_has_used_up_the_budget(
    member: StateMachine,
) -> None:
    large = transaction(PUT, read_all())
    small = transaction(PUT, RangeRequest(key=b"x"))
    assert member.apply(*[large] * 3, small) == [ResponseDroppedError] * 3
    assert not member.apply(transaction(PUT, read_all(limit=10)))


@pytest.mark.parametrize("is_awaited", [True, False])
def test_unreadable_revision_rejects_its_transaction_on_every_member(
    member: StateMachine, is_awaited: bool
) -> None:
    member.compact(10)
    entry = [transaction(PUT, read_all(), transaction(read_all(revision=at))) for at in (9, 999)]
    assert member.apply(*entry, is_awaited=is_awaited) == [CompactedError, FutureRevisionError]
    assert member.keyspace.get(PUT.key) is None


@pytest.mark.usefixtures("both_paths")
@pytest.mark.interpreted
def test_bug_in_a_read_for_the_response_does_not_undo_the_write(
    member: StateMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The other members do not run the read, so they apply the write."""
    monkeypatch.setattr(ranges, "_select_kvs", Mock(side_effect=ValueError))
    assert member.apply(transaction(PUT, read_all())) == [ResponseDroppedError]
    assert member.keyspace.get(PUT.key) is not None
    assert member.applier.internal_error_count == 1


def test_corruption_found_by_a_read_for_the_response_stops_the_member(member: StateMachine) -> None:
    member.keyspace.backend.latest.delete(KEYS[0])
    member.keyspace.backend.events.delete_range(b"", b"\xff")
    with pytest.raises(CorruptBackendError):
        member.apply(transaction(PUT, RangeRequest(key=KEYS[0])))


def test_compare_of_values_does_not_keep_them(member: StateMachine) -> None:
    compare = Compare(key=b"k", range_end=b"l", target="VALUE", value=VALUE)
    with allocating_at_most(MEMORY_BYTES // 2):
        member.apply(PutRequest(key=b"unwritten"), transaction(PUT, compare=[compare]))
    assert member.keyspace.get(PUT.key) is not None


def test_long_transactions_of_an_entry_are_parsed_one_at_a_time(member: StateMachine) -> None:
    entry = [transaction(PUT, *[RangeRequest(key=b"x")] * 127)] * 50
    with allocating_at_most(MEMORY_BYTES // 8):
        member.apply(*entry, is_awaited=False)


@pytest.mark.medium
@pytest.mark.parametrize("in_transactions", [False, True])
async def test_puts_that_keep_values_take_bounded_memory_and_reach_watchers(
    member: StateMachine, in_transactions: bool
) -> None:
    hub = WatchHub(member.keyspace)
    sink = Mock(congested=False, awaits_memory=False)
    sink.accepts.return_value = True
    sink.deliver.return_value = None  # compiled code checks the type
    sink.on_caught_up.return_value = None
    hub.add(Watcher(1, WatchFilter(b"k", b"l"), member.keyspace.revision + 1, sink))
    puts = [PutRequest(key=key, ignore_value=True) for key in KEYS]
    with allocating_at_most(MEMORY_BYTES // 2):
        assert not member.apply(*(map(transaction, puts) if in_transactions else puts))
    hub.notify()
    await until(lambda: not hub.unsynced_count, "the watcher has caught up")
    assert hub.events_delivered == len(KEYS)


def test_transaction_that_keeps_too_many_values_is_rejected(member: StateMachine) -> None:
    puts = [transaction(PutRequest(key=key, ignore_value=True)) for key in KEYS]
    revision = member.keyspace.revision
    assert member.apply(transaction(*puts), transaction(*puts[:3])) == [TooManyKeysError]
    assert member.keyspace.revision == revision + 1


def test_rejected_transaction_leaves_no_staged_tombstones(
    member: StateMachine, other: StateMachine
) -> None:
    member.keyspace.limits = limits_with_rules(max_small_request_keys=1)
    puts = [PutRequest(key=key, ignore_value=True) for key in KEYS]
    assert member.apply(transaction(*puts, DELETE_ALL), PUT) == [TooManyKeysError]
    other.apply(PUT)
    assert member.hash() == other.hash()


def test_committed_transaction_beyond_the_work_limit_is_applied(member: StateMachine) -> None:
    member.keyspace.limits = limits_with_rules(max_small_request_keys=1)
    member.keyspace.limits = replace(member.keyspace.limits, max_txn_revisited_keys=1)
    with allocating_at_most(MEMORY_BYTES):
        assert not member.apply(transaction(*[DELETE_ALL, read_all()] * 50), is_awaited=False)
    assert not member.keyspace.key_count


@pytest.mark.medium
@pytest.mark.parametrize("name", LARGE_READS)
@pytest.mark.interpreted
def test_large_read_only_transaction_is_rejected(
    member: StateMachine, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setattr(ranges, "_KEYS_PER_STEP", 4)
    with allocating_at_most(MEMORY_BYTES), pytest.raises(ResponseTooLargeError):
        member.execute(transaction(*LARGE_READS[name]))


@pytest.mark.interpreted
def test_ranges_of_a_read_only_transaction_see_its_first_step(
    member: StateMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ranges, "_KEYS_PER_STEP", 4)
    reads = [
        read_all(sort_order="DESCEND", limit=1),
        read_all(limit=2),
        read_all(keys_only=True),
        read_all(count_only=True),
        read_all(revision=member.keyspace.revision, limit=1),
        RangeRequest(key=KEYS[0]),
    ]
    expected = [run_to_completion(read_range(member.keyspace, each)) for each in reads]
    steps = read_only_txn(member.keyspace, txn.TxnPlan(transaction(*reads)))
    next(steps)
    member.apply(DELETE_ALL)
    found = TxnResponse.FromString(run_to_completion(steps)).responses
    for response, body in zip(found, expected, strict=True):
        response.response_range.ClearField("header")
        assert response.response_range.SerializeToString() == body
