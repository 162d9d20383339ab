"""`--discovery-srv`: finds the members' addresses in DNS, in the SRV records for etcd's clients."""

from rusd.cli.ctl.errors import Exit
from rusd.cli.ctl.global_flags import Settings
from rusd.config.srv import look_up


def discovered(settings: Settings) -> tuple[str, ...]:
    """Return the URLs in a domain's SRV records, ordered as by `look_up`; raise Exit if none."""
    domain, name = settings.discovery_srv, settings.discovery_srv_name
    try:
        found = look_up("etcd-client", name, domain, settings.command_timeout)
    except LookupError as error:
        raise Exit(f"dns lookup errors: {error}") from None
    if not settings.insecure_discovery:
        found = tuple(each for each in found if each.startswith("https:"))
    if not found:
        # Here etcdctl uses --endpoints, by default localhost, which the user did not ask for.
        secure = "" if settings.insecure_discovery else " with TLS"
        raise Exit(f"no member{secure} in the SRV records of {domain}")
    return found
