"""Logs in and checks that the server is rusd, before an automatic membership change through the
client API.

etcd has the same API, and would carry the change out: it would remove a healthy member, or keep a
learner that can never start.
"""

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from rusd.client.errors import AUTH_NOT_ENABLED, StatusError
from rusd.pb import rpc_pb2 as rpc

if TYPE_CHECKING:
    from rusd.client.connection import SingleConnection

TokenMetadata = tuple[tuple[str, str], ...]
"""The gRPC metadata that carries an auth token; empty without authentication."""

AUTH_ERROR_CODES: Final = ("UNAUTHENTICATED", "PERMISSION_DENIED", "INVALID_ARGUMENT")
"""The gRPC codes with which a server rejects missing or wrong credentials."""
_CALL_TIMEOUT_S: Final = 10.0
_RUSD_ONLY_METHOD: Final = "/rusd.Overview/Members"
"""The gRPC method that is called to tell a rusd server from etcd: a read that every rusd member
serves, whatever its release and its extensions.
"""


class NotRusdError(Exception):
    """The server is etcd, or another program that is not rusd."""


def log_in_to_rusd(connection: "SingleConnection", name: str, password: str) -> TokenMetadata:
    """Logs in, unless `name` is empty, and checks that the server is rusd.

    Send the change at once, on the same connection: a load balancer may have both kinds of server
    behind it, and gRPC replaces a connection that has closed. Raises NotRusdError and StatusError.
    """
    try:
        token = _authenticate(connection, name, password)
    except StatusError:
        # If the server is etcd, report that instead of the failed login. etcd needs no login to
        # reject the rusd-only method as unknown.
        with suppress(StatusError):
            _require_rusd(connection, ())
        raise
    # Safety: check that the server is rusd, or the caller could change the members of an etcd
    # cluster by mistake.
    _require_rusd(connection, token)
    return token


def _require_rusd(connection: "SingleConnection", token: TokenMetadata) -> None:
    try:
        connection.call(_RUSD_ONLY_METHOD, b"", _CALL_TIMEOUT_S, token)
    except StatusError as error:
        if error.code == "UNIMPLEMENTED":
            raise NotRusdError from None
        raise


def _authenticate(connection: "SingleConnection", name: str, password: str) -> TokenMetadata:
    if not name:
        return ()
    request = rpc.AuthenticateRequest(name=name, password=password).SerializeToString()
    try:
        body = connection.call("/etcdserverpb.Auth/Authenticate", request, _CALL_TIMEOUT_S)
    except StatusError as error:
        # The code alone does not identify this error: a learner rejects a login with the same one.
        if error.details == AUTH_NOT_ENABLED:
            return ()
        raise
    return (("token", rpc.AuthenticateResponse.FromString(body).token),)
