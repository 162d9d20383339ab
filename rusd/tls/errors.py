"""Errors raised for an unusable TLS configuration."""

from rusd.config import ConfigError


class TlsError(ConfigError):
    """The TLS configuration is unusable. The message names the file or flag."""


class CertificateExpiredError(TlsError):
    """One of this member's own certificates has expired. It can be presented, but verifiers will
    reject it.
    """
