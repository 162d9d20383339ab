"""Keeps an archive small: the changes of an hour are joined, and what is too old goes.

An object is removed only after a listing has shown another one with the same content. So a crash
leaves no gap, and what it leaves too much goes the next time.
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import groupby
from typing import Final

from rusd.archive.codec import Codec, KeyFileError, UnreadableError
from rusd.archive.names import (
    CHANGES,
    HOUR,
    JOINED,
    Part,
    Timeline,
    ends_of,
    line_of,
    parts_in,
    timelines,
)
from rusd.storage.objects import Store

_REST: Final = 600.0
"""Seconds that changes stay as they are: until then, another member may still bring some."""
_MOST_BYTES: Final = 16 << 20
"""Size of a joined object, about. It is made in memory."""


def outdated(timeline: Timeline, since: float) -> list[Part]:
    """What no moment since a time needs."""
    older = [base for base in timeline.bases if base.time <= since]
    if not older:
        return timeline.spare
    first = older[-1]
    before = [part for part in timeline.changes if part.last < first.after]
    return [*timeline.spare, *older[:-1], *before]


def together(timeline: Timeline, now: float) -> Iterator[Sequence[Part]]:
    """The changes of each hour that is over, in order; without a gap, and not too many."""
    done = [part for part in timeline.changes if part.kind == CHANGES]
    for hour, parts in groupby(sorted(done), lambda part: part.time // HOUR):
        if (hour + 1) * HOUR + _REST > now:
            return
        group: list[Part] = []
        for part in sorted(parts, key=Part.place):
            if group and (
                part.after > max(each.last for each in group)
                or sum(each.size for each in group) > _MOST_BYTES
            ):
                yield group
                group = []
            group.append(part)
        yield group


def tidy(
    store: Store,
    codec: Codec,
    keep: float,
    now: float,
    log: Callable[[str, int], None],
    name: str,
) -> None:
    """Removes what is old in a timeline and those from which it goes on, or else joins what can be
    joined: on a thread. `keep` is in seconds, 0 for all; `log` gets what was done and to how many
    objects. Other clusters' timelines are theirs.

    Raises StoreError.
    """
    found = store.listed()
    # The store's clock keeps one that is ahead from removing everything.
    now = min(now, max((each.written_at for each in found), default=now))
    since = now - keep if keep else 0.0
    everything = timelines(parts_in(found))
    ends = ends_of(everything)
    for timeline in line_of(everything, name):
        if timeline.name != name and timeline in ends:
            continue
        # The cluster's own timeline never expires as a whole: it holds the only current backup.
        is_over = bool(keep) and timeline.name != name and timeline.written_at < since
        old = timeline.parts if is_over else outdated(timeline, since)
        if old:
            store.delete([part.name for part in old])
            log("removed", len(old))
        elif codec.reads:
            for group in together(timeline, now):
                if len(group) > 1:
                    try:
                        _join(store, codec, group)
                    except (KeyFileError, UnreadableError):  # of another key, or damaged
                        log("could not read", len(group))
                    else:
                        log("joined", len(group))


def _join(store: Store, codec: Codec, group: Sequence[Part]) -> None:
    content = codec.close(codec.open(store.get(part.name)) for part in group)
    whole = Part.of(
        group[0].timeline,
        JOINED,
        min(part.after for part in group),
        max(part.last for part in group),
        max(part.time for part in group),
        codec.encrypts,
    )
    store.put(whole.name, content)
