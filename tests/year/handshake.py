"""Judges a TLS handshake from the PEM files of both sides, because the simulator has no TLS."""

from functools import lru_cache
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from rusd.tls.chain import common_name, has_signed, matches_host, with_issuers
from rusd.tls.pem import find_blocks

_parse_certificates = lru_cache(256)(x509.load_pem_x509_certificates)


@lru_cache(256)
def _public_key(pem):
    return load_pem_private_key(pem, None).public_key()


@lru_cache(256)
def _revoked_serials(pem):
    lists = map(x509.load_pem_x509_crl, find_blocks(pem, "X509 CRL"))
    return {each.serial_number for crl in lists for each in crl}


def certificates(path):
    """Returns the certificates in a file. Raises ConnectionError."""
    try:
        return _parse_certificates(Path(path).read_bytes())
    except (OSError, ValueError) as error:
        raise ConnectionError(f"tls: cannot load {path}: {error}") from None


def verify(cert, key, trusted, now, *, crl=None, host=None):
    """Returns the common name of the side that has the files `cert` and `key`, if the other side
    accepts it with the CAs `trusted` at its Unix time `now`. Raises ConnectionError.
    """
    leaf, *sent = certificates(cert)
    try:
        has_key = _public_key(Path(key).read_bytes()) == leaf.public_key()
        is_revoked = crl is not None and leaf.serial_number in _revoked_serials(crl.read_bytes())
    except (OSError, ValueError) as error:
        raise ConnectionError(f"tls: {error}") from None

    def is_current(each):
        return each.not_valid_before_utc.timestamp() <= now < each.not_valid_after_utc.timestamp()

    chain = with_issuers(leaf, list(filter(is_current, sent)))
    problems = {
        "does not match its key": not has_key,
        "is revoked": is_revoked,
        "has expired or is not yet valid": not is_current(leaf),
        f"is not valid for {host}": host and not matches_host(leaf, host),
        "is signed by an unknown authority": not any(
            has_signed(ca, each) for ca in filter(is_current, trusted) for each in chain
        ),
    }
    for problem, is_present in problems.items():
        if is_present:
            raise ConnectionError(f"tls: the certificate {problem}")
    return common_name(leaf)
