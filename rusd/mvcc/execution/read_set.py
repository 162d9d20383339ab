"""Predicts which uncached values a request will read in one step, for `prefetch`."""

from typing import Any, Final

from rusd.mvcc.execution.fast_path import CompareAndWrite, parse_fast_path_txn
from rusd.mvcc.execution.ranges import sorts_or_filters
from rusd.mvcc.execution.txn import DELETE_RANGE, PUT, RANGE, TXN, TxnPlan, count_keys_in
from rusd.mvcc.store.encoding import u64_at
from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.state import MAX_CACHE_MISSES_PER_BATCH
from rusd.pb.rpc_pb2 import Compare, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest

_MAX_VISITED_KEYS: Final = 20_000
"""Limits the keys of ranges that one `ReadSet` looks up, plus the operations that it parses."""
_VALUE_TARGET_FIELD: Final = b"\x10\x03"
_IGNORE_VALUE_FIELD: Final = b"\x28\x01"


class ReadSet:
    """The uncached keys whose values some requests would read if they ran now."""

    def __init__(self, keyspace: Keyspace, *, builds_responses: bool = True) -> None:
        self.keys: list[bytes] = []
        self._state = keyspace.state
        self._rules = keyspace.limits.rules
        self._builds_responses = builds_responses
        self._remaining_visits = _MAX_VISITED_KEYS

    def add(self, request: object) -> None:
        """Adds a parsed request of any kind. Both branches of a `TxnPlan` count."""
        if isinstance(request, CompareAndWrite):
            if self._builds_responses and request.failure_read_key:
                meta = self._state.index.get(request.compare_key)
                if (0 if meta is None else u64_at(meta, 0)) != request.expected_mod_revision:
                    self._add_key(request.failure_read_key)
        elif isinstance(request, TxnPlan):
            self._add_txn(request, is_read_only=request.read_only)
        elif type(request) is PutRequest:
            self._add_operation(PUT, request, is_read_only=False)
        elif type(request) is DeleteRangeRequest:
            self._add_operation(DELETE_RANGE, request, is_read_only=False)
        elif type(request) is RangeRequest:
            self._add_operation(RANGE, request, is_read_only=True)

    def add_serialized_txn(self, message: bytes) -> None:
        """Adds a TxnRequest, which is parsed only if it may read values. Raises DecodeError."""
        if self._remaining_visits <= 0:
            return
        if (parsed := parse_fast_path_txn(message)) is not None:
            self.add(parsed)
        elif (
            self._builds_responses
            or _VALUE_TARGET_FIELD in message
            or _IGNORE_VALUE_FIELD in message
        ):
            self.add(TxnPlan(TxnRequest.FromString(message)))

    def _add_txn(self, plan: TxnPlan, *, is_read_only: bool) -> None:
        if plan.value_scans:
            for compare in plan.compares:
                if compare.target == Compare.VALUE:
                    self._add_range(compare, 0, self._rules.max_small_request_keys)
        self._remaining_visits -= len(plan.compares) + len(plan.success) + len(plan.failure)
        if not plan.has_only_plain_puts:
            for kind, request in plan.success + plan.failure:
                self._add_operation(kind, request, is_read_only=is_read_only)

    def _add_operation(self, kind: int, request: Any, *, is_read_only: bool) -> None:
        if kind == TXN:
            self._add_txn(request, is_read_only=is_read_only)
        elif kind == PUT:
            if request.ignore_value or (self._builds_responses and request.prev_kv):
                self._add_key(request.key)
        elif not self._builds_responses:
            return
        elif kind == DELETE_RANGE and request.prev_kv:
            self._add_range(request, 0, self._rules.max_small_request_keys)
        elif kind == RANGE and not request.count_only:
            limit = max(0, request.limit)
            if request.sort_target == RangeRequest.VALUE:
                limit = 0
            elif request.keys_only or (limit and sorts_or_filters(request)):
                # Nothing to prefetch: the range reads no values, or only those of the rows that its
                # sort and filters select, which are not known yet.
                return
            if not is_read_only:
                self._add_range(request, limit, self._rules.max_small_request_keys)
            else:
                self._add_range(request, limit, MAX_CACHE_MISSES_PER_BATCH)

    def _add_range(self, request: Any, limit: int, max_keys: int) -> None:
        """Adds the first `limit` keys (0: all). More than `max_keys` are read in steps anyway."""
        if not request.range_end:
            self._add_key(request.key)
            return
        count = count_keys_in(self._state, request)
        count = min(count, limit or count)
        if 0 < count <= min(max_keys, self._remaining_visits):
            self._remaining_visits -= count
            first = self._state.keys.bisect_left(request.key)
            for key in self._state.keys[first : first + count]:
                self._add_key(key)

    def _add_key(self, key: bytes) -> None:
        if not self._state.is_cached(key) and key in self._state.index:
            self.keys.append(key)


def uncached_keys(keyspace: Keyspace, request: object) -> list[bytes]:
    """Returns the `ReadSet` of one parsed request whose client waits on this member."""
    reads = ReadSet(keyspace)
    reads.add(request)
    return reads.keys
