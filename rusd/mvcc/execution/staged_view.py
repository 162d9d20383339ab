"""Shows a range as a transaction will see it, before any of its writes is applied.

So a read of what the transaction itself writes can be split into steps, like any other read.

The keyspace does not change meanwhile, so a stored key is identified by its position in the sorted
list of live keys. Deletes and overwrites leave *holes*, which are runs of such positions. For
example, if a to e are stored, deleting b and c and putting e leaves the holes [1, 3) and [4, 5). A
range consists of the stored keys between the holes, and the puts. An operation looks only at the
holes and puts in its own range, however many writes precede it.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator
from heapq import merge

from rusd.mvcc.execution.ranges import key_bounds
from rusd.mvcc.store.encoding import encode_kv
from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.read_view import (
    Columns,
    CurrentView,
    ReadView,
    Row,
    batches_of,
    index_columns,
    kv_value,
)
from rusd.mvcc.store.rows import KEY_META_BYTES, KEY_META_STRUCT
from rusd.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RangeRequest


class StagedWrites:
    """The puts and deletes of a transaction so far. The keyspace must not change while it is in
    use.
    """

    def __init__(self, keyspace: Keyspace) -> None:
        self.keyspace = keyspace
        self.puts: dict[bytes, list[PutRequest]] = {}
        """The puts of each key since it was last deleted."""
        self.put_keys: list[bytes] = []
        """The keys of `puts`, sorted."""
        self.overwritten: set[bytes] = set()
        """The keys of `puts` that replace a stored key."""
        self._hole_starts: list[int] = []
        self._hole_ends: list[int] = []
        """With `_hole_starts`, the holes in ascending order. No two overlap or touch."""

    def put(self, request: PutRequest) -> None:
        """Adds a put."""
        key = request.key
        if key not in self.puts:
            self.puts[key] = []
            insort(self.put_keys, key)
            if self.keyspace.is_live(key):
                position = self.keyspace.state.keys.bisect_left(key)
                if not self.count_in_holes(position, position + 1):
                    self.overwritten.add(key)
                    self._add_hole(position, position + 1)
        self.puts[key].append(request)

    def delete(self, request: DeleteRangeRequest) -> tuple[list[bytes], list[bytes]]:
        """Adds a delete. Returns the keys that it deletes as two sorted lists: those that are as
        they were stored, and those that the transaction has put.
        """
        start, end = key_bounds(request)
        first, last = _positions(self.keyspace, start, end)
        stored: list[bytes] = []
        for run_start, run_end in self.remaining_runs(first, last):
            stored += self.keyspace.state.keys[run_start:run_end]
        if first < last:
            self._add_hole(first, last)
        put = _take_range(self.put_keys, start, end)
        self.overwritten.difference_update(put)
        for key in put:
            del self.puts[key]
        return stored, put

    def view(self, request: RangeRequest) -> ReadView | None:
        """Returns the view of a range after these writes, or None if they do not touch it. The view
        is valid until the next write is added.
        """
        start, end = key_bounds(request)
        first, last = _positions(self.keyspace, start, end)
        first_put, last_put = _bisect_range(self.put_keys, start, end)
        if first_put == last_put and not self.count_in_holes(first, last):
            return None
        return _StagedView(self, (first, last), (first_put, last_put))

    def remaining_runs(self, first: int, last: int) -> Iterator[tuple[int, int]]:
        """Yields the runs of positions in [first, last) that lie between the holes."""
        hole = bisect_right(self._hole_ends, first)
        while hole < len(self._hole_starts) and self._hole_starts[hole] < last:
            if first < self._hole_starts[hole]:
                yield first, self._hole_starts[hole]
            first = self._hole_ends[hole]
            hole += 1
        if first < last:
            yield first, last

    def step_back(self, position: int, count: int) -> int:
        """Returns the position that lies `count` positions before `position`, not counting the
        holes. It may be negative.
        """
        hole = bisect_left(self._hole_starts, position) - 1
        while hole >= 0 and position - self._hole_ends[hole] < count:
            count -= max(0, position - self._hole_ends[hole])
            position = self._hole_starts[hole]
            hole -= 1
        return position - count

    def count_in_holes(self, first: int, last: int) -> int:
        """Returns how many of the positions in [first, last) lie in holes."""
        low = bisect_right(self._hole_ends, first)
        high = bisect_left(self._hole_starts, last)
        if low >= high:
            return 0
        starts = self._hole_starts[low:high]
        ends = self._hole_ends[low:high]
        return sum(ends) - sum(starts) - max(0, first - starts[0]) - max(0, ends[-1] - last)

    def _add_hole(self, first: int, last: int) -> None:
        low = bisect_left(self._hole_ends, first)
        high = bisect_right(self._hole_starts, last)
        if low < high:
            first = min(first, self._hole_starts[low])
            last = max(last, self._hole_ends[high - 1])
        self._hole_starts[low:high] = [first]
        self._hole_ends[low:high] = [last]


class _StagedView(ReadView):
    """The stored keys of a range that no write covers, and the puts among them."""

    def __init__(self, writes: StagedWrites, stored: tuple[int, int], put: tuple[int, int]) -> None:
        """`stored` and `put` are the range's positions among the live keys and in `put_keys`."""
        self._writes = writes
        self._keyspace = writes.keyspace
        self._stored = stored
        self._put = put
        first, last = stored
        first_put, last_put = put
        self.count = last - first - writes.count_in_holes(first, last) + last_put - first_put

    def row_batches(self) -> Iterator[list[Row]]:
        return batches_of(iter(merge(self._stored_rows(), self._put_rows())))

    def tail(self, count: int) -> ReadView:
        first, last = self._stored
        first_put, last_put = self._put
        stored = max(first, self._writes.step_back(last, count)), last
        put = max(first_put, last_put - count), last_put
        return _StagedView(self._writes, stored, put)

    def columns(self) -> Columns | None:
        first, last = self._stored
        first_put, last_put = self._put
        # A contender for a lock puts one new key. With more writes, the copy could take long.
        if last_put - first_put > 1 or self._writes.count_in_holes(first, last):
            return None
        stored = index_columns(self._keyspace.state, first, last)
        if stored is None:
            return None
        keys, metas = stored
        for key in self._writes.put_keys[first_put:last_put]:
            position = bisect_left(keys, key)
            keys.insert(position, key)
            metas.insert(position, self._put_metadata(key))
        return keys, metas

    def _stored_rows(self) -> Iterator[Row]:
        keys = self._keyspace.state.keys
        for first, last in self._writes.remaining_runs(*self._stored):
            view = CurrentView(self._keyspace, keys[first], keys[last - 1] + b"\0")
            for rows in view.stored_row_batches():
                yield from rows

    def _put_rows(self) -> Iterator[Row]:
        first, last = self._put
        for position in range(first, last):
            key = self._writes.put_keys[position]
            yield key, self._put_metadata(key)

    def _put_metadata(self, key: bytes) -> bytes:
        revision = self._keyspace.revision + 1
        puts = self._writes.puts[key]
        meta = self._keyspace.meta(key) if key in self._writes.overwritten else None
        create = revision if meta is None else meta.create_revision
        version = len(puts) + (0 if meta is None else meta.version)
        lease = 0 if meta is None else meta.lease
        for put in puts:
            lease = lease if put.ignore_lease else put.lease
        return KEY_META_STRUCT.pack(revision, 0, create, version, lease)

    def load(self, key: bytes, row: bytes) -> bytes:
        if len(row) > KEY_META_BYTES:
            return row[KEY_META_BYTES:]
        if key not in self._writes.puts:
            return self._stored_kv(key)
        values = [put.value for put in self._writes.puts[key] if not put.ignore_value]
        value = values[-1] if values else kv_value(self._stored_kv(key))
        mod, _, create, version, lease = KEY_META_STRUCT.unpack(row)
        return encode_kv(key, create, mod, version, value, lease)

    def _stored_kv(self, key: bytes) -> bytes:
        encoded_kv = self._keyspace.get(key)
        assert encoded_kv is not None
        return encoded_kv


def _positions(keyspace: Keyspace, start: bytes, end: bytes | None) -> tuple[int, int]:
    """Returns the run of positions of the stored keys in [start, end)."""
    keys = keyspace.state.keys
    first = keys.bisect_left(start)
    return first, len(keys) if end is None else max(first, keys.bisect_left(end))


def _bisect_range(keys: list[bytes], start: bytes, end: bytes | None) -> tuple[int, int]:
    """Returns the run of positions in the sorted `keys` of those in [start, end)."""
    first = bisect_left(keys, start)
    return first, len(keys) if end is None else bisect_left(keys, end, first)


def _take_range(keys: list[bytes], start: bytes, end: bytes | None) -> list[bytes]:
    """Removes those in [start, end) from the sorted `keys`, and returns them."""
    first, last = _bisect_range(keys, start, end)
    taken = keys[first:last]
    del keys[first:last]
    return taken
