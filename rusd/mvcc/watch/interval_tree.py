"""An interval tree that finds all key ranges that contain a given key.

With n ranges and k matches, a lookup takes about O(log n + k).
"""

from bisect import bisect_left, bisect_right
from typing import Final, Generic, TypeVar

T = TypeVar("T")

_MAX_NODE_ENTRIES: Final = 32
"""Maximum number of entries in a tree node."""
_MAX_DISJOINT_RANGES: Final = 1 << 14
"""The most ranges kept in the sorted list of non-overlapping ranges. Further ones go into the tree,
because a list insert takes linear time.
"""


class IntervalTree(Generic[T]):
    """Maps key ranges [start, end) to items, and finds the ranges that contain a key.

    An `end` of None means unbounded. Only overlapping ranges need the tree; the common kinds are
    kept in faster structures.
    """

    def __init__(self) -> None:
        self._single_key_items: dict[bytes, T] = {}
        """The item of each range that covers exactly one key, by that key."""
        self._unbounded_starts: list[bytes] = []
        self._unbounded_items: list[T] = []
        """The items of the ranges that have no upper bound, sorted by start key."""
        self._disjoint_starts: list[bytes] = []
        self._disjoint_ranges: dict[bytes, tuple[bytes, T]] = {}
        """Maps start key to (end key, item), for ranges that do not overlap each other.

        In most clusters, watchers have no other ranges. A lookup takes 0.3 us here and 4 us in the
        tree.
        """
        self._root: _Node[T] = _Node([], [], [], [])
        """The root of the B-tree for the ranges that fit none of the faster structures, mainly
        overlapping ones.
        """

    def add(self, start: bytes, end: bytes | None, item: T) -> None:
        """Adds a range, which must be new and not empty."""
        if end is None:
            position = bisect_left(self._unbounded_starts, start)
            self._unbounded_starts.insert(position, start)
            self._unbounded_items.insert(position, item)
        elif is_single_key(start, end):
            self._single_key_items[start] = item
        else:
            self._add_bounded(start, end, item)

    def _add_bounded(self, start: bytes, end: bytes, item: T) -> None:
        starts = self._disjoint_starts
        disjoint = self._disjoint_ranges
        position = bisect_right(starts, start)
        if position and (preceding := disjoint[starts[position - 1]])[0] > start:
            if preceding[0] < end:
                self._add_to_tree(start, end, item)
                return
            # Move the enclosing range to the tree instead. Otherwise one range that covers all
            # others would force them all into the tree.
            position -= 1
            enclosing_start = starts.pop(position)
            del disjoint[enclosing_start]
            self._add_to_tree(enclosing_start, *preceding)
        elif (position < len(starts) and starts[position] < end) or len(
            starts
        ) >= _MAX_DISJOINT_RANGES:
            self._add_to_tree(start, end, item)
            return
        starts.insert(position, start)
        disjoint[start] = end, item

    def _add_to_tree(self, start: bytes, end: bytes, item: T) -> None:
        left = self._root
        right = left.add((start, end), item)
        if right is not None:
            self._root = _Node(
                [left.ranges[0], right.ranges[0]], [max(left.ends), max(right.ends)], [left, right]
            )

    def remove(self, start: bytes, end: bytes | None) -> None:
        """Removes a range, which must be present."""
        if end is None:
            position = bisect_left(self._unbounded_starts, start)
            del self._unbounded_starts[position], self._unbounded_items[position]
        elif is_single_key(start, end):
            del self._single_key_items[start]
        elif start in self._disjoint_ranges and self._disjoint_ranges[start][0] == end:
            del (
                self._disjoint_ranges[start],
                self._disjoint_starts[bisect_left(self._disjoint_starts, start)],
            )
        else:
            self._root.remove((start, end))
            while len(self._root.children) == 1:
                self._root = self._root.children[0]

    def find(self, key: bytes) -> list[T]:
        """Returns the items of all ranges that contain `key`."""
        found = self._unbounded_items[: bisect_right(self._unbounded_starts, key)]
        if key in self._single_key_items:
            found.append(self._single_key_items[key])
        if position := bisect_right(self._disjoint_starts, key):
            end, item = self._disjoint_ranges[self._disjoint_starts[position - 1]]
            if end > key:
                found.append(item)
        if self._root.ranges:
            self._root.find(key, (key + b"\x00",), found)
        return found


def is_single_key(start: bytes, end: bytes | None) -> bool:
    """Returns whether the range [start, end) contains exactly one key."""
    return end == start + b"\x00"


class _Node(Generic[T]):
    """A B-tree node whose entries are sorted by key range. Each entry also stores the greatest
    range end below it, so that a search can skip subtrees.

    A search visits at most one child per tree level without a match. Underfull nodes are not
    merged; they are removed when empty.
    """

    __slots__ = ("children", "ends", "items", "ranges")

    def __init__(
        self,
        ranges: list[tuple[bytes, bytes]],
        ends: list[bytes],
        children: "list[_Node[T]]",
        items: list[T] | None = None,
    ) -> None:
        self.ranges = ranges
        """The sort keys: in a leaf, the (start, end) range of each item; in an inner node, the
        smallest range under each child.
        """
        self.ends = ends
        """In a leaf, the end key of each range; in an inner node, the greatest end key under each
        child.
        """
        self.children = children
        """The child nodes. Empty in a leaf."""
        self.items = items or []
        """In a leaf, the item stored for each range. Empty in an inner node."""

    def add(self, new: tuple[bytes, bytes], item: T) -> "_Node[T] | None":
        """Adds a range. Returns the right half of the node if it had to be split."""
        position = bisect_right(self.ranges, new)
        if not self.children:
            self.ranges.insert(position, new)
            self.ends.insert(position, new[1])
            self.items.insert(position, item)
        else:
            position = max(position - 1, 0)
            child = self.children[position]
            right = child.add(new, item)
            self._update_child_bounds(position)
            if right is not None:
                self.ranges.insert(position + 1, right.ranges[0])
                self.ends.insert(position + 1, max(right.ends))
                self.children.insert(position + 1, right)
        return self._split() if len(self.ranges) > _MAX_NODE_ENTRIES else None

    def _split(self) -> "_Node[T]":
        half = len(self.ranges) // 2
        right = _Node(self.ranges[half:], self.ends[half:], self.children[half:], self.items[half:])
        del self.ranges[half:], self.ends[half:], self.children[half:], self.items[half:]
        return right

    def remove(self, old: tuple[bytes, bytes]) -> None:
        position = bisect_right(self.ranges, old) - 1
        if self.children:
            child = self.children[position]
            child.remove(old)
            if child.ranges:
                self._update_child_bounds(position)
                return
            del self.children[position]
        else:
            del self.items[position]
        del self.ranges[position], self.ends[position]

    def _update_child_bounds(self, position: int) -> None:
        child = self.children[position]
        self.ranges[position] = child.ranges[0]
        self.ends[position] = max(child.ends)

    def find(self, key: bytes, upper_bound: tuple[bytes], found: list[T]) -> None:
        """Appends to `found` the items of all ranges that contain `key`.

        `upper_bound` sorts after all ranges that start at or before the key, and before all others.
        """
        last = bisect_left(self.ranges, upper_bound)
        if self.children:
            for child, end in zip(self.children[:last], self.ends, strict=False):
                if end > key:
                    child.find(key, upper_bound, found)
        else:
            found += [
                item for item, end in zip(self.items[:last], self.ends, strict=False) if end > key
            ]
