"""An exception in one call of a batch neither fails the other calls nor runs them twice."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from rusd.pb import rpc_pb2 as rpc
from rusd.wire.grpc import Code, Status
from rusd.wire.service import UnaryCall
from tests.support.inprocess_member import (
    ResponseRecorder,
    RunningMember,
    in_process_server,
    running,
    unary_call,
)
from tests.support.methods import UNARY_METHODS
from tests.support.users import AuthUsers

PUT = rpc.PutRequest(key=b"k", value=b"v")
INTERNAL = Status(Code.INTERNAL, "internal error")


class BrokenClient(ResponseRecorder):
    """Raises for any response but INTERNAL, and when it is authenticated."""

    def reply(self, _tag: int, _message: bytes, /) -> None:
        raise ValueError

    def fail(self, tag: int, status: Status, /) -> None:
        if status != INTERNAL:
            raise ValueError
        super().fail(tag, status)

    def __getattribute__(self, name: str) -> Any:
        if name == "common_name":
            raise ValueError
        return super().__getattribute__(name)


async def check_batch(member: RunningMember, request: Any, broken_request: Any) -> None:
    """Dispatches a broken client's call between two others."""
    bugs: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: bugs.append(context))
    dispatcher = in_process_server(member.services, member.log).dispatcher
    honest = ResponseRecorder()
    honest.common_name = "root"
    broken = BrokenClient()
    dispatcher.batches[UNARY_METHODS[type(request)].path.encode()] += [
        unary_call(honest, 1, request),
        unary_call(broken, 1, broken_request),
        unary_call(honest, 2, request),
    ]
    dispatcher.wake()
    assert await broken.wait_response() == INTERNAL
    for tag in 1, 2:
        assert isinstance(await honest.wait_response(tag), bytes)
    await member.proposer.wait_idle()
    is_write = isinstance(request, (rpc.PutRequest, rpc.TxnRequest))
    assert (member.keyspace.revision, len(bugs)) == (1 + 2 * is_write, 1)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("request_", "broken_request"),
    [
        (PUT, b"\xff"),
        (rpc.TxnRequest(success=[rpc.RequestOp(request_put=PUT)]), b"\xff"),
        (rpc.RangeRequest(key=b"k"), rpc.RangeRequest(key=b"k")),
        (rpc.RangeRequest(key=b"k", range_end=b"l"), b"\xff"),
        (rpc.LeaseGrantRequest(TTL=5), b"\xff"),
        (rpc.MemberListRequest(), b"\xff"),
    ],
)
async def test_exception_in_a_service_fails_one_call(
    tmp_path: Path, request_: Any, broken_request: Any
) -> None:
    async with running(tmp_path) as member:
        await check_batch(member, request_, broken_request)


@pytest.mark.parametrize("request_", [PUT, rpc.RangeRequest(key=b"k")])
async def test_exception_in_authentication_fails_one_call(tmp_path: Path, request_: Any) -> None:
    async with running(tmp_path) as member:
        await AuthUsers(member).set_up()
        await check_batch(member, request_, request_)


async def test_exception_in_an_observer_fails_one_call(tmp_path: Path) -> None:
    def observe(_path: bytes, _arrived: list[UnaryCall], calls: list[UnaryCall]) -> list[UnaryCall]:
        return [call for call in calls if call[0].common_name]

    async with running(tmp_path) as member:
        member.services.dispatcher.add_observer(observe)
        await check_batch(member, PUT, PUT)
