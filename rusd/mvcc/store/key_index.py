"""The in-memory index from each live key to its metadata.

The index is sharded because Python copies a whole dictionary when it grows: with 1.4 million keys
in one, all members stalled for 260 ms.
"""

from collections.abc import Iterator
from itertools import chain
from typing import Final

from rusd.runtime.cycle_collector import hide_containers

_SHARD_COUNT: Final = 127
"""The number of dictionaries that the key index is split into.

It is a prime. With a power of two, all keys of a shard would share the low hash bits, and collide
in its dictionary. All shards grow at about the same time, and several may do so in one request. Up
to five million keys, each takes about 2 ms for that.
"""


_LONG_KEY_BYTES: Final = 4096
_LONG_KEY_COPIES: Final = 8
"""A key of over half a RocksDB block is also in that block's index entry, and perhaps in its file's
bounds. Flushes and compactions were measured to hold up to this many further copies.
"""


def key_cost(key: bytes) -> int:
    """Returns the bytes of memory that a live key needs because of its length."""
    size = len(key)
    return size if size <= _LONG_KEY_BYTES else size + _LONG_KEY_COPIES * (size - _LONG_KEY_BYTES)


def total_key_cost(keys: list[bytes]) -> int:
    """Returns the sum of `key_cost`."""
    are_short = max(map(len, keys), default=0) <= _LONG_KEY_BYTES
    return sum(map(len if are_short else key_cost, keys))


class KeyIndex:
    """Maps each existing key to its packed metadata: revisions, version and lease ID.

    Iteration order differs between processes.
    """

    def __init__(self) -> None:
        self._shards: list[dict[bytes, bytes]] = [{} for _ in range(_SHARD_COUNT)]

    def shard(self, key: bytes) -> dict[bytes, bytes]:
        """Returns the dictionary in which `key` belongs."""
        return self._shards[hash(key) % _SHARD_COUNT]

    def get(self, key: bytes) -> bytes | None:
        """Returns a key's packed metadata (`rows.KEY_META_STRUCT`), or None if the key does not
        exist.
        """
        return self.shard(key).get(key)

    def __contains__(self, key: bytes) -> bool:
        return key in self.shard(key)

    def __iter__(self) -> Iterator[bytes]:
        return chain.from_iterable(self._shards)

    def metas(self, keys: list[bytes]) -> list[bytes]:
        """Returns the packed metadata (`rows.KEY_META_STRUCT`) of each of `keys`. Raises
        KeyError if one does not exist.
        """
        return [self.shard(key)[key] for key in keys]

    def hide_from_collector(self) -> None:
        """Keeps the garbage collector from visiting each key."""
        hide_containers(self._shards)

    def remove_all(self, keys: list[bytes]) -> None:
        """Removes `keys` from the index. Raises KeyError if one does not exist."""
        for key in keys:
            del self.shard(key)[key]
