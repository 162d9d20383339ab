"""Tests of applying logins, and of the auth changes that invalidate tokens."""

from hashlib import sha256
from pathlib import Path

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
    AuthUserChangePasswordRequest,
    AuthUserDeleteRequest,
    AuthUserRevokeRoleRequest,
)
from rusd.statemachine.entry import RequestKind
from rusd.wire.grpc import Status
from tests.unit.running import Recorder, Running, running
from tests.unit.trio import Trio
from tests.unit.users import Users, knows

LETTERS = "AbcdefghIjklmnoP"


def serve(member: Running) -> TokenProvider:
    """Activates simple tokens on a member, and returns the token provider."""
    authority, replica = member.applier.auth_applier, member.replica
    authority.activate_tokens(
        SimpleTokens(authority.store, lambda: replica.applied_index, member.clock)
    )
    return authority.tokens


async def log_in(member: Running, user: str, password: str = "none") -> str | Status:
    """Returns a new token, or the status of the failure. `Users` gives each user the hash
    `none`.
    """
    login = TokenRecord(user, secret_digest(LETTERS), sha256(password.encode()).digest())
    caller = Recorder()
    member.proposer.propose(RequestKind.AUTHENTICATE, login.encode(), login, caller, 1)
    answer = await caller.answer()
    if isinstance(answer, Status):
        return answer
    return LETTERS + AuthenticateResponse.FromString(answer).token


async def logged_in(member: Running, user: str, password: str = "none") -> str:
    token = await log_in(member, user, password)
    assert isinstance(token, str)
    return token


async def test_a_login_by_a_password_that_is_no_longer_the_users_fails(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        users = Users(member)
        assert await log_in(member, "both") == errors.AUTH_NOT_ENABLED
        await users.set_up()
        assert await log_in(member, "unknown") == errors.AUTH_FAILED
        assert await log_in(member, "both", "another") == errors.AUTH_FAILED
        # An auth change that leaves the password alone does not affect a login.
        await users.ask("root", RequestKind.ROLE_ADD, AuthRoleAddRequest(name="more"))
        await logged_in(member, "both")


async def test_which_changes_end_a_users_tokens(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        users, tokens = Users(member), serve(member)
        await users.set_up()
        same = AuthUserChangePasswordRequest(name="both", hashedPassword="none")
        other = AuthUserChangePasswordRequest(name="both", hashedPassword="another")
        of_root = AuthUserChangePasswordRequest(name="root")
        no_role = AuthUserRevokeRoleRequest(name="both", role="both")
        for kind, request, user, ends in (
            (RequestKind.USER_CHANGE_PASSWORD, same, "both", False),
            (RequestKind.USER_CHANGE_PASSWORD, of_root, "both", False),
            (RequestKind.USER_REVOKE_ROLE, no_role, "both", False),
            (RequestKind.ROLE_DELETE, AuthRoleDeleteRequest(role="both"), "both", False),
            (RequestKind.USER_CHANGE_PASSWORD, other, "both", True),
            (RequestKind.USER_DELETE, AuthUserDeleteRequest(name="reader"), "reader", True),
            (RequestKind.AUTH_DISABLE, AuthDisableRequest(), "writer", True),
        ):
            token = await logged_in(member, user)
            assert knows(tokens, token)
            assert isinstance(await users.ask("root", kind, request), bytes)
            assert knows(tokens, token) is not ends, request


async def test_a_restart_makes_no_old_token_live_anew(tmp_path: Path) -> None:
    async with running(tmp_path / "a") as member:
        serve(member)
        await Users(member).set_up()
        token = await logged_in(member, "both")
        killed = member.crash_copy(tmp_path / "b")
    async with running(killed) as member:
        assert member.applier.auth_applier.store.enabled
        assert not knows(serve(member), token)


async def test_a_snapshot_brings_users_and_ends_all_tokens(tmp_path: Path) -> None:
    async with running(tmp_path / "a") as sender, running(tmp_path / "b") as member:
        tokens = serve(member)
        for each in (sender, member):
            await Users(each).set_up()
        token = await logged_in(member, "both")
        await Users(sender).delete("both")
        await member.proposer.wait_idle()
        member.applier.restore_snapshot(sender.keyspace, sender.lessor)
        assert member.applier.auth_applier.store.users() == ["nobody", "reader", "root", "writer"]
        assert not knows(tokens, token)


async def test_a_member_that_is_behind_does_not_refuse_a_token_that_may_come(trio: Trio) -> None:
    await Users(trio[1]).set_up()
    await trio.level()
    tokens = serve(trio[3])
    trio.cut_off(3)
    token = await logged_in(trio[2], "both")
    with pytest.raises(TokenAheadError):
        tokens.resolve(token)
    trio.heal()
    await trio.level()
    assert tokens.resolve(token).user == "both"
