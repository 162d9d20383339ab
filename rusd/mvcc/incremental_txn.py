"""Applies deletes and transactions that cover thousands of keys incrementally.

The event loop runs between steps, but no other request is applied. The slow parts are prepared
first; then all operations take effect in one step.
"""

from collections.abc import Iterable, Iterator
from functools import partial
from typing import Final

from rusd.mvcc import txn
from rusd.mvcc.bulk_delete import LARGE, Deletion, NotAtOnceError, Steps, write_ahead
from rusd.mvcc.encoding import range_end, varint
from rusd.mvcc.errors import AnswerTooLargeError, TooManyKeysError
from rusd.mvcc.keyspace import Keyspace
from rusd.mvcc.ranges import MOST_BYTES, read_range, run
from rusd.mvcc.state import Content
from rusd.mvcc.txn import DELETE_RANGE, PUT, TXN, Operation, Path, Plan, Prepared, Result, count
from rusd.pb.rpc_pb2 import Compare, DeleteRangeRequest, RangeRequest

_READ: Final = 500
"""Keys whose values are read per step."""

_FEW: Final = 100
"""An operation on at most this many keys is executed without preparation."""

_MOST_AT_ONCE: Final = 200_000
"""Limit on the keys that a transaction reads in ranges that it has modified.

Such reads cannot be prepared, and this many keys block the event loop for 0.1 s.
"""

_MOST_KEYS: Final = 5_000_000
"""Limit on the total number of keys in a transaction's ranges.

This many take seconds, during which other writes wait.
"""


def delete_range(keyspace: Keyspace, request: DeleteRangeRequest) -> Result:
    """Applies a DeleteRangeRequest. Raises `IncrementalApplyRequiredError` if it covers
    many keys.
    """
    number = count(keyspace.content, request)
    if number and number + len(keyspace.content.unwritten.changed) > LARGE:
        raise NotAtOnceError(_delete_in_steps(keyspace, request))
    return txn.delete_range(keyspace, request)


def _delete_in_steps(keyspace: Keyspace, request: DeleteRangeRequest) -> Steps[Result]:
    yield None
    if count(keyspace.content, request) <= LARGE:
        return txn.delete_range(keyspace, request)
    keys = txn.keys_in(keyspace.content, request)
    deletion, body = yield from _delete_ahead(keyspace, request, keys, [], 0)
    keyspace.delete_together(deletion)
    return keyspace.end(), body


def apply(keyspace: Keyspace, plan: Plan) -> Result:
    """Applies a transaction, and returns its revision and response body.

    Raises `IncrementalApplyRequiredError` if it covers many keys or reads at a given revision, and
    `TooManyKeysError` beyond `_MAX_TXN_KEYS`.
    """
    content = keyspace.content
    number = _span(content, plan.spans)
    if number > _MOST_KEYS:
        raise TooManyKeysError
    if plan.past or number + len(content.unwritten.changed) > LARGE:
        raise NotAtOnceError(_apply_in_steps(keyspace, plan))
    return txn.txn(keyspace, plan)


def _apply_in_steps(keyspace: Keyspace, plan: Plan) -> Steps[Result]:
    yield None
    keyspace.counters.txns += 1
    path = yield from _choose(keyspace.content, plan)
    txn.check(keyspace, path)
    yield from _prepare(keyspace, path)
    body = txn.execute(keyspace, path)
    return keyspace.end(), body


def compares_many(keyspace: Keyspace, plan: Plan) -> bool:
    """Returns whether the compares of a read-only transaction cover many keys.

    Such a transaction must be applied like a write, so that no key changes between its steps.
    """
    return _span(keyspace.content, plan.compares) > LARGE


def _span(content: Content, requests: Iterable[txn.Span]) -> int:
    """Returns the total number of live keys in the ranges of `requests`."""
    return sum(count(content, request) for request in requests)


def _choose(content: Content, plan: Plan) -> Steps[Path]:
    """Evaluates the compares incrementally, and returns a copy of the chosen branch."""
    succeeded = True
    for compare in plan.compares:
        if not (yield from _holds(content, compare)):
            succeeded = False
            break
    operations: list[Operation] = []
    for kind, request in plan.success if succeeded else plan.failure:
        chosen = (yield from _choose(content, request)) if kind == TXN else request
        operations.append((kind, chosen))
    return Path(succeeded, operations)


def _holds(content: Content, compare: Compare) -> Steps[bool]:
    keys = txn.keys_in(content, compare)
    for begin in range(0, len(keys), _READ):
        if not all(txn.holds_for(content, compare, key) for key in keys[begin : begin + _READ]):
            return False
        yield None
    return bool(keys) or txn.holds(content, compare)


def _prepare(keyspace: Keyspace, path: Path) -> Steps[None]:
    """Replaces each slow operation of a branch with a `PreparedOp`."""
    content = keyspace.content
    # The keys that the operations so far put, and those that they delete.
    put: set[bytes] = set()
    deleted: set[bytes] = set()
    clears: list[DeleteRangeRequest] = []
    changes = at_once = 0
    for operations, place in _in_order(path):
        kind, request = operations[place]
        finish = None
        if kind == PUT:
            put.add(request.key)
            changes += 1
        elif kind == DELETE_RANGE:
            clears.append(request)
            keys = txn.keys_in(content, request)
            again = sorted(key for key in put if _is_in(request, key))
            if put or deleted:
                keys = [key for key in keys if key not in put and key not in deleted]
            if len(keys) > _FEW:
                done = yield from _delete_ahead(keyspace, request, keys, again, changes)
                finish = partial(_finish_delete, keyspace, request, *done)
            changes += len(keys) + len(again)
            put.difference_update(again)
            deleted.update(keys, again)
        else:
            number = count(content, request)
            if request.revision <= 0 and number > _FEW and _sees(request, put, clears):
                at_once += number
                if at_once > _MOST_AT_ONCE:
                    raise TooManyKeysError
                known = yield from _items_in(content, request, put)
                finish = partial(_read_again, keyspace, request, known)
            elif request.revision > 0 or number > _FEW:
                finish = partial(bytes, (yield from read_range(keyspace, request)))
        if finish is not None:
            operations[place] = kind, Prepared(finish)


def _in_order(path: Path) -> Iterator[tuple[list[Operation], int]]:
    """Yields the list and index of each operation, including nested ones, in execution order."""
    for place, (kind, request) in enumerate(path.operations):
        if kind == TXN:
            yield from _in_order(request)
        else:
            yield path.operations, place


def _sees(request: RangeRequest, put: set[bytes], clears: list[DeleteRangeRequest]) -> bool:
    """Returns whether a read overlaps earlier puts or deletes of its transaction."""
    end = range_end(request.range_end)
    return any(_is_in(request, key) for key in put) or any(
        (end is None or clear.key < end)
        and (_is_in(clear, request.key) or clear.key >= request.key)
        for clear in clears
    )


def _is_in(request: RangeRequest | DeleteRangeRequest, key: bytes) -> bool:
    """Returns whether a request's key or range contains `key`."""
    if not request.range_end:
        return key == request.key
    end = range_end(request.range_end)
    return key >= request.key and (end is None or key < end)


def _items_in(
    content: Content, request: RangeRequest, put: set[bytes]
) -> Steps[dict[bytes, bytes]]:
    """Reads a range's encoded KeyValues by key, except those that the transaction has put."""
    items: dict[bytes, bytes] = {}
    keys = txn.keys_in(content, request)
    size = 0
    for begin in range(0, len(keys), _READ):
        for key in keys[begin : begin + _READ]:
            item = content.get(key)
            assert item is not None
            size += len(item)
            if key not in put:
                items[key] = item
        if size > MOST_BYTES:
            raise AnswerTooLargeError
        yield None
    return items


def _read_again(keyspace: Keyspace, request: RangeRequest, known: dict[bytes, bytes]) -> bytes:
    """Reads a range that the transaction has modified. `prefetched` holds its unmodified keys."""
    return run(read_range(keyspace, request, known))


def _delete_ahead(
    keyspace: Keyspace,
    request: DeleteRangeRequest,
    keys: list[bytes],
    again: list[bytes],
    before: int,
) -> Steps[tuple[Deletion, bytes]]:
    """Stages a bulk delete of `keys` that follows `earlier_changes` changes in its transaction.

    Returns the bulk delete and the response body, which still lacks the previous values of
    `keys_put_in_txn`.
    """
    content = keyspace.content
    keyspace.counters.deletes += len(keys)
    parts = [b"\x10" + varint(len(keys) + len(again))]
    if request.prev_kv:
        size = 0
        for begin in range(0, len(keys), _READ):
            items = b"".join(txn.previous(content, key) for key in keys[begin : begin + _READ])
            size = txn.add_size(size, items)
            parts.append(items)
            yield None
    deletion = yield from write_ahead(content, keys, before)
    deletion.beside(again)
    return deletion, b"".join(parts)


def _finish_delete(
    keyspace: Keyspace, request: DeleteRangeRequest, deletion: Deletion, body: bytes
) -> bytes:
    keyspace.delete_together(deletion)
    if request.prev_kv:
        body = b"".join((body, *(txn.previous(keyspace.content, key) for key in deletion.again)))
    for key in deletion.again:
        keyspace.delete(key)
    return body
