"""Returns one JSON fragment for each key that a request touches. Each becomes an audit line.

Writes are parsed by the functions that parse them for the state machine. With any other parser, a
crafted message could be applied as one thing and audited as another.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from google.protobuf.message import DecodeError
from google.protobuf.message_factory import GetMessageClass

from rusd.api.validate import SMALL_TXN_BYTES, has_too_many_fields
from rusd.auth.store import AuthStore
from rusd.extensions.audit.fields import (
    id_field,
    key_field,
    range_fields,
    redacted_field,
    request_fields,
    text_field,
)
from rusd.mvcc.execution.txn import DELETE_RANGE, PUT, TXN, PlainPut, TxnOp, TxnPlan
from rusd.mvcc.store.encoding import varint_at
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.pool import POOL
from rusd.pb.ranges import key_range, prefix_range
from rusd.pb.settings_pb2 import ConfigSetRequest
from rusd.statemachine.apply import parse_put, parse_txn

_RESPONSES_TAG: Final = 0x1A
_SECOND_FIELD_TAG: Final = 0x10


@dataclass(frozen=True, slots=True)
class _Branch:
    """The audited writes in one branch of a transaction."""

    writes: list[bytes]
    nested: "dict[int, tuple[_Branch, _Branch]]"
    """The failure and success branch of each nested transaction, by its position."""


_EMPTY_BRANCH: Final = _Branch([], {})


class Targets:
    """What one request may act on. A plain class, because one is built for every write."""

    __slots__ = ("audited", "branches", "others")

    def __init__(self, audited: list[bytes], others: list[bytes]) -> None:
        self.audited = audited
        """The targets that are logged whatever the outcome, from all branches of a transaction."""
        self.others = others
        """Reads, and writes outside the prefix filter. They are logged only for a denial."""
        self.branches: tuple[_Branch, _Branch] | None = None
        """The failure and success branch, if the request is a transaction."""

    def applied(self, response: bytes) -> list[bytes]:
        """Returns the audited targets that were acted on, according to the serialized response."""
        if self.branches is None:
            return self.audited
        return _applied_writes(self.branches, response, 0, len(response))


class TargetFinder:
    """Finds the targets of requests, and applies the prefix filter."""

    def __init__(self, prefixes: Sequence[bytes], max_txn_ops: int, store: AuthStore) -> None:
        """Without `prefixes`, all keys are audited."""
        self._prefixes = tuple(prefixes) or (b"",)
        self._ranges = [prefix_range(prefix) for prefix in self._prefixes]
        self._max_txn_ops = max_txn_ops
        self._store = store
        self._finders: dict[str, Callable[[bytes], Targets]] = {
            "/etcdserverpb.KV/Put": self._put,
            "/etcdserverpb.KV/DeleteRange": self._delete_range,
            "/etcdserverpb.KV/Txn": self._txn,
            "/etcdserverpb.Auth/Authenticate": self._login,
            "/etcdserverpb.Maintenance/Alarm": _alarm,
            "/etcdserverpb.Lease/LeaseGrant": _lease_grant,
            "/rusd.Config/Set": _config_set,
        }

    def find(self, path: str, message: bytes) -> Targets:
        """Returns the targets of a request. If it is malformed, that is one without fields."""
        if path not in self._finders:
            self._finders[path] = partial(_from_allowed_fields, _request_type(path))
        try:
            return self._finders[path](message)
        except DecodeError:
            return Targets([b""], [])

    def lease_deletes(self, lease: int, keys: Sequence[bytes]) -> list[bytes]:
        """Returns the audited targets among the keys that are deleted with a lease."""
        suffix = id_field(b"lease", lease)
        return [_delete(key, b"") + suffix for key in keys if key.startswith(self._prefixes)]

    def _overlaps_filter(self, key: bytes, range_end: bytes) -> bool:
        start, end = key_range(key, range_end)
        return any(
            (each.end is None or start < each.end) and (end is None or each.start < end)
            for each in self._ranges
        )

    def _put(self, message: bytes) -> Targets:
        request = parse_put(message)
        found = [_put(request.key, 0 if isinstance(request, PlainPut) else request.lease)]
        return Targets(found, []) if request.key.startswith(self._prefixes) else Targets([], found)

    def _delete_range(self, message: bytes) -> Targets:
        targets = Targets([], [])
        self._add_branch([(DELETE_RANGE, rpc.DeleteRangeRequest.FromString(message))], targets)
        return targets

    def _txn(self, message: bytes) -> Targets:
        if len(message) > SMALL_TXN_BYTES and has_too_many_fields(message, self._max_txn_ops):
            # Do not parse a transaction with too many fields. `KVService.txn` rejects it anyway.
            return Targets([b""], [])
        plan = parse_txn(message)
        targets = Targets([], [])
        if isinstance(plan, TxnPlan):
            targets.branches = self._add_txn(plan, targets)
            return targets
        # The plan is one of the fast paths for simple transactions. Those write only in the success
        # branch, with puts or with one delete.
        for is_write, key, _, lease in plan.required_permissions():
            is_audited = is_write and key.startswith(self._prefixes)
            if is_write:
                target = _put(key, lease) if plan.has_puts else _delete(key, b"")
            else:
                target = _read(key, b"")
            (targets.audited if is_audited else targets.others).append(target)
        targets.branches = _EMPTY_BRANCH, _Branch(targets.audited, {})
        return targets

    def _add_txn(self, plan: TxnPlan, targets: Targets) -> tuple[_Branch, _Branch]:
        success = self._add_branch(plan.success, targets)
        failure = self._add_branch(plan.failure, targets)
        targets.others += [_read(each.key, each.range_end) for each in plan.compares]
        return failure, success

    def _add_branch(self, operations: list[TxnOp], targets: Targets) -> _Branch:
        branch = _Branch([], {})
        for position, (kind, request) in enumerate(operations):
            if kind == TXN:
                branch.nested[position] = self._add_txn(request, targets)
            elif kind == PUT:
                found = branch.writes if request.key.startswith(self._prefixes) else targets.others
                found.append(_put(request.key, request.lease))
            elif kind == DELETE_RANGE:
                bounds = request.key, request.range_end
                found = branch.writes if self._overlaps_filter(*bounds) else targets.others
                found.append(_delete(*bounds))
            elif kind:
                targets.others.append(_read(request.key, request.range_end))
        targets.audited += branch.writes
        return branch

    def _login(self, message: bytes) -> Targets:
        name = rpc.AuthenticateRequest.FromString(message).name
        # Do not log an unknown user name. It may be a password that was typed in place of the name.
        is_known = self._store.find_user(name) is not None
        return Targets([text_field(b"user", name if is_known else "(unknown)")], [])


def _put(key: bytes, lease: int) -> bytes:
    target = b',"action":"put"' + key_field(b"key", key)
    return target + id_field(b"lease", lease) if lease else target


def _delete(key: bytes, range_end: bytes) -> bytes:
    return b',"action":"delete"' + range_fields(key, range_end)


def _read(key: bytes, range_end: bytes) -> bytes:
    return b',"action":"read"' + range_fields(key, range_end)


def _alarm(message: bytes) -> Targets:
    request = rpc.AlarmRequest.FromString(message)
    found = [request_fields(request)]
    return Targets([], found) if request.action == request.GET else Targets(found, [])


def _lease_grant(message: bytes) -> Targets:
    request = rpc.LeaseGrantRequest.FromString(message)
    # Omit the requested lease ID. The ID is logged from the response, because the server may choose
    # it.
    request.ID = 0
    return Targets([request_fields(request)], [])


def _config_set(message: bytes) -> Targets:
    request = ConfigSetRequest.FromString(message)
    # A rejected value of client-ca may contain a private key.
    value = b"" if "-----" in request.value else redacted_field(b"value", request.value)
    return Targets([text_field(b"name", request.name) + value], [])


def _request_type(path: str) -> Any:
    """Returns the class of a method's requests, or None if `protos/` does not declare it."""
    _, service, method = path.split("/")
    try:
        return GetMessageClass(POOL.FindServiceByName(service).methods_by_name[method].input_type)
    except KeyError:
        return None


def _from_allowed_fields(request_type: Any, message: bytes) -> Targets:
    return Targets([request_fields(request_type.FromString(message)) if request_type else b""], [])


# The functions below read serialized responses in place, because a response can have gigabytes.
# They rely on the server encoding the fields in the order of their numbers.


def revision_of(response: bytes) -> int:
    """Returns the revision in a serialized response's header, or 0 if it has none."""
    if response[:1] != b"\x0a":
        return 0
    size, start = varint_at(response, 1)
    return rpc.ResponseHeader.FromString(response[start : start + size]).revision


def second_field_of(response: bytes, start: int, end: int) -> int:
    """Returns the integer field that follows the header of the response at `start:end`: a Txn's
    `succeeded`, a DeleteRange's `deleted`, or a LeaseGrant's `ID`.
    """
    for tag, value, _ in _fields(response, start, end):
        if tag >= _SECOND_FIELD_TAG:
            return value if tag == _SECOND_FIELD_TAG else 0
    return 0


def _fields(response: bytes, position: int, end: int) -> Iterator[tuple[int, int, int]]:
    """Yields each field's tag, its integer value or length, and the position after that."""
    while position < end:
        tag = response[position]
        value, position = varint_at(response, position + 1, 10)
        yield tag, value, position
        if tag & 7:
            position += value


def _applied_writes(
    branches: tuple[_Branch, _Branch], response: bytes, start: int, end: int
) -> list[bytes]:
    branch = branches[second_field_of(response, start, end)]
    if not branch.nested:
        return branch.writes
    starts = [at for tag, _, at in _fields(response, start, end) if tag == _RESPONSES_TAG]
    writes = branch.writes.copy()
    for position, nested in branch.nested.items():
        size, at = varint_at(response, starts[position] + 1)
        writes += _applied_writes(nested, response, at, at + size)
    return writes
