"""Prefix quotas, alone and on a member: what they reject, and that their usage is exact."""

from pathlib import Path
from random import Random
from typing import Any

import pytest

from rusd.mvcc.store.errors import PrefixQuotaExceededError
from rusd.mvcc.store.prefix_quotas import (
    PrefixQuotaAccount,
    UsageChanges,
    enforce_limits,
    exceeds_limits,
    format_prefix,
)
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.quota_pb2 import PrefixQuota, QuotaDeleteRequest, QuotaListRequest
from rusd.runtime import replicated_rules as rules
from rusd.runtime.replicated_rules import KeyCountRules
from rusd.wire.grpc import Code, Status
from tests.support.inprocess_member import RunningMember, running, until
from tests.support.limits import limits_with_rules, with_rules
from tests.support.mvcc.modelled_store import ModelledStore
from tests.support.mvcc.prefix_quota_recount import recount, tracked_usage
from tests.support.prefix_quota_requests import delete_prefix, if_exists, put, swap, txn

_READ_AT_REVISION = rpc.RangeRequest(key=b"x", revision=1)
"""Makes a transaction run incrementally."""


async def accept(member: RunningMember, *requests: Any) -> None:
    """Sends requests that must succeed, and compares the usage with a recount after each."""
    for request in requests:
        response = await member.request(request)
        assert not isinstance(response, Status), response
        live = (await member.request(rpc.RangeRequest(key=b"\0", range_end=b"\0"))).kvs
        for account in member.keyspace.quotas.accounts.values():
            assert tracked_usage(account) == recount(account, live)


async def reject(member: RunningMember, request: Any, prefix: str) -> None:
    revision = member.keyspace.revision
    status = await member.request(request)
    assert isinstance(status, Status), request
    assert status.code == Code.RESOURCE_EXHAUSTED
    assert f'"{prefix}" is limited' in status.message
    assert member.keyspace.revision == revision


@pytest.mark.parametrize("limit", [{"max_keys": 2}, {"max_bytes": 8}])
async def test_quota_rejects_every_form_of_write_atomically(
    tmp_path: Path, limit: dict[str, Any]
) -> None:
    async with running(tmp_path) as member:
        await accept(member, put(b"a/1"), PrefixQuota(prefix=b"a/", **limit))
        await reject(member, txn(put(b"a/2"), put(b"a/3")), "a/")
        await accept(member, put(b"a/2"), put(b"a"), put(b"a0"))
        new = put(b"a/3")
        for request in (
            new,
            put(b"a/", 0),
            put(b"a/3", prev_kv=True),
            swap(new, 0),
            txn(put(b"other"), new),
            if_exists(b"a/1", put(b"other"), txn(new)),
            if_exists(b"missing", failure=[{"request_put": new}]),
            txn(_READ_AT_REVISION, new),
            txn(delete_prefix(b"a0"), new),
            txn(delete_prefix(b"a/1"), delete_prefix(b"a/1"), new, put(b"a/4")),
        ):
            await reject(member, request, "a/")
        assert not member.keyspace.is_live(b"other")
        await accept(member, swap(new, 99), QuotaDeleteRequest(prefix=b"a/"), new)


async def test_key_that_is_shrunk_and_then_deleted_is_not_freed_twice(tmp_path: Path) -> None:
    """Only nested transactions may put and delete the same key."""
    async with running(tmp_path) as member:
        await accept(member, put(b"a/1", 7), PrefixQuota(prefix=b"a/", max_bytes=10))
        request = txn(txn(put(b"a/1")), txn(delete_prefix(b"a/1")), put(b"a/2", 8))
        await reject(member, request, "a/")


async def test_quota_counts_earlier_requests_of_the_same_entry(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        await accept(member, PrefixQuota(max_keys=2))
        responses = await member.request_all(*(put(b"%d" % number) for number in range(4)))
        assert [isinstance(each, Status) for each in responses] == [False, False, True, True]


async def test_exceeded_quota_accepts_writes_that_do_not_grow(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        await accept(member, put(b"a/1", 70_000), put(b"a/2", 10))
        await accept(member, PrefixQuota(prefix=b"a/", max_keys=0, max_bytes=0))
        await reject(member, put(b"a/2", 11), "a/")
        await reject(member, txn(put(b"a/1", 0, ignore_value=True), put(b"a/2", 11)), "a/")
        await accept(
            member,
            put(b"a/1", 70_000),
            put(b"a/1", 0, ignore_value=True),
            txn(put(b"a/2", 500), put(b"a/1", 100)),
            txn(put(b"a/3", 100), delete_prefix(b"a/1")),
            txn(_READ_AT_REVISION, put(b"a/4"), txn(delete_prefix(b"a/3"))),
            delete_prefix(b"a/"),
        )


async def test_children_have_own_limits_and_nested_quotas_all_apply(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        await accept(member, PrefixQuota(prefix=b"/r/", each_child=True, max_keys=1))
        await accept(member, PrefixQuota(prefix=b"/", max_keys=3), put(b"/r/a/1"), put(b"/r/flat"))
        await reject(member, put(b"/r/a/deep/2"), "/r/a/")
        await reject(member, put(b"/r/flat2"), "/r/")
        await accept(member, put(b"/r/\xff\n{}/1"))
        await reject(member, put(b"/r/c/1"), "/")
        await accept(member, PrefixQuota(prefix=b"/", max_keys=3, warn_only=True), put(b"/r/c/1"))
        await reject(member, put(b"/r/\xff\n{}/2"), r"/r/\xff\n{}/")


async def test_own_quota_of_a_child_overrides_the_default(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        await accept(member, PrefixQuota(prefix=b"r/", each_child=True, max_keys=1))
        for prefix in (b"r/a/", b"r/b", b"r/b/deep/"):  # only the first is a child's name
            await accept(member, PrefixQuota(prefix=prefix, max_keys=3))
        await accept(member, put(b"r/a/1"), put(b"r/a/2"), put(b"r/b/deep/1"))
        await reject(member, put(b"r/b/deep/2"), "r/b/")
    async with running(tmp_path) as member:
        await accept(member, txn(put(b"r/a/3"), put(b"other")))
        await reject(member, put(b"r/a/4"), "r/a/")
        parent = (await member.request(QuotaListRequest())).quotas[0]
        assert [each.prefix for each in parent.usage] == [b"r/b/"]
        await accept(member, delete_prefix(b"r/a/3"), QuotaDeleteRequest(prefix=b"r/a/"))
        await reject(member, put(b"r/a/3"), "r/a/")


async def test_list_shows_the_fullest_children(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        await member.request_all(*(put(b"%04d/k" % number, number) for number in range(1100)))
        await accept(member, PrefixQuota(each_child=True, max_bytes=2210))
        (status,) = (await member.request(QuotaListRequest())).quotas
        assert [each.prefix for each in status.usage] == [b"%d/" % n for n in range(1099, 999, -1)]
        assert (status.usage[0].size, status.usage[0].fullness, status.omitted) == (1105, 0.5, 1000)


@pytest.mark.parametrize(
    "delete",
    [delete_prefix(b"a/"), rpc.LeaseRevokeRequest(ID=7), txn(put(b"b"), delete_prefix(b"a/"))],
    ids=["range", "lease", "txn"],
)
@pytest.mark.medium
async def test_bulk_delete_frees_exactly_the_counted_keys(tmp_path: Path, delete: Any) -> None:
    async with running(tmp_path) as member:
        await accept(member, rpc.LeaseGrantRequest(ID=7, TTL=60))
        keys = [b"a/%d/%d" % (n % 3, n) for n in range(KeyCountRules().max_small_request_keys + 1)]
        await member.request_all(*(put(key, lease=7) for key in keys))
        await accept(member, PrefixQuota(max_keys=1))
        member.stop_background_jobs()
        member.keyspace.limits = limits_with_rules(quota_keys_per_count=1000)
        await accept(member, PrefixQuota(prefix=b"a/", each_child=True, max_keys=1), delete)


async def test_counting_continues_between_writes_and_after_restart(tmp_path: Path) -> None:
    async with running(tmp_path, environment=with_rules(quota_keys_per_count=2)) as member:
        member.stop_background_jobs()
        await accept(member, txn(*(put(b"%d" % n) for n in range(9))), PrefixQuota(max_keys=9))
        await accept(member, put(b"00"), put(b"2", 9), put(b"9"), delete_prefix(b"5"))
        assert (await member.request(QuotaListRequest())).quotas[0].is_counting
    async with running(tmp_path, environment=with_rules(quota_keys_per_count=2)) as member:
        await until(lambda: member.keyspace.quotas.next_uncounted() is None, "all keys counted")
        await accept(member, delete_prefix(b"1"))
        await reject(member, put(b"new"), "")


async def test_invalid_quota_changes_are_rejected(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        for invalid in (PrefixQuota(prefix=b"a"), PrefixQuota(prefix=b"a" * 257, max_keys=1)):
            assert (await member.request(invalid)).code == Code.INVALID_ARGUMENT
        assert (await member.request(QuotaDeleteRequest(prefix=b"a"))).code == Code.NOT_FOUND
        many = [PrefixQuota(prefix=b"%d" % n, max_keys=1) for n in range(rules.MAX_QUOTAS + 1)]
        assert (await member.request_all(*many))[-1].code == Code.INVALID_ARGUMENT
        await accept(member, PrefixQuota(prefix=b"0", max_keys=2**64 - 1), put(b"0"))


def test_usage_matches_a_recount_while_keys_are_counted_and_changed(store: ModelledStore) -> None:
    keys = b"a a/ a// a//1 a/b a/b/ a/b/1 a/b/2 a/c/1 a/c/d/1 a0 b".split()
    store.put(*keys)
    quotas = store.keyspace.quotas
    for prefix, each_child in (b"a/", False), (b"a/", True), (b"a/b/1", False), (b"", False):
        quotas.set(PrefixQuota(prefix=prefix, each_child=each_child))
    rng = Random(1)
    for number in range(50):
        if number % 4 == 1 and (account := quotas.next_uncounted()):
            earlier = [each for each in quotas.accounts.values() if each.prefix < account.prefix]
            assert all(each.uncounted_from is None for each in earlier)
            before = sum(account.key_counts.values())
            quotas.count_more(account, store.keyspace.state.keys, 2)
            assert sum(account.key_counts.values()) <= before + 2
        store.change_randomly(rng, keys)
        for prefix, account in quotas.accounts.items():
            store.keyspace.set_state_row(b"quota/" + prefix, account.quota.SerializeToString())
            store.keyspace.set_state_row(b"uncounted/" + prefix, account.uncounted_from)
        store.keyspace.write()
        for prefix, loaded in store.reloaded().quotas.accounts.items():
            expected = recount(quotas.accounts[prefix], store.model.live.values())
            assert tracked_usage(quotas.accounts[prefix]) == tracked_usage(loaded) == expected
            assert loaded.uncounted_from == quotas.accounts[prefix].uncounted_from
    assert quotas.next_uncounted() is None
    account = quotas.accounts[b"a/"]
    usage = tracked_usage(account)
    assert quotas.set(PrefixQuota(prefix=b"a/", each_child=True, max_keys=5)) is account
    quotas.count_more(account, store.keyspace.state.keys, 2)
    assert (account.max_keys, tracked_usage(account)) == (5, usage)
    for prefix in list(quotas.accounts):
        assert quotas.is_active
        quotas.delete(prefix)
    assert (quotas.is_active, quotas.prefixes, quotas.accounts) == (False, set(), {})


@pytest.mark.parametrize(
    ("group", "keys", "size", "limit"),
    [
        (b"a/new/", 2, 10, ""),
        (b"a/new/", 3, 10, "2 keys"),
        (b"a/new/", 2, 11, "10 bytes"),
        (b"a/", 1, 4, ""),
        (b"a/", 2, 0, "2 keys"),
        (b"a/", 0, 5, "10 bytes"),
        (b"a/over/", 0, 0, ""),
        (b"a/over/", 1, 0, "2 keys"),
        (b"a/over/", 0, 1, "10 bytes"),
        (b"a/own/", 9, 99, ""),
    ],
)
def test_change_is_rejected_only_if_it_grows_a_group_beyond_a_limit(
    group: bytes, keys: int, size: int, limit: str
) -> None:
    quota = PrefixQuota(prefix=b"a/", each_child=True, max_keys=2, max_bytes=10, warn_only=True)
    account = PrefixQuotaAccount(quota, {b"a/", b"a/own/"})
    account.add(b"a/", 1, 6)
    account.add(b"a/over/", 5, 50)
    changes: UsageChanges = {(account, group): (keys, size)}
    assert account.exceeded_limit(group, keys, size) == limit
    assert exceeds_limits(changes) == bool(limit)
    enforce_limits(changes)
    assert account.exceeded_writes == bool(limit)


def test_put_and_prediction_count_only_the_growth_of_a_key(store: ModelledStore) -> None:
    quotas = store.keyspace.quotas
    store.put(b"a1", b"a2", b"b", size=3)
    account = quotas.set(PrefixQuota(prefix=b"a", max_keys=2, max_bytes=12))
    quotas.count_more(account, store.keyspace.state.keys, 9)
    quotas.check_put(b"a1", 7)
    for key, size, limit in (b"a1", 8, "12 bytes"), (b"a", 1, "2 keys"):
        with pytest.raises(PrefixQuotaExceededError, match=f'^"a" is limited to {limit}$'):
            quotas.check_put(key, size)
    uncounted = quotas.set(PrefixQuota(prefix=b"a2"))
    changes: UsageChanges = {}
    for key, size in (b"a", 1), (b"a1", 25), (b"a2", 0), (b"a3", 100), (b"b", 1):
        quotas.predict(changes, key, size)
    assert changes == {(account, b"a"): (1, 116), (uncounted, b"a2"): (-1, -5)}


@pytest.mark.parametrize(
    ("limits", "fullness"),
    [
        ({}, 0),
        ({"max_keys": 8, "max_bytes": 60}, 0.5),
        ({"max_keys": 4, "max_bytes": 300}, 0.75),
        ({"max_keys": 0}, 3),
        ({"max_bytes": 0}, 30),
    ],
)
def test_fullness_refers_to_the_nearer_limit(limits: dict[str, Any], fullness: float) -> None:
    assert PrefixQuotaAccount(PrefixQuota(**limits), ()).fullness(3, 30) == fullness


def test_reported_prefix_is_escaped_and_cut_off() -> None:
    assert format_prefix(b"\xff" + b"a" * 600) == r"\xff" + "a" * 511
