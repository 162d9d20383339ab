"""A TLS context for the plain HTTP requests and connection checks of commands and of `--join`."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ssl import SSLContext


def trust(authority: str, cert: str, key: str, *, verify: bool = True) -> "SSLContext":
    """A client's TLS context; without an authority, it trusts the system's. Raises OSError."""
    import ssl  # here, because a connection without TLS does not need it

    context = ssl.create_default_context(cafile=authority or None)
    # Since Python 3.13 this refuses authorities that etcdctl accepts.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.set_alpn_protocols(["h2"])
    if not verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    if cert:
        # Without a password, OpenSSL asks for one at the terminal.
        context.load_cert_chain(cert, key or None, password=lambda: "")
    return context
