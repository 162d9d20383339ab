"""The client's exceptions. For a failed write, the exception class tells whether the write may have
been applied.
"""

from typing import Final


class ClientError(Exception):
    """The base class of the client's errors.

    Attributes:
        code: The name of the gRPC status code, such as "UNAVAILABLE"; empty if there is none.
        details: The text of that status, as the server or gRPC gave it.
    """

    def __init__(self, message: str, code: str = "", details: str = "") -> None:
        super().__init__(message)
        self.code = code
        self.details = details or message


class UnavailableError(ClientError):
    """No member served the request before its deadline. If the request was a write, it was not
    applied.
    """


class OutcomeUnknownError(ClientError):
    """A write was sent, but its result is unknown. It may have been applied, or be applied later.

    Repeat it only if that is harmless, for example in a transaction that compares a revision.
    """


class NoSpaceError(OutcomeUnknownError):
    """The database has reached its quota. etcd can apply the write that crosses the quota and
    still return this error, so the outcome is unknown.
    """


class RejectedError(ClientError):
    """The server rejected the request. If the request was a write, it was not applied."""


class AuthError(RejectedError):
    """The credentials are missing or wrong, or the user lacks a permission."""


class LeaseNotFoundError(RejectedError):
    """The lease has expired, was revoked, or never existed."""


class CompactedError(RejectedError):
    """The requested revision was compacted.

    Attributes:
        compact_revision: For a watch, the oldest revision that is still available; otherwise 0.
    """

    compact_revision = 0


class SessionLostError(ClientError):
    """A session's lease was not renewed in time, or was revoked."""


class LockLostError(SessionLostError):
    """A lock, an election's leadership or a queue's claim was lost while in use, so another client
    may now hold it.
    """


class ClientClosedError(ClientError):
    """The client was closed."""


class ForkedError(ClientError):
    """A lock, session, watch or cache was started before a fork, and is used in the child."""


class RolledBackError(ClientError):
    """The cluster no longer has the history that a watch has seen, as after a restore from a
    backup. Read the keys again, and start a new watch.
    """


class TaskAbortedError(ClientError):
    """A background task was cancelled, has failed or could not start. What it maintained has
    stopped: create a new watch or cache.
    """

    @classmethod
    def from_cause(cls, name: str, cause: BaseException) -> "TaskAbortedError":
        """Returns the error for the task `name`, which the exception `cause` has stopped."""
        if isinstance(cause, Exception):
            return cls(f"the client's background task {name!r} failed: {cause!r}", "INTERNAL")
        return cls(f"the client's background task {name!r} was cancelled", "CANCELLED")

    @property
    def is_cancellation(self) -> bool:
        """Whether the task was cancelled rather than failed, so that a restart can succeed."""
        return self.code == "CANCELLED"


class StatusError(ClientError):
    """The gRPC error status of a single attempt at one member. It is internal: `Transport` retries,
    or converts it to a public `ClientError` subclass.
    """

    def __init__(self, code: str, details: str) -> None:
        super().__init__(details, code, details)

    def __reduce__(self) -> tuple[type["StatusError"], tuple[str, str]]:
        return StatusError, (self.code, self.details)


# etcd's API identifies its errors by their texts (api/v3rpc/rpctypes/error.go).
NO_LEADER: Final = "etcdserver: no leader"
LEADER_CHANGED: Final = "etcdserver: leader changed"
OVERLOADED: Final = "etcdserver: too many requests"
NOT_FOR_LEARNER: Final = "etcdserver: rpc not supported for learner"
AUTH_NOT_ENABLED: Final = "etcdserver: authentication is not enabled"
PERMISSION_DENIED: Final = "etcdserver: permission denied"
COMPACTED: Final = "etcdserver: mvcc: required revision has been compacted"
FUTURE_REVISION: Final = "etcdserver: mvcc: required revision is a future revision"
LEASE_NOT_FOUND: Final = "etcdserver: requested lease not found"
LEASE_EXISTS: Final = "etcdserver: lease already exists"
TOO_MANY_OPERATIONS: Final = "etcdserver: too many operations in txn request"
USER_EMPTY: Final = "etcdserver: user name is empty"
OLD_AUTH_REVISION_ERRORS: Final = (
    "etcdserver: revision of auth store is old",
    "auth: revision in header is old",
)
"""A user or a role has changed since the caller was identified. The request was not applied."""
STALE_TOKEN_ERRORS: Final = (
    "etcdserver: invalid auth token",
    *OLD_AUTH_REVISION_ERRORS,
    USER_EMPTY,
    "etcdserver: the login has ended, log in again",
    # etcd 3.5's Maintenance service reports etcd's internal texts, which begin with "auth:".
    "auth: invalid auth token",
    "auth: user name is empty",
)
"""Server error messages after which the client should authenticate again. Retrying is safe, because
the server checks the auth token before it applies a write.
"""

_NO_SPACE: Final = "etcdserver: mvcc: database space exceeded"
_QUOTA_EXCEEDED: Final = "rusd: prefix quota exceeded"
AUTH_FAILED: Final = "etcdserver: authentication failed, invalid user ID or password"
_REJECTING_CODES: Final = frozenset(
    (
        "ALREADY_EXISTS",
        "FAILED_PRECONDITION",
        "INVALID_ARGUMENT",
        "NOT_FOUND",
        "OUT_OF_RANGE",
        "PERMISSION_DENIED",
        "UNAUTHENTICATED",
        "UNIMPLEMENTED",
    )
)
_REJECTING_TEXTS: Final = (
    OVERLOADED,
    "etcdserver: unhealthy cluster",
    "etcdserver: corrupt cluster",
)
_REQUEST_TOO_LARGE: Final = "grpc: received message larger than max"
"""The prefix of the server's error message for an oversized request. The similar message that the
gRPC client produces for an oversized response lacks "grpc:".
"""
_TRANSIENT_TEXTS: Final = (
    "Stream removed",
    "RST_STREAM",
    "context canceled",
    "context deadline exceeded",
    "raft proposal dropped",
    "raft: stopped",
    # `etcd grpc-proxy` forwards the following errors without their gRPC status code.
    "rpc error: code = Unavailable",
    NO_LEADER,
    LEADER_CHANGED,
    "etcdserver: request timed out",
    "etcdserver: server stopped",
)
"""Fragments of error messages that indicate a transient connection or member failure, although
their gRPC code is UNKNOWN or INTERNAL.
"""


def is_transient(status: ClientError) -> bool:
    """Returns whether a failure is temporary, so that another member or a later attempt may
    succeed.
    """
    if status.code in ("UNKNOWN", "INTERNAL"):
        return any(text in status.details for text in _TRANSIENT_TEXTS)
    return status.code in ("UNAVAILABLE", "CANCELLED", "DEADLINE_EXCEEDED")


def is_handshake_failure(error: BaseException) -> bool:
    """Returns whether gRPC could not set up TLS, for which it has no code."""
    details = error.details.lower() if isinstance(error, StatusError) else ""
    # grpcio 1.54 to 1.74 reports only an empty address list if it cannot load a certificate.
    return "handshake" in details or "empty address list" in details


def final_error(status: ClientError, *, is_write: bool) -> ClientError:
    """Converts a gRPC error status to the exception that the caller sees once retries have stopped.

    A failed write becomes OutcomeUnknownError unless the status is a known rejection.
    """
    code = status.code
    details = status.details
    kind: type[ClientError]
    if details == _NO_SPACE:
        kind = NoSpaceError
    elif details == COMPACTED:
        kind = CompactedError
    elif details == LEASE_NOT_FOUND:
        kind = LeaseNotFoundError
    elif code in ("PERMISSION_DENIED", "UNAUTHENTICATED") or details.endswith(
        (*STALE_TOKEN_ERRORS, PERMISSION_DENIED, "auth: permission denied", AUTH_FAILED)
    ):
        kind = AuthError
    elif (
        code in _REJECTING_CODES
        or details in _REJECTING_TEXTS
        or details.startswith((_REQUEST_TOO_LARGE, _QUOTA_EXCEEDED))
    ):
        kind = RejectedError
    elif is_write:
        return OutcomeUnknownError(f"the write may or may not be applied: {details}", code, details)
    else:
        kind = UnavailableError if is_transient(status) else RejectedError
    return kind(details, code, details)
