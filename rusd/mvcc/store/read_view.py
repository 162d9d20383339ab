"""Consistent views of a key range, at the current or an earlier revision.

An earlier revision is reconstructed by reverting all later changes on top of the current state.
These changes are found by scanning either the events after that revision or the history of the keys
in the range, whichever is expected to be shorter. Kubernetes reads a list in pages, all at the
first page's revision, so the changes are cached for the next page.
"""

from abc import ABC, abstractmethod
from bisect import bisect_left
from collections.abc import Callable, Iterator
from itertools import islice, starmap
from operator import itemgetter
from typing import Final, cast

from rocksdict import Snapshot

from rusd.mvcc.store import tombstone_blocks
from rusd.mvcc.store.backend import require_from_snapshot, scan, scan_values
from rusd.mvcc.store.disk_reader import DiskReader
from rusd.mvcc.store.encoding import NO_REVISION, REVISION_STRUCT, U64, encode_kv, event_key, u64_at
from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.revision_delta import CHANGED_KEY_BYTES, ChangedKeys
from rusd.mvcc.store.rows import (
    KEY_META_BYTES,
    KEY_META_STRUCT,
    LARGE_KV_BYTES,
    history_range,
    unescape_key,
)
from rusd.mvcc.store.state import KeyspaceState
from rusd.pb.kv_pb2 import KeyValue
from rusd.runtime.steps import Steps, TimeSlice

_ROWS_PER_STEP: Final = 1000
"""How many rows a read at an old revision scans before it yields to the event loop: about 0.5 ms of
work.
"""

_ALWAYS_SCANNED_REVISIONS: Final = 2000
"""A read at most this many revisions in the past always finds the later changes by scanning all
later events.

An older read of a small range scans the version history of its own keys instead.
"""

_PAUSED_SCAN_BYTES: Final = 4 << 20
"""The memory of the open iterators of a read at an old revision. Each holds a block of several
files, which may be a large value that the scan has not reached yet.
"""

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
    def encoded_kvs(self) -> Iterator[bytes]:
        """Iterates over the encoded KeyValues in key order."""

    def keys_only_kvs(self) -> Iterator[bytes]:
        """Iterates over the encoded KeyValues in key order, with their values omitted."""
        return map(without_value, self.encoded_kvs())

    def from_cache(self, count: int, max_bytes: int) -> list[bytes] | None:  # noqa: ARG002
        """Returns the first `count` encoded KeyValues if the cache can serve them without
        loading far more than `max_bytes`, else None.
        """
        return None

    def is_known_to_fit(self, count: int, max_bytes: int) -> bool:  # noqa: ARG002
        """Returns whether `count` KeyValues cannot exceed `max_bytes`, without reading them."""
        return False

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

    def from_cache(self, count: int, max_bytes: int) -> list[bytes] | None:
        if count > _MAX_IN_MEMORY_RANGE_KEYS:
            return None
        return self.keyspace_state.cached_range(self.start, count, max_bytes)

    def is_known_to_fit(self, count: int, max_bytes: int) -> bool:
        return not self.keyspace_state.has_large_values and count * LARGE_KV_BYTES <= max_bytes

    def fill_cache(self, encoded_kvs: list[bytes]) -> None:
        # Do not use `self.content`: if a snapshot has replaced it, another thread is freeing it.
        keyspace_state = self._keyspace.state
        if keyspace_state.revision == self._revision and not keyspace_state.pending.changed_keys:
            keyspace_state.cache_range(self.start, encoded_kvs)

    def encoded_kvs(self) -> Iterator[bytes]:
        return self.kvs_up_to(0)

    def kvs_up_to(self, revision: int) -> Iterator[bytes]:
        """Like `encoded_kvs`, but may omit the keys created after a `revision` other than 0."""
        keyspace_state = self.keyspace_state
        if self.count == 1:
            key = next(keyspace_state.live_keys(self.start, self.end))
            encoded_kv = keyspace_state.get(key)
            assert encoded_kv is not None
            return iter((encoded_kv,))
        # The iterator sees the backend as of now, regardless of later writes.
        backend = keyspace_state.backend
        # Pending puts are in the count but not in the backend yet, so the number of rows cannot be
        # checked while there are any.
        number = 0 if keyspace_state.pending.changed_keys else self.count
        latest = scan_values(backend.latest, self.start, self.end, number)
        if not keyspace_state.has_large_values:
            return map(_EXTRACT_KV, latest)
        return _resolve_large_kvs(latest, backend.events.snapshot(), keyspace_state.disk, revision)

    def keys_only_kvs(self) -> Iterator[bytes]:
        keyspace_state = self.keyspace_state
        start = self.start
        end = self.end
        if self.count > _MAX_IN_MEMORY_RANGE_KEYS:
            return starmap(
                _keys_only_kv, scan(keyspace_state.backend.latest, start, end, fill_cache=True)
            )
        first = keyspace_state.keys.bisect_left(start)
        keys = keyspace_state.keys[first : first + self.count]
        if keyspace_state.pending.changed_keys:
            return map(_keys_only_kv, keys, keyspace_state.index.metas(keys))
        cached = list(map(keyspace_state.keys_only_cache.get, keys))
        if all(cached):
            return iter(cast("list[bytes]", cached))
        missing = [keys[at] for at, encoded_kv in enumerate(cached) if encoded_kv is None]
        return _fill_keys_only_cache(
            keyspace_state, cached, iter(missing), iter(keyspace_state.index.metas(missing))
        )


_EXTRACT_KV: Final = itemgetter(slice(KEY_META_BYTES, None))
"""Strips the metadata prefix from a row value of the `latest` table, which leaves the encoded
KeyValue.
"""


def _resolve_large_kvs(
    latest: Iterator[bytes], events: Snapshot, disk: DiskReader, revision: int
) -> Iterator[bytes]:
    """Yields the encoded KeyValue for each row value in `latest`.

    A row of the `latest` table holds only the metadata of a large KeyValue, so that one is fetched
    from the `events` snapshot, or omitted if it was created after a `revision` other than 0.
    """
    for value in latest:
        if len(value) > KEY_META_BYTES:
            yield value[KEY_META_BYTES:]
        elif not revision or u64_at(value, 12) <= revision:
            yield disk.require(events, value[:12])[12:]


def _keys_only_kv(key: bytes, value: bytes) -> bytes:
    """Encodes the KeyValue of `key` for a `keys_only` range. Only the packed metadata at the start
    of `value` is used.
    """
    mod, _, create, version, lease = KEY_META_STRUCT.unpack_from(value)
    return encode_kv(key, create, mod, version, b"", lease)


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
            encoded_kv = _keys_only_kv(key, meta)
            # The key may have changed since the read began.
            if keyspace_state.index.get(key) == meta:
                keyspace_state.cache_keys_only(key, encoded_kv)
        yield encoded_kv


_MAX_IN_MEMORY_RANGE_KEYS: Final = 20_000
"""Ranges up to this size may be served from memory in a single step, which takes 2 ms."""


class TxnView(ReadView):
    """A view of a range that includes the changes of the current transaction."""

    def __init__(self, keyspace_state: KeyspaceState, start: bytes, end: bytes | None) -> None:
        self.keyspace_state = keyspace_state
        self.start = start
        self.end = end
        self.count = keyspace_state.count(start, end)

    def encoded_kvs(self) -> Iterator[bytes]:
        for key in self.keyspace_state.live_keys(self.start, self.end):
            encoded_kv = self.keyspace_state.get(key)
            assert encoded_kv is not None
            yield encoded_kv


class PinnedView(ReadView):
    """A view whose backend iterator is already open, so that later writes do not change it."""

    def __init__(self, view: ReadView, *, keys_only: bool) -> None:
        self.count = view.count
        self._encoded_kvs = view.keys_only_kvs() if keys_only else view.encoded_kvs()
        self._keys_only = keys_only

    def encoded_kvs(self) -> Iterator[bytes]:
        assert not self._keys_only
        return self._encoded_kvs

    def keys_only_kvs(self) -> Iterator[bytes]:
        assert self._keys_only
        return self._encoded_kvs


class HistoricalView(ReadView):
    """A view of a range at an earlier revision: the current state with later changes reverted."""

    def __init__(
        self,
        current_kvs: Iterator[bytes],
        count: int,
        changed: "ChangedKeys",
        events: Snapshot,
        disk: DiskReader,
    ) -> None:
        self._disk = disk
        self.current_kvs = current_kvs
        self.count = count
        self.changed = changed
        self.events = events

    def encoded_kvs(self) -> Iterator[bytes]:
        return self._revert_changes() if self.changed.keys else self.current_kvs

    def _revert_changes(self) -> Iterator[bytes]:
        keys, rows = self.changed
        position = 0
        last = len(keys)
        for encoded_kv in self.current_kvs:
            key = event_key(encoded_kv)
            while position < last and keys[position] <= key:
                yield from self._previous_kv(rows[position])
                position += 1
            if not position or keys[position - 1] != key:
                yield encoded_kv
        for row in islice(rows, position, None):
            yield from self._previous_kv(row)

    def _previous_kv(self, row: bytes) -> Iterator[bytes]:
        """Yields the old KeyValue that is stored at `row` in the events table.

        Yields nothing if `row` is `NO_REVISION`, which means that the key did not exist at the
        view's revision.
        """
        if row != NO_REVISION:
            yield self._disk.require(self.events, row)[REVISION_STRUCT.size :]


def open_historical_view(
    keyspace: Keyspace,
    start: bytes,
    end: bytes | None,
    revision: int,
    reserve: Reserve | None = None,
) -> Steps[HistoricalView]:
    """Incrementally builds the view of [start, end) at an earlier revision.

    It reserves the memory that it holds between steps, which is unrelated to the response's size.
    """
    memory = ReadMemory(reserve)
    now = CurrentView(keyspace, start, end)
    keyspace_state = keyspace.state
    # Open all iterators and snapshots before the first yield, so that they see the same state.
    current_kvs = now.kvs_up_to(revision)
    events = keyspace_state.backend.events.snapshot()
    changes = keyspace_state.delta_cache.take(revision)
    if keyspace_state.revision - changes.last_revision <= max(_ALWAYS_SCANNED_REVISIONS, now.count):
        for _ in changes.advance_to(
            keyspace_state.backend.events, keyspace_state.revision, TimeSlice(keyspace.now)
        ):
            memory.expect(_PAUSED_SCAN_BYTES + changes.held_bytes)
            yield None
        changed, live = changes.changes_in_range(start, end)
        keyspace_state.delta_cache.put(revision, changes)
    else:
        changed, live = yield from _scan_range_history(
            keyspace_state, start, end, revision, events, memory
        )
    memory.expect(len(changed.keys) * CHANGED_KEY_BYTES)
    count = now.count - live + len(changed.rows) - changed.rows.count(NO_REVISION)
    return HistoricalView(current_kvs, count, changed, events, keyspace.disk)


def _scan_range_history(
    keyspace_state: KeyspaceState,
    start: bytes,
    end: bytes | None,
    revision: int,
    events: Snapshot,
    memory: ReadMemory,
) -> Steps[tuple[ChangedKeys, int]]:
    """Finds the keys in [start, end) that changed after `revision`, by scanning the old versions of
    the keys in that range.

    Returns those keys, and how many of them exist at the current revision.
    """
    latest = scan(keyspace_state.backend.latest, start, end, fill_cache=True)
    later_blocks = keyspace_state.tombstone_blocks[
        tombstone_blocks.count_up_to(keyspace_state.tombstone_blocks, revision) :
    ]
    replaced = scan(keyspace_state.backend.history, *history_range(start, end), fill_cache=True)
    bound = U64.pack(revision)
    now = U64.pack(keyspace_state.revision)
    changed: dict[bytes, bytes] = {}
    time_slice = TimeSlice(keyspace_state.disk.now)
    held_bytes = _PAUSED_SCAN_BYTES
    for number, (key, value) in enumerate(latest):
        if value[:8] > bound:
            changed[key] = NO_REVISION
            held_bytes += len(key) + CHANGED_KEY_BYTES
        if number % _ROWS_PER_STEP == _ROWS_PER_STEP - 1 or time_slice.is_over():
            memory.expect(held_bytes)
            yield from time_slice.pause()
    live = len(changed)
    for number, (row, value) in enumerate(replaced):
        # Stop at the current revision: a bulk delete may be staging rows beyond it.
        if row[-8:] <= bound < value[:8] <= now:
            changed[unescape_key(row)] = row[-8:] + value[8:]
            held_bytes += len(row) + CHANGED_KEY_BYTES
        if number % _ROWS_PER_STEP == _ROWS_PER_STEP - 1 or time_slice.is_over():
            memory.expect(held_bytes)
            yield from time_slice.pause()
    for handle in later_blocks:
        if handle.last_key < start or (end is not None and handle.first_key >= end):
            continue
        keys, metas = tombstone_blocks.decode_block(require_from_snapshot(events, handle.row))
        first = bisect_left(keys, start)
        for number in range(first, len(keys) if end is None else bisect_left(keys, end, first)):
            mod = metas[number * KEY_META_BYTES : number * KEY_META_BYTES + REVISION_STRUCT.size]
            if mod[:8] <= bound:
                changed[keys[number]] = mod
                held_bytes += len(keys[number]) + CHANGED_KEY_BYTES
        memory.expect(held_bytes)
        yield None
    found = sorted(changed)
    return ChangedKeys(found, list(map(changed.__getitem__, found))), live


def without_value(encoded_kv: bytes) -> bytes:
    """Returns an encoded KeyValue with its value removed."""
    kv = decode_kv(encoded_kv)
    return encode_kv(kv.key, kv.create_revision, kv.mod_revision, kv.version, b"", kv.lease)


def kv_value(encoded_kv: bytes) -> bytes:
    """Returns the value of an encoded KeyValue."""
    return decode_kv(encoded_kv).value


def decode_kv(encoded_kv: bytes) -> KeyValue:
    """Decodes an encoded KeyValue, skipping its tag and length."""
    position = 1
    while encoded_kv[position] > 127:
        position += 1
    return KeyValue.FromString(encoded_kv[position + 1 :])
