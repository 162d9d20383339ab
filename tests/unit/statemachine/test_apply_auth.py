"""Tests of applying logins, and of the auth changes that invalidate tokens."""

from hashlib import sha256
from pathlib import Path
from unittest.mock import Mock, call

import pytest

from rusd.api import errors
from rusd.auth.simple_tokens import (
    SimpleTokens,
    TokenAheadError,
    TokenProvider,
    TokenRecord,
    secret_digest,
)
from rusd.pb.rpc_pb2 import (
    AuthDisableRequest,
    AuthenticateResponse,
    AuthRoleAddRequest,
    AuthRoleDeleteRequest,
    AuthRoleGrantPermissionRequest,
    AuthUserChangePasswordRequest,
    AuthUserDeleteRequest,
    AuthUserRevokeRoleRequest,
    PutRequest,
    TxnRequest,
)
from rusd.statemachine.entry import EntryRequest, RequestKind, encode, encode_identity
from rusd.wire.grpc import Status
from tests.support.inprocess_cluster import InProcessCluster
from tests.support.inprocess_member import ResponseRecorder, RunningMember, running
from tests.support.state_machine import ENABLE_AUTH, StateMachine
from tests.support.users import AuthUsers, accepts_token

TOKEN_SECRET = "AbcdefghIjklmnoP"


def activate_tokens(member: RunningMember) -> TokenProvider:
    """Activates simple tokens on a member, and returns the token provider."""
    authority = member.applier.auth_applier
    replica = member.replica
    authority.activate_tokens(
        SimpleTokens(authority.store, lambda: replica.applied_index, member.clock)
    )
    return authority.tokens


async def log_in(member: RunningMember, user: str, password: str = "none") -> str | Status:
    """Returns a new token, or the status of the failure. `AuthUsers` gives each user the hash
    `none`.
    """
    login = TokenRecord(user, secret_digest(TOKEN_SECRET), sha256(password.encode()).digest())
    caller = ResponseRecorder()
    member.proposer.propose(RequestKind.AUTHENTICATE, login.encode(), login, caller, 1)
    response = await caller.wait_response()
    if isinstance(response, Status):
        return response
    return TOKEN_SECRET + AuthenticateResponse.FromString(response).token


async def must_log_in(member: RunningMember, user: str, password: str = "none") -> str:
    token = await log_in(member, user, password)
    assert isinstance(token, str)
    return token


async def test_login_with_outdated_password_fails(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        users = AuthUsers(member)
        assert await log_in(member, "both") == errors.AUTH_NOT_ENABLED
        await users.set_up()
        assert await log_in(member, "unknown") == errors.AUTH_FAILED
        assert await log_in(member, "both", "another") == errors.AUTH_FAILED
        # An auth change that leaves the password alone does not affect a login.
        await users.request("root", RequestKind.ROLE_ADD, AuthRoleAddRequest(name="more"))
        await must_log_in(member, "both")


async def test_grant_without_a_permission_gets_the_error_of_etcd(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        status = await member.request(AuthRoleGrantPermissionRequest(name="role"))
        assert status.message == "etcdserver: permission not given"


async def test_only_password_change_deletion_and_auth_disable_revoke_tokens(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        users = AuthUsers(member)
        tokens = activate_tokens(member)
        await users.set_up()
        same = AuthUserChangePasswordRequest(name="both", hashedPassword="none")
        other = AuthUserChangePasswordRequest(name="both", hashedPassword="another")
        of_root = AuthUserChangePasswordRequest(name="root")
        no_role = AuthUserRevokeRoleRequest(name="both", role="both")
        for kind, request, user, is_revoked in (
            (RequestKind.USER_CHANGE_PASSWORD, same, "both", False),
            (RequestKind.USER_CHANGE_PASSWORD, of_root, "both", False),
            (RequestKind.USER_REVOKE_ROLE, no_role, "both", False),
            (RequestKind.ROLE_DELETE, AuthRoleDeleteRequest(role="both"), "both", False),
            (RequestKind.USER_CHANGE_PASSWORD, other, "both", True),
            (RequestKind.USER_DELETE, AuthUserDeleteRequest(name="reader"), "reader", True),
            (RequestKind.AUTH_DISABLE, AuthDisableRequest(), "writer", True),
        ):
            token = await must_log_in(member, user)
            assert accepts_token(tokens, token)
            assert isinstance(await users.request("root", kind, request), bytes)
            assert accepts_token(tokens, token) is not is_revoked, request


async def test_restart_does_not_revive_old_tokens(tmp_path: Path) -> None:
    async with running(tmp_path / "a") as member:
        activate_tokens(member)
        await AuthUsers(member).set_up()
        token = await must_log_in(member, "both")
        killed = member.crash_copy(tmp_path / "b")
    async with running(killed) as member:
        assert member.applier.auth_applier.store.enabled
        assert not accepts_token(activate_tokens(member), token)


async def test_snapshot_replaces_users_and_revokes_all_tokens(tmp_path: Path) -> None:
    async with running(tmp_path / "a") as sender, running(tmp_path / "b") as member:
        tokens = activate_tokens(member)
        for each in (sender, member):
            await AuthUsers(each).set_up()
        token = await must_log_in(member, "both")
        await AuthUsers(sender).delete("both")
        await member.proposer.wait_idle()
        member.applier.restore_snapshot(sender.keyspace, sender.lessor)
        assert member.applier.auth_applier.store.users() == ["nobody", "reader", "root", "writer"]
        assert not accepts_token(tokens, token)


async def test_lagging_member_does_not_reject_token_from_unapplied_entry(
    cluster: InProcessCluster,
) -> None:
    await AuthUsers(cluster[1]).set_up()
    await cluster.wait_until_synced()
    tokens = activate_tokens(cluster[3])
    cluster.isolate(3)
    token = await must_log_in(cluster[2], "both")
    with pytest.raises(TokenAheadError):
        tokens.resolve(token)
    cluster.heal()
    await cluster.wait_until_synced()
    assert tokens.resolve(token).user == "both"


async def test_user_of_an_interrupted_entry_does_not_outlast_a_snapshot(tmp_path: Path) -> None:
    """An entry names no user if its proposer had yet to learn that auth is enabled."""
    async with running(tmp_path / "a") as sender, running(tmp_path / "b") as member:
        for each in (sender, member):
            await AuthUsers(each).set_up()
            await each.proposer.wait_idle()
        applier = member.applier
        term, index, _ = member.keyspace.consistent_index
        large = TxnRequest(success=[{"request_range": {"key": b"a", "revision": 1}}])
        requests = [
            EntryRequest(RequestKind.IDENTITY, encode_identity(AuthUsers(member).identity("root"))),
            EntryRequest(RequestKind.TXN, large.SerializeToString()),
        ]
        next(applier.apply(applier.decode_entry(term, index + 1, encode(requests, 0, 0))))
        applier.restore_snapshot(sender.keyspace, sender.lessor)
        anonymous = EntryRequest(RequestKind.PUT, PutRequest(key=b"a").SerializeToString())
        applier.replay(term, index + 1, encode([anonymous], 0, 0))
        assert not member.keyspace.is_live(b"a")


def test_replayed_login_is_registered_only_if_it_is_recent(machine: StateMachine) -> None:
    tokens = Mock()
    login = TokenRecord("app", bytes(32), sha256().digest())
    machine.apply(*ENABLE_AUTH)
    machine.applier.auth_applier.activate_tokens(tokens, lambda index: index > 2)
    for index in 2, 3:
        response = AuthenticateResponse(token=f".{index}")
        assert machine.apply(login) == [(1, response.SerializeToString())]
    assert tokens.mock_calls == [call.add(login, 3)]
