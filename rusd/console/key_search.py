"""Finds keys by substrings. All live keys are in memory, so a search does not read the disk."""

from collections.abc import Collection, Generator
from itertools import islice
from typing import Final, NamedTuple

from rusd.mvcc.keyspace import Keyspace

_CHUNK: Final = 1000
_CHUNK_BYTES: Final = 1 << 20
"""Limits a chunk, together with `_CHUNK_KEYS`. One chunk takes 0.5 ms, or 1 ms if all its keys
match.
"""
_MOST_BYTES: Final = 2 << 20
"""A page ends with the first key that takes it over this size."""


class Found(NamedTuple):
    """A page of matching keys in order. `next_key` resumes the search, and is empty at the end of
    the range.
    """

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
    """Returns the live keys in [start, end) that contain all `substrings`, ignoring ASCII case.

    The page ends after `limit` matches, or once `max_scanned` keys have been scanned. The generator
    yields after each chunk.
    """
    wanted = [part.lower() for part in parts]
    found: list[bytes] = []
    size = seen = 0
    while chunk := list(islice(keyspace.live(start, end), _CHUNK)):
        while len(chunk) > 1 and sum(map(len, chunk)) > _CHUNK_BYTES:
            del chunk[len(chunk) // 2 :]
        # Test the whole chunk first: most chunks lack one of the substrings.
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
