"""Looks up the DNS SRV records behind `--discovery-srv`."""

from typing import Final

_SUFFIXES_AND_SCHEMES: Final = (("-ssl", "https"), ("", "http"))


def lookup_srv_urls(service: str, name: str, domain: str, timeout_s: float) -> tuple[str, ...]:
    """Returns the URLs in the SRV records of `service`, which is `etcd-server` or `etcd-client`.

    `name` is the optional suffix of the service name. URLs with TLS come first, and each kind is in
    RFC 2782 order. Raises LookupError if both lookups fail.
    """
    # Imported here because most runs do not use --discovery-srv, and need not load dnspython.
    from dns.exception import DNSException
    from dns.rdtypes.IN.SRV import SRV
    from dns.resolver import resolve

    urls: list[str] = []
    errors: list[str] = []
    name_suffix = f"-{name}" if name else ""
    for tls_suffix, scheme in _SUFFIXES_AND_SCHEMES:
        full_name = f"_{service}{tls_suffix}{name_suffix}._tcp.{domain}"
        try:
            response = resolve(full_name, "SRV", search=True, lifetime=timeout_s)
        except DNSException as error:
            errors.append(f"lookup {full_name}: {error}")
            continue
        assert response.rrset is not None, full_name
        for record in response.rrset.processing_order():
            assert isinstance(record, SRV), record
            host = record.target.to_text(omit_final_dot=True)
            # A target of "." means that the domain does not offer the service (RFC 2782).
            if host != ".":
                urls.append(f"{scheme}://{host}:{record.port}")
    if len(errors) == len(_SUFFIXES_AND_SCHEMES):
        raise LookupError(" and ".join(errors))
    return tuple(urls)
