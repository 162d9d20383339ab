"""What each kind of request does, who may make it, and who is told about it."""

from hashlib import sha256
from time import monotonic
from typing import Any

import pytest

from rusd.auth.errors import (
    AuthOldRevisionError,
    PermissionDeniedError,
    RoleAlreadyExistsError,
    UserEmptyError,
)
from rusd.auth.simple_tokens import TokenRecord
from rusd.auth.store import AuthIdentity
from rusd.mvcc.store.errors import CompactedError, FutureRevisionError
from rusd.pb import rpc_pb2 as rpc
from rusd.pb import standby_pb2
from rusd.pb.membership_pb2 import Resolution
from rusd.pb.quota_pb2 import PrefixQuota, QuotaDeleteRequest
from rusd.pb.settings_pb2 import SettingChange
from rusd.raft.message import ConfState
from rusd.runtime import replicated_rules as rules
from rusd.runtime.steps import run_to_completion
from rusd.statemachine.alarms import CorruptError, NoSpaceError, NotPrimaryError
from rusd.statemachine.apply import LeaseDeletion
from rusd.statemachine.apply_auth import ADMIN_KINDS
from rusd.statemachine.archive import SETTINGS_ROW, ArchiveUpdate
from rusd.statemachine.entry import MEMBER_IDENTITY, EntryRequest
from rusd.statemachine.entry import RequestKind as Kind
from rusd.statemachine.lessor import LeaseExpireRequest, LeaseTtlTooLargeError, NoSuchLeaseError
from rusd.statemachine.membership import MemberAction, MemberChange, MemberExistsError
from rusd.statemachine.revision_authors import author_of
from tests.support.mvcc.slow_disk import SlowDisk, TickingClock
from tests.support.prefix_quota_requests import delete_prefix, if_exists, put, txn
from tests.support.state_machine import (
    APP,
    ENABLE_AUTH,
    MAX_SMALL_KEYS,
    ROOT,
    TERM,
    StateMachine,
    entry_request,
    memory_of,
)

NOSPACE = rpc.AlarmRequest(action="ACTIVATE", alarm="NOSPACE")
CORRUPT = rpc.AlarmRequest(action="ACTIVATE", alarm="CORRUPT", memberID=1)
FENCE = rpc.AlarmRequest(action="ACTIVATE", alarm="CORRUPT", memberID=rules.FENCE_PREFIX)
LARGE = txn(rpc.RangeRequest(key=b"a", revision=1))
"""Runs in steps, because it reads at a revision."""

SET_HOSTS = SettingChange(
    expected={"name": "hosts"}, setting={"name": "hosts", "value": "a", "origin": "SET"}
)
ONE_OF_EACH: list[Any] = [
    put(b"p"),
    rpc.DeleteRangeRequest(key=b"p"),
    txn(put(b"t")),
    rpc.CompactionRequest(revision=1),
    rpc.LeaseGrantRequest(ID=3, TTL=60),
    rpc.LeaseRevokeRequest(ID=1),
    rpc.LeaseCheckpointRequest(checkpoints=[{"ID": 2}]),
    LeaseExpireRequest(2, 1),
    rpc.AlarmRequest(action="DEACTIVATE", alarm="NOSPACE", memberID=99),
    rpc.Member(ID=1, name="published"),
    Resolution(id=1),
    EntryRequest(Kind.LEVEL, b"\2"),
    ArchiveUpdate(SETTINGS_ROW, b"", b"settings"),
    SET_HOSTS,
    standby_pb2.Update(release_inherited_leases=True),
    PrefixQuota(prefix=b"q", max_keys=1),
    EntryRequest(Kind.QUOTA_COUNT, b""),
    EntryRequest(Kind.AUTOMATIC_ALARM, b""),
    QuotaDeleteRequest(prefix=b"q"),
    rpc.AuthEnableRequest(),
    TokenRecord("root", bytes(32), sha256().digest()),
    rpc.AuthUserAddRequest(name="user"),
    rpc.AuthUserChangePasswordRequest(name="user", hashedPassword="hash"),
    rpc.AuthRoleAddRequest(name="role"),
    rpc.AuthUserGrantRoleRequest(user="user", role="role"),
    rpc.AuthRoleGrantPermissionRequest(name="role", perm={"key": b"k"}),
    rpc.AuthRoleRevokePermissionRequest(role="role", key=b"k"),
    rpc.AuthUserRevokeRoleRequest(name="user", role="role"),
    rpc.AuthRoleDeleteRequest(role="role"),
    rpc.AuthUserDeleteRequest(name="user"),
    rpc.AuthDisableRequest(),
]
KEY_KINDS = [Kind.PUT, Kind.DELETE_RANGE, Kind.TXN]
LEASE_KINDS = [Kind.LEASE_GRANT, Kind.LEASE_REVOKE]
MUTATING_KINDS = [*KEY_KINDS, *LEASE_KINDS, Kind.COMPACT, Kind.LEASE_EXPIRE]
ROOT_KINDS = [Kind.COMPACT, Kind.ALARM, Kind.QUOTA_SET, Kind.QUOTA_DELETE, *ADMIN_KINDS]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("user", "alarms", "expected"),
    [
        (ROOT, [], {}),
        (None, [], {UserEmptyError: [*KEY_KINDS, *LEASE_KINDS, *ROOT_KINDS]}),
        (APP, [], {PermissionDeniedError: [*KEY_KINDS, Kind.LEASE_REVOKE, *ROOT_KINDS]}),
        (
            MEMBER_IDENTITY,
            [],
            {AuthOldRevisionError: KEY_KINDS, PermissionDeniedError: LEASE_KINDS},
        ),
        (ROOT, [NOSPACE], {NoSpaceError: [Kind.PUT, Kind.TXN, Kind.LEASE_GRANT]}),
        (ROOT, [CORRUPT], {CorruptError: MUTATING_KINDS}),
        (ROOT, [FENCE], {NotPrimaryError: [*MUTATING_KINDS, *ADMIN_KINDS]}),
    ],
    ids=["root", "anonymous", "user", "member", "NOSPACE", "CORRUPT", "fence"],
)
def test_user_and_alarms_decide_which_requests_are_rejected(
    machine: StateMachine,
    user: AuthIdentity | None,
    alarms: list[Any],
    expected: dict[type, list[int]],
) -> None:
    grants = [rpc.LeaseGrantRequest(ID=lease, TTL=60) for lease in (1, 2)]
    machine.apply(*grants, put(b"k", lease=1), *ENABLE_AUTH, ROOT, *alarms)
    machine.restart()
    errors: dict[int, type] = {}
    for request in ONE_OF_EACH:
        (outcome,) = machine.apply(user, request)
        if isinstance(outcome, type):
            errors[entry_request(request).kind] = outcome
        else:
            assert outcome[0] == machine.keyspace.revision
    assert errors == {kind: error for error, kinds in expected.items() for kind in kinds}


def test_too_large_ttl_grants_no_lease(machine: StateMachine) -> None:
    longest = rules.MAX_LEASE_TTL_S
    grants = (rpc.LeaseGrantRequest(ID=1, TTL=ttl) for ttl in (longest + 1, longest))
    granted = rpc.LeaseGrantResponse(ID=1, TTL=longest).SerializeToString()
    assert machine.apply(*grants) == [LeaseTtlTooLargeError, (1, granted)]


def test_compaction_needs_a_revision_after_the_last_one_and_starts_the_physical_one(
    machine: StateMachine,
) -> None:
    started: list[int] = []
    machine.applier.on_compact.append(lambda: started.append(machine.keyspace.compacted_revision))
    machine.apply(put(b"a"), put(b"a"))
    outcomes = machine.apply(*(rpc.CompactionRequest(revision=each) for each in (4, 2, 2, 1, 3)))
    assert outcomes == [FutureRevisionError, (3, b""), CompactedError, CompactedError, (3, b"")]
    assert started == [2, 3]


def test_compaction_prunes_the_authors_of_old_revisions(machine: StateMachine) -> None:
    machine.apply(*ENABLE_AUTH, APP, put(b"a"), ROOT, rpc.AuthEnableRequest(), put(b"a"))
    machine.keyspace.advance_revision(rules.RETAINED_AUTHOR_REVISIONS + 3)
    for behind, authors in (1, ["app", "root"]), (0, ["", "root"]):
        machine.apply(ROOT, rpc.CompactionRequest(revision=machine.keyspace.revision - behind))
        assert [author_of(machine.tables.state, revision) for revision in (2, 3)] == authors


@pytest.mark.parametrize("is_expiry", [False, True])
@pytest.mark.parametrize("key_count", [MAX_SMALL_KEYS, MAX_SMALL_KEYS + 1])
def test_end_of_a_lease_deletes_and_reports_its_keys(
    machine: StateMachine, key_count: int, is_expiry: bool
) -> None:
    grant = rpc.LeaseGrantRequest(ID=7, TTL=60)
    keys = [b"k%d" % number for number in range(key_count)]
    machine.apply(put(b"other"))
    granted, _ = machine.apply(grant, txn(*(put(key, lease=7) for key in keys)))
    assert granted == (2, rpc.LeaseGrantResponse(ID=7, TTL=60).SerializeToString())
    reports: list[LeaseDeletion] = []
    machine.applier.on_lease_deletion.append(reports.append)
    revoke = rpc.LeaseRevokeRequest(ID=7)
    end: list[Any] = [LeaseExpireRequest(7, 2)] if is_expiry else [APP, revoke]
    outcomes = machine.apply(LeaseExpireRequest(7, 1), *end, *end)
    assert outcomes == [NoSuchLeaseError, (4, b""), NoSuchLeaseError]
    assert machine.keys() == [b"other"]
    assert bool(machine.rows(b"packs/")) == (key_count > MAX_SMALL_KEYS)
    assert (machine.applier.lessor.ids(), machine.applier.lessor.expired_count) == ([], is_expiry)
    reports[0].keys.sort()
    assert reports == [LeaseDeletion(7, keys, 4, is_expiry, "" if is_expiry else "app")]


def test_checkpoint_shortens_only_the_lease_that_it_was_made_for(machine: StateMachine) -> None:
    machine.apply(rpc.LeaseGrantRequest(ID=7, TTL=60))
    for remaining, grant_index, expected in (30, 1, 30), (20, 2, 30), (0, 2, 60):
        checkpoints = [
            rpc.LeaseCheckpoint(ID=lease, remaining_TTL=remaining, grant_index=grant_index)
            for lease in (8, 7)
        ]
        assert machine.apply(rpc.LeaseCheckpointRequest(checkpoints=checkpoints)) == [(1, b"")]
        assert machine.applier.lessor.get(7).remaining_ttl == expected


def test_feature_level_only_rises(machine: StateMachine) -> None:
    level = machine.applier.feature_level
    seen = [level.number]
    level.on_change.append(lambda: seen.append(level.number))
    machine.apply(*(EntryRequest(Kind.LEVEL, bytes([each])) for each in (1, 4, 4, 2)))
    assert seen == [1, 4]
    assert machine.tables.state.get(b"level") == b"\4"
    assert level.disabled_kinds == frozenset()


def test_archive_and_membership_requests_take_effect(machine: StateMachine) -> None:
    applier = machine.applier
    published = rpc.Member(ID=1, name="published")
    applier.set_conf_state(ConfState((1,), (2,)))
    machine.apply(published, Resolution(id=5), ArchiveUpdate(SETTINGS_ROW, b"", b"settings"))
    assert applier.membership.members == {1: published}
    assert applier.membership.resolution == Resolution(id=5)
    assert applier.membership.conf_state == ConfState((1,), (2,))
    assert applier.archive.values[SETTINGS_ROW] == b"settings"


def test_only_effective_administrative_changes_are_reported(machine: StateMachine) -> None:
    applier = machine.applier
    reports: list[tuple[int, Any, AuthIdentity | None]] = []
    applier.on_administrative_change.append(lambda *report: reports.append(report))
    role = rpc.AuthRoleAddRequest(name="role")
    quota = PrefixQuota(prefix=b"q", max_keys=1)
    change = MemberChange(MemberAction.ADD, rpc.Member(ID=2))
    assert applier.change_members(change) is None
    assert isinstance(applier.change_members(change), MemberExistsError)
    raised = (2, rpc.AlarmResponse(alarms=[{"alarm": "NOSPACE"}]).SerializeToString())
    outcomes = machine.apply(put(b"a"), role, role, APP, quota, ROOT, NOSPACE, APP, NOSPACE)
    assert outcomes == [(2, b""), (2, b""), RoleAlreadyExistsError, (2, b""), raised, raised]
    assert list(applier.membership.members) == [1, 2]
    assert reports == [
        (Kind.MEMBER, change, None),
        (Kind.ROLE_ADD, role, None),
        (Kind.QUOTA_SET, quota, APP),
        (Kind.ALARM, NOSPACE, ROOT),
    ]


def listen(machine: StateMachine) -> list[str]:
    """Returns a list that records each notification about the users or the cluster's role."""
    machine.apply()  # loading counts as a change
    heard: list[str] = []
    machine.applier.authorizer.store.on_change.append(lambda: heard.append("auth"))
    machine.applier.role.on_change.append(lambda: heard.append("role"))
    return heard


def test_listeners_hear_once_of_an_entry_that_changes_users_or_role(machine: StateMachine) -> None:
    heard = listen(machine)
    entries: list[tuple[list[Any], list[str]]] = [
        ([*ENABLE_AUTH], ["auth"]),
        ([ROOT, put(b"a"), NOSPACE], []),
        ([ROOT, FENCE], ["role"]),
        ([], []),
    ]
    for requests, expected in entries:
        heard.clear()
        machine.apply(*requests)
        assert heard == expected


def test_snapshot_replaces_all_replicated_state(machine: StateMachine) -> None:
    heard = listen(machine)
    behind = machine.applier
    machine.restart()
    machine.apply(
        rpc.LeaseGrantRequest(ID=7, TTL=60),
        put(b"a", lease=7),
        rpc.Member(ID=1, name="published"),
        EntryRequest(Kind.LEVEL, b"\2"),
        ArchiveUpdate(SETTINGS_ROW, b"", b"settings"),
        SET_HOSTS,
        standby_pb2.Update(transition={}),
        NOSPACE,
        *ENABLE_AUTH,
        APP,
        if_exists(b"a", put(b"a", lease=7)),
    )
    snapshot = machine.load()
    behind.restore_snapshot(snapshot.keyspace, snapshot.lessor)
    assert memory_of(behind) == memory_of(machine.applier)
    assert heard == ["auth", "role"]
    machine.applier = behind
    outcomes = machine.apply(put(b"a"), delete_prefix(b"a"), None, LeaseExpireRequest(7, 2))
    assert outcomes == [NoSpaceError, UserEmptyError, (4, b"")]
    assert [author_of(machine.tables.state, revision) for revision in (3, 4)] == ["app", ""]


def test_summary_is_known_only_for_recent_entries(machine: StateMachine) -> None:
    applier = machine.applier
    machine.apply(put(b"a", 9), put(b"b", 9), put(b"c", 9))
    machine.apply(rpc.LeaseGrantRequest(ID=7, TTL=60), *ENABLE_AUTH)
    summaries = [applier.summary_after(index) for index in (1, 2, 3, 1 + (1 << 20))]
    assert summaries == [(1, 4, 3, 30, 0, 1), (2, 4, 3, 30, 1, 7), None, None]


def test_commit_duration_is_observed_for_each_entry(machine: StateMachine) -> None:
    started_at = monotonic()
    machine.apply(put(b"a"), put(b"b"))
    durations = machine.applier.commit_durations
    assert sum(durations.counts) == 1
    assert 0 <= durations.total <= monotonic() - started_at


@pytest.mark.parametrize(("is_timed", "count"), [(False, 0), (True, 4)])
def test_timed_entry_records_when_each_request_begins_and_the_last_ends(
    machine: StateMachine, is_timed: bool, count: int
) -> None:
    machine.keyspace.now = TickingClock(1.0)
    context = machine.decode(put(b"a"), LARGE, put(b"b"))
    context.is_timed |= is_timed
    run_to_completion(machine.applier.apply(context))
    assert len(context.request_times) == count
    assert context.request_times == sorted(set(context.request_times))


def test_entry_resumes_after_the_requests_that_were_written(machine: StateMachine) -> None:
    machine.apply(*ENABLE_AUTH)
    entry = [APP, put(b"a"), ROOT, put(b"b"), LARGE, put(b"c"), APP, LARGE, put(b"d"), put(b"a")]
    for written, keys in (4, [b"a", b"b"]), (7, [b"a", b"b", b"c"]):
        for _ in machine.applier.apply(machine.decode(*entry)):
            if machine.keyspace.consistent_index.requests == written:
                break
        machine.restart()
        assert machine.keyspace.consistent_index == (TERM, 1, written)
        assert machine.keys() == keys
    machine.applier.replay(TERM + 1, 2, machine.decode(*entry).data)
    assert machine.keyspace.consistent_index == (TERM + 1, 2, 0)
    assert (machine.keyspace.revision, machine.keys()) == (5, [b"a", b"b", b"c"])


@pytest.mark.parametrize(
    "reader", [put(b"a", prev_kv=True), txn(put(b"b", 1000), rpc.RangeRequest(key=b"a"))]
)
def test_values_are_fetched_from_a_slow_disk_before_the_first_request(
    machine: StateMachine, reader: Any
) -> None:
    machine.apply(put(b"a"))
    disk = SlowDisk(machine.keyspace)
    machine.applier.set_conf_state(ConfState((1,), (2,)))
    steps = machine.applier.apply(machine.decode(put(b"c"), reader))
    next(steps)
    assert not machine.keyspace.has_unwritten_changes
    assert (machine.keyspace.consistent_index, machine.keys()) == ((TERM, 1, 0), [b"a"])
    run_to_completion(steps)
    assert (disk.row_count, disk.has_blocked) == (1, False)
