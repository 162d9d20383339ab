"""Tests of the state that a member recovers at startup, after a crash at any point."""

import contextlib
import gc
import shutil
from collections.abc import Iterator
from contextlib import closing
from itertools import chain, repeat
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from rusd.mvcc.store.backend import scan
from rusd.mvcc.store.errors import CorruptBackendError
from rusd.mvcc.store.events import read_events
from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.metadata import ConsistentIndex, DurableLogPosition
from rusd.node.errors import BootstrapError, CorruptDataDirError
from rusd.node.identity import MemberIdentity
from rusd.node.limits import REPLICATION_LIMITS, ReplicationLimits
from rusd.node.recovery import RecoveredState, initialize_wal, recover
from rusd.pb.rpc_pb2 import Member, PutRequest
from rusd.raft.confchange import ConfChange
from rusd.raft.history import decode_epoch
from rusd.raft.message import ConfState, Entry, EntryKind, HardState, Snapshot
from rusd.runtime.log import NULL_LOGGER, Logger
from rusd.statemachine.apply import Applier
from rusd.statemachine.entry import EntryRequest, RequestKind, encode
from rusd.statemachine.epochs import EMPTY_CLUSTER_EPOCH
from rusd.statemachine.lessor import Lessor
from rusd.statemachine.membership import MemberAction, MemberChange
from rusd.storage.engine import Engine
from rusd.storage.wal import TornTail, Wal
from tests.support.crash_injection import run_until_crash
from tests.support.limits import SMALL_WAL
from tests.support.mvcc.release import release_backend
from tests.support.runtime.log.log_files import read_log_events
from tests.support.storage.system_calls import record_syncs


def member(id_: int, *, learner: bool = False) -> Member:
    return Member(ID=id_, peerURLs=[f"http://m{id_}:2380"], isLearner=learner)


INITIAL_MEMBER = MemberIdentity(77, member(2), (member(1), member(3)))
JOINING_MEMBER = MemberIdentity(
    77, member(4, learner=True), (member(1), member(2), member(3)), is_joining=True
)


class MemberDirectory:
    """A member's data directory, which a test opens and closes repeatedly."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.limits = REPLICATION_LIMITS

    @contextlib.contextmanager
    def opened(self) -> Iterator[tuple[Engine, Wal]]:
        engine = Engine(self.path)
        wal = Wal(self.path / "wal", limits=SMALL_WAL)
        try:
            yield engine, wal
        finally:
            wal.close()
            engine.close()
            vars(engine).clear()

    @contextlib.contextmanager
    def recovered(
        self, identity: MemberIdentity | None = None, *, force_new_cluster: bool = False
    ) -> Iterator[RecoveredState]:
        with self.opened() as (engine, wal):
            recovered = recover(
                engine,
                wal,
                Lessor(lambda: 0.0),
                identity,
                NULL_LOGGER,
                force_new_cluster=force_new_cluster,
                replication_limits=self.limits,
            )
            try:
                yield recovered
            finally:
                release_backend(recovered.applier.keyspace)

    def append(self, entries: list[Entry], hard_state: HardState | None = None) -> None:
        wal = Wal(self.path / "wal", limits=SMALL_WAL)
        wal.append(entries, hard_state)
        wal.close()


@pytest.fixture
def directory(tmp_path: Path) -> MemberDirectory:
    return MemberDirectory(tmp_path / "member")


def put(index: int, term: int = 2) -> Entry:
    request = PutRequest(key=b"%d" % index, value=b"v")
    return Entry(
        term, index, encode([EntryRequest(RequestKind.PUT, request.SerializeToString())], 2, index)
    )


def change(index: int, action: MemberAction, changed: Member, term: int = 2) -> Entry:
    data = MemberChange(action, changed).to_conf_change(1, index).encode()
    return Entry(term, index, data, EntryKind.CONF_CHANGE)


def apply(applier: Applier, entries: tuple[Entry, ...]) -> None:
    """Applies entries as `EntryApplier` does, simulating the Raft core's configuration changes."""
    membership = applier.membership
    for entry in entries:
        if entry.kind != EntryKind.CONF_CHANGE:
            applier.replay(entry.term, entry.index, b"" if entry.kind else entry.data)
            continue
        decoded = MemberChange.from_conf_change(ConfChange.decode(entry.data))
        assert decoded is not None
        assert applier.change_members(decoded[2]) is None
        applier.set_conf_state(
            ConfState(
                tuple(sorted(each.ID for each in membership.voters)),
                tuple(sorted(each.ID for each in membership.learners)),
            )
        )
        applier.finish_entry(entry.term, entry.index)


FIRST_STATE = HardState(1, 0, 1)
FIRST_SNAPSHOT = Snapshot(1, 1, ConfState(voters=(1, 2, 3)), (EMPTY_CLUSTER_EPOCH,))


@pytest.mark.medium
@pytest.mark.parametrize(
    "own", [INITIAL_MEMBER, JOINING_MEMBER], ids=["initial member", "joining member"]
)
def test_new_member_state_is_the_same_after_repeated_starts(
    directory: MemberDirectory, own: MemberIdentity
) -> None:
    """An initial member starts at the bootstrap snapshot, and a joining member starts empty."""
    for identity in (own, JOINING_MEMBER, None):
        with directory.recovered(identity) as (applier, persisted):
            has_joined = own is JOINING_MEMBER
            assert persisted.snapshot == (Snapshot() if has_joined else FIRST_SNAPSHOT)
            assert persisted.hard_state == (HardState() if has_joined else FIRST_STATE)
            assert persisted.entries == ()
            membership = applier.membership
            assert (membership.cluster_id, membership.local_id) == (77, own.member.ID)
            assert membership.members == {
                each.ID: each for each in (own.member, *own.other_members)
            }


@pytest.mark.medium
@pytest.mark.interpreted
def test_bootstrap_completes_after_crash_at_any_step(directory: MemberDirectory) -> None:
    def found() -> None:
        with directory.recovered(INITIAL_MEMBER):
            pass

    steps = (Wal, "append"), (Wal, "record_snapshot"), (Engine, "flush"), (Wal, "reset")
    survived = 0
    while run_until_crash(found, survived, steps):
        survived += 1
    assert survived > 2
    with directory.recovered(INITIAL_MEMBER) as (applier, persisted):
        assert persisted.snapshot == FIRST_SNAPSHOT
        assert persisted.hard_state == FIRST_STATE
        assert applier.membership.conf_state == ConfState(voters=(1, 2, 3))
    directory.append([put(2)], HardState(2, 0, 2))
    with directory.recovered() as (_, persisted):
        assert persisted.entries == (put(2),)


@pytest.mark.interpreted
def test_member_joins_after_an_interrupted_bootstrap(directory: MemberDirectory) -> None:
    def found() -> None:
        with directory.recovered(INITIAL_MEMBER):
            pass

    assert run_until_crash(found, 0, [(Wal, "record_snapshot")])
    with directory.recovered(JOINING_MEMBER) as (_, persisted):
        assert persisted.hard_state.commit == 0


def test_member_joins_after_an_interrupted_restore(directory: MemberDirectory) -> None:
    """A separate --wal-dir keeps the WAL of a restore that did not finish."""
    with closing(Wal(directory.path / "wal", limits=SMALL_WAL)) as initial:
        initialize_wal(initial)
        assert initial.hard_state == HardState(term=1)
    with directory.recovered(JOINING_MEMBER) as (_, persisted):
        assert persisted.hard_state.commit == 0


def test_commit_index_beyond_wal_commits_no_entry(directory: MemberDirectory) -> None:
    with directory.recovered(INITIAL_MEMBER):
        pass
    directory.append([put(2)], HardState(3, 0, 900))
    with pytest.raises(CorruptDataDirError, match="900 are committed"), directory.recovered():
        pass
    gc.collect()  # the traceback refers to the tables, which hold the database's lock
    with directory.recovered(force_new_cluster=True) as (_, persisted):
        assert persisted.entries[0] == put(2)


def test_missing_wal_entries_are_reported_as_corruption(directory: MemberDirectory) -> None:
    """This holds even if the backend was legitimately ahead of the WAL."""

    def assert_corrupt(reason: str) -> None:
        with pytest.raises(CorruptDataDirError, match=reason), directory.recovered():
            pass

    assert_corrupt("contain a member identity")
    with directory.recovered(INITIAL_MEMBER):
        pass
    wal = Wal(directory.path / "wal", limits=SMALL_WAL)
    wal.reset(9, 2)
    wal.close()
    assert_corrupt("entries between them are missing")
    shutil.rmtree(directory.path / "wal")
    directory.append([put(2), put(3)])
    with directory.recovered() as (applier, _):
        applier.keyspace.set_durable_log_position(DurableLogPosition(3, 2))
        apply(applier, (put(2), put(3), put(4)))
    shutil.rmtree(directory.path / "wal")
    assert_corrupt("the end of the log is missing")


def test_recovery_durably_deletes_the_wal_that_it_created_for_a_lost_one(
    directory: MemberDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a power loss could bring that segment back beside the WAL that was put back."""
    with directory.recovered(INITIAL_MEMBER):
        pass
    shutil.rmtree(directory.path / "wal")
    syncs = record_syncs(monkeypatch, directory.path)
    with pytest.raises(CorruptDataDirError, match="log is missing"), directory.recovered():
        pass
    assert syncs[-1] == "wal:"


def test_recovery_rejects_a_wal_with_another_term_at_the_applied_index(
    directory: MemberDirectory,
) -> None:
    with directory.recovered(INITIAL_MEMBER):
        pass
    directory.append([put(2)])
    with directory.recovered() as (applier, _):
        apply(applier, (put(2),))
    directory.append([put(2, term=3), put(3, term=3)])
    with pytest.raises(CorruptDataDirError, match="different copies"), directory.recovered():
        pass


def test_force_new_cluster_promotes_learner_unless_it_has_no_data(
    directory: MemberDirectory,
) -> None:
    rejected = pytest.raises(BootstrapError, match="has not received the cluster's data")
    with rejected, directory.recovered(JOINING_MEMBER, force_new_cluster=True):
        pass
    del rejected  # its traceback keeps the database open
    gc.collect()
    directory.append([put(1)])
    with directory.recovered(force_new_cluster=True) as (applier, persisted):
        apply(applier, persisted.entries)
        assert applier.membership.members == {4: member(4)}
        assert applier.membership.conf_state == ConfState(voters=(4,))


def test_force_new_cluster_leaves_one_member_with_all_of_its_log(
    directory: MemberDirectory,
) -> None:
    """Membership changes in the log's tail count, and the forced entries survive a restart."""
    with directory.recovered(INITIAL_MEMBER):
        pass
    tail = [
        put(2),
        change(3, MemberAction.REMOVE, Member(ID=3)),
        change(4, MemberAction.ADD_LEARNER, member(5)),
        put(5),
    ]
    directory.append(tail, HardState(2, 1, 3))
    epoch = EntryKind.EPOCH
    removal = EntryKind.CONF_CHANGE
    bump = EntryKind.NORMAL
    forced = [epoch, bump, removal, removal, epoch, bump]  # each forced start is a new incarnation
    for force, last in ((True, 9), (True, 11), (False, 11)):
        with directory.recovered(force_new_cluster=force) as (applier, persisted):
            assert list(persisted.entries[:4]) == tail
            assert [entry.index for entry in persisted.entries] == list(range(2, last + 1))
            added = [(entry.term, entry.kind) for entry in persisted.entries[4:]]
            assert added == [(2, kind) for kind in forced[: last - 5]]
            assert persisted.hard_state == HardState(2, 1, last)
            assert persisted.snapshot.conf_state == ConfState(voters=(1, 2, 3))
            if force:
                continue
            apply(applier, persisted.entries)
            membership = applier.membership
            assert membership.members == {2: member(2)}
            assert membership.removed == {1, 3, 5}
            assert membership.conf_state == ConfState(voters=(2,))
            assert len(applier.keyspace.state) == 2


def test_force_new_cluster_skips_a_rejected_change_in_the_log(directory: MemberDirectory) -> None:
    with directory.recovered(INITIAL_MEMBER):
        pass
    directory.append([change(2, MemberAction.ADD_LEARNER, member(2))], HardState(2, 1, 1))
    with directory.recovered(force_new_cluster=True) as (applier, persisted):
        apply(applier, persisted.entries[1:])
        assert applier.membership.members == {2: member(2)}
        assert applier.membership.conf_state == ConfState(voters=(2,))


def test_force_new_cluster_without_wal_keeps_backend_keys(
    directory: MemberDirectory,
) -> None:
    """That includes the keys of a partly applied entry, whose remaining requests are lost."""
    with directory.recovered(INITIAL_MEMBER):
        pass
    with directory.recovered() as (applier, _):
        apply(applier, (put(2), put(3, 7)))
        applier.keyspace.state.consistent_index = ConsistentIndex(7, 3, requests=1)
        applier.keyspace.write()
    shutil.rmtree(directory.path / "wal")
    for force in (True, False):
        with directory.recovered(force_new_cluster=force) as (applier, persisted):
            assert [(each.term, each.index) for each in persisted.entries] == [
                (7, 5),
                (7, 6),
                (7, 7),
                (7, 8),
            ]
            assert persisted.hard_state == HardState(7, 0, 8)
            assert len(applier.keyspace.state) == 2
    with directory.recovered() as (applier, persisted):
        apply(applier, (*persisted.entries, put(8, 7)))
        assert applier.membership.members == {2: member(2)}
        assert len(applier.keyspace.state) == 3


def test_wal_that_starts_after_the_applied_entry_is_kept(directory: MemberDirectory) -> None:
    """The forced cluster crashes before a flush clears the record that the old WAL lagged."""
    with directory.recovered(INITIAL_MEMBER):
        pass
    directory.append([put(2)], HardState(5, 0, 2))
    with directory.recovered() as (applier, _):
        applier.keyspace.set_durable_log_position(DurableLogPosition(3, 2))
        apply(applier, (put(2), put(3), put(4)))
    with directory.recovered(force_new_cluster=True):
        pass
    directory.append([put(8, 6)], HardState(6, 2, 8))
    with directory.recovered() as (_, persisted):
        assert [entry.index for entry in persisted.entries] == [5, 6, 7, 8]


def test_force_new_cluster_rejects_removed_member(directory: MemberDirectory) -> None:
    with directory.recovered(INITIAL_MEMBER):
        pass
    directory.append([change(2, MemberAction.REMOVE, Member(ID=2))], HardState(2, 1, 2))
    removed = pytest.raises(BootstrapError, match="permanently removed")
    with removed, directory.recovered(force_new_cluster=True):
        pass


@pytest.mark.parametrize("stale", [0, 2], ids=["a short log", "a log with entries that were lost"])
@pytest.mark.medium
def test_wal_behind_backend_is_reset_to_applied_index(
    directory: MemberDirectory, stale: int
) -> None:
    """The member applied entries that a quorum had, and stopped before its own fsync."""
    with directory.recovered(INITIAL_MEMBER):
        pass
    directory.append([put(2), put(3), *(put(index) for index in range(4, 4 + stale))])
    with directory.recovered() as (applier, _):
        apply(applier, (put(2), put(3)))
        applier.keyspace.set_durable_log_position(DurableLogPosition(3, 3))
        apply(applier, (put(4, 3), put(5, 3)))
    with directory.recovered() as (applier, persisted):
        assert persisted.snapshot.index == persisted.hard_state.commit == 5
        assert not [entry for entry in persisted.entries if entry.index > 5]
        assert applier.keyspace.revision == 5
    directory.append([put(6, 4)])
    with directory.recovered() as (_, persisted):
        assert persisted.entries[-1] == put(6, 4)


@pytest.mark.medium
@pytest.mark.parametrize("force", [False, True])
@pytest.mark.parametrize(("applied_term", "vote"), [(2, 3), (5, 0)])
def test_recovered_term_is_not_below_that_of_an_applied_entry(
    directory: MemberDirectory, applied_term: int, vote: int, force: bool
) -> None:
    """The write that the crash lost may have held a new term. A vote survives only in its term."""
    with directory.recovered(INITIAL_MEMBER):
        pass
    directory.append([put(2)], HardState(2, 3, 1))
    with directory.recovered() as (applier, _):
        applier.keyspace.set_durable_log_position(DurableLogPosition(2, applied_term))
        apply(applier, (put(2), put(3, applied_term)))
    with directory.recovered(force_new_cluster=force) as (_, persisted):
        assert persisted.hard_state[:2] == (applied_term, vote)
        assert all(entry.term == applied_term for entry in persisted.entries)


def test_entry_in_place_of_a_partly_applied_one_is_not_committed(
    directory: MemberDirectory,
) -> None:
    """A crash loses entry 3, a deposed leader sends its own, and the member restarts again."""
    with directory.recovered(INITIAL_MEMBER):
        pass
    directory.append([put(2)], HardState(2, 0, 1))
    with directory.recovered() as (applier, persisted):
        apply(applier, persisted.entries)
        applier.keyspace.set_durable_log_position(DurableLogPosition(2, 2))
        applier.set_partial_progress(3, 1)
        applier.keyspace.write()
    with directory.recovered():
        pass
    directory.append([Entry(3, 3, b"\0deposed", EntryKind.EPOCH)], HardState(3, 0, 2))
    with directory.recovered() as (_, persisted):
        assert persisted.hard_state.commit == 2


def test_wal_that_caught_up_with_backend_is_kept(directory: MemberDirectory) -> None:
    with directory.recovered(INITIAL_MEMBER):
        pass
    directory.append([put(2)])
    with directory.recovered() as (applier, _):
        applier.keyspace.set_durable_log_position(DurableLogPosition(2, 2))
        apply(applier, (put(2), put(3)))
    directory.append([put(3), put(4)])
    with directory.recovered() as (_, persisted):
        assert persisted.entries[-1] == put(4)


def test_recovery_loads_recent_applied_entries_for_followers(directory: MemberDirectory) -> None:
    entries = [put(index) for index in range(2, 12)]
    with directory.recovered(INITIAL_MEMBER):
        pass
    directory.append(entries, HardState(2, 3, 11))
    with directory.recovered() as (applier, persisted):
        apply(applier, persisted.entries[:6])
    directory.limits = ReplicationLimits(catch_up_entry_bytes=2 * len(entries[0].data))
    with directory.recovered() as (_, persisted):
        assert (persisted.snapshot.index, [*persisted.entries]) == (7, entries[4:])


@pytest.mark.medium
@pytest.mark.parametrize("is_partly_applied", [False, True])
def test_recovery_counts_applied_entries_as_committed(
    directory: MemberDirectory, is_partly_applied: bool
) -> None:
    """The commit index in the WAL may lag behind the state machine."""
    with directory.recovered(INITIAL_MEMBER):
        pass
    directory.append([put(2), put(3), put(4)], HardState(2, 0, 1))
    with directory.recovered() as (applier, persisted):
        apply(applier, persisted.entries[:1])
        if is_partly_applied:
            applier.set_partial_progress(3, 1)
            applier.keyspace.write()
    with directory.recovered() as (_, persisted):
        assert persisted.snapshot.index == 2
        assert persisted.hard_state.commit == (3 if is_partly_applied else 2)
        assert persisted.entries[-2:] == (put(3), put(4))


def test_recovery_discards_the_tombstones_of_an_unfinished_bulk_delete(tmp_path: Path) -> None:
    """Its entry may be lost. They would then become events of the next revision."""
    directory = MemberDirectory(tmp_path)
    with directory.recovered(INITIAL_MEMBER) as recovered:
        keyspace = recovered.applier.keyspace
        for key in (b"a", b"b"):
            keyspace.put(key, b"v", 0)
        keyspace.end_txn()
        keyspace.write()
        list(keyspace.stage_delete([b"a", b"b"]))
        assert list(read_events(keyspace.backend, 3, 3))
    with directory.recovered() as recovered:
        assert not list(read_events(recovered.applier.keyspace.backend, 3, 3))
        assert recovered.applier.keyspace.key_count == 2


@pytest.mark.medium
@pytest.mark.parametrize("lost", ["key", "lease", "overwrite"])
def test_recovery_rejects_a_database_that_differs_from_its_totals(
    tmp_path: Path, lost: str
) -> None:
    directory = MemberDirectory(tmp_path)
    with directory.recovered(INITIAL_MEMBER) as recovered:
        keyspace = recovered.applier.keyspace
        lessor = recovered.applier.lessor
        lessor.grant(7, 60, 1)
        keyspace.set_state_row(lessor.row_name(7), lessor.row(7))
        for value in (b"old", b"longer"):
            old_row = keyspace.backend.latest.get(b"k")
            keyspace.put(b"k", value, 0)
            keyspace.end_txn()
            keyspace.write()
    with directory.recovered() as recovered:
        keyspace = recovered.applier.keyspace
        if lost == "key":
            keyspace.backend.latest.delete(b"k")
        elif lost == "lease":
            keyspace.backend.state.delete(lessor.row_name(7))
        else:
            keyspace.backend.latest.put(b"k", old_row)
    expected = "was written with 1 keys of 7 bytes and 1 leases"
    with pytest.raises(CorruptBackendError, match=expected), directory.recovered():
        pass


@pytest.mark.medium
@pytest.mark.parametrize("row", [b"lease/", b"revision", b"conf_state", b"member/"])
def test_recovery_reports_a_lost_state_row_as_corruption(tmp_path: Path, row: bytes) -> None:
    directory = MemberDirectory(tmp_path)
    with directory.recovered(MemberIdentity(1, Member(ID=1), (Member(ID=2),))) as recovered:
        keyspace = recovered.applier.keyspace
        lessor = recovered.applier.lessor
        lessor.grant(7, 60, 1)
        keyspace.set_state_row(lessor.row_name(7), lessor.row(7))
        keyspace.put(b"k", b"v", 7)
        keyspace.end_txn()
        keyspace.write()
    with directory.recovered() as recovered:
        state = recovered.applier.keyspace.backend.state
        state.delete(next(scan(state, row, None))[0])
        del state
    with pytest.raises((CorruptBackendError, CorruptDataDirError)), directory.recovered():
        pass


def test_force_new_cluster_promotes_a_read_replica(directory: MemberDirectory) -> None:
    """The log may also have configuration changes without a membership change."""
    replica = member(4, learner=True)
    replica.isReadReplica = True
    with directory.recovered(JOINING_MEMBER._replace(member=replica)):
        pass
    directory.append([Entry(2, 1, ConfChange().encode(), EntryKind.CONF_CHANGE)])
    with directory.recovered(force_new_cluster=True) as (applier, persisted):
        assert decode_epoch(2, persisted.entries[1].data).is_root
        apply(applier, persisted.entries[1:])
        assert applier.membership.members == {4: member(4)}


class OpenBackend:
    """A new member's backend, which stays open to be recovered with one WAL after another."""

    def __init__(self, engine: Engine, wal: Wal) -> None:
        self.engine = engine
        self.wal = wal
        self.flushed: list[tuple[ConsistentIndex, DurableLogPosition | None]] = []
        """What each flush of the last recovery has made durable."""

    def _load(self) -> Keyspace:
        return Keyspace(self.engine.tables, Lessor(lambda: 0.0))

    def _record_flush(self) -> None:
        keyspace = self._load()
        self.flushed.append((keyspace.consistent_index, keyspace.durable_log_position))

    def recover(
        self, identity: MemberIdentity | None = None, log: Logger = NULL_LOGGER, **options: Any
    ) -> RecoveredState:
        self.flushed.clear()
        with patch.object(self.engine, "flush", self._record_flush):
            return recover(self.engine, self.wal, Lessor(lambda: 0.0), identity, log, **options)

    def set_applied(self, applied: ConsistentIndex, logged: DurableLogPosition | None) -> None:
        keyspace = self._load()
        keyspace.set_consistent_index(applied)
        keyspace.set_durable_log_position(logged)
        keyspace.write()

    def set_wal(self, first: int, terms: list[int], hard_state: HardState) -> None:
        self.wal.reset(first - 1, 1)
        self.wal.append([put(index, term) for index, term in enumerate(terms, first)], hard_state)


def test_first_start_is_flushed_and_logged_and_never_lowers_the_term(
    directory: MemberDirectory, tmp_path: Path
) -> None:
    with directory.opened() as (engine, wal), closing(Logger(outputs=[f"{tmp_path}/log"])) as log:
        backend = OpenBackend(engine, wal)
        wal.append((), HardState(5, 3, 0))
        wal.torn_tail = TornTail(Path("1.log"), 8, 9)
        applier, state = backend.recover(INITIAL_MEMBER, log, level=2)
        assert (state.snapshot, state.hard_state) == (FIRST_SNAPSHOT, HardState(5, 3, 1))
        assert (backend.flushed, applier.feature_level.number) == ([((1, 1, 0), None)], 2)
    torn, recovered = read_log_events(tmp_path / "log")
    assert (torn["path"], recovered["msg"]) == ("1.log", "recovered the keyspace")


def test_sole_member_restarts_its_leases_and_loads_no_applied_entries(
    directory: MemberDirectory,
) -> None:
    with directory.opened() as (engine, wal):
        backend = OpenBackend(engine, wal)
        applier, _ = backend.recover(MemberIdentity(77, member(2)))
        assert wal.hard_state.term == 1
        applier.lessor.grant(7, 60, 1)
        applier.keyspace.set_state_row(applier.lessor.row_name(7), applier.lessor.row(7))
        apply(applier, (put(2),))
        wal.append([put(2), put(3)], HardState(2, 2, 3))
        slow_start = chain([0.0], repeat(50.0))
        applier, state = recover(engine, wal, Lessor(slow_start.__next__), None, NULL_LOGGER)
        assert (state.entries, state.hard_state) == ((put(3),), HardState(2, 2, 3))
        assert applier.lessor.seconds_left(applier.lessor.get(7)) == 60


def test_lagging_wal_is_reset_only_if_it_lacks_the_last_applied_entry(
    directory: MemberDirectory,
) -> None:
    """The member has applied entry 5 of term 3, and with `requests` a part of the next."""
    with directory.opened() as (engine, wal):
        backend = OpenBackend(engine, wal)
        backend.recover(INITIAL_MEMBER)
        for first, terms, requests, is_reset, commit in (
            (2, [2, 2], 0, True, 5),
            (2, [2, 2, 2, 2], 0, True, 5),
            (2, [2, 2, 2, 3], 0, False, 5),
            (2, [2, 2, 3, 3], 1, True, 5),
            (2, [2, 2, 3, 3, 3], 1, False, 6),
            (5, [2], 0, True, 5),
            (6, [3], 0, False, 5),
        ):
            applied = ConsistentIndex(3, 5, requests)
            backend.set_applied(applied, DurableLogPosition(3, 3))
            backend.set_wal(first, terms, HardState(3, 1, 1))
            _, state = backend.recover()
            assert [each.term for each in state.entries] == ([] if is_reset else terms)
            assert backend.flushed == ([(applied, None)] if is_reset else [])
            assert state.hard_state == HardState(3, 1, commit)


def test_wal_that_does_not_reach_the_backend_is_rejected_unless_forced(
    directory: MemberDirectory,
) -> None:
    with directory.opened() as (engine, wal):
        backend = OpenBackend(engine, wal)
        backend.recover(INITIAL_MEMBER)
        backend.set_applied(ConsistentIndex(3, 5, 1), None)
        for first, reason in ((7, "between them"), (4, "end of the log")):
            backend.set_wal(first, [3], HardState(9, 3, 1))
            with pytest.raises(CorruptDataDirError, match=reason):
                backend.recover()
            assert list(wal.entries(0)) == [put(first, 3)]
        _, state = backend.recover(force_new_cluster=True)
        assert (backend.flushed, state.hard_state) == ([((3, 6, 0), None)], HardState(9, 3, 10))

        with closing(Wal(directory.path / "lost", limits=SMALL_WAL)) as empty:
            with pytest.raises(CorruptDataDirError):
                OpenBackend(engine, empty).recover()
            assert not list(empty.directory.glob("*.log")), "the lost WAL can be put back"
