"""Extended key usage. OpenSSL refuses certificates for "any" usage, although they are good for TLS
(RFC 5280, section 4.2.1.12), and Python's `ssl` cannot tell it otherwise: so its own function is
called.
"""

import ctypes
import ssl
import sys
from collections.abc import Iterable
from typing import Final

from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

_ANY_PURPOSE: Final = 7  # X509_PURPOSE_ANY


def leave_purpose(context: ssl.SSLContext) -> None:
    """Has OpenSSL not look at the usage: `is_good_for` must be asked after each handshake. Changes
    nothing where OpenSSL's functions are out of reach; then it refuses "any", as by default.
    """
    if sys.implementation.name != "cpython":
        return
    try:
        import _ssl

        openssl = ctypes.CDLL(_ssl.__file__)
        options, param = openssl.SSL_CTX_get_options, openssl.SSL_CTX_get0_param
        set_purpose = openssl.X509_VERIFY_PARAM_set_purpose
    except (AttributeError, ImportError, OSError):
        return
    options.argtypes, options.restype = [ctypes.c_void_p], ctypes.c_uint64
    param.argtypes, param.restype = [ctypes.c_void_p], ctypes.c_void_p
    set_purpose.argtypes = [ctypes.c_void_p, ctypes.c_int]
    # The first field of a context is OpenSSL's.
    inner = ctypes.c_void_p.from_address(id(context) + object.__basicsize__).value
    if inner and options(inner) == context.options:
        set_purpose(param(inner), _ANY_PURPOSE)


def is_good_for(chain: Iterable[x509.Certificate], usage: x509.ObjectIdentifier) -> bool:
    """Whether all certificates of a chain allow a usage: to name none, or "any", allows it."""
    for certificate in chain:
        try:
            usages = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
        except x509.ExtensionNotFound:
            continue
        if usage not in usages and ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE not in usages:
            return False
    return True
