"""Prints a sample of each kind of peer frame, with every field set, as a JSON object of hex
strings.

Each release runs this file to record its frames, so the file uses only what that release provides.
"""

import json
from collections.abc import Iterator
from dataclasses import fields
from typing import Any

from rusd.peers.errors import RefusedError
from rusd.peers.protocol import (
    PING,
    PONG,
    Answer,
    Call,
    Hello,
    Method,
    Purpose,
    Reason,
    Welcome,
    encode_answer,
    encode_call,
    encode_hello,
    encode_message,
    encode_refusal,
    encode_welcome,
)
from rusd.raft.message import ConfState, Entry, EntryKind, Message, MessageKind, Snapshot


def frames(level: int | None = None) -> Iterator[tuple[str, Any, bytes]]:
    """Yields the name, value and encoding of each sample. `level` overrides the release's feature
    level.
    """
    yield "PING", None, PING
    yield "PONG", None, PONG
    for purpose in Purpose:
        hello = Hello(purpose, 2**63 + 1, 2**63 + 2, 3, "0.0.9", ("http://a:1", "http://b:2"))
        hello = _at(level, hello)
        yield f"Hello {purpose.name}", hello, encode_hello(hello)
    welcome = _at(level, Welcome(2**63 + 1, 2**63 + 2, "0.0.9"))
    yield "Welcome", welcome, encode_welcome(welcome)
    for reason in Reason:
        yield f"Refusal {reason.name}", reason, encode_refusal(RefusedError(reason, "a reason"))
    for method in Method:
        call = Call(2**40, method, 1.5, b"body")
        yield f"Call {method.name}", call, encode_call(call)
    for answer in (Answer(2**40, b"body"), Answer(2**40, b"", "an error")):
        yield f"Answer {answer.error}", answer, encode_answer(answer)
    kinds = EntryKind.NORMAL, EntryKind.CONF_CHANGE  # those that every release knows
    entries = tuple(Entry(6, 7 + kind, b"data %d" % kind, kind) for kind in kinds)
    snapshot = Snapshot(8, 5, ConfState((1, 2), (3,), (1, 4), (4,), True))
    for kind in MessageKind:
        message = Message(kind, 1, 2, 6, 5, 8, 7, True, 3, entries, b"context", snapshot)
        yield f"Message {kind.name}", message, b"".join(encode_message(message))


def _at(level: int | None, greeting: Any) -> Any:
    """Returns a copy of a handshake message with another feature level. 0.1.0 sends none."""
    known = {each.name: getattr(greeting, each.name) for each in fields(greeting)}
    if level is not None:
        known["level"] = level
    return type(greeting)(**known)


if __name__ == "__main__":
    print(json.dumps({name: encoded.hex() for name, _, encoded in frames()}, indent=0))
