"""The guards of the standby's state machine: stale requests, transitions and conflicting events."""

import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from rusd.extensions.standby.context import StandbyContext
from rusd.extensions.standby.errors import HistoryConflictError, StaleStateError
from rusd.mvcc.store.encoding import REVISION_STRUCT
from rusd.node.proposal import MEMBER_CALLER
from rusd.pb import rpc_pb2 as rpc
from rusd.pb import standby_pb2 as pb
from rusd.pb.kv_pb2 import Event, KeyValue
from rusd.pb.quota_pb2 import PrefixQuota
from rusd.runtime.replicated_rules import FENCE_PREFIX, FENCE_RANDOM_BITS
from rusd.statemachine.entry import RequestKind
from rusd.statemachine.standby import fence_generation
from tests.support.inprocess_member import RunningMember, running, until
from tests.support.limits import limits_with_rules

FENCE = FENCE_PREFIX | 1


@asynccontextmanager
async def primary(directory: Path, *flags: str) -> AsyncIterator[RunningMember]:
    """Runs a member without the standby's jobs, so that only the test changes its role."""
    async with running(directory, *flags) as member:
        member.standby.stop()
        yield member


async def seed(member: RunningMember) -> StandbyContext:
    """Makes the member a standby that was seeded with an empty snapshot."""
    context = member.standby.context
    for phase in (pb.SEEDING, pb.INSTALLING, pb.FOLLOWING):
        await context.transition(context.state(), phase)
    return context


def put(
    revision: int, key: bytes = b"k", create: int = 0, version: int = 1, lease: int = 0
) -> Event:
    return Event(
        kv=KeyValue(
            key=key,
            mod_revision=revision,
            create_revision=create or revision,
            version=version,
            lease=lease,
        )
    )


async def apply_events(context: StandbyContext, *events: Event) -> None:
    await context.update(context.state(), events=pb.Events(events=events, lease_ttls={7: 5}))


async def assert_refused(context: StandbyContext, phase: pb.Phase, **fields: Any) -> None:
    before = context.state()
    with pytest.raises(StaleStateError):
        await context.transition(before, phase, **fields)
    assert context.state() == before


async def raise_fence(member: RunningMember, fence: int = FENCE) -> None:
    request = rpc.AlarmRequest(action="ACTIVATE", memberID=fence, alarm="CORRUPT")
    assert isinstance(await member.propose(RequestKind.ALARM, request), bytes)


@pytest.mark.medium
@pytest.mark.parametrize(
    "request_",
    [rpc.PutRequest(key=b"k"), rpc.LeaseGrantRequest(TTL=60), rpc.AuthRoleAddRequest(name="r")],
)
async def test_cluster_with_data_cannot_be_seeded(tmp_path: Path, request_: Any) -> None:
    async with primary(tmp_path) as member:
        await member.request_all(request_)
        await assert_refused(member.standby.context, pb.SEEDING)


async def test_incomplete_copy_can_be_neither_followed_nor_promoted(tmp_path: Path) -> None:
    async with primary(tmp_path) as member:
        context = member.standby.context
        await context.transition(context.state(), pb.SEEDING)
        await assert_refused(context, pb.PRIMARY, bump=10)
        await assert_refused(context, pb.FOLLOWING, has_copy=True)
        await context.update(context.state(), stage=pb.StagedChunk(number=0, data=b"\x12\x00"))
        await assert_refused(context, pb.INSTALLING, seed=pb.Seed(staged_chunks=2))
        await context.transition(context.state(), pb.INSTALLING)
        await assert_refused(context, pb.FOLLOWING)
        await assert_refused(context, pb.PRIMARY, bump=10)


async def test_staging_leaves_the_old_copy_and_a_forced_promotion_discards_it(
    tmp_path: Path,
) -> None:
    async with primary(tmp_path) as member:
        standby = await seed(member)
        await apply_events(standby, put(2))
        await standby.transition(standby.state(), pb.SEEDING)
        record = pb.Record(
            revision=(3 << 32).to_bytes(12, "big"), is_tombstone=True, kv={"key": b"k"}
        )
        chunk = pb.Chunk(records=[record]).SerializeToString()
        await standby.update(standby.state(), stage=pb.StagedChunk(number=0, data=chunk))
        with pytest.raises(StaleStateError):
            await standby.update(standby.state(), install=0)
        await standby.transition(standby.state(), pb.PRIMARY, bump=10)
        assert standby.keyspace.get(b"k") is not None
        assert standby.keyspace.revision == standby.keyspace.compacted_revision == 12
        assert standby.keyspace.backend.state.get(b"standby/seed/\0\0\0\0") is None


async def test_promotion_needs_its_phase_and_the_drained_revision(tmp_path: Path) -> None:
    async with primary(tmp_path) as member:
        standby = await seed(member)
        await apply_events(standby, put(2))
        await assert_refused(standby, pb.PRIMARY, revision=2)
        await standby.transition(standby.state(), pb.PROMOTING, fence=FENCE)
        await assert_refused(standby, pb.PRIMARY)
        await assert_refused(standby, pb.PRIMARY, revision=3)


async def test_only_the_first_of_abort_and_promotion_has_an_effect(tmp_path: Path) -> None:
    async with primary(tmp_path) as member:
        standby = await seed(member)
        await standby.transition(standby.state(), pb.PROMOTING, fence=FENCE)
        first_attempt = standby.state()
        await standby.transition(first_attempt, pb.FOLLOWING)
        await standby.transition(standby.state(), pb.PROMOTING, fence=FENCE + 1)
        with pytest.raises(StaleStateError):
            await standby.transition(first_attempt, pb.PRIMARY, revision=1)
        second_attempt = standby.state()
        await standby.transition(second_attempt, pb.PRIMARY, revision=1)
        with pytest.raises(StaleStateError):
            await standby.transition(second_attempt, pb.FOLLOWING)
        with pytest.raises(StaleStateError):
            await standby.update(second_attempt, events=pb.Events(events=[put(2)]))
        assert standby.role.is_writable
        assert standby.state().aborted_fences == [FENCE]


async def test_primary_becomes_a_standby_only_under_its_fence(tmp_path: Path) -> None:
    async with primary(tmp_path) as member:
        context = member.standby.context
        await assert_refused(context, pb.FOLLOWING, revision=1, fence=FENCE, has_copy=True)
        await raise_fence(member)
        await raise_fence(member, FENCE + 1)
        await assert_refused(context, pb.FOLLOWING, revision=2, fence=FENCE, has_copy=True)
        await assert_refused(context, pb.FOLLOWING, fence=FENCE, has_copy=True)
        await context.transition(
            context.state(), pb.FOLLOWING, revision=1, fence=FENCE, has_copy=True
        )
        assert not member.alarms.active()


@pytest.mark.parametrize("promotion", [{"revision": 1}, {"bump": 10}], ids=["planned", "forced"])
async def test_fence_is_rejected_only_if_it_predates_the_promotion(
    tmp_path: Path, promotion: dict[str, int]
) -> None:
    async with primary(tmp_path) as member:
        context = await seed(member)
        await context.transition(context.state(), pb.PROMOTING)
        outdated = FENCE | fence_generation(context.state()) << FENCE_RANDOM_BITS
        await context.transition(context.state(), pb.PRIMARY, **promotion)
        current = FENCE | fence_generation(context.state()) << FENCE_RANDOM_BITS
        await context.transition(context.state(), pb.PRIMARY, must_reverse=False)
        for fence in (outdated, current, FENCE):
            request = rpc.AlarmRequest(action="ACTIVATE", memberID=fence, alarm="CORRUPT")
            await member.propose(RequestKind.ALARM, request)
        assert context.role.fences() == [current, FENCE]


def test_fence_generation_fits_into_a_byte_and_skips_zero() -> None:
    generations = [fence_generation(pb.State(promotions=count)) for count in range(256)]
    assert generations == [*range(1, 256), 1]


async def test_standby_cannot_be_fenced(tmp_path: Path) -> None:
    async with primary(tmp_path) as member:
        await seed(member)
        request = rpc.AlarmRequest(action="ACTIVATE", memberID=FENCE, alarm="CORRUPT")
        assert "cannot be fenced" in str(await member.propose(RequestKind.ALARM, request))


@pytest.mark.medium
@pytest.mark.parametrize(
    ("event", "text"),
    [
        (put(4), "revision 4 follows revision 2"),
        (put(3), "expects version 2"),
        (put(3, create=2, version=3), "expects version 2"),
        (put(3, b"other", create=2, version=2), "expects version 1"),
        (
            Event(type=Event.DELETE, kv={"key": b"other", "mod_revision": 3}),
            "that this copy lacks",
        ),
    ],
)
async def test_conflicting_revision_is_not_applied(tmp_path: Path, event: Event, text: str) -> None:
    async with primary(tmp_path) as member:
        standby = await seed(member)
        await apply_events(standby, put(2))
        with pytest.raises(HistoryConflictError, match=text):
            await apply_events(standby, put(2), put(event.kv.mod_revision, b"valid"), event)
        assert standby.keyspace.revision == 2
        assert list(standby.keyspace.live_keys(b"", None)) == [b"k"]


def deletes(revision: int, keys: bytes) -> list[Event]:
    """Returns the events of a revision that deletes keys of one letter each."""
    return [
        Event(type=Event.DELETE, kv={"key": bytes([key]), "mod_revision": revision}) for key in keys
    ]


@pytest.mark.medium
async def test_large_revision_is_checked_and_applied_like_a_small_one(tmp_path: Path) -> None:
    async with primary(tmp_path) as member:
        standby = await seed(member)
        keyspace = standby.keyspace
        keyspace.limits = limits_with_rules(max_small_request_keys=2)
        await apply_events(standby, *(put(2, bytes([key])) for key in b"abcdefghij"))
        for conflicting in deletes(4, b"abc"), deletes(3, b"abz"):
            with pytest.raises(HistoryConflictError):
                await apply_events(standby, *conflicting)
        for events, remaining in (
            (deletes(3, b"abd"), b"cefghij"),
            (deletes(4, b"fec"), b"ghij"),
            ([*deletes(5, b"gh"), put(5, b"i", create=2, version=2)], b"ij"),
        ):
            await apply_events(standby, *events)
            assert keyspace.revision == events[0].kv.mod_revision
            assert b"".join(keyspace.live_keys(b"", None)) == remaining


async def test_copied_quotas_follow_the_source_but_never_replace_own_ones(tmp_path: Path) -> None:
    async with primary(tmp_path) as member:
        own = PrefixQuota(prefix=b"own/", max_keys=9)
        standby = await seed(member)
        await member.request(own)
        changes: list[dict[str, Any]] = [{"max_keys": 1}, {"max_bytes": 2}, {}]
        for limits in changes:
            quotas = [PrefixQuota(prefix=prefix, **limits) for prefix in (b"copy/", own.prefix)]
            for quota in quotas:
                await standby.update(standby.state(), quota=quota)
            accounts = standby.keyspace.quotas.accounts
            in_force = [accounts[prefix].quota for prefix in sorted(accounts)]
            assert in_force == ([quotas[0], own] if limits else [own])
            assert list(standby.state().source_quotas) == (quotas if limits else [])


async def test_standby_never_deletes_a_leases_keys_by_itself(tmp_path: Path) -> None:
    async with primary(tmp_path) as member:
        standby = await seed(member)
        await apply_events(standby, put(2, lease=7))
        await standby.update(standby.state(), leases=pb.Leases(removed=[7]))
        member.clock.now += 100
        (expiry,) = member.lessor.collect_expired(1)
        member.proposer.propose(RequestKind.LEASE_EXPIRE, expiry.encode(), expiry, MEMBER_CALLER, 0)
        await member.proposer.wait_idle()
        assert member.lessor.get(7).keys == {b"k"}
        await standby.transition(standby.state(), pb.PRIMARY, bump=1)
        assert member.lessor.seconds_left(member.lessor.get(7)) == 5


async def test_standby_removes_a_lease_without_keys_and_ignores_an_unknown_one(
    tmp_path: Path,
) -> None:
    async with primary(tmp_path) as member:
        standby = await seed(member)
        await standby.update(standby.state(), leases=pb.Leases(ttls={1: 100, 2: 100}))
        await standby.update(standby.state(), leases=pb.Leases(removed=[3, 1]))
        assert [each.id for each in member.lessor] == [2]


async def test_older_copy_of_the_users_is_ignored(tmp_path: Path) -> None:
    async with primary(tmp_path) as member:
        standby = await seed(member)
        users = [{"name": b"root"}]
        await standby.update(standby.state(), auth=pb.Auth(revision=5, enabled=True, users=users))
        await standby.update(standby.state(), auth=pb.Auth(revision=5, enabled=False))
        assert standby.auth_version == (5, True)
        assert standby.applied.auth_store.users() == ["root"]


QUOTA_FLAG = f"--quota-backend-bytes={4 << 20}"


def large_put(revision: int) -> Event:
    """Returns an event that creates a key with 100 kB of incompressible data."""
    event = put(revision, b"k%d" % revision)
    event.kv.value = secrets.token_bytes(100_000)
    return event


@pytest.mark.medium
async def test_replicated_events_count_against_the_space_quota(tmp_path: Path) -> None:
    async with primary(tmp_path, QUOTA_FLAG) as member:
        standby = await seed(member)
        for revision in range(2, 50):
            await apply_events(standby, large_put(revision))
        assert rpc.NOSPACE in member.applier.alarms


@pytest.mark.medium
@pytest.mark.parametrize(("count", "is_too_large"), [(30, False), (48, True)])
async def test_installed_keys_count_against_the_space_quota_but_their_staged_copy_does_not(
    tmp_path: Path, count: int, is_too_large: bool
) -> None:
    async with primary(tmp_path, QUOTA_FLAG) as member:
        standby = member.standby.context
        quota = member.jobs.space_quota_monitor
        await standby.transition(standby.state(), pb.SEEDING)
        for number in range(count):
            kv = large_put(2 + number).kv
            record = pb.Record(revision=REVISION_STRUCT.pack(kv.mod_revision, 0), kv=kv)
            chunk = pb.Chunk(records=[record]).SerializeToString()
            await standby.update(standby.state(), stage=pb.StagedChunk(number=number, data=chunk))
        await standby.transition(standby.state(), pb.INSTALLING)
        member.engine.flush()
        for number in range(count):
            await standby.update(standby.state(), install=number)
        await standby.transition(standby.state(), pb.FOLLOWING, has_copy=True)
        await until(lambda: member.engine.counts_state_table, "the staged copy is dropped")
        assert (quota.db_size() > quota.quota_bytes) == is_too_large
        assert (rpc.NOSPACE in member.applier.alarms) == is_too_large


async def test_planned_promotion_is_refused_under_an_alarm(tmp_path: Path) -> None:
    async with primary(tmp_path) as member:
        standby = await seed(member)
        await standby.transition(standby.state(), pb.PROMOTING)
        alarm = rpc.AlarmRequest(action="ACTIVATE", memberID=1, alarm="NOSPACE")
        await member.propose(RequestKind.ALARM, alarm)
        await assert_refused(standby, pb.PRIMARY, revision=1)
        await standby.transition(standby.state(), pb.PRIMARY, bump=10)


async def test_passwords_and_permissions_are_merged_by_revision(tmp_path: Path) -> None:
    async with primary(tmp_path) as member:
        standby = await seed(member)

        async def copy(revision: int, role: str, password: bytes = b"") -> tuple[str, bytes]:
            user = {"name": b"app", "roles": [role], "password": password}
            auth = pb.Auth(revision=revision, users=[user], lacks_passwords=not password)
            await standby.update(standby.state(), auth=auth)
            (stored,), _ = standby.applied.auth_store.contents()
            return stored.roles[0], stored.password

        assert await copy(2, "old", b"first") == ("old", b"first")
        before = standby.state()
        assert await copy(5, "new") == ("new", b"first")
        assert await copy(4, "old", b"second") == ("new", b"second")
        assert await copy(3, "old", b"first") == ("new", b"second")
        await standby.transition(before, pb.PROMOTING)
        await assert_refused(standby, pb.PRIMARY, revision=1)
        assert await copy(5, "new", b"third") == ("new", b"third")
        await standby.transition(standby.state(), pb.PRIMARY, revision=1)


async def test_forced_promotion_does_not_wait_for_passwords(tmp_path: Path) -> None:
    async with primary(tmp_path) as member:
        standby = await seed(member)
        auth = pb.Auth(revision=5, users=[{"name": b"app"}], lacks_passwords=True)
        await standby.update(standby.state(), auth=auth)
        assert standby.state().outdated_passwords_revision
        await standby.transition(standby.state(), pb.PRIMARY, bump=10)
        assert standby.role.is_writable


async def test_deferred_check_only_extends_leases_from_before_the_promotion(tmp_path: Path) -> None:
    async with primary(tmp_path) as member:
        standby = await seed(member)
        await standby.update(standby.state(), leases=pb.Leases(ttls={1: 100, 2: 300}))
        await standby.transition(standby.state(), pb.PROMOTING)
        index = standby.keyspace.consistent_index.log_index
        await standby.transition(
            standby.state(), pb.PRIMARY, revision=1, unchecked_leases_index=index
        )
        await member.request_all(rpc.LeaseGrantRequest(ID=3, TTL=100))
        found = pb.Leases(ttls=dict.fromkeys((1, 2, 3, 4), 200), removed=[2])
        await standby.update(standby.state(), leases=found)
        assert {each.id: each.ttl for each in standby.applied.lessor} == {1: 200, 2: 300, 3: 100}


@pytest.mark.medium
@pytest.mark.parametrize(
    ("before", "after", "changes", "is_kept"),
    [
        ([], ["root"], 2, False),
        ([], ["reader"], 2, False),
        ([], ["reader"], 1, True),
        (["reader"], ["reader"], 2, True),
        (["root"], ["reader", "root"], 2, True),
    ],
)
async def test_password_that_may_have_changed_gains_no_permission(
    tmp_path: Path, before: list[str], after: list[str], changes: int, is_kept: bool
) -> None:
    async with primary(tmp_path) as member:
        standby = await seed(member)
        role = {"name": b"reader", "keyPermission": [{"key": b"k"}]}
        for revision, roles, password in ((2, before, b"leaked"), (2 + changes, after, b"")):
            user = {"name": b"app", "roles": roles, "password": password}
            auth = pb.Auth(
                revision=revision, users=[user], roles=[role], lacks_passwords=not password
            )
            await standby.update(standby.state(), auth=auth)
        (stored,), _ = standby.applied.auth_store.contents()
        assert bool(stored.password) is is_kept


async def test_copied_lease_is_granted_at_the_index_of_its_entry(tmp_path: Path) -> None:
    async with primary(tmp_path) as member:
        await apply_events(await seed(member), put(2, lease=7))
        assert member.lessor.get(7).grant_index == member.keyspace.consistent_index.log_index
