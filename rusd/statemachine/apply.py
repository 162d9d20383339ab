"""Applies log entries to the keyspace, the leases, the auth store and the membership.

Applying is deterministic: the state depends on the log alone, never on a clock or on randomness. So
all members that apply the same entries have the same state.

A request that hits a bug in rusd must not stop the member, because it would stop every member, and
again at each restart. Instead, every member undoes that request and applies the rest of the entry
without it, and the caller gets an error. An error that may be local to this member (out of memory,
a failing disk, a corrupt backend) does stop it. It applies the entry again after a restart.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice
from time import monotonic
from typing import Any, Final, TypeVar

from rusd.auth.errors import AuthError, PermissionDeniedError, UserEmptyError
from rusd.auth.store import AuthIdentity, AuthStore
from rusd.mvcc.execution import prefix_quota_requests, txn, txn_executor
from rusd.mvcc.execution.fast_path import ParsedTxn, parse_fast_path_txn, parse_plain_put
from rusd.mvcc.execution.prefetch import load_values
from rusd.mvcc.execution.read_set import ReadSet
from rusd.mvcc.execution.txn import PlainPut, TxnPlan, WriteOutcome, WriteResult
from rusd.mvcc.store.backend import get
from rusd.mvcc.store.errors import (
    CompactedError,
    FutureRevisionError,
    KeyspaceError,
    ResponseDroppedError,
)
from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.metadata import ConsistentIndex
from rusd.pb import quota_pb2, rpc_pb2, standby_pb2
from rusd.pb.membership_pb2 import Resolution
from rusd.pb.peer_pb2 import MemberKey
from rusd.pb.rpc_pb2 import (
    AlarmRequest,
    CompactionRequest,
    LeaseCheckpointRequest,
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseRevokeRequest,
    Member,
    PutRequest,
    TxnRequest,
)
from rusd.pb.settings_pb2 import SettingChange
from rusd.raft.history import Epoch
from rusd.raft.message import ConfState
from rusd.runtime.histogram import DISK_LATENCY_BUCKETS_S, Histogram
from rusd.runtime.replicated_rules import (
    MAX_LEASE_TTL_S,
    REQUESTS_OUTLIVE_AUTH_CHANGES_LEVEL,
    RESERVE_NEEDS_AUTOMATIC_ALARM_LEVEL,
)
from rusd.runtime.steps import Steps, batched
from rusd.statemachine import apply_auth
from rusd.statemachine.alarms import (
    AlarmError,
    AlarmStore,
    CorruptError,
    NoSpaceError,
    NotPrimaryError,
)
from rusd.statemachine.apply_auth import ADMIN_KINDS, AuthApplier
from rusd.statemachine.archive import ArchiveRows, ArchiveUpdate
from rusd.statemachine.authorizer import Authorizer
from rusd.statemachine.entry import (
    MEMBER_IDENTITY,
    EntryRequest,
    RequestKind,
    decode,
    decode_identity,
)
from rusd.statemachine.epochs import epoch_row
from rusd.statemachine.feature_level import FeatureLevel, feature_level_row
from rusd.statemachine.lessor import (
    Lease,
    LeaseError,
    LeaseExpireRequest,
    LeaseTtlTooLargeError,
    Lessor,
)
from rusd.statemachine.membership import MemberChange, Membership, MembershipError, RowChanges
from rusd.statemachine.revision_authors import RevisionAuthors
from rusd.statemachine.revision_bump import PENDING_BUMP_ROW, bumped_revision, revision_in_epoch_id
from rusd.statemachine.settings import SettingRows
from rusd.statemachine.space_reserve import SpaceReserve
from rusd.statemachine.standby import StandbyState

REQUEST_ERRORS: Final = (KeyspaceError, LeaseError, AlarmError, AuthError, ResponseDroppedError)
"""The errors that a request may normally raise when it is applied. They are returned to the client,
and the rest of the log entry is still applied.
"""

REPORTED_KINDS: Final = ADMIN_KINDS | {RequestKind.QUOTA_SET, RequestKind.QUOTA_DELETE}
"""The requests whose every success is passed to `Applier.on_administrative_change`."""

_REPORTED_KEYS_PER_STEP: Final = 200
_TXN_KIND: Final = int(RequestKind.TXN)
_MAX_PREPARSED_TXN_BYTES: Final = 256
"""A longer transaction in a decoded entry is parsed only while it is applied. Parsed, a full entry
of tiny operations would take hundreds of megabytes.
"""

SUMMARY_FIELDS: Final = ("index", "revision", "keys", "bytes", "leases", "auth revision")
StateSummary = tuple[int, ...]
"""The values of `SUMMARY_FIELDS`, on which all members agree at one applied index.

Releases compare the fields that they share, so only append to them, and never redefine one.
"""
_RETAINED_SUMMARIES: Final = 4096
"""A member is compared with a peer that is up to this many entries ahead: seconds at full load."""


class InternalError(Exception):
    """A request failed because of a bug in rusd, and changed nothing."""


ErrorT = TypeVar("ErrorT", bound=Exception)


def strip_traceback(error: ErrorT) -> ErrorT:
    """Strips the traceback and context from an error that will be stored, and returns it.

    The traceback's frames reference the whole entry and the list that holds the error. Only the
    garbage collector could free that cycle.
    """
    error.__context__ = error.__cause__ = None
    return error.with_traceback(None)


@dataclass(frozen=True, slots=True)
class LeaseDeletion:
    """Some of the keys that are deleted in `revision`, because their lease has ended."""

    lease: int
    keys: list[bytes]
    revision: int
    is_expiry: bool
    user: str
    """The user who revoked the lease, or ""."""


class ApplyContext:
    """An entry that is being applied, with the results of its requests so far."""

    __slots__ = (
        "applied_count",
        "data",
        "failures",
        "is_awaited",
        "is_timed",
        "log_index",
        "request_times",
        "requests",
        "results",
        "term",
    )

    def __init__(
        self,
        term: int,
        log_index: int,
        requests: list[EntryRequest],
        data: bytes,
        applied_count: int = 0,
        *,
        is_awaited: bool = True,
    ) -> None:
        """Prepares to apply the `requests` of the log entry at `log_index`, whose raw payload is
        `data`.

        The first `applied_count` requests are skipped: the member applied them before it stopped in
        the middle of this entry.
        """
        self.term = term
        self.log_index = log_index
        self.requests = requests
        self.applied_count = applied_count
        self.is_awaited = is_awaited
        """Whether this member's clients wait for the entry. If not, responses may be empty."""
        self.is_timed = False
        self.request_times: list[float] = []
        """If `is_timed`, the monotonic time at which each request began, and the last one ended."""
        self.data = data
        """The log entry's raw payload, which is added to the backup journal's running checksum."""
        self.results: list[tuple[Any, int, int, bytes]] = []
        """One tuple per successful request: the caller to reply to, the tag that identifies the
        request to that caller, the revision for the response header, and the response body.
        """
        self.failures: list[tuple[Any, int, Exception]] = []
        """One tuple per failed request: the caller to reply to, the tag that identifies the request
        to that caller, and the error.
        """


def parse_put(message: bytes) -> PutRequest | PlainPut:
    """Parses a serialized PutRequest. Raises DecodeError.

    The proposing member and all others must use this function, so that they apply the request
    identically.
    """
    return parse_plain_put(message) or PutRequest.FromString(message)


def parse_txn(message: bytes) -> ParsedTxn:
    """Parses a serialized TxnRequest. Raises DecodeError.

    The proposing member and all others must use this function, so that they apply the request
    identically.
    """
    return parse_fast_path_txn(message) or TxnPlan(TxnRequest.FromString(message))


REQUEST_PARSERS: Final[dict[int, Callable[[bytes], Any]]] = {
    RequestKind.PUT: parse_put,
    RequestKind.DELETE_RANGE: rpc_pb2.DeleteRangeRequest.FromString,
    RequestKind.TXN: parse_txn,
    RequestKind.COMPACT: rpc_pb2.CompactionRequest.FromString,
    RequestKind.LEASE_GRANT: rpc_pb2.LeaseGrantRequest.FromString,
    RequestKind.LEASE_REVOKE: rpc_pb2.LeaseRevokeRequest.FromString,
    RequestKind.LEASE_CHECKPOINT: rpc_pb2.LeaseCheckpointRequest.FromString,
    RequestKind.ALARM: rpc_pb2.AlarmRequest.FromString,
    RequestKind.AUTOMATIC_ALARM: rpc_pb2.AlarmRequest.FromString,
    RequestKind.MEMBER: rpc_pb2.Member.FromString,
    RequestKind.MEMBER_KEY: MemberKey.FromString,
    RequestKind.LEASE_EXPIRE: LeaseExpireRequest.decode,
    RequestKind.IDENTITY: decode_identity,
    RequestKind.LEVEL: ord,
    RequestKind.RESOLUTION: Resolution.FromString,
    RequestKind.ARCHIVE: ArchiveUpdate.decode,
    RequestKind.SETTING: SettingChange.FromString,
    RequestKind.STANDBY: standby_pb2.Update.FromString,
    RequestKind.QUOTA_SET: quota_pb2.PrefixQuota.FromString,
    RequestKind.QUOTA_DELETE: quota_pb2.QuotaDeleteRequest.FromString,
    RequestKind.QUOTA_COUNT: bytes,
    **apply_auth.AUTH_PARSERS,
}
"""The parser for the message of each request kind."""


RequestHandler = Callable[[Any], WriteOutcome]
"""Applies a parsed request, or returns the steps that will."""

InternalErrorCallback = Callable[[Exception, int, bytes], None]
"""Called with an internal error, and the kind and message of the request that caused it."""


class Applier:
    """A member's state machine: applies entries to keys, leases, membership, alarms and users."""

    def __init__(
        self,
        keyspace: Keyspace,
        lessor: Lessor,
        membership: Membership,
        on_internal_error: InternalErrorCallback,
    ) -> None:
        # These attributes are Final because other components keep references to them. Installing a
        # snapshot must therefore change the objects in place.
        self.keyspace: Final = keyspace
        self.lessor: Final = lessor
        self.membership: Final = membership
        self.on_internal_error = on_internal_error
        state = keyspace.backend.state
        store = AuthStore.load(state)
        self.alarms: Final = AlarmStore(
            get(state, AlarmStore.ROW), get(state, AlarmStore.AUTOMATIC_ROW)
        )
        self.reserve: Final = SpaceReserve(keyspace)
        self.auth_applier: Final = AuthApplier(store, keyspace)
        self.feature_level: Final = FeatureLevel(get(state, FeatureLevel.ROW))
        self.authorizer: Final = Authorizer(store, lessor)
        self.revision_authors = RevisionAuthors(keyspace)
        self.archive: Final = ArchiveRows(keyspace)
        self.settings: Final = SettingRows(keyspace)
        self.role: Final = StandbyState(
            keyspace,
            lessor,
            self.alarms,
            self.auth_applier,
            membership,
            self._compact_at,
        )
        self.commit_durations = Histogram(DISK_LATENCY_BUCKETS_S)
        """Seconds taken to write each entry's changes to the backend."""
        self.current_identity: AuthIdentity | None = None
        """The authenticated user on whose behalf requests are being applied, as recorded in the log
        entry. None for an anonymous client. `apply` derives it, and it is valid only in there.
        """
        self._summaries: list[StateSummary | None] = [None] * _RETAINED_SUMMARIES
        self.internal_error_count = 0
        """The number of requests that failed with an InternalError."""
        self.on_compact: list[Callable[[], None]] = []
        """Called after each compaction request, to start the physical compaction."""
        self.on_revision_bump: list[Callable[[int], None]] = []
        """Called with the previous revision when a recovery has bumped the revision."""
        self.on_administrative_change: list[Callable[[int, Any, AuthIdentity | None], None]] = []
        """Called with the kind, the parsed request and its user after a change to alarms or one of
        `REPORTED_KINDS`, and with MEMBER, the `MemberChange` and None after a membership change.
        """
        self.on_lease_deletion: list[Callable[[LeaseDeletion], None]] = []
        """Called with the keys that are deleted because their lease expired or was revoked.

        A callback must not raise, because only this member would then undo the request.
        """
        self.handlers: dict[int, RequestHandler] = {
            RequestKind.PUT: partial(txn.put, keyspace),
            RequestKind.DELETE_RANGE: partial(txn_executor.delete_range, keyspace),
            RequestKind.TXN: self._txn,
            RequestKind.COMPACT: self._compact,
            RequestKind.LEASE_GRANT: self._lease_grant,
            RequestKind.LEASE_REVOKE: self._lease_revoke,
            RequestKind.LEASE_CHECKPOINT: self._lease_checkpoint,
            RequestKind.ALARM: self._alarm,
            RequestKind.AUTOMATIC_ALARM: self._automatic_alarm,
            RequestKind.MEMBER: self._publish_member,
            RequestKind.MEMBER_KEY: self._record_member_key,
            RequestKind.RESOLUTION: self._record_resolution,
            RequestKind.LEASE_EXPIRE: self._lease_expire,
            RequestKind.IDENTITY: self._set_identity,
            RequestKind.LEVEL: self._raise_feature_level,
            RequestKind.ARCHIVE: self._update_archive,
            RequestKind.SETTING: self._change_setting,
            RequestKind.STANDBY: self._update_standby,
            RequestKind.QUOTA_SET: partial(prefix_quota_requests.set_quota, keyspace),
            RequestKind.QUOTA_DELETE: partial(prefix_quota_requests.delete_quota, keyspace),
            RequestKind.QUOTA_COUNT: partial(prefix_quota_requests.count_keys, keyspace),
            **self.auth_applier.handlers,
            RequestKind.AUTH_ENABLE: partial(self._enable_or_disable_auth, RequestKind.AUTH_ENABLE),
            RequestKind.AUTH_DISABLE: partial(
                self._enable_or_disable_auth, RequestKind.AUTH_DISABLE
            ),
        }
        for kind in REPORTED_KINDS:
            self.handlers[kind] = partial(self._apply_and_report, kind, self.handlers[kind])
        self._unchecked_handlers = self.handlers.copy()
        self.permission_checks: Final = self._build_permission_checks()
        """For each request kind, the function that raises AuthError unless a user may make the
        parsed request. They apply only while auth is enabled.
        """
        self._auth_handlers = self._build_auth_handlers()
        self._select_handlers()

    def restore_snapshot(self, keyspace: Keyspace, lessor: Lessor) -> None:
        """Replaces the state in place with a snapshot's keyspace and leases.

        Afterwards, `keyspace` holds this member's previous state.
        """
        self.keyspace.swap_state(keyspace)
        self.lessor.replace_with(lessor)
        self.auth_applier.tokens.clear()
        self.revision_authors.reload()
        self._reload()
        self._notify_listeners()

    def _reload(self) -> None:
        """Reloads everything except keys and leases from the state table."""
        state = self.keyspace.backend.state
        self.membership.reload(state)
        self.auth_applier.store.reload(state)
        self.alarms.reload(get(state, AlarmStore.ROW), get(state, AlarmStore.AUTOMATIC_ROW))
        self.reserve.reload()
        self.feature_level.reload(get(state, FeatureLevel.ROW))
        self.archive.reload()
        self.settings.reload()
        self.role.reload()
        self._select_handlers()

    def replay(self, term: int, log_index: int, data: bytes) -> None:
        """Applies the entry at `log_index` and discards its results, for example in
        recovery.
        """
        context = self.decode_entry(term, log_index, data)
        for _ in self.apply(context):
            pass

    def decode_entry(self, term: int, log_index: int, data: bytes) -> ApplyContext:
        """Decodes an entry that another member proposed, or that this one proposed before a
        restart.
        """
        requests = [
            EntryRequest(kind, message)
            if len(message) > _MAX_PREPARSED_TXN_BYTES and kind == _TXN_KIND
            else EntryRequest(kind, message, REQUEST_PARSERS[kind](message))
            for kind, message in decode(data)
        ]
        applied_count = self.keyspace.consistent_index.requests
        return ApplyContext(term, log_index, requests, data, applied_count, is_awaited=False)

    def apply(self, context: ApplyContext) -> Steps[None]:
        """Applies all requests of a log entry, and collects their results and errors in `context`.

        This is a generator, which yields to the event loop only during a request that covers many
        keys or reads at a given revision, and before the first request if values must be loaded.
        """
        requests = context.requests
        responses = self.keyspace.responses
        if keys := self._uncached_keys(context):
            # Prefetch values only before the entry's first request, never between requests. Before
            # each wait for the disk, unwritten changes must go to RocksDB, which ends the current
            # write batch. Whether a wait is needed depends on this member's cache, so waits between
            # requests would split the entry into unpredictable batches.
            for wait in load_values(self.keyspace, keys):
                if self.keyspace.has_unwritten_changes:
                    self._write_partial_entry(context.log_index, context.applied_count)
                yield wait
        responses.begin_entry(is_awaited=context.is_awaited)
        self.current_identity = _identity_after(requests, context.applied_count)
        while (large_request := self._apply_requests(context)) is not None:
            number = context.applied_count
            # Write the entry's earlier requests to the backend first. The large request then sees
            # their changes there, and if it fails, a rollback discards only its own changes.
            self._write_partial_entry(context.log_index, number)
            yield from self._yield_if_write_stalled()
            caller = requests[number].caller
            tag = requests[number].tag
            try:
                revision, body = yield from large_request
            except REQUEST_ERRORS as error:
                context.failures.append((caller, tag, strip_traceback(error)))
            except Exception as error:
                if _is_local_error(error):
                    raise
                self.keyspace.rollback()
                self.keyspace.discard_staged_deletes()
                context.failures.append((caller, tag, self._undo_request(context, number, error)))
            else:
                context.results.append((caller, tag, revision, body))
            context.applied_count = number + 1
            self._write_partial_entry(context.log_index, number + 1)
            yield from self._yield_if_write_stalled()
        if context.is_timed:
            context.request_times.append(self.keyspace.now())
        if (read_error := responses.read_error) is not None:
            # A read that only served to build a client's response has failed. Do not undo the
            # request: the other members build no response, so they have applied it successfully.
            if _is_local_error(read_error):
                raise read_error
            self._report_internal_error(read_error, RequestKind.BATCH, b"")
        self.finish_entry(context.term, context.log_index, context.data)

    def _yield_if_write_stalled(self) -> Steps[None]:
        """Yields if RocksDB stalls writes, so that `Replica` waits before the next one.

        There must be no unwritten changes.
        """
        if self.keyspace.backend.is_write_stalled():
            yield None

    def _uncached_keys(self, context: ApplyContext) -> list[bytes]:
        """Returns the uncached keys whose values an entry will probably read. Never raises."""
        reads = ReadSet(self.keyspace, builds_responses=context.is_awaited)
        try:
            for request in context.requests:
                if request.parsed is not None:
                    if not isinstance(request.parsed, PlainPut):
                        reads.add(request.parsed)
                elif request.kind == _TXN_KIND:
                    reads.add_serialized_txn(request.message)
        except Exception:
            # Prefetching is optional. A request that hits a bug here fails properly when it is
            # applied.
            return []
        return reads.keys

    def _apply_requests(self, context: ApplyContext) -> Steps[WriteResult] | None:
        """Applies the entry's remaining requests, stopping at the first one that must run
        incrementally.

        Returns the generator that applies that request, or None if the entry is finished.
        """
        results = context.results
        failures = context.failures
        number = context.applied_count - 1
        for request in islice(context.requests, context.applied_count, None):
            number += 1
            if context.is_timed:
                context.request_times.append(self.keyspace.now())
            caller = request.caller
            tag = request.tag
            try:
                outcome = self.handlers[request.kind](_parsed(request))
            except REQUEST_ERRORS as error:
                failures.append((caller, tag, strip_traceback(error)))
            except Exception as error:
                failures.append((caller, tag, self._undo_request(context, number, error)))
            else:
                if not isinstance(outcome, tuple):
                    context.applied_count = number
                    return outcome
                revision, body = outcome
                results.append((caller, tag, revision, body))
        context.applied_count = number + 1
        return None

    def _undo_request(
        self, context: ApplyContext, request_index: int, error: Exception
    ) -> Exception:
        """Rolls back the entry's request at `request_index`, which raised an unexpected `error`,
        and returns the error to send to the client.

        The rollback discards all unwritten changes, so the entry's earlier requests are applied
        again. An error that may be specific to this member, such as a disk failure, is raised again
        instead.
        """
        if _is_local_error(error):
            raise error
        requests = context.requests
        self.keyspace.rollback()
        self.revision_authors.reload()
        self.reserve.reload()
        done = self.keyspace.consistent_index.requests
        if not _KEYSPACE_ONLY_KINDS.issuperset(
            request.kind for request in requests[done : request_index + 1]
        ):
            self._reload()
        self.current_identity = _identity_after(requests, done)
        for request in requests[done:request_index]:
            with suppress(*REQUEST_ERRORS):
                outcome = self.handlers[request.kind](_parsed(request))
                assert isinstance(outcome, tuple), "it was applied at once to the same state"
        # An IDENTITY record names the user for the requests that follow it in the entry. If the
        # failed request was such a record, those requests must still run as that user, not as the
        # previous one, so recompute the user.
        self.current_identity = _identity_after(requests, request_index + 1)
        # Write the requests that were just applied again. Otherwise every further failure in this
        # entry would roll them back and repeat them once more.
        self._write_partial_entry(context.log_index, request_index + 1)
        self._report_internal_error(
            error, requests[request_index].kind, requests[request_index].message
        )
        return InternalError()

    def _report_internal_error(self, error: Exception, kind: int, message: bytes) -> None:
        self.internal_error_count += 1
        self.on_internal_error(error, kind, message)

    def _write_partial_entry(self, log_index: int, applied_count: int) -> None:
        self.set_partial_progress(log_index, applied_count)
        self.keyspace.write()

    def set_partial_progress(self, log_index: int, applied_count: int) -> None:
        """Sets the consistent index to the middle of a log entry: only the first `applied_count`
        requests of the entry at `log_index` are applied.
        """
        self.keyspace.set_consistent_index(
            ConsistentIndex(self.keyspace.consistent_index.term, log_index - 1, applied_count)
        )

    def finish_entry(self, term: int, log_index: int, data: bytes = b"") -> None:
        """Records the entry at `log_index` as applied, and writes its changes to the backend."""
        self.keyspace.end_entry(term, log_index, data)
        started_at = monotonic()
        self.keyspace.write()
        self.commit_durations.observe(monotonic() - started_at)
        self._summaries[log_index % _RETAINED_SUMMARIES] = self.summary()
        if (
            self.authorizer.store.has_unnotified_changes
            or self.role.has_unnotified_changes
            or self.settings.has_unnotified_changes
        ):
            self._notify_listeners()

    def summary(self) -> StateSummary:
        """Summarizes the current state in constant time. It is comparable only between entries."""
        keyspace = self.keyspace
        keys, size, leases = keyspace.totals()
        index = keyspace.consistent_index.log_index
        return index, keyspace.revision, keys, size, leases, self.authorizer.store.revision

    def summary_after(self, index: int) -> StateSummary | None:
        """Returns the summary that a recent entry has left, or None if it is not known."""
        summary = self._summaries[index % _RETAINED_SUMMARIES]
        return summary if summary is not None and summary[0] == index else None

    def _notify_listeners(self) -> None:
        """Notifies this member's services if users, permissions, the cluster's role or its
        settings have changed.
        """
        for changed in (self.authorizer.store, self.role, self.settings):
            try:
                if changed.has_unnotified_changes:
                    changed.notify_listeners()
            except Exception as error:
                self.on_internal_error(error, RequestKind.BATCH, b"")

    def _apply_and_report(self, kind: int, handle: RequestHandler, request: Any) -> WriteOutcome:
        result = handle(request)
        self._report_change(kind, request, self.current_identity)
        return result

    def _report_change(self, kind: int, request: Any, user: AuthIdentity | None) -> None:
        for callback in self.on_administrative_change:
            try:
                callback(kind, request, user)
            except Exception as error:
                # Report a callback's error without raising it. The request would otherwise be
                # rolled back on this member alone, whose state would then differ from the others'.
                self.on_internal_error(error, RequestKind.BATCH, b"")

    def _set_identity(self, identity: AuthIdentity | None) -> WriteResult:
        self.current_identity = identity
        return self.keyspace.revision, b""

    def _set_identity_and_author(self, identity: AuthIdentity | None) -> WriteResult:
        self.revision_authors.record("" if identity is None else identity.user)
        return self._set_identity(identity)

    def _txn(self, request: ParsedTxn) -> WriteOutcome:
        if isinstance(request, TxnPlan):
            return txn_executor.apply_txn(self.keyspace, request)
        return request.apply(self.keyspace)

    def _txn_from_reserve(self, request: ParsedTxn) -> WriteResult:
        if self.authorizer.store.enabled:
            try:
                # Safety: this transaction may write despite the NOSPACE alarm, using reserved
                # space. That path bypasses the handlers that normally check permissions, so check
                # here.
                self.authorizer.check_txn(self.current_identity, request)
            except (PermissionDeniedError, UserEmptyError):
                # As in etcd, a caller without permission gets the alarm's error, whether or not
                # the key exists.
                raise NoSpaceError from None
        return self.reserve.apply(request)

    def _compact(self, request: CompactionRequest) -> WriteResult:
        keyspace = self.keyspace
        if request.revision <= keyspace.compacted_revision:
            raise CompactedError
        if request.revision > keyspace.revision:
            raise FutureRevisionError
        self._compact_at(request.revision)
        return keyspace.revision, b""

    def _compact_at(self, revision: int) -> None:
        self.keyspace.compact(revision)
        self.revision_authors.prune()
        self.reserve.release_compacted()
        for callback in self.on_compact:
            callback()

    def _lease_grant(self, request: LeaseGrantRequest) -> WriteResult:
        if request.TTL > MAX_LEASE_TTL_S:
            raise LeaseTtlTooLargeError
        self.lessor.grant(request.ID, request.TTL, self.keyspace.consistent_index.log_index + 1)
        self._store_lease(request.ID)
        response = LeaseGrantResponse(ID=request.ID, TTL=request.TTL)
        return self.keyspace.revision, response.SerializeToString()

    def _lease_revoke(self, request: LeaseRevokeRequest) -> WriteOutcome:
        return self._delete_lease(self.lessor.get(request.ID), is_expiry=False)

    def _lease_expire(self, expiry: LeaseExpireRequest) -> WriteOutcome:
        lease = self.lessor.get_expired(expiry)
        self.lessor.expired_count += 1
        return self._delete_lease(lease, is_expiry=True)

    def _delete_lease(self, lease: Lease, *, is_expiry: bool) -> WriteOutcome:
        # Safety: a lease with many keys is deleted in steps, in a write batch of its own. Only the
        # key count may decide that, not timing or caches, because a replay after a crash must split
        # the log entry into the same write batches.
        if len(lease.keys) > self.keyspace.limits.rules.max_small_request_keys:
            return self._delete_large_lease(lease, is_expiry=is_expiry)
        if lease.keys and not self.keyspace.has_room_for(len(lease.keys)):
            return txn.in_next_batch(partial(self._delete_small_lease, lease, is_expiry=is_expiry))
        return self._delete_small_lease(lease, is_expiry=is_expiry)

    def _delete_small_lease(self, lease: Lease, *, is_expiry: bool) -> WriteResult:
        keys = sorted(lease.keys)
        self._report_lease_deletion(lease, keys, is_expiry=is_expiry)
        self.lessor.revoke(lease.id)
        for key in keys:
            self.keyspace.delete(key)
        self._store_lease(lease.id)
        return self.keyspace.end_txn(), b""

    def _report_lease_deletion(self, lease: Lease, keys: list[bytes], *, is_expiry: bool) -> None:
        for observe in self.on_lease_deletion:
            user = "" if self.current_identity is None else self.current_identity.user
            revision = self.keyspace.revision + 1
            observe(LeaseDeletion(lease.id, keys, revision, is_expiry, user))

    def _delete_large_lease(self, lease: Lease, *, is_expiry: bool) -> Steps[WriteResult]:
        if self.on_lease_deletion:
            for keys in batched(lease.keys, _REPORTED_KEYS_PER_STEP):
                self._report_lease_deletion(lease, keys, is_expiry=is_expiry)
                yield None
        deletion = yield from self.keyspace.stage_delete(lease.keys)
        self.lessor.revoke(lease.id)
        self.keyspace.bulk_delete(deletion)
        self._store_lease(lease.id)
        return self.keyspace.end_txn(), b""

    def _lease_checkpoint(self, request: LeaseCheckpointRequest) -> WriteResult:
        for checkpoint in request.checkpoints:
            if (
                checkpoint.remaining_TTL
                and checkpoint.ID in self.lessor
                and checkpoint.grant_index != self.lessor.get(checkpoint.ID).grant_index
            ):
                # The checkpoint was meant for a revoked lease whose ID has been granted again, so
                # it must not shorten the new lease.
                continue
            self.lessor.checkpoint(checkpoint.ID, checkpoint.remaining_TTL)
            self._store_lease(checkpoint.ID)
        return self.keyspace.revision, b""

    def _store_lease(self, lease: int) -> None:
        self.keyspace.set_state_row(self.lessor.row_name(lease), self.lessor.row(lease))

    def _automatic_alarm(self, request: AlarmRequest) -> WriteResult:
        return self._alarm(request, is_automatic=True)

    def _alarm(self, request: AlarmRequest, *, is_automatic: bool = False) -> WriteResult:
        self.role.check_alarm(request)
        before = self.alarms.active()
        response = self.alarms.apply(request, is_automatic=is_automatic)
        if self.alarms.active() != before:
            self._report_change(RequestKind.ALARM, request, self.current_identity)
        self.keyspace.set_state_row(AlarmStore.ROW, self.alarms.row())
        self.keyspace.set_state_row(AlarmStore.AUTOMATIC_ROW, self.alarms.automatic_row())
        if rpc_pb2.NOSPACE not in self.alarms:
            self.reserve.release_all()
        self._select_handlers()
        return self.keyspace.revision, response

    def _raise_feature_level(self, level: int) -> WriteResult:
        if level > self.feature_level.number:
            self.keyspace.set_state_row(*feature_level_row(level))
            self.feature_level.set(level)
            self._select_handlers()
        return self.keyspace.revision, b""

    def _update_archive(self, update: ArchiveUpdate) -> WriteResult:
        self.archive.apply(update)
        return self.keyspace.revision, b""

    def _change_setting(self, change: SettingChange) -> WriteResult:
        self.settings.apply(change)
        return self.keyspace.revision, b""

    def _update_standby(self, update: standby_pb2.Update) -> WriteOutcome:
        result = self.role.apply(update)
        self._select_handlers()
        return result

    def _enable_or_disable_auth(self, kind: int, request: Any) -> WriteResult:
        result = self.auth_applier.handlers[kind](request)
        self._select_handlers()
        if kind == RequestKind.AUTH_DISABLE:
            self.revision_authors.record("")
        return result

    def _build_auth_handlers(self) -> dict[int, RequestHandler]:
        """Returns the request handlers for use while auth is enabled. They check permissions, and
        record which user wrote each revision.
        """
        checked = {
            kind: self._with_permission_check(check, self._unchecked_handlers[kind])
            for kind, check in self.permission_checks.items()
        }
        return {RequestKind.IDENTITY: self._set_identity_and_author, **checked}

    def _build_permission_checks(self) -> dict[int, Callable[[AuthIdentity | None, Any], None]]:
        """Returns the permission check of each request kind that has one.

        Compactions and alarms that a member itself proposes are always allowed. Logins, and
        requests that only members propose, need no permission.
        """
        authorizer = self.authorizer

        def revoke(caller: AuthIdentity | None, request: LeaseRevokeRequest) -> None:
            authorizer.check_lease_write(caller, request.ID)

        def user(caller: AuthIdentity | None, _: Any) -> None:
            authorizer.check_user(caller)

        def admin(caller: AuthIdentity | None, _: Any) -> None:
            if caller is not MEMBER_IDENTITY:
                authorizer.check_admin(caller)

        return {
            RequestKind.PUT: authorizer.check_put,
            RequestKind.DELETE_RANGE: authorizer.check_delete_range,
            RequestKind.TXN: authorizer.check_txn,
            RequestKind.COMPACT: admin,
            RequestKind.LEASE_GRANT: user,
            RequestKind.LEASE_REVOKE: revoke,
            RequestKind.ALARM: admin,
            RequestKind.QUOTA_SET: admin,
            RequestKind.QUOTA_DELETE: admin,
            **dict.fromkeys(ADMIN_KINDS, admin),
        }

    def _with_permission_check(
        self, check: Callable[[AuthIdentity | None, Any], None], handle: RequestHandler
    ) -> RequestHandler:
        """Wraps `handle` so that `check` runs first, with the current identity."""

        def checked(request: Any) -> WriteOutcome:
            check(self.current_identity, request)
            return handle(request)

        return checked

    def _select_handlers(self) -> None:
        """Replaces `handlers`, after a change to auth, the role, the alarms or the level."""
        self.authorizer.store.records_valid_since = (
            self.feature_level.number >= REQUESTS_OUTLIVE_AUTH_CHANGES_LEVEL
        )
        self.role.refresh()
        self.handlers = self._build_handlers()

    def _build_handlers(self) -> dict[int, RequestHandler]:
        """Returns the request handlers for the current auth state, role and alarms.

        While auth is enabled they check permissions, and while an alarm is active they reject the
        requests that it forbids. Otherwise no request pays for a check. All members reject the same
        requests.

        As in etcd since 3.6, a forbidden request gets the alarm's error even if its caller lacks
        permission. All other requests keep their permission check.
        """
        handlers = self._unchecked_handlers.copy()
        if self.authorizer.store.enabled:
            handlers.update(self._auth_handlers)
        if not self.role.is_writable:
            handlers.update(dict.fromkeys(PRIMARY_ONLY_KINDS, _refuse_as_not_primary))
            return handlers
        rejection = self.alarms.rejection_error
        if rejection is None:
            return handlers

        def refuse(_: Any) -> WriteResult:
            raise rejection

        if rejection is CorruptError:
            for kind in _MUTATING_KINDS:
                handlers[kind] = refuse
        else:
            handlers[RequestKind.PUT] = handlers[RequestKind.LEASE_GRANT] = refuse
            allowed = handlers[RequestKind.TXN]
            # An operator raises the alarm to stop updates, as before a migration.
            is_frozen = (
                self.feature_level.number >= RESERVE_NEEDS_AUTOMATIC_ALARM_LEVEL
                and not self.alarms.is_automatic(rpc_pb2.NOSPACE)
            )
            put = refuse if is_frozen else self._txn_from_reserve
            handlers[RequestKind.TXN] = lambda plan: put(plan) if plan.has_puts else allowed(plan)
        return handlers

    def stored_memory_bytes(self) -> int:
        """Returns the approximate memory of the key index and the leases."""
        return self.keyspace.index_bytes + self.lessor.memory_bytes

    def change_members(self, change: MemberChange) -> MembershipError | InternalError | None:
        """Applies a membership change. Returns the error if it is invalid or hits a bug; otherwise
        None.
        """
        try:
            self._store_rows(self.membership.apply(change))
        except MembershipError as rejection:
            return strip_traceback(rejection)
        except Exception as error:
            if _is_local_error(error):
                raise
            self.keyspace.rollback()
            self._reload()
            self._report_internal_error(
                error, RequestKind.MEMBER, change.member.SerializeToString()
            )
            return InternalError()
        self._report_change(RequestKind.MEMBER, change, None)
        return None

    def set_conf_state(self, conf_state: ConfState) -> None:
        """Stores the current Raft configuration."""
        self._store_rows(self.membership.set_conf_state(conf_state))

    def _store_rows(self, rows: RowChanges) -> None:
        for name, row in rows:
            self.keyspace.set_state_row(name, row)

    def begin_epoch(self, epoch: Epoch) -> None:
        """Applies the contents of an EPOCH entry, a leader's first. The caller finishes the entry.

        The first one after a restore bumps the revision.
        """
        keyspace = self.keyspace
        keyspace.set_state_row(*epoch_row(epoch))
        if epoch.is_root and get(keyspace.backend.state, PENDING_BUMP_ROW) is not None:
            keyspace.set_state_row(PENDING_BUMP_ROW, None)
            self._bump_revision(revision_in_epoch_id(epoch.id))

    def _record_resolution(self, resolution: Resolution) -> WriteOutcome:
        if resolution.min_revision and resolution.id != self.membership.resolution.id:
            return self._record_resolution_and_bump(resolution)
        self._store_rows(self.membership.record_resolution(resolution))
        return self.keyspace.revision, b""

    def _record_resolution_and_bump(self, resolution: Resolution) -> Steps[WriteResult]:
        # This is a generator so that the entry's earlier requests are written to the backend first.
        # The bump makes the watchers read their remaining events.
        yield None
        self._store_rows(self.membership.record_resolution(resolution))
        fixed = self.keyspace.revision + resolution.fixed_bump if resolution.fixed_bump else 0
        self._bump_revision(max(resolution.min_revision, fixed))
        return self.keyspace.revision, b""

    def _bump_revision(self, min_revision: int) -> None:
        # A standby's revisions are its source's, from which it copies any lost writes again.
        if self.role.is_standby:
            return
        previous = self.keyspace.revision
        # A restored member that forces a new cluster asks for the same revision twice. The second
        # request must not count as a wrong clock, or the revision would get ahead of the clock.
        if min_revision == previous == self.keyspace.compacted_revision:
            return
        revision = bumped_revision(previous, min_revision)
        self.role.skip_revisions(revision, revision)
        self.auth_applier.bump_revision(min_revision)
        for callback in self.on_revision_bump:
            try:
                callback(previous)
            except Exception as error:
                # Raising the error would undo the bump on this member alone.
                self.on_internal_error(error, RequestKind.BATCH, b"")

    def _record_member_key(self, key: MemberKey) -> WriteResult:
        self._store_rows(self.membership.record_key(key))
        return self.keyspace.revision, b""

    def _publish_member(self, request: Member) -> WriteResult:
        self._store_rows(self.membership.publish(request))
        return self.keyspace.revision, b""


def _identity_after(requests: list[EntryRequest], count: int) -> AuthIdentity | None:
    """Returns the user of the request that follows the first `count` of an entry."""
    for number in range(count - 1, -1, -1):
        if requests[number].kind == RequestKind.IDENTITY:
            identity: AuthIdentity | None = requests[number].parsed
            return identity
    return None


def _parsed(request: EntryRequest) -> Any:
    parsed = request.parsed
    return parse_txn(request.message) if parsed is None and request.kind == _TXN_KIND else parsed


def _refuse_as_not_primary(_: Any) -> WriteResult:
    raise NotPrimaryError


def _is_local_error(error: Exception) -> bool:
    """Returns whether an error may be specific to this member, such as a disk failure or lack of
    memory, rather than a bug that every member hits.
    """
    return isinstance(error, (MemoryError, OSError))


_MUTATING_KINDS: Final = (
    RequestKind.PUT,
    RequestKind.DELETE_RANGE,
    RequestKind.TXN,
    RequestKind.COMPACT,
    RequestKind.LEASE_GRANT,
    RequestKind.LEASE_REVOKE,
    RequestKind.LEASE_EXPIRE,
)
"""The requests that change keys or leases, which the CORRUPT alarm forbids."""

PRIMARY_ONLY_KINDS: Final = frozenset((*_MUTATING_KINDS, *ADMIN_KINDS))
"""The requests that a cluster rejects with NotPrimaryError unless `StandbyState.is_writable`."""

_KEYSPACE_ONLY_KINDS: Final = frozenset(
    (*_MUTATING_KINDS, RequestKind.LEASE_CHECKPOINT, RequestKind.IDENTITY)
)
"""The requests that change nothing other than keys and leases."""
