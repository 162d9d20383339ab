"""Applies log entries to the keyspace, the leases, the auth store and the membership.

Applying is deterministic: the state depends on the log alone, never on a clock or on randomness. So
all members that apply the same entries have the same state.

A request that hits a bug in rusd must not stop the member, because it would stop every member, and
again at each restart. Instead, every member undoes that request and applies the rest of the entry
without it, and the caller gets an error. An error that may be local to this member (out of memory,
a failing disk, a corrupt backend) does stop it. It applies the entry again after a restart.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import islice
from time import monotonic
from typing import Any, Final, TypeVar

from rusd.auth.errors import AuthError
from rusd.auth.store import AuthIdentity, AuthStore
from rusd.mvcc import incremental_txn, txn
from rusd.mvcc.backend import CorruptBackendError
from rusd.mvcc.bulk_delete import (
    INCREMENTAL_THRESHOLD_KEYS,
    IncrementalApplyRequiredError,
    Steps,
    discard_staged_tombstones,
    sort_live_keys,
    stage_tombstones,
)
from rusd.mvcc.errors import (
    CompactedError,
    FutureRevisionError,
    KeyspaceError,
    ResponseTooLargeError,
)
from rusd.mvcc.fast_path import ParsedTxn, parse_fast_path_txn, parse_plain_put
from rusd.mvcc.keyspace import Keyspace
from rusd.mvcc.metadata import ConsistentIndex
from rusd.mvcc.txn import PlainPut, TxnPlan, WriteResult
from rusd.pb import rpc_pb2
from rusd.pb.rpc_pb2 import (
    AlarmRequest,
    CompactionRequest,
    DowngradeInfo,
    LeaseCheckpointRequest,
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseRevokeRequest,
    Member,
    PutRequest,
    TxnRequest,
)
from rusd.raft.message import ConfState
from rusd.runtime.histogram import DISK_LATENCY_BUCKETS_S, Histogram
from rusd.statemachine import apply_auth
from rusd.statemachine.alarms import AlarmError, Alarms, CorruptError
from rusd.statemachine.apply_auth import ADMIN_KINDS, Authority
from rusd.statemachine.archive import ArchiveRows, Update
from rusd.statemachine.authorizer import Rights
from rusd.statemachine.entry import MEMBER, EntryRequest, Kind, decode, decode_identity
from rusd.statemachine.feature_level import Level, level_row
from rusd.statemachine.lessor import Expiry, Lease, LeaseError, Lessor
from rusd.statemachine.membership import MemberChange, Membership, MembershipError, Rows
from rusd.statemachine.revision_authors import Writers

REFUSALS: Final = (KeyspaceError, LeaseError, AlarmError, AuthError)
"""The expected errors of applying a request. Only that request fails."""


class DefectError(Exception):
    """A request failed because of a bug in rusd, and changed nothing."""


ErrorT = TypeVar("ErrorT", bound=Exception)


def without_frames(error: ErrorT) -> ErrorT:
    """Strips the traceback and context from an error that will be stored, and returns it.

    The traceback's frames reference the whole entry and the list that holds the error. Only the
    garbage collector could free that cycle.
    """
    error.__context__ = error.__cause__ = None
    return error.with_traceback(None)


class Work:
    """An entry that is being applied, with the results of its requests so far."""

    __slots__ = ("data", "done", "failures", "position", "requests", "results", "term")

    def __init__(
        self, term: int, position: int, requests: list[EntryRequest], data: bytes, done: int = 0
    ) -> None:
        """`position` is the entry's log index. The first `done` requests are already in the
        backend, because the member stopped in the middle of the entry.
        """
        self.term, self.position, self.requests, self.done = term, position, requests, done
        self.data = data
        """The entry's data, for the journal's checksum."""
        self.results: list[tuple[Any, int, int, bytes]] = []
        """For each successful request: the caller, the tag, the header's revision and the response
        body.
        """
        self.failures: list[tuple[Any, int, Exception]] = []
        """For each failed request: the caller, the tag and the error."""


def parse_put(message: bytes) -> PutRequest | PlainPut:
    """Parses a PutRequest, by the same code on every member. Raises DecodeError."""
    return parse_plain_put(message) or PutRequest.FromString(message)


def parse_txn(message: bytes) -> ParsedTxn:
    """Parses a TxnRequest, by the same code on every member. Raises DecodeError."""
    return parse_fast_path_txn(message) or TxnPlan(TxnRequest.FromString(message))


PARSE: Final[dict[int, Callable[[bytes], Any]]] = {
    Kind.PUT: parse_put,
    Kind.DELETE_RANGE: rpc_pb2.DeleteRangeRequest.FromString,
    Kind.TXN: parse_txn,
    Kind.COMPACT: rpc_pb2.CompactionRequest.FromString,
    Kind.LEASE_GRANT: rpc_pb2.LeaseGrantRequest.FromString,
    Kind.LEASE_REVOKE: rpc_pb2.LeaseRevokeRequest.FromString,
    Kind.LEASE_CHECKPOINT: rpc_pb2.LeaseCheckpointRequest.FromString,
    Kind.ALARM: rpc_pb2.AlarmRequest.FromString,
    Kind.MEMBER: rpc_pb2.Member.FromString,
    Kind.LEASE_EXPIRE: Expiry.decode,
    Kind.DOWNGRADE: rpc_pb2.DowngradeInfo.FromString,
    Kind.IDENTITY: decode_identity,
    Kind.LEVEL: ord,
    Kind.ARCHIVE: Update.decode,
    **apply_auth.PARSE,
}
"""The parser for the message of each request kind."""


Handler = Callable[[Any], WriteResult]
"""Applies a parsed request. Returns the revision for the response header, and the response body."""

OnDefect = Callable[[Exception, int, bytes], None]
"""Called with an internal error, and the kind and message of the request that caused it."""


class Applier:
    """A member's state machine: applies entries to keys, leases, membership, alarms and users."""

    def __init__(
        self, keyspace: Keyspace, lessor: Lessor, membership: Membership, on_defect: OnDefect
    ) -> None:
        # Final because other components keep references: a snapshot is installed in place.
        self.keyspace: Final = keyspace
        self.lessor: Final = lessor
        self.membership: Final = membership
        self.on_defect = on_defect
        store = AuthStore.load(keyspace.backend.state)
        self.alarms: Final = Alarms(keyspace.backend.state.get(Alarms.ROW))
        self.authority: Final = Authority(store, keyspace)
        self.level: Final = Level(keyspace.backend.state.get(Level.ROW))
        self.rights: Final = Rights(store, lessor)
        self.writers = Writers(keyspace)
        self.archive: Final = ArchiveRows(keyspace)
        self.commits = Histogram(DISK_LATENCY_BUCKETS_S)
        """Seconds taken to write each entry's changes to the backend."""
        self.caller: AuthIdentity | None = None
        """The identity of the requests being applied, as recorded in the entry. None is
        anonymous.
        """
        self.defects = 0
        """The number of requests that failed with an InternalError."""
        self.on_compact: list[Callable[[], None]] = []
        """Called after each compaction request, to start the physical compaction."""
        self.handlers: dict[int, Handler] = {
            Kind.PUT: partial(txn.put, keyspace),
            Kind.DELETE_RANGE: partial(incremental_txn.delete_range, keyspace),
            Kind.TXN: self._txn,
            Kind.COMPACT: self._compact,
            Kind.LEASE_GRANT: self._lease_grant,
            Kind.LEASE_REVOKE: self._lease_revoke,
            Kind.LEASE_CHECKPOINT: self._lease_checkpoint,
            Kind.ALARM: self._alarm,
            Kind.MEMBER: self._member,
            Kind.LEASE_EXPIRE: self._lease_expire,
            Kind.IDENTITY: self._identity,
            Kind.DOWNGRADE: self._downgrade,
            Kind.LEVEL: self._raise_level,
            Kind.ARCHIVE: self._update_archive,
            **self.authority.handlers,
            Kind.AUTH_ENABLE: partial(self._switch_auth, Kind.AUTH_ENABLE),
            Kind.AUTH_DISABLE: partial(self._switch_auth, Kind.AUTH_DISABLE),
        }
        self._unguarded = self.handlers.copy()
        self._checked = self._with_checks()
        self._guard()

    def take(self, keyspace: Keyspace, lessor: Lessor) -> None:
        """Replaces the state in place with a snapshot's keyspace and leases.

        Afterwards, `keyspace` holds this member's previous state.
        """
        self.keyspace.swap_state(keyspace)
        self.lessor.take(lessor)
        self.authority.tokens.clear()
        self.writers.reload()
        self._reload()
        self._announce()

    def _reload(self) -> None:
        """Reloads everything except keys and leases from the state table."""
        state = self.keyspace.backend.state
        self.membership.reload(state)
        self.authority.store.reload(state)
        self.rights.forget()
        self.alarms.reload(state.get(Alarms.ROW))
        self.level.reload(state.get(Level.ROW))
        self.archive.reload()
        self._guard()

    def replay(self, term: int, position: int, data: bytes) -> None:
        """Applies the entry at log index `position` and discards its results, for example in
        recovery.
        """
        work = self.work(term, position, data)
        for _ in self.apply(work):
            pass

    def work(self, term: int, position: int, data: bytes) -> Work:
        """Decodes an entry that another member proposed, or that this one proposed before a
        restart.
        """
        requests = [
            EntryRequest(kind, message, PARSE[kind](message)) for kind, message in decode(data)
        ]
        return Work(term, position, requests, data, self.keyspace.consistent_index.requests)

    def apply(self, work: Work) -> Steps[None]:
        """Applies an entry. This generator yields only during a large request, which is rare."""
        requests = work.requests
        if work.done:
            self._identify(requests[: work.done])
        while (long := self._carry_out(work)) is not None:
            number = work.done
            # Write the earlier requests first, so that the large one can read the backend and can
            # be undone on its own.
            self._write(work.position, number)
            caller, tag = requests[number].caller, requests[number].tag
            try:
                revision, body = yield from long
            except REFUSALS as error:
                work.failures.append((caller, tag, without_frames(error)))
            except Exception as error:
                if _is_local(error):
                    raise
                self.keyspace.rollback()
                discard_staged_tombstones(self.keyspace.content)
                work.failures.append((caller, tag, self._undo(work, number, error)))
            else:
                work.results.append((caller, tag, revision, body))
            work.done = number + 1
            self._write(work.position, number + 1)
        self.finish(work.term, work.position, work.data)

    def _carry_out(self, work: Work) -> Steps[WriteResult] | None:
        """Applies requests until the entry ends or one is large. Returns that one's steps,
        or None.
        """
        handlers, results, failures = self.handlers, work.results, work.failures
        number = work.done - 1
        for request in islice(work.requests, work.done, None):
            number += 1
            caller, tag = request.caller, request.tag
            try:
                revision, body = handlers[request.kind](request.parsed)
            except REFUSALS as error:
                failures.append((caller, tag, without_frames(error)))
            except IncrementalApplyRequiredError as long:
                work.done = number
                return long.steps
            except Exception as error:
                failures.append((caller, tag, self._undo(work, number, error)))
            else:
                results.append((caller, tag, revision, body))
        work.done = number + 1
        return None

    def _undo(self, work: Work, number: int, error: Exception) -> Exception:
        """Undoes a failed request and returns the error for its caller. Re-raises a local error.

        Undoing discards all unwritten changes, so the earlier requests of the entry are applied
        again.
        """
        if _is_local(error):
            raise error
        requests = work.requests
        self.keyspace.rollback()
        self.writers.reload()
        done = self.keyspace.consistent_index.requests
        if not _KEYS_ALONE.issuperset(request.kind for request in requests[done : number + 1]):
            self._reload()
        self._identify(requests[:done])
        for request in requests[done:number]:
            with suppress(*REFUSALS):
                self.handlers[request.kind](request.parsed)
        # The requests after a failed IDENTITY still belong to its user, not to the previous one.
        self._identify(requests[number : number + 1])
        # Write now, so that another failure in this entry does not apply these requests again.
        self._write(work.position, number + 1)
        if isinstance(error, ResponseTooLargeError):
            return without_frames(error)
        self._count(error, requests[number].kind, requests[number].message)
        return DefectError()

    def _count(self, error: Exception, kind: int, message: bytes) -> None:
        self.defects += 1
        self.on_defect(error, kind, message)

    def _identify(self, requests: Iterable[EntryRequest]) -> None:
        """Sets `current_identity` from the IDENTITY records among requests that are being
        skipped.
        """
        for request in requests:
            if request.kind == Kind.IDENTITY:
                self.caller = request.parsed

    def _write(self, position: int, requests: int) -> None:
        self.at(position, requests)
        self.keyspace.write()

    def at(self, position: int, requests: int) -> None:
        """Records that all entries before `position` are applied, and `requests` requests of that
        entry.
        """
        self.keyspace.content.consistent_index = ConsistentIndex(
            self.keyspace.consistent_index.term, position - 1, requests
        )

    def finish(self, term: int, position: int, data: bytes = b"") -> None:
        """Records the entry at `position` as applied, and writes all its changes to the backend."""
        journal = self.keyspace.journal
        if journal is not None:
            batch = self.keyspace.content.pending.batch
            journal.mark_entry(batch, position, self.keyspace.revision, data)
        self.keyspace.content.consistent_index = ConsistentIndex(term, position)
        began = monotonic()
        self.keyspace.write()
        self.commits.observe(monotonic() - began)
        self.caller = None
        if self.rights.store.has_unnotified_changes:
            self._announce()

    def _announce(self) -> None:
        """Notifies this member's services that users or permissions have changed."""
        try:
            self.rights.store.notify_listeners()
        except Exception as error:
            self.on_defect(error, Kind.BATCH, b"")

    def _identity(self, identity: AuthIdentity | None) -> WriteResult:
        self.caller = identity
        return self.keyspace.revision, b""

    def _noted_identity(self, identity: AuthIdentity | None) -> WriteResult:
        self.writers.note("" if identity is None else identity.user)
        return self._identity(identity)

    def _txn(self, request: ParsedTxn) -> WriteResult:
        if isinstance(request, TxnPlan):
            return incremental_txn.apply(self.keyspace, request)
        return request.apply(self.keyspace)

    def _compact(self, request: CompactionRequest) -> WriteResult:
        keyspace = self.keyspace
        if request.revision <= keyspace.compacted_revision:
            raise CompactedError
        if request.revision > keyspace.revision:
            raise FutureRevisionError
        keyspace.compact(request.revision)
        self.writers.shorten()
        for follow_up in self.on_compact:
            follow_up()
        return keyspace.revision, b""

    def _lease_grant(self, request: LeaseGrantRequest) -> WriteResult:
        self.lessor.grant(request.ID, request.TTL, self.keyspace.consistent_index.position + 1)
        self._store_lease(request.ID)
        response = LeaseGrantResponse(ID=request.ID, TTL=request.TTL)
        return self.keyspace.revision, response.SerializeToString()

    def _lease_revoke(self, request: LeaseRevokeRequest) -> WriteResult:
        return self._end_lease(self.lessor.get(request.ID))

    def _lease_expire(self, expiry: Expiry) -> WriteResult:
        lease = self.lessor.due(expiry)
        self.lessor.expiries += 1
        return self._end_lease(lease)

    def _end_lease(self, lease: Lease) -> WriteResult:
        if (
            lease.keys
            and len(lease.keys) + len(self.keyspace.content.pending.changed_keys)
            > INCREMENTAL_THRESHOLD_KEYS
        ):
            raise IncrementalApplyRequiredError(self._end_large_lease(lease))
        keys = sorted(lease.keys)
        self.lessor.revoke(lease.id)
        for key in keys:
            self.keyspace.delete(key)
        self._store_lease(lease.id)
        return self.keyspace.end_txn(), b""

    def _end_large_lease(self, lease: Lease) -> Steps[WriteResult]:
        keys = yield from sort_live_keys(self.keyspace.content, lease.keys)
        deletion = yield from stage_tombstones(self.keyspace.content, keys, 0)
        self.lessor.revoke(lease.id)
        self.keyspace.bulk_delete(deletion)
        self._store_lease(lease.id)
        return self.keyspace.end_txn(), b""

    def _lease_checkpoint(self, request: LeaseCheckpointRequest) -> WriteResult:
        for checkpoint in request.checkpoints:
            self.lessor.checkpoint(checkpoint.ID, checkpoint.remaining_TTL)
            self._store_lease(checkpoint.ID)
        return self.keyspace.revision, b""

    def _store_lease(self, lease: int) -> None:
        self.keyspace.set_state(self.lessor.row_name(lease), self.lessor.row(lease))

    def _alarm(self, request: AlarmRequest) -> WriteResult:
        raised = self.alarms.apply(request)
        self.keyspace.set_state(Alarms.ROW, self.alarms.row())
        self._guard()
        return self.keyspace.revision, raised

    def _downgrade(self, info: DowngradeInfo) -> WriteResult:
        """Stores a downgrade request from rusd 0.1.0. It has no effect, but keeps all backends
        identical.
        """
        self.keyspace.set_state(b"downgrade", info.SerializeToString(deterministic=True))
        return self.keyspace.revision, b""

    def _raise_level(self, number: int) -> WriteResult:
        if number > self.level.number:
            self.keyspace.set_state(*level_row(number))
            self.level.set(number)
        return self.keyspace.revision, b""

    def _update_archive(self, update: Update) -> WriteResult:
        self.archive.apply(update)
        return self.keyspace.revision, b""

    def _switch_auth(self, kind: int, request: Any) -> WriteResult:
        result = self.authority.handlers[kind](request)
        self._guard()
        if kind == Kind.AUTH_DISABLE:
            self.writers.note("")
        return result

    def _with_checks(self) -> dict[int, Handler]:
        """Returns the handlers used while auth is enabled, which check permissions and record
        authors.

        A member's own compactions and alarms are allowed. Logins, and requests that only members
        propose, need no permission.
        """
        rights = self.rights

        def revoke(caller: AuthIdentity | None, request: LeaseRevokeRequest) -> None:
            rights.lease(caller, request.ID)

        def user(caller: AuthIdentity | None, _: Any) -> None:
            rights.user(caller)

        def admin(caller: AuthIdentity | None, _: Any) -> None:
            if caller is not MEMBER:
                rights.admin(caller)

        checks: dict[int, Callable[[AuthIdentity | None, Any], None]] = {
            Kind.PUT: rights.put,
            Kind.DELETE_RANGE: rights.delete_range,
            Kind.TXN: rights.txn,
            Kind.COMPACT: admin,
            Kind.LEASE_GRANT: user,
            Kind.LEASE_REVOKE: revoke,
            Kind.ALARM: admin,
            Kind.DOWNGRADE: admin,
            **dict.fromkeys(ADMIN_KINDS, admin),
        }
        checked = {
            kind: self._after(check, self._unguarded[kind]) for kind, check in checks.items()
        }
        return {Kind.IDENTITY: self._noted_identity, **checked}

    def _after(self, check: Callable[[AuthIdentity | None, Any], None], handle: Handler) -> Handler:
        """Wraps `handle` so that `check` runs first, with the current identity."""

        def checked(request: Any) -> WriteResult:
            check(self.caller, request)
            return handle(request)

        return checked

    def _guard(self) -> None:
        """Selects the request handlers for the current auth and alarm state.

        While auth is enabled they check permissions, and while an alarm is active they reject the
        requests that it forbids. Otherwise no request pays for a check. All members reject the same
        requests.

        As in etcd since 3.6, a forbidden request gets the alarm's error even if its caller lacks
        permission. All other requests keep their permission check.
        """
        self.handlers.update(self._unguarded)
        if self.rights.store.enabled:
            self.handlers.update(self._checked)
        refusal = self.alarms.refusal
        if refusal is None:
            return

        def refuse(_: Any) -> WriteResult:
            raise refusal

        if refusal is CorruptError:
            for kind in _CHANGES:
                self.handlers[kind] = refuse
        else:
            self.handlers[Kind.PUT] = self.handlers[Kind.LEASE_GRANT] = refuse
            allowed = self.handlers[Kind.TXN]
            self.handlers[Kind.TXN] = lambda plan: refuse(plan) if plan.puts else allowed(plan)

    def change_members(self, change: MemberChange) -> MembershipError | DefectError | None:
        """Applies a membership change. Returns the error if it is invalid or hits a bug; otherwise
        None.
        """
        try:
            self._store(self.membership.apply(change))
        except MembershipError as refusal:
            return without_frames(refusal)
        except Exception as error:
            if _is_local(error):
                raise
            self.keyspace.rollback()
            self._reload()
            self._count(error, Kind.MEMBER, change.member.SerializeToString())
            return DefectError()
        return None

    def set_conf_state(self, conf_state: ConfState) -> None:
        """Stores the current Raft configuration."""
        self._store(self.membership.set_conf_state(conf_state))

    def _store(self, rows: Rows) -> None:
        for name, row in rows:
            self.keyspace.set_state(name, row)

    def _member(self, request: Member) -> WriteResult:
        self._store(self.membership.publish(request))
        return self.keyspace.revision, b""


def _is_local(error: Exception) -> bool:
    """Returns whether an error may be specific to this member. RocksDB raises plain Exceptions."""
    return (
        isinstance(error, (MemoryError, OSError, CorruptBackendError)) or type(error) is Exception
    )


_CHANGES: Final = (
    Kind.PUT,
    Kind.DELETE_RANGE,
    Kind.TXN,
    Kind.COMPACT,
    Kind.LEASE_GRANT,
    Kind.LEASE_REVOKE,
    Kind.LEASE_EXPIRE,
)
"""The requests that change keys or leases, which the CORRUPT alarm forbids."""

_KEYS_ALONE: Final = frozenset((*_CHANGES, Kind.LEASE_CHECKPOINT, Kind.IDENTITY))
"""The requests that change nothing other than keys and leases."""
