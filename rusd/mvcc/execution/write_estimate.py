"""Estimates what a write will cost, before it is proposed. It never affects what the write does."""

from typing import Final, TypeAlias

from rusd.mvcc.execution.fast_path import CompareAndPut
from rusd.mvcc.execution.txn import (
    DELETE_RANGE,
    PUT,
    RANGE,
    TXN,
    TxnOp,
    TxnPlan,
    count_keys_in,
    count_visited_keys,
)
from rusd.mvcc.store.keyspace import Keyspace
from rusd.pb.rpc_pb2 import Compare, DeleteRangeRequest, PutRequest, RangeRequest

EstimatedWrite: TypeAlias = TxnPlan | CompareAndPut | PutRequest | DeleteRangeRequest
"""The writes that may read far more than their own size."""

_SAMPLED_KEYS: Final = 32
"""How many keys of a request's ranges are looked up for their mean size."""
_BYTES_PER_KEY: Final = 1024
"""Reading this many stored bytes costs as much as visiting a key."""
_KV_OVERHEAD_BYTES: Final = 20


def estimate_write(keyspace: Keyspace, request: EstimatedWrite) -> tuple[int, int]:
    """Returns the work of a request if it were applied now, as a number of visited keys, and the
    stored bytes in its response. Both branches of a transaction count.
    """
    if isinstance(request, TxnPlan):
        samples = max(2, _SAMPLED_KEYS // max(1, len(request.multi_key_requests)))
        work, size = _estimate_txn(keyspace, request, samples)
    elif isinstance(request, CompareAndPut):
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
    count = count_visited_keys(keyspace.state, request) if kind else 0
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
    # The offset varies, so that no fixed layout hides large values.
    positions = range(first + keyspace.revision % stride, first + count, stride)
    return sum(keyspace.size_of(keys[each]) for each in positions) // len(positions)
