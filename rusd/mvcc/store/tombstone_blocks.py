"""Tombstone blocks: rows of the events table that each record up to a thousand deleted keys.

A bulk delete writes blocks instead of an event row and a history row per key, which takes 0.2 us
per key instead of 1.3 us. `scan_events` expands blocks into individual events.

====== ===================================== =====================================================
table  key                                   value
====== ===================================== =====================================================
events main (8), sub of its last delete (4)  NO_REVISION, 0, number of keys (4), length of each key
                                             (4), metadata of each key before the delete, keys
state  `packs/`, key of the row above        length of the first key (4), first key, last key
====== ===================================== =====================================================
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from itertools import accumulate, pairwise
from struct import Struct, pack, unpack_from
from typing import Final, NamedTuple

from rocksdict import Rdict, WriteBatch

from rusd.mvcc.store.backend import Backend, scan, scan_prefix
from rusd.mvcc.store.encoding import NO_REVISION, REVISION_BYTES, REVISION_STRUCT, delete_event
from rusd.mvcc.store.rows import KEY_META_BYTES

_BLOCK_MARKER: Final = NO_REVISION + b"\0"
"""The prefix that distinguishes a tombstone block from an ordinary row of the events table.

Its last byte is zero, and no serialized event starts with a zero byte.
"""
_U32: Final = Struct(">I")
_BLOCK_HANDLE_ROW_PREFIX: Final = b"packs/"


class BlockHandle(NamedTuple):
    """The location of a tombstone block, and its first and last key."""

    row: bytes
    """The block's row key in the events table."""
    first_key: bytes
    last_key: bytes

    @property
    def revision(self) -> int:
        """The revision of the block's deletes."""
        return int.from_bytes(self.row[:8], "big")


class TombstoneBlock(NamedTuple):
    """A decoded row that records many deletes: the sorted deleted keys, and the concatenated
    metadata that they had before.
    """

    keys: list[bytes]
    metas: bytes


def add_block(
    batch: WriteBatch, backend: Backend, main: int, sub: int, keys: list[bytes], metas: bytes
) -> BlockHandle:
    """Adds a tombstone block, one row that records the deletion of all `keys`, to a write batch.

    Also adds and returns the block's handle: its location and key range. `main` and `sub` are the
    revision and sub-revision of the block's last delete.
    """
    lengths = pack(f">{len(keys)}I", *map(len, keys))
    handle = BlockHandle(REVISION_STRUCT.pack(main, sub), keys[0], keys[-1])
    value = (_BLOCK_MARKER, _U32.pack(len(keys)), lengths, metas, *keys)
    batch.put(handle.row, b"".join(value), backend.events_family)
    batch.put(
        _BLOCK_HANDLE_ROW_PREFIX + handle.row,
        _U32.pack(len(handle.first_key)) + handle.first_key + handle.last_key,
    )
    return handle


def delete_handle(batch: WriteBatch, handle: BlockHandle) -> None:
    """Deletes the state table row that records a tombstone block's location and key range.

    Reads at revisions before the block need that row, so call this only once there can be none.
    """
    batch.delete(_BLOCK_HANDLE_ROW_PREFIX + handle.row)


def read_handles(state: Rdict) -> list[BlockHandle]:
    """Reads the location and key range of every tombstone block from the state table, in revision
    order.
    """
    handles = []
    for name, value in scan_prefix(state, _BLOCK_HANDLE_ROW_PREFIX):
        end = 4 + _U32.unpack_from(value)[0]
        handles.append(
            BlockHandle(name[len(_BLOCK_HANDLE_ROW_PREFIX) :], value[4:end], value[end:])
        )
    return handles


def count_up_to(handles: list[BlockHandle], revision: int) -> int:
    """Returns how many of `handles`, which are in revision order, are at or before `revision`."""
    return bisect_right(handles, revision, key=lambda handle: handle.revision)


def decode_block(value: bytes) -> TombstoneBlock:
    """Decodes a tombstone block from its value in the events table."""
    start = len(_BLOCK_MARKER) + 4
    number = _U32.unpack_from(value, start - 4)[0]
    lengths = unpack_from(f">{number}I", value, start)
    start += 4 * number
    end = start + KEY_META_BYTES * number
    keys = [value[each:after] for each, after in pairwise(accumulate(lengths, initial=end))]
    return TombstoneBlock(keys, value[start:end])


def scan_events(table: Rdict, start: bytes, end: bytes | None) -> Iterator[tuple[bytes, bytes]]:
    """Iterates over the rows in [start, end) of the events table, expanding tombstone blocks."""
    # Open the scan here, not lazily in a generator: it must see the table as of this call.
    return expand_blocks(scan(table, start, end), start)


def expand_blocks(
    stored_rows: Iterable[tuple[bytes, bytes]], start: bytes
) -> Iterator[tuple[bytes, bytes]]:
    """Yields rows of the events table, replacing each tombstone block with one delete event per
    key.

    A block's events whose row key is below `start` are skipped.
    """
    for each in stored_rows:
        if each[1][REVISION_BYTES]:
            yield each
            continue
        row, value = each
        keys, metas = decode_block(value)
        main, last = REVISION_STRUCT.unpack(row)
        sub = last + 1 - len(keys)
        for key, at in zip(keys, range(0, len(metas), KEY_META_BYTES), strict=True):
            event_row = REVISION_STRUCT.pack(main, sub)
            if event_row >= start:
                yield event_row, metas[at : at + REVISION_BYTES] + delete_event(key, main)
            sub += 1
