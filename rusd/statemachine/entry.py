"""The format of a log entry's data: one batch of requests, each as the client sent it."""

import struct
from collections.abc import Iterator
from enum import IntEnum
from typing import Any, Final

from rusd.auth.store import AuthIdentity

_REQUEST_HEADER: Final = struct.Struct("<BI")
_BATCH_HEADER: Final = struct.Struct("<BIQQ")
_BATCH_PAYLOAD_BYTES: Final = 16
_REVISION_STRUCT: Final = struct.Struct("<Q")
_ANONYMOUS_TAG = b"\x00"
_MEMBER_TAG = b"\x01"
_USER_TAG = b"\x02"

MEMBER_IDENTITY: Final = AuthIdentity("", -1)
"""The auth identity of requests that a member itself proposes, such as automatic compactions.

Its user name is empty, so it cannot match a real user.
"""


class RequestKind(IntEnum):
    """The type of a request in a log entry. The values are stored, so they must never change."""

    BATCH = 0
    """Not a request: the entry's header, with the proposing member's ID and its sequence number."""
    PUT = 1
    DELETE_RANGE = 2
    TXN = 3
    COMPACT = 4
    LEASE_GRANT = 5
    LEASE_REVOKE = 6
    LEASE_CHECKPOINT = 7
    ALARM = 8
    MEMBER = 9
    """Publishes a member's name and client URLs (etcdserverpb.Member)."""
    LEASE_EXPIRE = 10
    """Revokes an expired lease (`rusd.statemachine.lessor.LeaseExpireRequest`)."""
    AUTH_ENABLE = 11
    AUTH_DISABLE = 12
    AUTHENTICATE = 13
    """Registers a token on every member (`rusd.auth.simple_tokens.TokenRecord`)."""
    USER_ADD = 14
    """Carries only the password's hash, as does USER_CHANGE_PASSWORD."""
    USER_DELETE = 15
    USER_CHANGE_PASSWORD = 16
    USER_GRANT_ROLE = 17
    USER_REVOKE_ROLE = 18
    ROLE_ADD = 19
    ROLE_DELETE = 20
    ROLE_GRANT_PERMISSION = 21
    ROLE_REVOKE_PERMISSION = 22
    IDENTITY = 23
    """A record that names the authenticated user of the requests that follow it in the entry, up to
    the next such record.

    An entry starts with one if auth was enabled on the proposing member.
    """
    LEVEL = 25
    """Raises the cluster's feature level to the number in its one-byte message."""
    ARCHIVE = 26
    """Changes the backup archive's replicated settings or state
    (`rusd.statemachine.archive.ArchiveUpdate`).
    """
    STANDBY = 27
    """Changes the cluster's role, or copies changes from a standby's source (`Update` in
    `standby.proto`).
    """
    RESOLUTION = 28
    """Records the decision of `rusd conflict resolve` (`Resolution` in `membership.proto`)."""
    QUOTA_SET = 29
    QUOTA_DELETE = 30
    QUOTA_COUNT = 31
    """Counts more of the existing keys of a new prefix quota. Its message is empty."""
    AUTOMATIC_ALARM = 32
    """Like ALARM, for a member's own decisions. It never clears an operator's alarm."""
    MEMBER_KEY = 33
    """Records a member's public key (`MemberKey` in `peer.proto`)."""
    SETTING = 34
    """Changes one of the cluster's settings (`SettingChange` in `settings.proto`)."""
    LOG_OUT = 35
    """Ends the console tokens of the user whose name is its message."""


class EntryRequest:
    """One request of a log entry, from its proposal until it is applied.

    It is not a dataclass or a NamedTuple, because their constructors are interpreted even in a
    compiled module: 703 ns for a NamedTuple against 92 ns for this.
    """

    __slots__ = ("arrived_at", "caller", "key_count", "kind", "message", "parsed", "tag")

    def __init__(
        self, kind: int, message: bytes, parsed: Any = None, caller: Any = None, tag: int = 0
    ) -> None:
        self.kind = kind
        """The request's `RequestKind`."""
        self.message = message
        """The serialized request as the client sent it. Only this and `kind` go into the log."""
        self.parsed = parsed
        """The request object that `rusd.statemachine.apply.REQUEST_PARSERS` produces from the
        serialized `message`; None for a long transaction that was decoded from the log.
        """
        self.key_count = 0
        """Its estimated work beyond its own size, in visited keys (`estimate_write`)."""
        self.arrived_at = 0.0
        """When it arrived, on the event loop's clock. Set only if it waits in a backlog."""
        self.caller = caller
        """The object that waits for the result, which it receives through `reply(tag, message)` or
        `fail(tag, status)`.

        None in a request that was decoded from the log. While auth is enabled, the permissions of
        the caller's `identity` are checked. A caller without that attribute is anonymous.
        """
        self.tag = tag
        """Identifies the request to its caller, for example by its HTTP/2 stream ID."""


_ENCODED_KINDS: Final = [bytes((kind,)) for kind in range(256)]


def encode(requests: list[EntryRequest], origin: int, sequence: int) -> bytes:
    """Serializes a batch of requests as the data of one log entry.

    The header holds `origin`, the proposing member's ID, and `sequence`, that member's number for
    the proposal.
    """
    parts: list[bytes] = [
        _BATCH_HEADER.pack(RequestKind.BATCH, _BATCH_PAYLOAD_BYTES, origin, sequence)
    ]
    for request in requests:
        message = request.message
        parts += (_ENCODED_KINDS[request.kind], len(message).to_bytes(4, "little"), message)
    return b"".join(parts)


def read_batch_header(data: bytes) -> tuple[int, int]:
    """Returns the proposing member's ID and sequence number from entry data; (0, 0) without a
    header.
    """
    if len(data) < _BATCH_HEADER.size or data[0] != RequestKind.BATCH:
        return 0, 0
    _, _, origin, sequence = _BATCH_HEADER.unpack_from(data)
    return origin, sequence


def decode(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yields the kind and message of each request in entry data. Raises ValueError if it is
    truncated.
    """
    offset = 0
    while offset < len(data):
        start = offset + _REQUEST_HEADER.size
        kind, size = _REQUEST_HEADER.unpack_from(data, offset) if start <= len(data) else (0, 0)
        if start + size > len(data):
            raise ValueError(f"a log entry ends within a request at byte {offset}")
        if kind != RequestKind.BATCH:
            yield kind, data[start : start + size]
        offset = start + size


_KEY_WRITE_KINDS: Final = frozenset(
    (RequestKind.PUT, RequestKind.DELETE_RANGE, RequestKind.TXN, RequestKind.IDENTITY)
)


def writes_only_keys(data: bytes) -> bool:
    """Returns whether entry data has only puts, deletes and transactions."""
    return all(kind in _KEY_WRITE_KINDS for kind, _ in decode(data))


def encode_identity(identity: AuthIdentity | None) -> bytes:
    """Serializes an auth identity as the payload of an IDENTITY record in a log entry. None is an
    anonymous client.
    """
    if identity is None:
        return _ANONYMOUS_TAG
    if identity is MEMBER_IDENTITY:
        return _MEMBER_TAG
    return _USER_TAG + _REVISION_STRUCT.pack(identity.revision) + identity.user.encode()


def decode_identity(message: bytes) -> AuthIdentity | None:
    """Parses the payload of a log entry's IDENTITY record into a user's identity, or None for an
    anonymous client.

    For a member's own requests it returns the `MEMBER_IDENTITY` object, which callers may test for
    with `is`.
    """
    if message == _ANONYMOUS_TAG:
        return None
    if message == _MEMBER_TAG:
        return MEMBER_IDENTITY
    (revision,) = _REVISION_STRUCT.unpack_from(message, 1)
    return AuthIdentity(message[1 + _REVISION_STRUCT.size :].decode(), revision)
