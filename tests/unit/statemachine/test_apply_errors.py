"""A request that hits a bug is undone alone. An error of this member stops it instead."""

from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pytest
from google.protobuf.message import DecodeError

from rusd.mvcc.store.backend import scan
from rusd.mvcc.store.errors import FutureRevisionError
from rusd.pb import rpc_pb2 as rpc
from rusd.runtime.steps import run_to_completion
from rusd.statemachine.apply import InternalError, strip_traceback
from rusd.statemachine.entry import EntryRequest, RequestKind
from rusd.statemachine.membership import MemberAction, MemberChange
from tests.support.prefix_quota_requests import delete_prefix, if_exists, put, txn
from tests.support.state_machine import (
    APP,
    ENABLE_AUTH,
    MAX_SMALL_KEYS,
    ROOT,
    TERM,
    StateMachine,
    entry_request,
    memory_of,
)

BUG = put(b"a-bug")
LARGE_BUG = txn(BUG, delete_prefix(b"k"))
LEVEL_BUG = EntryRequest(RequestKind.LEVEL, b"\x09")
BUGS = (BUG, LARGE_BUG, LEVEL_BUG)
FILL = txn(*(put(b"k%d" % number) for number in range(MAX_SMALL_KEYS + 1)))
LARGE_REJECTED = txn(rpc.RangeRequest(key=b"a", revision=99))
GRANT = rpc.LeaseGrantRequest(ID=7, TTL=60)
ROLE = rpc.AuthRoleAddRequest(name="role")


def plant_bugs(machine: StateMachine, error: type[Exception]) -> None:
    """Makes each of `BUGS` raise `error` after it has made its changes."""

    def check() -> None:
        if machine.keyspace.is_live(BUG.key) or machine.applier.feature_level.number == 9:
            raise error

    machine.keyspace.on_revision = check
    machine.applier.feature_level.on_change.append(check)


def tables_of(machine: StateMachine) -> list[list[tuple[bytes, bytes]]]:
    return [list(scan(table, b"", None)) for table in machine.tables.by_name().values()]


@pytest.mark.parametrize(
    ("earlier", "entry"),
    [
        pytest.param([], [BUG], id="alone"),
        pytest.param([], [GRANT, GRANT, put(b"a", lease=7), BUG, put(b"b")], id="leases"),
        pytest.param([], [put(b"a"), BUG, put(b"b"), BUG, put(b"c")], id="twice"),
        pytest.param([], [ROLE, BUG, put(b"a")], id="after an auth change"),
        pytest.param([], [put(b"a"), LEVEL_BUG], id="outside the keyspace"),
        pytest.param([FILL], [put(b"a"), LARGE_BUG, put(b"b")], id="large"),
        pytest.param([FILL], [delete_prefix(b"k"), put(b"a"), BUG], id="after a large one"),
        pytest.param([FILL], [LARGE_REJECTED, put(b"a"), BUG], id="after a rejected one"),
        pytest.param(
            [*ENABLE_AUTH],
            [APP, put(b"a"), BUG, ROOT, BUG, put(b"b"), APP, BUG, put(b"c"), put(b"a")],
            id="users",
        ),
        pytest.param(
            [put(b"a"), rpc.AlarmRequest(action="ACTIVATE", alarm="NOSPACE")],
            [if_exists(b"a", put(b"a")), EntryRequest(RequestKind.TXN, b"\xff" * 1000)],
            id="reserve, and a malformed transaction",
        ),
    ],
)
def test_entry_has_the_same_effect_as_without_its_requests_that_hit_a_bug(
    machine: StateMachine, earlier: list[Any], entry: list[Any]
) -> None:
    failing = [each for each in entry if each in BUGS or isinstance(each, EntryRequest)]
    machine.apply(*earlier)
    outcomes = machine.apply(*(each for each in entry if each not in failing))
    expected = memory_of(machine.applier), tables_of(machine)
    machine.clear()
    machine.apply(*earlier)
    plant_bugs(machine, KeyError)
    assert [each for each in machine.apply(*entry) if each is not InternalError] == outcomes
    assert (memory_of(machine.applier), tables_of(machine)) == expected
    assert machine.applier.internal_error_count == len(failing)
    assert machine.internal_errors == [
        (KeyError if each in BUGS else DecodeError, request.kind, request.message)
        for each, request in zip(failing, map(entry_request, failing), strict=True)
    ]


@pytest.mark.parametrize("error", [MemoryError, OSError])
@pytest.mark.parametrize("request_", [BUG, LARGE_BUG], ids=["small", "large"])
def test_local_error_stops_the_member_and_the_entry_is_applied_after_a_restart(
    machine: StateMachine, request_: Any, error: type[Exception]
) -> None:
    machine.apply(FILL)
    plant_bugs(machine, error)
    with pytest.raises(error):
        machine.apply(request_)
    assert not machine.internal_errors
    machine.restart()
    assert machine.keyspace.consistent_index == (TERM, 1, 0)
    machine.apply(request_)
    assert machine.keyspace.is_live(BUG.key)


def break_member_changes(machine: StateMachine, error: type[Exception]) -> Callable[[], object]:
    """Returns a function that adds a member, and hits `error` when that is partly done."""

    def fail(_: int) -> None:
        machine.keyspace.set_state_row(b"partial", b"row")
        raise error

    machine.applier.membership.awaiting_replacement[9] = Mock(peerURLs=map(fail, [0]))
    return lambda: machine.applier.change_members(MemberChange(MemberAction.ADD, rpc.Member(ID=2)))


def test_member_change_that_hits_a_bug_is_undone(machine: StateMachine) -> None:
    assert isinstance(break_member_changes(machine, KeyError)(), InternalError)
    machine.apply()
    assert list(machine.applier.membership.members) == [1]
    assert machine.tables.state.get(b"partial") is None
    assert machine.internal_errors == [(KeyError, RequestKind.MEMBER, b"\x08\x02")]


def test_local_error_in_a_member_change_stops_the_member(machine: StateMachine) -> None:
    with pytest.raises(MemoryError):
        break_member_changes(machine, MemoryError)()


def test_failing_listener_neither_undoes_a_request_nor_silences_the_others(
    machine: StateMachine,
) -> None:
    applier = machine.applier
    listener = Mock()
    applier.on_administrative_change += [Mock(side_effect=KeyError), listener]
    applier.authorizer.store.on_change.append(Mock(side_effect=ValueError))
    assert machine.apply(ROLE) == [(1, b"")]
    listener.assert_called_once()
    assert machine.internal_errors == [
        (error, RequestKind.BATCH, b"") for error in (KeyError, ValueError)
    ]


def test_stored_errors_refer_to_no_frames(machine: StateMachine) -> None:
    context = machine.decode(rpc.LeaseRevokeRequest(ID=7), LARGE_REJECTED)
    run_to_completion(machine.applier.apply(context))
    errors = [error for _, _, error in context.failures]
    assert isinstance(errors[1], FutureRevisionError)
    chained = ValueError()
    chained.__cause__ = KeyError()
    for error in *errors, strip_traceback(chained):
        assert (error.__traceback__, error.__context__, error.__cause__) == (None, None, None)
