"""Remembers how many keys a range had at an earlier revision, which never changes.

Kubernetes reads a list in pages, all at one revision, and each page reports how many keys remain.
"""

from collections import OrderedDict
from typing import Final, NamedTuple

_MAX_BYTES: Final = 1 << 20
_ENTRY_OVERHEAD_BYTES: Final = 400


class KnownCount(NamedTuple):
    """The number of keys from `start` to the end of a range."""

    start: bytes
    key_count: int
    first_key: bytes
    """None of these keys is less than this one."""


class RangeCounts:
    """An LRU cache with one count for each revision and end of a range."""

    def __init__(self) -> None:
        self._counts: OrderedDict[tuple[int, bytes | None], KnownCount] = OrderedDict()
        self._size_bytes = 0

    def get(self, revision: int, end: bytes | None) -> KnownCount | None:
        return self._counts.get((revision, end))

    def put(self, revision: int, end: bytes | None, known: KnownCount) -> None:
        if (previous := self._counts.pop((revision, end), None)) is not None:
            self._size_bytes -= _entry_bytes(previous, end)
        self._counts[revision, end] = known
        self._size_bytes += _entry_bytes(known, end)
        while self._size_bytes > _MAX_BYTES:
            (_, oldest_end), oldest = self._counts.popitem(last=False)
            self._size_bytes -= _entry_bytes(oldest, oldest_end)


def _entry_bytes(known: KnownCount, end: bytes | None) -> int:
    return _ENTRY_OVERHEAD_BYTES + len(known.start) + len(known.first_key) + len(end or b"")
