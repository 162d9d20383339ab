"""Identifies the user behind a call by its token or client certificate, while auth is enabled."""

from collections.abc import Callable, Container, Mapping
from contextlib import suppress
from functools import partial
from typing import Final

from google.protobuf.message import Message

from rusd.api import errors, method_permissions
from rusd.api.method_permissions import Access
from rusd.api.parked_call import ParkedCall
from rusd.auth.errors import AuthError, InvalidAuthTokenError
from rusd.auth.permissions import IntervalSet
from rusd.auth.simple_tokens import TokenAheadError, login_revision
from rusd.auth.store import AuthIdentity
from rusd.auth.token_cache import TokenCache
from rusd.node.read_barrier import ReadBarrier, ReadScope
from rusd.node.replica import Replica
from rusd.node.role import RoleAvailability
from rusd.statemachine.apply_auth import AuthApplier
from rusd.statemachine.authorizer import READ, Authorizer
from rusd.wire.credentials import MAX_ANONYMOUS_REQUEST_BYTES
from rusd.wire.grpc import Code, Status
from rusd.wire.service import (
    ClientIdentity,
    Identify,
    RequestHeaders,
    ServerStream,
    UnaryCall,
    UnaryClient,
    fail_on_bug,
)

_TOKEN_HEADER: Final = b"token"
_AUTHORIZATION_HEADER: Final = b"authorization"
_GATEWAY_HEADER: Final = b"grpcgateway-accept"
_BEARER_PREFIX: Final = b"Bearer "

_TOKEN_CACHE_TTL_S: Final = 0.1
"""How long the user identity of an auth token is cached. Any change to the auth store clears the
cache.
"""


class AuthenticatedClient:
    """A client connection together with its identity, as services see it while auth is enabled."""

    __slots__ = (
        "call_on_cancel",
        "common_name",
        "defer",
        "fail",
        "identify",
        "identity",
        "is_awaiting",
        "may_build_large_response",
        "remote",
        "reply",
    )

    def __init__(
        self,
        connection: UnaryClient,
        identity: AuthIdentity | None,
        identify: Callable[[], AuthIdentity | None] | None,
    ) -> None:
        self.identify = identify
        """Identifies the caller again, as `Authenticator.identify_call` does. A standby cluster
        calls it before it forwards a write to the primary.
        """
        self.identity = identity
        self.common_name = connection.common_name
        self.may_build_large_response = connection.may_build_large_response
        self.defer = connection.defer
        self.remote: str = connection.remote
        self.call_on_cancel = connection.call_on_cancel
        self.is_awaiting = connection.is_awaiting
        self.reply: Callable[[int, bytes], None] = connection.reply
        self.fail: Callable[[int, Status], None] = connection.fail


class StreamIdentity:
    """The authenticated user of a gRPC stream. The user is looked up only once, so the stream keeps
    working after its token expires.
    """

    __slots__ = ("_authenticator", "_stream", "user_name")

    def __init__(self, authenticator: "Authenticator", stream: ServerStream) -> None:
        self._authenticator = authenticator
        self._stream = stream
        self.user_name = ""
        """The name of the stream's user; empty until the stream has been authenticated."""

    def identify_request(self) -> AuthIdentity | None:
        """Like `identity`, for a client's request, which counts as a use of the stream's token.
        Otherwise the token of a client that only renews a lease would expire, and some client
        libraries never log in again.
        """
        if self.user_name:
            self._authenticator.extend_token(self._stream.head)
        return self.identity()

    def identity(self) -> AuthIdentity | None:
        """Returns the stream's user name with the current auth revision, or None if the client is
        anonymous. Raises `InvalidAuthTokenError`.
        """
        store = self._authenticator.store
        if self.user_name:
            return store.identity(self.user_name)
        identity = self._authenticator.identify_stream(self._stream)
        # Once `user_name` is set, the stream's token is not checked again. So set it only if the
        # token has the current auth revision: a JWT with an older revision may have been issued for
        # a password that has since been changed.
        if identity is not None and identity.revision == store.revision:
            self.user_name = identity.user
        return identity

    def may_be_in(self, users: Container[str]) -> bool:
        """Returns whether the stream's user is one of `users`, or is not known yet."""
        return not self.user_name or self.user_name in users

    def report_denial(self, error: AuthError, request: object) -> None:
        """Reports to the audit log that a protobuf request on the stream was denied."""
        self._authenticator.report_denial(self._stream, error, request, self.user_name)

    def has_token(self, prefix: str) -> bool:
        """Returns whether the stream authenticates with a token that begins with `prefix`, rather
        than with another one or with a client certificate.
        """
        token = _token_of(self._stream.head)
        return token is not None and token.removeprefix(_BEARER_PREFIX).startswith(prefix.encode())


class Authenticator:
    """Authenticates gRPC calls and streams, and checks that the user may call the method.

    A token may have been issued by a Raft log entry that this member has not applied yet. A call
    with such a token is parked (held back) until the entry is applied.
    """

    def __init__(
        self,
        authorizer: Authorizer,
        auth_applier: AuthApplier,
        replica: Replica,
        barrier: ReadBarrier,
        availability: RoleAvailability,
        requeue: Callable[[str, UnaryCall], None],
        now: Callable[[], float],
    ) -> None:
        self._now = now
        self.authorizer = authorizer
        self.store = store = self.authorizer.store
        self._auth_applier = auth_applier
        self._replica = replica
        self._barrier = barrier
        self._availability = availability
        self._token_cache: TokenCache[AuthIdentity] = TokenCache()
        self._token_cache_expires_at = 0.0
        self._requeue = requeue
        """Callback that dispatches a waiting call again, once this member has applied the log entry
        that issued its auth token.
        """
        self.on_stream_denied: list[Callable[[ServerStream, AuthError, object, str], None]] = []
        """Called with the arguments of `report_denial`."""
        self.on_stream_admitted: list[Callable[[str, ServerStream], None]] = []
        """Called with a stream's method path and the stream, before its service sees it."""
        self._access_by_path: Mapping[str, Access] = {}
        store.on_change.append(self._token_cache.clear)

    def register(self, access_by_path: Mapping[str, Access]) -> None:
        """Sets who may call each gRPC method. Any other method requires root."""
        self._access_by_path = access_by_path

    def _access_of(self, path: str) -> Access:
        return self._access_by_path.get(path, Access.ROOT)

    def observable(self, connection: ClientIdentity, head: RequestHeaders, message: bytes) -> bytes:
        """Returns the bytes of a request that an observer, such as the audit log, may parse or
        keep.

        That is the whole `message`, or b"" if auth is enabled and the request is large and has no
        valid user. Such a call is either rejected, or dispatched again once its token is known.
        """
        is_large = len(message) > MAX_ANONYMOUS_REQUEST_BYTES and self.store.enabled
        # Safety: the callers, such as the audit log, parse the bytes that this method returns.
        # Parsing a large request takes time and memory, which a client that has not logged in must
        # not be able to use up. So return empty bytes in place of such a request.
        return b"" if is_large and not self.user_of(connection, head) else message

    def report_denial(
        self, stream: ServerStream, error: AuthError, request: object = None, user: str = ""
    ) -> None:
        """Reports to the audit log that a stream, or a protobuf `request` on it, was denied.
        `user` is needed if the stream may have outlived its token.
        """
        is_large = isinstance(request, Message) and request.ByteSize() > MAX_ANONYMOUS_REQUEST_BYTES
        if is_large and not (user or self.user_of(stream.connection, stream.head)):
            request = None
        for callback in self.on_stream_denied:
            callback(stream, error, request, user)

    def authenticate_calls(self, path: str, calls: list[UnaryCall]) -> list[UnaryCall]:
        """Authenticates unary calls, and returns the accepted ones with their connection wrapped in
        an `AuthenticatedClient`.

        Any other call fails, or waits until this member has applied the log entry that issued its
        token. Calls of methods with the access level `PUBLIC` or `DEFERRED_READ` are not wrapped.
        """
        access_level = self._access_of(path)
        if access_level is Access.DEFERRED_READ:
            return calls
        if access_level is Access.PUBLIC:
            return [call for call in calls if _admit_anonymous(call, errors.REQUEST_TOO_LARGE)]
        admitted: list[UnaryCall] = []
        last: UnaryClient | None = None
        last_head: RequestHeaders | None = None
        caller: UnaryClient | None = None
        for call in calls:
            connection, stream, head, message = call
            # The calls of one connection are adjacent in the batch, so reuse the previous call's
            # identity if the headers are the same. That halves the cost per call.
            if caller is not None and connection is last and head is last_head:
                admitted.append((caller, stream, head, message))
                continue
            try:
                identity = self.identify_call(connection, head)
                if access_level is not Access.PER_REQUEST:
                    method_permissions.check_access_level(self.authorizer, access_level, identity)
            except TokenAheadError as ahead:
                self._park(path, call, ahead.index)
            except AuthError as error:
                connection.fail(stream, errors.status_of(error))
            except Exception as bug:
                fail_on_bug(call, bug)
            else:
                caller = AuthenticatedClient(connection, identity, self._repeater(head, identity))
                last = None if identity is None else connection
                last_head = head
                # Safety: reject a large request that has no user. The audit log does not parse such
                # a request, so it would otherwise take effect without a record of what it changed.
                if identity is not None or _admit_anonymous(call, errors.USER_EMPTY):
                    admitted.append((caller, stream, head, message))
        return admitted

    def await_credentials(
        self,
        connection: ClientIdentity,
        head: RequestHeaders,
        done: Callable[[Status | None], None],
    ) -> None:
        """Waits for the log entry that issued a request's token. Implements `CredentialCheck`."""
        try:
            with suppress(AuthError):
                self.identify_call(connection, head)
        except TokenAheadError as ahead:
            self.wait_for_token(ahead.index, partial(_report_as_status, done))
            return
        done(None)

    def check_large_request(
        self, connection: ClientIdentity, head: RequestHeaders
    ) -> Status | None:
        """Rejects a large request that has no user, as `authenticate_calls` would once it has
        arrived. Implements `CredentialCheck`.
        """
        if self._access_of(head.path.decode()) is Access.PUBLIC:
            return errors.REQUEST_TOO_LARGE
        try:
            return errors.USER_EMPTY if self.identify_call(connection, head) is None else None
        except TokenAheadError:
            return errors.status_of(InvalidAuthTokenError())
        except AuthError as error:
            return errors.status_of(error)

    def _repeater(self, head: RequestHeaders, identity: AuthIdentity | None) -> Identify | None:
        """Returns a function that identifies the same caller again, as `identify_call` does, or
        None for an anonymous caller.

        The function does not refer to `head`. A write can outlive its call, and would keep the
        headers in memory.
        """
        if (token := _token_of(head)) is not None:
            return partial(self._identify_token, token, head.path)
        return None if identity is None else partial(self.store.identity, identity.user)

    def credentials_of(self, head: RequestHeaders) -> dict[bytes, bytes]:
        """Returns the minimal gRPC metadata that identifies the same user as `head`, for an
        internal call that may outlive the client's call.
        """
        if not self.store.enabled:
            return {}
        if (token := _token_of(head)) is not None:
            return {_TOKEN_HEADER: token}
        # Safety: keep the header that marks a call as forwarded by an HTTP gateway. Without it, the
        # gateway's client would be identified by the gateway's own TLS certificate, and get that
        # user's permissions.
        return {_GATEWAY_HEADER: b""} if _GATEWAY_HEADER in head.metadata else {}

    def is_token_ahead(self, path: str, stream: ServerStream) -> bool:
        """Returns whether a stream's auth token was issued at a point in the Raft log that this
        member has not applied yet.

        One of the missing entries may enable auth, so this is also checked while auth is disabled.
        """
        if self._access_of(path) is Access.PUBLIC:
            return False
        try:
            identity = self.identify_call(stream.connection, stream.head)
        except TokenAheadError:
            return True
        except AuthError:
            return False
        return identity is not None and identity.revision > self.store.revision

    def check_stream(self, path: str, stream: ServerStream, *, caught_up: bool) -> Status | None:
        """Returns the status with which to reject a new stream, or None to admit it.

        A stream with the access level `PER_REQUEST`, such as a watch, is admitted even with an
        invalid token; its service then rejects each request.

        `caught_up` means that this member has applied all entries that were committed when the
        stream arrived. A simple token that is still ahead is then invalid.
        """
        access_level = self._access_of(path)
        if not self.store.enabled or access_level is Access.PUBLIC:
            return None
        try:
            identity = (
                self.identify_stream(stream)
                if caught_up
                else self.identify_call(stream.connection, stream.head)
            )
            method_permissions.check_access_level(self.authorizer, access_level, identity)
        except TokenAheadError:
            if access_level is Access.DELEGATED:
                # Admit the stream. The Lock and Election services make KV, Lease and Watch calls
                # with its token, and those wait until the token's log entry is applied.
                return None
            # This member has not applied the log entry that issued the token, so the token may
            # still become valid. Return a timeout, after which clients reopen the stream.
            return errors.TIMEOUT_WAIT_APPLIED_INDEX
        except AuthError as error:
            if access_level is Access.PER_REQUEST:
                return None
            self.report_denial(stream, error)
            status = errors.status_of(error)
            # etcd's Lock and Election services (`DELEGATED`) return auth errors with the gRPC code
            # UNKNOWN, because the errors pass through an in-process client. Match that.
            return (
                Status(Code.UNKNOWN, status.message) if access_level is Access.DELEGATED else status
            )
        return None

    def identify_stream(self, stream: ServerStream) -> AuthIdentity | None:
        """Returns the identity that opened a stream; None if anonymous or auth is disabled.

        Raises `InvalidAuthTokenError`.
        """
        if not self.store.enabled:
            return None
        try:
            return self.identify_call(stream.connection, stream.head)
        except TokenAheadError:
            raise InvalidAuthTokenError from None

    def identify_call(
        self, connection: ClientIdentity, head: RequestHeaders
    ) -> AuthIdentity | None:
        """Returns the user that a call's auth token names or, without a token, the user of its
        client certificate. Returns None if it has neither.

        Raises `InvalidAuthTokenError`, or `TokenAheadError` if this member has not yet applied the
        log entry that issued the token.
        """
        if (token := _token_of(head)) is None:
            return self._identify_certificate(connection, head.metadata)
        return self._identify_token(token, head.path)

    def _identify_token(self, token: bytes, path: bytes) -> AuthIdentity:
        now = self._now()
        # A change to users or roles may invalidate cached tokens. A listener then clears the cache,
        # but only after the change's whole log entry is applied. In between,
        # `has_unnotified_changes` is true, so clear the cache here. It also expires periodically.
        if now >= self._token_cache_expires_at or self.store.has_unnotified_changes:
            self._token_cache.clear()
            self._token_cache_expires_at = now + _TOKEN_CACHE_TTL_S
        identity = self._token_cache.entries.get(token)
        if identity is None:
            try:
                text = token.removeprefix(_BEARER_PREFIX).decode()
            except UnicodeDecodeError:
                raise InvalidAuthTokenError from None
            tokens = self._auth_applier.tokens
            issued = tokens.resolve(text)
            # As in etcd, a JWT from before a change to users or roles gives no access to keys. It
            # gets revision 0, or `AuthStore.check_revision` would take it for a request in flight.
            is_outdated = issued.revision < self.store.revision
            identity = AuthIdentity(issued.user, 0) if is_outdated else issued
            if self._availability.are_passwords_outdated:
                revision = issued.revision if tokens.signs_tokens else login_revision(text)
                login = AuthIdentity(identity.user, revision)
                if not self._availability.accepts_token(login, path):
                    raise InvalidAuthTokenError
            elif self.store.is_replaced_admin_login(issued):
                # Safety: a JWT cannot be revoked, and administrative calls accept any revision. A
                # leaked token could otherwise set the changed password again.
                raise InvalidAuthTokenError
            else:
                self._token_cache.add(token, identity)
        return identity

    def extend_token(self, head: RequestHeaders) -> None:
        """Restarts the TTL of a call's simple token, if that token is still valid."""
        token = _token_of(head)
        if token is not None and not self._auth_applier.tokens.signs_tokens:
            with suppress(AuthError, TokenAheadError):
                self._identify_token(token, head.path)

    def user_of(self, connection: ClientIdentity, head: RequestHeaders) -> str:
        """Returns the name of a call's user, or "" if it has no valid one."""
        try:
            identity = self.identify_call(connection, head) if self.store.enabled else None
        except (AuthError, TokenAheadError):
            return ""
        return "" if identity is None else identity.user

    def has_invalid_token(self, connection: ClientIdentity, head: RequestHeaders) -> bool:
        """Returns whether auth is enabled and this member does not know a call's token."""
        has_token = _token_of(head) is not None
        return self.store.enabled and has_token and not self.user_of(connection, head)

    def _identify_certificate(
        self, connection: ClientIdentity, metadata: Mapping[bytes, bytes]
    ) -> AuthIdentity | None:
        name = connection.common_name
        # Ignore the certificate of a call that an HTTP gateway has forwarded. That certificate is
        # the gateway's, so every client of the gateway would get its user's permissions.
        if not name or _GATEWAY_HEADER in metadata:
            return None
        return self.store.identity(name)

    def wait_for_token(self, index: int, done: Callable[[Exception | None], None]) -> None:
        """Calls `done` with None once the log entry `index`, which issued a token, is applied.

        `done` gets `InvalidAuthTokenError` instead if no such entry is committed, or the read
        barrier's error if this member could not catch up.
        """

        def on_caught_up(error: Exception | None) -> None:
            is_applied = index <= self._replica.applied_index
            done(None if is_applied else error or InvalidAuthTokenError())

        self._barrier.wait(ReadScope.CLUSTER, on_caught_up)

    def _park(self, path: str, call: UnaryCall, index: int) -> None:
        parked = ParkedCall(call, partial(self._requeue, path))
        self.wait_for_token(index, parked.resume)

    def authorize_reads(
        self, path: str, calls: list[UnaryCall], key_of: Callable[[bytes], bytes]
    ) -> list[UnaryCall]:
        """Authenticates and authorizes reads of one key, and returns those that may be served now.

        Any other call fails, or waits until this member has applied the log entry that issued its
        token. `key_of` returns the key of a serialized request. Auth must be enabled.
        """
        admitted: list[UnaryCall] = []
        last: UnaryClient | None = None
        last_head: RequestHeaders | None = None
        readable = IntervalSet(())
        for call in calls:
            connection, stream, head, message = call
            try:
                if connection is not last or head is not last_head:
                    identity = self.identify_call(connection, head)
                    readable = self.store.permitted_keys(identity, READ)
                    last = connection
                    last_head = head
            except TokenAheadError as ahead:
                self._park(path, call, ahead.index)
            except AuthError as error:
                connection.fail(stream, errors.status_of(error))
            except Exception as bug:
                fail_on_bug(call, bug)
            else:
                if readable.covers(key_of(message), b""):
                    admitted.append(call)
                else:
                    connection.fail(stream, errors.PERMISSION_DENIED)
        return admitted


def _token_of(head: RequestHeaders) -> bytes | None:
    token = head.metadata.get(_TOKEN_HEADER)
    return head.metadata.get(_AUTHORIZATION_HEADER) if token is None else token


def _report_as_status(done: Callable[[Status | None], None], error: Exception | None) -> None:
    done(None if error is None else errors.status_of(error))


def _admit_anonymous(call: UnaryCall, rejection: Status) -> bool:
    """Returns whether a call without a user is small enough to admit, and otherwise fails it with
    `rejection`.

    The audit log does not parse a larger request, so that request must not take effect, even if
    auth is about to be disabled.
    """
    connection, tag, _, message = call
    if len(message) <= MAX_ANONYMOUS_REQUEST_BYTES:
        return True
    connection.fail(tag, rejection)
    return False
