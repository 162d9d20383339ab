"""What each STANDBY request does in each phase. test_standby.py has the guards, on a member."""

from itertools import product
from typing import Any
from unittest.mock import Mock, call

import pytest

from rusd.mvcc.store.encoding import REVISION_STRUCT
from rusd.mvcc.store.errors import CorruptBackendError
from rusd.pb import rpc_pb2 as rpc
from rusd.pb import standby_pb2 as pb
from rusd.pb.auth_pb2 import Role, User
from rusd.pb.kv_pb2 import Event
from rusd.pb.quota_pb2 import PrefixQuota
from rusd.pb.standby_pb2 import FOLLOWING, INSTALLING, PRIMARY, PROMOTING, SEEDING, STOPPED
from rusd.runtime.fences import is_fence_alarm
from rusd.runtime.replicated_rules import FENCE_PREFIX, FENCE_RANDOM_BITS
from rusd.statemachine.alarms import FenceRejectedError
from rusd.statemachine.archive import SETTINGS_ROW, ArchiveUpdate
from rusd.statemachine.standby import CHUNK_ROW_PREFIX, STATE_ROW
from tests.support.prefix_quota_requests import put
from tests.support.state_machine import StateMachine

PHASES = (PRIMARY, SEEDING, INSTALLING, FOLLOWING, PROMOTING, STOPPED)
FENCE = FENCE_PREFIX | 1
APPLIED = pb.UpdateResult()
STALE = pb.UpdateResult(is_stale=True)


def start_in(machine: StateMachine, phase: pb.Phase, **fields: Any) -> None:
    """Restarts the state machine with a stored state."""
    machine.tables.state.put(STATE_ROW, pb.State(phase=phase, **fields).SerializeToString())
    machine.restart()


def update(machine: StateMachine, **fields: Any) -> pb.UpdateResult:
    """Applies an update, by default with the current version and session."""
    state = machine.applier.role.state
    current: dict[str, Any] = {"version": state.version, "session": state.session}
    ((revision, body),) = machine.apply(pb.Update(**current | fields))
    assert revision == machine.keyspace.revision
    return pb.UpdateResult.FromString(body)


def transition(machine: StateMachine, phase: pb.Phase, **fields: Any) -> pb.UpdateResult:
    return update(machine, transition={"state": {"phase": phase}, **fields})


def corrupt_alarm(member: int, action: str = "ACTIVATE") -> rpc.AlarmRequest:
    return rpc.AlarmRequest(action=action, alarm="CORRUPT", memberID=member)


OWN_QUOTAS = [PrefixQuota(prefix=prefix, max_keys=1) for prefix in (b"a", b"b")]
OLD: dict[str, Any] = {
    "session": 3,
    "has_copy": True,
    "fence": 9,
    "aborted_fences": range(1, 9),
    "promotions": 2,
    "outdated_passwords_revision": 4,
    "source_quotas": [{"prefix": b"old"}],
    "verification": {"revision": 1},
    "seed": {"revision": 20, "compacted_revision": 15},
}
PROPOSED: dict[str, Any] = {
    "fence": FENCE,
    "unchecked_leases_index": 7,
    "inherited_leases_index": 8,
    "outdated_passwords_revision": 99,
    "source_quotas": [{"prefix": b"proposed"}],
    "verification": {"revision": 99},
    "seed": {"revision": 99},
}
AS_PRIMARY: dict[str, Any] = {"outdated_passwords_revision": 0, "source_quotas": []}
PROMOTED = AS_PRIMARY | {"promotions": 3}
AS_COPY: dict[str, Any] = {
    "unchecked_leases_index": 0,
    "inherited_leases_index": 0,
    "outdated_passwords_revision": 4,
    "source_quotas": OLD["source_quotas"],
}
SAME_SESSION: dict[str, Any] = {"session": 3, "verification": OLD["verification"]}
ABORTED = AS_COPY | {"aborted_fences": range(2, 10)}
TRANSITIONS: dict[tuple[pb.Phase, pb.Phase], dict[str, Any]] = {
    (PRIMARY, PRIMARY): AS_PRIMARY,
    (PRIMARY, SEEDING): AS_COPY | {"source_quotas": []},
    (PRIMARY, FOLLOWING): AS_COPY | {"source_quotas": OWN_QUOTAS},
    (SEEDING, SEEDING): AS_COPY | {"seed": None},
    (SEEDING, INSTALLING): AS_COPY,
    (SEEDING, FOLLOWING): AS_COPY | {"seed": None},
    (SEEDING, STOPPED): AS_COPY | {"seed": None},
    (SEEDING, PRIMARY): PROMOTED | {"seed": None},
    (INSTALLING, FOLLOWING): AS_COPY | {"seed": None, "has_copy": True},
    (FOLLOWING, FOLLOWING): AS_COPY,
    (FOLLOWING, SEEDING): AS_COPY,
    (FOLLOWING, PROMOTING): AS_COPY | SAME_SESSION,
    (FOLLOWING, STOPPED): AS_COPY,
    (FOLLOWING, PRIMARY): PROMOTED,
    (PROMOTING, FOLLOWING): ABORTED | SAME_SESSION,
    (PROMOTING, SEEDING): ABORTED,
    (PROMOTING, STOPPED): ABORTED,
    (PROMOTING, PRIMARY): PROMOTED,
    (STOPPED, FOLLOWING): AS_COPY,
    (STOPPED, SEEDING): AS_COPY,
    (STOPPED, PRIMARY): PROMOTED,
}
"""The allowed transitions from `OLD`, and the fields in which the result is not `PROPOSED`."""


@pytest.mark.parametrize(("old", "new"), list(product(PHASES, PHASES)), ids=pb.Phase.Name)
def test_transition_is_refused_or_derives_the_new_state(
    machine: StateMachine, old: pb.Phase, new: pb.Phase
) -> None:
    machine.apply(*reversed(OWN_QUOTAS), corrupt_alarm(FENCE), corrupt_alarm(5))
    machine.tables.state.put(CHUNK_ROW_PREFIX + b"\xff" * 4, b"chunk")
    start_in(machine, old, **OLD)
    machine.apply()  # notifies of the restart
    role = machine.applier.role
    listener = Mock()
    role.on_change.append(listener)
    is_promotion = old != PRIMARY and new == PRIMARY
    proposal: dict[str, Any] = {"bump": 1} if is_promotion else {"revision": 1}
    result = update(machine, transition={"state": PROPOSED | {"phase": new}, **proposal})
    changes = TRANSITIONS.get((old, new))
    if changes is None:
        assert (result, role.state, listener.call_count) == (STALE, pb.State(phase=old, **OLD), 0)
        return
    expected = pb.State(phase=new, **PROPOSED | {"version": 1, "session": 1} | changes)
    assert (result, role.state, listener.call_count) == (APPLIED, expected, 1)
    assert bool(machine.rows(CHUNK_ROW_PREFIX)) == ("seed" not in changes)
    alarmed = [member for member, _ in machine.applier.alarms.active()]
    assert not role.is_writable, "it is a standby, or still fenced"
    assert alarmed == ([5] if (old, new) == (PRIMARY, FOLLOWING) else [FENCE, 5])
    keyspace = machine.keyspace
    jump = (2, 2, 1) if is_promotion else (20, 15, 1) if old == INSTALLING else (1, -1, 0)
    assert (keyspace.revision, keyspace.compacted_revision, role.discontinuities) == jump


def test_transition_within_a_session_invents_no_verification(machine: StateMachine) -> None:
    start_in(machine, FOLLOWING, version=5, session=2)
    transition(machine, PROMOTING)
    assert machine.applier.role.state == pb.State(phase=PROMOTING, version=6, session=2)


@pytest.mark.parametrize(("compacted", "compactions"), [(2, 0), (3, 0), (4, 1)])
def test_installed_snapshot_never_lowers_the_compacted_revision_and_restarts_the_journal(
    machine: StateMachine, compacted: int, compactions: int
) -> None:
    archive = ArchiveUpdate(SETTINGS_ROW, b"", b"settings")
    machine.apply(archive, put(b"a"), put(b"a"), rpc.CompactionRequest(revision=3))
    journal = machine.rows(b"journal/")
    start_in(machine, INSTALLING, seed={"revision": 9, "compacted_revision": compacted})
    compact = Mock()
    machine.applier.on_compact.append(compact)
    transition(machine, FOLLOWING)
    assert machine.keyspace.compacted_revision == max(3, compacted)
    assert compact.call_count == compactions
    assert journal.keys().isdisjoint(machine.rows(b"journal/"))


def test_only_a_promotion_discards_lease_checkpoints(machine: StateMachine) -> None:
    checkpoint = rpc.LeaseCheckpoint(ID=7, remaining_TTL=5, grant_index=1)
    machine.apply(
        rpc.LeaseGrantRequest(ID=7, TTL=60), rpc.LeaseCheckpointRequest(checkpoints=[checkpoint])
    )
    for old, new, remaining in (
        (PRIMARY, PRIMARY, 5),
        (STOPPED, SEEDING, 5),
        (STOPPED, PRIMARY, 60),
    ):
        start_in(machine, old, has_copy=True)
        assert transition(machine, new, bump=1) == APPLIED
        assert machine.applier.lessor.get(7).remaining_ttl == remaining
    assert machine.apply(put(b"a")) == [(5, b"")]


def test_former_standby_is_not_pristine(machine: StateMachine) -> None:
    start_in(machine, PRIMARY, version=1)
    assert transition(machine, SEEDING) == STALE


@pytest.mark.parametrize(
    ("phase", "fields", "has_complete_copy", "needs_extension"),
    [
        (PRIMARY, {}, True, False),
        (PRIMARY, {"must_reverse": True}, True, True),
        (PRIMARY, {"unchecked_leases_index": 1}, True, True),
        (PRIMARY, {"inherited_leases_index": 1}, True, True),
        (SEEDING, {}, False, True),
        (SEEDING, {"has_copy": True}, True, True),
        (INSTALLING, {"has_copy": True}, False, True),
    ],
)
def test_role_follows_from_the_stored_state(
    machine: StateMachine,
    phase: pb.Phase,
    fields: dict[str, Any],
    has_complete_copy: bool,
    needs_extension: bool,
) -> None:
    start_in(machine, phase, **fields)
    role = machine.applier.role
    assert (role.is_standby, role.is_writable) == (phase != PRIMARY, phase == PRIMARY)
    assert (role.has_complete_copy, role.needs_extension) == (has_complete_copy, needs_extension)
    assert role.has_unnotified_changes == (phase != PRIMARY)


def test_fence_is_a_corrupt_alarm_with_the_prefix_that_names_no_member() -> None:
    ids = [FENCE_PREFIX - 1, FENCE_PREFIX, FENCE, FENCE_PREFIX + (1 << 44) - 1]
    ids.append(ids[-1] + 1)
    assert [each for each in ids if is_fence_alarm(rpc.CORRUPT, each, {FENCE})] == ids[1::2]
    assert not is_fence_alarm(rpc.NOSPACE, FENCE, ())


@pytest.mark.parametrize(
    ("phase", "promotions", "alarm", "is_rejected"),
    [
        (PRIMARY, 0, corrupt_alarm(FENCE | 9 << FENCE_RANDOM_BITS), False),
        (PRIMARY, 1, corrupt_alarm(FENCE | 9 << FENCE_RANDOM_BITS), True),
        (FOLLOWING, 0, corrupt_alarm(FENCE), True),
        (FOLLOWING, 0, corrupt_alarm(FENCE, "DEACTIVATE"), False),
        (FOLLOWING, 0, corrupt_alarm(1), False),
    ],
)
def test_role_rejects_no_alarm_request_other_than_a_misplaced_fence(
    machine: StateMachine, phase: pb.Phase, promotions: int, alarm: Any, is_rejected: bool
) -> None:
    start_in(machine, phase, promotions=promotions)
    assert (machine.apply(alarm) == [FenceRejectedError]) == is_rejected


@pytest.mark.parametrize(
    ("operation", "condition", "phases"),
    [
        ({"events": {}}, "session", [FOLLOWING, PROMOTING]),
        ({"leases": {}}, "version", [FOLLOWING, PROMOTING]),
        ({"auth": {}}, "session", [FOLLOWING, PROMOTING]),
        ({"quota": {}}, "version", [SEEDING, FOLLOWING, PROMOTING]),
        ({"compact": 1}, "session", [FOLLOWING, PROMOTING]),
        ({"verification": {}}, "session", [FOLLOWING, PROMOTING]),
        ({"stage": {}}, "session", [SEEDING]),
        ({"install": 0}, "session", [INSTALLING]),
        ({"release_inherited_leases": True}, "session", list(PHASES)),
        ({}, "session", []),
    ],
)
def test_operation_needs_its_phase_and_either_the_version_or_the_session(
    machine: StateMachine, operation: dict[str, Any], condition: str, phases: list[pb.Phase]
) -> None:
    current = {"version": 5, "session": 3}
    for phase in PHASES:
        start_in(machine, phase, **current)
        assert update(machine, **operation, **{condition: 4}) == STALE
        fields = {"version": 4, "session": 4, condition: current[condition]}
        assert update(machine, **operation, **fields) == (APPLIED if phase in phases else STALE)


def test_verification_and_the_release_of_inherited_leases_are_stored(machine: StateMachine) -> None:
    start_in(machine, FOLLOWING)
    update(machine, verification={"revision": 4})
    assert machine.applier.role.state == pb.State(phase=FOLLOWING, verification={"revision": 4})
    start_in(machine, PRIMARY, inherited_leases_index=9, unchecked_leases_index=8)
    listener = Mock()
    machine.applier.role.on_change.append(listener)
    assert update(machine, release_inherited_leases=True) == APPLIED
    assert machine.applier.role.state == pb.State(unchecked_leases_index=8)
    listener.assert_called_once()


def test_copied_compaction_is_ignored_unless_it_is_valid_here(machine: StateMachine) -> None:
    machine.apply(put(b"a"), put(b"a"))
    start_in(machine, FOLLOWING)
    started: list[int] = []
    machine.applier.on_compact.append(lambda: started.append(machine.keyspace.compacted_revision))
    for revision in 4, 2, 2, 1, 3:
        assert update(machine, compact=revision) == APPLIED
    assert started == [2, 3]


def created(revision: int, key: bytes, lease: int = 0) -> Event:
    revisions = {"mod_revision": revision, "create_revision": revision}
    return Event(kv={"key": key, "value": b"v", "version": 1, "lease": lease, **revisions})


def deleted(revision: int, keys: bytes) -> list[Event]:
    return [Event(type="DELETE", kv={"key": bytes([k]), "mod_revision": revision}) for k in keys]


def leases_of(machine: StateMachine) -> dict[int, tuple[int, set[bytes]]]:
    return {each.id: (each.ttl, each.keys) for each in machine.applier.lessor}


def test_events_skip_known_revisions_add_leases_and_stop_at_a_conflict(
    machine: StateMachine,
) -> None:
    machine.apply(rpc.LeaseGrantRequest(ID=7, TTL=60), put(b"a"))
    start_in(machine, FOLLOWING)
    events = [created(2, b"known"), created(3, b"b", 7), created(3, b"c", 8), *deleted(4, b"a")]
    events += [created(4, b"d"), *deleted(5, b"z"), created(6, b"e")]
    result = update(machine, events={"events": events, "lease_ttls": {7: 5, 8: 6}})
    assert result == pb.UpdateResult(conflict="revision 5 deletes a key that this copy lacks")
    assert (machine.keyspace.revision, machine.keys()) == (4, [b"b", b"c", b"d"])
    assert leases_of(machine) == {7: (60, {b"b"}), 8: (6, {b"c"})}


OVERWRITE_E = Event(kv={"key": b"e", "mod_revision": 8, "create_revision": 6, "version": 2})


@pytest.mark.parametrize(
    ("events", "remaining", "is_bulk"),
    [
        pytest.param(deleted(8, b"abcde"), b"f", True, id="large"),
        pytest.param(deleted(8, b"abcd"), b"ef", False, id="small"),
        pytest.param(deleted(8, b"abcde") + deleted(9, b"f"), b"", False, id="not alone"),
        pytest.param(deleted(8, b"abced"), b"f", False, id="unordered"),
        pytest.param([*deleted(8, b"abcd"), OVERWRITE_E], b"ef", False, id="with a put"),
        pytest.param(deleted(8, b"abcdd"), b"abcdef", False, id="repeated key"),
        pytest.param(deleted(8, b"abcdz"), b"abcdef", False, id="missing key"),
        pytest.param(deleted(9, b"abcde"), b"abcdef", False, id="gap"),
    ],
)
def test_only_a_large_ordered_delete_of_live_keys_is_applied_in_bulk(
    machine: StateMachine, events: list[Event], remaining: bytes, is_bulk: bool
) -> None:
    machine.apply(*(put(bytes([key])) for key in b"abcdef"))
    start_in(machine, FOLLOWING)
    is_conflict = remaining == b"abcdef"
    assert bool(update(machine, events={"events": events}).conflict) == is_conflict
    assert machine.keyspace.revision == (7 if is_conflict else events[-1].kv.mod_revision)
    assert b"".join(machine.keys()) == remaining
    assert bool(machine.rows(b"packs/")) == is_bulk


def test_copied_leases_are_added_corrected_and_removed(machine: StateMachine) -> None:
    start_in(machine, FOLLOWING)
    update(machine, leases={"ttls": {1: 60, 2: 60}})
    update(machine, leases={"ttls": {1: 5, 3: 7}, "removed": [2]})
    assert leases_of(machine) == {1: (5, set()), 3: (7, set())}


def test_deferred_check_covers_its_own_index_and_keeps_the_checkpoint_of_a_right_ttl(
    machine: StateMachine,
) -> None:
    checkpoint = rpc.LeaseCheckpoint(ID=2, remaining_TTL=5, grant_index=1)
    grants = [rpc.LeaseGrantRequest(ID=lease, TTL=60) for lease in (1, 2)]
    machine.apply(*grants, rpc.LeaseCheckpointRequest(checkpoints=[checkpoint]))
    start_in(machine, PRIMARY, unchecked_leases_index=1)
    assert update(machine, leases={"ttls": {1: 61, 2: 60}}) == APPLIED
    assert [each.remaining_ttl for each in machine.applier.lessor] == [61, 5]


def test_deleted_quota_of_the_source_that_was_never_in_force_is_forgotten(
    machine: StateMachine,
) -> None:
    start_in(machine, FOLLOWING, source_quotas=OWN_QUOTAS)
    assert update(machine, quota={"prefix": b"a"}) == APPLIED
    assert list(machine.applier.role.state.source_quotas) == OWN_QUOTAS[1:]


def test_permissions_without_passwords_keep_the_known_hashes_until_newer_ones_arrive(
    machine: StateMachine,
) -> None:
    start_in(machine, FOLLOWING)
    store = machine.applier.authorizer.store
    listener = Mock()
    store.on_change.append(listener)

    def copy(revision: int, users: list[User], role: bytes, **fields: Any) -> tuple[object, ...]:
        listener.reset_mock()
        auth = pb.Auth(revision=revision, users=users, roles=[Role(name=role)], **fields)
        update(machine, auth=auth)
        outdated = machine.applier.role.state.outdated_passwords_revision
        return store.revision, outdated, store.contents()[0], store.roles(), listener.called

    first = [User(name=b"a", password=b"1", options={"no_password": True}, roles=["old"])]
    listed = [User(name=b"a", roles=["new"]), User(name=b"b")]
    merged = [User(name=b"a", password=b"1", options=first[0].options, roles=["new"]), listed[1]]
    second = [User(name=b"a", password=b"2")]
    assert copy(2, first, b"old") == (2, 0, first, ["old"], True)
    assert copy(2, second, b"same revision") == (2, 0, first, ["old"], False)
    assert copy(2, listed, b"x", enabled=True, lacks_passwords=True) == (2, 0, first, ["old"], True)
    assert store.enabled
    assert copy(5, listed, b"new", lacks_passwords=True) == (5, 2, merged, ["new"], True)
    assert copy(5, second, b"complete") == (5, 0, second, ["complete"], True)


def test_copied_users_lose_their_tokens_with_their_password(machine: StateMachine) -> None:
    start_in(machine, FOLLOWING)
    tokens = Mock()
    machine.applier.auth_applier.activate_tokens(tokens)
    copies = [
        ({b"a": b"1", b"b": b"1", b"c": b"1"}, True, ""),
        ({b"a": b"1", b"b": b"2"}, True, "bc"),
        ({b"a": b"1", b"b": b"2"}, False, "ab"),
    ]
    for revision, (passwords, enabled, revoked) in enumerate(copies, 2):
        tokens.reset_mock()
        users = [User(name=name, password=password) for name, password in passwords.items()]
        update(machine, auth=pb.Auth(revision=revision, enabled=enabled, users=users))
        assert tokens.mock_calls == [call.revoke_user(name) for name in revoked]


def test_chunks_are_staged_and_installed_once_and_in_order(machine: StateMachine) -> None:
    def record(event: Event) -> pb.Record:
        revision = REVISION_STRUCT.pack(event.kv.mod_revision, 0)
        return pb.Record(revision=revision, kv=event.kv, is_tombstone=event.type == Event.DELETE)

    first = pb.Chunk(
        auth={"revision": 4},
        leases={"ttls": {7: 60}},
        records=[record(created(2, b"a")), record(created(3, b"b", 7))],
    ).SerializeToString()
    second = pb.Chunk(records=map(record, deleted(4, b"a"))).SerializeToString()
    start_in(machine, SEEDING)
    for number, data in (1, b"early"), (0, first), (0, b"again"), (1, second):
        update(machine, stage={"number": number, "data": data})
    rows = [(b"standby/seed/\0\0\0\0", first), (b"standby/seed/\0\0\0\1", second)]
    assert machine.rows(CHUNK_ROW_PREFIX) == dict(rows)
    start_in(machine, INSTALLING, seed=machine.applier.role.state.seed)
    for number, installed, keys in (
        (1, 0, b""),
        (0, 1, b"ab"),
        (0, 1, b"ab"),
        (1, 2, b"b"),
        (2, 2, b"b"),
    ):
        assert update(machine, install=number) == APPLIED
        seed = machine.applier.role.state.seed
        assert seed == pb.Seed(staged_chunks=2, installed_chunks=installed)
        assert machine.rows(CHUNK_ROW_PREFIX) == dict(rows[installed:])
        assert b"".join(machine.keys()) == keys
    assert leases_of(machine) == {7: (60, {b"b"})}
    assert machine.applier.authorizer.store.revision == 4


def test_lost_chunk_stops_the_member(machine: StateMachine) -> None:
    start_in(machine, INSTALLING, seed={"staged_chunks": 1})
    with pytest.raises(CorruptBackendError, match="lacks chunk 0"):
        update(machine, install=0)


def test_large_revision_is_checked_in_steps(machine: StateMachine) -> None:
    """The last event conflicts, so all steps belong to the check."""
    machine.apply(*(put(bytes([key])) for key in b"abcdefghi"))
    start_in(machine, FOLLOWING)
    entry = machine.decode(pb.Update(events={"events": deleted(11, b"abcdefghiz")}))
    assert 1 <= len(list(machine.applier.apply(entry))) <= 3
