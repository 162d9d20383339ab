"""Matches a host against a certificate's names, by the rules of Go's `VerifyHostname`.

OpenSSL's own matcher is off everywhere, because it rejects names such as `*.etcd`.
"""

import re
from collections.abc import Iterable
from typing import Final

from rusd.runtime.resolver import parse_ip_address

_WELL_FORMED_NAME: Final = re.compile(r"\w[\w-]*(\.\w[\w-]*)*\.?", re.ASCII)


def is_valid_for(host: str, dns_names: Iterable[str], addresses: Iterable[str]) -> bool:
    """Returns whether a certificate with these subject alternative names is valid for a host name
    or an IP address. Its common name never counts. A wildcard stands for exactly the first label.
    """
    is_bracketed = host.startswith("[") and host.endswith("]")
    if (address := parse_ip_address(host[1:-1] if is_bracketed else host)) is not None:
        return address in map(parse_ip_address, addresses)
    if not host.isascii() or host in ("", "."):
        return False
    patterns = {host.lower()}
    if _WELL_FORMED_NAME.fullmatch(host):
        name = host.lower().removesuffix(".")
        _, _, domain = name.partition(".")
        patterns |= {name, f"*.{domain}"} if domain else {name}
    return any(each.isascii() and each.lower() in patterns for each in dns_names)


def describe_mismatch(host: str, names: Iterable[str]) -> str:
    """Returns Go's error for a certificate whose `names` do not match `host`."""
    return f"x509: certificate is valid for {', '.join(names) or 'no names'}, not {host}"
