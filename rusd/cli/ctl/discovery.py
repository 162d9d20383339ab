"""Implements `--discovery-srv`, which finds the endpoints in etcd's client SRV records."""

from rusd.cli.ctl.errors import CommandError
from rusd.cli.ctl.global_flags import GlobalFlags
from rusd.config.srv import lookup_srv_urls


def discover_endpoints(settings: GlobalFlags) -> tuple[str, ...]:
    """Returns the client URLs in the domain's SRV records, those with TLS first. Raises
    `CommandError` if there are none.
    """
    domain = settings.discovery_srv
    name = settings.discovery_srv_name
    try:
        urls = lookup_srv_urls("etcd-client", name, domain, settings.command_timeout)
    except LookupError as error:
        raise CommandError(f"dns lookup errors: {error}") from None
    if not settings.insecure_discovery:
        urls = tuple(each for each in urls if each.startswith("https:"))
    if not urls:
        # etcdctl falls back to --endpoints here. That is localhost by default, so the command could
        # reach another cluster than the intended one. Fail instead.
        qualifier = "" if settings.insecure_discovery else " with TLS"
        raise CommandError(f"no member{qualifier} in the SRV records of {domain}")
    return urls
