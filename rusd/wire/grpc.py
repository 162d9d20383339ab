"""gRPC status codes and timeout parsing (PROTOCOL-HTTP2.md in the gRPC repository)."""

from enum import IntEnum
from typing import Final, NamedTuple

from rusd.wire.refusals import Limit


class Code(IntEnum):
    """gRPC status codes."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


class Status(NamedTuple):
    """The outcome of a gRPC call: a status code and an error message."""

    code: Code
    message: str = ""
    limit: Limit | None = None
    """The limit that caused the error, if it is one that etcd does not have. It is used for the log
    and the metrics, and is not sent to the client.
    """


INTERNAL_ERROR: Final = Status(Code.INTERNAL, "internal error")
"""The status of a call that hit a bug. The details go to the log."""


_SECONDS_PER_UNIT: Final = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}


def parse_timeout(value: bytes) -> float:
    """Parses a grpc-timeout header (digits, then one of H M S m u n) into seconds.

    Raises ValueError if the value is malformed.
    """
    digits = value[:-1]
    unit = _SECONDS_PER_UNIT.get(value[-1:])
    if unit is None or not 1 <= len(digits) <= 8 or not digits.isdigit():
        raise ValueError(f"malformed grpc-timeout: {value!r}")
    return int(digits) * unit
