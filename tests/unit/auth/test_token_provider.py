"""Parsing the --auth-token flag."""

from pathlib import Path

import pytest

from rusd.auth.errors import AuthFailedError, InvalidAuthTokenError, TokenOptionsError
from rusd.auth.jwt_tokens import JwtTokens
from rusd.auth.simple_tokens import NoTokens, SimpleTokens, TokenRecord, secret_digest
from rusd.auth.store import AuthIdentity, AuthStore
from rusd.auth.token_provider import parse_auth_token_flag


@pytest.mark.parametrize("ttl", [7, 0])
def test_auth_token_flag_selects_simple_tokens(ttl: int) -> None:
    # Other options are accepted, as etcd does.
    factory = parse_auth_token_flag("simple,foo=bar", ttl)
    assert factory.warnings == []
    store = AuthStore()
    tokens = factory.create(store, lambda: 5)
    assert isinstance(tokens, SimpleTokens)
    assert not tokens.signs_tokens
    assert tokens._ttl == (ttl or 300)
    tokens.add(TokenRecord("a", secret_digest("x"), b""), 5)
    store.revision = 9
    assert tokens.resolve("x.5") == AuthIdentity("a", 9)


def test_auth_token_flag_selects_jwt(tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_text("s" * 64)
    factory = parse_auth_token_flag(f"jwt,sign-method=HS256,priv-key={secret},ttl=5m,foo=bar", 0)
    assert factory.warnings == ["unknown JWT option foo"]
    tokens = factory.create(AuthStore(), lambda: 5)
    assert isinstance(tokens, JwtTokens)
    assert tokens.signs_tokens


def test_empty_auth_token_flag_disables_tokens() -> None:
    tokens = parse_auth_token_flag("", 0).create(AuthStore(), lambda: 5)
    assert isinstance(tokens, NoTokens)
    assert tokens.signs_tokens, "a login needs no log entry to fail"
    with pytest.raises(InvalidAuthTokenError):
        tokens.resolve("x.5")
    with pytest.raises(AuthFailedError):
        tokens.sign(AuthIdentity("a", 1))


@pytest.mark.parametrize(
    "text",
    [
        "foo",
        "Simple",
        "simple,foo",
        "simple,foo=a=b",
        "simple,foo=a,foo=b",
        "jwt",
        "jwt,sign-method=none",
        "jwt,sign-method=PS256,sign-method=RS256",
        "jwt,sign-method=PS256,pub-key",
        "jwt,sign-method=PS256,pub-key=a=b",
        ",",
    ],
)
def test_auth_token_values_that_etcd_rejects_are_rejected(text: str) -> None:
    with pytest.raises(TokenOptionsError, match="invalid auth options"):
        parse_auth_token_flag(text, 0)
