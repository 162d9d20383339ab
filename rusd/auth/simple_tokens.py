"""Simple tokens, and the interface of all token providers.

A simple token is a secret of 16 random letters, a dot, and the index of the log entry that
registered it on all members. Only the client has the secret; the log and the members have its
SHA-256.

On a standby cluster whose copy of the passwords may be outdated, the secret ends with the auth
revision at which the password was valid. The SHA-256 covers that revision, so the client cannot
change it.

The secret of a web console's token begins with `console-`, which the SHA-256 covers as well. A
logout ends all such tokens of its user, because each member's console has a login of its own.

Each member expires a token by its own clock. One that was paused or cut off applies a login late,
so the log has the time of the login, and the token gets only the rest of its TTL (`login_age_s`).
"""

import re
import secrets
import string
from collections import OrderedDict
from collections.abc import Callable
from hashlib import sha256
from struct import Struct
from typing import Any, Final, NamedTuple, Protocol, TypeAlias

from rusd.auth.errors import AuthFailedError, InvalidAuthTokenError
from rusd.auth.store import AuthIdentity, AuthStore
from rusd.runtime.memory_plan import plan_memory

DEFAULT_TOKEN_TTL_S: Final = 300
"""The default lifetime of an auth token in seconds, the same as for etcd's `--auth-token-ttl`."""

_SECRET_ALPHABET: Final = string.ascii_letters
_SECRET_LENGTH: Final = 16
CONSOLE_PREFIX: Final = "console-"
_LOG_INDEX_PATTERN: Final = re.compile(r"[1-9][0-9]{0,19}")
_TOKEN_BYTES: Final = 560
"""The approximate memory that one token takes.

When the tokens fill their share of the member's memory, the least recently used token of the user
with the most tokens is evicted. So a client that logs in for every request cannot evict the tokens
of users who have fewer.
"""
_MAX_PURGED_PER_LOGIN: Final = 100
"""How many expired tokens one login removes at most. A flood of logins can leave so many that
removing them all at once would stall the event loop.
"""

_RECORD_HEADER: Final = Struct(">32s32s")
_RECORD_TIME: Final = Struct(">d")
_TIME_SEPARATOR: Final = b"\xff"
"""Ends the user's name in a record with a time. UTF-8 never has this byte."""

_TokenKey: TypeAlias = tuple[bytes, int]
"""The digest of a token's secret, and the log index of its login."""


class TokenAheadError(Exception):
    """The token refers to a log entry that this member has not applied yet, so it may
    become valid.
    """

    def __init__(self, index: int) -> None:
        super().__init__(index)
        self.index = index


class TokenRecord(NamedTuple):
    """A simple token as it is stored in the log: with its user, but without its secret."""

    user: str
    secret_digest: bytes
    """SHA-256 of the token's secret."""
    password_hash_digest: bytes
    """SHA-256 of the password hash that the login was checked against."""
    time: float = 0.0
    """The Unix time of the login, by the proposing member's clock; 0 below `LOGIN_TIME_LEVEL`."""

    def encode(self) -> bytes:
        """Serializes the record for a log entry."""
        header = _RECORD_HEADER.pack(self.secret_digest, self.password_hash_digest)
        time = _TIME_SEPARATOR + _RECORD_TIME.pack(self.time) if self.time else b""
        return header + self.user.encode() + time

    @classmethod
    def decode(cls, message: bytes) -> "TokenRecord":
        """Parses a record that `encode` serialized."""
        secret_hash, password_hash_digest = _RECORD_HEADER.unpack_from(message)
        user, has_time, packed = message[_RECORD_HEADER.size :].partition(_TIME_SEPARATOR)
        time = _RECORD_TIME.unpack(packed)[0] if has_time else 0.0
        return cls(user.decode(), secret_hash, password_hash_digest, time)


class SavedTokens(NamedTuple):
    """The content of `SimpleTokens`, in types that JSON has."""

    tokens: list[tuple[str, int, str, float]]
    """Each token's digest in hex, log index, user and remaining seconds, in order of use."""
    logouts: dict[str, int]

    @classmethod
    def parse(cls, tokens: Any, logouts: Any) -> "SavedTokens":
        """Checks the fields that were read from JSON. Raises ValueError or TypeError."""
        return cls(
            [(bytes.fromhex(a).hex(), int(b), str(c), float(d)) for a, b, c, d in tokens],
            {str(user): int(index) for user, index in dict(logouts).items()},
        )


class TokenProvider(Protocol):
    """Issues, resolves and revokes auth tokens of one type."""

    signs_tokens: bool
    """True if tokens are issued by `sign` without a log entry, as JWTs are.

    False if each login goes through the Raft log and is registered by `add`, as for simple tokens.
    """

    def resolve(self, token: str) -> AuthIdentity:
        """Returns the identity that a token stands for.

        Raises `InvalidAuthTokenError`, or `TokenAheadError` if the token may become valid later.
        """

    def sign(self, identity: AuthIdentity) -> str:
        """Issues a signed token. Thread-safe, and may take milliseconds. Raises `AuthError`."""

    def add(self, login: TokenRecord, index: int) -> None:
        """Registers a login's token. `index` is the index of the login's log entry."""

    def revoke_user(self, user: str) -> None:
        """Revokes a user's tokens. This does nothing for JWTs, which cannot be revoked."""

    def log_out(self, user: str, index: int) -> None:
        """Revokes the console tokens that a user has got up to the log entry `index`."""

    def clear(self) -> None:
        """Revokes all tokens that can be revoked."""


class NoTokens:
    """The provider for `--auth-token ''`: every login fails, so only certificates
    identify users.
    """

    signs_tokens = True

    def resolve(self, _: str) -> AuthIdentity:
        raise InvalidAuthTokenError

    def sign(self, _: AuthIdentity) -> str:
        raise AuthFailedError

    def add(self, login: TokenRecord, index: int) -> None:
        pass

    def revoke_user(self, user: str) -> None:
        pass

    def log_out(self, user: str, index: int) -> None:
        pass

    def clear(self) -> None:
        pass


class SimpleTokens:
    """The token provider that keeps valid simple tokens in memory. Not thread-safe."""

    signs_tokens = False

    def __init__(
        self,
        store: AuthStore,
        applied_index: Callable[[], int],
        clock: Callable[[], float],
        ttl: float = DEFAULT_TOKEN_TTL_S,
    ) -> None:
        """A token expires after `ttl` seconds without use, measured by the monotonic `clock`."""
        self._store = store
        self._applied_index = applied_index
        self._clock = clock
        self._max_tokens = plan_memory().min_share_bytes // _TOKEN_BYTES
        self._ttl = ttl
        self._tokens: OrderedDict[_TokenKey, tuple[str, float]] = OrderedDict()
        """The user and the expiry time of each token, the least recently used one first."""
        self._keys_by_user: dict[str, OrderedDict[_TokenKey, None]] = {}
        """The keys of `_tokens` for each user who has any, in the same order."""
        self._logouts: dict[str, int] = {}
        """The log index of the last logout of each user who has had tokens ever since."""
        self.age_of: Callable[[TokenRecord], float] = lambda _: 0.0
        """Returns the `login_age_s` of a login that is being applied."""

    def resolve(self, token: str) -> AuthIdentity:
        secret, dot, text = token.partition(".")
        if not dot or not _LOG_INDEX_PATTERN.fullmatch(text):
            raise InvalidAuthTokenError
        index = int(text)
        if index > self._applied_index():
            raise TokenAheadError(index)
        key = (secret_digest(secret), index)
        found = self._tokens.get(key)
        now = self._clock()
        if found is None or found[1] <= now:
            raise InvalidAuthTokenError
        user = found[0]
        if index <= self._logouts.get(user, 0) and secret.startswith(CONSOLE_PREFIX):
            raise InvalidAuthTokenError
        self._tokens[key] = (user, now + self._ttl)
        self._tokens.move_to_end(key)
        self._keys_by_user[user].move_to_end(key)
        return self._store.identity(user)

    def sign(self, _: AuthIdentity) -> str:
        raise AuthFailedError

    def add(self, login: TokenRecord, index: int) -> None:
        now = self._clock()
        key = (login.secret_digest, index)
        self._tokens[key] = (login.user, now + self._ttl - self.age_of(login))
        self._keys_by_user.setdefault(login.user, OrderedDict())[key] = None
        for _ in range(_MAX_PURGED_PER_LOGIN):
            oldest, (_user, expires_at) = next(iter(self._tokens.items()))
            if expires_at > now or oldest == key:
                break
            self._remove(oldest)
        if len(self._tokens) > self._max_tokens:
            most_keys = max(self._keys_by_user.values(), key=len)
            self._remove(next(iter(most_keys)))

    def save(self) -> SavedTokens:
        """Returns the unexpired tokens, without their secrets."""
        now = self._clock()
        tokens = [
            (digest.hex(), index, user, expires_at - now)
            for (digest, index), (user, expires_at) in self._tokens.items()
            if expires_at > now
        ]
        return SavedTokens(tokens, dict(self._logouts))

    def load(self, saved: SavedTokens, elapsed_s: float) -> None:
        """Fills an empty provider with what `save` has returned `elapsed_s` ago."""
        now = self._clock()
        for digest, index, user, remaining_s in saved.tokens[-self._max_tokens :]:
            if remaining_s > elapsed_s:
                key = (bytes.fromhex(digest), index)
                self._tokens[key] = (user, now + min(remaining_s - elapsed_s, self._ttl))
                self._keys_by_user.setdefault(user, OrderedDict())[key] = None
        for user, index in saved.logouts.items():
            self.log_out(user, index)

    def _remove(self, key: _TokenKey) -> None:
        user, _ = self._tokens.pop(key)
        keys = self._keys_by_user[user]
        del keys[key]
        if not keys:
            self.revoke_user(user)

    def revoke_user(self, user: str) -> None:
        for key in self._keys_by_user.pop(user, ()):
            del self._tokens[key]
        self._logouts.pop(user, None)

    def log_out(self, user: str, index: int) -> None:
        if user in self._keys_by_user:
            self._logouts[user] = index

    def clear(self) -> None:
        self._tokens.clear()
        self._keys_by_user.clear()
        self._logouts.clear()


def login_age_s(login: TokenRecord, now: float, current_until: float) -> float:
    """Returns how long ago a login was made that a member applies at the Unix time `now`.

    The member had every committed entry at its own time `current_until`, so the login is no older
    than that. A difference between the clocks therefore affects only a member that was behind, and
    only by the time for which it was.
    """
    return max(0.0, now - max(login.time, current_until)) if login.time else 0.0


def new_secret(auth_revision: int = 0, *, is_for_console: bool = False) -> str:
    """Returns the random secret for a new simple token, with `auth_revision` unless that is 0."""
    # The letters are the digits of one random number, because each draw is a system call.
    base = len(_SECRET_ALPHABET)
    number = secrets.randbelow(base**_SECRET_LENGTH)
    letters = "".join(_SECRET_ALPHABET[number // base**at % base] for at in range(_SECRET_LENGTH))
    return f"{CONSOLE_PREFIX if is_for_console else ''}{letters}{auth_revision or ''}"


def login_revision(token: str) -> int:
    """Returns the auth revision that `new_secret` has put into a valid simple token, or 0."""
    return int(token.removeprefix(CONSOLE_PREFIX).partition(".")[0][_SECRET_LENGTH:] or 0)


def secret_digest(secret: str) -> bytes:
    """Returns the SHA-256 of a token's secret. It needs no salt: the secret has 91 random bits."""
    return sha256(secret.encode("utf-8", "surrogatepass")).digest()
