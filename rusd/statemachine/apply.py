"""Applies log entries to the keyspace, the leases and the membership.

Deterministic: the state depends on the log alone, so every member that applies the same entries has
the same state. No clock and no randomness decides anything here.

A request that fails because of a defect in rusd must not stop the member: all members would stop,
and again at each start. Instead every member undoes the request's changes and applies the entry's
other requests as if the failed one had not been there; the caller gets an error. An error that only
this member can meet (no memory, a failing disk, damaged tables) does stop the member: it applies
the entry again after its restart.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import islice
from time import monotonic
from typing import Any, Final, TypeVar

from rusd.auth.errors import AuthError
from rusd.auth.store import AuthStore, Identity
from rusd.mvcc import incremental_txn, txn
from rusd.mvcc.backend import DamagedTableError
from rusd.mvcc.bulk_delete import LARGE, NotAtOnceError, Steps, erase_ahead, in_order, write_ahead
from rusd.mvcc.errors import (
    AnswerTooLargeError,
    CompactedError,
    FutureRevisionError,
    KeyspaceError,
)
from rusd.mvcc.fast_path import Txn, known_txn, plain_put
from rusd.mvcc.keyspace import Keyspace
from rusd.mvcc.metadata import LogExtent
from rusd.mvcc.txn import PlainPut, Plan, Result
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
from rusd.runtime.histogram import DISK_SECONDS, Histogram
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
"""Errors that a request may raise when it is applied: only that request fails."""


class DefectError(Exception):
    """A request failed because of a defect in rusd, and changed nothing."""


ErrorT = TypeVar("ErrorT", bound=Exception)


def without_frames(error: ErrorT) -> ErrorT:
    """Removes traceback and context from an error that will be kept. The traceback's frames hold
    the whole entry and the list with the error in it: only the garbage collector would free such a
    cycle.
    """
    error.__context__ = error.__cause__ = None
    return error.with_traceback(None)


class Work:
    """An entry that is being applied, and the results of its requests so far."""

    __slots__ = ("data", "done", "failures", "position", "requests", "results", "term")

    def __init__(
        self, term: int, position: int, requests: list[EntryRequest], data: bytes, done: int = 0
    ) -> None:
        """`done` requests are in the tables already: the member stopped within the entry."""
        self.term, self.position, self.requests, self.done = term, position, requests, done
        self.data = data
        """The entry's data, for the journal's checksum."""
        self.results: list[tuple[Any, int, int, bytes]] = []
        """Caller, tag, revision for the answer's header, and the answer's body."""
        self.failures: list[tuple[Any, int, Exception]] = []


def parse_put(message: bytes) -> PutRequest | PlainPut:
    """Parses a put, on all members with the same code. Raises DecodeError."""
    return plain_put(message) or PutRequest.FromString(message)


def parse_txn(message: bytes) -> Txn:
    """The same for a transaction."""
    return known_txn(message) or Plan(TxnRequest.FromString(message))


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


Handler = Callable[[Any], Result]

OnDefect = Callable[[Exception, int, bytes], None]
"""Called with an error, and the kind and message of the request that met it."""


class Applier:
    """One member's state machine: applies entries to keys, leases, members, alarms and users."""

    def __init__(
        self, keyspace: Keyspace, lessor: Lessor, membership: Membership, on_defect: OnDefect
    ) -> None:
        # Final because other components keep references: a snapshot is installed in place.
        self.keyspace: Final = keyspace
        self.lessor: Final = lessor
        self.membership: Final = membership
        self.on_defect = on_defect
        store = AuthStore.load(keyspace.tables.state)
        self.alarms: Final = Alarms(keyspace.tables.state.get(Alarms.ROW))
        self.authority: Final = Authority(store, keyspace)
        self.level: Final = Level(keyspace.tables.state.get(Level.ROW))
        self.rights: Final = Rights(store, lessor)
        self.writers = Writers(keyspace)
        self.archive: Final = ArchiveRows(keyspace)
        self.commits = Histogram(DISK_SECONDS)
        """Seconds that handing an entry's changes to the tables took."""
        self.caller: Identity | None = None
        """Identity behind the requests that follow, as the entry says; None is anonymous."""
        self.defects = 0
        """Requests that failed with a DefectError."""
        self.on_compact: list[Callable[[], None]] = []
        """Called after each compaction: the tables have something to sweep."""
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
        """Takes over the content of a snapshot, a keyspace and its leases, in place. Afterwards
        `keyspace` has the content that this member had before.
        """
        self.keyspace.exchange(keyspace)
        self.lessor.take(lessor)
        self.authority.tokens.clear()
        self.writers.reload()
        self._reload()
        self._announce()

    def _reload(self) -> None:
        """Reads everything but keys and leases from the state table again."""
        state = self.keyspace.tables.state
        self.membership.reload(state)
        self.authority.store.reload(state)
        self.rights.forget()
        self.alarms.reload(state.get(Alarms.ROW))
        self.level.reload(state.get(Level.ROW))
        self.archive.reload()
        self._guard()

    def replay(self, term: int, position: int, data: bytes) -> None:
        """Applies an entry whose callers are gone, after a restart for example."""
        work = self.work(term, position, data)
        for _ in self.apply(work):
            pass

    def work(self, term: int, position: int, data: bytes) -> Work:
        """The work of an entry that another member proposed, or this one before a restart."""
        requests = [
            EntryRequest(kind, message, PARSE[kind](message)) for kind, message in decode(data)
        ]
        return Work(term, position, requests, data, self.keyspace.log_extent.requests)

    def apply(self, work: Work) -> Steps[None]:
        """Applies an entry. Yields only during a request that takes long, which is rare."""
        requests = work.requests
        if work.done:
            self._identify(requests[: work.done])
        while (long := self._carry_out(work)) is not None:
            number = work.done
            # With the earlier requests written, the long one can read the tables, and be undone
            # alone.
            self._write(work.position, number)
            caller, tag = requests[number].caller, requests[number].tag
            try:
                revision, body = yield from long
            except REFUSALS as error:
                work.failures.append((caller, tag, without_frames(error)))
            except Exception as error:
                if _is_local(error):
                    raise
                self.keyspace.undo()
                erase_ahead(self.keyspace.content)
                work.failures.append((caller, tag, self._undo(work, number, error)))
            else:
                work.results.append((caller, tag, revision, body))
            work.done = number + 1
            self._write(work.position, number + 1)
        self.finish(work.term, work.position, work.data)

    def _carry_out(self, work: Work) -> Steps[Result] | None:
        """Returns the steps of a request that takes long, or None at the end of the entry."""
        handlers, results, failures = self.handlers, work.results, work.failures
        number = work.done - 1
        for request in islice(work.requests, work.done, None):
            number += 1
            caller, tag = request.caller, request.tag
            try:
                revision, body = handlers[request.kind](request.parsed)
            except REFUSALS as error:
                failures.append((caller, tag, without_frames(error)))
            except NotAtOnceError as long:
                work.done = number
                return long.steps
            except Exception as error:
                failures.append((caller, tag, self._undo(work, number, error)))
            else:
                results.append((caller, tag, revision, body))
        work.done = number + 1
        return None

    def _undo(self, work: Work, number: int, error: Exception) -> Exception:
        """Undoes a failed request, and returns its error; raises what only this member has met."""
        if _is_local(error):
            raise error
        requests = work.requests
        self.keyspace.undo()
        self.writers.reload()
        done = self.keyspace.log_extent.requests
        if not _KEYS_ALONE.issuperset(request.kind for request in requests[done : number + 1]):
            self._reload()
        self._identify(requests[:done])
        for request in requests[done:number]:
            with suppress(*REFUSALS):
                self.handlers[request.kind](request.parsed)
        # The requests after a failed IDENTITY are its user's, not those of the user before.
        self._identify(requests[number : number + 1])
        # Written now, so that the entry's next failure does not carry out these requests again.
        self._write(work.position, number + 1)
        if isinstance(error, AnswerTooLargeError):
            return without_frames(error)
        self._count(error, requests[number].kind, requests[number].message)
        return DefectError()

    def _count(self, error: Exception, kind: int, message: bytes) -> None:
        self.defects += 1
        self.on_defect(error, kind, message)

    def _identify(self, requests: Iterable[EntryRequest]) -> None:
        """Sets `caller` from the IDENTITY requests among those that are not carried out again."""
        for request in requests:
            if request.kind == Kind.IDENTITY:
                self.caller = request.parsed

    def _write(self, position: int, requests: int) -> None:
        self.at(position, requests)
        self.keyspace.write()

    def at(self, position: int, requests: int) -> None:
        """Notes that all before `position` is applied, and `requests` requests of that entry."""
        self.keyspace.content.log_extent = LogExtent(
            self.keyspace.log_extent.term, position - 1, requests
        )

    def finish(self, term: int, position: int, data: bytes = b"") -> None:
        """Notes that the entry is applied, and hands everything to the tables."""
        journal = self.keyspace.journal
        if journal is not None:
            batch = self.keyspace.content.unwritten.batch
            journal.mark_entry(batch, position, self.keyspace.revision, data)
        self.keyspace.content.log_extent = LogExtent(term, position)
        began = monotonic()
        self.keyspace.write()
        self.commits.observe(monotonic() - began)
        self.caller = None
        if self.rights.store.has_news:
            self._announce()

    def _announce(self) -> None:
        """Tells this member's services that users or rights have changed."""
        try:
            self.rights.store.announce()
        except Exception as error:
            self.on_defect(error, Kind.BATCH, b"")

    def _identity(self, identity: Identity | None) -> Result:
        self.caller = identity
        return self.keyspace.revision, b""

    def _noted_identity(self, identity: Identity | None) -> Result:
        self.writers.note("" if identity is None else identity.user)
        return self._identity(identity)

    def _txn(self, request: Txn) -> Result:
        if isinstance(request, Plan):
            return incremental_txn.apply(self.keyspace, request)
        return request.apply(self.keyspace)

    def _compact(self, request: CompactionRequest) -> Result:
        keyspace = self.keyspace
        if request.revision <= keyspace.compacted:
            raise CompactedError
        if request.revision > keyspace.revision:
            raise FutureRevisionError
        keyspace.compact(request.revision)
        self.writers.shorten()
        for follow_up in self.on_compact:
            follow_up()
        return keyspace.revision, b""

    def _lease_grant(self, request: LeaseGrantRequest) -> Result:
        self.lessor.grant(request.ID, request.TTL, self.keyspace.log_extent.position + 1)
        self._store_lease(request.ID)
        response = LeaseGrantResponse(ID=request.ID, TTL=request.TTL)
        return self.keyspace.revision, response.SerializeToString()

    def _lease_revoke(self, request: LeaseRevokeRequest) -> Result:
        return self._end_lease(self.lessor.get(request.ID))

    def _lease_expire(self, expiry: Expiry) -> Result:
        lease = self.lessor.due(expiry)
        self.lessor.expiries += 1
        return self._end_lease(lease)

    def _end_lease(self, lease: Lease) -> Result:
        if lease.keys and len(lease.keys) + len(self.keyspace.content.unwritten.changed) > LARGE:
            raise NotAtOnceError(self._end_large_lease(lease))
        keys = sorted(lease.keys)
        self.lessor.revoke(lease.id)
        for key in keys:
            self.keyspace.delete(key)
        self._store_lease(lease.id)
        return self.keyspace.end(), b""

    def _end_large_lease(self, lease: Lease) -> Steps[Result]:
        keys = yield from in_order(self.keyspace.content, lease.keys)
        deletion = yield from write_ahead(self.keyspace.content, keys, 0)
        self.lessor.revoke(lease.id)
        self.keyspace.delete_together(deletion)
        self._store_lease(lease.id)
        return self.keyspace.end(), b""

    def _lease_checkpoint(self, request: LeaseCheckpointRequest) -> Result:
        for checkpoint in request.checkpoints:
            self.lessor.checkpoint(checkpoint.ID, checkpoint.remaining_TTL)
            self._store_lease(checkpoint.ID)
        return self.keyspace.revision, b""

    def _store_lease(self, lease: int) -> None:
        self.keyspace.set_state(self.lessor.row_name(lease), self.lessor.row(lease))

    def _alarm(self, request: AlarmRequest) -> Result:
        raised = self.alarms.apply(request)
        self.keyspace.set_state(Alarms.ROW, self.alarms.row())
        self._guard()
        return self.keyspace.revision, raised

    def _downgrade(self, info: DowngradeInfo) -> Result:
        """Only members of 0.1.0 propose it. It has no meaning here, but all tables stay equal."""
        self.keyspace.set_state(b"downgrade", info.SerializeToString(deterministic=True))
        return self.keyspace.revision, b""

    def _raise_level(self, number: int) -> Result:
        if number > self.level.number:
            self.keyspace.set_state(*level_row(number))
            self.level.set(number)
        return self.keyspace.revision, b""

    def _update_archive(self, update: Update) -> Result:
        self.archive.apply(update)
        return self.keyspace.revision, b""

    def _switch_auth(self, kind: int, request: Any) -> Result:
        result = self.authority.handlers[kind](request)
        self._guard()
        if kind == Kind.AUTH_DISABLE:
            self.writers.note("")
        return result

    def _with_checks(self) -> dict[int, Handler]:
        """Handlers that check the caller's rights first, and one that notes who writes. A member's
        own compactions and alarms pass. The other kinds need no right: logins, and requests that
        only members propose.
        """
        rights = self.rights

        def revoke(caller: Identity | None, request: LeaseRevokeRequest) -> None:
            rights.lease(caller, request.ID)

        def user(caller: Identity | None, _: Any) -> None:
            rights.user(caller)

        def admin(caller: Identity | None, _: Any) -> None:
            if caller is not MEMBER:
                rights.admin(caller)

        checks: dict[int, Callable[[Identity | None, Any], None]] = {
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

    def _after(self, check: Callable[[Identity | None, Any], None], handle: Handler) -> Handler:
        def checked(request: Any) -> Result:
            check(self.caller, request)
            return handle(request)

        return checked

    def _guard(self) -> None:
        """Chooses the handlers: with a check of rights while auth is on, and a refusal for each
        request that an alarm forbids. Without auth and alarms, no request pays for a check. Every
        member refuses the same requests.

        As in etcd since 3.6, a forbidden request gets the alarm's error even when its caller lacks
        the right; all other requests keep their check.
        """
        self.handlers.update(self._unguarded)
        if self.rights.store.enabled:
            self.handlers.update(self._checked)
        refusal = self.alarms.refusal
        if refusal is None:
            return

        def refuse(_: Any) -> Result:
            raise refusal

        if refusal is CorruptError:
            for kind in _CHANGES:
                self.handlers[kind] = refuse
        else:
            self.handlers[Kind.PUT] = self.handlers[Kind.LEASE_GRANT] = refuse
            allowed = self.handlers[Kind.TXN]
            self.handlers[Kind.TXN] = lambda plan: refuse(plan) if plan.puts else allowed(plan)

    def change_members(self, change: MemberChange) -> MembershipError | DefectError | None:
        """Returns the error when the members do not allow the change, or for a defect."""
        try:
            self._store(self.membership.apply(change))
        except MembershipError as refusal:
            return without_frames(refusal)
        except Exception as error:
            if _is_local(error):
                raise
            self.keyspace.undo()
            self._reload()
            self._count(error, Kind.MEMBER, change.member.SerializeToString())
            return DefectError()
        return None

    def set_conf_state(self, conf_state: ConfState) -> None:
        """Notes the configuration that Raft has now."""
        self._store(self.membership.set_conf_state(conf_state))

    def _store(self, rows: Rows) -> None:
        for name, row in rows:
            self.keyspace.set_state(name, row)

    def _member(self, request: Member) -> Result:
        self._store(self.membership.publish(request))
        return self.keyspace.revision, b""


def _is_local(error: Exception) -> bool:
    """Whether an error may be this member's alone. RocksDB's are plain Exceptions."""
    return isinstance(error, (MemoryError, OSError, DamagedTableError)) or type(error) is Exception


_CHANGES: Final = (
    Kind.PUT,
    Kind.DELETE_RANGE,
    Kind.TXN,
    Kind.COMPACT,
    Kind.LEASE_GRANT,
    Kind.LEASE_REVOKE,
    Kind.LEASE_EXPIRE,
)
"""Requests that change keys or leases."""

_KEYS_ALONE: Final = frozenset((*_CHANGES, Kind.LEASE_CHECKPOINT, Kind.IDENTITY))
"""Requests that change nothing but keys and leases."""
