"""A client of a cluster: it calls one member, and the next one when that member is lost. A call
that changes data is sent only once: if the connection is lost after that, the caller gets an error.
"""

import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakSet

from rusd.cli.ctl.methods import AUTHENTICATE, Method, Request, Response
from rusd.cli.ctl.reasons import Unreachable, check_files, connect, unreachable
from rusd.cli.ctl.settings import Settings
from rusd.cli.ctl.terminal import say
from rusd.pb.rpc_pb2 import AuthenticateRequest
from rusd.wire.client import CallError, Connection
from rusd.wire.grpc import Code

if TYPE_CHECKING:
    from rusd.cli.ctl.streams import Stream

TIMED_OUT: Final = "context deadline exceeded"
_AGAIN_SECONDS: Final = 0.05
_AUTH_OFF: Final = "etcdserver: authentication is not enabled"
_STALE: Final = ("etcdserver: invalid auth token", "etcdserver: revision of auth store is old")
_REQUIRE_LEADER: Final = ("hasleader", "true")
"""A member that is cut off from its cluster ends such a stream, instead of leaving it silent."""


class Failure(Exception):  # noqa: N818
    """A call failed, or got no answer; `text` is etcdctl's error text."""

    def __init__(self, text: str, code: Code | None = None, *, unsent: bool = False) -> None:
        super().__init__(text)
        self.text = text
        self.lost = code == Code.UNAVAILABLE
        """The member is gone or has no leader: another member may answer."""
        self.unsent = unsent
        """No member has handled the request."""


def failure(code: Code, details: str, *, unsent: bool = False) -> Failure:
    """Return the failure of a call that ended with this status, with etcdctl's text."""
    if code == Code.DEADLINE_EXCEEDED:
        return Failure(TIMED_OUT, code)
    if details.startswith(("etcdserver: ", "auth: ", "election: ", "session: ", "rusd: ")):
        return Failure(details, code, unsent=unsent)
    name = "".join(part.capitalize() for part in code.name.split("_"))
    return Failure(f"rpc error: code = {name} desc = {details}", code, unsent=unsent)


def address(text: str, settings: Settings) -> tuple[str, bool]:
    """Return gRPC's target for an endpoint, and whether to use TLS."""
    scheme, _, target = text.rpartition("://")
    if scheme in ("unix", "unixs") and "/" in target:
        target = f"unix:{target}"
    else:
        target = target.partition("/")[0]
    if scheme:
        return target, scheme in ("https", "unixs")
    wants_tls = (
        settings.cacert,
        settings.cert,
        settings.key,
        settings.insecure_skip_tls_verify,
        not settings.insecure_transport,
    )
    return target, any(wants_tls)


class _Endpoint:
    """A member's address, and an idle connection to it."""

    def __init__(self, text: str) -> None:
        self.text = text
        self.idle: Connection | None = None
        """The last unary call's, for the next one."""
        self.reason = ""
        """Why the last attempt to connect has failed."""


class Client:
    """Calls the members of a cluster. See the module's docstring for repeated calls."""

    def __init__(
        self, settings: Settings, endpoints: Sequence[str] | None = None, *, retry: bool = True
    ) -> None:
        """Read the certificates; raises OSError and ValueError. Connects with the first call.

        Without `retry`, a unary call to an unavailable member fails at once, with the reason.
        """
        self.settings, self._retry = settings, retry
        if bool(settings.cert) != bool(settings.key):
            raise ValueError(
                f"KeyFile and CertFile must both be present"
                f"[key: {settings.key}, cert: {settings.cert}]"
            )
        check_files(settings)
        self._lock = threading.Lock()
        self.endpoints = [_Endpoint(each) for each in endpoints or settings.endpoints]
        self._thread = threading.local()
        """`endpoint` is the one that the thread has called last."""
        self._channels: WeakSet[Any] = WeakSet()
        """gRPC channels. Each stream has its own, so that one failing over cancels no other."""
        self._credentials: tuple[str, str] | None = None
        self._said = False
        """Whether the user knows that no member can be reached."""
        self.metadata: list[tuple[str, str]] = (
            [("token", settings.auth_jwt_token)] if settings.auth_jwt_token else []
        )
        """Sent with each call: the token of the user who has logged in."""

    def close(self) -> None:
        for endpoint in self.endpoints:
            _close(endpoint)
        with self._lock:
            channels = list(self._channels)
        for channel in channels:
            channel.close()

    def only(self, endpoint: str, *, retry: bool = True) -> "Client":
        """Return a client of one member, with the same login; the caller closes it."""
        client = Client(self.settings, [endpoint], retry=retry)
        client.metadata = self.metadata
        client._credentials = self._credentials
        return client

    def log_in(self, user: str, password: str) -> None:
        """Get a token; if auth is disabled, continue without one. Raises Failure."""
        self._credentials = user, password
        request = AuthenticateRequest(name=user, password=password)
        try:
            answer = self.call(AUTHENTICATE, request)
        except Failure as error:
            if error.text != _AUTH_OFF:
                raise
            self.metadata = []
            return
        self.metadata = [("token", answer.token)]

    def renew_token(self, reason: str) -> bool:
        """Log in again if `reason`, the text of an error or of a watch cancellation, says that the
        token is no longer valid. Return whether the request can be retried. Raises Failure.
        """
        if self._credentials is None or not reason.endswith(_STALE):
            return False
        self.log_in(*self._credentials)
        return True

    def call(
        self,
        method: Method[Request, Response],
        request: Request,
        seconds: float | None = None,
    ) -> Response:
        """Make a unary call within `seconds`, or the command's timeout; raises Failure."""
        limit = self.settings.command_timeout if seconds is None else seconds
        deadline = time.monotonic() + limit
        message = request.SerializeToString()
        renewed = False
        while True:
            remaining = deadline - time.monotonic()
            if remaining <= 0:
                raise self.late()
            try:
                return method.response.FromString(self._ask(method.path, message, remaining))
            except Failure as error:
                found = error
            if not renewed and method is not AUTHENTICATE and self.renew_token(found.text):
                renewed = True
            elif self._retry and found.lost and (method.repeatable or found.unsent):
                self.leave()
            elif found.text == TIMED_OUT:
                raise self.late()
            else:
                raise found

    def _ask(self, path: str, message: bytes, seconds: float) -> bytes:
        """Call the present member once; raises Failure."""
        settings = self.settings
        if 0 < settings.max_request_bytes < len(message):
            sizes = f"{len(message)} vs. {settings.max_request_bytes}"
            text = f"trying to send message larger than max ({sizes})"
            raise failure(Code.RESOURCE_EXHAUSTED, text)
        deadline = time.monotonic() + seconds
        with self._lock:
            endpoint = self._thread.endpoint = self.endpoints[0]
            connection, endpoint.idle = endpoint.idle, None
        if connection is not None and not connection.is_open():
            connection.close()
            connection = None
        if connection is None:
            limit = min(settings.dial_timeout, seconds)
            try:
                connection = connect(*address(endpoint.text, settings), settings, limit)
            except Unreachable as error:
                endpoint.reason = str(error)
                raise Failure(endpoint.reason, Code.UNAVAILABLE, unsent=True) from None
        endpoint.reason = ""
        left = max(deadline - time.monotonic(), 0.0)
        # Some etcd releases reject a login that carries an expired token.
        metadata = [] if path == AUTHENTICATE.path else self.metadata
        try:
            return connection.call(path, message, left, metadata, settings.max_recv_bytes)
        except CallError as error:
            raise failure(*error.status, unsent=error.unsent) from None
        finally:
            endpoint.idle = connection

    def late(self) -> Failure:
        """The error for a call whose time is over, with the reason if no member can be reached."""
        reasons = self._reasons()
        text = f"{TIMED_OUT} ({reasons})" if reasons else TIMED_OUT
        return Failure(text, Code.DEADLINE_EXCEEDED)

    def _reasons(self) -> str:
        """Return the endpoints that cannot be reached, and why."""
        found = [(each.text, each.reason or self._reason(each)) for each in self.endpoints]
        return "; ".join(sorted(f"{text}: {reason}" for text, reason in found if reason))

    def _reason(self, endpoint: _Endpoint) -> str:
        return unreachable(*address(endpoint.text, self.settings), self.settings)

    def open(self, method: Method[Request, Response]) -> "Stream[Request, Response]":
        """Open a bidirectional stream, without a time limit. Raises Failure."""
        from rusd.cli.ctl.streams import Stream

        return Stream(self._channel(), method, [*self.metadata, _REQUIRE_LEADER])

    def listen(
        self,
        method: Method[Request, Response],
        request: Request,
        seconds: float | None = None,
    ) -> Iterator[Response]:
        """Make a call that gets a stream of answers, all within `seconds`, if given. If a member is
        lost before its first answer, the next one is called. Iteration raises Failure.
        """
        from rusd.cli.ctl.streams import listen

        began = time.monotonic()
        deadline = began + self.settings.command_timeout
        heard = False
        while True:
            left = None if seconds is None else max(began + seconds - time.monotonic(), 0.0)
            try:
                with closing(self._channel()) as channel:
                    for response in listen(channel, method, request, self.metadata, left):
                        heard = True
                        yield response
                return
            except Failure as error:
                if heard or not error.lost:
                    raise
                if time.monotonic() > deadline:
                    raise self.late() from None
                self.leave()

    def _channel(self) -> Any:
        """Return a new gRPC channel to the current member; the caller closes it. Raises Failure."""
        from rusd.cli.ctl.streams import dial

        with self._lock:
            endpoint = self._thread.endpoint = self.endpoints[0]
            endpoint.reason = ""
        try:
            channel = dial(endpoint.text, self.settings)
        except OSError as error:  # with --insecure-skip-tls-verify, `dial` connects at once
            raise Failure(f"{endpoint.text}: {error}", Code.UNAVAILABLE, unsent=True) from None
        with self._lock:
            self._channels.add(channel)
        return channel

    def leave(self) -> None:
        """Wait a moment, and fail over from the member that this thread has called last."""
        lost: _Endpoint = self._thread.endpoint
        with self._lock:
            # Threads that lose the same member must advance by one endpoint in total.
            if self.endpoints[0] is lost:
                self.endpoints.append(self.endpoints.pop(0))
            _close(lost)
        if not self._said:
            lost.reason = lost.reason or self._reason(lost)
            if all(each.reason for each in self.endpoints):
                self._said = True
                say(f"{self._reasons()}; trying again", err=True)
        time.sleep(_AGAIN_SECONDS)


def _close(endpoint: _Endpoint) -> None:
    if endpoint.idle is not None:
        endpoint.idle.close()
    endpoint.idle = None
