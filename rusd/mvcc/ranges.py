"""Serves Range requests: filters, sorts, limits and counts the keys that `read_view` provides.

A read is a generator. It yields periodically so that the event loop can run other work, and returns
the body of a RangeResponse. It sees the keyspace as of its first step.
"""

from collections.abc import Callable, Generator, Iterator
from itertools import islice
from typing import Any, Final, TypeVar

from rusd.mvcc.encoding import range_end, varint
from rusd.mvcc.errors import AnswerTooLargeError, CompactedError, FutureRevisionError
from rusd.mvcc.keyspace import Keyspace
from rusd.mvcc.read_view import Present, Transactional, View, parse, past, without_value
from rusd.pb.kv_pb2 import KeyValue
from rusd.pb.rpc_pb2 import RangeRequest

Slices = Generator[None, None, bytes]
"""An incremental read: a generator that yields between steps and returns a response body."""

T = TypeVar("T")

_SLICE: Final = 1000
"""Maximum number of keys per step: about half a millisecond."""

_CHUNK_BYTES: Final = 512 << 10
"""A chunk of a streamed range ends with the KeyValue that takes it over this size."""


def read_range(
    keyspace: Keyspace,
    request: RangeRequest,
    known: dict[bytes, bytes] | None = None,
    header: bytes = b"",
) -> Slices:
    """Reads a range incrementally, and returns the RangeResponse, which starts with `header`.

    If `prefetched` is given, the read sees the changes of the current transaction; it holds encoded
    KeyValues that were read earlier and have not changed since. The first step raises
    `CompactedError` or `FutureRevisionError`.
    """
    view = yield from _view(keyspace, request, known)
    return header if view is None else (yield from _answer(request, view, header, keyspace.now))


def stream_range(keyspace: Keyspace, request: RangeRequest) -> Generator[bytes, None, bytes]:
    """Reads a range as a series of RangeResponse bodies, for RangeStream.

    Yields bodies that have only `kvs`; an empty body means that the caller should let other work
    run. Returns the final body, with the last `kvs`, `more` and `count`. These must arrive
    together, because a client stops reading once it has reached its limit and still needs both
    fields. Kubernetes pages its lists this way.

    Raises the same errors as `read_range`.
    """
    view = yield from _pausing(_view(keyspace, request, None))
    if view is None:
        return b""
    if request.count_only:
        return _totals(more=False, view=view)
    items: Iterator[bytes]
    if request.sort_target == RangeRequest.KEY:
        items = view.bare_items() if request.keys_only else view.items()
        more = 0 < request.limit < view.count
        if more:
            items = islice(items, request.limit)
    else:
        selected, more = yield from _pausing(_select(request, view, keyspace.now))
        items = iter(selected)
    chunk: list[bytes] = []
    size = 0
    for item in items:
        if size > _CHUNK_BYTES or len(chunk) == _SLICE:
            yield b"".join(chunk)
            chunk, size = [], 0
        chunk.append(item)
        size += len(item)
    chunk.append(_totals(more, view))
    return b"".join(chunk)


def _pausing(slices: Generator[None, None, T]) -> Generator[bytes, None, T]:
    while True:
        try:
            next(slices)
        except StopIteration as finished:
            view: T = finished.value
            return view
        yield b""


def _view(
    keyspace: Keyspace, request: RangeRequest, known: dict[bytes, bytes] | None
) -> Generator[None, None, "View | None"]:
    """Opens the view that a request reads. Returns None if the range's end is not after
    its start.
    """
    check_revision(keyspace, request.revision)
    keyspace.counters.ranges += 1
    start, end = request.key, range_end(request.range_end)
    if not request.range_end:
        end = start + b"\x00"
    elif end is not None and end <= start:
        return None
    if 0 < request.revision < keyspace.revision:
        return (yield from past(keyspace, start, end, request.revision))
    if known is not None:
        return Transactional(keyspace.content, start, end, known)
    return Present(keyspace, start, end)


def check_revision(keyspace: Keyspace, revision: int) -> None:
    """Raises `FutureRevisionError` or `CompactedError` if `revision` cannot be read.

    A revision of 0 or less means the latest.
    """
    if revision > keyspace.revision:
        raise FutureRevisionError
    if 0 < revision < keyspace.compacted:
        raise CompactedError


_SORT_FIELD: Final[dict[int, Callable[[KeyValue], Any]]] = {
    RangeRequest.KEY: lambda kv: kv.key,
    RangeRequest.VERSION: lambda kv: kv.version,
    RangeRequest.CREATE: lambda kv: kv.create_revision,
    RangeRequest.MOD: lambda kv: kv.mod_revision,
    RangeRequest.VALUE: lambda kv: kv.value,
}


def _answer(request: RangeRequest, view: View, header: bytes, clock: Callable[[], float]) -> Slices:
    """Builds a RangeResponse from the header, the selected KeyValues, `more` and `count`."""
    if request.count_only:
        return header + _totals(more=False, view=view)
    selected, more = yield from _select(request, view, clock)
    selected.insert(0, header)  # so that the response is joined only once
    selected.append(_totals(more, view))
    return b"".join(selected)


def _select(
    request: RangeRequest, view: View, clock: Callable[[], float]
) -> Generator[None, None, tuple[list[bytes], bool]]:
    """Returns the encoded KeyValues that a request selects, and whether its limit cut any off."""
    order, target = request.sort_order, request.sort_target
    sorts = order == RangeRequest.DESCEND or target != RangeRequest.KEY
    filters = (
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )
    limit = max(0, request.limit)
    # One key beyond the limit shows that there are more.
    most = limit + 1 if limit else view.count
    bare = request.keys_only and not (sorts and target == RangeRequest.VALUE)
    if sorts or filters:
        items = view.bare_items() if bare else view.items()
        if limit and order == RangeRequest.NONE and not filters:
            # With a sort target and no sort order, etcd applies the limit before it sorts.
            items = islice(items, min(most, view.count))
        selected = yield from _sorted_and_filtered(request, items, most)
        more = 0 < limit < len(selected)
        selected = selected[:limit] if limit else selected
        if request.keys_only and not bare:
            selected = [without_value(item) for item in selected]
        return selected, more
    more = 0 < limit < view.count
    number = limit if more else view.count
    if bare:
        return (yield from _take(view.bare_items(), number, clock)), more
    known = view.from_memory(number)
    if known is None:
        known = yield from _take(view.items(), number, clock)
        view.keep(known)
    return known, more


def _totals(more: bool, view: View) -> bytes:
    """Encodes the `more` and `count` fields of a RangeResponse."""
    count = b"\x20" + varint(view.count) if view.count else b""
    return b"\x18\x01" + count if more else count


def _take(
    items: Iterator[bytes], limit: int, clock: Callable[[], float]
) -> Generator[None, None, list[bytes]]:
    """Collects up to `limit` KeyValues, and yields about once per millisecond."""
    taken: list[bytes] = []
    step, size, summed = min(_FEW, _SLICE), 0, 0
    began = since = clock()
    while True:
        before = len(taken)
        taken += islice(items, min(limit - before, step))
        if len(taken) in (before, limit):
            return taken
        now = clock()
        # Slow progress suggests large values, up to a megabyte each: check the clock more often.
        step = min(_MANY if now - since < _SLICE_SECONDS else _LARGE, _SLICE)
        if now - since > _SLICE_SECONDS or len(taken) - before == _SLICE:
            if now - began > _LONG:
                size += sum(map(len, islice(taken, summed, None)))
                summed = len(taken)
                if size > MOST_BYTES:
                    raise AnswerTooLargeError
            yield
            since = clock()


_FEW, _MANY, _LARGE = 16, 500, 4
"""Keys read between two clock checks: initially, normally, and when reading is slow."""

_SLICE_SECONDS: Final = 0.001

_LONG: Final = 0.1
"""Only a read that has run this long can have reached `MAX_RESPONSE_BYTES`, and is checked."""

MOST_BYTES: Final = (1 << 31) - 1
"""The largest response that gRPC can carry.

Building a larger one would only waste memory, and in a write transaction on every member.
"""


def _sorted_and_filtered(
    request: RangeRequest, items: Iterator[bytes], most: int
) -> Generator[None, None, list[bytes]]:
    """Returns the first `max_keys` KeyValues that pass the filters, in the requested order."""
    field = _SORT_FIELD[request.sort_target]
    least_mod, most_mod = request.min_mod_revision, request.max_mod_revision
    least_create, most_create = request.min_create_revision, request.max_create_revision
    selected: list[tuple[Any, bytes]] = []
    size = 0

    def keep_first() -> None:
        if request.sort_order == RangeRequest.DESCEND or request.sort_target != RangeRequest.KEY:
            # Stable, so that ties keep ascending key order both ways.
            reverse = request.sort_order == RangeRequest.DESCEND
            selected.sort(key=lambda pair: pair[0], reverse=reverse)
        del selected[most:]

    for number, item in enumerate(items):
        kv = parse(item)
        if (
            (not least_mod or kv.mod_revision >= least_mod)
            and (not most_mod or kv.mod_revision <= most_mod)
            and (not least_create or kv.create_revision >= least_create)
            and (not most_create or kv.create_revision <= most_create)
        ):
            selected.append((field(kv), item))
            size += len(item)
            if size > _SORTED_BYTES and len(selected) > 2 * most:
                keep_first()
                size = sum(len(item) for _, item in selected)
        if number % _SLICE == _SLICE - 1:
            if size > MOST_BYTES:
                raise AnswerTooLargeError
            yield
    keep_first()
    return [item for _, item in selected]


_SORTED_BYTES: Final = 16 << 20
"""Once the selected KeyValues exceed this size, those beyond the limit are dropped during
the scan.
"""


def run(slices: Generator[None, None, T]) -> T:
    """Runs an incremental computation to completion without yielding, and returns its result."""
    try:
        while True:
            next(slices)
    except StopIteration as finished:
        result: T = finished.value
        return result
