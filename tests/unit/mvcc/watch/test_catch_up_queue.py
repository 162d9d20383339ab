"""The order in which unsynced watchers are served."""

import sys
from collections import Counter

from rusd.mvcc.watch.catch_up_queue import CatchUpQueue


def drain(queue: CatchUpQueue[str, str], max_count: int = 2) -> list[str]:
    """Serves the oldest revision first, and returns the nonempty groups of watchers."""
    groups = []
    while queue:
        groups.append("".join(queue.take(max_count)))
    return list(filter(None, groups))


def test_streams_take_turns_within_a_revision() -> None:
    queue: CatchUpQueue[str, str] = CatchUpQueue(lambda _: False)
    for stream, revision, watchers in ("s", 5, "z"), ("s", 3, "abcde"), ("t", 3, "xy"):
        for watcher in watchers:
            queue.add(stream, revision, watcher)
    assert drain(queue) == ["ab", "xy", "cd", "e", "z"]
    queue.on_writable("s")
    assert not queue


def test_congested_stream_waits_until_it_is_writable() -> None:
    congested = {"s"}
    queue: CatchUpQueue[str, str] = CatchUpQueue(congested.__contains__)
    for stream, revision, watcher in ("s", 1, "a"), ("s", 2, "b"), ("t", 2, "x"):
        queue.add(stream, revision, watcher)
    assert drain(queue) == ["x"]
    congested.clear()
    queue.on_writable("s")
    assert drain(queue) == ["a", "b"]


def test_discarded_watchers_are_not_served_and_their_streams_are_released() -> None:
    congested: list[object] = []
    queue: CatchUpQueue[object, str] = CatchUpQueue(congested.__contains__)
    streams = [object() for _ in range(3)]
    references = list(map(sys.getrefcount, streams))
    for number, revision, watcher in (0, 1, "a"), (0, 1, "b"), (1, 1, "x"), (2, 2, "z"):
        queue.add(streams[number], revision, watcher)
    for number, revision, watcher in (0, 1, "a"), (0, 1, "a"), (0, 7, "c"), (1, 1, "x"):
        queue.discard(streams[number], revision, watcher)
    queue.discard_stream(streams[2])
    congested.append(streams[1])
    assert [queue.take(9) for _ in range(3)] == [["b"], [], []]
    queue.on_writable(congested.pop())
    assert not queue
    assert list(map(sys.getrefcount, streams)) == references


def test_newest_watchers_get_a_quarter_of_the_time_and_none_is_saved_up() -> None:
    queue: CatchUpQueue[str, int] = CatchUpQueue(lambda _: False)

    def serve(count: int, duration_s: float) -> Counter[int]:
        served: Counter[int] = Counter()
        for _ in range(count):
            (revision,) = queue.take(1)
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
