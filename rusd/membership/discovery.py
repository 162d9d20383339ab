"""Discovers the initial members of a new cluster through DNS SRV records or a discovery service,
instead of `--initial-cluster`.

The service is any etcd or rusd cluster, and uses etcd's key layout. Below
`/_etcd/registry/<token>/`, the key `_config/size` holds the number of members. Each member writes
the key `members/<its ID>`, with its name and peer URLs in the syntax of `--initial-cluster`. The
first `size` of these keys form the cluster.
"""

import asyncio
from collections.abc import Iterable
from contextlib import closing
from itertools import islice
from typing import TYPE_CHECKING, Final

from rusd.client.errors import AUTH_FAILED, ClientError
from rusd.config import Config, ConfigError
from rusd.config.flag_types import InitialMember, parse_initial_cluster
from rusd.config.go_literals import parse_int
from rusd.config.srv import lookup_srv_urls
from rusd.config.url import parse_url, same_address, sort_urls
from rusd.node.environment import configure_grpc
from rusd.node.errors import BootstrapError
from rusd.runtime.log import Logger
from rusd.statemachine.ids import member_id
from rusd.tls.trust import client_ssl_context

if TYPE_CHECKING:
    from rusd.client import Client

_DNS_TIMEOUT_S: Final = 5.0
_POLL_INTERVAL_S: Final = 0.25
"""Seconds between two reads of the members that have registered at the discovery service."""
_RETRY_DELAY_S: Final = 1.0
"""Delay after a failed request to the discovery service."""


async def discover_initial_cluster(config: Config, log: Logger) -> Config:
    """Returns `config` with the initial cluster found by discovery, or unchanged if no discovery
    flag is set.

    With a discovery service, it waits until all members have registered. Raises ConfigError and
    BootstrapError.
    """
    if config.discovery_srv:
        found = await asyncio.to_thread(_discover_in_dns, config)
        log.info("found the members in DNS", members=[str(each.peer_urls[0]) for each in found])
        return config._replace(initial_cluster=found)
    if config.discovery_token:
        found = await _discover_at_service(config, log)
        # As in etcd, the discovery token becomes the cluster token, from which the member IDs are
        # derived.
        token = config.discovery_token
        return config._replace(initial_cluster=found, initial_cluster_token=token)
    return config


def _discover_in_dns(config: Config) -> tuple[InitialMember, ...]:
    """Returns the members in the domain's SRV records. Raises ConfigError.

    The local member is identified by its advertised peer URLs. The others are named after their
    URLs until they start.
    """
    try:
        found = lookup_srv_urls(
            "etcd-server", config.discovery_srv_name, config.discovery_srv, _DNS_TIMEOUT_S
        )
    except LookupError as error:
        raise _srv_error(str(error)) from None
    urls = [parse_url(url) for url in found]
    advertised = config.initial_advertise_peer_urls
    own = {url: each for url in urls for each in advertised if same_address(url, each)}
    # The SRV records may list each member twice, with TLS and without. Keep only the scheme that
    # the local member advertises.
    mismatched = {url.scheme: url for url, each in own.items() if url.scheme != each.scheme}
    local = [url for url in own if url.scheme not in mismatched]
    if not local and mismatched:
        url = next(iter(mismatched.values()))
        raise _srv_error(f"{url} has scheme mismatch with expected peer {own[url]}")
    if not local:
        raise _srv_error(f'cannot find local etcd member "{config.name}" in SRV records')
    others = (url for url in urls if url not in own and url.scheme not in mismatched)
    return (
        InitialMember(config.name, sort_urls(local)),
        *(InitialMember(url.text, (url,)) for url in others),
    )


def _srv_error(reason: str) -> ConfigError:
    return ConfigError(f"--discovery-srv: error setting up initial cluster: {reason}")


async def _discover_at_service(config: Config, log: Logger) -> tuple[InitialMember, ...]:
    """Registers the local member at the discovery service, and returns all members once they have
    registered.
    """
    if config.initial_cluster_state == "existing":
        raise ConfigError(
            "--discovery-token: discovery URL should not be set when joining existing initial "
            "cluster"
        )
    with closing(_DiscoveryRegistry(config)) as registry:
        return await _register_and_wait(registry, config, log)


async def _register_and_wait(
    registry: "_DiscoveryRegistry", config: Config, log: Logger
) -> tuple[InitialMember, ...]:
    urls = [url.text for url in config.initial_advertise_peer_urls]
    key = f"{registry.members_prefix}{member_id(urls, config.discovery_token):x}"
    value = ",".join(f"{config.name}={url}" for url in urls)
    waiting_for = 0
    while True:
        try:
            size, members = await asyncio.to_thread(registry.read_size_and_members)
            first = dict(islice(members.items(), size))
            if len(first) == size and key not in first:
                raise _discovery_error("discovery: cluster is full")
            if first.get(key) != value:
                await asyncio.to_thread(registry.put, key, value)
                log.info("registered at the discovery service", key=key, value=value)
                continue
        except ClientError as error:
            log.warn("failed to query the discovery service; retrying", error=error)
            await asyncio.sleep(_RETRY_DELAY_S)
            continue
        if len(first) == size:
            log.info("found the members at the discovery service", members=[*first.values()])
            return _parse_registrations(first.values())
        if waiting_for != size - len(first):
            waiting_for = size - len(first)
            log.info("waiting for members to register", missing=waiting_for, size=size)
        await asyncio.sleep(_POLL_INTERVAL_S)


def _parse_registrations(values: Iterable[str]) -> tuple[InitialMember, ...]:
    """Parses the values that the members have registered. Raises BootstrapError."""
    members: list[InitialMember] = []
    for value in values:
        try:
            members += parse_initial_cluster(value)
        except ValueError:
            raise _discovery_error("discovery: invalid peer URL") from None
    names = [member.name for member in members]
    if len(set(names)) < len(names):
        # etcd does not check for duplicate names: its members start, and then panic.
        raise _discovery_error(f"each member needs a unique --name: {', '.join(names)}")
    return tuple(members)


def _discovery_error(reason: str) -> BootstrapError:
    return BootstrapError(f"failed to join discovery cluster ({reason})")


class _DiscoveryRegistry:
    """A blocking client for one cluster's keys at the discovery service. Its methods raise
    ClientError.
    """

    def __init__(self, config: Config) -> None:
        self._prefix = f"/_etcd/registry/{config.discovery_token}/"
        self.members_prefix = f"{self._prefix}members/"
        self._client = _connect(config)

    def close(self) -> None:
        self._client.close()

    def read_size_and_members(self) -> tuple[int, dict[str, str]]:
        """Returns the cluster size, and the registered members in order of creation.

        Raises BootstrapError if the size is missing or invalid, or if authentication fails.
        """
        try:
            size_item = self._client.get(f"{self._prefix}_config/size")
        except ClientError as error:
            if error.details == AUTH_FAILED:
                raise _discovery_error(error.details) from None
            raise
        if size_item is None:
            raise _discovery_error("discovery: size key not found")
        try:
            size = parse_int(size_item.value.decode(errors="replace"), base=10)
        except ValueError:
            size = 0
        if size <= 0:
            raise _discovery_error("discovery: size key is bad")
        members = self._client.get_prefix(self.members_prefix, sort="create")
        return size, {each.key.decode(): each.value.decode(errors="replace") for each in members}

    def put(self, key: str, value: str) -> None:
        self._client.put(key, value)


def _connect(config: Config) -> "Client":
    """Returns a client of the discovery service. Raises ConfigError."""
    # The client is imported only here, because it loads grpcio, which most members do not need.
    configure_grpc()
    from rusd.client import Client

    cacert = config.discovery_cacert
    cert = config.discovery_cert
    key = config.discovery_key
    scheme = "https" if cacert or cert or not config.discovery_insecure_transport else "http"
    urls = [each if "://" in each else f"{scheme}://{each}" for each in config.discovery_endpoints]
    if not any(url.startswith("https://") for url in urls):
        cacert = cert = key = ""
    elif bool(cert) != bool(key):
        raise ConfigError(
            "--discovery-cert, --discovery-key: KeyFile and CertFile must both be present"
            f"[key: {key}, cert: {cert}]"
        )
    else:
        try:
            # Load the TLS files once to validate them. gRPC would report invalid files only as
            # failed calls.
            client_ssl_context(cacert, cert, key)
        except (OSError, ValueError) as error:
            files = ", ".join(filter(None, (cacert, cert, key)))
            raise ConfigError(f"TLS of the discovery service: {files}: {error}") from None
    user, _, password = config.discovery_user.partition(":")
    try:
        return Client(
            urls,
            user=user,
            password=(config.discovery_password or password) if user else "",
            cacert=cacert,
            cert=cert,
            key=key,
            insecure_skip_tls_verify=config.discovery_insecure_skip_tls_verify,
            timeout=config.discovery_request_timeout,
            dial_timeout=config.discovery_dial_timeout or config.discovery_request_timeout,
            # In etcd, a keepalive time of 0 disables keepalive pings. This client rejects 0, so
            # pass the request timeout instead, which makes the pings rare.
            keepalive_time=config.discovery_keepalive_time or config.discovery_request_timeout,
            keepalive_timeout=config.discovery_keepalive_timeout
            or config.discovery_request_timeout,
        )
    except ValueError as error:
        raise ConfigError(f"the flags of the discovery service: {error}") from None
