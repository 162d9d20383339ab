"""Extensions see little of an unauthenticated request, and return nothing to a revoked user."""

from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from rusd.api import errors
from rusd.extensions.insight import insight_service
from rusd.extensions.insight.key_search import SearchPage, search_keys
from rusd.runtime.steps import Steps
from rusd.wire.credentials import MAX_ANONYMOUS_REQUEST_BYTES
from tests.support.api.audit import audited_member, columns
from tests.support.extensions import extension_of
from tests.support.inprocess_member import until
from tests.support.users import AuthUsers

_PADDING = b"\xf8\x07\x00" * MAX_ANONYMOUS_REQUEST_BYTES
"""Unknown fields, which make any request large."""


@pytest.mark.medium
@pytest.mark.parametrize("method", ["KV/Put", "KV/Range"])
async def test_large_request_is_sampled_and_audited_only_with_a_user(
    tmp_path: Path, method: str
) -> None:
    async with audited_member(tmp_path) as audited:
        sampler = extension_of(audited.member, "insight").sampler
        sampler.acquire()
        await audited.new_lines()
        assert await audited.call(None, method, key=b"small") == errors.USER_EMPTY
        assert await audited.call(None, method, _PADDING, key=b"large") == errors.USER_EMPTY
        assert (
            await audited.call("nobody", method, _PADDING, key=b"own") == errors.PERMISSION_DENIED
        )
        assert [each.key for each in sampler.samples] == [b"small", b"", b"own"]
        lines = await audited.new_lines()
        assert columns(lines, "key outcome") == [(x, "denied") for x in ("small", None, "own")]


async def test_large_request_on_a_stream_is_audited_only_with_a_user(tmp_path: Path) -> None:
    async with audited_member(tmp_path) as audited:
        await audited.new_lines()
        for user in (None, "nobody"):
            await audited.call(user, "/RangeStream", _PADDING, key=b"k")
        assert columns(await audited.new_lines(), "key") == [(None,), ("k",)]


async def test_request_that_the_audit_log_cannot_see_takes_no_effect(tmp_path: Path) -> None:
    async with audited_member(tmp_path) as audited:
        login = audited.call(None, "/Authenticate", _PADDING, name="root")
        assert await login == errors.REQUEST_TOO_LARGE
        users = AuthUsers(audited.member)
        write = audited.call(None, "KV/Put", _PADDING, key=b"k")
        await users.disable()  # it is proposed before the write is dispatched
        assert await write == errors.USER_EMPTY
        assert isinstance(await audited.call(None, "KV/Put", _PADDING, key=b"k"), bytes)


@pytest.mark.medium
@pytest.mark.parametrize("deleted_user", ["searcher", "nobody"])
async def test_search_is_authorized_again_before_it_responds(
    tmp_path: Path, deleted_user: str
) -> None:
    async with audited_member(tmp_path) as audited:
        users = AuthUsers(audited.member)
        await users.add("searcher")
        await audited.call("root", "/UserGrantRole", user="searcher", role="root")

        def slow_search(*arguments: Any) -> Steps[SearchPage]:
            while not audited.member.keyspace.is_live(b"secret"):
                yield None
            return (yield from search_keys(*arguments))

        with patch.object(insight_service, "search_keys", side_effect=slow_search) as search:
            response = audited.call("searcher", "/Search", key=b"a", range_end=b"z")
            await until(lambda: search.called, "the search runs")
        await users.delete(deleted_user)
        await audited.call("root", "KV/Put", key=b"secret")
        assert ("secret" in repr(await response)) == (deleted_user != "searcher")


async def test_only_root_reads_quotas_through_the_standby_status(tmp_path: Path) -> None:
    async with audited_member(tmp_path) as audited:
        await audited.call("root", "Quota/Set", prefix=b"tenant", max_keys=1)
        state = audited.member.storage.role.state
        state.version = 1  # as on a standby, which has copied the quota
        state.source_quotas.add(prefix=b"tenant")
        assert "tenant" in repr(await audited.call("root", "Standby/Status", with_quotas=True))
        assert (
            await audited.call("nobody", "Standby/Status", with_quotas=True)
            == errors.PERMISSION_DENIED
        )
        for method in ("Standby/Status", "Overview/Members"):
            response = await audited.call("nobody", method)
            assert isinstance(response, bytes)
            assert b"tenant" not in response
