"""A cache of what has been verified about auth tokens or logins, with a bound in bytes."""

from typing import Final, Generic, TypeVar

T = TypeVar("T")

_MAX_BYTES: Final = 8 << 20
"""Enough for 7,000 JWTs with a 2048-bit RSA signature, or 20,000 simple tokens."""
_ENTRY_OVERHEAD_BYTES: Final = 300


class TokenCache(Generic[T]):
    """Maps tokens to what has been verified about them. It is emptied when it is full."""

    def __init__(self) -> None:
        self.entries: dict[bytes | str, T] = {}
        self._size_bytes = 0

    def add(self, token: bytes | str, verified: T) -> None:
        """Caches `verified` for a token. The token's length counts twice towards the size limit,
        because `verified` may hold a copy of the user name in the token.
        """
        size_bytes = 2 * len(token) + _ENTRY_OVERHEAD_BYTES
        if self._size_bytes + size_bytes > _MAX_BYTES:
            self.clear()
        self._size_bytes += size_bytes
        self.entries[token] = verified

    def clear(self) -> None:
        self.entries.clear()
        self._size_bytes = 0
