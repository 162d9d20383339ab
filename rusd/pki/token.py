"""The token of `rusd invite`, and the protocol with which `rusd join` redeems it.

The models are the tokens of Docker Swarm, k3s and kubeadm, which hold a digest of the cluster's CA
and a secret. Their servers have a port that needs no client certificate, and rusd has none. So the
secret of this token is a client certificate with its private key, which is never sent at all.

The token is `rusd1_` and then, in URL-safe base64 without padding:

    32 bytes   SHA-256 of the client CA's public key (its SubjectPublicKeyInfo, as in kubeadm)
    32 bytes   the invitation's private key, a P-256 scalar
     2 bytes   the length of the URL, big-endian
     n bytes   the client URL of the inviting member
     m bytes   the invitation's certificate, in DER
     4 bytes   the start of the SHA-256 of all the above, which detects a bad copy

The protocol:

1. `rusd invite` generates the key, and calls `Pki.Issue` as root with its public half. The member
   signs a client certificate with a random common name that is no user's, and stores a `Record`.
   So no member ever has the token, and neither has a log or a backup.
2. `rusd join` makes a TLS handshake with the URL, without verifying and without a certificate, only
   to read the server's chain. It takes the certificate whose key has the token's digest as its only
   trust anchor, or stops.
3. It stores a random `attempt`, and connects again. It verifies the server's certificate against
   the anchor, with the URL's host and the server usage, which no client's certificate has. It
   proves the invitation's key by TLS, and calls `Pki.Join`.
4. The member requires a record of that common name that it has issued itself, and that is neither
   expired, revoked nor redeemed. A single member decides, under a lock, so a token cannot be
   redeemed twice. A request that it rejects for another reason, such as a name that is taken,
   leaves the token unused. It adds a learner at the machine's peer URL, durably stores a digest of
   the `attempt` in the record, and then responds with the `State`, which has the CAs' keys. Only a
   request with that `attempt` can follow, so that a lost response does not cost the token.
5. `rusd join` stores the state, generates its own keys, and issues its certificates. It calls
   `Pki.Join` again with their records, without which no member would admit it (`rusd.pki.ledger`).
6. It stores the invitation as revoked. Its member starts as that learner, and spreads the
   revocation, after which the invitation's certificate no longer passes a handshake.

An unused token is therefore worth as much as root's certificate. Between steps 4 and 6, a copy of
it passes the handshake, but names no user.
"""

import base64
import hashlib
import re
import ssl
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import accumulate
from socket import create_connection
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from rusd.config.url import Url, parse_url
from rusd.pki.state import PkiError, key_digest
from rusd.tls.chain import CERTIFICATE_PARSE_ERRORS, peer_chain
from rusd.tls.trust import client_ssl_context

PREFIX: Final = "rusd1_"
INVITATION_PREFIX: Final = "invitation:"
"""How the common name of an invitation begins."""
MAX_TOKEN_CHARACTERS: Final = 4096
_FIELD_BYTES: Final = 32
_URL_OFFSET: Final = 2 * _FIELD_BYTES + 2
_CHECKSUM_BYTES: Final = 4
_HANDSHAKE_TIMEOUT_S: Final = 10.0


@dataclass(frozen=True, slots=True)
class Token:
    """An invitation to join a cluster."""

    ca_digest: bytes
    url: Url
    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey = field(repr=False)


def format_token(token: Token) -> str:
    """Returns a token as one word."""
    url = token.url.text.encode()
    body = b"".join(
        (
            token.ca_digest,
            token.key.private_numbers().private_value.to_bytes(_FIELD_BYTES),
            len(url).to_bytes(2),
            url,
            token.certificate.public_bytes(Encoding.DER),
        )
    )
    return PREFIX + base64.urlsafe_b64encode(body + _checksum(body)).decode().rstrip("=")


def parse_token(text: str) -> Token:
    """Returns the token in a text with a result of `format_token`. That may be in quotes, be
    wrapped into lines, or have other text around it.

    Raises PkiError, whose message never repeats the text.
    """
    match = re.search(rf"{PREFIX}([\w\s-]*)", text, re.ASCII)
    if match is None:
        raise PkiError(f"this is not a token: `rusd invite` prints one, which begins with {PREFIX}")
    if text.count(PREFIX) > 1:
        raise PkiError("this is more than one token: give each machine its own")
    # Only the checksum tells the token's last line from the words that follow it.
    for encoded in accumulate(match[1][: 2 * MAX_TOKEN_CHARACTERS].split()):
        with suppress(*CERTIFICATE_PARSE_ERRORS):
            content = base64.urlsafe_b64decode(encoded + "==")
            body = content[:-_CHECKSUM_BYTES]
            if body + _checksum(body) == content:
                return _parse_body(body)
    raise PkiError("the token is incomplete or mistyped: copy all of it again")


def _parse_body(body: bytes) -> Token:
    """Parses the bytes before the checksum. Raises CERTIFICATE_PARSE_ERRORS."""
    url_end = _URL_OFFSET + int.from_bytes(body[2 * _FIELD_BYTES : _URL_OFFSET])
    url = parse_url(body[_URL_OFFSET:url_end].decode())
    certificate = x509.load_der_x509_certificate(body[url_end:])
    scalar = int.from_bytes(body[_FIELD_BYTES : 2 * _FIELD_BYTES])
    key = ec.derive_private_key(scalar, ec.SECP256R1())
    if not url.is_secure or url.is_unix or certificate.public_key() != key.public_key():
        raise ValueError
    return Token(body[:_FIELD_BYTES], url, certificate, key)


def _checksum(body: bytes) -> bytes:
    return hashlib.sha256(body).digest()[:_CHECKSUM_BYTES]


def fetch_anchor(token: Token) -> tuple[x509.Certificate, str]:
    """Takes step 2. Returns the CA that the token names, and the local address of the connection.

    This proves nothing about the server yet, because anybody can send that certificate. Raises
    PkiError.
    """
    with _handshake(token, client_ssl_context("", "", "", verify=False)) as secured:
        for certificate in peer_chain(secured, "unverified"):
            if key_digest(certificate) == token.ca_digest:
                return certificate, secured.getsockname()[0]
        raise ValueError("its CA is not the one that the token names")


def verify_server(token: Token, anchor: x509.Certificate) -> None:
    """Raises PkiError unless the server has a certificate from `anchor`.

    The connection of step 3 checks the same, but its error would not say which side has failed.
    """
    with tempfile.NamedTemporaryFile() as file:
        file.write(anchor.public_bytes(Encoding.PEM))
        file.flush()
        with _handshake(token, client_ssl_context(file.name, "", "")):
            pass


@contextmanager
def _handshake(token: Token, context: ssl.SSLContext) -> Iterator[ssl.SSLSocket]:
    url = token.url
    # In TLS 1.3, a client finishes its handshake before the server rejects it for its certificate.
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    try:
        plain = create_connection((url.host, url.port), _HANDSHAKE_TIMEOUT_S)
    except OSError as error:
        raise PkiError(
            f"cannot reach {url}, the member that issued the token: {error.strerror or error}. "
            f"Check that it runs, and that no firewall blocks port {url.port}"
        ) from None
    try:
        with plain, context.wrap_socket(plain, server_hostname=url.host) as secured:
            yield secured
    except TimeoutError:
        raise PkiError(f"{url}, the member that issued the token, does not respond") from None
    except (OSError, *CERTIFICATE_PARSE_ERRORS) as error:
        raise PkiError(
            f"{url} is not the cluster that issued the token: {error}. Nothing secret was sent to "
            "it. Check both machines' clocks. If the cluster was created again, or its CA was "
            "rotated, run `rusd invite` again"
        ) from None
