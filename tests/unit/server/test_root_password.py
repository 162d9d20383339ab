"""With a root password, a member enables auth before it serves clients."""

import asyncio
from pathlib import Path
from typing import Any

import bcrypt
import pytest

from rusd.api import errors
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.auth_pb2 import UserAddOptions
from rusd.runtime.log import Logger
from rusd.server import root_password
from rusd.statemachine.entry import RequestKind
from rusd.wire.service import StreamMethod
from tests.support.api.fakes import RecordedStream
from tests.support.inprocess_member import (
    WAIT_TIMEOUT_S,
    ResponseRecorder,
    RunningMember,
    running,
    unary_call,
)

_OTHER_HASH = bcrypt.hashpw(b"other", bcrypt.gensalt(4)).decode()
_STEPS = (
    (RequestKind.USER_ADD, rpc.AuthUserAddRequest(name="root", hashedPassword=_OTHER_HASH)),
    (RequestKind.ROLE_ADD, rpc.AuthRoleAddRequest(name="root")),
    (RequestKind.USER_GRANT_ROLE, rpc.AuthUserGrantRoleRequest(user="root", role="root")),
    (RequestKind.AUTH_ENABLE, rpc.AuthEnableRequest()),
    (RequestKind.AUTH_DISABLE, rpc.AuthDisableRequest()),
)
"""What an earlier run or an operator may have done, with another password."""


@pytest.fixture
def flag(tmp_path: Path) -> str:
    """The flag that sets the root password "secret"."""
    (tmp_path / "password").write_text("secret\n")
    return f"--root-password-file={tmp_path / 'password'}"


async def _take_steps(member: RunningMember, count: int) -> None:
    for kind, request in _STEPS[:count]:
        caller: Any = ResponseRecorder()
        caller.identity = member.storage.auth_applier.store.identity("root")
        member.submit(kind, request, caller, 1)
        assert isinstance(await caller.wait_response(), bytes)


async def _wait_until_ready(member: RunningMember) -> None:
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        await member.services.wait_until_ready()


def _is_protected_by(member: RunningMember, password: bytes) -> bool:
    store = member.storage.auth_applier.store
    root = store.find_user("root")
    return store.enabled and root is not None and bcrypt.checkpw(password, root.password)


@pytest.mark.medium
@pytest.mark.parametrize("steps", [0, 1, 2, 3, 5])
async def test_auth_is_enabled_from_any_earlier_state(
    tmp_path: Path, flag: str, steps: int
) -> None:
    async with running(tmp_path / "data", flag) as member:
        await _take_steps(member, steps)
        await _wait_until_ready(member)
        assert _is_protected_by(member, b"secret")
        assert member.storage.auth_applier.store.roles() == ["root"]
        assert member.keyspace.revision == 1


async def test_password_of_a_protected_cluster_is_kept_with_a_warning(
    tmp_path: Path, flag: str
) -> None:
    log = Logger(outputs=(str(tmp_path / "log"),))
    async with running(tmp_path / "data", flag, log=log) as member:
        await _take_steps(member, 4)
        await _wait_until_ready(member)
        assert _is_protected_by(member, b"other")
    text = (tmp_path / "log").read_text()
    assert "the configured root password is not the cluster's" in text
    assert "secret" not in text


async def test_late_request_cannot_change_the_password_once_auth_is_enabled(
    tmp_path: Path, flag: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    next_step = root_password._next_step
    async with running(tmp_path / "data", flag) as member:

        async def overtaken(*arguments: Any) -> tuple[int, Any]:
            step = await next_step(*arguments)
            assert step[0] == RequestKind.USER_CHANGE_PASSWORD
            await member.propose(*_STEPS[3])
            return step

        await _take_steps(member, 3)
        monkeypatch.setattr(root_password, "_next_step", overtaken)
        await _wait_until_ready(member)
        assert _is_protected_by(member, b"other")


async def test_root_without_a_password_stays_so(tmp_path: Path, flag: str) -> None:
    async with running(tmp_path / "data", flag) as member:
        user = rpc.AuthUserAddRequest(name="root", options=UserAddOptions(no_password=True))
        await member.propose(RequestKind.USER_ADD, user)
        await _wait_until_ready(member)
        root = member.storage.auth_applier.store.find_user("root")
        assert member.storage.auth_applier.store.enabled
        assert root is not None
        assert not root.password


@pytest.mark.medium
@pytest.mark.parametrize("alarm", [rpc.NOSPACE, rpc.CORRUPT])
async def test_alarm_does_not_block_startup(
    tmp_path: Path, flag: str, alarm: rpc.AlarmType
) -> None:
    async with running(tmp_path / "data", flag) as member:
        request = rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, memberID=1, alarm=alarm)
        await member.propose(RequestKind.ALARM, request)
        await _wait_until_ready(member)
        assert _is_protected_by(member, b"secret")


async def test_calls_are_rejected_until_auth_is_enabled(tmp_path: Path, flag: str) -> None:
    """The client listeners of a member that needs an operator are open before it is ready."""
    async with running(tmp_path / "data", flag) as member:
        dispatcher = member.services._admission._dispatcher

        def is_admitted(method: str) -> bool:
            calls = [unary_call(ResponseRecorder(), 1, b"")]
            return dispatcher.gate is None or bool(dispatcher.gate(method, calls))

        assert not is_admitted("/etcdserverpb.KV/Range")
        assert not is_admitted("/etcdserverpb.Auth/UserAdd")
        assert is_admitted("/etcdserverpb.Maintenance/Status")
        for method in member.services.intercepted_methods():
            if isinstance(method, StreamMethod) and "grpc.health" not in method.path:
                stream = RecordedStream()
                method.open(stream.stream)
                assert stream.final_statuses == [errors.AUTH_NOT_READY], method.path
        await _wait_until_ready(member)
        member.submit(*_STEPS[4])
        await member.propose(RequestKind.ALARM, rpc.AlarmRequest())
        assert is_admitted("/etcdserverpb.KV/Range"), "an operator may disable auth afterwards"
