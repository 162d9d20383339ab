"""Decides in which order unsynced watchers catch up.

Many watchers can be behind at once, for example when clients reconnect. Serving the oldest revision
first is efficient: those watchers advance until they meet the others, and then share each read of
the history. But a watcher that has missed only a few revisions would wait for all long catch-ups.

So the queue alternates between two policies, and divides the time between them. The oldest revision
gets three quarters, with its streams in round-robin order. The shortest catch-up gets one quarter.
The length of a catch-up is the number of missed revisions times the number of the stream's unsynced
watchers, so a stream with thousands of watchers cannot pass for short.

Example, with the store at revision 10,000:

    stream  watchers  next revision  length of the catch-up
    A       1         1,001          9,000 * 1 = 9,000
    B       1         9,801          200 * 1 = 200
    C       500       9,901          100 * 500 = 50,000

A is the oldest. B is the shortest, although C has missed fewer revisions. After a turn of 1 ms for
B, A is served for 3 ms before the shortest catch-up gets its next turn.
"""

from collections import OrderedDict
from collections.abc import Callable
from typing import Final, Generic, TypeVar

from sortedcontainers import SortedDict

S = TypeVar("S")
W = TypeVar("W")

_MAX_CANDIDATES: Final = 4000
"""How many of the newest catch-ups are compared to find the shortest. That takes about 2 ms."""

_OLDEST_TO_SHORTEST_TIME_RATIO: Final = 3
"""The oldest revision is served for this many seconds per second of the shortest catch-ups.

Most of the time goes to the oldest revision, where watchers share their reads of the history. The
remaining quarter keeps short catch-ups from waiting behind long ones.
"""


class CatchUpQueue(Generic[S, W]):
    """The unsynced watchers (`W`), grouped by their stream (`S`) and their next revision."""

    def __init__(
        self, is_congested: Callable[[S], bool], count_unsynced: Callable[[S], int]
    ) -> None:
        self._is_congested = is_congested
        self._count_unsynced = count_unsynced
        self._watchers: dict[S, dict[int, OrderedDict[W, None]]] = {}
        self._due: SortedDict[int, OrderedDict[S, None]] = SortedDict()
        """By revision, the streams that were writable when last checked, in round-robin order."""
        self._is_shortest_next = False
        self._balance_s = 0.0
        """How far the shortest catch-ups are ahead of their share of the time."""

    def __bool__(self) -> bool:
        return bool(self._due)

    def add(self, stream: S, revision: int, watcher: W) -> None:
        by_revision = self._watchers.setdefault(stream, {})
        if revision not in by_revision:
            by_revision[revision] = OrderedDict()
            self._make_due(stream, revision)
        by_revision[revision][watcher] = None

    def discard(self, stream: S, revision: int, watcher: W) -> None:
        """Removes a watcher, unless it has been taken."""
        watchers = self._watchers.get(stream, {}).get(revision)
        if watchers is not None:
            watchers.pop(watcher, None)
            self._drop_if_empty(stream, revision)

    def discard_stream(self, stream: S) -> None:
        self._watchers.pop(stream, None)

    def on_writable(self, stream: S) -> None:
        """Makes the watchers of a stream due again, after it was congested."""
        for revision in self._watchers.get(stream, ()):
            self._make_due(stream, revision)

    def awaits_writable(self, stream: S) -> bool:
        """Returns whether a stream has watchers that only `on_writable` makes due again."""
        revisions = self._watchers.get(stream, ())
        return any(stream not in self._due.get(revision, ()) for revision in revisions)

    def take(self, max_count: int, last_revision: int) -> list[W]:
        """Removes and returns the next watchers, which have one stream and one revision. There are
        none if that stream is congested or closed. Call `charge` afterwards.

        `last_revision` is the revision that the watchers must reach.
        """
        revision, streams = self._due.peekitem(0)
        stream = next(iter(streams))
        if self._is_shortest_next and len(self._due) > 1:
            revision, stream = self._shortest(last_revision)
            streams = self._due[revision]
        del streams[stream]
        watchers = self._watchers.get(stream, {}).get(revision)
        taken: list[W] = []
        if watchers is not None and not self._is_congested(stream):
            for _ in range(min(max_count, len(watchers))):
                taken.append(watchers.popitem(last=False)[0])
            if watchers:
                streams[stream] = None
            self._drop_if_empty(stream, revision)
        if not streams:
            del self._due[revision]
        return taken

    def _shortest(self, last_revision: int) -> tuple[int, S]:
        """Returns the revision and the stream of the shortest catch-up that is due."""
        shortest: tuple[int, S] | None = None
        min_length = 0
        candidates = 0
        for revision in reversed(self._due):
            missed = last_revision + 1 - revision
            for stream in self._due[revision]:
                length = missed * self._count_unsynced(stream)
                if shortest is None or length < min_length:
                    shortest = revision, stream
                    min_length = length
                candidates += 1
                # For a stream with unsynced watchers, `length` is at least `missed`. And `missed`
                # only grows, because the loop goes from the newest revision to the oldest. So once
                # `min_length <= missed`, no remaining catch-up can be shorter. Also stop at
                # `_MAX_CANDIDATES`, to bound the search time.
                if min_length <= missed or candidates == _MAX_CANDIDATES:
                    return shortest
        assert shortest is not None
        return shortest

    def charge(self, duration_s: float) -> None:
        """Records how long it took to serve the watchers of the last `take`."""
        if self._is_shortest_next:
            self._balance_s += _OLDEST_TO_SHORTEST_TIME_RATIO * duration_s
        else:
            self._balance_s -= duration_s
        if len(self._due) <= 1:
            # `_balance_s` divides the time between two policies: oldest revision first, and
            # shortest catch-up first. With at most one revision to serve they do not compete, so
            # neither may build up credit.
            self._balance_s = 0.0
        if self._balance_s:
            self._is_shortest_next = self._balance_s < 0
        else:
            self._is_shortest_next = not self._is_shortest_next

    def _make_due(self, stream: S, revision: int) -> None:
        if revision not in self._due:
            self._due[revision] = OrderedDict()
        self._due[revision][stream] = None

    def _drop_if_empty(self, stream: S, revision: int) -> None:
        by_revision = self._watchers[stream]
        if not by_revision[revision]:
            del by_revision[revision]
            if not by_revision:
                del self._watchers[stream]
