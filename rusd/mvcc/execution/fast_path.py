"""Fast paths for the three kinds of write that make up nearly all traffic.

These are a put with only key and value, Kubernetes' conditional put or delete, and a transaction
of only puts. They are parsed directly from the wire bytes, without the protobuf library.
"""

from functools import partial
from typing import Final

from rusd.mvcc.execution.txn import (
    DELETE_RANGE,
    PUT,
    RANGE,
    SUCCEEDED_FIELD,
    PlainPut,
    RequiredPermission,
    TxnPlan,
    WriteResult,
    encode_response_op,
    end_write,
    read_key,
)
from rusd.mvcc.store.encoding import u64_at, varint_at
from rusd.mvcc.store.errors import LeaseNotFoundError
from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.prefix_quotas import UsageChanges, enforce_limits

_ONE_DELETED_FIELD: Final = b"\x10\x01"


def _length_at(message: bytes, position: int) -> tuple[int, int]:
    """Like `varint_at`, but raises IndexError for a length that is padded too far for protobuf."""
    return varint_at(message, position, 4)


def parse_plain_put(message: bytes) -> PlainPut | None:
    """Parses a PutRequest that has only a key and a value, four times as fast as protobuf.

    Returns None for any other request, including one without a key.
    """
    try:
        if message[0] != 0x0A:
            return None
        size, position = _length_at(message, 1)
        key = message[position : position + size]
        position += size
        if not key or message[position] != 0x12:
            return None
        size, position = _length_at(message, position + 1)
    except IndexError:
        return None
    return PlainPut(key, message[position:]) if position + size == len(message) else None


class CompareAndWrite:
    """A fast path for Kubernetes' create, update and delete: put or delete one key if a key's mod
    revision matches, else optionally get.

    It gives the same result as the general path (`TxnPlan`), and is about twice as fast.
    """

    __slots__ = (
        "compare_key",
        "expected_mod_revision",
        "failure_read_key",
        "has_puts",
        "key",
        "lease",
        "value",
    )

    def __init__(
        self,
        compare_key: bytes,
        mod_revision: int,
        key: bytes,
        value: bytes,
        lease: int,
        failure_read_key: bytes,
        *,
        has_puts: bool = True,
    ) -> None:
        self.has_puts = has_puts
        """False if it deletes `key`."""
        # The compare succeeds if `compare_key` has this mod revision, which is 0 for a missing key.
        self.compare_key = compare_key
        self.expected_mod_revision = mod_revision

        self.key = key
        self.value = value
        self.lease = lease
        self.failure_read_key = failure_read_key
        """The key to read if the compare fails; empty for none."""

    def required_permissions(self) -> list[RequiredPermission]:
        """Returns the permissions that the transaction requires, like
        `TxnPlan.required_permissions`.
        """
        required = [(False, self.compare_key, b"", 0), (True, self.key, b"", self.lease)]
        return (
            required
            if self.failure_read_key in (b"", self.compare_key)
            else [*required, (False, self.failure_read_key, b"", 0)]
        )

    def apply(self, keyspace: Keyspace) -> WriteResult:
        """Applies the transaction. If it raises `LeaseNotFoundError` or
        `PrefixQuotaExceededError`, it writes nothing.
        """
        content = keyspace.state
        keyspace.counters.txns += 1
        row = content.index.get(self.compare_key)
        if (0 if row is None else u64_at(row, 0)) == self.expected_mod_revision:
            if not self.has_puts:
                return _delete_key(keyspace, self.key)
            if self.lease and self.lease not in keyspace.leases:
                raise LeaseNotFoundError
            if content.quotas.is_active:
                content.quotas.check_put(self.key, len(self.key) + len(self.value))
            keyspace.put(self.key, self.value, self.lease)
            return _end_puts(keyspace, 1)
        if not self.failure_read_key:
            return content.revision, b""
        keyspace.responses.begin_request()
        body = keyspace.responses.build(partial(read_key, keyspace, self.failure_read_key))
        parts = encode_response_op(RANGE, keyspace.txn_op_header(), body)
        return end_write(keyspace, b"".join(parts))


def _delete_key(keyspace: Keyspace, key: bytes) -> WriteResult:
    """Applies a success branch that deletes one key, and ends the transaction."""
    body = b""
    if keyspace.is_live(key):
        keyspace.counters.deletes += 1
        keyspace.delete(key)
        body = _ONE_DELETED_FIELD
    response = b"".join(encode_response_op(DELETE_RANGE, keyspace.txn_op_header(), body))
    return keyspace.end_txn(), SUCCEEDED_FIELD + response


def _end_puts(keyspace: Keyspace, count: int) -> WriteResult:
    """Ends a transaction whose success branch has made `count` puts."""
    put_response = b"".join(encode_response_op(PUT, keyspace.txn_op_header(), b""))
    return keyspace.end_txn(), SUCCEEDED_FIELD + put_response * count


class MultiPut:
    """A fast path for a transaction that has no compares, and only puts to distinct keys.

    It gives the same result as the general path (`TxnPlan`), and is twice as fast.
    """

    __slots__ = ("puts",)

    has_puts: Final = True

    def __init__(self, requests: list[tuple[bytes, bytes, int]]) -> None:
        self.puts = requests
        """Key, value and lease ID of each put."""

    def required_permissions(self) -> list[RequiredPermission]:
        """Returns the permissions that the transaction requires, like
        `TxnPlan.required_permissions`.
        """
        return [(True, key, b"", lease) for key, _, lease in self.puts]

    def apply(self, keyspace: Keyspace) -> WriteResult:
        """Applies all puts as one revision. If it raises `LeaseNotFoundError` or
        `PrefixQuotaExceededError`, it writes nothing.
        """
        requests = self.puts
        leases = keyspace.leases
        keyspace.counters.txns += 1
        for _, _, lease in requests:
            if lease and lease not in leases:
                raise LeaseNotFoundError
        if keyspace.state.quotas.is_active:
            changes: UsageChanges = {}
            for key, value, _lease in requests:
                keyspace.state.quotas.predict(changes, key, len(key) + len(value))
            enforce_limits(changes)
        for key, value, lease in requests:
            keyspace.put(key, value, lease)
        return _end_puts(keyspace, len(requests))


ParsedTxn = TxnPlan | CompareAndWrite | MultiPut
"""A parsed transaction in any of its forms, ready to be applied."""


def parse_fast_path_txn(
    message: bytes, max_puts: int = 1 << 62
) -> CompareAndWrite | MultiPut | None:
    """Parses a serialized TxnRequest by hand, if it is Kubernetes' or consists only of puts.

    Returns None for any other field layout, or for more than `max_puts` puts. This is ten times as
    fast as protobuf and `TxnPlan`.
    """
    try:
        return (
            _parse_compare_and_write(message)
            if message[0] == 0x0A
            else _parse_multi_put(message, max_puts)
        )
    except IndexError:
        return None


def _parse_multi_put(message: bytes, max_puts: int) -> MultiPut | None:
    requests: list[tuple[bytes, bytes, int]] = []
    position = 0
    while position < len(message):
        if message[position] != 0x12 or len(requests) == max_puts:
            return None
        key, value, lease, position = _parse_put_op(message, position + 1)
        requests.append((key, value, lease))
    if len({request[0] for request in requests}) < len(requests):
        return None
    return MultiPut(requests)


def _parse_put_op(message: bytes, position: int) -> tuple[bytes, bytes, int, int]:
    """Parses a RequestOp that holds a put, starting at its length prefix.

    Returns key, value, lease ID and the position after the RequestOp. Raises IndexError for
    anything but a simple put.
    """
    size, position = _length_at(message, position)
    end = position + size
    if end > len(message) or message[position] != 0x12:
        raise IndexError
    size, position = _length_at(message, position + 1)
    if position + size != end or message[position] != 0x0A:
        raise IndexError
    size, position = _length_at(message, position + 1)
    key = message[position : position + size]
    position += size
    value = b""
    lease = 0
    if position < end and message[position] == 0x12:
        size, position = _length_at(message, position + 1)
        value = message[position : position + size]
        position += size
    if position < end and message[position] == 0x18:
        lease, position = varint_at(message, position + 1)
    if position != end or not key:
        raise IndexError
    return key, value, lease, end


def _parse_compare_and_write(message: bytes) -> CompareAndWrite | None:
    # The request must begin with one Compare that has exactly these fields: target MOD, a key and a
    # mod revision.
    size, position = _length_at(message, 1)
    end = position + size
    if message[0] != 0x0A or message[position] != 0x10 or message[position + 1] != 2:
        return None
    if message[position + 2] != 0x1A:
        return None
    size, position = _length_at(message, position + 3)
    compare_key = message[position : position + size]
    position += size
    if not compare_key or message[position] != 0x30:
        return None
    mod_revision, position = varint_at(message, position + 1)
    if position != end or message[end] != 0x12:
        return None
    _, position = _length_at(message, end + 1)
    has_puts = message[position] == 0x12
    value = b""
    lease = 0
    if has_puts:
        key, value, lease, end = _parse_put_op(message, end + 1)
    else:
        key, end = _parse_key_op(message, end + 1, 0x1A)  # field 3: request_delete_range
    failure_read_key = b""
    if end < len(message) and message[end] == 0x1A:
        failure_read_key, end = _parse_key_op(message, end + 1, 0x0A)  # field 1: request_range
    if end != len(message):
        return None
    return CompareAndWrite(
        compare_key, mod_revision, key, value, lease, failure_read_key, has_puts=has_puts
    )


def _parse_key_op(message: bytes, position: int, tag: int) -> tuple[bytes, int]:
    """Parses a RequestOp whose field `tag` is a request with only a key, starting at its length
    prefix. Returns the key and the position after it. Raises IndexError for anything else.
    """
    size, position = _length_at(message, position)
    end = position + size
    if message[position] != tag:
        raise IndexError
    size, position = _length_at(message, position + 1)
    if position + size != end or message[position] != 0x0A:
        raise IndexError
    size, position = _length_at(message, position + 1)
    if not size or position + size != end:
        raise IndexError
    return message[position:end], end
