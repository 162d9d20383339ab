"""The META of each live key, in many dictionaries. Python copies a whole dictionary when it is
full: with 1.4 million keys in one, all members stood still for 260 ms (decision 0058).
"""

from collections.abc import Iterator
from itertools import chain
from typing import Final

_SHARDS: Final = 31
"""A prime: with a power of two, all keys of a shard would share the bits that choose their slot."""


class Index:
    """A mapping of keys to their `records.META`. Its order differs from process to process."""

    def __init__(self) -> None:
        self._shards: list[dict[bytes, bytes]] = [{} for _ in range(_SHARDS)]

    def shard(self, key: bytes) -> dict[bytes, bytes]:
        """The dictionary that has a key, or is to get it."""
        return self._shards[hash(key) % _SHARDS]

    def get(self, key: bytes) -> bytes | None:
        return self.shard(key).get(key)

    def __contains__(self, key: bytes) -> bool:
        return key in self.shard(key)

    def __iter__(self) -> Iterator[bytes]:
        return chain.from_iterable(self._shards)

    def metas(self, keys: list[bytes]) -> list[bytes]:
        """The META of each of some live keys. Raises KeyError."""
        return [self.shard(key)[key] for key in keys]

    def remove_all(self, keys: list[bytes]) -> None:
        """Removes some live keys. Raises KeyError."""
        for key in keys:
            del self.shard(key)[key]
