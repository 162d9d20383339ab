"""Tests that permissions are checked when a request is applied, identically on all members."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from rusd.api import errors
from rusd.auth.errors import AuthOldRevisionError, PermissionDeniedError
from rusd.auth.store import AuthStore
from rusd.mvcc.fast_path import CompareAndPut
from rusd.mvcc.txn import TxnPlan
from rusd.node.after_entry import AfterEntryPhase
from rusd.node.proposal import MEMBER_CALLER
from rusd.pb.auth_pb2 import Permission, UserAddOptions
from rusd.pb.rpc_pb2 import (
    CORRUPT,
    NOSPACE,
    AlarmRequest,
    AlarmType,
    CompactionRequest,
    Compare,
    DeleteRangeRequest,
    LeaseGrantRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from rusd.statemachine.apply import parse_txn
from rusd.statemachine.authorizer import Authorizer
from rusd.statemachine.entry import (
    MEMBER_IDENTITY,
    EntryRequest,
    RequestKind,
    decode,
    encode,
    encode_identity,
)
from rusd.statemachine.lessor import LeaseExpireRequest, Lessor
from rusd.wire.grpc import Status
from tests.unit.running import running
from tests.unit.users import RIGHTS, Users

EVERYBODY = (None, *RIGHTS, "root")


def op(request: Any) -> RequestOp:
    field = {
        PutRequest: "request_put",
        RangeRequest: "request_range",
        DeleteRangeRequest: "request_delete_range",
        TxnRequest: "request_txn",
    }[type(request)]
    return RequestOp(**{field: request})


def txn(*success: Any, failure: tuple[Any, ...] = (), compare: tuple[Compare, ...] = ()) -> Any:
    return TxnRequest(compare=compare, success=map(op, success), failure=map(op, failure))


def compares(key: bytes, end: bytes = b"") -> tuple[Compare, ...]:
    return (Compare(key=key, range_end=end, target=Compare.MOD, result=Compare.GREATER),)


def update(put: PutRequest, guard: bytes = b"a", read: bytes = b"a") -> Any:
    """Returns a Kubernetes-style update transaction, which takes a fast path."""
    compare = Compare(key=guard, target=Compare.MOD, mod_revision=0)
    request = txn(put, failure=(RangeRequest(key=read),), compare=(compare,))
    assert isinstance(parse_txn(request.SerializeToString()), CompareAndPut)
    return request


PUT_A, PUT_Z, READ_Z = PutRequest(key=b"a"), PutRequest(key=b"z"), RangeRequest(key=b"z")
FREE, OF_A, OF_Z = 1, 2, 3
"""Lease IDs: one without keys, one with the key `a`, and one with the key `z`."""

ROOT_ALONE = {"root"}
WRITERS = {"writer", "both", "root"}
BOTHS = {"both", "root"}

MAY: dict[str, tuple[int, Any, set[str]]] = {
    "put after": (RequestKind.PUT, PutRequest(key=b"a\0"), ROOT_ALONE),
    "put on a free lease": (RequestKind.PUT, PutRequest(key=b"a", lease=FREE), WRITERS),
    "delete a range": (
        RequestKind.DELETE_RANGE,
        DeleteRangeRequest(key=b"p", range_end=b"q"),
        WRITERS,
    ),
    "txn put and see": (RequestKind.TXN, txn(PutRequest(key=b"a", prev_kv=True)), BOTHS),
    "update": (RequestKind.TXN, update(PUT_A), BOTHS),
    "update elsewhere": (RequestKind.TXN, update(PUT_Z), ROOT_ALONE),
    "update on another's lease": (
        RequestKind.TXN,
        update(PutRequest(key=b"a", lease=OF_Z)),
        ROOT_ALONE,
    ),
    "update if elsewhere": (RequestKind.TXN, update(PUT_A, guard=b"z"), ROOT_ALONE),
    "update or read elsewhere": (RequestKind.TXN, update(PUT_A, read=b"z"), ROOT_ALONE),
    "nested": (RequestKind.TXN, txn(txn(txn(PUT_A))), WRITERS),
    "nested put elsewhere": (RequestKind.TXN, txn(txn(PUT_A, txn(failure=(PUT_Z,)))), ROOT_ALONE),
    "nested compare": (RequestKind.TXN, txn(txn(PUT_A, compare=compares(b"z"))), ROOT_ALONE),
    "nested delete and see": (
        RequestKind.TXN,
        txn(txn(DeleteRangeRequest(key=b"a", prev_kv=True))),
        BOTHS,
    ),
}
"""The permitted users for each request that tests/compat/auth_matrix.py does not cover."""


@asynccontextmanager
async def acting(directory: Path) -> AsyncIterator[Users]:
    async with running(directory) as member:
        users = Users(member)
        for lease in (FREE, OF_A, OF_Z):
            await member.propose(RequestKind.LEASE_GRANT, LeaseGrantRequest(ID=lease, TTL=1000))
        await member.propose(RequestKind.PUT, PutRequest(key=b"a", lease=OF_A))
        await member.propose(RequestKind.PUT, PutRequest(key=b"z", value=b"secret", lease=OF_Z))
        await users.set_up()
        yield users
        assert not member.failures


def expected(user: str | None, may: set[str]) -> Status | None:
    if user is None:
        return errors.USER_EMPTY
    return None if user in may else errors.PERMISSION_DENIED


def refusal(answer: bytes | Status) -> Status | None:
    return answer if isinstance(answer, Status) else None


async def test_who_may_ask_for_what(tmp_path: Path) -> None:
    async with acting(tmp_path) as users:
        keyspace = users.member.keyspace
        for name, (kind, request, may) in MAY.items():
            for user in EVERYBODY:
                before = keyspace.revision
                found = refusal(await users.ask(user, kind, request))
                assert found == expected(user, may), (name, user)
                if found is not None:
                    assert keyspace.revision == before, "a rejected request changes nothing"


async def test_who_does_not_say_who_it_is_may_nothing_and_the_member_may_what_it_does_by_itself(
    tmp_path: Path,
) -> None:
    async with acting(tmp_path) as users:
        member = users.member
        assert await member.propose(RequestKind.PUT, PUT_A) == errors.USER_EMPTY
        await users.ask("root", RequestKind.PUT, PUT_A)
        revision = member.keyspace.revision
        done = []
        member.entry_applier.after_entry.subscribe(
            AfterEntryPhase.FLUSH, lambda: done.append(member.keyspace.compacted_revision)
        )
        member.submit(RequestKind.COMPACT, CompactionRequest(revision=revision))
        member.proposer.raise_alarm(NOSPACE, 5)
        expiry = LeaseExpireRequest(OF_Z, member.lessor.get(OF_Z).grant_index)
        member.proposer.propose(RequestKind.LEASE_EXPIRE, expiry.encode(), expiry, MEMBER_CALLER, 0)
        await member.proposer.wait_idle()
        assert done == [revision]
        assert NOSPACE in member.applier.alarms
        assert OF_Z not in member.lessor


async def test_a_right_is_that_of_the_moment_when_a_request_is_applied(tmp_path: Path) -> None:
    async with acting(tmp_path) as users:
        old = users.identity("both")
        assert refusal(await users.ask_as(old, RequestKind.PUT, PUT_A)) is None
        await users.revoke("both", b"a")
        assert await users.ask_as(old, RequestKind.PUT, PUT_A) == errors.AUTH_OLD_REVISION
        assert await users.ask("both", RequestKind.PUT, PUT_A) == errors.PERMISSION_DENIED
        await users.grant("both", Permission.WRITE, b"a")
        assert refusal(await users.ask("both", RequestKind.PUT, PUT_A)) is None
        await users.delete("both")
        assert await users.ask("both", RequestKind.PUT, PUT_A) == errors.PERMISSION_DENIED
        grant = LeaseGrantRequest(ID=50, TTL=60)
        assert await users.ask("both", RequestKind.LEASE_GRANT, grant) == errors.PERMISSION_DENIED
        await users.disable()
        assert refusal(await users.ask(None, RequestKind.PUT, PUT_Z)) is None


async def test_an_entry_of_a_member_that_did_not_know_of_auth_is_refused(tmp_path: Path) -> None:
    """The proposing member required no token, since auth was still disabled there. An identity
    applies to one entry only.
    """
    async with acting(tmp_path) as users:
        applier = users.member.applier
        keyspace = applier.keyspace
        revision = keyspace.revision
        put = EntryRequest(RequestKind.PUT, PUT_A.SerializeToString())
        root = EntryRequest(RequestKind.IDENTITY, encode_identity(users.identity("root")))
        term, position = keyspace.consistent_index.term, keyspace.consistent_index.position
        applier.replay(term, position + 1, encode([put], 1, 1))
        assert keyspace.revision == revision
        applier.replay(term, position + 2, encode([root, put], 1, 2))
        assert keyspace.revision == revision + 1
        applier.replay(term, position + 3, encode([put], 1, 3))
        assert keyspace.revision == revision + 1


async def test_an_entry_says_who_asks_only_where_that_changes_and_only_while_auth_is_on(
    tmp_path: Path,
) -> None:
    async with acting(tmp_path) as users:
        member = users.member

        async def entry(*who: str | None) -> list[int]:
            callers = [users.propose(users.identity(user), RequestKind.PUT, PUT_A) for user in who]
            for caller in callers:
                await caller.answer()
            *_, last = member.wal.entries(member.keyspace.consistent_index.position - 1)
            return [kind for kind, _ in decode(last.data)]

        i, p = RequestKind.IDENTITY, RequestKind.PUT
        found = await entry("root", "root", "both", "both", None, "root")
        assert found == [*(i, p, p), *(i, p, p), *(i, p), *(i, p)]
        assert await entry(None) == [i, p]
        await users.disable()
        assert await entry("root", None) == [p, p]


async def test_what_is_left_of_an_entry_is_judged_by_who_asked_at_its_beginning(
    tmp_path: Path,
) -> None:
    """The backend was written in the middle of the entry, and then the member stopped."""
    async with acting(tmp_path) as users:
        applier = users.member.applier
        keyspace = applier.keyspace
        term, position, revision = *keyspace.consistent_index[:2], keyspace.revision
        root = EntryRequest(RequestKind.IDENTITY, encode_identity(users.identity("root")))
        puts = [
            EntryRequest(RequestKind.PUT, PutRequest(key=key).SerializeToString())
            for key in (b"y", b"z")
        ]
        applier.set_partial_progress(position + 1, 2)
        applier.replay(term, position + 1, encode([root, *puts], 1, 1))
        assert keyspace.revision == revision + 1


@pytest.mark.parametrize("alarm", [NOSPACE, CORRUPT])
async def test_an_alarm_takes_no_check_away(tmp_path: Path, alarm: AlarmType) -> None:
    """Etcd 3.5 skips all permission checks while an alarm is active (fixed in 3.6)."""
    async with acting(tmp_path) as users:
        raised = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=1, alarm=alarm)
        assert refusal(await users.ask("root", RequestKind.ALARM, raised)) is None
        cleared = AlarmRequest(action=AlarmRequest.DEACTIVATE, memberID=1, alarm=alarm)
        assert await users.ask("both", RequestKind.ALARM, cleared) == errors.PERMISSION_DENIED
        deletion = DeleteRangeRequest(key=b"z")
        refused = errors.PERMISSION_DENIED if alarm == NOSPACE else errors.CORRUPT
        assert await users.ask("both", RequestKind.DELETE_RANGE, deletion) == refused
        no = errors.NO_SPACE if alarm == NOSPACE else errors.CORRUPT
        assert await users.ask("root", RequestKind.PUT, PUT_A) == no
        deleting = txn(DeleteRangeRequest(key=b"z"))
        assert await users.ask("both", RequestKind.TXN, deleting) == refused
        await users.revoke("both", b"a")  # an auth change must not lift the alarm's rejection
        assert await users.ask("root", RequestKind.PUT, PUT_A) == no
        assert refusal(await users.ask("root", RequestKind.ALARM, cleared)) is None
        assert refusal(await users.ask("root", RequestKind.PUT, PUT_A)) is None
        assert await users.ask("both", RequestKind.PUT, PUT_A) == errors.PERMISSION_DENIED


KEYS = [b"a", b"b", b"c", b"d"]
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("put"), st.sampled_from(["one", "two"]), st.sampled_from(KEYS)),
        st.tuples(st.just("fails"), st.sampled_from(["one", "two"]), st.sampled_from(KEYS)),
        st.tuples(st.just("detach"), st.just(""), st.sampled_from(KEYS)),
        st.tuples(st.just("foreign"), st.just(""), st.sampled_from(KEYS)),
    ),
    max_size=30,
)


def of_users(**ends: bytes) -> tuple[AuthStore, Lessor, Authorizer]:
    """Returns a store with users who may write from key `a` to their given end, and a lessor with
    lease 7.
    """
    store, lessor = AuthStore(), Lessor(lambda: 0.0)
    for user, end in ends.items():
        store.add_user(user, b"", UserAddOptions())
        store.add_role(user)
        store.grant_role(user, user)
        store.grant_permission(user, Permission(permType=Permission.WRITE, key=b"a", range_end=end))
    store.enabled = True
    lessor.grant(7, 60, 1)
    return store, lessor, Authorizer(store, lessor)


@given(STEPS)
@example([("fails", "one", b"a"), ("foreign", "", b"c"), ("put", "one", b"b")])
def test_what_is_known_of_a_lease_is_what_a_look_at_all_of_its_keys_says(
    steps: list[tuple[str, str, bytes]],
) -> None:
    """A permitted put may still fail, and other users attach and detach keys in between."""
    store, lessor, rights = of_users(one=b"c", two=b"e")
    for what, user, key in steps:
        if what == "detach":
            lessor.detach(7, key)
            continue
        if what == "foreign":
            lessor.attach(7, key)
            continue
        allowed = {b"a", b"b"} if user == "one" else set(KEYS)
        may = key in allowed and lessor.get(7).keys <= allowed
        if may:
            rights.check_put(store.identity(user), PutRequest(key=key, lease=7))
            if what == "put":
                lessor.attach(7, key)
        else:
            with pytest.raises(PermissionDeniedError):
                rights.check_put(store.identity(user), PutRequest(key=key, lease=7))


def test_the_keys_of_a_large_lease_are_not_looked_at_for_each_that_is_added(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    store, lessor, rights = of_users(one=b"b")
    looks = 0
    check = store.check

    def counted(*args: Any) -> None:
        nonlocal looks
        looks += 1
        check(*args)

    monkeypatch.setattr(store, "check", counted)
    for number in range(1000):
        key = b"a%d" % number
        rights.check_put(store.identity("one"), PutRequest(key=key, lease=7))
        lessor.attach(7, key)
    assert looks == 1000
    store.grant_permission("one", Permission(permType=Permission.READ, key=b"x"))
    rights.check_lease_write(store.identity("one"), 7)
    assert looks == 2000, "an auth change invalidates the cache"


def test_an_old_identity_is_refused_also_where_its_user_is_known_to_have_the_right() -> None:
    """A restarted member has an empty cache, and must reach the same decision."""
    store, lessor, rights = of_users(one=b"")
    lessor.attach(7, b"a")
    old = store.identity("one")
    store.add_user("two", b"", UserAddOptions())
    rights.check_lease_write(store.identity("one"), 7)
    for each in (rights, Authorizer(store, lessor)):
        with pytest.raises(AuthOldRevisionError):
            each.check_lease_write(old, 7)


def test_what_was_known_of_leases_is_not_known_of_those_of_a_snapshot() -> None:
    store, lessor, rights = of_users(one=b"")
    lessor.attach(7, b"a")
    _, other, _ = of_users()
    other.attach(7, b"b")
    rights.check_lease_write(store.identity("one"), 7)
    lessor.replace_with(other)
    rights.clear_cache()
    with pytest.raises(PermissionDeniedError):
        rights.check_lease_write(store.identity("one"), 7)


async def test_no_user_is_taken_for_the_member(tmp_path: Path) -> None:
    async with acting(tmp_path) as users:
        for user in ("", "member"):
            identity = MEMBER_IDENTITY._replace(user=user, revision=users.store.revision)
            compaction = CompactionRequest(revision=1)
            assert (
                await users.ask_as(identity, RequestKind.COMPACT, compaction)
                == errors.PERMISSION_DENIED
            )


def test_an_identity_of_an_earlier_revision_has_the_rights_that_it_has_in_etcd() -> None:
    """The randomized JWT runs (`python -m tests.compat --kind jwt`) compare all cases with etcd."""
    store, lessor, rights = of_users(one=b"", root=b"")
    lessor.attach(7, b"a")
    one, root = store.identity("one"), store.identity("root")
    store.add_user("another", b"", UserAddOptions())
    rights.check_lease_write(root, 7)
    assert list(rights.check_lease_read(root, [[b"a"]])) == []
    rights.check_lease_write(one, 8)  # it has no keys
    empty = TxnPlan(TxnRequest())
    nested = TxnPlan(txn(failure=(TxnRequest(),)))
    for plan in (empty, nested):
        rights.check_txn(None, plan)
        rights.check_txn(store.identity("one"), plan)
    refusals: list[Callable[[], object]] = [
        lambda: rights.check_put(root, PutRequest(key=b"a", lease=7)),
        lambda: rights.check_lease_write(one, 7),
        lambda: list(rights.check_lease_read(one, [[b"a"]])),
        *(
            partial(rights.check_txn, each, plan)
            for each in (one, root)
            for plan in (empty, nested)
        ),
    ]
    for refused in refusals:
        with pytest.raises(AuthOldRevisionError):
            refused()
