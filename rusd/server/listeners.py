"""A member's listeners for clients, peers and metrics, and the order in which they shut down."""

import asyncio
from collections.abc import Callable, Mapping
from concurrent.futures import Executor, ThreadPoolExecutor
from functools import partial
from socket import socket
from typing import TYPE_CHECKING, Final

from rusd.api.http.access_control import HostAndCorsFilter
from rusd.api.http.debug_vars import debug_vars_handler
from rusd.api.http.health import startup_routes
from rusd.api.http.lazy_handler import LazyHandler
from rusd.api.http.router import HttpRouter, get_only, handle_version, redirect_browsers_to
from rusd.api.interceptors import RejectedStreamHandler
from rusd.api.method_permissions import ACCESS_LEVELS
from rusd.auth.token_provider import TokenProviderFactory
from rusd.config import Config, ConfigError
from rusd.config.listen_addresses import ListenAddress, resolve_listen_addresses
from rusd.maintenance.member_checks import check_certificates
from rusd.membership.decision import Wait
from rusd.peers.protocol import BAD_CERTIFICATE_FRAME
from rusd.peers.transport import PeerTransport
from rusd.runtime.log import Logger
from rusd.runtime.log.stdlib_handler import standard_logger
from rusd.server.member import GRPC_OVERHEAD, Member
from rusd.server.metrics.archive import archive_families
from rusd.server.metrics.disk import corruption_families, disk_families, space_family
from rusd.server.metrics.family import Family
from rusd.server.metrics.grpc import CallMetrics, check_families
from rusd.server.metrics.handler import Exposition
from rusd.server.metrics.history import EachRecent, Recent, request_families
from rusd.server.metrics.keyspace import keyspace_families
from rusd.server.metrics.listeners import listener_families
from rusd.server.metrics.member import member_families, membership_families
from rusd.server.metrics.peers import peer_families, snapshot_families
from rusd.server.metrics.process import process_families
from rusd.server.services import Services
from rusd.tls.listeners import Tls
from rusd.wire.address import is_path
from rusd.wire.fd_budget import Descriptors
from rusd.wire.grpc import Code, Status
from rusd.wire.http import HttpHandler
from rusd.wire.inprocess import Loopback
from rusd.wire.limits import Limits
from rusd.wire.listener import Share, bind_tcp
from rusd.wire.server import Protocols, Server
from rusd.wire.service import ServerStream, StreamHandler, StreamMethod

if TYPE_CHECKING:
    from rusd.server.tracing import Tracing

_DRAIN_SECONDS: Final = 5.0
"""How long in-flight calls may continue during a graceful shutdown."""


class Ports:
    """A member's client, peer and metrics listeners, with the services and HTTP pages
    behind them.
    """

    def __init__(
        self,
        member: Member,
        config: Config,
        tls: Tls,
        tokens: TokenProviderFactory,
        tracing: "Tracing | None",
        log: Logger,
    ) -> None:
        self._member, self._config, self._tls, self._log = member, config, tls, log
        self._tokens, self._tracing = tokens, tracing
        self._descriptors = Descriptors(log)
        self._services = services = Services(
            member, config, log, None if tracing is None else tracing.calls
        )
        self._exposition = Exposition(
            self._families(),
            [*process_families(), space_family(_folders(config))],
            lambda error: log.error("failed to gather metrics", error=error),
        )
        monitored = {**services.checks.routes(), "/metrics": self._exposition.handle}
        thread = ThreadPoolExecutor(1, thread_name_prefix="gateway")
        self._recent = recent = Recent()
        if tls.expiry is not None:
            member.diagnostics.append(partial(check_certificates, tls.expiry.expiring))
        has_console = config.enable_console and config.enable_grpc_gateway
        console: dict[str, HttpHandler] = {}
        if has_console:
            samples = EachRecent(recent, member.peers, member.membership.local_id)
            console = {**_console(thread, log), "/metrics/recent": get_only(samples.handle)}
        pages = {
            **monitored,
            **console,
            "/version": handle_version,
            "/debug/vars": debug_vars_handler(member.raw),
        }
        self.pages = tuple(pages)
        """The HTTP paths of the client port, excluding those of the JSON gateway."""
        methods = services.guarded()
        self._server = server = Server(
            methods if tracing is None else tracing.streams(methods),
            _front(config, HttpRouter(pages).handle, services.loopback, thread, log).handle,
            _limits(config),
            standard_logger(log, "rusd.wire"),
            services.loopback,
        )
        paths = [method.path for method in services.methods]
        self._exposition.register(CallMetrics(server, paths, server.turn.timer).families())
        if has_console:
            requests = request_families(
                member.entry_applier.write_latency,
                member.reads.read_latency,
                server.turn.tally.failed,
            )
            recent.start([*self._exposition.families, *requests])
        self._monitoring = Server((), HttpRouter(monitored).handle, _limits(config), server.log)

    def _families(self) -> list[Family]:
        member, services, config = self._member, self._services, self._config
        return [
            *member_families(
                member.pipeline,
                member.entry_applier,
                member.replica,
                member.applier,
                member.membership,
                member.alarms,
                member.level,
                member.reads,
                member.reconfiguration,
                member.acts,
                config.quota_backend_bytes,
                config.feature_gates,
            ),
            *keyspace_families(
                member.keyspace,
                member.authority.store,
                member.watchers,
                services.watch,
                member.lessor,
                member.compactor,
                services.maintenance,
            ),
            *disk_families(
                member.wal, member.engine, member.applier, member.defragmentation, services.backup
            ),
            *corruption_families(member.damage, member.scrubber),
            *membership_families(member.monitor, member.replica),
            *archive_families(member.archiver),
            *peer_families(member.peers, member.membership.local_id),
            *snapshot_families(
                member.snapshot_sender.transfers, member.snapshot_receiver.transfers
            ),
            *check_families(services.checks),
            *listener_families(self._descriptors, self._tls.expiry),
        ]

    async def listen_to_others(self) -> None:
        """Opens the peer and metrics listeners. Raises OSError."""
        config, tls, descriptors, log = self._config, self._tls, self._descriptors, self._log
        await listen_to_members(config, tls, self._member.peers, descriptors.peers)
        for place in resolve_listen_addresses(config.listen_peer_urls):
            log.info("listening for peers", address=str(place))
        for place in resolve_listen_addresses(config.listen_metrics_urls):
            await _serve_at(place, self._monitoring, tls, Protocols.HTTP, descriptors.monitoring)
            log.info("serving metrics", address=str(place))

    async def listen_to_clients(self, sockets: Mapping[ListenAddress, socket]) -> None:
        """Activates auth tokens and opens the client listeners. Raises OSError.

        `sockets` has the listening sockets that were bound during startup, by address.
        """
        authority, replica = self._member.authority, self._member.replica
        authority.activate_tokens(
            self._tokens.create(authority.store, lambda: replica.applied_index)
        )
        for place, protocols in _client_places(self._config):
            await _serve_at(
                place, self._server, self._tls, protocols, self._descriptors.clients, sockets
            )
            how = "insecurely; this is strongly discouraged!" if place.is_plain else "securely"
            self._log.info(f"serving client traffic {how}", address=str(place))

    async def stop(self, *, failed: bool) -> None:
        """Shuts down the listeners, the services and the member.

        1. Transfer leadership, so that clients can continue on another member.
        2. Send GOAWAY, end all streams, and stop the background jobs.
        3. Let in-flight calls finish, then wait until pending proposals are applied and archived.
        4. Disconnect from the peers, which step 3 still needs.
        5. Close the WAL and the database, once nothing uses them.

        If the member has `failed`, it skips step 1 and does not wait in step 3.
        """
        member = self._member
        if not failed:
            await member.resign()
        # GOAWAY comes before the streams end, or clients would reopen them on this member.
        self._server.send_away()
        await self._services.stop()
        self._tls.stop()
        member.rest()
        await self._server.drain(0 if failed else _DRAIN_SECONDS)
        await self._monitoring.close()
        self._exposition.stop()
        self._recent.stop()
        if not failed:
            await member.settle(_DRAIN_SECONDS)
        await member.disconnect()
        if self._tracing is not None:
            await asyncio.to_thread(self._tracing.stop)
        self._services.close()
        await member.close(failed)


async def listen_to_members(
    config: Config, tls: Tls, peers: PeerTransport, share: Share | None = None
) -> None:
    """Opens the listeners of `--listen-peer-urls`. Raises OSError."""
    for place in resolve_listen_addresses(config.listen_peer_urls):
        secure, plain = tls.for_peers(place, BAD_CERTIFICATE_FRAME), place.is_plain
        await peers.listen(place.host, place.port, secure, plain=plain, fd_quota=share)


class StartupPorts:
    """The metrics and client listeners of a process that cannot serve yet.

    Once it waits for its peers, its client ports accept connections, as etcd's do. They stay in the
    kernel's queue until the member serves them. If the wait needs an operator, clients and health
    checks get the reason instead.
    """

    def __init__(self, config: Config, tls: Tls, log: Logger) -> None:
        self._config, self._tls, self._log = config, tls, log
        self.sockets: dict[ListenAddress, socket] = {}
        """The listening client sockets, to be passed to `Listeners.listen_for_clients`."""
        self._wait = Wait("")
        self._servers: list[Server] = []
        self._is_explaining = False

    async def serve_monitoring(self) -> None:
        """Serves `--listen-metrics-urls`. Raises OSError."""
        server = self._server()
        for place in resolve_listen_addresses(self._config.listen_metrics_urls):
            await _serve_at(place, server, self._tls, Protocols.HTTP, Share())

    async def waiting(self, wait: Wait) -> None:
        """Records why the process is waiting, and binds its client ports. Raises OSError."""
        self._wait = wait
        for place, _ in _client_places(self._config):
            if place not in self.sockets and not is_path(place.host):
                self.sockets[place] = bind_tcp(place.host, place.port)
        if wait.needs_attention and not self._is_explaining:
            self._is_explaining, server = True, self._server()
            for place, protocols in _client_places(self._config):
                await _serve_at(place, server, self._tls, protocols, Share(), self.sockets)

    async def stop_serving(self) -> None:
        """Stops responding. The client sockets keep queueing connections."""
        while self._servers:
            await self._servers.pop().close()

    def close(self) -> None:
        """Closes the client sockets. Listeners that were given them have duplicates."""
        while self.sockets:
            self.sockets.popitem()[1].close()

    def _server(self) -> Server:
        def reject(stream: ServerStream) -> StreamHandler:
            stream.finish(Status(Code.UNAVAILABLE, f"rusd: not serving: {self._wait.reason}"))
            return RejectedStreamHandler()

        pages = startup_routes(lambda: (self._wait.reason, self._wait.needs_attention))
        methods = [StreamMethod(path, reject) for path in ACCESS_LEVELS]
        log = standard_logger(self._log, "rusd.wire")
        self._servers.append(Server(methods, HttpRouter(pages).handle, _limits(self._config), log))
        return self._servers[-1]


def _folders(config: Config) -> dict[str, str]:
    """Returns the data directory and any separate WAL directory, by metric label."""
    folders = {"data": config.data_dir, "wal": config.wal_dir}
    return {name: folder for name, folder in folders.items() if folder}


def _console(thread: Executor, log: Logger) -> dict[str, HttpHandler]:
    """Returns the console's routes. Its files are loaded on the first request."""

    def load() -> Callable[[], HttpHandler]:
        from rusd.console.pages import ConsoleHandler

        console = ConsoleHandler()
        return lambda: console.handle

    def failed(error: Exception) -> None:
        log.error("failed to load the console", error=error)

    handle = LazyHandler(load, thread, failed).handle
    return {"/": redirect_browsers_to("console"), "/console": handle, "/console/": handle}


def _front(
    config: Config,
    others: HttpHandler,
    channel: Loopback,
    thread: Executor,
    log: Logger,
) -> HostAndCorsFilter:
    """Returns the client port's handler for plain HTTP: host and CORS checks, then the JSON gateway
    or `pages`.
    """

    def load() -> Callable[[], HttpHandler]:
        from rusd.api.http.gateway import JsonGateway

        return lambda: JsonGateway(channel, thread, config.max_request_bytes + GRPC_OVERHEAD).handle

    def failed(error: Exception) -> None:
        log.error("failed to load the JSON gateway", error=error)

    gateway = LazyHandler(load, thread, failed).handle if config.enable_grpc_gateway else None
    names = {url.host for url in config.advertise_client_urls}
    return HostAndCorsFilter(config.host_whitelist, config.cors, gateway, others, names)


def tracing_for(config: Config, log: Logger) -> "Tracing | None":
    """Returns the tracer if `--enable-distributed-tracing` is set, and otherwise None.

    Raises ConfigError if the tracing extra is not installed.
    """
    if not config.enable_distributed_tracing:
        return None
    try:
        from rusd.server.tracing import Tracing
    except ImportError as error:
        raise ConfigError(
            f"--enable-distributed-tracing needs an extra: pip install 'rusd[tracing]' ({error})"
        ) from None
    standard_logger(log, "opentelemetry")
    return Tracing(
        config.distributed_tracing_address,
        config.distributed_tracing_service_name,
        config.distributed_tracing_instance_id,
        config.distributed_tracing_sampling_rate,
    )


def _client_places(config: Config) -> list[tuple[ListenAddress, Protocols]]:
    """Returns the client listen addresses, each with the protocols that it accepts."""
    if not config.listen_client_http_urls:
        return [
            (place, Protocols.ALL) for place in resolve_listen_addresses(config.listen_client_urls)
        ]
    return [
        *((place, Protocols.GRPC) for place in resolve_listen_addresses(config.listen_client_urls)),
        *(
            (place, Protocols.HTTP)
            for place in resolve_listen_addresses(config.listen_client_http_urls)
        ),
    ]


async def _serve_at(
    place: ListenAddress,
    server: Server,
    tls: Tls,
    protocols: Protocols,
    share: Share,
    sockets: Mapping[ListenAddress, socket] | None = None,
) -> None:
    secure, plain = tls.for_clients(place), place.is_plain
    await server.listen(
        place.host,
        place.port,
        secure,
        plain=plain,
        protocols=protocols,
        share=share,
        bound=(sockets or {}).get(place),
    )


def _limits(config: Config) -> Limits:
    return Limits(
        max_message_bytes=config.max_request_bytes + GRPC_OVERHEAD,
        # JSON makes a message at least a third longer.
        max_http1_body_bytes=2 * (config.max_request_bytes + GRPC_OVERHEAD),
        max_concurrent_streams=config.max_concurrent_streams,
        keepalive_min_time=config.grpc_keepalive_min_time,
        keepalive_interval=config.grpc_keepalive_interval,
        keepalive_timeout=config.grpc_keepalive_timeout,
    )
