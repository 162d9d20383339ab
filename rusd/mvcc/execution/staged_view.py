"""Shows a range as a transaction will see it, before any of its writes is applied.

So a read of what the transaction itself writes can be split into steps, like any other read.
"""

from collections.abc import Callable, Iterable, Iterator
from heapq import merge
from itertools import chain
from typing import TypeAlias

from rusd.mvcc.execution.ranges import key_bounds
from rusd.mvcc.store.encoding import encode_kv, event_key
from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.read_view import CurrentView, ReadView, kv_value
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
            puts = {key: each for key, each in puts.items() if not _contains(deleted, key)}
        elif _contains(whole, write.key):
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
            if keyspace.is_live(key) and any(_contains(each, key) for each in intervals)
        }
        self.count = sum(view.count for view in self._stored) + len(puts) - len(self._overwritten)

    def encoded_kvs(self) -> Iterator[bytes]:
        return self._merge(CurrentView.encoded_kvs, has_values=True)

    def keys_only_kvs(self) -> Iterator[bytes]:
        return self._merge(CurrentView.keys_only_kvs, has_values=False)

    def _merge(
        self, scan: Callable[[CurrentView], Iterator[bytes]], *, has_values: bool
    ) -> Iterator[bytes]:
        stored = chain.from_iterable(map(scan, [view for view in self._stored if view.count]))
        puts = self._encode_puts(has_values=has_values)
        return iter(merge(self._omit_overwritten(stored), puts, key=event_key))

    def _omit_overwritten(self, encoded_kvs: Iterable[bytes]) -> Iterator[bytes]:
        for encoded_kv in encoded_kvs:
            if not self._overwritten or event_key(encoded_kv) not in self._overwritten:
                yield encoded_kv

    def _encode_puts(self, *, has_values: bool) -> Iterator[bytes]:
        keyspace = self._keyspace
        revision = keyspace.revision + 1
        for key in sorted(self._puts):
            meta = keyspace.meta(key) if key in self._overwritten else None
            create = revision if meta is None else meta.create_revision
            version = len(self._puts[key]) + (0 if meta is None else meta.version)
            lease = 0 if meta is None else meta.lease
            value: bytes | None = None if has_values else b""
            for put in self._puts[key]:
                lease = lease if put.ignore_lease else put.lease
                value = put.value if has_values and not put.ignore_value else value
            if value is None:
                value = kv_value(keyspace.get(key) or b"")
            yield encode_kv(key, create, revision, version, value, lease)


def _contains(interval: _Interval, key: bytes) -> bool:
    start, end = interval
    return start <= key and (end is None or key < end)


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
