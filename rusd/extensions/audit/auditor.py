"""Records the calls that this member serves, with their outcomes, in the audit log.

Unary calls of every origin (gRPC, the JSON gateway, the Lock and Election services) pass the
dispatcher, and are wrapped there. A service responds to the wrapper even if the client has gone.
"""

from collections.abc import Callable, Mapping
from itertools import accumulate
from typing import Final
from weakref import WeakSet

from rusd.api import errors
from rusd.api.authenticator import Authenticator
from rusd.api.rpc import Audit, Rpc
from rusd.auth.errors import AuthError
from rusd.extensions.audit.fields import (
    MAX_FIELD_BYTES,
    id_field,
    redacted_field,
    request_fields,
    text_field,
)
from rusd.extensions.audit.targets import TargetFinder, Targets, revision_of, second_field_of
from rusd.extensions.audit.writer import AuditWriter
from rusd.runtime.log import Logger
from rusd.statemachine.apply import LeaseDeletion
from rusd.wire.grpc import Code, Status
from rusd.wire.service import (
    ClientIdentity,
    RequestHeaders,
    ServerStream,
    UnaryCall,
    UnaryClient,
)

MAX_REJECTED_TARGETS: Final = 16
"""The most lines for a call that changed nothing."""
_NO_TARGETS: Final = Targets([b""], [])
_NO_HEADERS: Final = RequestHeaders(b"", {})
_LOGIN_PATH: Final = "/etcdserverpb.Auth/Authenticate"
_DENIAL_CODES: Final = (Code.PERMISSION_DENIED, Code.UNAUTHENTICATED)
_OTHER_DENIALS: Final = (
    errors.USER_EMPTY,
    errors.AUTH_FAILED,
    errors.AUTH_OLD_REVISION,
    errors.NO_PASSWORD_USER,
)
_REJECTION_CODES: Final = (
    Code.INVALID_ARGUMENT,
    Code.NOT_FOUND,
    Code.ALREADY_EXISTS,
    Code.RESOURCE_EXHAUSTED,
    Code.FAILED_PRECONDITION,
    Code.OUT_OF_RANGE,
)
"""The codes that prove that a request was not applied. After any other, it may have been."""
_OTHER_REJECTIONS: Final = (errors.MALFORMED_REQUEST, errors.NO_LEADER, errors.PASSWORD_TOO_LONG)


class Auditor:
    """Turns calls, denied streams and the deletion of leased keys into audit lines."""

    def __init__(
        self,
        writer: AuditWriter,
        finder: TargetFinder,
        authenticator: Authenticator,
        rpcs: Mapping[str, Rpc],
        log: Logger,
    ) -> None:
        self._writer = writer
        self._finder = finder
        self._rpcs = rpcs
        self._log = log
        self._authenticator = authenticator
        self._clients: WeakSet[AuditedClient] = WeakSet()
        authenticator.on_stream_denied.append(self._record_denied_stream)
        authenticator.on_stream_admitted.append(self._record_admitted_stream)

    def audit_calls(self, path: str, calls: list[UnaryCall]) -> list[UnaryCall]:
        """Returns a batch of unary calls, wrapped so that their outcomes are recorded.

        It must run directly before each admission check, also a repeated one, so that both see the
        same user. By the time of the response, the request itself may have revoked its token.
        """
        audits_all = self._rpcs[path].audit is Audit.ALL
        if not audits_all and not self._authenticator.store.enabled:
            return calls
        audited: list[UnaryCall] = []
        client: AuditedClient | None = None
        last_head: RequestHeaders | None = None
        for connection, tag, head, message in calls:
            request: Targets | bytes = self._authenticator.observable(connection, head, message)
            if audits_all:
                # Parse the request now, while the dispatcher limits how long it runs without
                # yielding to the event loop. Responses arrive in bursts without such a limit, so
                # parsing the request only when its response is logged could block the event loop.
                request = self._finder.find(path, message) if request is message else _NO_TARGETS
            if isinstance(connection, AuditedClient):
                if audits_all and self._authenticator.user_of(connection, head):
                    connection.caller = self._identify(path, connection, head)
                connection.pending[tag] = request
                audited.append((connection, tag, head, message))
                continue
            if client is None or connection is not client.connection or head is not last_head:
                last_head = head
                # If all calls of this RPC are audited, as writes are, a call's outcome may be
                # logged after the call has ended. Identify the caller now and give `AuditedClient`
                # no request headers, so that they need not stay in memory until then.
                client = AuditedClient(self, path, connection, _NO_HEADERS if audits_all else head)
                if audits_all:
                    client.caller = self._identify(path, connection, head)
                    self._clients.add(client)
            client.pending[tag] = request
            audited.append((client, tag, head, message))
        return audited

    def record_lease_deletion(self, deletion: LeaseDeletion) -> None:
        """Records keys that are deleted with their lease. Never raises."""
        try:
            if targets := self._finder.lease_deletes(deletion.lease, deletion.keys):
                name = "Lease.Expired" if deletion.is_expiry else "Lease.Revoked"
                caller = text_field(b"user", deletion.user) + text_field(b"operation", name)
                self._writer.add(
                    caller, targets, _success_fields(deletion.revision), is_change=True
                )
        except Exception as error:
            self._log.error("failed to audit the end of a lease", error=error)

    def detach(self) -> None:
        """Stops recording streams. The calls that it has wrapped are still recorded."""
        self._authenticator.on_stream_denied.remove(self._record_denied_stream)
        self._authenticator.on_stream_admitted.remove(self._record_admitted_stream)

    def close(self) -> None:
        """Records the calls that have no outcome at shutdown."""
        for client in list(self._clients):
            while client.pending:
                self.record_failure(client, client.pending.popitem()[1], errors.STOPPED)

    def record_success(self, client: "AuditedClient", targets: Targets, response: bytes) -> None:
        """Records a call that has audited targets, given its serialized response."""
        try:
            applied = targets.applied(response)
            revision = revision_of(response)
        except Exception as error:
            self._log.error("failed to audit a response", path=client.path, error=error)
            self.record_failure(client, targets, errors.INTERNAL)
            return
        if not applied:
            self._add_rejection(client.caller, targets.audited, b',"outcome":"skipped"')
            return
        outcome = _success_fields(revision)
        if client.path == "/etcdserverpb.KV/DeleteRange":
            outcome = b',"deleted":%d%b' % (second_field_of(response, 0, len(response)), outcome)
        elif client.path == "/etcdserverpb.Lease/LeaseGrant":
            outcome = id_field(b"lease", second_field_of(response, 0, len(response))) + outcome
        self._writer.add(client.caller, applied, outcome, is_change=True)

    def record_failure(
        self, client: "AuditedClient", request: Targets | bytes, status: Status
    ) -> None:
        """Records a failed call, unless it is a permitted read or outside the prefix filter."""
        caller = client.caller
        path = client.path
        if status.code in _DENIAL_CODES or status in _OTHER_DENIALS:
            if isinstance(request, bytes):
                caller = self._identify(path, client, client.head)
                request = self._finder.find(path, request)
            targets = request.audited + request.others or [b""]
            self._add_rejection(caller, targets, _failure_fields("denied", status))
        elif isinstance(request, bytes) or not request.audited:
            return
        elif status.code in _REJECTION_CODES or status in _OTHER_REJECTIONS or path == _LOGIN_PATH:
            self._add_rejection(caller, request.audited, _failure_fields("failed", status))
        else:
            self._writer.add(
                caller, request.audited, _failure_fields("unknown", status), is_change=True
            )

    def _add_rejection(self, caller: bytes, targets: list[bytes], outcome: bytes) -> None:
        # Any client can cause rejected requests, even without an account, and could flood the audit
        # log. So log only as many of a request's targets (such as its keys) as fit into the size
        # limit for one key and one range end, but at least one.
        sizes = accumulate(map(len, targets[:MAX_REJECTED_TARGETS]))
        count = max(1, sum(size <= 2 * MAX_FIELD_BYTES for size in sizes))
        if len(targets) > count:
            outcome += b',"omitted":%d' % (len(targets) - count)
        self._writer.add(caller, targets[:count], outcome, is_change=False)

    def _record_admitted_stream(self, path: str, stream: ServerStream) -> None:
        if self._rpcs[path].audit is Audit.ALL:
            caller = self._identify(path, stream.connection, stream.head)
            self._writer.add(caller, [b""], b',"outcome":"started"', is_change=True)

    def _record_denied_stream(
        self, stream: ServerStream, error: AuthError, request: object, user: str
    ) -> None:
        caller = self._identify(stream.head.path.decode(), stream.connection, stream.head, user)
        target = b"" if request is None else request_fields(request)
        self._add_rejection(caller, [target], _failure_fields("denied", errors.status_of(error)))

    def _identify(
        self, path: str, connection: ClientIdentity, head: RequestHeaders, user: str = ""
    ) -> bytes:
        user = user or self._authenticator.user_of(connection, head)
        return _caller_fields(path, user, connection.remote, connection.common_name)


class AuditedClient:
    """A `UnaryClient` wrapper that records the outcomes of adjacent calls with the same headers."""

    __slots__ = ("__weakref__", "_auditor", "caller", "connection", "head", "path", "pending")

    # The `UnaryClient` interface requires these two attributes, which give the caller's
    # authenticated user. They are None here, because a call is wrapped in this class before it is
    # authenticated.
    identity = identify = None

    def __init__(
        self, auditor: Auditor, path: str, connection: UnaryClient, head: RequestHeaders
    ) -> None:
        self._auditor = auditor
        self.path = path
        self.connection = connection
        self.head = head
        self.caller = b""
        """The encoded user, address and operation. Empty for reads."""
        self.pending: dict[int, Targets | bytes] = {}
        """The calls without an outcome, by tag. A read stays serialized unless it is denied."""

    @property
    def common_name(self) -> str | None:
        return self.connection.common_name

    @property
    def remote(self) -> str:
        """The client's address and port, or "" if unknown."""
        return self.connection.remote

    def may_build_large_response(self, tag: int) -> bool:
        return self.connection.may_build_large_response(tag)

    def is_awaiting(self, tag: int) -> bool:
        return self.connection.is_awaiting(tag)

    def call_on_cancel(self, tag: int, cancel: Callable[[], None]) -> None:
        self.connection.call_on_cancel(tag, cancel)

    def defer(self, tag: int, retry: Callable[[], None]) -> None:
        self.connection.defer(tag, retry)

    def reply(self, tag: int, message: bytes) -> None:
        request = self.pending.pop(tag, None)
        if isinstance(request, Targets) and request.audited:
            self._auditor.record_success(self, request, message)
        self.connection.reply(tag, message)

    def fail(self, tag: int, status: Status) -> None:
        if (request := self.pending.pop(tag, None)) is not None:
            self._auditor.record_failure(self, request, status)
        self.connection.fail(tag, status)


def _caller_fields(path: str, user: str, remote: str, common_name: str | None) -> bytes:
    return (
        # A login has no calling user. The name that logs in is recorded as its target instead.
        (b"" if path == _LOGIN_PATH else text_field(b"user", user))
        + (text_field(b"certificate", common_name) if common_name else b"")
        + text_field(b"remote", remote)
        + text_field(b"operation", path.rpartition(".")[2].replace("/", "."))
    )


def _success_fields(revision: int) -> bytes:
    return b',"revision":%d,"outcome":"ok"' % revision if revision else b',"outcome":"ok"'


def _failure_fields(outcome: str, status: Status) -> bytes:
    return text_field(b"outcome", outcome) + redacted_field(b"error", status.message)
