"""Fills a keyspace with keys of known size."""

from rusd.mvcc.store.keyspace import Keyspace


def put_numbered(
    keyspace: Keyspace, count: int, size: int = 10, prefix: bytes = b"k"
) -> list[bytes]:
    """Puts k0000, k0001 and so on in one revision, and returns these keys. Each takes `size` bytes
    with its value. Afterwards, no value is cached.
    """
    keys = [b"%b%04d" % (prefix, number) for number in range(count)]
    for key in keys:
        keyspace.put(key, bytes(size - len(key)), 0)
    keyspace.end_txn()
    keyspace.write()
    keyspace.state.young_cache.clear()
    keyspace.state.old_cache.clear()
    return keys
