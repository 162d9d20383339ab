"""The interval tree agrees with a linear search, and needs few comparisons."""

from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rusd import is_compiled
from rusd.mvcc.watch import interval_tree
from rusd.mvcc.watch.interval_tree import IntervalTree

Range = tuple[bytes, bytes | None]

keys = st.binary(max_size=3).map(lambda key: bytes(byte % 5 for byte in key))
ranges = st.one_of(
    st.tuples(keys, st.one_of(keys, keys, keys, st.none())),
    keys.map(lambda key: (key, key + b"\x00")),
).filter(lambda pair: pair[1] is None or pair[0] < pair[1])


@pytest.fixture(autouse=True)
def small_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes nodes tiny, so that short tests build trees of many levels."""
    if is_compiled():
        return  # that build inlines what follows, and is tested with the real sizes
    monkeypatch.setattr(interval_tree, "_MAX_NODE_ENTRIES", 3)
    monkeypatch.setattr(interval_tree, "_MAX_DISJOINT_RANGES", 4)


def ranges_containing(present: set[Range], key: bytes) -> list[Range]:
    return [each for each in present if each[0] <= key and (each[1] is None or key < each[1])]


@pytest.mark.medium
@given(st.lists(ranges, max_size=60), keys)
def test_interval_tree_finds_exactly_the_containing_ranges(
    changes: list[Range], key: bytes
) -> None:
    """Each step removes its range if it is present, and adds it otherwise."""
    index: IntervalTree[Range] = IntervalTree()
    present: set[Range] = set()
    for change in changes:
        if change in present:
            present.remove(change)
            index.remove(*change)
        else:
            present.add(change)
            index.add(*change, change)
        for looked_up in {key, change[0], change[1] or b"\xff"}:
            found = index.find(looked_up)
            assert len(found) == len(set(found)), "a range twice"
            assert set(found) == set(ranges_containing(present, looked_up))
    for left in present:
        index.remove(*left)
    assert not index.find(key)


def test_tree_of_many_levels_agrees_with_a_linear_search_as_it_grows_and_shrinks() -> None:
    random = Random(0)
    bounds = [bytes([number]) for number in range(60)]
    starts = [random.randrange(50) for _ in range(300)]
    added = list(dict.fromkeys((bounds[at], bounds[at + random.randint(1, 9)]) for at in starts))
    index: IntervalTree[Range] = IntervalTree()
    present: set[Range] = set()
    for change in added + random.sample(added, len(added)):
        if change in present:
            index.remove(*change)
        else:
            index.add(*change, change)
        present ^= {change}
        for key in *change, random.choice(bounds):
            assert Counter(index.find(key)) == Counter(ranges_containing(present, key))


class ComparisonCountingKey(bytes):
    """Counts the comparisons of keys, which are the main cost of an index."""

    number = 0

    def __lt__(self, other: Any) -> bool:
        ComparisonCountingKey.number += 1
        return bytes.__lt__(self, other)

    def __gt__(self, other: Any) -> bool:
        ComparisonCountingKey.number += 1
        return bytes.__gt__(self, other)


RANGE_COUNT = 3000


@pytest.mark.parametrize(
    "make",
    [
        pytest.param(lambda n: (b"b%04d" % n, b"y%04d" % (RANGE_COUNT - n)), id="nested"),
        pytest.param(lambda n: (b"b%04d" % n, b"b%04d" % (n + 50)), id="overlapping"),
        pytest.param(lambda n: (b"b%04d" % n, b"z"), id="one end"),
        pytest.param(lambda n: (b"b%04d" % n, None), id="without end"),
        pytest.param(lambda n: (b"b%04d" % n, b"b%04d~" % n), id="disjoint"),
    ],
)
@pytest.mark.medium
def test_interval_tree_needs_few_comparisons_for_thousands_of_ranges(
    monkeypatch: pytest.MonkeyPatch, make: Callable[[int], Range]
) -> None:
    """This covers add, remove and find, for every kind of overlap."""
    monkeypatch.undo()
    index: IntervalTree[int] = IntervalTree()

    def comparisons(work: Callable[[], object]) -> int:
        ComparisonCountingKey.number = 0
        work()
        return ComparisonCountingKey.number

    def counted(number: int) -> Range:
        start, end = make(number)
        return ComparisonCountingKey(start), None if end is None else ComparisonCountingKey(end)

    def add_all() -> None:
        for number in order:
            index.add(*counted(number), number)

    def remove_all() -> None:
        for number in order:
            index.remove(*counted(number))

    order = list(range(RANGE_COUNT))
    Random(1).shuffle(order)
    max_comparisons = 80 * RANGE_COUNT
    assert comparisons(add_all) < max_comparisons
    assert not index.find(b"a")
    assert comparisons(lambda: index.find(ComparisonCountingKey(b"a"))) < 100
    middle = ComparisonCountingKey(b"b%04d" % (RANGE_COUNT // 2))
    found = index.find(middle)
    assert sorted(found) == [n for n in range(RANGE_COUNT) if ranges_containing({make(n)}, middle)]
    assert comparisons(lambda: index.find(middle)) < 200 + 4 * len(found)
    assert comparisons(remove_all) < max_comparisons
