"""The cluster's replicated role, primary or standby, and the log requests that copy a source.

Every change is conditional on the state's version or session. So a request from a deposed leader,
or from an earlier attempt, has no effect. The standby extension proposes these requests.
"""

from collections.abc import Callable
from itertools import groupby
from operator import attrgetter
from typing import Final

from rusd.auth.store import ROOT
from rusd.mvcc.execution.prefix_quota_requests import delete_quota, set_quota
from rusd.mvcc.execution.txn import WriteOutcome, WriteResult
from rusd.mvcc.store.backend import get
from rusd.mvcc.store.encoding import u32
from rusd.mvcc.store.errors import CorruptBackendError
from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.replication import find_conflict
from rusd.pb import standby_pb2 as pb
from rusd.pb.auth_pb2 import User
from rusd.pb.kv_pb2 import Event
from rusd.pb.quota_pb2 import PrefixQuota, QuotaDeleteRequest
from rusd.pb.rpc_pb2 import CORRUPT, AlarmRequest
from rusd.runtime import replicated_rules as rules
from rusd.runtime.fences import is_fence_alarm
from rusd.runtime.replicated_rules import FENCE_GENERATION_BITS, FENCE_RANDOM_BITS
from rusd.runtime.steps import Steps
from rusd.statemachine.alarms import AlarmStore, FenceRejectedError
from rusd.statemachine.apply_auth import AuthApplier
from rusd.statemachine.lessor import Lessor
from rusd.statemachine.membership import Membership

STATE_ROW: Final = b"standby/state"
CHUNK_ROW_PREFIX: Final = b"standby/seed/"
_CHUNK_ROWS_END: Final = b"standby/seed0"


_TRANSITIONS: Final[dict[int, tuple[int, ...]]] = {
    pb.PRIMARY: (pb.PRIMARY, pb.SEEDING, pb.FOLLOWING),
    pb.SEEDING: (pb.SEEDING, pb.INSTALLING, pb.FOLLOWING, pb.STOPPED, pb.PRIMARY),
    pb.INSTALLING: (pb.FOLLOWING,),
    pb.FOLLOWING: (pb.FOLLOWING, pb.SEEDING, pb.PROMOTING, pb.STOPPED, pb.PRIMARY),
    pb.PROMOTING: (pb.FOLLOWING, pb.SEEDING, pb.STOPPED, pb.PRIMARY),
    pb.STOPPED: (pb.FOLLOWING, pb.SEEDING, pb.PRIMARY),
}
"""The phases that may follow each phase. `StandbyState._is_allowed` has the further conditions."""
_TRANSITIONS_WITHIN_SESSION: Final = (
    (pb.FOLLOWING, pb.PROMOTING),
    (pb.PROMOTING, pb.FOLLOWING),
)

_MAX_FENCE_GENERATION: Final = (1 << FENCE_GENERATION_BITS) - 1
_REVISION_OF_EVENT: Final = attrgetter("kv.mod_revision")
_STALE: Final = pb.UpdateResult(is_stale=True).SerializeToString()


def fence_generation(state: pb.State) -> int:
    """Returns the nonzero part of a fence's ID that ties it to a cluster's latest promotion."""
    return state.promotions % _MAX_FENCE_GENERATION + 1


def _with_passwords(newest: pb.Auth, known: pb.Auth, *, may_be_revoked: bool) -> list[User]:
    """Returns the `newest` users with the password hashes and options of those that are `known`.

    If the hashes `may_be_revoked`, a user who has gained a permission gets none, which also revokes
    its tokens. The source may never have given that permission to the old password.
    """
    by_name = {user.name: user for user in known.users}
    merged = []
    before = _permissions_by_user(known)
    after = _permissions_by_user(newest)
    for user in newest.users:
        old = by_name.get(user.name, User())
        merged.append(User(name=user.name))
        merged[-1].MergeFrom(old)
        merged[-1].roles[:] = user.roles
        has_gained = ROOT in user.roles or after[user.name] - before.get(user.name, set())
        # Safety: this standby's copy of the password hash is old, and the primary may have replaced
        # the password since. Clear the hash, so that a revoked password cannot unlock permissions
        # that the user has gained in the meantime.
        if may_be_revoked and has_gained and ROOT not in old.roles:
            merged[-1].password = b""
    return merged


def _permissions_by_user(auth: pb.Auth) -> dict[bytes, set[tuple[bytes, bytes, int]]]:
    roles = {
        role.name: [(each.key, each.range_end, each.permType) for each in role.keyPermission]
        for role in auth.roles
    }
    return {
        user.name: {each for role in user.roles for each in roles.get(role.encode(), ())}
        for user in auth.users
    }


def needs_extension(state: pb.State) -> bool:
    """Returns whether a cluster is a standby, or has yet to finish with its former source."""
    has_leases_there = state.unchecked_leases_index or state.inherited_leases_index
    has_work_there = state.must_reverse or state.must_fence or has_leases_there
    return state.phase != pb.PRIMARY or bool(has_work_there)


class StandbyState:
    """The replicated standby state, with the handler of STANDBY requests. The core sees it as a
    `rusd.node.role.ClusterRole`.
    """

    def __init__(
        self,
        keyspace: Keyspace,
        lessor: Lessor,
        alarms: AlarmStore,
        auth: AuthApplier,
        membership: Membership,
        compact: Callable[[int], None],
    ) -> None:
        """`compact` compacts the keyspace at a revision that is valid for it."""
        self._keyspace = keyspace
        self._lessor = lessor
        self._alarms = alarms
        self._auth = auth
        self._membership = membership
        self._compact = compact
        self.state = pb.State()
        """The replicated state. Only this class may change it."""
        self.is_standby = False
        self.is_writable = True
        """Whether the cluster is the primary, and is not fenced."""
        self.discontinuities = 0
        """How often this process has seen the revision jump, which watches cannot follow."""
        self.has_unnotified_changes = False
        self.on_change: list[Callable[[], None]] = []
        """Callbacks that run after an entry or a snapshot has changed the state's version or
        `is_writable`. They must not raise, or call `Replica.run`.
        """
        self.reload()

    @property
    def has_complete_copy(self) -> bool:
        """Whether the keyspace is a consistent state, as opposed to unseeded or partly seeded."""
        return not self.is_standby or (self.state.has_copy and self.state.phase != pb.INSTALLING)

    @property
    def needs_extension(self) -> bool:
        """Whether the cluster is a standby, or has yet to finish with its former source."""
        return needs_extension(self.state)

    @property
    def is_pristine(self) -> bool:
        """Whether nothing was ever written to the cluster, so that it may become a standby."""
        return (
            not self.state.version
            and self._keyspace.revision == 1
            and not len(self._lessor)
            and self._auth.store.revision == 1
        )

    def fences(self) -> list[int]:
        """Returns the member IDs of this cluster's fences."""
        return [
            member
            for member, kind in self._alarms.active()
            if is_fence_alarm(kind, member, self._membership.members)
        ]

    def reload(self) -> None:
        """Reads the state from the backend, as after a snapshot. Raises CorruptBackendError."""
        state = pb.State.FromString(get(self._keyspace.backend.state, STATE_ROW) or b"")
        if state.version != self.state.version:
            self.has_unnotified_changes = True
        self.state = state
        self.refresh()

    def refresh(self) -> None:
        """Derives `is_standby` and `is_writable`. Call it after the alarms have changed."""
        self.is_standby = self.state.phase != pb.PRIMARY
        is_writable = not self.is_standby and not self.fences()
        self.has_unnotified_changes |= is_writable != self.is_writable
        self.is_writable = is_writable

    def notify_listeners(self) -> None:
        """Runs the `on_change` callbacks. Call it between entries."""
        self.has_unnotified_changes = False
        for callback in self.on_change:
            callback()

    def check_alarm(self, request: AlarmRequest) -> None:
        """Raises FenceRejectedError if the request would fence a cluster that is not the primary.

        A standby's revision moves on despite a fence. The caller would take over from a copy,
        beside the real primary. A fence from before this cluster's latest promotion is rejected
        too: its standby may follow another cluster by now, and would never disarm it.
        """
        if request.action != AlarmRequest.ACTIVATE:
            return
        if not is_fence_alarm(request.alarm, request.memberID, self._membership.members):
            return
        generation = request.memberID >> FENCE_RANDOM_BITS & _MAX_FENCE_GENERATION
        is_outdated = self.state.promotions > 0 and generation not in (
            0,
            fence_generation(self.state),
        )
        # Safety: a fence is the alarm with which a standby stops the primary's writes before taking
        # over. Reject it if this cluster is itself a standby, because the sender would take over
        # from a copy instead of from the real primary. Also reject a fence from before this
        # cluster's latest promotion: its sender may follow another cluster by now, and would never
        # disarm it.
        if self.is_standby or is_outdated:
            raise FenceRejectedError

    def apply(self, update: pb.Update) -> WriteOutcome:
        """Applies a STANDBY request. The response body is an `UpdateResult`."""
        state = self.state
        operation = update.WhichOneof("operation")
        if operation in ("transition", "leases", "quota"):
            # Safety: a promotion of this standby and its abort may both be proposed, and only the
            # first may take effect. Each transition raises `version`, so the second is rejected.
            is_current = update.version == state.version
        else:
            is_current = update.session == state.session
        is_following = state.phase in (pb.FOLLOWING, pb.PROMOTING)
        body = b""
        if not is_current:
            body = _STALE
        elif operation == "transition" and self._is_allowed(update.transition):
            self._transition(update.transition)
        elif operation == "events" and is_following:
            return self._apply_events(update.events)
        elif operation == "leases" and is_following:
            self._apply_leases(update.leases)
        elif operation == "leases" and state.unchecked_leases_index:
            self._extend_unchecked_leases(update.leases)
        elif operation == "auth" and is_following:
            self._apply_auth(update.auth)
        elif operation == "quota" and (is_following or state.phase == pb.SEEDING):
            self._apply_quota(update.quota)
        elif operation == "compact" and is_following:
            if self._keyspace.compacted_revision < update.compact <= self._keyspace.revision:
                self._compact(update.compact)
        elif operation == "verification" and is_following:
            state.verification.CopyFrom(update.verification)
            self._store()
        elif operation == "stage" and state.phase == pb.SEEDING:
            self._stage_chunk(update.stage)
        elif operation == "install" and state.phase == pb.INSTALLING:
            self._install_chunk(update.install)
        elif operation == "release_inherited_leases":
            state.inherited_leases_index = 0
            self.has_unnotified_changes = True
            self._store()
        else:
            body = _STALE
        return self._keyspace.revision, body

    def _store(self) -> None:
        self._keyspace.set_state_row(STATE_ROW, self.state.SerializeToString(deterministic=True))

    # Transitions between the phases of a standby or primary.

    def _is_allowed(self, transition: pb.Transition) -> bool:
        """Returns whether a transition keeps the data and leaves a single primary."""
        old = self.state
        new = transition.state
        if new.phase not in _TRANSITIONS[old.phase]:
            return False
        # Safety: when two clusters swap the primary and standby roles, the transition names the
        # revision at which they have the same data. Reject it if this cluster is at any other.
        if transition.revision not in (0, self._keyspace.revision):
            return False
        if old.phase == pb.PRIMARY and new.phase == pb.SEEDING:
            # Safety: seeding loads another cluster's snapshot into this one, which would overwrite
            # its data. So allow that only if nothing was ever written here.
            return self.is_pristine
        if old.phase == pb.PRIMARY and new.phase == pb.FOLLOWING:
            # Safety: a primary may become a standby only while the new primary's fence, an alarm
            # that blocks writes, is active. Otherwise it may have writes that the new primary
            # lacks.
            return bool(transition.revision) and new.fence in self.fences()
        if new.phase == pb.INSTALLING:
            return new.seed.staged_chunks == old.seed.staged_chunks
        if old.phase == pb.INSTALLING:
            return old.seed.installed_chunks == old.seed.staged_chunks
        if self.is_standby and new.phase == pb.PRIMARY:
            is_planned = old.phase == pb.PROMOTING and bool(transition.revision)
            if is_planned and self._alarms.active():
                # In a planned promotion, the old primary's writes are already blocked. An alarm
                # would block writes on this cluster too, so neither cluster would accept any.
                return False
            # Safety: reject a planned promotion while the copied password hashes are outdated, or
            # passwords that were replaced on the source would work again.
            if is_planned and old.outdated_passwords_revision:
                return False
            # Safety: a standby that has not finished loading its first snapshot of the primary
            # lacks data, and must never be promoted. A forced promotion may lack the newest
            # revisions, so it must raise the revision (`bump`), or clients would see revision
            # numbers reused.
            return old.has_copy and (is_planned or transition.bump > 0)
        return new.phase != pb.FOLLOWING or old.has_copy

    def _transition(self, transition: pb.Transition) -> None:
        old = self.state
        new = pb.State()
        new.CopyFrom(transition.state)
        new.version = new.session = old.version + 1
        is_copy = new.phase != pb.PRIMARY
        if is_copy:
            new.unchecked_leases_index = 0
            new.inherited_leases_index = 0
        new.outdated_passwords_revision = old.outdated_passwords_revision if is_copy else 0
        del new.source_quotas[:]
        if is_copy and self.is_standby:
            new.source_quotas.extend(old.source_quotas)
        elif old.phase == pb.PRIMARY and new.phase == pb.FOLLOWING:
            # This former primary becomes a standby of the new primary, which has copied its prefix
            # quotas. Record them as copies of the new primary's quotas (`source_quotas`), so that
            # later changes made there replace them.
            accounts = self._keyspace.quotas.accounts
            new.source_quotas.extend([accounts[prefix].quota for prefix in sorted(accounts)])
        if (old.phase, new.phase) in _TRANSITIONS_WITHIN_SESSION:
            new.session = old.session
            # `verification` records the latest successful comparison of this standby's data with
            # the primary's. Keep the current record, because another comparison may have succeeded
            # since the transition was proposed.
            if old.HasField("verification"):
                new.verification.CopyFrom(old.verification)
        if old.phase == pb.PROMOTING and new.phase != pb.PRIMARY:
            new.aborted_fences[:] = [*old.aborted_fences, old.fence][-rules.MAX_ABORTED_FENCES :]
        if old.phase == pb.INSTALLING:
            self._jump(old.seed.revision, old.seed.compacted_revision)
            new.has_copy = True
        if old.phase in (pb.SEEDING, pb.INSTALLING) and new.phase != pb.INSTALLING:
            self._keyspace.delete_state_rows(CHUNK_ROW_PREFIX, _CHUNK_ROWS_END)
            new.ClearField("seed")
        if old.phase == pb.PRIMARY and new.phase == pb.FOLLOWING:
            self._disarm_fences()
        if transition.bump:
            bumped = self._keyspace.revision + transition.bump
            self._jump(bumped, bumped)
            if transition.bumps_auth_revision:
                self._auth.bump_revision(bumped)
        if self.is_standby and new.phase == pb.PRIMARY:
            new.promotions = old.promotions + 1
            self._restore_full_ttls()
        self.state = new
        self.has_unnotified_changes = True
        self._store()
        self.refresh()

    def _jump(self, revision: int, compacted: int) -> None:
        self.skip_revisions(revision, compacted)
        self.discontinuities += 1

    def skip_revisions(self, revision: int, compacted: int) -> None:
        """Moves the keyspace to `revision` past events that it does not have, and compacts it at
        `compacted`. The caller must end all watches.
        """
        keyspace = self._keyspace
        keyspace.advance_revision(revision)
        if compacted > keyspace.compacted_revision:
            self._compact(compacted)
        # The journal holds the changes that the continuous backup has yet to archive. It cannot
        # describe this jump, because the skipped revisions have no events. Clear it, so that the
        # archive records that revisions are missing, and takes a new full backup.
        keyspace.clear_journal()

    def _disarm_fences(self) -> None:
        # A fence is an alarm with which a standby blocks this cluster's writes to take over. Disarm
        # all fences at once: if several standbys raced, a loser must never see its own fence as the
        # only one, and conclude that it has won.
        for member in self.fences():
            request = AlarmRequest(action=AlarmRequest.DEACTIVATE, memberID=member, alarm=CORRUPT)
            self._alarms.apply(request)
        self._keyspace.set_state_row(AlarmStore.ROW, self._alarms.row())

    def _restore_full_ttls(self) -> None:
        """Discards the lease checkpoints, which miss the renewals that the other cluster serves."""
        for lease in self._lessor:
            if lease.remaining_ttl != lease.ttl:
                self._lessor.checkpoint(lease.id, 0)
                self._store_lease(lease.id)

    # Following the source: applying its events, leases, quotas and users.

    def _apply_events(self, batch: pb.Events) -> WriteOutcome:
        """Applies the revisions that the keyspace lacks, up to the first that conflicts with it."""
        keyspace = self._keyspace
        for revision, group in groupby(batch.events, _REVISION_OF_EVENT):
            if revision <= keyspace.revision:
                continue
            events = list(group)
            if len(batch.events) == len(events) > keyspace.limits.rules.max_small_request_keys:
                return self._apply_large_revision(events, batch)
            if conflict := self._apply_revision(events, batch):
                return keyspace.revision, conflict
        return keyspace.revision, b""

    def _apply_revision(self, events: list[Event], batch: pb.Events) -> bytes:
        keyspace = self._keyspace
        # Safety: events that do not continue this keyspace's history would corrupt the copy.
        if conflict := find_conflict(keyspace, events):
            return pb.UpdateResult(conflict=conflict).SerializeToString()
        for event in events:
            kv = event.kv
            if event.type == Event.DELETE:
                keyspace.delete(kv.key)
                continue
            lease = kv.lease
            if lease and lease not in self._lessor:
                self._set_lease(lease, batch.lease_ttls[lease])
            keyspace.put(kv.key, kv.value, lease)
        keyspace.end_txn()
        return b""

    def _apply_large_revision(self, events: list[Event], batch: pb.Events) -> Steps[WriteResult]:
        """Applies a revision as a bulk delete, if it only deletes live keys in order."""
        keyspace = self._keyspace
        keys: list[bytes] = []
        is_next = events[0].kv.mod_revision == keyspace.revision + 1
        for event in events:
            key = event.kv.key
            is_in_order = not keys or keys[-1] < key
            if not (
                is_next and is_in_order and event.type == Event.DELETE and keyspace.is_live(key)
            ):
                body = self._apply_revision(events, batch)
                return keyspace.revision, body
            keys.append(key)
            if len(keys) % keyspace.limits.rules.max_small_request_keys == 0:
                yield None
        deletion = yield from keyspace.stage_delete(keys)
        keyspace.bulk_delete(deletion)
        return keyspace.end_txn(), b""

    def _apply_leases(self, leases: pb.Leases) -> None:
        for lease in sorted(leases.ttls):
            self._set_lease(lease, leases.ttls[lease])
        for lease in leases.removed:
            # Safety: revoke only a lease without keys. A standby must delete keys only by copying
            # the primary's deletions, or its revisions would differ from the primary's.
            if lease in self._lessor and not self._lessor.get(lease).keys:
                self._lessor.revoke(lease)
                self._store_lease(lease)

    def _extend_unchecked_leases(self, leases: pb.Leases) -> None:
        """Corrects lease TTLs after a promotion.

        No TTL is lowered, because a renewal may have promised it to a client.
        """
        for lease, ttl in sorted(leases.ttls.items()):
            own = self._lessor.get(lease) if lease in self._lessor else None
            # Safety: these TTLs come from the old primary, so they apply only to leases that
            # existed at this cluster's promotion, at the log index `unchecked_leases_index`. A
            # lease that was granted later is a different lease with the same ID. Never shorten a
            # TTL, which a renewal may have promised to a client.
            if own and own.grant_index <= self.state.unchecked_leases_index and own.ttl < ttl:
                self._set_lease(lease, ttl)

    def _set_lease(self, lease: int, ttl: int) -> None:
        if lease in self._lessor:
            self._lessor.set_ttl(lease, ttl)
        else:
            self._lessor.grant(lease, ttl, self._keyspace.consistent_index.log_index + 1)
        self._store_lease(lease)

    def _store_lease(self, lease: int) -> None:
        self._keyspace.set_state_row(self._lessor.row_name(lease), self._lessor.row(lease))

    def _apply_quota(self, quota: PrefixQuota) -> None:
        """Copies a quota or its deletion, unless this cluster has its own for that prefix.

        Raises InvalidPrefixQuotaError if there are too many.
        """
        copied = {each.prefix: each for each in self.state.source_quotas}
        previous = copied.pop(quota.prefix, None)
        account = self._keyspace.quotas.accounts.get(quota.prefix)
        is_copy = account is not None and account.quota == previous
        if quota.HasField("max_bytes") or quota.HasField("max_keys"):
            if account is None or is_copy:
                set_quota(self._keyspace, quota)
            copied[quota.prefix] = quota
        elif is_copy:
            delete_quota(self._keyspace, QuotaDeleteRequest(prefix=quota.prefix))
        del self.state.source_quotas[:]
        self.state.source_quotas.extend(copied.values())
        self._store()

    def _apply_auth(self, auth: pb.Auth) -> None:
        """Keeps the newer permissions and the newer password hashes, which arrive separately."""
        store = self._auth.store
        state = self.state
        users_before, roles_before = store.contents()
        own = pb.Auth(
            enabled=store.enabled, revision=store.revision, users=users_before, roles=roles_before
        )
        # Enabling auth is the only change that does not raise the auth revision, so `enabled`
        # breaks a tie.
        newest = max(own, auth, key=lambda each: (each.revision, each.enabled))
        hashes = own
        hashes_revision = state.outdated_passwords_revision or own.revision
        if not auth.lacks_passwords and auth.revision > hashes_revision:
            hashes = auth
            hashes_revision = auth.revision
        if newest is own and hashes is own:
            return
        is_complete = hashes_revision == newest.revision
        # This standby's password hashes may be older than its users and roles. If the primary has
        # replaced a user's password and then granted the user a permission, the old password would
        # unlock that permission here. Those are two auth changes, so this cannot happen if the
        # hashes lag by only one auth revision.
        may_be_revoked = newest.revision > hashes_revision + 1
        users = (
            hashes.users
            if is_complete
            else _with_passwords(newest, hashes, may_be_revoked=may_be_revoked)
        )
        roles = hashes.roles if is_complete else newest.roles
        self._auth.replace(newest.revision, users, roles, enabled=newest.enabled)
        state.outdated_passwords_revision = 0 if is_complete else hashes_revision
        self._store()

    # Seeding: staging the source's snapshot in chunks, and then installing the chunks.

    def _stage_chunk(self, chunk: pb.StagedChunk) -> None:
        seed = self.state.seed
        if chunk.number == seed.staged_chunks:
            self._keyspace.set_state_row(CHUNK_ROW_PREFIX + u32(chunk.number), chunk.data)
            seed.staged_chunks += 1
            self._store()

    def _install_chunk(self, number: int) -> None:
        keyspace = self._keyspace
        seed = self.state.seed
        if not number == seed.installed_chunks < seed.staged_chunks:
            return
        row = get(keyspace.backend.state, CHUNK_ROW_PREFIX + u32(number))
        if row is None:
            raise CorruptBackendError(
                f"the state table lacks chunk {number} of the staged snapshot"
            )
        chunk = pb.Chunk.FromString(row)
        if chunk.HasField("auth"):
            self._apply_auth(chunk.auth)
        self._apply_leases(chunk.leases)
        for record in chunk.records:
            keyspace.import_record(record.revision, record.kv, is_tombstone=record.is_tombstone)
        keyspace.set_state_row(CHUNK_ROW_PREFIX + u32(number), None)
        seed.installed_chunks += 1
        self._store()
