"""Three writes that have a path of their own, since nearly all are one of them: Kubernetes' update,
a put of a key and a value, and a transaction of puts alone. They are recognized by their bytes,
without protobuf.
"""

from typing import Final

from rusd.mvcc.encoding import u64_at, varint, varint_at
from rusd.mvcc.errors import LeaseNotFoundError
from rusd.mvcc.keyspace import Keyspace
from rusd.mvcc.txn import PUT, RANGE, Need, PlainPut, Plan, Result, response


def plain_put(message: bytes) -> PlainPut | None:
    """The put in a serialized PutRequest with a key and a value alone, in a fourth of the time that
    protobuf takes; None if there is something else, or no key.
    """
    try:
        if message[0] != 0x0A:
            return None
        size, position = varint_at(message, 1)
        key = message[position : position + size]
        position += size
        if not key or message[position] != 0x12:
            return None
        size, position = varint_at(message, position + 1)
    except IndexError:
        return None
    return PlainPut(key, message[position:]) if position + size == len(message) else None


class GuardedPut:
    """Kubernetes' update. Does what its `Plan` would do, in about half the time."""

    __slots__ = ("expected", "guard", "key", "lease", "read", "value")

    puts: Final = True

    def __init__(
        self, guard: bytes, mod: int, key: bytes, value: bytes, lease: int, read: bytes
    ) -> None:
        self.guard, self.expected = guard, mod
        """The key to compare, and its expected mod revision."""
        self.key, self.value, self.lease = key, value, lease
        self.read = read
        """The key to read if the compare fails; empty for none."""

    def needs(self) -> list[Need]:
        """As those of a `Plan`."""
        needs = [(False, self.guard, b"", 0), (True, self.key, b"", self.lease)]
        return needs if self.read in (b"", self.guard) else [*needs, (False, self.read, b"", 0)]

    def apply(self, keyspace: Keyspace) -> Result:
        """Raises LeaseNotFoundError; then nothing has changed."""
        content = keyspace.content
        counters = keyspace.counters
        counters.txns += 1
        row = content.index.get(self.guard)
        if (0 if row is None else u64_at(row, 0)) == self.expected:
            if self.lease and self.lease not in keyspace.leases:
                raise LeaseNotFoundError
            counters.puts += 1
            keyspace.put(self.key, self.value, self.lease)
            revision = keyspace.end()
            packed = varint(revision)
            return revision, _PUT_DONE[len(packed)] + packed
        if not self.read:
            return content.revision, b""
        counters.ranges += 1
        item = content.get(self.read)
        body = b"" if item is None else item + b"\x20\x01"
        return content.revision, b"".join(response(RANGE, keyspace.inner_header(), body))


_PUT_DONE: Final = [
    b"\x10\x01\x1a" + bytes((size + 5, 0x12, size + 3, 0x0A, size + 1, 0x18)) for size in range(11)
]
"""TxnResponse: succeeded, and a put's response whose header has a revision of so many bytes."""


class ManyPuts:
    """Puts of different keys, as one revision. Does what its `Plan` would do, in half the time."""

    __slots__ = ("requests",)

    puts: Final = True

    def __init__(self, requests: list[tuple[bytes, bytes, int]]) -> None:
        self.requests = requests
        """Key, value and lease of each."""

    def needs(self) -> list[Need]:
        """As those of a `Plan`."""
        return [(True, key, b"", lease) for key, _, lease in self.requests]

    def apply(self, keyspace: Keyspace) -> Result:
        """Raises LeaseNotFoundError; then nothing has changed."""
        requests, leases = self.requests, keyspace.leases
        counters = keyspace.counters
        counters.txns += 1
        for _, _, lease in requests:
            if lease and lease not in leases:
                raise LeaseNotFoundError
        counters.puts += len(requests)
        for key, value, lease in requests:
            keyspace.put(key, value, lease)
        done = b"".join(response(PUT, keyspace.inner_header(), b""))
        return keyspace.end(), b"\x10\x01" + done * len(requests)


Txn = Plan | GuardedPut | ManyPuts
"""A transaction, as it is applied."""


def known_txn(message: bytes, most: int = 1 << 62) -> GuardedPut | ManyPuts | None:
    """The transaction of one of these kinds in a serialized one, in a tenth of the time that
    protobuf and `Plan` take. None if the message has not the fields, in the order, that are
    expected, and for more than `most` puts.
    """
    try:
        return _guarded_put(message) if message[0] == 0x0A else _many_puts(message, most)
    except IndexError:
        return None


def _many_puts(message: bytes, most: int) -> ManyPuts | None:
    requests: list[tuple[bytes, bytes, int]] = []
    position = 0
    while position < len(message):
        if message[position] != 0x12 or len(requests) == most:
            return None
        key, value, lease, position = _put_at(message, position + 1)
        requests.append((key, value, lease))
    if len({request[0] for request in requests}) < len(requests):
        return None
    return ManyPuts(requests)


def _put_at(message: bytes, position: int) -> tuple[bytes, bytes, int, int]:
    """Key, value and lease of the put in the RequestOp whose size is at a position, and the
    position after it. Raises IndexError if anything else is there.
    """
    size, position = varint_at(message, position)
    end = position + size
    if end > len(message) or message[position] != 0x12:
        raise IndexError
    size, position = varint_at(message, position + 1)
    if position + size != end or message[position] != 0x0A:
        raise IndexError
    size, position = varint_at(message, position + 1)
    key = message[position : position + size]
    position += size
    value, lease = b"", 0
    if position < end and message[position] == 0x12:
        size, position = varint_at(message, position + 1)
        value = message[position : position + size]
        position += size
    if position < end and message[position] == 0x18:
        lease, position = varint_at(message, position + 1)
    if position != end or not key:
        raise IndexError
    return key, value, lease, end


def _guarded_put(message: bytes) -> GuardedPut | None:
    # Compare: target MOD, key, mod revision.
    size, position = varint_at(message, 1)
    end = position + size
    if message[0] != 0x0A or message[position] != 0x10 or message[position + 1] != 2:
        return None
    if message[position + 2] != 0x1A:
        return None
    size, position = varint_at(message, position + 3)
    guard = message[position : position + size]
    position += size
    if not guard or message[position] != 0x30:
        return None
    mod, position = varint_at(message, position + 1)
    if position != end or message[end] != 0x12:
        return None
    key, value, lease, end = _put_at(message, end + 1)
    read = b""
    if end < len(message):
        # The range, in a RequestOp: a key alone.
        size, position = varint_at(message, end + 1)
        if message[end] != 0x1A or position + size != len(message) or message[position] != 0x0A:
            return None
        size, position = varint_at(message, position + 1)
        if position + size != len(message) or message[position] != 0x0A:
            return None
        size, position = varint_at(message, position + 1)
        read = message[position:]
        if not size or size != len(read):
            return None
    return GuardedPut(guard, mod, key, value, lease, read)
