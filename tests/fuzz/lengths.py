"""Lengths at which compiled code overflows a machine integer, and interpreted code does not."""

from collections.abc import Iterator
from random import Random
from typing import Final

from rusd.mvcc.store.encoding import varint

_HUGE_VARINTS: Final = [
    varint((1 << bits) + offset) for bits in (31, 32, 62, 63, 64) for offset in (-30, -1, 0)
]


def with_huge_lengths(message: bytes) -> Iterator[bytes]:
    """Yields a protobuf message with each of its bytes replaced by each huge varint."""
    for at in range(len(message)):
        for huge in _HUGE_VARINTS:
            yield message[:at] + huge + message[at + 1 :]


def with_random_huge_lengths(message: bytes, random: Random) -> bytes:
    """Replaces up to three early bytes, mostly those where nested messages have their lengths."""
    for at in sorted(random.choices((1, 3, 5, random.randrange(40)), k=3), reverse=True):
        message = message[:at] + random.choice(_HUGE_VARINTS) + message[at + 1 :]
    return message + bytes(random.choice((0, 5000)))
