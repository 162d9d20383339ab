"""The reserve under NOSPACE: which writes may use it, its bound, and what it must not bypass."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from rusd.api.errors import NO_SPACE
from rusd.mvcc.store.backend import scan_prefix
from rusd.pb import rpc_pb2 as rpc
from rusd.pb import standby_pb2
from rusd.pb.quota_pb2 import PrefixQuota
from rusd.runtime import replicated_rules as rules
from rusd.runtime.replicated_rules import FENCE_PREFIX
from rusd.statemachine.entry import EntryRequest, RequestKind, encode
from rusd.statemachine.space_reserve import RESERVE_ROW_PREFIX
from tests.support.inprocess_member import RunningMember, running
from tests.support.prefix_quota_requests import delete_prefix, if_exists, put, swap, txn

LEASE = b"/registry/leases/kube-system/scheduler"
BUSY = b"/registry/reports/default/1"
_POOL_BYTES = 400_000
_RAISE = rpc.AlarmRequest(action="ACTIVATE", alarm="NOSPACE")
_CLEAR = rpc.AlarmRequest(action="DEACTIVATE", alarm="NOSPACE")


@pytest.fixture(autouse=True)
def _small_pool(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rules, "RESERVE_POOL_BYTES", _POOL_BYTES)


@asynccontextmanager
async def full_member(tmp_path: Path) -> AsyncIterator[RunningMember]:
    """Runs a member with two keys and a NOSPACE alarm."""
    async with running(tmp_path / "data", "--reclaim-space=false") as started:
        await started.request_all(put(LEASE), put(BUSY, 4000))
        await started.request(_RAISE)
        yield started


async def overwrite(member: RunningMember, keys: list[bytes]) -> int:
    """Puts 4000 bytes into each key, and returns how many of these writes were accepted."""
    responses = await member.request_all(*(if_exists(key, put(key, 4000)) for key in keys))
    return sum(isinstance(each, rpc.TxnResponse) for each in responses)


async def compact(member: RunningMember, revision: int = 0) -> None:
    await member.request(rpc.CompactionRequest(revision=revision or member.keyspace.revision))


async def test_reserve_accepts_only_small_conditional_overwrites(tmp_path: Path) -> None:
    async with full_member(tmp_path) as member:
        largest = rules.RESERVE_MAX_WRITE_BYTES - len(LEASE)
        for request in (
            put(LEASE),
            txn(put(LEASE)),
            swap(put(b"new"), 0),
            swap(put(LEASE, largest + 1), 2),
            if_exists(BUSY, put(LEASE)),
            if_exists(LEASE, put(LEASE), put(b"new")),
            if_exists(LEASE, put(LEASE), txn(put(b"new"))),
            txn(txn(put(b"new"))),
            txn(put(b"new"), txn()),
            txn(txn(put(b"new")), txn()),
            if_exists(LEASE, put(LEASE), failure=[{"request_put": put(b"new")}]),
            if_exists(LEASE, put(LEASE, 0, ignore_value=True)),
        ):
            assert await member.request(request) == NO_SPACE
        stale = await member.request(swap(put(LEASE), 1))
        assert stale.responses[0].response_range.kvs[0].mod_revision == 2
        assert not member.applier.reserve.used_bytes
        assert (await member.request(swap(put(LEASE, largest), 2))).succeeded
        assert (await member.request(if_exists(LEASE, put(LEASE)))).succeeded


async def test_busy_prefix_gets_half_of_the_reserve(tmp_path: Path) -> None:
    async with full_member(tmp_path) as member:
        assert 45 < await overwrite(member, [BUSY] * 200) <= _POOL_BYTES / 2 / 4000
        await member.storage.flush()
        async with running(
            member.crash_copy(tmp_path / "copy"), "--reclaim-space=false"
        ) as restarted:
            assert not await overwrite(restarted, [BUSY])
            assert await overwrite(restarted, [LEASE] * 20) == 20
        await member.request_all(_CLEAR, _RAISE)
        assert await overwrite(member, [BUSY])


async def test_marker_can_be_created_when_the_pool_is_empty(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with full_member(tmp_path) as member:
        monkeypatch.setattr(rules, "RESERVE_POOL_BYTES", 0)
        assert await overwrite(member, [BUSY] * 20) < 20
        compare = rpc.Compare(key=rules.COMPACTION_MARKER_KEY, target="VERSION", version=0)
        assert (
            await member.request(txn(put(rules.COMPACTION_MARKER_KEY), compare=[compare]))
        ).succeeded


async def test_compaction_refunds_only_compacted_history(tmp_path: Path) -> None:
    async with full_member(tmp_path) as member:
        accepted = await overwrite(member, [BUSY] * 60)
        for revision in (1, 2, 3):
            await compact(member, revision)
            assert not await overwrite(member, [BUSY])
        await member.request(delete_prefix(LEASE))
        await compact(member, member.keyspace.revision - 1)
        assert await overwrite(member, [BUSY] * 60) == accepted


async def test_compaction_writes_no_state_for_an_unused_reserve(tmp_path: Path) -> None:
    async with full_member(tmp_path) as member:
        await compact(member)
        assert not list(scan_prefix(member.keyspace.backend.state, RESERVE_ROW_PREFIX))


async def test_compaction_does_not_refund_grown_values(tmp_path: Path) -> None:
    async with full_member(tmp_path) as member:
        keys = [BUSY + b"%d" % number for number in range(120)]
        for request in (_CLEAR, txn(*map(put, keys)), _RAISE):
            await member.request(request)
        accepted = await overwrite(member, keys[:60])
        await compact(member)
        assert accepted + await overwrite(member, keys[60:]) <= _POOL_BYTES / 2 / 4000 + 1


def is_overwrite_applied(member: RunningMember) -> bool:
    """Applies an anonymous overwrite that is already in the log, past all admission checks."""
    applier = member.applier
    revision = member.keyspace.revision
    request = EntryRequest(RequestKind.TXN, if_exists(LEASE, put(LEASE, 9)).SerializeToString())
    term, index, _ = member.keyspace.consistent_index
    applier.replay(term, index, encode([request], 0, 0))
    return member.keyspace.revision > revision


@pytest.mark.parametrize(
    "barrier",
    [
        [rpc.AlarmRequest(action="ACTIVATE", alarm="CORRUPT", memberID=FENCE_PREFIX + 1)],
        [
            _CLEAR,
            rpc.AlarmRequest(action="ACTIVATE", alarm="CORRUPT", memberID=FENCE_PREFIX),
            _RAISE,
        ],
        [rpc.AlarmRequest(action="ACTIVATE", alarm="CORRUPT", memberID=1)],
        [PrefixQuota(prefix=LEASE, max_bytes=1)],
        [
            rpc.AuthUserAddRequest(name="root", options={"no_password": True}),
            rpc.AuthUserGrantRoleRequest(user="root", role="root"),
            rpc.AuthEnableRequest(),
        ],
    ],
    ids=["fence", "fence first", "corruption", "prefix quota", "auth"],
)
async def test_reserve_bypasses_no_other_rule(tmp_path: Path, barrier: list[Any]) -> None:
    async with full_member(tmp_path) as member:
        for request in barrier:
            await member.request(request)
        assert not is_overwrite_applied(member)


async def test_reserve_is_closed_unless_the_cluster_is_writable(tmp_path: Path) -> None:
    async with full_member(tmp_path) as member:
        for name, phase in reversed(standby_pb2.Phase.items()):
            member.applier.role.state.CopyFrom(standby_pb2.State(phase=name))
            member.applier._select_handlers()
            member.applier.role.has_unnotified_changes = False  # starts none of the phase's jobs
            is_primary = phase == standby_pb2.PRIMARY
            assert is_overwrite_applied(member) == is_primary, name
