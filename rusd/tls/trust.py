"""Builds the client-side SSL contexts and connections that rusd's CLI commands, `--join` and a
standby use for HTTP requests and connection checks.
"""

from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from http.client import HTTPConnection
    from ssl import SSLContext

    from rusd.config.url import Url

# This is OpenSSL's verification error X509_V_ERR_HOSTNAME_MISMATCH.
_HOSTNAME_MISMATCH_CODE: Final = 62


def client_ssl_context(ca_file: str, cert: str, key: str, *, verify: bool = True) -> "SSLContext":
    """Returns a client SSL context, for `wrap_socket` only. If `ca_file` is empty, it trusts the
    system's CAs. Raises OSError.
    """
    import ssl

    from rusd.tls.host_names import describe_mismatch, is_valid_for

    class NameCheckingSocket(ssl.SSLSocket):
        def do_handshake(self, block: bool = False) -> None:
            super().do_handshake(block)
            alt_names: Any = (self.getpeercert() or {}).get("subjectAltName", ())
            names = [name for kind, name in alt_names if kind == "DNS"]
            addresses = [name for kind, name in alt_names if kind == "IP Address"]
            host = self.server_hostname or ""
            if not is_valid_for(host, names, addresses):
                message = describe_mismatch(host, names + addresses)
                error = ssl.SSLCertVerificationError(ssl.SSL_ERROR_SSL, message)
                error.verify_code = _HOSTNAME_MISMATCH_CODE
                error.verify_message = message
                raise error
            if not is_valid_for(host, [each for each in names if "*" not in each], addresses):
                # Only a wildcard matches the host. OpenSSL accepts *.example.com even from a CA
                # whose name constraints exclude db.example.com, so check the chain for that case.
                # The import is slow, so it is done only here.
                from rusd.tls.verify import check_issuers, peer_chain

                check_issuers(peer_chain(self, "verified"))

    context = ssl.create_default_context(cafile=ca_file or None)
    # Since Python 3.13, VERIFY_X509_STRICT is on by default. It rejects CAs that etcdctl accepts.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.set_alpn_protocols(["h2"])
    context.check_hostname = False
    if verify:
        context.sslsocket_class = NameCheckingSocket
    else:
        context.verify_mode = ssl.CERT_NONE
    if cert:
        # For an encrypted key, OpenSSL would prompt for a password at the terminal. The empty
        # password makes loading fail instead.
        context.load_cert_chain(cert, key or None, password=lambda: "")
    return context


def http_connection(
    url: "Url", timeout_s: float, ca_file: str, cert: str, key: str, *, verify: bool = True
) -> "HTTPConnection":
    """Returns a blocking HTTP/1.1 connection to `url`, which opens at its first request.

    The arguments of `client_ssl_context` apply only to a secure URL. Raises OSError.
    """
    # `http.client` is imported lazily, because it would slow down the start of the CLI commands
    # that do not use it.
    from http.client import HTTPConnection, HTTPSConnection

    if not url.is_secure:
        return HTTPConnection(url.host, url.port, timeout=timeout_s)
    context = client_ssl_context(ca_file, cert, key, verify=verify)
    context.set_alpn_protocols(["http/1.1"])
    return HTTPSConnection(url.host, url.port, timeout=timeout_s, context=context)
