"""Serves Range requests: filters, sorts, limits and counts the keys that `read_view` provides.

A read is a generator. It yields periodically so that the event loop can run other work, and returns
the body of a RangeResponse. It sees the keyspace as of its first step.
"""

from bisect import insort
from collections.abc import Callable, Iterator
from io import BytesIO
from itertools import islice, starmap
from operator import itemgetter
from typing import Final, TypeAlias

from rusd.mvcc.execution.prefetch import RangeSlice, SelectionSlice
from rusd.mvcc.store.encoding import range_end, u64, u64_at, varint
from rusd.mvcc.store.errors import ResponseTooLargeError
from rusd.mvcc.store.historical_view import PAUSED_SCAN_BYTES, HistoricalView, open_historical_view
from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.read_view import (
    CurrentView,
    ReadMemory,
    ReadView,
    Reserve,
    Row,
    keys_only_kv,
    kv_value,
)
from rusd.mvcc.store.rows import CREATE_REVISION_OFFSET, MOD_REVISION_OFFSET, VERSION_OFFSET
from rusd.pb.rpc_pb2 import Compare, DeleteRangeRequest, RangeRequest
from rusd.runtime.steps import Steps

_KEYS_PER_STEP: Final = 1000
"""The most keys that a range read processes before it yields to the event loop: about 0.5 ms of
work.
"""

_MAX_KEYS_BY_AGE: Final = 1000
"""The highest limit for `_oldest_or_newest`, whose insertions take longer with each key."""

_STREAM_CHUNK_BYTES: Final = 512 << 10
"""The target size of one RangeStream message. A message ends with the first KeyValue that exceeds
it.
"""


_MAX_JOINED_BYTES: Final = 8 << 20
"""A longer response is written to one growing buffer. Joining it would need twice the memory."""
_MAX_PREALLOCATED_BYTES: Final = 32 << 20
"""The largest initial size of that buffer. Zeroing it cannot yield, and takes some milliseconds."""
_FIRST_RESERVATION_BYTES: Final = 16 << 10
"""How much of a response is read before its size is extrapolated and reserved."""


SendChunk = Callable[[list[bytes]], Steps[None]]
"""Sends encoded KeyValues as one message of a RangeStream, and pauses until the client can take the
next.
"""


class ResponseBuffer(ReadMemory):
    """A RangeResponse under construction, and the memory that is reserved for it."""

    def __init__(
        self,
        max_bytes: int,
        reserve: Reserve | None = None,
        header: bytes = b"",
        send: SendChunk | None = None,
    ) -> None:
        super().__init__(reserve)
        self.max_bytes = max_bytes
        self._header = header
        self.send = send
        self.skipped_count = 0
        """The keys before the range that count too, because a RangeStream has sent them."""
        self.spool: BytesIO | None = None

    def move(self, parts: list[bytes], expected_bytes: int = 0) -> BytesIO:
        """Appends `parts` to the response, and empties the list. `expected_bytes` is an estimate
        of the whole response's size.
        """
        if self.spool is None:
            # Allocate the buffer at once. Concurrent buffers that grow are moved again and again,
            # and the blocks that they leave stay resident: 70 MiB for five responses of 20 MB.
            self.spool = BytesIO(bytes(min(expected_bytes, _MAX_PREALLOCATED_BYTES)))
            self.spool.write(self._header)
        self.spool.writelines(parts)
        parts.clear()
        return self.spool

    def finish(self, parts: list[bytes]) -> bytes:
        """Returns the response that ends with `parts`."""
        if self.spool is not None:
            spool = self.move(parts)
            spool.truncate()
            # `getvalue` returns the buffer without copying it, so the response is in memory only
            # once.
            return spool.getvalue()
        parts.insert(0, self._header)
        response = b"".join(parts)
        if self.send is None:
            # A short or cached response has reserved no memory yet. Reserve it only now, because
            # adding up the sizes of the parts before the join would cost more.
            self.expect(len(response))
        return response


def read_range(
    keyspace: Keyspace,
    request: RangeRequest,
    header: bytes = b"",
    reserve: Reserve | None = None,
    send: SendChunk | None = None,
    sent_count: int = 0,
) -> Steps[bytes]:
    """Serves a Range, and returns the RangeResponse, which starts with `header`. Raises the errors
    of `execute_range`. It is counted when it ends, so a read that begins again counts once.

    With `send`, it serves a RangeStream: each step sends at most one chunk, and `reserve` is called
    only before the first. The result has the last `kvs`, `more` and `count`. These must arrive
    together, because Kubernetes stops reading at its limit and still needs both fields.
    `sent_count` is how many keys a resumed stream has sent before this range.
    """
    if send is not None and reserve is not None:
        reserve(3 * _STREAM_CHUNK_BYTES)
    buffer = ResponseBuffer(keyspace.responses.max_range_bytes, reserve, header, send)
    buffer.skipped_count = sent_count
    response = yield from execute_range(keyspace, request, buffer)
    keyspace.counters.ranges += 1
    return response


def execute_range(
    keyspace: Keyspace, request: RangeRequest, buffer: ResponseBuffer, view: ReadView | None = None
) -> Steps[bytes]:
    """The general Range executor. Reads `view`, or else the keyspace at the request's revision.

    The first step raises `CompactedError` or `FutureRevisionError`. Any step raises
    `ResponseTooLargeError` instead of holding far more KeyValues than `buffer` allows.
    """
    if view is None:
        keyspace.check_revision(request.revision)
        start, end = key_bounds(request)
        if end is not None and end <= start:
            return buffer.finish([])
        if 0 < request.revision < keyspace.revision:
            if buffer.reserve is not None and request.range_end:
                buffer.reserve(PAUSED_SCAN_BYTES)
            view = yield from open_historical_view(keyspace, start, end, request.revision)
        else:
            view = CurrentView(keyspace, start, end)
    parts: list[bytes] = []
    more = False
    if not request.count_only:
        parts, more = yield from _select_kvs(keyspace, request, view, buffer)
    if more:
        parts.append(b"\x18\x01")
    if count := view.count + buffer.skipped_count:
        parts.append(b"\x20" + varint(count))
    return buffer.finish(parts)


def key_bounds(request: RangeRequest | DeleteRangeRequest | Compare) -> tuple[bytes, bytes | None]:
    """Returns a request's keys as [start, end). An `end` of None is unbounded."""
    start = request.key
    return start, range_end(request.range_end) if request.range_end else start + b"\x00"


def _select_kvs(
    keyspace: Keyspace, request: RangeRequest, view: ReadView, buffer: ResponseBuffer
) -> Steps[tuple[list[bytes], bool]]:
    """Applies a Range request's filters, sort order and limit. Returns the encoded KeyValues that
    it has not passed to `buffer`, and the response's `more` flag.
    """
    keys_only = request.keys_only
    if sorts_or_filters(request):
        if _selects_last_keys(request):
            view = view.tail(request.limit + 1)  # The further key shows that there are more.
        columns = view.columns() if _selects_few_by_age(request) else None
        if columns is None:
            rows = yield from _sorted_and_filtered(keyspace, request, view, buffer)
        else:
            rows = yield from _oldest_or_newest(keyspace, request, columns[0], columns[1], buffer)
        count = _limited(request, len(rows))
        loaded = starmap(keys_only_kv if keys_only else view.load, rows)
        selection = SelectionSlice(keyspace, rows[:count], reads_values=not keys_only)
        collected = yield from _collect_kvs(loaded, count, buffer, selection)
        return collected, count < len(rows)
    reads_values = not keys_only or isinstance(view, HistoricalView)
    time_slice = RangeSlice(keyspace, reads_values=reads_values)
    count = _limited(request, view.count)
    selected: list[bytes] | None = None
    if buffer.send is not None:
        encoded_kvs = _scan(request, view)
        selected = yield from _send_chunks(encoded_kvs, count, buffer.send, time_slice, keyspace)
    elif not keys_only:
        selected = view.from_cache(count, min(buffer.max_bytes, _MAX_JOINED_BYTES))
    elif count == view.count:
        selected = yield from _collect_kvs(view.all_keys_only_kvs(), count, buffer, time_slice)
    if selected is None:
        selected = yield from _collect_kvs(_scan(request, view), count, buffer, time_slice)
        if not keys_only and buffer.spool is None:
            view.fill_cache(selected)
    return selected, count < view.count


def _limited(request: RangeRequest, count: int) -> int:
    return request.limit if 0 < request.limit < count else count


def _scan(request: RangeRequest, view: ReadView) -> Iterator[bytes | None]:
    return view.keys_only_kvs() if request.keys_only else view.encoded_kvs()


def sorts_or_filters(request: RangeRequest) -> bool:
    """Returns whether a range may read more KeyValues than it returns."""
    return (
        request.sort_order == RangeRequest.DESCEND
        or request.sort_target != RangeRequest.KEY
        or has_revision_filters(request)
    )


def _selects_last_keys(request: RangeRequest) -> bool:
    return (
        request.limit > 0
        and request.sort_order == RangeRequest.DESCEND
        and request.sort_target == RangeRequest.KEY
        and not has_revision_filters(request)
    )


def _selects_few_by_age(request: RangeRequest) -> bool:
    """Returns whether a range is like those of locks and elections, for `_oldest_or_newest`."""
    return (
        0 < request.limit <= _MAX_KEYS_BY_AGE
        and request.sort_target == RangeRequest.CREATE
        and request.sort_order != RangeRequest.NONE
        and not (request.min_mod_revision or request.max_mod_revision)
    )


def has_revision_filters(request: RangeRequest) -> bool:
    """Returns whether a range limits the create or mod revisions of its keys."""
    return bool(
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )


def _send_chunks(
    encoded_kvs: Iterator[bytes | None],
    count: int,
    send: SendChunk,
    time_slice: RangeSlice,
    keyspace: Keyspace,
) -> Steps[list[bytes]]:
    """Sends the first `count` KeyValues, one chunk per step, and returns the last chunk unsent."""
    chunk: list[bytes] = []
    size = 0
    for encoded_kv in encoded_kvs:
        if encoded_kv is None:
            if time_slice.is_over():
                yield from time_slice.pause()
            continue
        if size > _STREAM_CHUNK_BYTES or len(chunk) == _KEYS_PER_STEP:
            yield from send(chunk)
            chunk = []
            size = 0
            time_slice.restart()
        chunk.append(encoded_kv)
        size += len(encoded_kv)
        count -= 1
        if not count:
            break
        if keyspace.disk.is_slow and time_slice.is_over():
            yield from time_slice.pause_after(encoded_kv, count)
    return chunk


def _collect_kvs(
    encoded_kvs: Iterator[bytes | None],
    limit: int,
    buffer: ResponseBuffer,
    time_slice: RangeSlice,
) -> Steps[list[bytes]]:
    """Reads up to `limit` KeyValues from an iterator into a list, yielding to the event loop about
    once per millisecond. Returns those that it has not moved to `buffer`. Raises
    `ResponseTooLargeError`.
    """
    collected: list[bytes] = []
    size = moved = 0
    expected = min(_FIRST_RESERVATION_BYTES, buffer.max_bytes)
    step = min(_INITIAL_BATCH_KEYS, _KEYS_PER_STEP)
    while True:
        if size + (moved + len(collected)) * _PART_BYTES > _MAX_JOINED_BYTES:
            moved += len(collected)
            buffer.move(collected, expected)
        before = len(collected)
        is_passing_over = False
        step_end = min(size + _BYTES_PER_STEP, expected)
        for encoded_kv in islice(encoded_kvs, min(limit - moved - before, step)):
            if encoded_kv is None:
                is_passing_over = True
                break
            size += len(encoded_kv)
            collected.append(encoded_kv)
            if size > step_end or (time_slice.reads_values and time_slice.is_over()):
                break
        if size > expected:
            if size > buffer.max_bytes:
                raise ResponseTooLargeError
            expected = min(size * limit // (moved + len(collected)) * 9 // 8, buffer.max_bytes)
            buffer.expect(expected + min(limit * _PART_BYTES, _MAX_JOINED_BYTES))
        if is_passing_over:
            if time_slice.is_over():
                yield from time_slice.pause()
            continue
        if len(collected) in (before, limit - moved):
            return collected
        step = min(_NORMAL_BATCH_KEYS, _KEYS_PER_STEP)
        if time_slice.is_over() or len(collected) - before == _KEYS_PER_STEP:
            yield from time_slice.pause_after(collected[-1], limit - moved - len(collected))


# The most KeyValues that `_collect_kvs` reads in its first batch, and in each later one. It checks
# the clock at least after each batch.
_INITIAL_BATCH_KEYS = 16
_NORMAL_BATCH_KEYS = 128


_BYTES_PER_STEP: Final = 2 << 20
_PART_BYTES: Final = 50
"""The memory of an encoded KeyValue in a list, beyond its length."""


_OFFSET_BY_TARGET: Final[dict[int, int]] = {
    RangeRequest.VERSION: VERSION_OFFSET,
    RangeRequest.CREATE: CREATE_REVISION_OFFSET,
    RangeRequest.MOD: MOD_REVISION_OFFSET,
}
_Candidate: TypeAlias = tuple[bytes, Row]
"""A row with its sort key."""
_GET_SORT_KEY: Final = itemgetter(0)


def _sorted_and_filtered(
    keyspace: Keyspace, request: RangeRequest, view: ReadView, buffer: ResponseBuffer
) -> Steps[list[Row]]:
    """Returns the rows that pass the filters in request order, up to one beyond the limit, which
    shows that there are more. It reads values only to sort by them.

    Raises `ResponseTooLargeError` if the candidates exceed both the limit of `buffer` and the sort
    buffer.
    """
    max_keys = request.limit + 1 if request.limit > 0 else view.count
    # If a request has a sort target but no sort order and no filter, etcd applies the limit before
    # it sorts. rusd does the same, so that both return the same keys.
    is_limited_first = request.sort_order == RangeRequest.NONE and not has_revision_filters(request)
    is_in_key_order = (
        request.sort_target == RangeRequest.KEY and request.sort_order != RangeRequest.DESCEND
    )
    by_value = request.sort_target == RangeRequest.VALUE
    time_slice = RangeSlice(keyspace, reads_values=by_value)
    memory = ReadMemory(buffer.reserve)
    selected: list[_Candidate] = []
    size = expected = 0
    for batch in view.row_batches():
        rows = _filtered(request, batch)
        if is_limited_first or is_in_key_order:
            del rows[max_keys - len(selected) :]
        for candidates in _candidates(request, view, rows):
            selected += candidates
            size += _candidate_bytes(candidates)
            if size > expected:
                if len(selected) > 2 * max_keys:
                    _keep_first(selected, request, max_keys)
                    size = _candidate_bytes(selected)
                elif size > max(buffer.max_bytes, _SORT_BUFFER_BYTES):
                    raise ResponseTooLargeError
                expected = max(expected, size * 9 // 8, _FIRST_RESERVATION_BYTES)
                memory.expect(expected)
            if by_value and time_slice.is_over():
                key, _ = candidates[0][1]
                yield from time_slice.pause_after_key(key, view.count)
        if (is_limited_first or is_in_key_order) and len(selected) == max_keys:
            break
        if time_slice.is_over():
            memory.expect(expected + PAUSED_ROWS_BYTES)
            yield from time_slice.pause()
    _keep_first(selected, request, max_keys)
    return [row for _, row in selected]


def _oldest_or_newest(
    keyspace: Keyspace,
    request: RangeRequest,
    keys: list[bytes],
    metas: list[bytes],
    buffer: ResponseBuffer,
) -> Steps[list[Row]]:
    """A shortcut for `_sorted_and_filtered`, which creates no object for most keys. Each waiter for
    a lock sends such ranges over the keys of all others.
    """
    selection = _AgeSelection(request)
    time_slice = RangeSlice(keyspace, reads_values=False)
    memory = ReadMemory(buffer.reserve)
    for first in range(0, len(metas), _KEYS_PER_STEP):
        if first and time_slice.is_over():
            memory.expect(PAUSED_ROWS_BYTES)
            yield from time_slice.pause()
        selection.visit(metas, first, min(first + _KEYS_PER_STEP, len(metas)))
    return [(keys[position], metas[position]) for _, position in selection.best]


class _AgeSelection:
    """Finds the first keys in the order of their create revisions, up to one beyond the limit."""

    def __init__(self, request: RangeRequest) -> None:
        self._is_descending: bool = request.sort_order == RangeRequest.DESCEND
        self._count: int = request.limit + 1
        self._low: int = request.min_create_revision
        self._high: int = max(0, request.max_create_revision or 1 << 64)
        """With `_low`, the create revisions that can still be selected."""
        self.best: list[tuple[int, int]] = []
        """The rank and the position of each selected key, sorted. So ties are in key order."""

    def visit(self, metas: list[bytes], first: int, last: int) -> None:
        """Considers the records [first, last), counted from the end where the best ones usually
        are: a waiter's key has its lease ID, and those increase.
        """
        for number in range(first, last):
            position = len(metas) - 1 - number if self._is_descending else number
            revision = u64_at(metas[position], CREATE_REVISION_OFFSET)
            if self._low <= revision <= self._high:
                self._select(revision, position)

    def _select(self, revision: int, position: int) -> None:
        best = self.best
        insort(best, (-revision if self._is_descending else revision, position))
        if len(best) > self._count:
            best.pop()
            if self._is_descending:
                self._low = -best[-1][0]
            else:
                self._high = best[-1][0]


def _filtered(request: RangeRequest, rows: list[Row]) -> list[Row]:
    for offset, low, high in (
        (MOD_REVISION_OFFSET, request.min_mod_revision, request.max_mod_revision),
        (CREATE_REVISION_OFFSET, request.min_create_revision, request.max_create_revision),
    ):
        if low or high:
            first = u64(max(0, low))
            last = u64(max(0, high)) if high else b"\xff"
            rows = [each for each in rows if first <= each[1][offset : offset + 8] <= last]
    return rows


def _candidates(
    request: RangeRequest, view: ReadView, rows: list[Row]
) -> Iterator[list[_Candidate]]:
    """Adds the sort keys to rows. Values are loaded one at a time, because each may be large."""
    if request.sort_target == RangeRequest.VALUE:
        for key, row in rows:
            yield [(kv_value(view.load(key, row)), (key, row))]
    elif request.sort_target == RangeRequest.KEY:
        yield [(each[0], each) for each in rows]
    else:
        offset = _OFFSET_BY_TARGET[request.sort_target]
        yield [(each[1][offset : offset + 8], each) for each in rows]


def _keep_first(selected: list[_Candidate], request: RangeRequest, count: int) -> None:
    # The sort is stable, so rows that tie stay in ascending key order in either sort direction.
    selected.sort(key=_GET_SORT_KEY, reverse=request.sort_order == RangeRequest.DESCEND)
    del selected[count:]


def _candidate_bytes(candidates: list[_Candidate]) -> int:
    size = 0
    for sort_key, (key, row) in candidates:
        size += len(sort_key) + len(key) + len(row) + 4 * _PART_BYTES
    return size


PAUSED_ROWS_BYTES: Final = 512 << 10
"""The memory of the rows that a paused scan has not reached: an iterator, or part of the index."""
_SORT_BUFFER_BYTES: Final = 16 << 20
"""The memory that a sorted or filtered read may use even if its response must be smaller."""
