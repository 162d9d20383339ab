"""How the services follow a `RoleAvailability` that is not a primary's."""

import asyncio
import json
import weakref
from pathlib import Path
from typing import Any

import pytest

from rusd.api import errors
from rusd.auth.errors import AuthFailedError
from rusd.auth.jwt_tokens import JwtTokens
from rusd.auth.store import AuthIdentity
from rusd.node.primary import PrimaryAvailability
from rusd.pb.rpc_pb2 import AuthUserAddRequest, AuthUserChangePasswordRequest, StatusRequest
from rusd.server.services import Services
from rusd.wire.grpc import Code, Status
from tests.support.api.interceptor_harness import PUT, SERVED, WATCH, InterceptorHarness
from tests.support.inprocess_member import RunningMember, running, until
from tests.unit.api.test_auth import CREATE_ROOT, ENABLE, AuthHarness, FakeSigningTokens
from tests.unit.api.test_full_disk import get_health
from tests.unit.auth.test_password_hasher import suspended_worker

NO_COPY = Status(Code.UNAVAILABLE, "no copy")


class ScriptedStandby(PrimaryAvailability):
    """Makes a member a standby, whose primary has changed all passwords to "new" at revision 50."""

    rejection_status: Status | None = None
    status_errors: Any = ()

    def __init__(self, member: RunningMember) -> None:
        self.on_change = []
        member.consensus.register_standby(self, member.consensus.leases)
        member.services.close()
        member.services = Services(member, member.config, member.log)
        self.is_primary_reachable = False

    def set_rejection(self, status: Status | None) -> None:
        self.rejection_status = status
        for callback in self.on_change:
            callback()

    async def poll_users(self) -> None:
        self.are_passwords_outdated = self.is_primary_reachable

    async def log_in_to_primary(self, _name: str, password: str, /) -> Any:
        if password != "new":
            raise AuthFailedError
        return 50

    def accepts_token(self, login: AuthIdentity, _path: bytes, /) -> bool:
        return login.revision == 50


@pytest.mark.parametrize("is_jwt", [False, True])
@pytest.mark.medium
async def test_password_that_the_primary_replaced_is_rejected(tmp_path: Path, is_jwt: bool) -> None:
    async with running(tmp_path / "data") as member:
        standby = ScriptedStandby(member)
        auth = AuthHarness(member)
        await auth.call_all_ok(*CREATE_ROOT, ENABLE)
        if is_jwt:
            (tmp_path / "key").write_text("k" * 64)
            options = {"sign-method": "HS256", "priv-key": str(tmp_path / "key")}
            auth.authority.activate_tokens(JwtTokens(options, member.environment.time))
        old = await auth.log_in("root", "root")
        standby.is_primary_reachable = True
        assert await auth.log_in("root", "root") == errors.AUTH_FAILED
        assert await auth.log_in("unknown", "new") == errors.AUTH_FAILED
        new = await auth.log_in("root", "new")
        tokens = [{b"token": login.token.encode()} for login in (old, new)]
        responses = await InterceptorHarness(member).call(PUT, b"", *tokens)
        assert responses == [errors.INVALID_AUTH_TOKEN, b"root"]

        standby.is_primary_reachable = False
        standby.outdated_passwords_revision = 2
        auth.authority.activate_tokens(FakeSigningTokens("key"))
        assert (await auth.log_in("root", "root")).token == "key:root:2", "as old as the hash"


async def test_each_login_that_the_primary_checks_costs_a_hash(tmp_path: Path) -> None:
    """Otherwise a client could keep all cores of an etcd source busy with bcrypt."""
    async with running(tmp_path) as member:
        standby = ScriptedStandby(member)
        auth = AuthHarness(member)
        await auth.call_all_ok(*CREATE_ROOT, ENABLE)
        await auth.log_in("root", "root")
        standby.is_primary_reachable = True
        await standby.poll_users()
        with suspended_worker(auth.passwords):
            login = asyncio.ensure_future(auth.log_in("root", "root"))
            await until(lambda: auth.passwords._running_jobs, "the password is being hashed")
        assert await login == errors.AUTH_FAILED


async def test_login_of_an_unknown_user_also_waits_for_the_primary(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        standby = ScriptedStandby(member)
        auth = AuthHarness(member)
        await auth.call_all_ok(*CREATE_ROOT, ENABLE)
        standby.is_primary_reachable = True
        assert await auth.log_in("unknown", "root") == errors.AUTH_FAILED
        assert standby.are_passwords_outdated, "the login has polled the primary"


@pytest.mark.medium
@pytest.mark.parametrize(
    ("user", "change"),
    [
        ("root", AuthUserChangePasswordRequest(name="root", password="new")),
        ("added", AuthUserAddRequest(name="added", password="new")),
    ],
)
async def test_password_whose_copy_arrives_during_the_login_is_accepted(
    tmp_path: Path, user: str, change: Any
) -> None:
    async with running(tmp_path) as member:
        standby = ScriptedStandby(member)
        auth = AuthHarness(member)
        await auth.call_all_ok(*CREATE_ROOT, ENABLE)
        changes = [change]

        async def receive_copy() -> None:
            if changes:
                await auth.call_all_ok(changes.pop(), user="root")

        standby.poll_users = receive_copy
        assert (await auth.log_in(user, "new")).token
        assert await auth.log_in(user, "root") == errors.AUTH_FAILED


async def test_calls_are_held_until_the_role_allows_them_or_time_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path) as member:
        standby = ScriptedStandby(member)
        harness = InterceptorHarness(member)
        for event in "allowed", "timeout", "timeout", "shutdown":
            timeout_s = 0 if event == "timeout" else 1000
            monkeypatch.setattr("rusd.api.interceptors.HOLD_TIMEOUT_S", timeout_s)
            standby.set_rejection(NO_COPY)
            call = harness.start(PUT, b"", {})
            stream, handler = harness.open(WATCH, {})
            handler.message(b"early")
            assert not stream.final_statuses
            await asyncio.sleep(0)
            if event == "allowed":
                assert (call.responses, harness.opened_handlers) == ({}, [])
                standby.set_rejection(None)
            elif event == "shutdown":
                harness.interceptor.stop()
            assert await call.wait_response(0) == (SERVED if event == "allowed" else NO_COPY)
            assert stream.final_statuses == ([] if event == "allowed" else [NO_COPY])
            handler.message(b"late")
            handler.half_closed()
        (opened,) = harness.opened_handlers
        assert opened.events == [b"early", b"late", "half closed"]


async def test_unready_standby_is_unhealthy(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        standby = ScriptedStandby(member)
        standby.unready_reason = "no copy"
        standby.status_errors = ("stopped",)
        assert (await member.request(StatusRequest())).errors == ["stopped"]
        health = json.loads((await get_health(member, "/health")).body)
        assert health == {"health": "false", "reason": "STANDBY: no copy"}
        assert b"[-]standby failed: no copy\n" in (await get_health(member, "/readyz")).body


async def test_released_streams_leave_no_timeout_or_memory_behind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path) as member:
        standby = ScriptedStandby(member)
        harness = InterceptorHarness(member)
        monkeypatch.setattr("rusd.api.interceptors.HOLD_TIMEOUT_S", 0)
        standby.set_rejection(NO_COPY)
        handlers = [weakref.ref(harness.open(WATCH, {})[1]) for _ in range(2)]
        standby.set_rejection(None)
        monkeypatch.setattr("rusd.api.interceptors.HOLD_TIMEOUT_S", 1000)
        standby.set_rejection(NO_COPY)
        later, _handler = harness.open(WATCH, {})
        for _ in range(3):
            await asyncio.sleep(0)
        assert not later.final_statuses
        assert [handler() for handler in handlers] == [None, None]
