"""The client's side of the Pki service."""

from typing import Final

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from rusd.cli.ctl.errors import CommandError, CtlRequestError
from rusd.cli.ctl.flags import CtlFlagType
from rusd.cli.ctl.session import CommandSession
from rusd.client.methods import Method, MethodFactory, Request, Response
from rusd.config.go_literals import parse_days
from rusd.pb import pki_pb2 as pb
from rusd.pki.authority import generate_key

_method: Final = MethodFactory("rusdpki.Pki")
# A repeated Issue only leaves the record of a certificate that no client has received.
ISSUE: Final = _method("Issue", pb.IssueRequest, pb.IssueResponse, repeatable=True)
JOIN: Final = _method("Join", pb.JoinRequest, pb.JoinResponse)
LIST: Final = _method("List", pb.ListRequest, pb.ListResponse, repeatable=True)
REVOKE: Final = _method("Revoke", pb.RevokeRequest, pb.RevokeResponse, repeatable=True)
ROTATE: Final = _method("Rotate", pb.RotateRequest, pb.RotateResponse, repeatable=True)
SET_RECOVERY_KEY: Final = _method(
    "SetRecoveryKey", pb.RecoveryKey, pb.SetRecoveryKeyResponse, repeatable=True
)
CALL_TIMEOUT_S: Final = 15.0
"""A call may wait several times for a member that has stalled."""
_MAX_LIFETIME_S: Final = 3650 * 86400


def parse_lifetime(text: str) -> int:
    """Returns the seconds of a duration such as 90d or 1h. Raises ValueError."""
    if not 1 <= (seconds := parse_days(text)) <= _MAX_LIFETIME_S:
        raise ValueError("it must be between 1s and 3650d")
    return int(seconds)


LIFETIME: Final = CtlFlagType("duration", parse_lifetime)


def call(session: CommandSession, method: Method[Request, Response], request: Request) -> Response:
    """Calls a method of the Pki service. Raises CommandError and CtlRequestError."""
    timeout_s = None if session.settings.command_timeout_given else CALL_TIMEOUT_S
    try:
        return session.client.call(method, request, timeout_s)
    except CtlRequestError as error:
        if error.code != "UNIMPLEMENTED":
            raise
        raise CommandError(
            "this member has no CA: `rusd invite` and `rusd cert` work with members that `rusd "
            "init` or `rusd join` has set up"
        ) from None


def issue(
    session: CommandSession, request: pb.IssueRequest
) -> tuple[ec.EllipticCurvePrivateKey, pb.IssueResponse]:
    """Generates a key, which never leaves this process, and has the cluster certify it."""
    key = generate_key()
    public = key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    request.public_key = public.decode()
    return key, call(session, ISSUE, request)
