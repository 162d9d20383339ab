"""The operations on sorted keys agree with those on a plain list."""

import gc
import sys
from collections import deque

from hypothesis import given
from hypothesis import strategies as st

from rusd.mvcc.store.sorted_keys import SortedKeys, merge_sorted_runs
from rusd.runtime.steps import run_to_completion

POSITIONS = st.integers(0, 6000)


@given(st.integers(0, 6000), st.lists(st.tuples(POSITIONS, POSITIONS), max_size=6))
def test_remove_slice_matches_plain_list(number: int, slices: list[tuple[int, int]]) -> None:
    keys = SortedKeys(b"%05d" % each for each in range(number))
    plain = list(keys)
    for one, other in slices:
        first, last = sorted((min(one, len(plain)), min(other, len(plain))))
        keys.hide_from_collector()
        keys.remove_slice(first, last)
        del plain[first:last]
        for added in (b"%05d+" % one, b"%05d-" % other):
            keys.add(added)
            plain = sorted([*plain, added])
        assert list(keys) == plain
        assert [keys.bisect_left(key) for key in plain[:3]] == [plain.index(k) for k in plain[:3]]
        assert len(keys) == len(plain)


def test_merged_runs_are_sorted() -> None:
    keys = [b"%02d" % number for number in range(20)]
    for count in range(1, 6):
        runs = deque(keys[first::count] for first in range(count))
        assert run_to_completion(merge_sorted_runs(runs)) == keys


def test_hidden_keys_are_not_visited_and_are_still_freed_with_a_cycle() -> None:
    key = b"%05d" % 1
    references = sys.getrefcount(key)
    keys = SortedKeys([key])
    for first in (2, 3000):
        for number in range(first, first + 2500):
            keys.add(b"%05d" % number)
        last = keys[-2]
        assert any(isinstance(each, list) for each in gc.get_referrers(last))
        keys.hide_from_collector()
        assert not any(isinstance(each, list) for each in gc.get_referrers(last))
    keys.itself = keys
    del keys
    gc.collect()
    assert sys.getrefcount(key) == references
