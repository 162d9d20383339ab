"""The interval set agrees with a brute-force set of all possible keys."""

from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rusd.auth.permissions import IntervalSet, is_valid_range

_LETTERS = b"\0ab\xff"
KEYS = sorted(bytes(letters) for size in (1, 2, 3) for letters in product(_LETTERS, repeat=size))
"""All keys of up to three bytes over a four-byte alphabet.

Range bounds have at most two bytes, so there are keys on both sides of each bound and gaps show.
"""

keys = st.sampled_from([key for key in KEYS if len(key) < 3])
ends = st.one_of(st.just(b""), st.just(b"\0"), keys)
valid_ranges = st.tuples(keys, ends).filter(lambda pair: is_valid_range(*pair))


def keys_in_range(key: bytes, range_end: bytes) -> set[bytes]:
    """Returns the keys in a range, by the definition in etcd's API."""
    if not range_end:
        return {key}
    if range_end == b"\0":
        return {each for each in KEYS if each >= key}
    return {each for each in KEYS if key <= each < range_end}


@given(st.lists(valid_ranges, max_size=6), keys, ends)
def test_interval_set_covers_range_iff_it_covers_every_key(
    ranges: list[tuple[bytes, bytes]], key: bytes, range_end: bytes
) -> None:
    allowed = {each for pair in ranges for each in keys_in_range(*pair)}
    requested = keys_in_range(key, range_end) or {key}
    assert IntervalSet(ranges).covers(key, range_end) == (requested <= allowed)


@pytest.mark.parametrize(
    ("ranges", "key", "range_end", "covered"),
    [
        # A permission for one key does not cover the keys after it.
        ([(b"b", b"")], b"b\0", b"", False),
        ([(b"b", b"")], b"b", b"b\0", True),
        ([(b"b", b"")], b"b", b"b\0\0", False),
        # Adjacent ranges count as one.
        ([(b"a", b"b"), (b"b", b"c")], b"a", b"c", True),
        ([(b"a", b"b"), (b"b\0", b"c")], b"a", b"c", False),
        ([(b"a", b""), (b"a\0", b"c")], b"a", b"c", True),
        # A range may lie within another, extend it, or be the last of several.
        ([(b"a", b"e"), (b"b", b"c")], b"a", b"e", True),
        ([(b"a", b"c"), (b"b", b"\0")], b"a", b"\0", True),
        ([(b"a", b"\0"), (b"b", b"c")], b"a", b"\0", True),
        ([(b"a", b"b"), (b"c", b"e"), (b"d", b"f")], b"c", b"f", True),
        ([(b"a", b"b"), (b"c", b"e"), (b"d", b"f")], b"b", b"", False),
        # An unbounded permission covers all later keys; only it covers an unbounded range.
        ([(b"b", b"\0")], b"\xff\xff\xff", b"", True),
        ([(b"a", b"\xff\xff")], b"a", b"\0", False),
        # The end is exclusive.
        ([(b"a", b"c")], b"c", b"", False),
        # The empty key is before every key that can be granted.
        ([(b"\0", b"\0")], b"", b"\0", False),
        ([(b"\0", b"\0")], b"", b"", False),
        # For an empty range, its start key decides. As observed on etcd 3.5.30.
        ([(b"c", b"f")], b"e", b"d", True),
        ([(b"c", b"f")], b"d", b"a", True),
        ([(b"c", b"f")], b"f", b"f", False),
    ],
)
def test_interval_set_boundary_cases(
    ranges: list[tuple[bytes, bytes]], key: bytes, range_end: bytes, covered: bool
) -> None:
    assert IntervalSet(ranges).covers(key, range_end) is covered


def test_permission_range_validation() -> None:
    good = {(b"a", b""), (b"a", b"b"), (b"a", b"\0"), (b"\0", b"\0")}
    bad = {(b"a", b"a"), (b"b", b"a"), (b"z", b"\0\0"), (b"", b""), (b"", b"a"), (b"", b"\0")}
    assert {pair for pair in good | bad if is_valid_range(*pair)} == good
