"""Parses the request messages of unary calls, for methods that are not on the hot path."""

from collections.abc import Callable, Iterable, Iterator
from typing import TypeVar

from google.protobuf.message import DecodeError

from rusd.api import errors
from rusd.wire.service import UnaryCall, UnaryClient

T = TypeVar("T")


def parse_calls(
    calls: Iterable[UnaryCall], parse: Callable[[bytes], T]
) -> Iterator[tuple[UnaryClient, int, bytes, T]]:
    """Parses the request of each unary call with `parse`, and yields (connection, stream ID,
    serialized request, parsed request). A call with a malformed request gets an error response and
    is skipped.
    """
    for connection, stream, _, message in calls:
        try:
            request = parse(message)
        except DecodeError:
            connection.fail(stream, errors.MALFORMED_REQUEST)
        else:
            yield connection, stream, message, request
