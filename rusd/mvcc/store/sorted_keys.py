"""The sorted in-memory list of live keys."""

from collections import deque
from collections.abc import Callable

from sortedcontainers import SortedList

from rusd.runtime.cycle_collector import hide_containers
from rusd.runtime.steps import Steps


class SortedKeys(SortedList[bytes]):
    """A sorted list of keys that can remove a long contiguous slice quickly."""

    # Private attributes of sortedcontainers: the keys in short lists, the largest key of each list,
    # and a lazily built positional index.
    _lists: list[list[bytes]]
    _maxes: list[bytes]
    _index: list[int]
    _len: int
    _pos: Callable[[int], tuple[int, int]]

    def remove_slice(self, first: int, last: int) -> None:
        """Removes the keys at positions [first, last) in microseconds, however many they are.

        By contrast, `del` on a slice looks up each key or rebuilds the whole list.
        """
        if first >= last:
            return
        begin, start = self._pos(first)
        end, stop = self._pos(last - 1)
        kept = self._lists[begin][:start] + self._lists[end][stop + 1 :]
        self._lists[begin : end + 1] = [kept] if kept else []
        self._maxes[begin : end + 1] = kept[-1:]
        self._len -= last - first
        del self._index[:]

    def hide_from_collector(self) -> None:
        """Keeps the garbage collector from visiting each key. Later insertions create new lists, so
        call this before each collection.
        """
        hide_containers(self._lists)


def merge_sorted_runs(runs: deque[list[bytes]]) -> Steps[list[bytes]]:
    """Merges sorted lists incrementally, two per step. Ten times as fast as `heapq.merge`."""
    while len(runs) > 1:
        runs.append(sorted(runs.popleft() + runs.popleft()))
        yield None
    return runs[0]
