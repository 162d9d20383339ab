"""Identifies the user behind a call by its token or client certificate, while auth is enabled."""

import asyncio
from collections.abc import Callable, Mapping
from time import monotonic
from typing import Final

from rusd.api import errors, method_permissions
from rusd.api.method_permissions import Need
from rusd.auth.errors import AuthError, InvalidAuthTokenError
from rusd.auth.simple_tokens import TokenAheadError
from rusd.auth.store import Identity
from rusd.node.replica import Replica
from rusd.statemachine.apply_auth import Authority
from rusd.statemachine.authorizer import Rights
from rusd.wire.grpc import Code, Status
from rusd.wire.service import Call, Client, Named, RequestHead, ServerStream

_TOKEN: Final = b"token"
_AUTHORIZATION: Final = b"authorization"
_GATEWAY: Final = b"grpcgateway-accept"
_BEARER: Final = b"Bearer "

_KNOWN_FOR: Final = 0.1
"""How long a resolved token is cached. Any change to the auth store clears the cache."""

_LONGEST_KNOWN: Final = 128
_MOST_KNOWN: Final = 500
_MOST_READERS: Final = 200
"""Limits on the cache of permitted reads: request size, requests per identity, and identities."""

_MOST_PARKED: Final = 1000
_PATIENCE: Final = 1.0
"""How long a call waits for this member to apply its token's log entry."""

_PARKED_TICK: Final = 0.01
_FAR: Final = 10_000
"""A call waits for its token only if that is at most this far beyond this member's log."""


class Caller:
    """A client connection together with its identity, as services see it while auth is enabled."""

    __slots__ = ("common_name", "defer", "fail", "identity", "may_make", "reply", "wants")

    def __init__(self, connection: Client, identity: Identity | None) -> None:
        self.identity, self.common_name = identity, connection.common_name
        self.may_make, self.defer = connection.may_make, connection.defer
        self.wants = connection.wants
        self.reply: Callable[[int, bytes], None] = connection.reply
        self.fail: Callable[[int, Status], None] = connection.fail


class StreamUser:
    """The user of a stream. It is resolved once, so the stream outlives its token's expiry."""

    __slots__ = ("_identities", "_stream", "name")

    def __init__(self, identities: "Identities", stream: ServerStream) -> None:
        self._identities, self._stream = identities, stream
        self.name = ""
        """Empty until the user is known."""

    def identity(self) -> Identity | None:
        """Returns the user's current identity, or None if anonymous. Raises
        `InvalidAuthTokenError`.
        """
        store = self._identities.store
        if self.name:
            return store.identity(self.name)
        identity = self._identities.of_stream(self._stream)
        # A JWT with an older auth revision may predate the user's current password.
        if identity is not None and identity.revision == store.revision:
            self.name = identity.user
        return identity

    @property
    def has_token(self) -> bool:
        """Whether the stream authenticates with a token rather than a client certificate."""
        metadata = self._stream.head.metadata
        return _TOKEN in metadata or _AUTHORIZATION in metadata


def identity_of(caller: object) -> Identity | None:
    """Returns a caller's identity; None if it is anonymous or called while auth was disabled."""
    return getattr(caller, "identity", None)


class Identities:
    """Authenticates calls and streams, and enforces the access level of each gRPC method.

    A call whose token refers to an entry that is not applied yet is parked until it is.
    """

    def __init__(
        self,
        rights: Rights,
        authority: Authority,
        replica: Replica,
        requeue: Callable[[str, Call], None],
    ) -> None:
        self.rights = rights
        self.store = store = self.rights.store
        self._authority, self._replica = authority, replica
        self._known: dict[bytes, Identity] = {}
        self._readable: dict[Identity | None, set[bytes]] = {}
        self._known_until = 0.0
        self._parked: list[tuple[float, int, str, Call]] = []
        """Calls that wait for their token: (deadline, the token's log index, method path, call)."""
        self.again = requeue
        """Dispatches a parked call again, as if it had just arrived."""
        store.on_change.append(self._forget)

    def _forget(self) -> None:
        self._known.clear()
        self._readable.clear()

    def identify(self, path: str, calls: list[Call]) -> list[Call]:
        """Authenticates unary calls, and returns those admitted, each with an
        `AuthenticatedClient`.

        The others fail with an error, or are parked until their token's entry is applied. Calls of
        methods with the access level `PUBLIC` or `DEFERRED_READ` are returned unchanged.
        """
        need = method_permissions.need(path)
        if need in (Need.NOTHING, Need.READ):
            return calls
        found: list[Call] = []
        last: Client | None = None
        last_head: RequestHead | None = None
        caller: Client | None = None
        for call in calls:
            connection, stream, head, message = call
            # A connection's calls are adjacent. Resolving their token only once halves the cost per
            # call.
            if caller is not None and connection is last and head is last_head:
                found.append((caller, stream, head, message))
                continue
            try:
                identity = self.of(connection, head)
                if need is not Need.OWN:
                    method_permissions.check(self.rights, need, identity)
            except TokenAheadError as ahead:
                self._park(path, call, ahead.index)
            except AuthError as error:
                connection.fail(stream, errors.status_of(error))
            else:
                caller = Caller(connection, identity)
                last, last_head = connection, head
                found.append((caller, stream, head, message))
        return found

    def is_token_ahead(self, path: str, stream: ServerStream) -> bool:
        """Returns whether a stream's token refers to entries that this member has not applied yet.

        One of these entries may enable auth, so this is also checked while auth is disabled.
        """
        if method_permissions.need(path) is Need.NOTHING:
            return False
        try:
            identity = self.of(stream.connection, stream.head)
        except TokenAheadError:
            return True
        except AuthError:
            return False
        return identity is not None and identity.revision > self.store.revision

    def refusal(self, path: str, stream: ServerStream, *, caught_up: bool) -> Status | None:
        """Returns the status with which to reject a new stream, or None to admit it.

        A stream with the access level `PER_REQUEST`, such as a watch, is admitted even with an
        invalid token; its service then rejects each request.

        `caught_up` means that this member has applied all entries that were committed when the
        stream arrived. A simple token that is still ahead is then invalid.
        """
        need = method_permissions.need(path)
        if not self.store.enabled or need is Need.NOTHING:
            return None
        try:
            identity = (
                self.of_stream(stream) if caught_up else self.of(stream.connection, stream.head)
            )
            method_permissions.check(self.rights, need, identity)
        except TokenAheadError:
            if need is Need.INNER:
                return None  # the service's local calls will wait for the token
            # The token may still become valid here, and clients reopen the stream after this error.
            return errors.TIMEOUT_WAIT_APPLIED_INDEX
        except AuthError as error:
            if need is Need.OWN:
                return None
            status = errors.status_of(error)
            # As in etcd, errors of a service's local client lose their gRPC code.
            return Status(Code.UNKNOWN, status.message) if need is Need.INNER else status
        return None

    def of_stream(self, stream: ServerStream) -> Identity | None:
        """Returns the identity that opened a stream; None if anonymous or auth is disabled.

        Raises `InvalidAuthTokenError`.
        """
        if not self.store.enabled:
            return None
        try:
            return self.of(stream.connection, stream.head)
        except TokenAheadError:
            raise InvalidAuthTokenError from None

    def of(self, connection: Named, head: RequestHead) -> Identity | None:
        """Returns the identity of a call's token, else of its client certificate, else None.

        Raises `InvalidAuthTokenError` or `TokenAheadError`.
        """
        metadata = head.metadata
        token = metadata.get(_TOKEN)
        if token is None:
            token = metadata.get(_AUTHORIZATION)
            if token is None:
                return self._of_certificate(connection, metadata)
        now = monotonic()
        if now >= self._known_until:
            self._known.clear()
            self._known_until = now + _KNOWN_FOR
        identity = self._known.get(token)
        if identity is None:
            try:
                text = token.removeprefix(_BEARER).decode()
            except UnicodeDecodeError:
                raise InvalidAuthTokenError from None
            identity = self._known[token] = self._authority.tokens.resolve(text)
        return identity

    def _of_certificate(
        self, connection: Named, metadata: Mapping[bytes, bytes]
    ) -> Identity | None:
        name = connection.common_name
        # A gateway's certificate does not identify the gateway's client.
        if not name or _GATEWAY in metadata:
            return None
        return self.store.identity(name)

    def _park(self, path: str, call: Call, index: int) -> None:
        if len(self._parked) >= _MOST_PARKED or not self._may_come(index):
            call[0].fail(call[1], errors.INVALID_AUTH_TOKEN)
            return
        if not self._parked:
            asyncio.get_running_loop().call_later(_PARKED_TICK, self._look_at_parked)
        self._parked.append((monotonic() + _PATIENCE, index, path, call))

    def readable(
        self, path: str, calls: list[Call], check: Callable[[Identity | None, bytes], None]
    ) -> list[Call]:
        """Authenticates and authorizes read calls, and returns those that may be served now.

        The others fail with an error, or are parked until their token's entry is applied. `check`
        parses a message and raises `AuthError` if the identity may not read it. Permitted messages
        are cached until the auth store changes.
        """
        found: list[Call] = []
        last: Client | None = None
        last_head: RequestHead | None = None
        identity: Identity | None = None
        known: set[bytes] = set()
        for call in calls:
            connection, stream, head, message = call
            try:
                if connection is not last or head is not last_head:
                    identity = self.of(connection, head)
                    known = self._readable_by(identity)
                    last, last_head = connection, head
                if message not in known:
                    check(identity, message)
                    if len(message) <= _LONGEST_KNOWN and len(known) < _MOST_KNOWN:
                        known.add(message)
            except TokenAheadError as ahead:
                self._park(path, call, ahead.index)
            except AuthError as error:
                connection.fail(stream, errors.status_of(error))
            else:
                found.append(call)
        return found

    def _readable_by(self, identity: Identity | None) -> set[bytes]:
        known = self._readable.get(identity)
        if known is None:
            if len(self._readable) >= _MOST_READERS:
                self._readable.clear()
            known = self._readable[identity] = set()
        return known

    def _may_come(self, index: int) -> bool:
        """Returns whether a log index is close enough that this member may apply it soon."""
        return index <= self._replica.raw.last_index + _FAR

    def _look_at_parked(self) -> None:
        """Requeues parked calls whose token's entry is applied, and fails those that have timed
        out.
        """
        now, applied = monotonic(), self._replica.applied_index
        parked, self._parked = self._parked, []
        for each in parked:
            until, index, path, call = each
            if index <= applied:
                self.again(path, call)
            elif until < now:
                call[0].fail(call[1], errors.INVALID_AUTH_TOKEN)
            else:
                self._parked.append(each)
        if self._parked:
            asyncio.get_running_loop().call_later(_PARKED_TICK, self._look_at_parked)
