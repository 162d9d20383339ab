"""Loads values into a cache before they are read (decision 0022).

A transaction cannot pause once it has begun. Nothing here affects a request's result, so a wrong
prediction only costs time.
"""

from contextlib import suppress
from itertools import islice
from typing import Final

from rusd.mvcc.store.disk_reader import MAX_FETCHED_BYTES, MAX_FETCHED_ROWS
from rusd.mvcc.store.encoding import REVISION_BYTES, event_key
from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.read_view import Row
from rusd.mvcc.store.rows import KEY_META_BYTES, LARGE_KV_BYTES, size_in_meta
from rusd.runtime.steps import Steps, TimeSlice

_MIN_LARGE_BYTES: Final = LARGE_KV_BYTES - 64
"""From this size of key and value on, their KeyValue may be stored only in the events table."""


def load_values(keyspace: Keyspace, keys: list[bytes]) -> Steps[None]:
    """Loads the current values of `keys` into the value cache, as far as they fit. Yields only if
    that takes time. Unreadable values are skipped.
    """
    state = keyspace.state
    disk = keyspace.disk
    time_slice = TimeSlice(keyspace.now)
    room_bytes = state.generation_bytes
    keys_by_row: dict[bytes, bytes] = {}
    fetched_bytes = 0
    for key in keys:
        if keyspace.state is not state:
            # A snapshot has replaced the keyspace's state while this generator was paused.
            return
        meta = state.index.get(key)
        if meta is None or state.is_cached(key):
            continue
        room_bytes -= size_in_meta(meta)
        if room_bytes < 0:
            break
        if disk.is_slow:
            keys_by_row[meta[:REVISION_BYTES]] = key
            fetched_bytes += size_in_meta(meta)
            if len(keys_by_row) == MAX_FETCHED_ROWS or fetched_bytes > MAX_FETCHED_BYTES:
                yield from _fetch_values(keyspace, keys_by_row)
                keys_by_row = {}
                fetched_bytes = 0
                time_slice.restart()
        else:
            # A failed prefetch is harmless: the request reads the key again, and gets the error
            # then.
            with suppress(Exception):
                state.get(key)
            if time_slice.is_over():
                yield from time_slice.pause()
    if keys_by_row:
        yield from _fetch_values(keyspace, keys_by_row)


def _fetch_values(keyspace: Keyspace, keys_by_row: dict[bytes, bytes]) -> Steps[None]:
    state = keyspace.state
    values: dict[bytes, bytes] = {}
    yield from keyspace.disk.fetch(state.backend.events, list(keys_by_row), values)
    # Iterate over a copy, because the disk reader's threads may still be adding to `values`. That
    # happens if this generator is driven by `run_to_completion`, which does not wait for them.
    for row, value in values.copy().items():
        state.cache_event(keys_by_row[row], row, value)


class RangeSlice(TimeSlice):
    """The time slices of a scan in key order, for which each large value is a separate read."""

    def __init__(self, keyspace: Keyspace, reads_values: bool) -> None:
        super().__init__(keyspace.now)
        self._keyspace = keyspace
        self.reads_values = reads_values
        self._fetched_key = b""

    def pause_after(self, encoded_kv: bytes, remaining: int) -> Steps[None]:
        """Pauses after `encoded_kv`, the scan's last result. If the disk is slow, fetches the
        large values of the next keys meanwhile, of which the scan needs `remaining`.
        """
        return self.pause_after_key(event_key(encoded_kv), remaining)

    def pause_after_key(self, last: bytes, remaining: int) -> Steps[None]:
        """Like `pause_after`, given the key of the last result."""
        state = self._keyspace.state
        disk = self._keyspace.disk
        if self.reads_values and disk.is_slow and last >= self._fetched_key:
            rows: list[bytes] = []
            size = 0
            following = state.live_keys(last + b"\0", None)
            for key in islice(following, max(0, min(remaining, MAX_FETCHED_ROWS))):
                meta = state.index.get(key)
                self._fetched_key = key
                if meta is not None and size_in_meta(meta) >= _MIN_LARGE_BYTES:
                    rows.append(meta[:REVISION_BYTES])
                    size += size_in_meta(meta)
                    if size > MAX_FETCHED_BYTES:
                        break
            yield from disk.fetch(state.backend.events, rows)
        yield from self.pause()


class SelectionSlice(RangeSlice):
    """The time slices of reading the values of rows that are already selected, in any order."""

    def __init__(self, keyspace: Keyspace, rows: list[Row], *, reads_values: bool) -> None:
        super().__init__(keyspace, reads_values)
        self._rows = rows
        self._fetched_count = 0

    def pause_after(self, encoded_kv: bytes, remaining: int) -> Steps[None]:  # noqa: ARG002
        position = len(self._rows) - remaining
        disk = self._keyspace.disk
        if self.reads_values and disk.is_slow and position >= self._fetched_count:
            events: list[bytes] = []
            size = 0
            for _, row in self._rows[position : position + MAX_FETCHED_ROWS]:
                self._fetched_count = position = position + 1
                if len(row) == KEY_META_BYTES:
                    events.append(row[:REVISION_BYTES])
                    size += size_in_meta(row)
                    if size > MAX_FETCHED_BYTES:
                        break
            yield from disk.fetch(self._keyspace.backend.events, events)
        yield from self.pause()
