"""Estimates what a write will cost, before it is proposed.

Estimates change between releases, so code that applies an entry must never use this module.
"""

from itertools import islice
from typing import Final, TypeAlias

from rusd.mvcc.execution.fast_path import CompareAndWrite
from rusd.mvcc.execution.ranges import key_bounds, sorts_or_filters
from rusd.mvcc.execution.txn import (
    DELETE_RANGE,
    PUT,
    RANGE,
    TXN,
    KeyRangeMessage,
    TxnOp,
    TxnPlan,
    count_keys_in,
)
from rusd.mvcc.store.errors import TooManyKeysError
from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.state import KeyspaceState
from rusd.pb.rpc_pb2 import Compare, DeleteRangeRequest, PutRequest, RangeRequest
from rusd.runtime.steps import Steps

EstimatedWrite: TypeAlias = TxnPlan | CompareAndWrite | PutRequest | DeleteRangeRequest
"""The writes that may read far more than their own size."""

_SAMPLED_KEYS: Final = 32
"""How many keys of a request's ranges are looked up for their mean size."""
_BYTES_PER_KEY: Final = 1024
"""Reading this many stored bytes costs as much as visiting a key."""
_KV_OVERHEAD_BYTES: Final = 20
_KEYS_PER_STEP: Final = 1000


def may_exceed_work_limit(keyspace: Keyspace, plan: TxnPlan) -> bool:
    """Returns False if `check_work_limit` would certainly pass. It visits no range's keys."""
    size = 0
    for request in plan.value_scans:
        size += keyspace.state.live_bytes if request.range_end else keyspace.size_of(request.key)
    return size > _scannable_bytes(keyspace, plan)


def check_work_limit(keyspace: Keyspace, plan: TxnPlan) -> Steps[None]:
    """Raises `TooManyKeysError` for a transaction that would keep other writes waiting too long.

    One that passes is applied even if its ranges grow meanwhile. It then takes more steps.
    """
    remaining = _scannable_bytes(keyspace, plan)
    for request in plan.value_scans:
        start, end = key_bounds(request)
        while remaining >= 0 and (
            keys := list(islice(keyspace.live_keys(start, end), _KEYS_PER_STEP))
        ):
            remaining -= sum(map(keyspace.size_of, keys))
            start = keys[-1] + b"\0"
            yield None
    if remaining < 0:
        raise TooManyKeysError


def _scannable_bytes(keyspace: Keyspace, plan: TxnPlan) -> int:
    """Returns the stored bytes that a transaction may compare or sort by. It is negative if the
    keys of its ranges alone exceed the limit.
    """
    remaining = keyspace.key_count + keyspace.limits.max_txn_revisited_keys
    for request in plan.multi_key_requests:
        remaining -= _count_visited_keys(keyspace.state, request)
    return remaining * _BYTES_PER_KEY


def estimate_write(keyspace: Keyspace, request: EstimatedWrite) -> tuple[int, int]:
    """Returns the work of a request if it were applied now, as a number of visited keys, and the
    stored bytes in its response. Both branches of a transaction count.
    """
    if isinstance(request, TxnPlan):
        samples = max(2, _SAMPLED_KEYS // max(1, len(request.multi_key_requests)))
        work, size = _estimate_txn(keyspace, request, samples)
    elif isinstance(request, CompareAndWrite):
        size = keyspace.size_of(request.failure_read_key)
        work = size // _BYTES_PER_KEY
    else:
        kind = PUT if isinstance(request, PutRequest) else DELETE_RANGE
        work, size = _estimate_operation(keyspace, (kind, request), _SAMPLED_KEYS)
    return work, min(size, keyspace.responses.max_txn_bytes)


def _estimate_txn(keyspace: Keyspace, plan: TxnPlan, samples: int) -> tuple[int, int]:
    work = size = 0
    for compare in plan.compares:
        count = count_keys_in(keyspace.state, compare)
        work += 1 + count
        if compare.target == Compare.VALUE:
            mean = _mean_bytes(keyspace, compare.key, count, samples)
            work += max(1, count) * mean // _BYTES_PER_KEY
    if plan.has_only_plain_puts:
        return work + len(plan.success) + len(plan.failure), 0
    for operation in plan.success + plan.failure:
        more_work, more_size = _estimate_operation(keyspace, operation, samples)
        work = work + more_work
        size = size + more_size
    return work, size


def _estimate_operation(keyspace: Keyspace, operation: TxnOp, samples: int) -> tuple[int, int]:
    kind, request = operation
    if kind == TXN:
        return _estimate_txn(keyspace, request, samples)
    if kind == PUT:
        size = keyspace.size_of(request.key) if request.prev_kv or request.ignore_value else 0
        return 1 + size // _BYTES_PER_KEY, size if request.prev_kv else 0
    count = _count_visited_keys(keyspace.state, request) if kind else 0
    if not kind or (request.count_only if kind == RANGE else not request.prev_kv):
        return 1 + count, 0
    mean = _mean_bytes(keyspace, request.key, count, samples)
    count = max(1, count)
    returned = request.limit if kind == RANGE and 0 < request.limit < count else count
    read = count if kind == RANGE and request.sort_target == RangeRequest.VALUE else returned
    return count + read * mean // _BYTES_PER_KEY, returned * (mean + _KV_OVERHEAD_BYTES)


def _mean_bytes(keyspace: Keyspace, start: bytes, count: int, samples: int) -> int:
    """Estimates the mean size of the `count` keys from `start` on, or with 0, of that one key."""
    if not count:
        return keyspace.size_of(start)
    keys = keyspace.state.keys
    stride = (count + samples - 1) // samples
    first = keys.bisect_left(start)
    # Shift the sampled positions with the revision, so that no fixed arrangement of keys can always
    # hide its large values between them.
    positions = range(first + keyspace.revision % stride, first + count, stride)
    return sum(keyspace.size_of(keys[each]) for each in positions) // len(positions)


def _count_visited_keys(keyspace_state: KeyspaceState, request: KeyRangeMessage) -> int:
    """Like `count_keys_in`, without the keys that a range need not read."""
    count = count_keys_in(keyspace_state, request)
    if not isinstance(request, RangeRequest):
        return count
    if request.count_only:
        return 0
    return count if request.limit <= 0 or sorts_or_filters(request) else min(count, request.limit)
