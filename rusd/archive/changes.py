"""The changes of some revisions as an object of the archive has them."""

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from rusd.archive.codec import UnreadableError
from rusd.mvcc.hashing import HashResult
from rusd.mvcc.recorder import PUT_MARK
from rusd.mvcc.records import REVISION, varint, varint_at
from rusd.pb import archive_pb2 as pb

Event = tuple[bytes, bytes]
"""A row of the events table."""


def around(
    size: int,
    state: Mapping[bytes, bytes | None],
    is_whole: bool,
    last: int,
    time: float,
    hashed: HashResult | None = None,
) -> tuple[bytes, bytes]:
    """The bytes of an object before and after a recorder's pieces, which have `size` bytes. `state`
    has None for rows that were removed.
    """
    rows = [pb.Row(name=name, value=value) for name, value in sorted(state.items())]
    rest = pb.Changes(state=rows, is_whole=is_whole, last=last, time=round(1000 * time))
    if hashed is not None:
        rest.hash.revision, rest.hash.hash = hashed.revision, hashed.hash
    end = rest.SerializeToString()
    head = b"\x1a" + varint(size)
    return b"\x0a" + varint(len(head) + size + len(end)) + head, end


class Changes(NamedTuple):
    """What was changed between two moments."""

    events: Iterable[Event]
    """Raises UnreadableError."""
    state: Mapping[bytes, bytes | None]
    is_whole: bool
    last: int
    """The last revision."""
    time: float
    """Seconds since 1970: all was changed before."""
    hashed: tuple[int, int] | None
    """A revision, and what HashKV has answered for it."""


def unpacked(data: bytes) -> Iterator[Changes]:
    """What an object has. Raises google.protobuf.message.DecodeError."""
    for each in pb.Object.FromString(data).changes:
        state = {row.name: row.value if row.HasField("value") else None for row in each.state}
        hashed = (each.hash.revision, each.hash.hash) if each.HasField("hash") else None
        yield Changes(_events(each), state, each.is_whole, each.last, each.time / 1000, hashed)


def _events(message: pb.Changes) -> Iterator[Event]:
    try:
        for data in message.events:
            yield from _rows(data)
    except IndexError:
        raise UnreadableError(f"the events up to revision {message.last} are damaged") from None


def _rows(data: bytes) -> Iterator[Event]:
    """The rows in a recorder's pieces. Raises IndexError for one that is cut off."""
    position, row = 0, b""
    while position < len(data):
        mark = position + REVISION.size
        is_alone = data[mark] == PUT_MARK
        size, rest = varint_at(data, mark + is_alone)
        if is_alone:
            row, start = row and REVISION.pack(REVISION.unpack(row)[0] + 1, 0), position
        else:
            row, start = data[position:mark], rest
        position = rest + size
        if not row or position > len(data):
            raise IndexError
        yield row, data[start:position]
