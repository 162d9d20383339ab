"""JSON Web Tokens (RFC 7519), which one member signs and all can verify without a log entry.

A token carries the auth revision of its login. After any change to users or roles, checks of key
permissions reject the token as outdated, and the client must log in again. An administrator's
token is rejected altogether once its password has changed.
"""

import hashlib
import time
import warnings
from collections.abc import Callable
from typing import Any, Final, NamedTuple

import jwt
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import load_pem_private_key, load_pem_public_key
from jwt.algorithms import HMACAlgorithm
from jwt.types import Options

from rusd.auth.errors import InvalidAuthTokenError, TokenOptionsError, VerifyOnlyError
from rusd.auth.simple_tokens import DEFAULT_TOKEN_TTL_S, TokenRecord
from rusd.auth.store import AuthIdentity
from rusd.auth.token_cache import TokenCache
from rusd.config.go_literals import parse_duration
from rusd.tls.pem import find_blocks

_HASH_BITS: Final = ("256", "384", "512")
_CURVES: Final = {"ES256": ec.SECP256R1, "ES384": ec.SECP384R1, "ES512": ec.SECP521R1}
SIGN_METHODS: Final = (
    *(kind + size for kind in ("RS", "PS", "ES", "HS") for size in _HASH_BITS),
    "EdDSA",
)
JWT_OPTIONS: Final = ("sign-method", "pub-key", "priv-key", "ttl")

_AUTH_REVISION_LIMIT: Final = 2**63

_DECODE_OPTIONS: Final[Options] = {
    # etcd's JWT library does not check these claims. Skip them too, so that a token that etcd
    # accepts is not rejected because of them.
    "verify_aud": False,
    "verify_iss": False,
    "verify_sub": False,
    "verify_jti": False,
    "verify_iat": False,
}


class _HmacWithAnySecret(HMACAlgorithm):
    """Takes any bytes as the secret, as etcd does.

    PyJWT rejects a secret that looks like an asymmetric key, in case a token chooses its own
    algorithm. Here `--auth-token` allows only one.
    """

    def prepare_key(self, key: str | bytes) -> bytes:
        return key.encode() if isinstance(key, str) else key


for _bits in _HASH_BITS:
    jwt.unregister_algorithm(f"HS{_bits}")
    jwt.register_algorithm(f"HS{_bits}", _HmacWithAnySecret(getattr(hashlib, f"sha{_bits}")))


class _JwtKeys(NamedTuple):
    sign: Any | None
    verify: Any


class JwtTokens:
    """The token provider that signs and verifies JWTs with one algorithm and its keys."""

    signs_tokens = True

    def __init__(self, options: dict[str, str], clock: Callable[[], float] = time.time) -> None:
        """Loads the keys that `options`, the settings in `--auth-token`, name. `clock` returns Unix
        time. Raises `TokenOptionsError`.
        """
        self._method = options.get("sign-method", "")
        if self._method not in SIGN_METHODS:
            raise TokenOptionsError(
                f'--auth-token: sign-method "{self._method}" is not one of '
                f"{', '.join(SIGN_METHODS)}: "
                "invalid auth options"
            )
        self._ttl = _parse_ttl(options.get("ttl"))
        self._clock = clock
        keys = _load_keys(self._method, options.get("pub-key", ""), options.get("priv-key", ""))
        self._sign_key, self._verify_key = keys
        self._verified_tokens: TokenCache[tuple[AuthIdentity, float]] = TokenCache()
        """The identity and expiry time of each verified token. They are cached because verifying a
        signature takes 50 to 500 us.
        """

    def resolve(self, token: str) -> AuthIdentity:
        cached = self._verified_tokens.entries.get(token)
        if cached is None:
            cached = self._verify(token)
            self._verified_tokens.add(token, cached)
        identity, expires = cached
        if expires <= self._clock():
            raise InvalidAuthTokenError
        return identity

    def _verify(self, token: str) -> tuple[AuthIdentity, float]:
        try:
            claims = jwt.decode(token, self._verify_key, [self._method], options=_DECODE_OPTIONS)
            # Truncate the expiry time to whole seconds, as PyJWT does, so that a cached token
            # expires at the same time as one that is verified again.
            expires = float(int(claims["exp"]) if "exp" in claims else "inf")
        except (jwt.PyJWTError, ValueError, OverflowError, RecursionError):
            raise InvalidAuthTokenError from None
        return _identity_from_claims(claims), expires

    def sign(self, identity: AuthIdentity) -> str:
        if self._sign_key is None:
            raise VerifyOnlyError
        expires = int(self._clock() + self._ttl)
        claims = {"exp": expires, "revision": identity.revision, "username": identity.user}
        return jwt.encode(claims, self._sign_key, self._method)

    def add(self, login: TokenRecord, index: int) -> None:
        pass

    def revoke_user(self, user: str) -> None:
        pass

    def log_out(self, user: str, index: int) -> None:
        pass

    def clear(self) -> None:
        pass


def _identity_from_claims(claims: dict[str, Any]) -> AuthIdentity:
    """Returns the identity in a token's claims. Raises `InvalidAuthTokenError` if it is invalid."""
    user = claims.get("username")
    revision = claims.get("revision")
    if not isinstance(user, str) or not user or not isinstance(revision, int | float):
        raise InvalidAuthTokenError
    try:
        user.encode()
    except UnicodeEncodeError:
        raise InvalidAuthTokenError from None
    if not 0 <= revision < _AUTH_REVISION_LIMIT:
        raise InvalidAuthTokenError
    return AuthIdentity(user, int(revision))


def _parse_ttl(text: str | None) -> float:
    try:
        ttl = DEFAULT_TOKEN_TTL_S if text is None else parse_duration(text)
    except ValueError:
        ttl = 0
    if ttl <= 0:
        raise TokenOptionsError(
            f'--auth-token: ttl "{text}" is not a positive duration: invalid auth options'
        )
    return ttl


def _load_keys(method: str, public: str, private: str) -> _JwtKeys:
    """Loads a signing method's keys from the files `public` and `private`; "" means no file."""
    # Accept a short key, as etcd does. Without this filter, PyJWT would warn about the key's length
    # for every token.
    warnings.simplefilter("ignore", jwt.InsecureKeyLengthWarning)
    if method.startswith("HS"):
        secret = _read_key_file("priv-key", private) if private else None
        if not secret:
            raise TokenOptionsError("--auth-token: priv-key: missing key data")
        return _JwtKeys(secret, secret)
    sign = _load_pem_key("priv-key", private, _parse_private_key)
    verify = _load_pem_key("pub-key", public, _parse_public_key)
    if sign is not None:
        derived = sign.public_key()
        if verify is not None and derived != verify:
            raise TokenOptionsError("--auth-token: pub-key and priv-key do not match")
        verify = derived
    if verify is None:
        raise TokenOptionsError("--auth-token: pub-key or priv-key: missing key data")
    if not _key_matches_method(method, verify):
        raise TokenOptionsError(f"--auth-token: the keys are not of a type that {method} can use")
    if sign is not None:
        try:
            jwt.encode({}, sign, method)
        except (jwt.PyJWTError, ValueError) as error:
            # For example, an RSA key of 1,024 bits is too short for the padding of PS512.
            raise TokenOptionsError(
                f"--auth-token: priv-key: {private} cannot sign with {method}: {error}"
            ) from None
    return _JwtKeys(sign, verify)


def _parse_private_key(content: bytes) -> Any:
    pem, *_ = find_blocks(content, "PRIVATE KEY")
    return load_pem_private_key(pem, None)


def _parse_public_key(content: bytes) -> Any:
    pem, *_ = find_blocks(content, "PUBLIC KEY", "CERTIFICATE")
    if find_blocks(pem, "CERTIFICATE"):
        return x509.load_pem_x509_certificate(pem).public_key()
    return load_pem_public_key(pem)


def _key_matches_method(method: str, key: Any) -> bool:
    if method in _CURVES:
        return isinstance(key, ec.EllipticCurvePublicKey) and isinstance(key.curve, _CURVES[method])
    if method == "EdDSA":
        return isinstance(key, ed25519.Ed25519PublicKey)
    return isinstance(key, rsa.RSAPublicKey)


def _load_pem_key(option: str, path: str, parse: Callable[[bytes], Any]) -> Any:
    if not path:
        return None
    pem = _read_key_file(option, path)
    try:
        return parse(pem)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        # Omit the error's message, which could contain parts of the key.
        raise TokenOptionsError(
            f"--auth-token: {option}: {path} has no key in PEM format ({type(error).__name__})"
        ) from None


def _read_key_file(option: str, path: str) -> bytes:
    try:
        with open(path, "rb") as file:
            return file.read()
    except OSError as error:
        raise TokenOptionsError(f"--auth-token: {option}: {path}: {error.strerror}") from None
