"""The operations on sorted keys agree with those on a plain list."""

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
