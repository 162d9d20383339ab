"""Serves Range requests: filters, sorts, limits and counts the keys that `read_view` provides.

A read is a generator. It yields periodically so that the event loop can run other work, and returns
the body of a RangeResponse. It sees the keyspace as of its first step.
"""

from collections.abc import Callable, Generator, Iterator
from io import BytesIO
from itertools import islice
from typing import Any, Final, TypeVar

from rusd.mvcc.encoding import range_end, varint
from rusd.mvcc.errors import CompactedError, FutureRevisionError, ResponseTooLargeError
from rusd.mvcc.keyspace import Keyspace
from rusd.mvcc.prefetch import RangeSlice
from rusd.mvcc.read_view import (
    CurrentView,
    HistoricalView,
    PinnedView,
    ReadMemory,
    ReadView,
    Reserve,
    TxnView,
    decode_kv,
    open_historical_view,
    without_value,
)
from rusd.mvcc.response_budget import MAX_RESPONSE_BYTES
from rusd.pb.kv_pb2 import KeyValue
from rusd.pb.rpc_pb2 import RangeRequest

ReadSteps = Generator[None, None, bytes]
"""An incremental read: a generator that yields between steps and returns a response body."""

T = TypeVar("T")

_KEYS_PER_STEP: Final = 1000
"""The most keys that a range read processes before it yields to the event loop: about 0.5 ms of
work.
"""

_STREAM_CHUNK_BYTES: Final = 512 << 10
"""The target size of one RangeStream message. A message ends with the first KeyValue that exceeds
it.
"""


_MAX_JOINED_BYTES: Final = 8 << 20
"""A longer response is written to one growing buffer. Joining it would need twice the memory."""
_FIRST_RESERVATION_BYTES: Final = 16 << 10
"""How much of a response is read before its size is extrapolated and reserved."""


class _ResponseBuffer(ReadMemory):
    """A RangeResponse under construction, and the memory that is reserved for it."""

    def __init__(self, header: bytes, max_bytes: int, reserve: Reserve | None) -> None:
        super().__init__(reserve)
        self._header, self.max_bytes = header, max_bytes
        self.spool: BytesIO | None = None

    def move(self, parts: list[bytes]) -> BytesIO:
        """Appends `parts` to the response, and empties the list."""
        if self.spool is None:
            self.spool = BytesIO()
            self.spool.write(self._header)
        self.spool.writelines(parts)
        parts.clear()
        return self.spool

    def finish(self, parts: list[bytes]) -> bytes:
        """Returns the response that ends with `parts`."""
        if self.spool is not None:
            return self.move(parts).getvalue()  # which does not copy
        parts.insert(0, self._header)
        response = b"".join(parts)
        self.expect(len(response))  # short or cached: measuring the parts would cost more
        return response


def read_range(
    keyspace: Keyspace,
    request: RangeRequest,
    max_bytes: int = MAX_RESPONSE_BYTES,
    prefetched: dict[bytes, bytes] | None = None,
    header: bytes = b"",
    reserve: Reserve | None = None,
) -> ReadSteps:
    """Reads a range incrementally, and returns the RangeResponse, which starts with `header`.

    If `prefetched` is given, the read sees the changes of the current transaction; it holds encoded
    KeyValues that were read earlier and have not changed since. The first step raises
    `CompactedError` or `FutureRevisionError`. Any step raises `ResponseTooLargeError` instead of
    holding far more than `max_bytes` of KeyValues.
    """
    view = yield from _open_view(keyspace, request, prefetched, reserve)
    return (
        header
        if view is None
        else (
            yield from _build_response(
                request, view, _ResponseBuffer(header, max_bytes, reserve), keyspace
            )
        )
    )


def pin_range(
    keyspace: Keyspace, request: RangeRequest, reserve: Reserve | None
) -> Callable[[int], ReadSteps]:
    """Fixes what a read of several keys at the current revision will see, without reading values.

    Returns a function that takes `max_bytes`, and then reads like `read_range`.
    """
    keyspace.counters.ranges += 1
    current = CurrentView(keyspace, request.key, range_end(request.range_end))
    view = PinnedView(current, _needs_only_keys(request))
    return lambda max_bytes: _build_response(
        request, view, _ResponseBuffer(b"", max_bytes, reserve), keyspace
    )


def stream_range(
    keyspace: Keyspace, request: RangeRequest, reserve: Reserve | None = None
) -> Generator[bytes, None, bytes]:
    """Reads a range as a series of RangeResponse bodies, for RangeStream.

    Yields bodies that have only `kvs`; an empty body means that the caller should let other work
    run. Returns the final body, with the last `kvs`, `more` and `count`. These must arrive
    together, because a client stops reading once it has reached its limit and still needs both
    fields. Kubernetes pages its lists this way.

    Raises the same errors as `read_range`. `reserve` is called only before the first KeyValue.
    """
    if reserve is not None:
        reserve(3 * _STREAM_CHUNK_BYTES)
    view = yield from _yield_empty_chunks(_open_view(keyspace, request, None, reserve))
    if view is None:
        return b""
    if request.count_only:
        return _encode_more_and_count(more=False, view=view)
    encoded_kvs: Iterator[bytes]
    if request.sort_target == RangeRequest.KEY:
        encoded_kvs = view.keys_only_kvs() if request.keys_only else view.encoded_kvs()
        more = 0 < request.limit < view.count
        if more:
            encoded_kvs = islice(encoded_kvs, request.limit)
    else:
        selected, more = yield from _yield_empty_chunks(
            _select_kvs(
                request,
                view,
                _ResponseBuffer(b"", keyspace.responses.max_range_bytes, reserve),
                keyspace,
            )
        )
        encoded_kvs = iter(selected)
    chunk: list[bytes] = []
    size, remaining = 0, request.limit if more else view.count
    time_slice = RangeSlice(keyspace, not request.keys_only)
    for encoded_kv in encoded_kvs:
        if size > _STREAM_CHUNK_BYTES or len(chunk) == _KEYS_PER_STEP:
            yield b"".join(chunk)
            chunk, size = [], 0
            time_slice.restart()
        chunk.append(encoded_kv)
        size, remaining = size + len(encoded_kv), remaining - 1
        if keyspace.disk.is_slow and time_slice.is_over():
            yield from _yield_empty_chunks(time_slice.pause_after(encoded_kv, remaining))
    chunk.append(_encode_more_and_count(more, view))
    return b"".join(chunk)


def _yield_empty_chunks(steps: Generator[None, None, T]) -> Generator[bytes, None, T]:
    while True:
        try:
            next(steps)
        except StopIteration as finished:
            view: T = finished.value
            return view
        yield b""


def _open_view(
    keyspace: Keyspace,
    request: RangeRequest,
    prefetched: dict[bytes, bytes] | None,
    reserve: Reserve | None,
) -> Generator[None, None, "ReadView | None"]:
    """Returns a consistent view of the request's key range at the requested revision, or None if
    the range is empty because `range_end` <= `key`.
    """
    check_revision(keyspace, request.revision)
    keyspace.counters.ranges += 1
    start, end = request.key, range_end(request.range_end)
    if not request.range_end:
        end = start + b"\x00"
    elif end is not None and end <= start:
        return None
    if 0 < request.revision < keyspace.revision:
        if reserve is not None and request.keys_only and keyspace.state.has_large_values:
            reserve(_BYTES_PER_STEP)  # this view reads the values too
        return (yield from open_historical_view(keyspace, start, end, request.revision, reserve))
    if prefetched is not None:
        return TxnView(keyspace.state, start, end, prefetched)
    return CurrentView(keyspace, start, end)


def check_revision(keyspace: Keyspace, revision: int) -> None:
    """Raises `FutureRevisionError` or `CompactedError` if `revision` cannot be read.

    A revision of 0 or less means the latest.
    """
    if revision > keyspace.revision:
        raise FutureRevisionError
    if 0 < revision < keyspace.compacted_revision:
        raise CompactedError


_SORT_KEY_BY_TARGET: Final[dict[int, Callable[[KeyValue], Any]]] = {
    RangeRequest.KEY: lambda kv: kv.key,
    RangeRequest.VERSION: lambda kv: kv.version,
    RangeRequest.CREATE: lambda kv: kv.create_revision,
    RangeRequest.MOD: lambda kv: kv.mod_revision,
    RangeRequest.VALUE: lambda kv: kv.value,
}


def _build_response(
    request: RangeRequest, view: ReadView, buffer: _ResponseBuffer, keyspace: Keyspace
) -> ReadSteps:
    """Builds a RangeResponse from the header, the selected KeyValues, `more` and `count`."""
    if request.count_only:
        return buffer.finish([_encode_more_and_count(more=False, view=view)])
    selected, more = yield from _select_kvs(request, view, buffer, keyspace)
    selected.append(_encode_more_and_count(more, view))
    return buffer.finish(selected)


def _select_kvs(
    request: RangeRequest, view: ReadView, buffer: _ResponseBuffer, keyspace: Keyspace
) -> Generator[None, None, tuple[list[bytes], bool]]:
    """Applies a Range request's filters, sort order and limit. Returns the encoded KeyValues and
    the response's `more` flag. Without sorting, the first ones may already be in `buffer`.
    """
    limit = max(0, request.limit)
    # One key beyond the limit shows that there are more.
    max_keys = limit + 1 if limit else view.count
    keys_only = _needs_only_keys(request)
    if sorts_or_filters(request):
        encoded_kvs = view.keys_only_kvs() if keys_only else view.encoded_kvs()
        if limit and request.sort_order == RangeRequest.NONE and not has_revision_filters(request):
            # With a sort target and no sort order, etcd applies the limit before it sorts.
            encoded_kvs = islice(encoded_kvs, min(max_keys, view.count))
        selected = yield from _sorted_and_filtered(
            request, encoded_kvs, max_keys, buffer, RangeSlice(keyspace, not keys_only), view.count
        )
        more = 0 < limit < len(selected)
        selected = selected[:limit] if limit else selected
        if request.keys_only and not keys_only:
            selected = [without_value(encoded_kv) for encoded_kv in selected]
        return selected, more
    more = 0 < limit < view.count
    result_count = limit if more else view.count
    are_small = view.is_known_to_fit(_NORMAL_BATCH_KEYS, _BYTES_PER_STEP)
    if keys_only:
        time_slice = RangeSlice(keyspace, reads_values=isinstance(view, HistoricalView))
        return (
            yield from _collect_kvs(
                view.keys_only_kvs(), result_count, are_small, buffer, time_slice
            )
        ), more
    result = view.from_cache(result_count, min(buffer.max_bytes, _MAX_JOINED_BYTES))
    if result is None:
        time_slice = RangeSlice(keyspace, reads_values=True)
        result = yield from _collect_kvs(
            view.encoded_kvs(), result_count, are_small, buffer, time_slice
        )
        if buffer.spool is None:
            view.fill_cache(result)
    return result, more


def sorts_or_filters(request: RangeRequest) -> bool:
    """Returns whether a range may read more KeyValues than it returns."""
    return (
        request.sort_order == RangeRequest.DESCEND
        or request.sort_target != RangeRequest.KEY
        or has_revision_filters(request)
    )


def has_revision_filters(request: RangeRequest) -> bool:
    """Returns whether a range limits the create or mod revisions of its keys."""
    return bool(
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )


def _needs_only_keys(request: RangeRequest) -> bool:
    return request.keys_only and request.sort_target != RangeRequest.VALUE


def _encode_more_and_count(more: bool, view: ReadView) -> bytes:
    """Encodes the `more` and `count` fields of a RangeResponse."""
    count = b"\x20" + varint(view.count) if view.count else b""
    return b"\x18\x01" + count if more else count


def _collect_kvs(
    encoded_kvs: Iterator[bytes],
    limit: int,
    are_small: bool,
    buffer: _ResponseBuffer,
    time_slice: RangeSlice,
) -> Generator[None, None, list[bytes]]:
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
            buffer.move(collected)
        before, step_end = len(collected), min(size + _BYTES_PER_STEP, expected)
        batch = islice(encoded_kvs, min(limit - moved - before, step))
        if are_small:  # interpreted, the loop below makes a scan a fifth slower
            collected += batch
            size += sum(map(len, collected[before:]))
        else:
            for encoded_kv in batch:
                size += len(encoded_kv)
                collected.append(encoded_kv)
                if size > step_end or (time_slice.reads_values and time_slice.is_over()):
                    break
        if size > expected:
            if size > buffer.max_bytes:
                raise ResponseTooLargeError
            expected = min(size * limit // (moved + len(collected)) * 9 // 8, buffer.max_bytes)
            buffer.expect(expected + min(limit * _PART_BYTES, _MAX_JOINED_BYTES))
        if len(collected) in (before, limit - moved):
            return collected
        step = min(_NORMAL_BATCH_KEYS, _KEYS_PER_STEP)
        if time_slice.is_over() or len(collected) - before == _KEYS_PER_STEP:
            yield from time_slice.pause_after(collected[-1], limit - moved - len(collected))


_INITIAL_BATCH_KEYS, _NORMAL_BATCH_KEYS = 16, 128
"""Small KeyValues read between two clock checks: initially, and later."""

_BYTES_PER_STEP: Final = 2 << 20
_PART_BYTES: Final = 50
"""The memory of an encoded KeyValue in a list, beyond its length."""


def _sorted_and_filtered(
    request: RangeRequest,
    encoded_kvs: Iterator[bytes],
    max_keys: int,
    buffer: _ResponseBuffer,
    time_slice: RangeSlice,
    count: int,
) -> Generator[None, None, list[bytes]]:
    """Returns the first `max_keys` of `count` KeyValues that pass the filters, in request order.

    Raises `ResponseTooLargeError` if the candidates, with their sort keys or their copy in the
    response, exceed both the limit of `buffer` and the sort buffer.
    """
    field = _SORT_KEY_BY_TARGET[request.sort_target]
    min_mod, max_mod = request.min_mod_revision, request.max_mod_revision
    min_create, max_create = request.min_create_revision, request.max_create_revision
    selected: list[tuple[Any, bytes]] = []
    size = expected = step_bytes = 0

    def keep_first() -> None:
        if request.sort_order == RangeRequest.DESCEND or request.sort_target != RangeRequest.KEY:
            # Stable, so that ties keep ascending key order both ways.
            reverse = request.sort_order == RangeRequest.DESCEND
            selected.sort(key=lambda pair: pair[0], reverse=reverse)
        del selected[max_keys:]

    for number, encoded_kv in enumerate(encoded_kvs):
        kv = decode_kv(encoded_kv)
        if (
            (not min_mod or kv.mod_revision >= min_mod)
            and (not max_mod or kv.mod_revision <= max_mod)
            and (not min_create or kv.create_revision >= min_create)
            and (not max_create or kv.create_revision <= max_create)
        ):
            selected.append((field(kv), encoded_kv))
            size += _candidate_bytes(encoded_kv)
            if size > expected:
                if len(selected) > 2 * max_keys:
                    keep_first()
                    size = sum(_candidate_bytes(encoded_kv) for _, encoded_kv in selected)
                elif size > max(buffer.max_bytes, _SORT_BUFFER_BYTES):
                    raise ResponseTooLargeError
                expected = max(expected, size * 9 // 8, _FIRST_RESERVATION_BYTES)
                buffer.expect(expected)
        step_bytes += len(encoded_kv)
        if (
            number % _KEYS_PER_STEP == _KEYS_PER_STEP - 1
            or step_bytes > _BYTES_PER_STEP
            or time_slice.is_over()
        ):
            step_bytes = 0
            buffer.expect(expected + _candidate_bytes(encoded_kv))  # even if it is filtered out
            yield from time_slice.pause_after(encoded_kv, count - number - 1)
    keep_first()
    return [encoded_kv for _, encoded_kv in selected]


def _candidate_bytes(encoded_kv: bytes) -> int:
    return 2 * len(encoded_kv) + 3 * _PART_BYTES


_SORT_BUFFER_BYTES: Final = 16 << 20
"""The memory that a sorted or filtered read may use even if its response must be smaller."""


def run_to_completion(steps: Generator[None, None, T]) -> T:
    """Runs an incremental computation to completion without yielding, and returns its result."""
    try:
        while True:
            next(steps)
    except StopIteration as finished:
        result: T = finished.value
        return result
