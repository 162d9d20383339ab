"""Consistent views of a key range at the current revision. `historical_view` has earlier ones."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from itertools import islice
from operator import itemgetter
from typing import Final, TypeAlias, cast

from rocksdict import Snapshot

from rusd.mvcc.store.backend import Cursor, scan, scan_values
from rusd.mvcc.store.disk_reader import DiskReader
from rusd.mvcc.store.encoding import (
    REVISION_BYTES,
    encode_kv,
    signed_varint,
    u64_at,
    varint,
    varint_at,
)
from rusd.mvcc.store.errors import CorruptBackendError
from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.rows import (
    CREATE_REVISION_OFFSET,
    KEY_META_BYTES,
    MOD_REVISION_OFFSET,
    NO_LEASE,
    VERSION_OFFSET,
    lease_in_meta,
)
from rusd.mvcc.store.state import KeyspaceState
from rusd.pb.kv_pb2 import KeyValue

_MAX_IN_MEMORY_RANGE_KEYS = 20_000
"""Ranges up to this size may be copied from memory in a single step, which takes 2 ms. It is not
Final, so that tests can lower it even in a compiled module.
"""
_MAX_COPIED_KEYS = 250_000
"""The most keys that are copied without their metadata in a single step, which takes 1.5 ms.
It is not Final for the same reason.
"""
_MAX_BATCH_ROWS: Final = 256
_KEY_TAG: Final = 0x0A
_VALUE_TAG: Final = 0x2A
"""The protobuf tags of the only fields of a KeyValue that are not varints."""

Row: TypeAlias = tuple[bytes, bytes]
"""A key, and its metadata record, which its encoded KeyValue may follow."""

Columns: TypeAlias = tuple[list[bytes], list[bytes]]
"""Keys in ascending order, and the metadata record of each."""

Reserve = Callable[[int], None]
"""Called with the further bytes that a read is about to hold. It may raise to abort the read."""


class ReadMemory:
    """The memory that is reserved for one growing part of a read."""

    def __init__(self, reserve: Reserve | None) -> None:
        self.reserve = reserve
        self._reserved_bytes = 0

    def expect(self, size: int) -> None:
        """Reserves memory for a total of `size` bytes."""
        if self.reserve is not None and size > self._reserved_bytes:
            self.reserve(size - self._reserved_bytes)
            self._reserved_bytes = size


class ReadView(ABC):
    """The keys and values of a range at one revision. `count` is the number of keys."""

    count: int

    @abstractmethod
    def row_batches(self) -> Iterator[list[Row]]:
        """Iterates over the rows in key order. Each batch takes little time, and may be empty."""

    @abstractmethod
    def load(self, key: bytes, row: bytes) -> bytes:
        """Returns the encoded KeyValue of one of the view's rows."""

    def tail(self, count: int) -> "ReadView":  # noqa: ARG002
        """Returns a view that has at least the last `count` keys of this one, and few others if it
        can find them without a scan. Call it in the step that created this view.
        """
        return self

    def columns(self) -> Columns | None:
        """Returns a copy of the rows if the index can provide it in one step, and else None. Call
        it in the step that created this view.
        """
        return None

    def encoded_kvs(self) -> Iterator[bytes | None]:
        """Iterates over the encoded KeyValues in key order. None is a chance to yield, while the
        view passes over rows.
        """
        for rows in self.row_batches():
            for key, row in rows:
                yield self.load(key, row)

    def keys_only_kvs(self) -> Iterator[bytes | None]:
        """Like `encoded_kvs`, with the values omitted."""
        return _keys_only_kvs(self.row_batches())

    def all_keys_only_kvs(self) -> Iterator[bytes | None]:
        """Like `keys_only_kvs`, for a reader that reserves memory for the whole range."""
        return self.keys_only_kvs()

    def from_cache(self, count: int, max_bytes: int) -> list[bytes] | None:  # noqa: ARG002
        """Returns the first `count` encoded KeyValues if the cache can serve them without
        loading far more than `max_bytes`, else None.
        """
        return None

    def fill_cache(self, encoded_kvs: list[bytes]) -> None:  # noqa: B027
        """Offers the range's first encoded KeyValues, just read from the backend, to the cache."""


class CurrentView(ReadView):
    """A view of a range at the current revision."""

    def __init__(self, keyspace: Keyspace, start: bytes, end: bytes | None) -> None:
        self._keyspace = keyspace
        self.keyspace_state = keyspace.state
        self.start = start
        self.end = end
        self.count = self.keyspace_state.count(start, end)
        self._revision = self.keyspace_state.revision
        self._events: Snapshot | None = None

    def tail(self, count: int) -> ReadView:
        if self.count <= count:
            return self
        keys = self.keyspace_state.keys
        start = keys[keys.bisect_left(self.start) + self.count - count]
        return CurrentView(self._keyspace, start, self.end)

    def from_cache(self, count: int, max_bytes: int) -> list[bytes] | None:
        if count > _MAX_IN_MEMORY_RANGE_KEYS:
            return None
        return self.keyspace_state.cached_range(self.start, count, max_bytes)

    def fill_cache(self, encoded_kvs: list[bytes]) -> None:
        # Use the keyspace's current state, not `self.keyspace_state`: if a snapshot has replaced
        # that one, another thread is freeing it.
        keyspace_state = self._keyspace.state
        if keyspace_state.revision == self._revision and not keyspace_state.pending.changed_keys:
            keyspace_state.cache_range(self.start, encoded_kvs)

    def _keys(self) -> list[bytes]:
        first = self.keyspace_state.keys.bisect_left(self.start)
        return self.keyspace_state.keys[first : first + self.count]

    def _live_bounds(self) -> tuple[bytes, bytes | None]:
        """Narrows the view's range to its first and last live key, unless changes are pending.

        A wider scan would step over RocksDB's tombstones, of which a range that is used as a queue
        has thousands before its first key.
        """
        if not self.count or self.keyspace_state.pending.changed_keys:
            return self.start, self.end
        keys = self.keyspace_state.keys
        first = keys.bisect_left(self.start)
        return keys[first], keys[first + self.count - 1] + b"\0"

    def row_batches(self) -> Iterator[list[Row]]:
        if self.count > _MAX_IN_MEMORY_RANGE_KEYS:
            return self.stored_row_batches()
        self._events = self.keyspace_state.backend.events.snapshot()
        return index_row_batches(self.keyspace_state, self._keys())

    def columns(self) -> Columns | None:
        self._events = self.keyspace_state.backend.events.snapshot()
        first = self.keyspace_state.keys.bisect_left(self.start)
        return index_columns(self.keyspace_state, first, first + self.count)

    def stored_row_batches(self) -> Iterator[list[Row]]:
        """Like `row_batches`, but if the range has several keys, scans the `latest` table lazily,
        so rows include small values.
        """
        backend = self.keyspace_state.backend
        self._events = backend.events.snapshot()
        if self.count <= 1:
            return index_row_batches(self.keyspace_state, self._keys())
        return batches_of(scan(backend.latest, *self._live_bounds(), fill_cache=True))

    def load(self, key: bytes, row: bytes) -> bytes:
        assert self._events is not None
        return load_from_snapshot(self._keyspace, self._events, key, row)

    def encoded_kvs(self) -> Iterator[bytes | None]:
        keyspace_state = self.keyspace_state
        if self.count <= 1:
            return iter([keyspace_state.get(key) for key in self._keys()])
        # The iterator sees the backend as of now, regardless of later writes.
        backend = keyspace_state.backend
        # `scan_values` can detect a truncated scan if it knows how many rows to expect. That number
        # is unknown while changes are pending: they are in `self.count`, but not in the backend.
        number = None if keyspace_state.pending.changed_keys else self.count
        start, end = self._live_bounds()
        latest = scan_values(backend.latest, start, end, number)
        if not keyspace_state.has_large_values:
            return map(_EXTRACT_KV, latest)
        return _resolve_large_kvs(latest, backend.events.snapshot(), keyspace_state.disk)

    def keys_only_kvs(self) -> Iterator[bytes | None]:
        keyspace_state = self.keyspace_state
        if self.count > _MAX_IN_MEMORY_RANGE_KEYS:
            return _keys_only_kvs(self.stored_row_batches())
        keys = self._keys()
        if keyspace_state.pending.changed_keys:
            return map(keys_only_kv, keys, keyspace_state.index.metas(keys))
        cached = list(map(keyspace_state.keys_only_cache.get, keys))
        if all(cached):
            return iter(cast("list[bytes]", cached))
        missing = [keys[at] for at, encoded_kv in enumerate(cached) if encoded_kv is None]
        return _fill_keys_only_cache(
            keyspace_state, cached, iter(missing), iter(keyspace_state.index.metas(missing))
        )

    def all_keys_only_kvs(self) -> Iterator[bytes | None]:
        state = self.keyspace_state
        # The fast path below reads the in-memory index, and falls back to a cursor on the `latest`
        # table for keys that change during the read. That table lacks unwritten changes, so the
        # fast path cannot be used while there are any.
        if state.pending.changed_keys or not (
            _MAX_IN_MEMORY_RANGE_KEYS < self.count <= _MAX_COPIED_KEYS
        ):
            return self.keys_only_kvs()
        latest = Cursor(state.backend.latest, None, self._live_bounds()[1])
        return _keys_only_from_index(state, self._keys(), self._revision, latest)


_EXTRACT_KV: Final = itemgetter(slice(KEY_META_BYTES, None))
"""Strips the metadata prefix from a row value of the `latest` table, which leaves the encoded
KeyValue.
"""


def _resolve_large_kvs(
    latest: Iterator[bytes], events: Snapshot, disk: DiskReader
) -> Iterator[bytes]:
    """Yields the encoded KeyValue for each row value in `latest`.

    A row of the `latest` table holds only the metadata of a large KeyValue, so that one is fetched
    from the `events` snapshot.
    """
    for value in latest:
        if len(value) > KEY_META_BYTES:
            yield value[KEY_META_BYTES:]
        else:
            yield disk.require(events, value[:REVISION_BYTES])[REVISION_BYTES:]


def keys_only_kv(key: bytes, value: bytes) -> bytes:
    """Encodes the KeyValue of `key` for a `keys_only` range. Only the packed metadata at the start
    of `value` is used.
    """
    # Encode by hand: in compiled code, that is three times as fast as unpacking the metadata and
    # calling `encode_kv`.
    body = b"\x0a%b%b\x10%b\x18%b\x20%b" % (
        varint(len(key)),
        key,
        varint(u64_at(value, CREATE_REVISION_OFFSET)),
        varint(u64_at(value, MOD_REVISION_OFFSET)),
        varint(u64_at(value, VERSION_OFFSET)),
    )
    if not value.startswith(NO_LEASE, KEY_META_BYTES - len(NO_LEASE)):
        body += b"\x30" + signed_varint(lease_in_meta(value))
    return b"\x12%b%b" % (varint(len(body)), body)


def _keys_only_kvs(batches: Iterator[list[Row]]) -> Iterator[bytes]:
    for rows in batches:
        for key, row in rows:
            yield keys_only_kv(key, row)


def _keys_only_from_index(
    state: KeyspaceState, keys: list[bytes], revision: int, latest: Cursor
) -> Iterator[bytes]:
    """Yields the KeyValues that `keys` had at `revision`, without their values.

    The metadata comes from the index, because a scan would read the small values too. Keys that
    have changed since `revision` are read from `latest`, which must see the table as of then.
    """
    for key in keys:
        meta = state.index.get(key)
        if meta is None or u64_at(meta, MOD_REVISION_OFFSET) > revision:
            meta = latest.require(key)
        yield keys_only_kv(key, meta)


def batches_of(rows: Iterator[Row]) -> Iterator[list[Row]]:
    """Splits rows into batches, which start small because a reader may need only the first rows."""
    size = 4
    while batch := list(islice(rows, size)):
        yield batch
        size = min(2 * size, _MAX_BATCH_ROWS)


def index_row_batches(keyspace_state: KeyspaceState, keys: list[bytes]) -> Iterator[list[Row]]:
    """Returns the rows of live keys as they are now, without their values."""
    return batches_of(zip(keys, keyspace_state.index.metas(keys), strict=True))


def index_columns(keyspace_state: KeyspaceState, first: int, last: int) -> Columns | None:
    """Returns the live keys at the positions [first, last), or None if they are too many."""
    if last - first > _MAX_IN_MEMORY_RANGE_KEYS:
        return None
    keys = keyspace_state.keys[first:last]
    return keys, keyspace_state.index.metas(keys)


def load_from_snapshot(keyspace: Keyspace, events: Snapshot, key: bytes, row: bytes) -> bytes:
    """Returns the encoded KeyValue of a row that starts with the packed revision of its event."""
    if len(row) > KEY_META_BYTES:
        return row[KEY_META_BYTES:]
    state = keyspace.state
    if state.is_cached(key) and state.index.get(key) == row:
        return cast(bytes, state.get_cached(key))
    return keyspace.disk.require(events, row[:REVISION_BYTES])[REVISION_BYTES:]


def _fill_keys_only_cache(
    keyspace_state: KeyspaceState,
    cached: list[bytes | None],
    keys: Iterator[bytes],
    metas: Iterator[bytes],
) -> Iterator[bytes]:
    """Yields the KeyValues of a `keys_only` range, and adds the missing ones to the cache.

    `cached` has None for each cache miss. `keys` and `metas` supply the key and packed metadata of
    each miss, in order.
    """
    for encoded_kv in cached:
        if encoded_kv is None:
            key = next(keys)
            meta = next(metas)
            encoded_kv = keys_only_kv(key, meta)
            # Cache the KeyValue only if it is still current: the key may have changed since the
            # read began.
            if keyspace_state.index.get(key) == meta:
                keyspace_state.cache_keys_only(key, encoded_kv)
        yield encoded_kv


class TxnView(ReadView):
    """A view of a range that includes the changes of the current transaction. It is valid until
    the next change.
    """

    def __init__(self, keyspace_state: KeyspaceState, start: bytes, end: bytes | None) -> None:
        self.keyspace_state = keyspace_state
        self.start = start
        self.end = end
        self.count = keyspace_state.count(start, end)

    def row_batches(self) -> Iterator[list[Row]]:
        # Copy no keys ahead of the reader. A transaction may have thousands of ranges with a limit.
        return batches_of(self._rows())

    def columns(self) -> Columns | None:
        first = self.keyspace_state.keys.bisect_left(self.start)
        return index_columns(self.keyspace_state, first, first + self.count)

    def _rows(self) -> Iterator[Row]:
        index = self.keyspace_state.index
        for key in self.keyspace_state.live_keys(self.start, self.end):
            yield key, index.shard(key)[key]

    def tail(self, count: int) -> ReadView:
        if self.count <= count:
            return self
        keys = self.keyspace_state.keys
        start = keys[keys.bisect_left(self.start) + self.count - count]
        return TxnView(self.keyspace_state, start, self.end)

    def load(self, key: bytes, row: bytes) -> bytes:  # noqa: ARG002
        encoded_kv = self.keyspace_state.get(key)
        assert encoded_kv is not None
        return encoded_kv


def pin_views(
    keyspace: Keyspace, ranges: set[tuple[bytes, bytes | None]]
) -> dict[tuple[bytes, bytes | None], ReadView]:
    """Returns a view of each range [start, end) that later writes and compactions do not change.

    The views share one iterator, so they must be read one after another. Each may be read again.
    """
    latest = Cursor(keyspace.backend.latest, None, None)
    events = keyspace.backend.events.snapshot()
    return {
        (start, end): _PinnedView(keyspace, latest, events, start, end) for start, end in ranges
    }


class _PinnedView(ReadView):
    def __init__(
        self, keyspace: Keyspace, latest: Cursor, events: Snapshot, start: bytes, end: bytes | None
    ) -> None:
        state = keyspace.state
        self.count = state.count(start, end)
        self._keyspace = keyspace
        self._latest = latest
        self._events = events
        self._first_key = state.keys[state.keys.bisect_left(start)] if self.count else start
        self._end = end

    def row_batches(self) -> Iterator[list[Row]]:
        return batches_of(self._rows())

    def _rows(self) -> Iterator[Row]:
        # Scan only from the first live key to the last, so as not to step over the RocksDB
        # tombstones around them (see `CurrentView._live_bounds`).
        for number in range(self.count):
            if number:
                self._latest.next()
            else:
                self._latest.seek(self._first_key)
            key = self._latest.key()
            if key is None or (self._end is not None and key >= self._end):
                raise CorruptBackendError(f"a table has only {number} rows for {self.count} keys")
            yield key, self._latest.value()

    def load(self, key: bytes, row: bytes) -> bytes:
        return load_from_snapshot(self._keyspace, self._events, key, row)


def without_value(encoded_kv: bytes) -> bytes:
    """Returns an encoded KeyValue with its value removed."""
    kv = decode_kv(encoded_kv)
    return encode_kv(kv.key, kv.create_revision, kv.mod_revision, kv.version, b"", kv.lease)


def kv_value(encoded_kv: bytes) -> bytes:
    """Returns the value of an encoded KeyValue."""
    # Walk the fields by hand: in compiled code, that is several times as fast as `decode_kv`.
    _, position = varint_at(encoded_kv, 1)
    while position < len(encoded_kv):
        tag = encoded_kv[position]
        number, position = varint_at(encoded_kv, position + 1, 10)
        if tag == _VALUE_TAG:
            return encoded_kv[position : position + number]
        if tag == _KEY_TAG:
            position += number
    return b""


def decode_kv(encoded_kv: bytes) -> KeyValue:
    """Decodes an encoded KeyValue, skipping its tag and length."""
    position = 1
    while encoded_kv[position] > 127:
        position += 1
    return KeyValue.FromString(encoded_kv[position + 1 :])
