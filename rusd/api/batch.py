"""Builds a handler for a batch of unary calls from the handler for one call, so that an error fails
only the call that caused it.
"""

from collections.abc import Callable
from functools import partial
from typing import TypeVar

from google.protobuf.message import DecodeError

from rusd.api import errors
from rusd.wire.service import UnaryCall, fail_on_bug

T = TypeVar("T")

BatchHandler = Callable[[list[UnaryCall]], None]
"""Handles the unary calls of one event loop iteration."""


def handle_each(handle: Callable[[UnaryCall], None], calls: list[UnaryCall]) -> None:
    """Passes each call to `handle`. If that raises, only this call fails."""
    for call in calls:
        try:
            handle(call)
        except Exception as bug:
            fail_on_bug(call, bug)


def each_request(
    parse: Callable[[bytes], T], handle: Callable[[UnaryCall, T], None]
) -> BatchHandler:
    """Returns a handler that passes each call and its parsed request to `handle`. A call with a
    malformed request fails instead.
    """
    return partial(handle_each, partial(_parse_and_handle, parse, handle))


def _parse_and_handle(
    parse: Callable[[bytes], T], handle: Callable[[UnaryCall, T], None], call: UnaryCall
) -> None:
    client, tag, _, message = call
    try:
        request = parse(message)
    except DecodeError:
        client.fail(tag, errors.MALFORMED_REQUEST)
    else:
        handle(call, request)
