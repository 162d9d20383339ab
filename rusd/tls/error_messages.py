"""Formats TLS errors for the log, in wording close to Go's and etcd's."""

import ssl
from typing import Final

_UNKNOWN_ISSUER_CODE: Final = 20  # X509_V_ERR_UNABLE_TO_GET_ISSUER_CERT_LOCALLY
_UNKNOWN_ISSUER_HINT: Final = (
    " (its CA is not trusted, or was renewed with another key identifier or serial number)"
)


def describe_tls_error(error: Exception) -> str:
    """Returns a readable description of a TLS handshake or connection error."""
    if not isinstance(error, ssl.SSLError):
        return str(error) or type(error).__name__
    if isinstance(error, ssl.SSLCertVerificationError):
        hint = _UNKNOWN_ISSUER_HINT if error.verify_code == _UNKNOWN_ISSUER_CODE else ""
        return f"tls: failed to verify certificate: {error.verify_message}{hint}"
    reason = error.reason or ""
    if "_ALERT_" in reason:
        return f"remote error: tls: {reason.partition('_ALERT_')[2].lower().replace('_', ' ')}"
    if reason in ("HTTP_REQUEST", "HTTPS_PROXY_REQUEST"):
        return "tls: the client sent an HTTP request to an HTTPS server"
    if reason == "WRONG_VERSION_NUMBER":
        return "tls: first record does not look like a TLS handshake"
    return f"tls: {reason.lower().replace('_', ' ')}" if reason else str(error)
