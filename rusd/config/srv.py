"""Looks up the DNS SRV records behind `--discovery-srv`."""

from typing import Final

_SCHEMES: Final = (("-ssl", "https"), ("", "http"))


def look_up(service: str, name: str, domain: str, seconds: float) -> tuple[str, ...]:
    """Returns the URLs in the SRV records of `service`, which is `etcd-server` or `etcd-client`.

    `name` is the optional suffix of the service name. URLs with TLS come first, and each kind is in
    RFC 2782 order. Raises LookupError if both lookups fail.
    """
    from dns.exception import DNSException  # only needed with --discovery-srv
    from dns.rdtypes.IN.SRV import SRV
    from dns.resolver import resolve

    found: list[str] = []
    errors: list[str] = []
    kind = f"-{name}" if name else ""
    for security, scheme in _SCHEMES:
        full_name = f"_{service}{security}{kind}._tcp.{domain}"
        try:
            answer = resolve(full_name, "SRV", search=True, lifetime=seconds)
        except DNSException as error:
            errors.append(f"lookup {full_name}: {error}")
            continue
        assert answer.rrset is not None, full_name
        for record in answer.rrset.processing_order():
            assert isinstance(record, SRV), record
            host = record.target.to_text(omit_final_dot=True)
            if host != ".":  # RFC 2782: "." means that the domain does not have the service
                found.append(f"{scheme}://{host}:{record.port}")
    if len(errors) == len(_SCHEMES):
        raise LookupError(" and ".join(errors))
    return tuple(found)
