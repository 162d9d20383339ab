"""Serves read-only transactions, which never enter the Raft log.

Writes continue between the steps of such a transaction, but all its compares and ranges see the
keyspace as of its first step.
"""

from typing import Final

from rusd.mvcc.execution import txn
from rusd.mvcc.execution.prefetch import RangeSlice
from rusd.mvcc.execution.ranges import PAUSED_ROWS_BYTES, ResponseBuffer, execute_range, key_bounds
from rusd.mvcc.execution.txn import TXN, TxnBranch, TxnPlan
from rusd.mvcc.store.errors import FutureRevisionError
from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.read_view import CurrentView, ReadMemory, ReadView, Reserve, pin_views
from rusd.pb.rpc_pb2 import Compare, RangeRequest
from rusd.runtime.steps import Steps, TimeSlice

_PINNED_RANGE_BYTES: Final = 1024
"""The memory of one parsed compare or range, and its view, while the transaction is paused."""


def read_only_txn(
    keyspace: Keyspace, plan: TxnPlan, header: bytes = b"", reserve: Reserve | None = None
) -> Steps[bytes]:
    """Serves a read-only transaction, and returns the TxnResponse, which starts with `header`. It
    is counted like `read_range`, and raises the same errors.
    """
    reader = _TxnReader(keyspace, plan, reserve)
    parts = [header]
    steps = reader.read(parts)
    try:
        for wait in steps:
            reader.pin()
            yield wait
    finally:
        # If the request was cancelled, closing the generator cancels its pending disk reads.
        steps.close()
    return b"".join(parts)


class _TxnReader:
    """Reads the live keyspace, which has caches, until it changes, and pinned views afterwards."""

    def __init__(self, keyspace: Keyspace, plan: TxnPlan, reserve: Reserve | None) -> None:
        self._keyspace = keyspace
        self._plan = plan
        self._reserve = reserve
        self._revision = keyspace.revision
        self._range_header = keyspace.txn_op_header()
        self._remaining_bytes = keyspace.responses.max_txn_bytes
        self._range_count = 0
        self._time_slice = TimeSlice(keyspace.now)
        self._compare_memory = ReadMemory(reserve)
        self._pinned: dict[tuple[bytes, bytes | None], ReadView] = {}

    def read(self, parts: list[bytes]) -> Steps[None]:
        """Appends the body of the response to `parts`. Call `pin` before each pause."""
        branch = yield from txn.choose_branch(self._plan, self._evaluate_compares)
        txn.check_branch(self._keyspace, branch)
        yield from self._read_branch(branch, parts)
        self._keyspace.counters.txns += 1
        self._keyspace.counters.ranges += self._range_count

    def pin(self) -> None:
        """Pins the views of all branches' compares and ranges, so that later writes do not show.

        Only the first call has an effect.
        """
        if not self._pinned:
            bounds = _all_bounds(self._plan)
            if self._reserve is not None:
                self._reserve(len(bounds) * _PINNED_RANGE_BYTES)
            self._pinned = pin_views(self._keyspace, set(bounds))

    def _pinned_view(self, request: Compare | RangeRequest) -> ReadView | None:
        """Returns the request's pinned view, or None if nothing changed since the first step."""
        if self._keyspace.revision == self._revision:
            return None
        return self._pinned[key_bounds(request)]

    def _evaluate_compares(self, compares: list[Compare]) -> Steps[bool]:
        for compare in compares:
            if self._time_slice.is_over():
                yield from self._time_slice.pause()
            view = self._pinned_view(compare)
            if view is None and compare.range_end:
                start, end = key_bounds(compare)
                view = CurrentView(self._keyspace, start, end)
            if view is None:
                is_true = txn.compare_key(self._keyspace.state, compare, compare.key)
            else:
                is_true = yield from self._compare_view(compare, view)
            if not is_true:
                return False
        return True

    def _compare_view(self, compare: Compare, view: ReadView) -> Steps[bool]:
        if not view.count:
            return txn.compare_row(compare, None, None)
        by_value = compare.target == Compare.VALUE
        time_slice = RangeSlice(self._keyspace, reads_values=by_value)
        for rows in view.row_batches():
            for key, row in rows:
                if not txn.compare_row(compare, row, view.load(key, row) if by_value else None):
                    return False
                if time_slice.is_over():
                    self._compare_memory.expect(PAUSED_ROWS_BYTES)
                    yield from time_slice.pause_after_key(key, view.count)
        return True

    def _read_branch(self, branch: TxnBranch, parts: list[bytes]) -> Steps[None]:
        if branch.succeeded:
            parts.append(txn.SUCCEEDED_FIELD)
        for kind, request in branch.operations:
            if self._time_slice.is_over():
                yield from self._time_slice.pause()
            if kind == TXN:
                nested: list[bytes] = []
                yield from self._read_branch(request, nested)
                parts += txn.encode_response_op(kind, txn.EMPTY_HEADER, b"".join(nested))
                nested.clear()
                continue
            view = self._pinned_view(request)
            if view is None and txn.is_point_read(request):
                body = txn.point_response(self._keyspace, request.key)
            else:
                body = yield from self._read_range(request, view)
            self._range_count += 1
            self._remaining_bytes = txn.subtract_size(self._remaining_bytes, body)
            if self._reserve is not None:
                # Reserve memory for the copy of the body that the final join makes.
                self._reserve(len(body))
            parts += txn.encode_response_op(kind, self._range_header, body)

    def _read_range(self, request: RangeRequest, view: ReadView | None) -> Steps[bytes]:
        if request.revision > self._revision:
            raise FutureRevisionError
        buffer = ResponseBuffer(self._remaining_bytes, self._reserve)
        is_historical = 0 < request.revision < self._revision
        return execute_range(self._keyspace, request, buffer, None if is_historical else view)


def _all_bounds(plan: TxnPlan) -> list[tuple[bytes, bytes | None]]:
    bounds = [key_bounds(compare) for compare in plan.compares]
    for kind, request in plan.success + plan.failure:
        bounds += _all_bounds(request) if kind == TXN else [key_bounds(request)]
    return bounds
