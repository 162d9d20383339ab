"""Builds the client-side SSL context that rusd's CLI commands and `--join` use for HTTP requests
and connection checks.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ssl import SSLContext


def client_ssl_context(ca_file: str, cert: str, key: str, *, verify: bool = True) -> "SSLContext":
    """Returns a client SSL context. If `ca_file` is empty, it trusts the system's CAs. Raises
    OSError.
    """
    import ssl  # imported lazily: plaintext connections do not need it

    context = ssl.create_default_context(cafile=ca_file or None)
    # Since Python 3.13 this flag is on by default, and rejects CAs that etcdctl accepts.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.set_alpn_protocols(["h2"])
    if not verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    if cert:
        # Without a password callback, OpenSSL would prompt at the terminal.
        context.load_cert_chain(cert, key or None, password=lambda: "")
    return context
