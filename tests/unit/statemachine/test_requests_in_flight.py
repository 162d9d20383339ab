"""What becomes of a request that is in flight while users or roles change."""

from typing import Any

import pytest

from rusd.auth.errors import AuthOldRevisionError, PermissionDeniedError
from rusd.auth.store import VALID_SINCE_PREFIX, AuthIdentity
from rusd.pb import rpc_pb2 as rpc
from rusd.statemachine.entry import EntryRequest, RequestKind
from tests.support.prefix_quota_requests import put, txn
from tests.support.state_machine import ENABLE_AUTH, ROOT, StateMachine

LEVEL_3, LEVEL_4 = (EntryRequest(RequestKind.LEVEL, bytes([each])) for each in (3, 4))
WRITES = put(b"a"), txn(put(b"a")), txn(), rpc.DeleteRangeRequest(key=b"a")
ADD_OTHER = rpc.AuthUserAddRequest(name="other")
OTHERS_CHANGES = (
    ADD_OTHER,
    rpc.AuthRoleAddRequest(name="other"),
    rpc.AuthRoleGrantPermissionRequest(name="other", perm={"key": b"k"}),
    rpc.AuthUserGrantRoleRequest(user="other", role="other"),
    rpc.AuthUserChangePasswordRequest(name="other", hashedPassword="new"),
    rpc.AuthUserDeleteRequest(name="other"),
)
DELETE = rpc.AuthUserDeleteRequest(name="app")
CREATE = rpc.AuthUserAddRequest(name="app"), rpc.AuthUserGrantRoleRequest(user="app", role="app")
NEW_PASSWORD = rpc.AuthUserChangePasswordRequest(name="app", hashedPassword="new")


def log_in(machine: StateMachine, level: EntryRequest) -> AuthIdentity:
    machine.apply(level, *ENABLE_AUTH)
    return machine.applier.authorizer.store.identity("app")


def change(machine: StateMachine, *requests: Any) -> None:
    assert all(isinstance(each, tuple) for each in machine.apply(ROOT, *requests))


def errors_of(machine: StateMachine, user: AuthIdentity, *requests: Any) -> set[type | None]:
    """Returns the errors of the requests before and after a restart; None for a success."""
    outcomes = machine.apply(user, *requests)
    machine.restart()
    outcomes += machine.apply(user, *requests)
    return {each if isinstance(each, type) else None for each in outcomes}


def test_changes_to_other_users_fail_no_request(machine: StateMachine) -> None:
    app = log_in(machine, LEVEL_4)
    rows = machine.rows(VALID_SINCE_PREFIX)
    for request in OTHERS_CHANGES:
        change(machine, request)
        assert errors_of(machine, app, *WRITES) == {None}
        assert errors_of(machine, app, put(b"z")) == {PermissionDeniedError}
    assert machine.rows(VALID_SINCE_PREFIX) == rows


@pytest.mark.parametrize(
    ("changes", "error"),
    [
        ([rpc.AuthUserRevokeRoleRequest(name="app", role="app")], PermissionDeniedError),
        ([rpc.AuthRoleDeleteRequest(role="app")], PermissionDeniedError),
        ([DELETE], AuthOldRevisionError),
        ([DELETE, *CREATE], AuthOldRevisionError),
        ([NEW_PASSWORD], AuthOldRevisionError),
        ([rpc.AuthDisableRequest(), rpc.AuthEnableRequest()], AuthOldRevisionError),
    ],
)
def test_request_fails_if_its_user_loses_access(
    machine: StateMachine, changes: list[Any], error: type
) -> None:
    app = log_in(machine, LEVEL_4)
    change(machine, *changes, ADD_OTHER)
    assert errors_of(machine, app, put(b"a"), txn(put(b"a"))) == {error}


def test_rule_of_0_4_0_applies_until_the_upgrade_is_finalized(machine: StateMachine) -> None:
    app = log_in(machine, LEVEL_3)
    change(machine, *OTHERS_CHANGES)
    assert errors_of(machine, app, *WRITES) == {AuthOldRevisionError}
    assert not machine.rows(VALID_SINCE_PREFIX)


def test_password_change_before_the_finalization_still_counts(machine: StateMachine) -> None:
    before = log_in(machine, LEVEL_3)
    change(machine, NEW_PASSWORD)
    after = machine.applier.authorizer.store.identity("app")
    change(machine, LEVEL_4, ADD_OTHER)
    assert errors_of(machine, before, *WRITES) == {AuthOldRevisionError}
    assert errors_of(machine, after, *WRITES) == {None}


@pytest.mark.parametrize("is_copy", [False, True])
def test_no_request_outlives_a_recovery_or_a_copy_of_the_users(
    machine: StateMachine, is_copy: bool
) -> None:
    app = log_in(machine, LEVEL_4)
    auth = machine.applier.auth_applier
    if is_copy:
        auth.replace(app.revision + 1, *auth.store.contents(), enabled=True)
    else:
        auth.bump_revision(app.revision + 1)
    change(machine, ADD_OTHER)
    assert errors_of(machine, app, *WRITES) == {AuthOldRevisionError}
