"""Implements `--discovery-srv`, which finds the endpoints in etcd's client SRV records."""

from rusd.cli.ctl.errors import Exit
from rusd.cli.ctl.global_flags import Settings
from rusd.config.srv import look_up


def discovered(settings: Settings) -> tuple[str, ...]:
    """Returns the client URLs in the domain's SRV records, those with TLS first. Raises
    `CommandError` if there are none.
    """
    domain, name = settings.discovery_srv, settings.discovery_srv_name
    try:
        found = look_up("etcd-client", name, domain, settings.command_timeout)
    except LookupError as error:
        raise Exit(f"dns lookup errors: {error}") from None
    if not settings.insecure_discovery:
        found = tuple(each for each in found if each.startswith("https:"))
    if not found:
        # etcdctl falls back to --endpoints here, by default localhost, which is surprising.
        secure = "" if settings.insecure_discovery else " with TLS"
        raise Exit(f"no member{secure} in the SRV records of {domain}")
    return found
