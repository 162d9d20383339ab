"""Formats TLS errors for the log, in wording close to Go's and etcd's."""

import ssl


def describe_tls_error(error: Exception) -> str:
    """Returns a readable description of a TLS handshake or connection error."""
    if not isinstance(error, ssl.SSLError):
        return str(error) or type(error).__name__
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"tls: failed to verify certificate: {error.verify_message}"
    reason = error.reason or ""
    if "_ALERT_" in reason:
        return f"remote error: tls: {reason.partition('_ALERT_')[2].lower().replace('_', ' ')}"
    if reason in ("HTTP_REQUEST", "HTTPS_PROXY_REQUEST"):
        return "tls: the client sent an HTTP request to an HTTPS server"
    if reason == "WRONG_VERSION_NUMBER":
        return "tls: first record does not look like a TLS handshake"
    return f"tls: {reason.lower().replace('_', ' ')}" if reason else str(error)
