"""Tests that permissions are checked when a request is applied, identically on all members."""

import tracemalloc
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rusd.api import errors
from rusd.auth.errors import AuthOldRevisionError, PermissionDeniedError, UserEmptyError
from rusd.auth.permissions import IntervalSet
from rusd.auth.store import AuthIdentity, AuthStore
from rusd.mvcc.execution.fast_path import CompareAndWrite
from rusd.mvcc.execution.txn import TxnPlan
from rusd.mvcc.store.errors import LeaseNotFoundError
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
    LeaseRevokeRequest,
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
from tests.support.inprocess_member import running
from tests.support.state_machine import APP, ENABLE_AUTH, ROOT, StateMachine
from tests.support.users import USER_PERMISSIONS, AuthUsers

ALL_USERS = (None, *USER_PERMISSIONS, "root")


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
    assert isinstance(parse_txn(request.SerializeToString()), CompareAndWrite)
    return request


PUT_A = PutRequest(key=b"a")
PUT_Z = PutRequest(key=b"z")
READ_Z = RangeRequest(key=b"z")
# Lease IDs: one without keys, one with the key `a`, and one with the key `z`.
EMPTY_LEASE = 1
LEASE_OF_A = 2
LEASE_OF_Z = 3


ROOT_ONLY = {"root"}
WRITERS = {"writer", "both", "root"}
READ_WRITERS = {"both", "root"}

PERMISSION_CASES: dict[str, tuple[int, Any, set[str]]] = {
    "put after": (RequestKind.PUT, PutRequest(key=b"a\0"), ROOT_ONLY),
    "put on a free lease": (RequestKind.PUT, PutRequest(key=b"a", lease=EMPTY_LEASE), WRITERS),
    "delete a range": (
        RequestKind.DELETE_RANGE,
        DeleteRangeRequest(key=b"p", range_end=b"q"),
        WRITERS,
    ),
    "txn put and see": (RequestKind.TXN, txn(PutRequest(key=b"a", prev_kv=True)), READ_WRITERS),
    "update": (RequestKind.TXN, update(PUT_A), READ_WRITERS),
    "update elsewhere": (RequestKind.TXN, update(PUT_Z), ROOT_ONLY),
    "update on another's lease": (
        RequestKind.TXN,
        update(PutRequest(key=b"a", lease=LEASE_OF_Z)),
        ROOT_ONLY,
    ),
    "update if elsewhere": (RequestKind.TXN, update(PUT_A, guard=b"z"), ROOT_ONLY),
    "update or read elsewhere": (RequestKind.TXN, update(PUT_A, read=b"z"), ROOT_ONLY),
    "nested": (RequestKind.TXN, txn(txn(txn(PUT_A))), WRITERS),
    "nested put elsewhere": (RequestKind.TXN, txn(txn(PUT_A, txn(failure=(PUT_Z,)))), ROOT_ONLY),
    "nested compare": (RequestKind.TXN, txn(txn(PUT_A, compare=compares(b"z"))), ROOT_ONLY),
    "nested delete and see": (
        RequestKind.TXN,
        txn(txn(DeleteRangeRequest(key=b"a", prev_kv=True))),
        READ_WRITERS,
    ),
}
"""The permitted users for each request that tests/support/compat/auth_matrix.py does not cover."""


@asynccontextmanager
async def member_with_users(directory: Path) -> AsyncIterator[AuthUsers]:
    async with running(directory) as member:
        users = AuthUsers(member)
        for lease in (EMPTY_LEASE, LEASE_OF_A, LEASE_OF_Z):
            await member.propose(RequestKind.LEASE_GRANT, LeaseGrantRequest(ID=lease, TTL=1000))
        await member.propose(RequestKind.PUT, PutRequest(key=b"a", lease=LEASE_OF_A))
        await member.propose(
            RequestKind.PUT, PutRequest(key=b"z", value=b"secret", lease=LEASE_OF_Z)
        )
        await users.set_up()
        yield users
        assert not member.failures


def expected_status(user: str | None, permitted: set[str]) -> Status | None:
    if user is None:
        return errors.USER_EMPTY
    return None if user in permitted else errors.PERMISSION_DENIED


def error_status(response: bytes | Status) -> Status | None:
    return response if isinstance(response, Status) else None


async def test_each_request_is_permitted_only_to_expected_users(tmp_path: Path) -> None:
    async with member_with_users(tmp_path) as users:
        keyspace = users.member.keyspace
        for name, (kind, request, permitted) in PERMISSION_CASES.items():
            for user in ALL_USERS:
                before = keyspace.revision
                found = error_status(await users.request(user, kind, request))
                assert found == expected_status(user, permitted), (name, user)
                if found is not None:
                    assert keyspace.revision == before, "a rejected request changes nothing"


async def test_anonymous_caller_is_rejected_but_member_requests_pass(
    tmp_path: Path,
) -> None:
    async with member_with_users(tmp_path) as users:
        member = users.member
        assert await member.propose(RequestKind.PUT, PUT_A) == errors.USER_EMPTY
        await users.request("root", RequestKind.PUT, PUT_A)
        revision = member.keyspace.revision
        done = []
        member.consensus.entry_applier.after_entry.subscribe(
            AfterEntryPhase.FLUSH, lambda: done.append(member.keyspace.compacted_revision)
        )
        member.submit(RequestKind.COMPACT, CompactionRequest(revision=revision))
        member.proposer.raise_alarm(NOSPACE, 5)
        expiry = LeaseExpireRequest(LEASE_OF_Z, member.lessor.get(LEASE_OF_Z).grant_index)
        member.proposer.propose(RequestKind.LEASE_EXPIRE, expiry.encode(), expiry, MEMBER_CALLER, 0)
        await member.proposer.wait_idle()
        assert done == [revision]
        assert NOSPACE in member.applier.alarms
        assert LEASE_OF_Z not in member.lessor


async def test_permissions_are_checked_at_apply_time(tmp_path: Path) -> None:
    async with member_with_users(tmp_path) as users:
        old = users.identity("both")
        assert error_status(await users.request_as(old, RequestKind.PUT, PUT_A)) is None
        await users.revoke("both", b"a")
        assert await users.request_as(old, RequestKind.PUT, PUT_A) == errors.PERMISSION_DENIED
        assert await users.request("both", RequestKind.PUT, PUT_A) == errors.PERMISSION_DENIED
        await users.grant("both", Permission.WRITE, b"a")
        assert error_status(await users.request("both", RequestKind.PUT, PUT_A)) is None
        await users.delete("both")
        assert await users.request("both", RequestKind.PUT, PUT_A) == errors.PERMISSION_DENIED
        grant = LeaseGrantRequest(ID=50, TTL=60)
        assert (
            await users.request("both", RequestKind.LEASE_GRANT, grant) == errors.PERMISSION_DENIED
        )
        await users.disable()
        assert error_status(await users.request(None, RequestKind.PUT, PUT_Z)) is None


async def test_entry_without_identity_is_rejected_while_auth_is_enabled(tmp_path: Path) -> None:
    """The proposing member required no token, since auth was still disabled there. An identity
    applies to one entry only.
    """
    async with member_with_users(tmp_path) as users:
        applier = users.member.applier
        keyspace = applier.keyspace
        revision = keyspace.revision
        put = EntryRequest(RequestKind.PUT, PUT_A.SerializeToString())
        root = EntryRequest(RequestKind.IDENTITY, encode_identity(users.identity("root")))
        term = keyspace.consistent_index.term
        log_index = keyspace.consistent_index.log_index
        applier.replay(term, log_index + 1, encode([put], 1, 1))
        assert keyspace.revision == revision
        applier.replay(term, log_index + 2, encode([root, put], 1, 2))
        assert keyspace.revision == revision + 1
        applier.replay(term, log_index + 3, encode([put], 1, 3))
        assert keyspace.revision == revision + 1


async def test_entry_records_identity_only_on_change_and_with_auth_enabled(
    tmp_path: Path,
) -> None:
    async with member_with_users(tmp_path) as users:
        member = users.member

        async def entry(*user_names: str | None) -> list[int]:
            callers = [
                users.propose(users.identity(user), RequestKind.PUT, PUT_A) for user in user_names
            ]
            for caller in callers:
                await caller.wait_response()
            *_, last = member.wal.entries(member.keyspace.consistent_index.log_index - 1)
            return [kind for kind, _ in decode(last.data)]

        i = RequestKind.IDENTITY
        p = RequestKind.PUT
        found = await entry("root", "root", "both", "both", None, "root")
        assert found == [*(i, p, p), *(i, p, p), *(i, p), *(i, p)]
        assert await entry(None) == [i, p]
        await users.disable()
        assert await entry("root", None) == [p, p]


async def test_resumed_entry_keeps_identity_from_its_applied_part(
    tmp_path: Path,
) -> None:
    """The backend was written in the middle of the entry, and then the member stopped."""
    async with member_with_users(tmp_path) as users:
        applier = users.member.applier
        keyspace = applier.keyspace
        term, log_index, revision = *keyspace.consistent_index[:2], keyspace.revision
        root = EntryRequest(RequestKind.IDENTITY, encode_identity(users.identity("root")))
        puts = [
            EntryRequest(RequestKind.PUT, PutRequest(key=key).SerializeToString())
            for key in (b"y", b"z")
        ]
        applier.set_partial_progress(log_index + 1, 2)
        applier.replay(term, log_index + 1, encode([root, *puts], 1, 1))
        assert keyspace.revision == revision + 1


@pytest.mark.parametrize("alarm", [NOSPACE, CORRUPT])
async def test_active_alarm_does_not_disable_permission_checks(
    tmp_path: Path, alarm: AlarmType
) -> None:
    """Etcd 3.5 skips all permission checks while an alarm is active (fixed in 3.6)."""
    async with member_with_users(tmp_path) as users:
        raised = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=1, alarm=alarm)
        assert error_status(await users.request("root", RequestKind.ALARM, raised)) is None
        cleared = AlarmRequest(action=AlarmRequest.DEACTIVATE, memberID=1, alarm=alarm)
        assert await users.request("both", RequestKind.ALARM, cleared) == errors.PERMISSION_DENIED
        deletion = DeleteRangeRequest(key=b"z")
        rejected = errors.PERMISSION_DENIED if alarm == NOSPACE else errors.CORRUPT
        assert await users.request("both", RequestKind.DELETE_RANGE, deletion) == rejected
        alarm_status = errors.NO_SPACE if alarm == NOSPACE else errors.CORRUPT
        assert await users.request("root", RequestKind.PUT, PUT_A) == alarm_status
        deleting = txn(DeleteRangeRequest(key=b"z"))
        assert await users.request("both", RequestKind.TXN, deleting) == rejected
        await users.revoke("both", b"a")  # an auth change must not lift the alarm's rejection
        assert await users.request("root", RequestKind.PUT, PUT_A) == alarm_status
        assert error_status(await users.request("root", RequestKind.ALARM, cleared)) is None
        assert error_status(await users.request("root", RequestKind.PUT, PUT_A)) is None
        assert await users.request("both", RequestKind.PUT, PUT_A) == errors.PERMISSION_DENIED


KEYS = [b"a", b"b", b"c", b"d"]
ACTIONS = ["put", "fails", "renew", "detach", "detach all", "foreign", "toggle", "commit", "undo"]
STEPS = st.lists(
    st.tuples(st.sampled_from(ACTIONS), st.sampled_from(["one", "two"]), st.sampled_from(KEYS)),
    min_size=30,
    max_size=60,
)


def new_authorizer(**ends: bytes) -> tuple[AuthStore, Lessor, Authorizer]:
    """Returns a store with users who may write from key `a` to their given end, and a lessor with
    lease 7. It has two keys that all may write, because checks of fewer are not cached.
    """
    store = AuthStore()
    lessor = Lessor(lambda: 0.0)
    for user, end in ends.items():
        store.add_user(user, b"", UserAddOptions())
        store.add_role(user)
        store.grant_role(user, user)
        store.grant_permission(user, Permission(permType=Permission.WRITE, key=b"a", range_end=end))
        store.grant_permission(
            user, Permission(permType=Permission.WRITE, key=b"0", range_end=b"2")
        )
    store.enabled = True
    lessor.grant(7, 60, 1)
    for key in b"0", b"1":
        lessor.attach(7, key)
    return store, lessor, Authorizer(store, lessor)


@pytest.mark.medium
@given(STEPS)
def test_cached_lease_check_agrees_with_full_check(steps: list[tuple[str, str, bytes]]) -> None:
    """A permitted put may still fail. Meanwhile keys come and go, and permissions change."""
    store, lessor, authorizer = new_authorizer(one=b"b", two=b"b")
    lessor.commit()
    writable = {user: {b"0", b"1", b"a"} for user in ("one", "two")}
    for action, user, key in steps:
        if action in ("put", "fails"):
            is_permitted = {key, *lessor.get(7).keys} <= writable[user]
            with nullcontext() if is_permitted else pytest.raises(PermissionDeniedError):
                authorizer.check_put(store.identity(user), PutRequest(key=key, lease=7))
            if action == "put" and is_permitted:
                lessor.attach(7, key)
        elif action == "detach":
            lessor.detach(7, key)
        elif action == "detach all":
            lessor.detach_all(7, sorted(lessor.get(7).keys - {b"0", b"1", key}))
        elif action == "foreign":
            lessor.attach(7, key)
        elif action == "toggle" and key != b"a":
            if key in writable[user]:
                store.revoke_permission(user, key, b"")
            else:
                store.grant_permission(user, Permission(permType=Permission.WRITE, key=key))
            writable[user] ^= {key}
        elif action == "commit":
            lessor.commit()
        elif action == "undo":
            lessor.rollback()
        if action != "fails":
            is_permitted = lessor.get(7).keys <= writable[user]
            with nullcontext() if is_permitted else pytest.raises(PermissionDeniedError):
                authorizer.check_lease_write(store.identity(user), 7)


def test_attaching_key_does_not_recheck_all_lease_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    store, lessor, authorizer = new_authorizer(one=b"b")
    check_count = 0
    covers = IntervalSet.covers

    def counted(*args: Any) -> bool:
        nonlocal check_count
        check_count += 1
        return covers(*args)

    monkeypatch.setattr(IntervalSet, "covers", counted)
    for number in range(1000):
        key = b"a%d" % (number % 500)
        authorizer.check_put(store.identity("one"), PutRequest(key=key, lease=7))
        lessor.detach(7, key)  # as an overwrite does
        lessor.attach(7, key)
    assert check_count == 2001
    store.grant_permission("one", Permission(permType=Permission.READ, key=b"x"))
    authorizer.check_lease_write(store.identity("one"), 7)
    assert check_count == 2503, "an auth change invalidates the cache"


def test_lease_check_keeps_no_key_that_the_lease_lacks() -> None:
    store, lessor, authorizer = new_authorizer(one=b"b")
    tracemalloc.start()
    try:
        for number in range(100):
            request = PutRequest(key=b"a%d" % number + bytes(10_000), lease=7)
            authorizer.check_put(store.identity("one"), request)  # the put then fails
        for number in range(100):
            lessor.attach(7, b"a%d" % number + bytes(10_000))
            lessor.detach(7, b"a%d" % number + bytes(10_000))
        lessor.commit()
        kept_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert kept_bytes < 100_000


def test_stale_token_is_rejected_despite_cached_lease_check() -> None:
    """A restarted member has an empty cache, and must reach the same decision."""
    store, lessor, authorizer = new_authorizer(one=b"")
    lessor.attach(7, b"a")
    old = store.identity("one")
    store.add_user("two", b"", UserAddOptions())
    authorizer.check_lease_write(store.identity("one"), 7)
    for each in (authorizer, Authorizer(store, lessor)):
        with pytest.raises(AuthOldRevisionError):
            each.check_lease_write(old, 7)


def test_snapshot_invalidates_cached_lease_checks() -> None:
    store, lessor, authorizer = new_authorizer(one=b"")
    lessor.attach(7, b"a")
    _, other, _ = new_authorizer()
    other.attach(7, b"b")
    authorizer.check_lease_write(store.identity("one"), 7)
    lessor.replace_with(other)
    with pytest.raises(PermissionDeniedError):
        authorizer.check_lease_write(store.identity("one"), 7)


async def test_user_cannot_impersonate_member_identity(tmp_path: Path) -> None:
    async with member_with_users(tmp_path) as users:
        for user in ("", "member"):
            identity = MEMBER_IDENTITY._replace(user=user, revision=users.store.revision)
            compaction = CompactionRequest(revision=1)
            assert (
                await users.request_as(identity, RequestKind.COMPACT, compaction)
                == errors.PERMISSION_DENIED
            )


def test_stale_token_has_same_permissions_as_in_etcd() -> None:
    """The randomized JWT runs (`python -m tests.compat --kind jwt`) compare all cases with etcd."""
    store, lessor, authorizer = new_authorizer(one=b"", root=b"")
    lessor.attach(7, b"a")
    one = store.identity("one")
    root = store.identity("root")
    store.add_user("another", b"", UserAddOptions())
    authorizer.check_lease_write(root, 7)
    assert list(authorizer.check_lease_read(root, [[b"a"]])) == []
    authorizer.check_lease_write(one, 8)  # it has no keys
    empty = TxnPlan(TxnRequest())
    nested = TxnPlan(txn(failure=(TxnRequest(),)))
    for plan in (empty, nested):
        authorizer.check_txn(None, plan)
        authorizer.check_txn(store.identity("one"), plan)
    rejected_calls: list[Callable[[], object]] = [
        lambda: authorizer.check_put(root, PutRequest(key=b"a", lease=7)),
        lambda: authorizer.check_lease_write(one, 7),
        lambda: list(authorizer.check_lease_read(one, [[b"a"]])),
        *(
            partial(authorizer.check_txn, each, plan)
            for each in (one, root)
            for plan in (empty, nested)
        ),
    ]
    for rejected in rejected_calls:
        with pytest.raises(AuthOldRevisionError):
            rejected()


async def test_cached_check_does_not_cover_a_lease_granted_again_in_its_entry(
    tmp_path: Path,
) -> None:
    """A member that has restarted since has no such check, so the members would diverge."""
    grant = LeaseGrantRequest(ID=9, TTL=100)
    revoke = LeaseRevokeRequest(ID=9)
    async with member_with_users(tmp_path) as users:
        await users.member.proposer.wait_idle()
        for user, kind, request in (
            ("both", RequestKind.LEASE_GRANT, grant),
            ("both", RequestKind.PUT, PutRequest(key=b"a", lease=9)),
            ("both", RequestKind.LEASE_REVOKE, revoke),
            ("root", RequestKind.LEASE_GRANT, grant),
            ("root", RequestKind.PUT, PutRequest(key=b"z", lease=9)),
        ):
            client = users.propose(users.identity(user), kind, request)
        await client.wait_response()
        response = await users.request("both", RequestKind.LEASE_REVOKE, revoke)
        assert response == errors.PERMISSION_DENIED


def test_lease_check_without_auth_permits_nothing_once_auth_is_on() -> None:
    store, lessor, authorizer = new_authorizer(one=b"")
    lessor.attach(7, b"secret")
    store.enabled = False
    authorizer.check_lease_write(store.identity("one"), 7)
    store.enabled = True
    with pytest.raises(PermissionDeniedError):
        authorizer.check_lease_write(store.identity("one"), 7)


def test_rollback_invalidates_cached_lease_checks() -> None:
    store, lessor, authorizer = new_authorizer(one=b"")
    lessor.attach(7, b"secret")
    lessor.commit()
    lessor.detach(7, b"secret")
    authorizer.check_lease_write(store.identity("one"), 7)
    lessor.rollback()
    with pytest.raises(PermissionDeniedError):
        authorizer.check_lease_write(store.identity("one"), 7)


@pytest.mark.parametrize(
    ("user", "keys", "error"),
    [
        (APP, [], None),
        (APP, [b"a1", b"a2"], None),
        (APP, [b"z"], PermissionDeniedError),
        (APP, [b"a1", b"a2", b"z"], PermissionDeniedError),
        (ROOT, [b"a1", b"z"], None),
        (None, [], UserEmptyError),
        (AuthIdentity("deleted", APP.revision), [], PermissionDeniedError),
    ],
)
def test_use_of_a_lease_needs_permission_on_all_its_keys(
    machine: StateMachine,
    user: AuthIdentity | None,
    keys: list[bytes],
    error: type[Exception] | None,
) -> None:
    puts = [PutRequest(key=key, lease=7) for key in keys]
    machine.apply(LeaseGrantRequest(ID=7, TTL=60), *puts, *ENABLE_AUTH)
    authorizer = machine.applier.authorizer
    checks: list[Callable[[], object]] = [
        lambda: authorizer.check_put(user, PutRequest(key=b"a", lease=7)),
        lambda: authorizer.check_lease_write(user, 7),
        lambda: list(authorizer.check_lease_read(user, [[], keys])),
    ]
    for check in checks:
        with nullcontext() if error is None else pytest.raises(error):
            check()


def test_reading_needs_read_permission_on_the_whole_range() -> None:
    store, _, authorizer = new_authorizer(one=b"z")
    store.grant_permission("one", Permission(permType=Permission.READ, key=b"a", range_end=b"c"))
    user = store.identity("one")
    authorizer.check_range(user, RangeRequest(key=b"a", range_end=b"c"))
    with pytest.raises(PermissionDeniedError):
        authorizer.check_range(user, RangeRequest(key=b"a", range_end=b"d"))
    with pytest.raises(PermissionDeniedError):
        list(authorizer.check_lease_read(user, [[b"c"]]))
    with pytest.raises(PermissionDeniedError):
        authorizer.check_txn(user, TxnPlan(txn(RangeRequest(key=b"c"))))


def test_keys_of_a_large_lease_are_checked_in_steps() -> None:
    store, _, authorizer = new_authorizer(one=b"")
    store.grant_permission("one", Permission(permType=Permission.READ, key=b"r"))
    steps = authorizer.check_lease_read(store.identity("one"), [[b"r"] * 10_000])
    assert 2 <= len(list(steps)) <= 100


def test_permitted_put_with_an_unknown_lease_fails_as_without_auth(machine: StateMachine) -> None:
    assert machine.apply(*ENABLE_AUTH, APP, PutRequest(key=b"a", lease=7))[-1] is LeaseNotFoundError
