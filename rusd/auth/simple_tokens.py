"""Simple tokens: 16 random letters, a dot, and the index of the log entry that made it known to all
members. Only the client has the letters; the log and the table have their SHA-256.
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
"""Seconds; etcd's."""

_LETTERS: Final = string.ascii_letters
_SECRET_SIZE: Final = 16
_INDEX: Final = re.compile(r"[1-9][0-9]{0,19}")
_MOST_TOKENS: Final = 100_000
"""Beyond this number, the tokens whose last use is the longest ago end before their time."""

_LOGIN: Final = Struct(">32s32s")


class TokenAheadError(Exception):
    """The token may become known with an entry that this member has not applied yet."""

    def __init__(self, index: int) -> None:
        super().__init__(index)
        self.index = index


class Login(NamedTuple):
    """A token as the log has it: with its user, but without its letters."""

    user: str
    digest: bytes
    """SHA-256 of the token's letters."""
    checked: bytes
    """SHA-256 of the password hash that the login was checked against."""

    def encode(self) -> bytes:
        return _LOGIN.pack(self.digest, self.checked) + self.user.encode()

    @classmethod
    def decode(cls, message: bytes) -> "Login":
        letters, checked = _LOGIN.unpack_from(message)
        return cls(message[_LOGIN.size :].decode(), letters, checked)


class Tokens(Protocol):
    signs: bool
    """Whether `sign` makes the tokens. Otherwise a login's log entry has the token, for `add`."""

    def resolve(self, token: str) -> Identity:
        """Raises InvalidAuthTokenError, or TokenAheadError when the token may be valid later."""

    def sign(self, identity: Identity) -> str:
        """Makes a token. May take milliseconds; any thread may call it. Raises an AuthError."""

    def add(self, login: Login, index: int) -> None:
        """Makes the token of a login known. `index` is that of the login's log entry."""

    def forget(self, user: str) -> None:
        """Ends a user's tokens. JSON web tokens cannot be ended: they live until they expire."""

    def clear(self) -> None:
        """Ends all tokens that can be ended."""


class NoTokens:
    """For `--auth-token ''`: only certificates name users, and every login fails."""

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
    """The valid simple tokens. Not thread-safe."""

    signs = False

    def __init__(
        self,
        store: AuthStore,
        applied: Callable[[], int],
        clock: Callable[[], float],
        ttl: float = DEFAULT_TTL,
    ) -> None:
        """`clock` has monotonic seconds; a token lives for `ttl` of them without use."""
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
    return "".join(secrets.choice(_LETTERS) for _ in range(_SECRET_SIZE))


def digest(secret: str) -> bytes:
    """The SHA-256 of a token's letters. It needs no salt: the letters have 91 random bits."""
    return sha256(secret.encode("utf-8", "surrogatepass")).digest()
