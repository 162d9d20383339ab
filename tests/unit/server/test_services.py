"""Behaviour that all gRPC methods of a member share."""

from pathlib import Path
from unittest.mock import patch

import pytest

from rusd.api import errors
from rusd.api.method_permissions import Access
from rusd.api.rpc import Audit, Rpc
from rusd.wire.service import UnaryMethod
from tests.support.api.fakes import RecordedStream
from tests.support.inprocess_member import ResponseRecorder, in_process_server, running, unary_call


async def test_every_method_rejects_a_malformed_message(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        in_process_server(member.services, member.log)
        for method in member.services.methods:
            if isinstance(method, UnaryMethod):
                caller = ResponseRecorder()
                method.handle([unary_call(caller, 1, b"\xff\xff")])
                assert await caller.wait_response() == errors.MALFORMED_REQUEST, method.path
            else:
                stream = RecordedStream()
                method.open(stream.stream).message(b"\xff\xff")
                assert stream.final_statuses == [errors.MALFORMED_REQUEST], method.path


@pytest.mark.parametrize(
    ("path", "access", "error"),
    [
        ("/a.B/C", Access.PER_REQUEST, "require a user"),
        ("/etcdserverpb.KV/Put", Access.ROOT, "twice"),
    ],
)
async def test_extension_cannot_serve_anonymous_calls_or_replace_an_rpc(
    tmp_path: Path, path: str, access: Access, error: str
) -> None:
    async with running(tmp_path) as member:
        with pytest.raises(ValueError, match=error):
            member.services._add_extension_rpcs([Rpc(path, print, access, Audit.ALL)])


async def test_memory_budget_follows_a_resized_cgroup(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        budget = member.services.dispatcher.memory
        before = budget.capacity_bytes
        for reading in 256 << 20, OSError("too many open files"):
            with patch("rusd.runtime.memory_plan.memory_limit_bytes", side_effect=[reading]):
                member.services.follow_memory_limit()
            assert budget.capacity_bytes == 128 << 20
            assert member.jobs.space_quota_monitor.max_memory_bytes == 128 << 20
        member.services.follow_memory_limit()
        assert budget.capacity_bytes == before
