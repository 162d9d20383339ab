"""Usage by prefix has exact counts, and sizes that are estimated from each prefix's samples."""

from dataclasses import replace
from itertools import groupby
from statistics import mean

import pytest

from rusd.mvcc.store import key_usage
from rusd.mvcc.store.errors import TooManyGroupsError
from rusd.mvcc.store.key_usage import PrefixGrouping, PrefixUsage, compute_usage
from rusd.mvcc.store.limits import KEYSPACE_LIMITS
from rusd.runtime.steps import run_to_completion
from tests.support.mvcc.history_checks import check_usage
from tests.support.mvcc.modelled_store import LARGE, ModelledStore, numbered

ALL_KEYS = PrefixGrouping(b"")


def test_sorted_keys_are_split_into_runs_of_one_group() -> None:
    groups = {  # at depth 1 and 2
        b"/": (b"", b""),
        b"//a": (b"//", b"//"),
        b"/a": (b"", b""),
        b"a": (b"", b""),
        b"a/": (b"a/", b"a/"),
        b"a//": (b"a/", b"a//"),
        b"a/b": (b"a/", b"a/"),
        b"a/b/1": (b"a/", b"a/b/"),
        b"a/b/2/": (b"a/", b"a/b/"),
        b"a/c": (b"a/", b"a/"),
        b"a0": (b"", b""),
        b"b/1": (b"b/", b"b/"),
        b"b0": (b"", b""),
    }
    keys = list(groups)
    for depth in 1, 2:
        runs = PrefixGrouping(b"", depth).split_runs(keys)
        assert [(group, last - first) for group, first, last in runs] == [
            (group, len(list(run))) for group, run in groupby(x[depth - 1] for x in groups.values())
        ]
    unbounded = PrefixGrouping(b"\xff", 1, b"\xff\xff")
    assert list(unbounded.split_runs([b"\xff" * 4, b"\xff" * 5])) == [(b"\xff" * 4, 0, 2)]


def test_usage_of_few_keys_is_exact(store: ModelledStore) -> None:
    store.put(b"a", b"b/", b"b/x/1", b"b/y/1", b"b0", b"c/1", b"c/2", b"c/3", b"c/4", b"c/5")
    store.put(b"b/y/1", b"c/1", b"c/2", size=LARGE)
    store.put(b"b/y/1", b"b/z", size=9)
    store.delete(b"b/x/1", b"c/2")
    for keys in (b"a", b"b/"), (b"b/z", b"b0"), (b"c/3", b"c/4"):
        store.put(keys[0], size=len(keys[1]))  # a block is estimated from its first key
        store.put(keys[1], size=len(keys[0]))
        store.delete(*keys, in_bulk=True)
    for grouping in ALL_KEYS, PrefixGrouping(b"", 2), PrefixGrouping(b"b/"), PrefixGrouping(b"c/4"):
        check_usage(store.keyspace, store.model, grouping)
    counted = run_to_completion(compute_usage(store.keyspace, PrefixGrouping(b"c"), keys_only=True))
    assert counted == {b"c": PrefixUsage(keys=2)}


@pytest.mark.interpreted
@pytest.mark.parametrize("in_bulk", [False, True])
def test_sizes_are_estimated_from_every_third_row(
    store: ModelledStore, monkeypatch: pytest.MonkeyPatch, in_bulk: bool
) -> None:
    """A group without a sample is estimated from all samples."""
    monkeypatch.setattr(key_usage, "_MAX_SAMPLED_KEYS", 4)
    monkeypatch.setattr(key_usage, "_HISTORY_STRIDE_DIVISOR", 2)
    store.keyspace.limits = replace(KEYSPACE_LIMITS, max_history_stride=3, tombstone_stride=3)
    keys = [b"p%c/%d" % (group, number) for number, group in enumerate(b"abbbbcdddd")]
    store.put(b"a", b"b", b"z")
    for number, key in enumerate(keys):
        store.put(key, size=2**number)
    sizes = list(map(len, store.kvs(b"p", b"q")))

    def check(offset: int, *, is_live: bool) -> None:
        expected = {}
        for group, first, last in (b"pa/", 0, 1), (b"pb/", 1, 5), (b"pc/", 5, 6), (b"pd/", 6, 10):
            sampled = [sizes[at] for at in range(offset, last, 3) if at >= first]
            totals = last - first, mean(sampled or sizes[offset::3]) * (last - first)
            expected[group] = PrefixUsage(*totals) if is_live else PrefixUsage(0, 0, *totals)
        steps = compute_usage(
            store.keyspace, PrefixGrouping(b"p"), random_below=lambda count: range(count)[offset]
        )
        assert run_to_completion(steps) == expected

    for offset in range(3):
        check(offset, is_live=True)
    store.delete(*store.model.live, in_bulk=in_bulk)
    for offset in range(1 if in_bulk else 3):
        check(offset, is_live=False)


@pytest.mark.interpreted
def test_each_chunk_has_a_sample_and_is_checked_against_the_limit(
    store: ModelledStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(key_usage, "_ROWS_PER_CHUNK", 3)
    monkeypatch.setattr(key_usage, "_MAX_SAMPLED_KEYS", 2)
    monkeypatch.setattr(key_usage, "_HISTORY_STRIDE_DIVISOR", 1)
    monkeypatch.setattr(key_usage, "_MAX_PREFIX_GROUPS", 2)
    keys = numbered(b"a/", 5) + numbered(b"b/", 5)
    store.put(*keys, *keys)
    size = 5 * len(store.kvs()[0])
    steps = compute_usage(store.keyspace, ALL_KEYS, random_below=lambda count: count - 1)
    assert run_to_completion(steps) == dict.fromkeys((b"a/", b"b/"), PrefixUsage(5, size, 5, size))
    assert len(list(compute_usage(store.keyspace, ALL_KEYS, keys_only=True))) == 4
    for state in "live", "deleted", "deleted in bulk":
        store.put(b"c/")
        store.compact(store.model.revision)
        store.harness.compact_physically()
        if state != "live":
            store.delete(b"c/", in_bulk=state == "deleted in bulk")
        with pytest.raises(TooManyGroupsError):
            run_to_completion(compute_usage(store.keyspace, ALL_KEYS, keys_only=state == "live"))


def test_rows_that_are_removed_during_the_scan_have_no_size(store: ModelledStore) -> None:
    store.put(*[b"a"] * 3, b"b")
    store.delete(b"b", in_bulk=True)

    def remove_everything(_: int) -> int:
        if store.model.live:
            store.delete(b"a")
            store.backend.events.delete_range(b"", b"\xff")
        return 0

    steps = compute_usage(store.keyspace, ALL_KEYS, random_below=remove_everything)
    assert run_to_completion(steps) == {b"": PrefixUsage(1, 0, 2, 0)}
