"""Signing, accepting and rejecting JWTs."""

import base64
import hmac
import json
import tracemalloc
import warnings
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import jwt
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from hypothesis import given
from hypothesis import strategies as st

from rusd.auth.errors import TokenOptionsError, VerifyOnlyError
from rusd.auth.jwt_tokens import SIGN_METHODS, JwtTokens
from rusd.auth.store import AuthIdentity
from tests.support.auth.keys import private_key, write_private, write_public
from tests.support.users import accepts_token

ALICE = AuthIdentity("alice", 5)
SECRET = "s" * 64

KEY_TYPES = {
    **dict.fromkeys(("RS256", "RS384", "RS512", "PS256", "PS384", "PS512"), "RSA"),
    "ES256": "P-256",
    "ES384": "P-384",
    "ES512": "P-521",
    "EdDSA": "Ed25519",
}


class OffsetClock:
    """A stopped clock plus an offset. It starts at the real time, which PyJWT also checks."""

    def __init__(self) -> None:
        self.offset_s = 0.0
        self._created_at = datetime.now(UTC).timestamp()

    def __call__(self) -> float:
        return self._created_at + self.offset_s


def hs256(directory: Path, clock: OffsetClock | None = None, **options: str) -> JwtTokens:
    path = directory / "secret"
    path.write_text(SECRET)
    flags = {"sign-method": "HS256", "priv-key": str(path), **options}
    return JwtTokens(flags, clock or OffsetClock())


@pytest.mark.parametrize(
    "method", [method for method in SIGN_METHODS if not method.startswith("HS")]
)
@pytest.mark.medium
def test_jwt_verifies_only_with_matching_public_key(method: str, tmp_path: Path) -> None:
    key = private_key(KEY_TYPES[method])
    public = write_public(tmp_path, key)
    signer = JwtTokens({"sign-method": method, "priv-key": write_private(tmp_path, key)})
    both = JwtTokens({"sign-method": method, "priv-key": str(tmp_path / "key"), "pub-key": public})
    verifier = JwtTokens({"sign-method": method, "pub-key": public})
    other = JwtTokens(
        {
            "sign-method": method,
            "pub-key": write_public(tmp_path, private_key(KEY_TYPES[method], 1), "other"),
        }
    )
    token = signer.sign(ALICE)
    for tokens in (signer, both, verifier):
        assert tokens.resolve(token) == ALICE
        assert tokens.resolve(token) == ALICE, "from the cache"
    assert not accepts_token(other, token)
    with pytest.raises(VerifyOnlyError):
        verifier.sign(ALICE)


@pytest.mark.parametrize("method", ["HS256", "HS384", "HS512"])
def test_hmac_jwt_verifies_only_with_same_secret(method: str, tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    other = tmp_path / "other"
    secret.write_text("short")  # etcd accepts a short secret
    other.write_text("another")
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        tokens = JwtTokens({"sign-method": method, "priv-key": str(secret)})
        token = tokens.sign(ALICE)
        assert tokens.resolve(token) == ALICE
    assert not caught
    assert not accepts_token(JwtTokens({"sign-method": method, "priv-key": str(other)}), token)


def test_jwt_has_same_header_and_claims_as_etcd(tmp_path: Path) -> None:
    token = hs256(tmp_path, ttl="10m").sign(ALICE)
    header, claims = (
        json.loads(base64.urlsafe_b64decode(part + "==")) for part in token.split(".")[:2]
    )
    assert header == {"alg": "HS256", "typ": "JWT"}
    assert set(claims) == {"exp", "revision", "username"}
    assert (claims["revision"], claims["username"]) == (5, "alice")
    assert abs(claims["exp"] - (datetime.now(UTC) + timedelta(minutes=10)).timestamp()) < 60


def test_cached_jwt_expires(tmp_path: Path) -> None:
    clock = OffsetClock()
    tokens = hs256(tmp_path, clock)
    token = tokens.sign(ALICE)
    assert tokens.resolve(token) == ALICE
    assert tokens.resolve(token) is tokens.resolve(token), "it is verified only once"
    clock.offset_s = 299
    assert tokens.resolve(token) == ALICE
    clock.offset_s = 301
    assert not accepts_token(tokens, token)


def test_cached_jwt_expires_at_a_whole_second_as_in_pyjwt(tmp_path: Path) -> None:
    clock = OffsetClock()
    tokens = hs256(tmp_path, clock)
    second = int(clock()) + 300
    token = jwt.encode(CLAIMS | {"exp": second + 0.9}, SECRET)
    clock.offset_s = second - 0.1 - clock()
    assert accepts_token(tokens, token)
    clock.offset_s += 0.2
    assert not accepts_token(tokens, token)


@pytest.mark.medium
def test_jwt_cache_is_bounded_in_bytes(tmp_path: Path) -> None:
    tokens = hs256(tmp_path)
    tracemalloc.start()
    try:
        for revision in range(70):
            identity = AuthIdentity("a" * 100_000, revision)
            assert tokens.resolve(tokens.sign(identity)) == identity
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 10 << 20


@pytest.mark.medium
@given(st.lists(st.tuples(st.integers(0, 3), st.sampled_from([0, 0, 0, 50, 150])), max_size=20))
def test_cached_jwt_agrees_with_a_new_provider(
    tmp_path_factory: pytest.TempPathFactory, steps: list[tuple[int, int]]
) -> None:
    directory = tmp_path_factory.mktemp("keys")
    clock = OffsetClock()
    tokens = hs256(directory, clock)
    issued: list[str] = []
    for number, wait_s in steps:
        issued.append(tokens.sign(AuthIdentity(f"user{number}", len(issued))))
        clock.offset_s += wait_s
        token = issued[number % len(issued)]
        plain = hs256(directory, clock)
        is_valid = accepts_token(plain, token)
        assert accepts_token(tokens, token) == is_valid
        assert not is_valid or tokens.resolve(token) == plain.resolve(token)


CLAIMS: dict[str, Any] = {"username": "alice", "revision": 5}


@pytest.mark.parametrize(
    ("claims", "taken"),
    [
        (CLAIMS, True),  # no expiry, which etcd accepts
        (CLAIMS | {"revision": 5.0}, True),
        (CLAIMS | {"revision": 0}, True),
        (CLAIMS | {"revision": 2**63 - 1}, True),
        (CLAIMS | {"aud": "someone", "iss": 7, "sub": 7, "jti": 7}, True),
        (CLAIMS | {"exp": 1}, False),
        (CLAIMS | {"exp": "soon"}, False),
        (CLAIMS | {"exp": float("inf")}, False),
        (CLAIMS | {"exp": float("nan")}, False),
        (CLAIMS | {"exp": 10**400}, False),
        (CLAIMS | {"nbf": 2**40}, False),
        (CLAIMS | {"iat": 2**40}, True),
        ({"username": "alice"}, False),
        ({"revision": 5}, False),
        (CLAIMS | {"username": ""}, False),
        (CLAIMS | {"username": 7}, False),
        (CLAIMS | {"username": None}, False),
        (CLAIMS | {"username": "\ud800"}, False),
        (CLAIMS | {"revision": "5"}, False),
        (CLAIMS | {"revision": -1}, False),
        (CLAIMS | {"revision": 2**63}, False),
        (CLAIMS | {"revision": float("inf")}, False),
        (CLAIMS | {"revision": float("nan")}, False),
        (CLAIMS | {"revision": None}, False),
    ],
)
def test_jwt_claims_are_validated(claims: dict[str, Any], taken: bool, tmp_path: Path) -> None:
    # Signed by hand, because PyJWT rejects some of these claims.
    head, body = (
        base64.urlsafe_b64encode(json.dumps(part).encode()).rstrip(b"=")
        for part in ({"alg": "HS256", "typ": "JWT"}, claims)
    )
    mac = hmac.digest(SECRET.encode(), head + b"." + body, "sha256")
    token = b".".join((head, body, base64.urlsafe_b64encode(mac).rstrip(b"="))).decode()
    assert accepts_token(hs256(tmp_path), token) is taken


def options_error(**options: str) -> str:
    with pytest.raises(TokenOptionsError) as raised:
        JwtTokens({name.replace("_", "-"): value for name, value in options.items()})
    text = str(raised.value)
    assert text.startswith("--auth-token: ")
    assert "\n" not in text
    return text


def test_invalid_jwt_options_are_rejected(tmp_path: Path) -> None:
    garbage = tmp_path / "garbage"
    empty = tmp_path / "empty"
    garbage.write_text("-----BEGIN garbage-of-a-secret")
    empty.write_text("")
    key = write_private(tmp_path, private_key("RSA"))
    public = write_public(tmp_path, private_key("RSA"))
    other = write_public(tmp_path, private_key("RSA", 1), "other")
    curve = write_private(tmp_path, private_key("P-256"), "curve")
    ed448 = write_private(tmp_path, private_key("Ed448"), "ed448")

    assert 'sign-method "" is not one of' in options_error(pub_key=public)
    for method in ("none", "XX", "rs256", "ES256K", "ES521"):
        assert f'sign-method "{method}" is not one of' in options_error(
            sign_method=method, pub_key=public
        )
    assert "missing key data" in options_error(sign_method="RS256")
    assert "missing key data" in options_error(sign_method="HS256")
    assert "missing key data" in options_error(sign_method="HS256", pub_key=public)
    assert "missing key data" in options_error(sign_method="HS256", priv_key=str(empty))
    assert "pub-key: /nowhere: No such file" in options_error(
        sign_method="RS256", pub_key="/nowhere"
    )
    assert "priv-key: /nowhere" in options_error(sign_method="HS256", priv_key="/nowhere")
    for option in ("pub_key", "priv_key"):
        text = options_error(**{"sign_method": "RS256", option: str(garbage)})
        assert "has no key in PEM format" in text
        assert "garbage-of-a-secret" not in text
    assert "do not match" in options_error(sign_method="PS256", pub_key=other, priv_key=key)
    assert "RS256 can use" in options_error(sign_method="RS256", priv_key=curve)
    assert "ES256 can use" in options_error(sign_method="ES256", pub_key=public)
    assert "ES384 can use" in options_error(sign_method="ES384", priv_key=curve)
    assert "EdDSA can use" in options_error(sign_method="EdDSA", priv_key=ed448)
    for ttl in ("", "bad", "0", "0s", "-5m", "5"):
        assert f'ttl "{ttl}"' in options_error(sign_method="RS256", priv_key=key, ttl=ttl)


def test_jwt_public_key_may_be_a_certificate(tmp_path: Path) -> None:
    key = private_key("RSA")
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "etcd")])
    now = datetime.now(UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(now)
        .not_valid_after(now + timedelta(days=1))
        .sign(key, SHA256())
    )
    path = tmp_path / "certificate"
    path.write_bytes(certificate.public_bytes(Encoding.PEM))
    tokens = JwtTokens({"sign-method": "RS256", "pub-key": str(path)})
    assert tokens.resolve(jwt.encode(CLAIMS, key, "RS256")) == ALICE


def test_jwt_expires_exactly_after_its_ttl(tmp_path: Path) -> None:
    clock = OffsetClock()
    clock.offset_s = 3600 - clock() % 1  # a whole second, which PyJWT's own clock will not reach
    tokens = hs256(tmp_path, clock, ttl="1s")
    token = tokens.sign(ALICE)
    for is_valid in (True, True, False):
        assert accepts_token(tokens, token) is is_valid
        clock.offset_s += 0.5


@pytest.mark.parametrize("method", ["ES256", "EdDSA"])
def test_member_with_only_the_public_key_cannot_sign(method: str, tmp_path: Path) -> None:
    key = private_key(KEY_TYPES[method])
    public = {"sign-method": method, "pub-key": write_public(tmp_path, key)}
    signer = JwtTokens(public | {"priv-key": write_private(tmp_path, key)})
    assert JwtTokens(public).resolve(signer.sign(ALICE)) == ALICE
    with pytest.raises(VerifyOnlyError):
        JwtTokens(public).sign(ALICE)


@pytest.mark.parametrize("secret", [b"ssh-rsa AAAA", b'{"kty": "oct"}', b"\xff\0", None])
def test_any_bytes_are_an_hmac_secret(tmp_path: Path, secret: bytes | None) -> None:
    path = Path(write_private(tmp_path, ec.generate_private_key(ec.SECP256R1())))
    path.write_bytes(secret or path.read_bytes())
    tokens = JwtTokens({"sign-method": "HS256", "priv-key": str(path)})
    token = tokens.sign(ALICE)
    signed, _, signature = token.encode().rpartition(b".")
    expected = hmac.digest(path.read_bytes(), signed, "sha256")
    assert signature == base64.urlsafe_b64encode(expected).rstrip(b"=")
    assert tokens.resolve(token) == ALICE


def test_key_that_cannot_sign_is_rejected_at_startup(tmp_path: Path) -> None:
    path = write_private(tmp_path, rsa.generate_private_key(65537, 1024))
    assert JwtTokens({"sign-method": "PS256", "priv-key": path}).sign(ALICE)
    with pytest.raises(TokenOptionsError, match="cannot sign with PS512"):
        JwtTokens({"sign-method": "PS512", "priv-key": path})


def test_commented_out_key_signs_nothing(tmp_path: Path) -> None:
    old, new = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    leaked = Path(write_private(tmp_path, old)).read_bytes()
    path = Path(write_private(tmp_path, new))
    path.write_bytes(b"#" + leaked + path.read_bytes())
    token = JwtTokens({"sign-method": "ES256", "priv-key": str(path)}).sign(ALICE)
    assert jwt.decode(token, new.public_key(), ["ES256"])["username"] == ALICE.user
