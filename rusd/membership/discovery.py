"""Finds all members of a new cluster, in place of `--initial-cluster`: in DNS or at a discovery
service.

The service is any etcd or rusd, and its keys are etcd's. Below `/_etcd/registry/<token>/`, the key
`_config/size` has the number of members. Each member writes a key `members/<its id>`, with its name
and peer URLs in the syntax of `--initial-cluster`. The first `size` of these keys are the cluster.
"""

import asyncio
from collections.abc import Iterable
from contextlib import closing
from functools import cached_property
from itertools import islice
from typing import TYPE_CHECKING, Final, TypeVar
from urllib.parse import urlsplit

from google.protobuf.message import DecodeError, Message

from rusd.config import Config, ConfigError
from rusd.config.literals import parse_int
from rusd.config.srv import look_up
from rusd.config.syntax import InitialMember, parse_initial_cluster
from rusd.config.url import in_order, parse_url, same_address
from rusd.log import Logger
from rusd.node.errors import BootstrapError
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.ranges import prefix_end
from rusd.statemachine.identity import member_id
from rusd.wire.client import CallError, connected, trust
from rusd.wire.grpc import Code

if TYPE_CHECKING:
    from ssl import SSLContext

R = TypeVar("R", bound=Message)

_DNS_SECONDS: Final = 5.0
_POLL_SECONDS: Final = 0.25
"""Pause between two looks at the members that have registered."""
_RETRY_SECONDS: Final = 1.0
"""Pause after the discovery service could not be asked."""


async def discovered(config: Config, log: Logger) -> Config:
    """Replaces the initial cluster by the one that the flags for discovery lead to, if any is set,
    when all members have registered. Raises ConfigError and BootstrapError.
    """
    if config.discovery_srv:
        found = await asyncio.to_thread(_named_in_dns, config)
        log.info("found the members in DNS", members=[str(each.peer_urls[0]) for each in found])
        return config._replace(initial_cluster=found)
    if config.discovery_token:
        found = await _registered(config, log)
        token = config.discovery_token  # as in etcd: the members' ids depend on it
        return config._replace(initial_cluster=found, initial_cluster_token=token)
    return config


def _named_in_dns(config: Config) -> tuple[InitialMember, ...]:
    """The members in the domain's SRV records. The local one is at its advertised URLs; the others
    have their URLs as names until they start.
    """
    try:
        found = look_up(
            "etcd-server", config.discovery_srv_name, config.discovery_srv, _DNS_SECONDS
        )
    except LookupError as error:
        raise _not_in_dns(str(error)) from None
    urls = [parse_url(url) for url in found]
    advertised = config.initial_advertise_peer_urls
    own = {url: each for url in urls for each in advertised if same_address(url, each)}
    # A cluster may be listed with TLS and without: the local member's URL decides.
    mismatched = {url.scheme: url for url, each in own.items() if url.scheme != each.scheme}
    local = [url for url in own if url.scheme not in mismatched]
    if not local and mismatched:
        url = next(iter(mismatched.values()))
        raise _not_in_dns(f"{url} has scheme mismatch with expected peer {own[url]}")
    if not local:
        raise _not_in_dns(f'cannot find local etcd member "{config.name}" in SRV records')
    others = (url for url in urls if url not in own and url.scheme not in mismatched)
    return (
        InitialMember(config.name, in_order(local)),
        *(InitialMember(url.text, (url,)) for url in others),
    )


def _not_in_dns(reason: str) -> ConfigError:
    return ConfigError(f"--discovery-srv: error setting up initial cluster: {reason}")


async def _registered(config: Config, log: Logger) -> tuple[InitialMember, ...]:
    """Registers the local member, and returns all when they have registered too."""
    if config.initial_cluster_state == "existing":
        raise ConfigError(
            "--discovery-token: discovery URL should not be set when joining existing initial "
            "cluster"
        )
    registry = _Registry(config)
    urls = [url.text for url in config.initial_advertise_peer_urls]
    key = f"{registry.members}{member_id(urls, config.discovery_token):x}"
    value = ",".join(f"{config.name}={url}" for url in urls)
    waiting_for = 0
    while True:
        try:
            size, members = await asyncio.to_thread(registry.read)
            first = dict(islice(members.items(), size))
            if len(first) == size and key not in first:
                raise _refusal("discovery: cluster is full")
            if first.get(key) != value:
                await asyncio.to_thread(registry.put, key, value)
                log.info("registered at the discovery service", key=key, value=value)
                continue
        except (OSError, CallError) as error:
            log.warn("the discovery service cannot be asked; trying again", error=error)
            await asyncio.sleep(_RETRY_SECONDS)
            continue
        if len(first) == size:
            log.info("found the members at the discovery service", members=[*first.values()])
            return _initial_cluster(first.values())
        if waiting_for != size - len(first):
            waiting_for = size - len(first)
            log.info("waiting for members to register", missing=waiting_for, size=size)
        await asyncio.sleep(_POLL_SECONDS)


def _initial_cluster(values: Iterable[str]) -> tuple[InitialMember, ...]:
    """Reads what each member has written."""
    members: list[InitialMember] = []
    for value in values:
        try:
            members += parse_initial_cluster(value)
        except ValueError:
            raise _refusal("discovery: invalid peer URL") from None
    names = [member.name for member in members]
    if len(set(names)) < len(names):  # etcd's members start then, and panic
        raise _refusal(f"each member needs a --name of its own: {', '.join(names)}")
    return tuple(members)


def _refusal(reason: str) -> BootstrapError:
    return BootstrapError(f"failed to join discovery cluster ({reason})")


class _Registry:
    """The cluster's keys at the discovery service. Calls block, and may be repeated."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._folder = f"/_etcd/registry/{config.discovery_token}/"
        self.members = f"{self._folder}members/"
        self._login: str | None = None

    def read(self) -> tuple[int, dict[str, str]]:
        """The size, and the members in order of creation. Raises BootstrapError without a size."""
        if self._config.discovery_user and self._login is None:
            self._log_in()
        directory = self.members.encode()
        of_size = rpc.RangeRequest(key=f"{self._folder}_config/size".encode())
        of_members = rpc.RangeRequest(key=directory, range_end=prefix_end(directory))
        of_members.sort_target = rpc.RangeRequest.CREATE
        of_members.sort_order = rpc.RangeRequest.ASCEND
        both = [rpc.RequestOp(request_range=each) for each in (of_size, of_members)]
        response = self._call("KV/Txn", rpc.TxnRequest(success=both), rpc.TxnResponse)
        sizes, members = (
            {each.key.decode(): each.value.decode(errors="replace") for each in found.kvs}
            for found in (each.response_range for each in response.responses)
        )
        if not sizes:
            raise _refusal("discovery: size key not found")
        try:
            size = parse_int(next(iter(sizes.values())), base=10)
        except ValueError:
            size = 0
        if size <= 0:
            raise _refusal("discovery: size key is bad")
        return size, members

    def put(self, key: str, value: str) -> None:
        request = rpc.PutRequest(key=key.encode(), value=value.encode())
        self._call("KV/Put", request, rpc.PutResponse)

    def _log_in(self) -> None:
        name, _, password = self._config.discovery_user.partition(":")
        request = rpc.AuthenticateRequest(name=name)
        request.password = self._config.discovery_password or password
        try:
            response = self._call("Auth/Authenticate", request, rpc.AuthenticateResponse)
            self._login = response.token
        except CallError as error:
            if "authentication failed" in str(error):
                raise _refusal(str(error)) from None
            if "authentication is not enabled" not in str(error):
                raise
            self._login = ""

    def _call(self, method: str, request: Message, kind: type[R]) -> R:
        """Calls the first endpoint that can be reached."""
        failure = OSError("--discovery-endpoints is empty")
        for endpoint in self._config.discovery_endpoints:
            try:
                return kind.FromString(self._call_one(endpoint, method, request))
            except CallError as error:
                if error.status.code != Code.UNAVAILABLE:
                    self._login = None  # the token may have expired
                    raise
                failure = ConnectionError(f"{endpoint}: {error}")
            except (OSError, ValueError, DecodeError) as error:
                failure = ConnectionError(f"{endpoint}: {error or type(error).__name__}")
        raise failure

    def _call_one(self, endpoint: str, method: str, request: Message) -> bytes:
        config = self._config
        url = urlsplit(endpoint if "://" in endpoint else f"//{endpoint}")
        wants_tls = (
            config.discovery_cacert
            or config.discovery_cert
            or not config.discovery_insecure_transport
        )
        secure = url.scheme == "https" or (not url.scheme and wants_tls)
        host, port = url.hostname or "localhost", url.port or (443 if secure else 80)
        context = self._tls if secure else None
        with closing(connected(host, port, context, config.discovery_dial_timeout)) as connection:
            login = [("token", self._login)] if self._login else []
            message, seconds = request.SerializeToString(), config.discovery_request_timeout
            return connection.call(f"/etcdserverpb.{method}", message, seconds, login)

    @cached_property
    def _tls(self) -> "SSLContext":
        """Made only for TLS, because the system's authorities take time to load."""
        config = self._config
        authority, cert = config.discovery_cacert, config.discovery_cert
        key = config.discovery_key
        if bool(cert) != bool(key):
            raise ConfigError(
                "--discovery-cert, --discovery-key: KeyFile and CertFile must both be present"
                f"[key: {key}, cert: {cert}]"
            )
        try:
            verify = not config.discovery_insecure_skip_tls_verify
            return trust(authority, cert, key, verify=verify)
        except (OSError, ValueError) as error:
            files = ", ".join(filter(None, (authority, cert, key)))
            raise ConfigError(f"TLS of the discovery service: {files}: {error}") from None
