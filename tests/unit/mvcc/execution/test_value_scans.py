"""A transaction's work is bounded by the bytes that it reads, even if it covers few keys."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from rusd.api import errors
from rusd.mvcc.execution.txn import TxnPlan
from rusd.mvcc.execution.txn_executor import apply_txn
from rusd.pb import rpc_pb2 as rpc
from tests.support.inprocess_member import running
from tests.support.limits import with_rules
from tests.support.prefix_quota_requests import put, txn
from tests.support.users import AuthUsers, IdentifiedClient

_PUTS = [put(b"a%d" % number, 1 << 20) for number in range(10)]
_COMPARE = rpc.Compare(key=b"a", range_end=b"b", target="VALUE", result="NOT_EQUAL", value=b"x")
_FILTER = rpc.RangeRequest(key=b"a", range_end=b"b", min_mod_revision=1000)


@pytest.mark.medium
async def test_compares_of_large_values_run_in_steps(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        await member.request_all(*_PUTS)
        request = txn(compare=[_COMPARE] * 5)
        steps = apply_txn(member.keyspace, TxnPlan(request))
        assert not isinstance(steps, tuple)
        assert len(list(steps)) >= 10
        assert (await member.request(request)).succeeded


@pytest.mark.medium
async def test_txn_that_scans_too_many_bytes_is_not_proposed(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        await member.request_all(*_PUTS)
        applied = member.keyspace.consistent_index
        scans = txn(put(b"z"), *[txn(compare=[_COMPARE] * 100)] * 5)
        assert await member.request(scans) == errors.TXN_TOO_COMPLEX
        assert member.keyspace.consistent_index == applied
        own_put = rpc.RangeRequest(key=b"z", min_mod_revision=1000)
        for request in txn(put(b"z"), *[_FILTER] * 13), txn(put(b"z", 1_400_000), *[own_put] * 100):
            assert (await member.request(request)).succeeded


async def test_txn_is_charged_only_for_the_keys_that_it_visits(tmp_path: Path) -> None:
    async with running(tmp_path, environment=with_rules(max_small_request_keys=1)) as member:
        member.keyspace.limits = replace(member.keyspace.limits, max_txn_revisited_keys=10)
        await member.request_all(*(put(b"a%02d" % number) for number in range(50)))

        def read(**options: Any) -> rpc.RangeRequest:
            return rpc.RangeRequest(key=b"a", range_end=b"b", **options)

        newest = read(limit=1, sort_target="MOD", sort_order="DESCEND")
        reads = newest, *[read(limit=1), read(count_only=True)] * 5
        _, *responses = (await member.request(txn(put(b"a+"), *reads))).responses
        assert {each.response_range.count for each in responses} == {51}
        assert [kv.key for each in responses for kv in each.response_range.kvs] == [b"a+"] * 6
        assert await member.request(txn(put(b"a+"), newest, newest)) == errors.TXN_TOO_COMPLEX


async def test_write_that_reads_too_much_history_is_applied_without_a_response(
    tmp_path: Path,
) -> None:
    async with running(tmp_path) as member:
        member.keyspace.limits = replace(member.keyspace.limits, max_history_steps=10)
        await member.request(put(b"a"))
        past = rpc.RangeRequest(key=b"a", revision=2)
        assert (await member.request(txn(put(b"z"), past))).succeeded
        status = await member.request(txn(put(b"z"), *[past] * 11))
        assert "applied at revision 4" in status.message


async def test_work_limit_counts_only_the_scanned_values_and_needs_permission(
    tmp_path: Path,
) -> None:
    async with running(tmp_path) as member:
        member.keyspace.limits = replace(member.keyspace.limits, max_txn_revisited_keys=10)
        await member.request_all(put(b"a"), put(b"b", 1 << 20))
        request = txn(put(b"z"), compare=[_COMPARE])
        assert (await member.request(request)).succeeded
        await member.request(put(b"a", 1 << 20))
        users = AuthUsers(member)
        await users.set_up()
        for user, status in ("root", errors.TXN_TOO_COMPLEX), ("nobody", errors.PERMISSION_DENIED):
            assert await member.request(request, IdentifiedClient(users.identity(user))) == status
