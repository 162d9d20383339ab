"""Parses, validates and applies the operations of requests, and encodes their response bodies.

A request is validated first, so a rejected request changes nothing. `txn_executor` runs a
transaction's phases in order. A write reads keys and values for its response only through
`ResponseBudget`, and raises `ResponseDroppedError` after it is applied if that fails.

Response bodies have no header. Inside a transaction, each response has a header with only a
revision, and a nested transaction's response has an empty header.
"""

import operator
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias

from rusd.mvcc.execution.prefetch import load_values
from rusd.mvcc.execution.ranges import (
    ResponseBuffer,
    execute_range,
    key_bounds,
)
from rusd.mvcc.store.encoding import range_end, varint
from rusd.mvcc.store.errors import (
    CompactedError,
    KeyNotFoundError,
    LeaseNotFoundError,
    ResponseTooLargeError,
    TooManyKeysError,
)
from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.prefix_quotas import UsageChanges, enforce_limits, exceeds_limits
from rusd.mvcc.store.read_view import TxnView, kv_value
from rusd.mvcc.store.rows import KEY_META_STRUCT
from rusd.mvcc.store.state import KeyspaceState
from rusd.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from rusd.runtime import replicated_rules as rules
from rusd.runtime.steps import Steps, run_to_completion

RANGE: Final = 1
PUT: Final = 2
DELETE_RANGE: Final = 3
TXN: Final = 4
"""The operation kind of a nested transaction. Like `RANGE`, `PUT` and `DELETE_RANGE`, it is the
field number in `RequestOp`.
"""

_PREVIOUS_KVS_PER_STEP: Final = 500
"""How many values a large delete with `prev_kv` reads before it yields to the event loop."""

_CREDITED_KEYS_PER_STEP: Final = 2000
"""How many deleted keys a quota check subtracts before it yields to the event loop."""

TxnOp = tuple[int, Any]
"""One operation of a transaction, as (kind, request). The kind is `RANGE`, `PUT`, `DELETE_RANGE`,
`TXN`, or 0 for an empty RequestOp.

For a nested transaction, the request is its `TxnPlan` and later the chosen `TxnBranch`. For an
operation that `txn_executor` has prepared, it is a `PreparedOp`.
"""


class TxnPlan:
    """A TxnRequest parsed once, with the properties that decide how it is executed."""

    def __init__(self, request: TxnRequest) -> None:
        self.compares: list[Compare] = list(request.compare)
        self.multi_key_requests: list[KeyRangeMessage] = [
            compare for compare in self.compares if compare.range_end
        ]
        """The compares and operations, in both branches, that have a `range_end`."""
        self.value_scans: list[KeyRangeMessage] = [
            compare for compare in self.compares if compare.target == Compare.VALUE
        ]
        """The compares and ranges that read values which no limit on the response covers."""
        self.has_nested_txn = False
        """Whether a branch has a nested transaction."""
        self.reads_at_revision = False
        """Whether any range in the transaction specifies a revision. Such a read needs all pending
        changes to be written to the backend first.
        """
        self.has_puts = False
        """Whether a branch puts a key."""
        self.read_only = True
        """Whether no branch, at any depth, has a put or a delete."""
        self.serializable = bool(request.success or request.failure)
        """Whether there are operations, and all of them are serializable ranges."""
        self.success = self._parse_branch(request.success)
        self.failure = self._parse_branch(request.failure)

    @property
    def has_only_plain_puts(self) -> bool:
        """Whether all operations are puts that read no stored value."""
        return all(
            kind == PUT and not request.prev_kv and not request.ignore_value
            for kind, request in self.success + self.failure
        )

    def _parse_branch(self, branch: Iterable[RequestOp]) -> list[TxnOp]:
        operations: list[TxnOp] = []
        for op in branch:
            kind = op.WhichOneof("request")
            if kind == "request_range":
                request = op.request_range
                if request.revision > 0:
                    self.reads_at_revision = True
                if request.range_end:
                    self.multi_key_requests.append(request)
                if request.sort_target == RangeRequest.VALUE:
                    self.value_scans.append(request)
                if not request.serializable:
                    self.serializable = False
                operations.append((RANGE, request))
            elif kind == "request_put":
                self.read_only = False
                self.has_puts = True
                operations.append((PUT, op.request_put))
            elif kind == "request_delete_range":
                self.read_only = False
                if op.request_delete_range.range_end:
                    self.multi_key_requests.append(op.request_delete_range)
                operations.append((DELETE_RANGE, op.request_delete_range))
            elif kind == "request_txn":
                nested = TxnPlan(op.request_txn)
                self.has_nested_txn = True
                self.read_only = self.read_only and nested.read_only
                # etcd sends a request with a nested transaction through the Raft log, so such a
                # request is always linearizable.
                self.serializable = False
                self.reads_at_revision = self.reads_at_revision or nested.reads_at_revision
                self.has_puts = self.has_puts or nested.has_puts
                self.multi_key_requests += nested.multi_key_requests
                self.value_scans += nested.value_scans
                operations.append((TXN, nested))
            else:
                operations.append((0, None))
        return operations

    def required_permissions(self) -> "list[RequiredPermission]":
        """Returns the permissions required by the compares and by every operation of both branches.

        A compare requires read permission, because the chosen branch reveals what is stored.
        """
        required = [(False, compare.key, compare.range_end, 0) for compare in self.compares]
        for kind, request in (*self.success, *self.failure):
            if kind == TXN:
                required += request.required_permissions()
            elif kind:
                required += permissions_for_op(kind, request)
        return required


RequiredPermission = tuple[bool, bytes, bytes, int]
"""A permission that a request requires: (is_write, key, range_end, lease ID to attach to or 0)."""


def permissions_for_op(kind: int, request: Any) -> list[RequiredPermission]:
    """Returns the permissions that a range, put or delete requires. A write with `prev_kv` also
    requires read permission.
    """
    key = request.key
    end = b"" if kind == PUT else request.range_end
    if kind == RANGE:
        return [(False, key, end, 0)]
    write_permission = True, key, end, request.lease if kind == PUT else 0
    return [write_permission, (False, key, end, 0)] if request.prev_kv else [write_permission]


KeyRangeMessage = RangeRequest | DeleteRangeRequest | Compare
"""Any message with `key` and `range_end` fields."""

WriteResult = tuple[int, bytes]
"""The result of a write: the revision for the response header, and the response body."""


WriteOutcome: TypeAlias = WriteResult | Steps[WriteResult]
"""The result of an applied write, or the steps that will apply it. In that case nothing has changed
yet, and the caller must write the pending batch before it runs them.

What a write does must never depend on the pending batch, which is empty when the write is replayed
after a crash. Only whether it runs `in_next_batch` may.
"""


def in_next_batch(apply: Callable[[], WriteResult]) -> Steps[WriteResult]:
    """Postpones a small write for which the pending batch has no room."""
    yield None
    return apply()


class PlainPut:
    """A put with only a key and a value: no lease and no options."""

    __slots__ = ("key", "value")

    def __init__(self, key: bytes, value: bytes) -> None:
        self.key = key
        self.value = value


def put(keyspace: Keyspace, request: PutRequest | PlainPut) -> WriteOutcome:
    """Applies a put as one revision. Raises `LeaseNotFoundError`, `KeyNotFoundError` or
    `PrefixQuotaExceededError`.
    """
    quotas = keyspace.state.quotas
    if isinstance(request, PlainPut):
        if quotas.is_active:
            quotas.check_put(request.key, len(request.key) + len(request.value))
        keyspace.put(request.key, request.value, 0)
        return keyspace.end_txn(), b""
    if keyspace.state.pending.copied_bytes > rules.MAX_COPIED_BYTES:
        return in_next_batch(partial(_put_with_options, keyspace, request))
    return _put_with_options(keyspace, request)


def _put_with_options(keyspace: Keyspace, request: PutRequest) -> WriteResult:
    quotas = keyspace.state.quotas
    check_put_lease_exists(keyspace, request)
    check_put_key_exists(keyspace, request)
    if quotas.is_active and not request.ignore_value:
        quotas.check_put(request.key, len(request.key) + len(request.value))
    if not request.prev_kv:
        _put(keyspace, request)
        return keyspace.end_txn(), b""
    keyspace.responses.begin_request()
    return end_write(keyspace, _put(keyspace, request))


def delete_range(keyspace: Keyspace, request: DeleteRangeRequest) -> WriteResult:
    """Applies a DeleteRangeRequest as one revision, or none when no key is in the range."""
    keyspace.responses.begin_request()
    return end_write(keyspace, _delete(keyspace, request))


def end_write(keyspace: Keyspace, body: bytes) -> WriteResult:
    """Ends the current transaction, and returns its result. Raises `ResponseDroppedError`."""
    has_changes = keyspace.state.pending.sub_revision > 0
    revision = keyspace.end_txn()
    return revision, keyspace.responses.end_request(body, revision if has_changes else 0)


def subtract_size(max_bytes: int, part: bytes) -> int:
    """Returns what `part` of a response leaves of `max_bytes`. Raises `ResponseTooLargeError`."""
    if len(part) > max_bytes:
        raise ResponseTooLargeError
    return max_bytes - len(part)


# Choosing and validating a transaction's branch.


class TxnBranch(NamedTuple):
    """The success or failure operations of a transaction, whichever its compares selected.

    Each nested transaction among them is replaced with its own selected branch.
    """

    succeeded: bool
    operations: list[TxnOp]


def choose_branch(
    plan: TxnPlan, evaluate: Callable[[list[Compare]], Steps[bool]]
) -> Steps[TxnBranch]:
    """Evaluates all compares, nested ones too, before any operation takes effect. Returns a copy of
    the chosen branch. `evaluate` returns whether all compares of one list are true.
    """
    succeeded = True
    if plan.compares:
        succeeded = yield from evaluate(plan.compares)
    operations = list(plan.success if succeeded else plan.failure)
    if plan.has_nested_txn:
        for index, (kind, request) in enumerate(operations):
            if kind == TXN:
                nested = yield from choose_branch(request, evaluate)
                operations[index] = kind, nested
    return TxnBranch(succeeded, operations)


def compare_key(keyspace_state: KeyspaceState, compare: Compare, key: bytes) -> bool:
    """Returns whether a compare is true for one key as it is now. The key may be missing."""
    encoded_kv = keyspace_state.get(key) if compare.target == Compare.VALUE else None
    return compare_row(compare, keyspace_state.index.get(key), encoded_kv)


def compare_row(compare: Compare, row: bytes | None, encoded_kv: bytes | None) -> bool:
    """Returns whether a compare is true for a key whose `row` starts with its metadata record, or
    is None if the key is missing. Only a compare of the value needs `encoded_kv`.
    """
    mod, _, create, version, lease = KEY_META_STRUCT.unpack_from(row or _MISSING_KEY_META)
    test = _COMPARE_OPERATORS.get(compare.result, _always_true)
    match compare.target:
        case Compare.VERSION:
            return test(version, compare.version)
        case Compare.CREATE:
            return test(create, compare.create_revision)
        case Compare.MOD:
            return test(mod, compare.mod_revision)
        case Compare.VALUE:
            # Any compare with the value of a missing key is false; its other fields count as 0.
            return encoded_kv is not None and test(kv_value(encoded_kv), compare.value)
        case Compare.LEASE:
            return test(lease, compare.lease)
    # As in etcd, an unknown target counts as equal to the given value.
    return test(0, 0)


def _always_true(_stored: Any, _given: Any) -> bool:
    return True


_COMPARE_OPERATORS: Final[dict[int, Callable[[Any, Any], bool]]] = {
    Compare.EQUAL: operator.eq,
    Compare.GREATER: operator.gt,
    Compare.LESS: operator.lt,
    Compare.NOT_EQUAL: operator.ne,
}
_MISSING_KEY_META: Final = bytes(KEY_META_STRUCT.size)


def check_branch(keyspace: Keyspace, branch: TxnBranch) -> None:
    """Validates all operations of a branch: first its puts, then its ranges, as etcd does.

    Every error of a range that rejects the transaction must be raised here, because most members
    do not execute the range.
    """
    _check_puts(keyspace, branch, 0)
    # Safety: every member must reject an invalid range, even one that builds no response. Otherwise
    # only some members would apply the transaction's writes.
    _check_ranges(keyspace, branch)


def _check_puts(keyspace: Keyspace, branch: TxnBranch, copied_bytes: int) -> int:
    """Returns `copied_bytes` plus the size of the stored KeyValues whose values the puts keep."""
    for kind, request in branch.operations:
        if kind == PUT:
            # If both key and lease are missing, etcd reports the key inside a transaction, and the
            # lease outside of one.
            check_put_key_exists(keyspace, request)
            check_put_lease_exists(keyspace, request)
            if request.ignore_value:
                if copied_bytes > rules.MAX_COPIED_BYTES:
                    raise TooManyKeysError
                copied_bytes += len(_previous_kv(keyspace, request.key))
        elif kind == TXN:
            copied_bytes = _check_puts(keyspace, request, copied_bytes)
    return copied_bytes


def _check_ranges(keyspace: Keyspace, branch: TxnBranch) -> None:
    for kind, request in branch.operations:
        if kind == RANGE and request.revision:
            # A negative revision reads the latest data. Inside a transaction, however, etcd still
            # compares it with the compacted revision, so rusd does too.
            if request.revision < keyspace.compacted_revision:
                raise CompactedError
            keyspace.check_revision(request.revision)
        elif kind == TXN:
            _check_ranges(keyspace, request)


def check_prefix_quotas(keyspace: Keyspace, branch: TxnBranch) -> Steps[None]:
    """Raises `PrefixQuotaExceededError` if the net effect of a valid branch exceeds a prefix quota.

    The deletes are examined, incrementally, only if the puts alone do not fit. A key that nested
    transactions put and then delete counts as put.
    """
    quotas = keyspace.state.quotas
    sizes: dict[bytes, int] = {}
    deletes: list[DeleteRangeRequest] = []
    _collect_writes(keyspace, branch, sizes, deletes)
    changes: UsageChanges = {}
    for key, size in sizes.items():
        quotas.predict(changes, key, size)
    if not exceeds_limits(changes):
        return
    # The puts alone exceed a quota, so credit the keys that the deletes free. Visit the ranges in
    # key order, so that `last` shows which keys an overlapping range has already freed.
    last = b""
    for request in sorted(deletes, key=operator.attrgetter("key")):
        for number, key in enumerate(keys_in(keyspace.state, request), 1):
            # Safety: credit each deleted key once, and not if the transaction also puts it. A key
            # that is freed twice would let the transaction exceed the quota.
            if key > last and key not in sizes:
                quotas.predict(changes, key, 0)
                last = key
            if number % _CREDITED_KEYS_PER_STEP == 0:
                yield None
    enforce_limits(changes)


def _collect_writes(
    keyspace: Keyspace,
    branch: TxnBranch,
    sizes: dict[bytes, int],
    deletes: list[DeleteRangeRequest],
) -> None:
    """Adds the new size of each key that a branch puts to `sizes`, and its deletes to `deletes`."""
    for kind, request in branch.operations:
        if kind == PUT:
            key = request.key
            sizes[key] = (
                keyspace.size_of(key) if request.ignore_value else len(key) + len(request.value)
            )
        elif kind == DELETE_RANGE:
            deletes.append(request)
        elif kind == TXN:
            _collect_writes(keyspace, request, sizes, deletes)


def check_put_key_exists(keyspace: Keyspace, request: PutRequest) -> None:
    """Raises KeyNotFoundError for a put that keeps the value or lease of a missing key."""
    if (request.ignore_value or request.ignore_lease) and request.key not in keyspace.state.index:
        raise KeyNotFoundError


def check_put_lease_exists(keyspace: Keyspace, request: PutRequest) -> None:
    """Raises LeaseNotFoundError for a put that names a lease that does not exist."""
    if request.lease and request.lease not in keyspace.leases:
        raise LeaseNotFoundError


# Executing the operations of a validated branch, and encoding their responses.


class PreparedOp(NamedTuple):
    """A large range or delete in a transaction, whose slow work was done ahead of time. Calling
    `finish` completes it.
    """

    finish: Callable[[], bytes]
    """Completes the operation, and returns its response body."""


def execute_branch(keyspace: Keyspace, branch: TxnBranch) -> bytes:
    """Executes the operations of a validated branch, and returns the TxnResponse body."""
    parts = [SUCCEEDED_FIELD] if branch.succeeded else []
    for kind, request in branch.operations:
        if isinstance(request, PreparedOp):
            body = request.finish()
        elif kind == PUT:
            body = _put(keyspace, request)
        elif kind == RANGE:
            body = keyspace.responses.build(partial(_range, keyspace, request))
        elif kind == DELETE_RANGE:
            body = _delete(keyspace, request)
        else:
            body = execute_branch(keyspace, request)
        parts += encode_response_op(
            kind, EMPTY_HEADER if kind == TXN else keyspace.txn_op_header(), body
        )
    return b"".join(parts)


def encode_response_op(kind: int, header: bytes, body: bytes) -> tuple[bytes, ...]:
    """Encodes one element of TxnResponse.responses, as byte strings to be joined."""
    size = len(header) + len(body)
    packed = varint(size)
    tag = _RESPONSE_TAG[kind]
    return b"\x1a", varint(1 + len(packed) + size), tag, packed, header, body


SUCCEEDED_FIELD: Final = b"\x10\x01"
EMPTY_HEADER: Final = b"\x0a\x00"
_RESPONSE_TAG: Final = {RANGE: b"\x0a", PUT: b"\x12", DELETE_RANGE: b"\x1a", TXN: b"\x22"}


def _put(keyspace: Keyspace, request: PutRequest) -> bytes:
    key = request.key
    value = request.value
    lease = request.lease
    keyspace_state = keyspace.state
    body = b""
    if request.prev_kv:
        body = keyspace.responses.build(partial(_previous_kv, keyspace, key))
    if request.ignore_value:
        value = kv_value(_previous_kv(keyspace, key))
        keyspace_state.pending.copied_bytes += len(value)
    if request.ignore_lease:
        meta = keyspace_state.meta(key)
        assert meta is not None
        lease = meta.lease
    keyspace.put(key, value, lease)
    return body


def _previous_kv(keyspace: Keyspace, key: bytes) -> bytes:
    return keyspace.state.get(key) or b""


def _range(keyspace: Keyspace, request: RangeRequest) -> bytes:
    """Returns the response body of a range that sees the current transaction's changes."""
    if is_point_read(request):
        return read_key(keyspace, request.key)
    keyspace.counters.ranges += 1
    start, end = key_bounds(request)
    view = TxnView(keyspace.state, start, end)
    buffer = ResponseBuffer(keyspace.responses.remaining_bytes)
    return run_to_completion(execute_range(keyspace, request, buffer, view))


def is_point_read(request: RangeRequest) -> bool:
    """Returns whether a Range request sets nothing but `key`, which its serialized size shows.

    Kubernetes sends such a range in the failure branch of its transactions.
    """
    key_bytes = len(request.key)
    return key_bytes < 128 and request.ByteSize() == key_bytes + 2


def read_key(keyspace: Keyspace, key: bytes) -> bytes:
    """Returns `point_response`, and counts the read."""
    keyspace.counters.ranges += 1
    return point_response(keyspace, key)


def point_response(keyspace: Keyspace, key: bytes) -> bytes:
    """Returns the body of the RangeResponse for one key at the current revision."""
    encoded_kv = keyspace.state.get(key)
    return b"" if encoded_kv is None else encoded_kv + b"\x20\x01"


def _delete(keyspace: Keyspace, request: DeleteRangeRequest) -> bytes:
    keys = keys_in(keyspace.state, request)
    if not keys:
        return b""
    keyspace.counters.deletes += len(keys)
    return b"\x10" + varint(len(keys)) + delete_keys(keyspace, keys, prev_kv=request.prev_kv)


def delete_keys(keyspace: Keyspace, keys: list[bytes], *, prev_kv: bool) -> bytes:
    """Deletes live keys one by one. With `prev_kv`, returns DeleteRangeResponse.prev_kvs."""
    body = b""
    if prev_kv:
        responses = keyspace.responses
        body = responses.build(partial(_encode_prev_kvs, keyspace, keys, responses.remaining_bytes))
    for key in keys:
        keyspace.delete(key)
    return body


def _encode_prev_kvs(keyspace: Keyspace, keys: list[bytes], max_bytes: int) -> bytes:
    parts: list[bytes] = []
    for key in keys:
        part = b"\x1a" + _previous_kv(keyspace, key)[1:]
        max_bytes = subtract_size(max_bytes, part)
        parts.append(part)
    return b"".join(parts)


def read_prev_kvs(keyspace: Keyspace, keys: list[bytes], max_bytes: int) -> Steps[bytes]:
    """Incrementally encodes live keys as DeleteRangeResponse.prev_kvs. Raises
    `ResponseTooLargeError` beyond `max_bytes`.
    """
    parts: list[bytes] = []
    for first in range(0, len(keys), _PREVIOUS_KVS_PER_STEP):
        step_keys = keys[first : first + _PREVIOUS_KVS_PER_STEP]
        yield from load_values(keyspace, step_keys)
        part = _encode_prev_kvs(keyspace, step_keys, max_bytes)
        max_bytes -= len(part)
        parts.append(part)
        yield None
    return b"".join(parts)


def count_keys_in(keyspace_state: KeyspaceState, request: KeyRangeMessage) -> int:
    """Returns the number of live keys in a request's range, or 0 if it has no `range_end`."""
    if not request.range_end:
        return 0
    return keyspace_state.count(request.key, range_end(request.range_end))


def keys_in(keyspace_state: KeyspaceState, request: KeyRangeMessage) -> list[bytes]:
    """Returns the live keys that a request covers. Takes 10 ms per million keys."""
    if not request.range_end:
        return [request.key] if request.key in keyspace_state.index else []
    first = keyspace_state.keys.bisect_left(request.key)
    return keyspace_state.keys[first : first + count_keys_in(keyspace_state, request)]
