"""Errors raised for an unusable TLS configuration."""

from typing import Final

from rusd.config import ConfigError

CA_RENEWAL_ADVICE: Final = (
    "Append the previous CA certificate to the CA file, until all certificates that it issued are "
    "replaced: see docs/security/tls.md"
)


class TlsError(ConfigError):
    """The TLS configuration is unusable. The message names the file or flag."""


class CertificateExpiredError(TlsError):
    """One of this member's own certificates has expired. It can be presented, but verifiers will
    reject it.
    """
