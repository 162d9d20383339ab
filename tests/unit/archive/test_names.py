"""Which objects of an archive belong together, and which may go."""

import random
import time
from pathlib import Path

import pytest

from rusd.archive.codec import Codec
from rusd.archive.names import (
    BASES,
    CHANGES,
    GapError,
    Moment,
    Part,
    Timeline,
    chosen,
    line_of,
    parts_in,
    timelines,
)
from rusd.archive.tidying import tidy
from rusd.mvcc.recorder import piece_of
from rusd.mvcc.records import NO_REVISION, REVISION, item_of
from rusd.statemachine.timeline import id_of, new_name
from rusd.storage.objects import Store, opened
from tests.unit.archive.objects import object_of

DAY = 86400.0
START = time.time() // 3600 * 3600 - 4.1 * DAY
CODEC = Codec()


def part(kind: str, after: int, last: int, seconds: float) -> Part:
    return Part.of("t", kind, after, last, START + seconds, encrypted=False)


def found(store: Store) -> Timeline:
    (timeline,) = timelines(parts_in(store.listed()))
    return timeline


def change(revision: int, seconds: float) -> bytes:
    """An object with one event."""
    event = NO_REVISION + item_of(b"k", revision, revision, 1, b"v", 0)
    events = piece_of([(REVISION.pack(revision, 0), event)], revision)
    return object_of([events.data], {}, revision, START + seconds)


def test_a_moment_has_one_base_and_what_follows_it() -> None:
    parts = [
        part(BASES, 10, 11, 0),
        part(CHANGES, 10, 14, 1),
        part(CHANGES, 14, 14, 2),
        part(CHANGES, 12, 16, 3),  # another leader
        part(CHANGES, 16, 20, 4),
        part(BASES, 30, 30, 50),  # after a gap
        part(CHANGES, 30, 33, 51),
    ]
    random.shuffle(parts)
    (timeline,) = timelines(parts)

    def read(until: Moment) -> tuple[int, int]:
        plan = timeline.plan(until)
        return plan.base.after, max([0, *(each.last for each in plan.changes)])

    assert read(Moment()) == (30, 33)
    assert read(Moment(revision=15)) == (10, 16)
    assert read(Moment(time=START + 2.5)) == (10, 16)  # it may have begun before
    assert read(Moment(revision=31)) == (30, 33)
    assert read(Moment(revision=14)) == (10, 16)  # its users may have changed later
    assert read(Moment(revision=30)) == (30, 0)
    assert timeline.gaps() == [(21, 29)]
    for lost, text in (
        (Moment(revision=25), "lacks revisions 21 to 29: --at 20 "),
        (Moment(time=START + 30), "lacks revisions 21 to 29: --at 20 "),
        (Moment(revision=5), "begins with revision 11"),
        (Moment(revision=40), "revisions up to 33"),
    ):
        with pytest.raises(GapError, match=text):
            timeline.plan(lost)


def test_a_leader_goes_on_where_all_is_there_for_sure() -> None:
    """The backup was made while revisions 11 to 14 were; who made it has ended."""
    (timeline,) = timelines([part(BASES, 10, 14, 0), part(CHANGES, 8, 9, 0)])
    assert timeline.end() == 10


def test_an_old_archive_is_small(tmp_path: Path) -> None:
    """Joined objects have the same changes, and what is kept can be restored."""
    store = opened(f"file://{tmp_path}")
    for day in range(5):
        base = part(BASES, day * 100, day * 100, day * DAY)
        store.put(base.name, b"a base")
    for number in range(400):
        seconds = number * DAY / 100 + 60
        each = part(CHANGES, number, number + 1, seconds)
        is_damaged = number == 250  # the others of its hour stay, too
        store.put(each.name, CODEC.close([change(number + 1, seconds)])[is_damaged:])
    before = len(found(store).parts)
    done: list[tuple[str, int]] = []
    for _ in range(3):  # what was joined goes the next time
        tidy(store, CODEC, 2 * DAY, START + 4 * DAY + 7200, lambda *what: done.append(what), "t")
    timeline = found(store)
    assert len(timeline.parts) < before / 3, done
    assert [base.after for base in timeline.bases] == [200, 300, 400]
    assert timeline.end() is not None
    assert not timeline.spare
    assert timeline.plan(Moment(revision=250)).base.after == 200
    tidy(store, CODEC, DAY, START + 40 * DAY, lambda *what: done.append(what), "t")
    # The clock of the member that tidies is wrong: the store's says that all is new.
    assert [base.after for base in found(store).bases] == [300, 400]


def test_retention_keeps_the_last_base_of_a_cluster_that_was_down_too_long(tmp_path: Path) -> None:
    """The cluster has written nothing within the retention period when it starts again."""
    store, base = opened(f"file://{tmp_path}"), part(BASES, 10, 10, 0)
    store.put(base.name, b"a base")
    tidy(store, CODEC, DAY, START + 4 * DAY, lambda *_: None, "t")
    assert [each.name for each in store.listed()] == [base.name]


def test_a_wrong_clock_loses_no_change() -> None:
    parts = [
        part(BASES, 10, 10, 0),
        part(CHANGES, 10, 12, 100),  # by a member whose clock was ahead
        part(CHANGES, 12, 14, 5),
        part(CHANGES, 14, 16, 9),
        part(CHANGES, 16, 18, 12),
    ]
    (timeline,) = timelines(parts)
    assert [each.last for each in timeline.plan(Moment(time=START + 6)).changes] == [12, 14, 16]


def test_a_history_has_what_was_before_it_and_nothing_of_other_clusters() -> None:
    first = new_name(START, 1, "")
    stranger = new_name(START + 10, 2, "")
    restored = new_name(START + 20, 3, id_of(first))

    def begun(name: str, revision: int, seconds: float) -> list[Part]:
        kinds = (BASES, revision, 0.5), (CHANGES, revision + 5, 1.0)
        return [
            Part.of(name, kind, revision, last, START + seconds + more, encrypted=False)
            for kind, last, more in kinds
        ]

    two = begun(first, 1, 0) + begun(restored, 100, 20)
    for until, name in (
        (Moment(), restored),
        (Moment(time=START + 15), first),
        (Moment(revision=3), first),
        (Moment(revision=103), restored),
    ):
        assert chosen(timelines(two), until).name == name
    goes_on = Part.of(first, CHANGES, 6, 9, START + 30, encrypted=False)
    found = timelines(two + begun(stranger, 1, 10))
    for several in found, timelines([*two, goes_on]):  # a cluster that was restored as a trial
        with pytest.raises(GapError, match="--timeline names one"):
            chosen(several, Moment())
    for name in first, stranger, restored:
        assert chosen(found, Moment(), name).name == name
    assert [each.name for each in line_of(found, restored)] == [first, restored]
