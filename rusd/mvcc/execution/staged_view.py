"""Shows a range as a transaction will see it, before any of its writes is applied.

So a read of what the transaction itself writes can be split into steps, like any other read.
"""

from collections.abc import Iterator
from heapq import merge
from typing import TypeAlias

from rusd.mvcc.execution.ranges import contains, key_bounds
from rusd.mvcc.store.encoding import encode_kv
from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.read_view import CurrentView, ReadView, Row, batches_of, kv_value
from rusd.mvcc.store.rows import KEY_META_BYTES, KEY_META_STRUCT
from rusd.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RangeRequest

Write: TypeAlias = PutRequest | DeleteRangeRequest
_Interval: TypeAlias = tuple[bytes, bytes | None]


def staged_view(keyspace: Keyspace, request: RangeRequest, writes: list[Write]) -> ReadView | None:
    """Returns the view of a range after `writes`, or None if they do not touch it. The keyspace
    must not change while the view is in use.
    """
    whole = key_bounds(request)
    intervals = [whole]
    puts: dict[bytes, list[PutRequest]] = {}
    for write in writes:
        if isinstance(write, DeleteRangeRequest):
            deleted = key_bounds(write)
            intervals = [part for each in intervals for part in _subtract(each, deleted)]
            puts = {key: each for key, each in puts.items() if not contains(deleted, key)}
        elif contains(whole, write.key):
            puts.setdefault(write.key, []).append(write)
    return _StagedView(keyspace, intervals, puts) if puts or intervals != [whole] else None


class _StagedView(ReadView):
    """The stored keys of the `intervals` that no delete covers, and the `puts` on top of them."""

    def __init__(
        self, keyspace: Keyspace, intervals: list[_Interval], puts: dict[bytes, list[PutRequest]]
    ) -> None:
        self._keyspace = keyspace
        self._puts = puts
        self._stored = [CurrentView(keyspace, start, end) for start, end in intervals]
        self._overwritten = {
            key
            for key in puts
            if keyspace.is_live(key) and any(contains(each, key) for each in intervals)
        }
        self.count = sum(view.count for view in self._stored) + len(puts) - len(self._overwritten)

    def row_batches(self) -> Iterator[list[Row]]:
        puts = [(key, self._put_metadata(key)) for key in sorted(self._puts)]
        return batches_of(iter(merge(self._stored_rows(), puts)))

    def _stored_rows(self) -> Iterator[Row]:
        for view in self._stored:
            for rows in view.stored_row_batches():
                yield from [each for each in rows if each[0] not in self._overwritten]

    def _put_metadata(self, key: bytes) -> bytes:
        revision = self._keyspace.revision + 1
        meta = self._keyspace.meta(key) if key in self._overwritten else None
        create = revision if meta is None else meta.create_revision
        version = len(self._puts[key]) + (0 if meta is None else meta.version)
        lease = 0 if meta is None else meta.lease
        for put in self._puts[key]:
            lease = lease if put.ignore_lease else put.lease
        return KEY_META_STRUCT.pack(revision, 0, create, version, lease)

    def load(self, key: bytes, row: bytes) -> bytes:
        if len(row) > KEY_META_BYTES:
            return row[KEY_META_BYTES:]
        if key not in self._puts:
            return self._stored_kv(key)
        values = [put.value for put in self._puts[key] if not put.ignore_value]
        value = values[-1] if values else kv_value(self._stored_kv(key))
        mod, _, create, version, lease = KEY_META_STRUCT.unpack(row)
        return encode_kv(key, create, mod, version, value, lease)

    def _stored_kv(self, key: bytes) -> bytes:
        encoded_kv = self._keyspace.get(key)
        assert encoded_kv is not None
        return encoded_kv


def _subtract(interval: _Interval, removed: _Interval) -> list[_Interval]:
    start, end = interval
    removed_start, removed_end = removed
    if (end is not None and end <= removed_start) or (
        removed_end is not None and removed_end <= max(start, removed_start)
    ):
        return [interval]
    parts: list[_Interval] = [(start, removed_start)] if start < removed_start else []
    if removed_end is not None and (end is None or removed_end < end):
        parts.append((removed_end, end))
    return parts
