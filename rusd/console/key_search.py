"""Finds keys by any parts of them. All live keys are in memory, so nothing is read."""

from collections.abc import Collection, Generator
from itertools import islice
from typing import Final, NamedTuple

from rusd.mvcc.keyspace import Keyspace

_CHUNK: Final = 1000
_CHUNK_BYTES: Final = 1 << 20
"""Keys, and their bytes, between two yields: half a millisecond, or one if all are found."""
_MOST_BYTES: Final = 2 << 20
"""The search pauses with the key that makes its result larger than this."""


class Found(NamedTuple):
    """Keys in order, and the key to go on from; that is empty at the end of the range."""

    keys: list[bytes]
    following: bytes


def search(
    keyspace: Keyspace,
    start: bytes,
    end: bytes | None,
    parts: Collection[bytes],
    most: int,
    most_seen: int,
) -> Generator[None, None, Found]:
    """The live keys of [start, end) that have all `parts` in them; ASCII letters match in either
    case. Pauses after `most` of them, or when it has looked at `most_seen` keys.
    """
    wanted = [part.lower() for part in parts]
    found: list[bytes] = []
    size = seen = 0
    while chunk := list(islice(keyspace.live(start, end), _CHUNK)):
        while len(chunk) > 1 and sum(map(len, chunk)) > _CHUNK_BYTES:
            del chunk[len(chunk) // 2 :]
        # One look at all of them together: most chunks lack a part.
        text = b"\0".join(chunk).lower()
        if all(part in text for part in wanted):
            for key in chunk:
                lower = key.lower()
                if all(part in lower for part in wanted):
                    found.append(key)
                    size += len(key)
                    if len(found) >= most or size > _MOST_BYTES:
                        return Found(found, key + b"\0")
        start = chunk[-1] + b"\0"
        seen += len(chunk)
        if seen >= most_seen:
            return Found(found, start)
        yield
    return Found(found, b"")
