"""The reserve under NOSPACE: which writes may use it, its bound, and what it must not bypass."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from struct import unpack
from typing import Any
from zlib import crc32

import pytest

from rusd.api.errors import NO_SPACE
from rusd.mvcc.store.backend import scan_prefix
from rusd.pb import rpc_pb2 as rpc
from rusd.pb import standby_pb2
from rusd.pb.quota_pb2 import PrefixQuota
from rusd.runtime import replicated_rules as rules
from rusd.runtime.replicated_rules import FENCE_PREFIX
from rusd.statemachine.alarms import NoSpaceError
from rusd.statemachine.entry import EntryRequest, RequestKind, encode
from rusd.statemachine.space_reserve import RESERVE_ROW_PREFIX
from tests.support.inprocess_member import RunningMember, running
from tests.support.prefix_quota_requests import delete_prefix, if_exists, put, swap, txn
from tests.support.state_machine import APP, ENABLE_AUTH, ROOT, StateMachine

LEASE = b"/registry/leases/kube-system/scheduler"
BUSY = b"/registry/reports/default/1"
_POOL_BYTES = 400_000
_RAISE = rpc.AlarmRequest(action="ACTIVATE", alarm="NOSPACE")
_CLEAR = rpc.AlarmRequest(action="DEACTIVATE", alarm="NOSPACE")
_CHARGE_200 = if_exists(b"a", put(b"a", 70))
"""A write that is charged 200 bytes."""


@pytest.fixture(autouse=True)
def _small_pool(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rules, "RESERVE_POOL_BYTES", _POOL_BYTES)


@asynccontextmanager
async def full_member(tmp_path: Path) -> AsyncIterator[RunningMember]:
    """Runs a member with two keys and a NOSPACE alarm."""
    async with running(tmp_path / "data", "--reclaim-space=false") as started:
        await started.request_all(put(LEASE), put(BUSY, 4000))
        await started.propose(RequestKind.AUTOMATIC_ALARM, _RAISE)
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
        await member.request(_CLEAR)
        await member.propose(RequestKind.AUTOMATIC_ALARM, _RAISE)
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
        for request in (_CLEAR, txn(*map(put, keys))):
            await member.request(request)
        await member.propose(RequestKind.AUTOMATIC_ALARM, _RAISE)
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


@pytest.mark.medium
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
            if request is _RAISE:
                await member.propose(RequestKind.AUTOMATIC_ALARM, request)
            else:
                await member.request(request)
        assert not is_overwrite_applied(member)


@pytest.mark.parametrize("member_id", [0, 7], ids=["takes the alarm over", "adds an alarm"])
async def test_operators_alarm_closes_the_reserve(tmp_path: Path, member_id: int) -> None:
    async with full_member(tmp_path) as member:
        assert await overwrite(member, [BUSY]) == 1
        await member.request(
            rpc.AlarmRequest(action="ACTIVATE", alarm="NOSPACE", memberID=member_id)
        )
        assert await overwrite(member, [BUSY]) == 0
        assert isinstance(await member.request(delete_prefix(BUSY)), rpc.DeleteRangeResponse)


async def test_reserve_is_closed_unless_the_cluster_is_writable(tmp_path: Path) -> None:
    async with full_member(tmp_path) as member:
        for name, phase in reversed(standby_pb2.Phase.items()):
            member.applier.role.state.CopyFrom(standby_pb2.State(phase=name))
            member.applier._select_handlers()
            member.applier.role.has_unnotified_changes = False  # starts none of the phase's jobs
            is_primary = phase == standby_pb2.PRIMARY
            assert is_overwrite_applied(member) == is_primary, name


def charges(machine: StateMachine) -> dict[int, tuple[int, ...]]:
    """Returns the stored growth, older history and newer history of each share."""
    rows = machine.rows(b"reserve/share/")
    found = {name[-1]: unpack(">QQQ", row) for name, row in rows.items()}
    assert machine.applier.reserve.used_bytes == sum(map(sum, found.values()))
    return found


def test_write_is_charged_to_the_share_of_its_prefix(machine: StateMachine) -> None:
    marker = rules.COMPACTION_MARKER_KEY
    machine.apply(put(b"/a/b/c/1", 10), put(b"/a/b/c/2", 10), put(b"/a/b/d/1", 10), _RAISE)
    machine.apply(
        swap(put(b"/a/b/c/1", 30), 2),
        if_exists(b"/a/b/c/2", put(b"/a/b/c/2", 15)),
        swap(put(b"/a/b/d/1", 4), 4),
        swap(put(b"/a/b/d/1", 99), 4),  # fails its comparison
        swap(put(marker, 1), 0),
    )
    overhead = 2 * 8 + rules.RESERVE_ROW_OVERHEAD_BYTES
    assert charges(machine) == {
        crc32(b"/a/b/c/") % 255: (20 + 5, 0, 2 * (overhead + 10)),
        crc32(b"/a/b/d/") % 255: (0, 0, overhead + 4),
        255: (len(marker) + 1, 0, len(marker) + rules.RESERVE_ROW_OVERHEAD_BYTES),
    }


def test_reserve_rejects_reads_of_unbounded_cost_and_foreign_comparisons(
    machine: StateMachine,
) -> None:
    machine.apply(put(b"a"), put(b"b"), _RAISE)
    largest = rules.RESERVE_MAX_WRITE_BYTES - 1
    requests = [
        txn(put(b"a"), compare=[{"key": b"b", "target": "MOD", "mod_revision": 3}]),
        if_exists(b"a", put(b"a"), failure=[{"request_range": {"key": b"a", "range_end": b"z"}}]),
        if_exists(b"a", put(b"a"), failure=[{"request_range": {"key": b"a", "revision": 1}}]),
        if_exists(b"a", put(b"a", prev_kv=True)),
        swap(put(b"new"), 0),
        swap(put(b"a", largest + 1), 2),
    ]
    assert machine.apply(*requests) == [NoSpaceError] * len(requests)
    machine.apply(swap(put(b"a", largest), 2), txn(delete_prefix(b"b")))
    assert (machine.keyspace.revision, machine.keys()) == (5, [b"a"])


@pytest.mark.parametrize(
    ("guaranteed", "pool", "accepted"), [(600, 0, 3), (599, 0, 2), (0, 1000, 3), (0, 999, 2)]
)
def test_share_is_limited_by_its_guarantee_or_by_the_free_part_of_the_pool(
    machine: StateMachine,
    monkeypatch: pytest.MonkeyPatch,
    guaranteed: int,
    pool: int,
    accepted: int,
) -> None:
    monkeypatch.setattr(rules, "RESERVE_GUARANTEED_SHARE_BYTES", guaranteed)
    monkeypatch.setattr(rules, "RESERVE_POOL_BYTES", pool)
    machine.apply(put(b"a"), _RAISE)
    outcomes = machine.apply(*[_CHARGE_200] * 4)
    assert outcomes[accepted:] == [NoSpaceError] * (4 - accepted)
    assert machine.applier.reserve.used_bytes == 200 * accepted


@pytest.mark.parametrize("restarts", [False, True])
def test_history_is_refunded_by_the_first_compaction_that_is_known_to_cover_it(
    machine: StateMachine, restarts: bool
) -> None:
    def compaction(revision: int) -> rpc.CompactionRequest:
        return rpc.CompactionRequest(revision=revision)

    other_alarm = rpc.AlarmRequest(action="DEACTIVATE", alarm="CORRUPT")
    machine.apply(put(b"a", 70), _RAISE)
    entries: list[tuple[list[Any], list[tuple[int, int, int]]]] = [
        ([_CHARGE_200, _CHARGE_200, compaction(2)], [(0, 400, 0)]),
        ([_CHARGE_200, compaction(3), other_alarm], [(0, 400, 200)]),
        ([compaction(4)], [(0, 200, 0)]),
        ([_CHARGE_200, compaction(6)], [(0, 0, 0)]),
        ([_CHARGE_200] * 3 + [compaction(7)], [(0, 600, 0)]),
        ([_CLEAR], []),
        ([_RAISE, _CHARGE_200, compaction(8)], [(0, 200, 0)]),
    ]
    for requests, expected in entries:
        machine.apply(*requests)
        assert list(charges(machine).values()) == expected
        if restarts:
            machine.restart()


def test_reserve_tells_a_user_without_permission_only_that_there_is_no_space(
    machine: StateMachine,
) -> None:
    machine.apply(put(b"z"), _RAISE, *ENABLE_AUTH)
    overwrite_z = swap(put(b"z"), 2)
    *rejected, (revision, _) = machine.apply(overwrite_z, APP, overwrite_z, ROOT, overwrite_z)
    assert (rejected, revision) == ([NoSpaceError, NoSpaceError], 3)
