"""Forged tokens and malformed options are rejected quickly and cleanly."""

import base64
import hmac
import json
import time
from contextlib import suppress
from hashlib import sha256
from typing import Any

import jwt
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from rusd.auth.errors import InvalidAuthTokenError, TokenOptionsError
from rusd.auth.jwt_tokens import SIGN_METHODS, JwtTokens
from rusd.auth.store import AuthIdentity
from rusd.auth.token_provider import parse_auth_token_flag
from tests.support.auth.keys import private_key, public_pem, write_private, write_public
from tests.support.timing import time_limit
from tests.support.users import accepts_token

ROOT = AuthIdentity("root", 7)
CLAIMS: dict[str, Any] = {"username": "root", "revision": 7, "exp": 2**33}
HEADER = {"alg": "RS256", "typ": "JWT"}
MAX_CPU_S = time_limit(1.0)


@pytest.fixture(scope="module")
def tokens(tmp_path_factory: pytest.TempPathFactory) -> JwtTokens:
    """Tokens signed with RS256."""
    directory = tmp_path_factory.mktemp("keys")
    key = private_key("RSA")
    options = {
        "sign-method": "RS256",
        "pub-key": write_public(directory, key),
        "priv-key": write_private(directory, key),
    }
    return JwtTokens(options)


def base64url(part: Any) -> str:
    data = part if isinstance(part, bytes) else json.dumps(part).encode()
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def is_rejected(tokens: JwtTokens, token: str) -> bool:
    """Returns whether a token is rejected, and asserts that the check used little CPU time."""
    started_at = time.process_time()
    is_known = accepts_token(tokens, token)
    assert time.process_time() - started_at < MAX_CPU_S
    return not is_known


def _hmac_token(header: dict[str, Any], claims: Any, secret: bytes) -> str:
    signed = f"{base64url(header)}.{base64url(claims)}"
    return f"{signed}.{base64url(hmac.new(secret, signed.encode(), sha256).digest())}"


def _forged_tokens() -> dict[str, str]:
    """Returns forged tokens, by name, from known attacks on other servers."""
    public = public_pem(private_key("RSA"))
    other = private_key("RSA", 1)
    none = f"{base64url({**HEADER, 'alg': 'none'})}.{base64url(CLAIMS)}"
    with_key = {**HEADER, "jwk": {"kty": "oct", "k": base64url(b"k")}, "alg": "HS256"}
    return {
        "no signature": f"{none}.",
        "no signature, no dot": none,
        "no signature, other case": f"{base64url({**HEADER, 'alg': 'NoNe'})}.{base64url(CLAIMS)}.",
        "no algorithm": f"{base64url({'typ': 'JWT'})}.{base64url(CLAIMS)}.",
        "the public key as a secret": _hmac_token({**HEADER, "alg": "HS256"}, CLAIMS, public),
        "no secret": _hmac_token({**HEADER, "alg": "HS256"}, CLAIMS, b""),
        "its own key": _hmac_token(with_key, CLAIMS, b"k"),
        "a key by its path": _hmac_token({**with_key, "kid": "/dev/null"}, CLAIMS, b""),
        "another key": jwt.encode(CLAIMS, other, "RS256"),
        "another hash": jwt.encode(CLAIMS, private_key("RSA"), "RS512"),
        "another padding": jwt.encode(CLAIMS, private_key("RSA"), "PS256"),
        "the algorithms as a list": (
            f"{base64url({**HEADER, 'alg': ['RS256']})}.{base64url(CLAIMS)}."
        ),
        "a claim set that is a list": jwt.api_jws.encode(b"[1]", private_key("RSA"), "RS256"),
        "claims that are not UTF-8": jwt.api_jws.encode(b"\xff", private_key("RSA"), "RS256"),
        "huge": ".".join(["A" * 10**6] * 3),
        "many dots": "." * 10**5,
        "only dots": "..",
        "empty": "",
        "five parts": "a.b.c.d.e",
        "not ASCII": "ü.ü.ü",
        "NUL": "\0.\0.\0",
        "deep": f"{base64url(HEADER)}.{base64url(b'[' * 3000)}.x",
        "a deep header": f"{base64url(b'[' * 6000)}.e30.e30",
    }


@pytest.mark.parametrize("name", _forged_tokens())
def test_forged_jwt_is_rejected(name: str, tokens: JwtTokens) -> None:
    assert not is_rejected(tokens, tokens.sign(ROOT)), "a valid token"
    assert is_rejected(tokens, _forged_tokens()[name])


@pytest.mark.medium
@given(st.data())
def test_tampered_jwt_is_rejected(tokens: JwtTokens, data: st.DataObject) -> None:
    token = tokens.sign(ROOT)
    parts = [base64.urlsafe_b64decode(part + "==") for part in token.split(".")]
    which = data.draw(st.integers(0, 2))
    position = data.draw(st.integers(0, len(parts[which]) - 1))
    flipped = parts[which][position] ^ data.draw(st.integers(1, 255))
    parts[which] = parts[which][:position] + bytes([flipped]) + parts[which][position + 1 :]
    assert is_rejected(tokens, ".".join(map(base64url, parts)))


json_values: st.SearchStrategy[Any] = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=5,
)


@pytest.mark.medium
@given(st.dictionaries(st.sampled_from((*CLAIMS, "nbf", "iat", "aud", "iss")), json_values))
@example({**CLAIMS, "revision": True})
@example({**CLAIMS, "username": "x" * 100_000})
def test_any_signed_claims_give_valid_identity_or_are_rejected(
    tokens: JwtTokens, claims: dict[str, Any]
) -> None:
    """The key's owner may sign any claims; none may crash a member."""
    token = jwt.api_jws.encode(json.dumps(claims).encode(), private_key("RSA"), "RS256")
    try:
        identity = tokens.resolve(token)
    except InvalidAuthTokenError:
        return
    assert identity.user == claims["username"]
    assert identity.user.encode()
    assert 0 <= identity.revision < 2**63


texts = st.text(st.characters(exclude_characters="\0"), max_size=12)
pairs = st.tuples(
    st.sampled_from(("sign-method", "pub-key", "priv-key", "ttl", "foo", "")) | texts,
    st.sampled_from((*SIGN_METHODS, "5m", "0s", "-1s", "9" * 30 + "h", "", "/", "/dev/null"))
    | texts,
)
options = st.builds(
    lambda kind, given, commas: ",".join((kind, *given)) + commas,
    st.sampled_from(("simple", "jwt", "", "JWT", "foo")) | texts,
    st.lists(st.builds("=".join, pairs) | texts, max_size=5),
    st.sampled_from(("", ",", ",,", "=")),
)


@given(options, st.integers(0, 2**31))
def test_any_auth_token_flag_parses_or_raises_options_error(text: str, ttl: int) -> None:
    with suppress(TokenOptionsError):
        assert parse_auth_token_flag(text, ttl).kind in ("simple", "jwt", "")
