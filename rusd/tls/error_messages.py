"""Formats TLS errors for the log, in wording close to Go's and etcd's."""

import re
import ssl
from typing import Final

# This is OpenSSL's verification error X509_V_ERR_UNABLE_TO_GET_ISSUER_CERT_LOCALLY.
_UNKNOWN_ISSUER_CODE: Final = 20
_UNKNOWN_ISSUER_HINT: Final = (
    " (its CA is not trusted, or was renewed with another key identifier or serial number)"
)
_PYTHON_ANNOTATIONS: Final = re.compile(r"^\[.*?\] | \(\w+\.c:\d+\)$")


def tls_error_reason(error: ssl.SSLError) -> str:
    """Returns OpenSSL's reason in lower case, such as "wrong version number".

    Python has no name for a reason that is newer than itself, but its message has OpenSSL's text.
    """
    return (error.reason or _PYTHON_ANNOTATIONS.sub("", str(error))).lower().replace("_", " ")


def describe_tls_error(error: Exception) -> str:
    """Returns a readable description of a TLS handshake or connection error."""
    if not isinstance(error, ssl.SSLError):
        return str(error) or type(error).__name__
    if isinstance(error, ssl.SSLCertVerificationError):
        hint = _UNKNOWN_ISSUER_HINT if error.verify_code == _UNKNOWN_ISSUER_CODE else ""
        return f"tls: failed to verify certificate: {error.verify_message}{hint}"
    reason = tls_error_reason(error)
    if " alert " in reason:
        return f"remote error: tls: {reason.partition(' alert ')[2]}"
    if reason in ("http request", "https proxy request"):
        return "tls: the client sent an HTTP request to an HTTPS server"
    if reason == "wrong version number":
        return "tls: first record does not look like a TLS handshake"
    return f"tls: {reason}"
