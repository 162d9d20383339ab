"""Key intervals, for checking a request against the union of a user's permissions.

A permission for a single key is the interval from that key to the next possible key.
"""

from bisect import bisect_right
from collections.abc import Iterable
from typing import Final

UNBOUNDED_END: Final = b"\0"
"""The `range_end` that means "all keys from `key` on"."""


def is_valid_range(key: bytes, range_end: bytes) -> bool:
    r"""Returns whether a permission's key range is valid: `key` is not empty, and `range_end` is
    empty, `\0` or greater than `key`.
    """
    return bool(key) and (range_end in (b"", UNBOUNDED_END) or key < range_end)


class IntervalSet:
    """An immutable union of key ranges. Adjacent ranges merge: [a, b) and [b, c) cover [a, c)."""

    __slots__ = ("__weakref__", "_ends", "_starts")

    def __init__(self, ranges: Iterable[tuple[bytes, bytes]]) -> None:
        """`ranges` are (key, range_end) pairs, in any order."""
        self._starts: list[bytes] = []
        self._ends: list[bytes | None] = []
        """The exclusive end key of each merged interval. None means no upper bound, which only the
        last interval can have.
        """
        for start, end in sorted(map(_bounds, ranges), key=lambda bounds: bounds[0]):
            last = self._ends[-1] if self._ends else b""
            if self._ends and (last is None or start <= last):
                if last is not None and (end is None or end > last):
                    self._ends[-1] = end
            else:
                self._starts.append(start)
                self._ends.append(end)

    def covers(self, key: bytes, range_end: bytes) -> bool:
        """Returns whether the set contains every key of the etcd range (`key`, `range_end`).

        Even for a range with no keys, `key` itself must be in the set.
        """
        # This is the fast path for a single key, which is what nearly every request names.
        if not range_end:
            position = bisect_right(self._starts, key) - 1
            if position < 0:
                return False
            last = self._ends[position]
            return last is None or key < last
        start, end = _bounds((key, range_end))
        position = bisect_right(self._starts, start) - 1
        if position < 0:
            return False
        last = self._ends[position]
        return last is None or (end is not None and start < last and end <= last)


def _bounds(key_range: tuple[bytes, bytes]) -> tuple[bytes, bytes | None]:
    """Converts (key, range_end) to a start and an exclusive end, which is None if unbounded."""
    key, range_end = key_range
    if not range_end:
        return key, key + b"\0"
    return key, None if range_end == UNBOUNDED_END else range_end
