"""Turns calls into requests, for methods that are not on the hot path."""

from collections.abc import Callable, Iterable, Iterator
from typing import TypeVar

from google.protobuf.message import DecodeError

from rusd.api import errors
from rusd.wire.service import Call, Client

T = TypeVar("T")


def parsed(
    calls: Iterable[Call], parse: Callable[[bytes], T]
) -> Iterator[tuple[Client, int, bytes, T]]:
    """Connection, stream, message and request of each call. Malformed ones are answered."""
    for connection, stream, _, message in calls:
        try:
            request = parse(message)
        except DecodeError:
            connection.fail(stream, errors.MALFORMED)
        else:
            yield connection, stream, message, request
