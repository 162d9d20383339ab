"""Simple tokens, and the interface of all token providers.

A simple token is a secret of 16 random letters, a dot, and the index of the log entry that
registered it on all members. Only the client has the secret; the log and the members have its
SHA-256.
"""

import re
import secrets
import string
from collections import OrderedDict
from collections.abc import Callable
from hashlib import sha256
from struct import Struct
from typing import Final, NamedTuple, Protocol

from rusd.auth.errors import AuthFailedError, InvalidAuthTokenError
from rusd.auth.store import AuthStore, Identity

DEFAULT_TTL: Final = 300
"""etcd's default for `--auth-token-ttl`."""

_LETTERS: Final = string.ascii_letters
_SECRET_SIZE: Final = 16
_INDEX: Final = re.compile(r"[1-9][0-9]{0,19}")
_MOST_TOKENS: Final = 100_000
"""Beyond this number, the least recently used tokens are evicted before they expire."""

_LOGIN: Final = Struct(">32s32s")


class TokenAheadError(Exception):
    """The token refers to a log entry that this member has not applied yet, so it may
    become valid.
    """

    def __init__(self, index: int) -> None:
        super().__init__(index)
        self.index = index


class Login(NamedTuple):
    """A simple token as it is stored in the log: with its user, but without its secret."""

    user: str
    digest: bytes
    """SHA-256 of the token's secret."""
    checked: bytes
    """SHA-256 of the password hash that the login was checked against."""

    def encode(self) -> bytes:
        """Serializes the record for a log entry."""
        return _LOGIN.pack(self.digest, self.checked) + self.user.encode()

    @classmethod
    def decode(cls, message: bytes) -> "Login":
        """Parses a record that `encode` serialized."""
        letters, checked = _LOGIN.unpack_from(message)
        return cls(message[_LOGIN.size :].decode(), letters, checked)


class Tokens(Protocol):
    """Issues, resolves and revokes auth tokens of one type."""

    signs: bool
    """True if `sign` issues the tokens; False if a log entry registers each through `add`."""

    def resolve(self, token: str) -> Identity:
        """Returns the identity that a token stands for.

        Raises `InvalidAuthTokenError`, or `TokenAheadError` if the token may become valid later.
        """

    def sign(self, identity: Identity) -> str:
        """Issues a signed token. Thread-safe, and may take milliseconds. Raises `AuthError`."""

    def add(self, login: Login, index: int) -> None:
        """Registers a login's token. `index` is the index of the login's log entry."""

    def forget(self, user: str) -> None:
        """Revokes a user's tokens. JWTs cannot be revoked; they stay valid until they expire."""

    def clear(self) -> None:
        """Revokes all tokens that can be revoked."""


class NoTokens:
    """The provider for `--auth-token ''`: every login fails, so only certificates
    identify users.
    """

    signs = True

    def resolve(self, _: str) -> Identity:
        raise InvalidAuthTokenError

    def sign(self, _: Identity) -> str:
        raise AuthFailedError

    def add(self, login: Login, index: int) -> None:
        pass

    def forget(self, user: str) -> None:
        pass

    def clear(self) -> None:
        pass


class SimpleTokens:
    """The token provider that keeps valid simple tokens in memory. Not thread-safe."""

    signs = False

    def __init__(
        self,
        store: AuthStore,
        applied: Callable[[], int],
        clock: Callable[[], float],
        ttl: float = DEFAULT_TTL,
    ) -> None:
        """A token expires after `ttl` seconds without use, measured by the monotonic `clock`."""
        self._store, self._applied, self._clock, self._ttl = store, applied, clock, ttl
        self._live: OrderedDict[tuple[bytes, int], tuple[str, float]] = OrderedDict()
        """User and expiry of each token, by digest and index. Ordered by expiry."""

    def resolve(self, token: str) -> Identity:
        secret, dot, text = token.partition(".")
        if not dot or not _INDEX.fullmatch(text):
            raise InvalidAuthTokenError
        index = int(text)
        if index > self._applied():
            raise TokenAheadError(index)
        key = (digest(secret), index)
        found = self._live.get(key)
        now = self._clock()
        if found is None or found[1] <= now:
            raise InvalidAuthTokenError
        user = found[0]
        self._live[key] = (user, now + self._ttl)
        self._live.move_to_end(key)
        return self._store.identity(user)

    def sign(self, _: Identity) -> str:
        raise AuthFailedError

    def add(self, login: Login, index: int) -> None:
        now, live = self._clock(), self._live
        while live:
            oldest = next(iter(live.values()))
            if oldest[1] > now and len(live) < _MOST_TOKENS:
                break
            live.popitem(last=False)
        live[login.digest, index] = (login.user, now + self._ttl)

    def forget(self, user: str) -> None:
        for key in [key for key, (whose, _) in self._live.items() if whose == user]:
            del self._live[key]

    def clear(self) -> None:
        self._live.clear()


def new_secret() -> str:
    """Returns the random secret for a new simple token."""
    return "".join(secrets.choice(_LETTERS) for _ in range(_SECRET_SIZE))


def digest(secret: str) -> bytes:
    """Returns the SHA-256 of a token's secret. It needs no salt: the secret has 91 random bits."""
    return sha256(secret.encode("utf-8", "surrogatepass")).digest()
