"""Which rows the threads fetch from a slow disk, and how many at once."""

from collections.abc import Iterator
from itertools import pairwise
from typing import Any

import pytest

from rusd.mvcc.execution.prefetch import RangeSlice, SelectionSlice, load_values
from rusd.mvcc.execution.ranges import read_range
from rusd.mvcc.execution.read_only_txn import read_only_txn
from rusd.mvcc.execution.txn import TxnPlan
from rusd.mvcc.store.keyspace import Keyspace
from rusd.pb.rpc_pb2 import Compare, RangeRequest
from tests.support.mvcc.keyspace_harness import KeyspaceHarness, sending_to
from tests.support.mvcc.numbered_keys import put_numbered
from tests.support.mvcc.slow_disk import SlowDisk, TickingClock
from tests.support.prefix_quota_requests import txn

_QUARTER_MIB = 1 << 18


def fetch_sizes(keyspace: Keyspace, steps: Iterator[object]) -> list[int]:
    """Runs `steps` on a slow disk, and returns the number of rows of each fetch."""
    disk = SlowDisk(keyspace)
    keyspace.disk.start(disk, delay_read=lambda: None)  # also fetches what RocksDB has in memory
    disk.release()
    totals = {0, *(disk.row_count for _ in steps), disk.row_count}
    return [after - before for before, after in pairwise(sorted(totals))]


def cached(keyspace: Keyspace, keys: list[bytes]) -> list[bytes]:
    return list(filter(keyspace.state.is_cached, keys))


def test_values_are_loaded_as_far_as_the_cache_has_room(keyspace: Keyspace) -> None:
    keys = put_numbered(keyspace, 5, 10_000)
    keyspace.get(keys[0])
    keyspace.resize_cache(2 * 20_000)
    assert not list(load_values(keyspace, [b"missing", *keys]))
    assert cached(keyspace, keys[1:]) == keys[1:3]
    keyspace.resize_cache(2 * 9_999)
    assert not list(load_values(keyspace, keys[3:]))
    assert not cached(keyspace, keys[3:])


def test_loading_skips_unreadable_values_and_stops_at_a_snapshot(harness: KeyspaceHarness) -> None:
    keyspace = harness.keyspace
    keys = put_numbered(keyspace, 4, 2000)
    keyspace.backend.events.delete(next(keyspace.backend.events.keys()))
    keyspace.now = TickingClock(1.0)
    steps = load_values(keyspace, keys)
    for _ in range(2):
        next(steps)
    assert cached(keyspace, keys) == [keys[1]]
    harness.install_snapshot(harness.copy())
    assert not list(steps)


@pytest.mark.parametrize(
    ("count", "size", "fetches"), [(257, 2000, [128, 128, 1]), (11, _QUARTER_MIB, [5, 5, 1])]
)
def test_fetches_are_bounded_in_rows_and_bytes(
    keyspace: Keyspace, count: int, size: int, fetches: list[int]
) -> None:
    keys = put_numbered(keyspace, count, size)
    assert fetch_sizes(keyspace, load_values(keyspace, [b"missing", *keys])) == fetches
    assert cached(keyspace, keys) == keys
    rows = [(key, keyspace.state.index.get(key) or b"") for key in keys]
    scan = RangeSlice(keyspace, reads_values=True)
    steps = (each for key in [b"a", *keys] for each in scan.pause_after_key(key, count))
    assert fetch_sizes(keyspace, steps) == fetches
    selection = SelectionSlice(keyspace, rows, reads_values=True)
    steps = (each for left in range(count, 0, -1) for each in selection.pause_after(b"", left))
    assert fetch_sizes(keyspace, steps) == fetches


def test_scans_fetch_only_the_large_values_that_they_will_read(keyspace: Keyspace) -> None:
    """Each reads its first value before it pauses."""

    def read(**options: Any) -> Iterator[object]:
        send = options.pop("send", None)
        return read_range(keyspace, RangeRequest(key=b"k", range_end=b"m", **options), send=send)

    def compare(target: Any) -> Iterator[object]:
        each = Compare(key=b"k", range_end=b"m", target=target, result="NOT_EQUAL")
        return read_only_txn(keyspace, TxnPlan(txn(compare=[each])))

    put_numbered(keyspace, 20, 2000)
    put_numbered(keyspace, 5, 10, b"l")
    keyspace.now = TickingClock(1.0)
    cases = [
        (read(), [19]),
        (read(limit=5), [4]),
        (read(limit=5, send=sending_to([])), [4]),
        (read(keys_only=True), []),
        (read(keys_only=True, revision=2), [19]),
        (read(keys_only=True, sort_target="MOD"), []),
        (read(keys_only=True, sort_target="VALUE"), [19]),
        (read(limit=5, sort_target="MOD"), [4]),
        (compare("VALUE"), [19]),
        (compare("MOD"), []),
    ]
    assert [fetch_sizes(keyspace, steps) for steps, _ in cases] == [sizes for _, sizes in cases]
    rows = [(b"small", bytes(100)), (b"k0000", keyspace.state.index.get(b"k0000") or b"")]
    selection = SelectionSlice(keyspace, rows, reads_values=True)
    assert fetch_sizes(keyspace, selection.pause_after(b"", 2)) == [1]
    assert list(selection.pause_after(b"", 1)) == [None]
