"""The order in which unsynced watchers are served."""

import sys
from collections import Counter

import pytest

from rusd.mvcc.watch.catch_up_queue import CatchUpQueue

_LAST_REVISION = 100


def drain(queue: CatchUpQueue[str, str], max_count: int = 2) -> list[str]:
    """Serves the oldest revision first, and returns the nonempty groups of watchers."""
    groups = []
    while queue:
        groups.append("".join(queue.take(max_count, _LAST_REVISION)))
    return list(filter(None, groups))


def test_streams_take_turns_within_a_revision() -> None:
    queue: CatchUpQueue[str, str] = CatchUpQueue(lambda _: False, lambda _: 1)
    for stream, revision, watchers in ("s", 5, "z"), ("s", 3, "abcde"), ("t", 3, "xy"):
        for watcher in watchers:
            queue.add(stream, revision, watcher)
    assert drain(queue) == ["ab", "xy", "cd", "e", "z"]
    queue.on_writable("s")
    assert not queue


def test_congested_stream_waits_until_it_is_writable() -> None:
    congested = {"s"}
    queue: CatchUpQueue[str, str] = CatchUpQueue(congested.__contains__, lambda _: 1)
    for stream, revision, watcher in ("s", 1, "a"), ("s", 2, "b"), ("t", 2, "x"):
        queue.add(stream, revision, watcher)
    assert drain(queue) == ["x"]
    congested.clear()
    queue.on_writable("s")
    assert drain(queue) == ["a", "b"]


def test_discarded_watchers_are_not_served_and_their_streams_are_released() -> None:
    congested: list[object] = []
    queue: CatchUpQueue[object, str] = CatchUpQueue(congested.__contains__, lambda _: 1)
    streams = [object() for _ in range(3)]
    references = list(map(sys.getrefcount, streams))
    for number, revision, watcher in (0, 1, "a"), (0, 1, "b"), (1, 1, "x"), (2, 2, "z"):
        queue.add(streams[number], revision, watcher)
    for number, revision, watcher in (0, 1, "a"), (0, 1, "a"), (0, 7, "c"), (1, 1, "x"):
        queue.discard(streams[number], revision, watcher)
    queue.discard_stream(streams[2])
    congested.append(streams[1])
    assert [queue.take(9, _LAST_REVISION) for _ in range(3)] == [["b"], [], []]
    queue.on_writable(congested.pop())
    assert not queue
    assert list(map(sys.getrefcount, streams)) == references


def test_newest_watchers_get_a_quarter_of_the_time_and_none_is_saved_up() -> None:
    queue: CatchUpQueue[str, int] = CatchUpQueue(lambda _: False, lambda _: 1)

    def serve(count: int, duration_s: float) -> Counter[int]:
        served: Counter[int] = Counter()
        for _ in range(count):
            (revision,) = queue.take(1, _LAST_REVISION)
            queue.add("s", revision, revision)
            queue.charge(duration_s)
            served[revision] += 1
        return served

    queue.add("s", 1, 1)
    serve(10, 100.0)
    queue.add("s", 3, 3)
    assert serve(40, 0.25) == {1: 30, 3: 10}
    queue.add("s", 2, 2)
    assert serve(40, 0.0) == {1: 20, 3: 20}, "if the clock is too coarse, they alternate"


@pytest.mark.parametrize(
    ("counts", "shortest"),
    [
        pytest.param({"new": 1, "wide": 1, "narrow": 1}, "new", id="fewest revisions"),
        pytest.param({"new": 9, "wide": 2, "narrow": 1}, "new", id="a few more watchers"),
        pytest.param({"new": 11, "wide": 2, "narrow": 1}, "narrow", id="many more watchers"),
        pytest.param({"new": 99, "wide": 3, "narrow": 2}, "narrow", id="none has only one"),
    ],
)
def test_shortest_catch_up_has_the_fewest_missed_revisions_times_watchers(
    counts: dict[str, int], shortest: str
) -> None:
    queue: CatchUpQueue[str, str] = CatchUpQueue(lambda _: False, lambda s: counts.get(s, 1))
    for stream, missed in ("old", 99), ("older", 100), ("wide", 10), ("narrow", 10), ("new", 1):
        queue.add(stream, _LAST_REVISION + 1 - missed, stream)
    assert queue.take(1, _LAST_REVISION) == ["older"]
    queue.charge(1.0)
    assert queue.take(1, _LAST_REVISION) == [shortest]


def test_search_for_the_shortest_catch_up_is_bounded() -> None:
    compared: list[str] = []

    def count_unsynced(stream: str) -> int:
        compared.append(stream)
        return 10_000

    queue: CatchUpQueue[str, int] = CatchUpQueue(lambda _: False, count_unsynced)
    for revision in range(10_000):
        queue.add("s", revision, revision)
    assert queue.take(1, 10_000) == [0]
    queue.charge(1.0)
    assert queue.take(1, 10_000) == [9999]
    assert len(compared) < 5000
