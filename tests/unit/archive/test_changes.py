"""rusd/archive/changes.py: events that a writer has damaged before it made the checksum."""

import pytest

from rusd.archive.changes import unpacked
from rusd.archive.codec import UnreadableError
from rusd.mvcc.recorder import piece_of
from rusd.mvcc.records import NO_REVISION, REVISION, item_of
from tests.unit.archive.objects import object_of

PUT = NO_REVISION + item_of(b"k", 2, 2, 1, b"v", 0)
ROW = bytes(piece_of([(REVISION.pack(2, 0), PUT)], 2).data)


@pytest.mark.parametrize("data", [PUT, ROW[:5], ROW[:-1], ROW + PUT[:-1]])
def test_events_without_their_beginning_or_end_are_refused(data: bytes) -> None:
    (changes,) = unpacked(object_of([data], {}, 3, 0.0))
    with pytest.raises(UnreadableError, match="up to revision 3"):
        list(changes.events)
