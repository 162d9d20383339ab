"""A member's listeners for clients, peers and metrics, and the order in which they shut down."""

import asyncio
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from socket import socket
from typing import TYPE_CHECKING, Final

from rusd.api.http.debug_vars import debug_vars_handler
from rusd.api.http.router import HttpRouter, handle_version
from rusd.auth.simple_tokens import DEFAULT_TOKEN_TTL_S, SimpleTokens, login_age_s
from rusd.auth.token_provider import TokenProviderFactory
from rusd.config import Config
from rusd.runtime.log import Logger
from rusd.runtime.log.stdlib_handler import standard_logger
from rusd.runtime.memory_plan import plan_memory
from rusd.runtime.metric_family import MetricFamily
from rusd.runtime.sd_notify import notify_wait
from rusd.server.http_handlers import client_http_handler, monitoring_handler
from rusd.server.jobs import ListenerParts
from rusd.server.kept_tokens import load_tokens, save_tokens
from rusd.server.member import Member
from rusd.server.metrics.disk import disk_families, free_space_family
from rusd.server.metrics.grpc import GrpcMetrics, health_check_families
from rusd.server.metrics.handler import MetricsHandler
from rusd.server.metrics.keyspace import keyspace_families
from rusd.server.metrics.listeners import listener_families
from rusd.server.metrics.member import member_families, role_families
from rusd.server.metrics.peers import peer_families, snapshot_families
from rusd.server.metrics.process import process_families
from rusd.server.ports import client_addresses, listen_for_peers, serve_at
from rusd.server.server_limits import server_limits
from rusd.server.services import Services
from rusd.tls.listeners import TlsEndpoints
from rusd.wire.fd_budget import FdBudget
from rusd.wire.listen_addresses import ListenAddress, resolve_listen_addresses
from rusd.wire.server import ListenerProtocols, Server

if TYPE_CHECKING:
    from rusd.server.tracing import GrpcTracer

_DRAIN_TIMEOUT_S: Final = 5.0
"""How long in-flight calls may continue during a graceful shutdown."""


class Listeners:
    """A member's client, peer and metrics listeners, with the services and HTTP pages
    behind them.
    """

    def __init__(
        self,
        member: Member,
        config: Config,
        tls: TlsEndpoints,
        tokens: TokenProviderFactory,
        tracing: "GrpcTracer | None",
        log: Logger,
    ) -> None:
        self._member = member
        self._config = config
        self._tls = tls
        self._log = log
        replica = member.consensus.replica
        self._tokens = tokens.create(member.storage.auth_store, lambda: replica.applied_index)
        if isinstance(self._tokens, SimpleTokens):
            self._tokens.age_of = lambda login: login_age_s(
                login, member.environment.time(), member.jobs.revision_times.current_until
            )
        self._resume_tokens()
        self._tracing = tracing
        self._fd_budget = FdBudget(log)
        self._services = services = Services(
            member, config, log, None if tracing is None else tracing.trace_calls
        )
        services.cluster_status.certificate_expiry = tls.next_expiry
        member.add_listener_jobs(
            ListenerParts(
                tls=tls,
                status=services.cluster_status,
                prefix_quotas=services.prefix_quotas,
                password_hasher=services.password_hasher,
                follow_memory_limit=services.follow_memory_limit,
            )
        )
        self._metrics_handler = MetricsHandler(
            self._metric_families(),
            [*process_families(), free_space_family(_data_directories(config))],
            lambda error: log.error("failed to gather metrics", error=error),
        )
        self.monitoring_routes = monitoring_routes = {
            **services.health_checks.routes(),
            "/metrics": self._metrics_handler.handle,
        }
        pages = {
            **monitoring_routes,
            "/version": handle_version,
            "/debug/vars": debug_vars_handler(member.consensus.raw_node),
        }
        methods = services.intercepted_methods()
        self._client_server = server = Server(
            methods if tracing is None else tracing.wrap_streams(methods),
            client_http_handler(config, HttpRouter(pages).handle, services).handle,
            server_limits(config),
            standard_logger(log, "rusd.wire"),
            services.local_channel,
        )
        services.settings.follow(lambda current: server.adopt_size_limits(server_limits(current)))
        self._metrics_handler.register(
            GrpcMetrics(server, list(services.rpcs), server.dispatcher.latency).families()
        )
        for extension in member.extensions:
            pages.update(extension.pages(self._metrics_handler.families))
        self.http_paths = tuple(pages)
        """The HTTP paths of the client port, excluding those of the JSON gateway."""
        # The metrics server has its own memory, outside the clients' pool. Otherwise clients that
        # exhaust the pool could make a liveness probe fail. Its clients all stay anonymous clients,
        # which get their share and half of the budget.
        metrics_bytes = plan_memory().metrics_port_bytes
        limits = replace(
            server.limits,
            max_total_buffered_bytes=metrics_bytes,
            anonymous_bytes=metrics_bytes // 2,
            has_users=False,
        )
        self._metrics_server = Server(
            (), monitoring_handler(config, monitoring_routes), limits, server.log
        )

    def _resume_tokens(self) -> None:
        """Accepts the auth tokens of the previous run, and those that were issued while this member
        was down.

        It accepts the latter only if the member was current less than the token TTL ago, so that
        none of them can have expired. A member may have been cut off long before it has stopped.
        """
        member = self._member
        last_index = member.consensus.raw_node.last_index
        down_since = member.jobs.revision_times.current_until
        if isinstance(self._tokens, SimpleTokens) and load_tokens(
            self._tokens, member, Path(self._config.data_dir), self._log
        ):
            last_index = member.consensus.replica.applied_index
        ttl_s = self._config.auth_token_ttl or DEFAULT_TOKEN_TTL_S
        now = member.environment.time
        member.storage.auth_applier.activate_tokens(
            self._tokens, lambda index: index > last_index and 0 <= now() - down_since < ttl_s
        )

    def _metric_families(self) -> list[MetricFamily]:
        member = self._member
        services = self._services
        storage = member.storage
        consensus = member.consensus
        jobs = member.jobs
        return [
            *member_families(member, self._config),
            *keyspace_families(
                storage.keyspace,
                storage.auth_applier.store,
                storage.watchers,
                services.watch,
                storage.lessor,
                jobs.compactor,
                services.maintenance,
            ),
            *disk_families(
                storage.wal,
                storage.engine,
                storage.applier,
                jobs.defragmenter,
                services.snapshot,
            ),
            *jobs.metrics(),
            *role_families(storage.role),
            *peer_families(consensus.peers, storage.membership.local_id),
            *snapshot_families(
                consensus.snapshot_sender.transfers,
                consensus.snapshot_receiver.transfers,
            ),
            *health_check_families(services.health_checks),
            *listener_families(self._fd_budget),
            *[family for extension in member.extensions for family in extension.metrics()],
        ]

    async def listen_for_peers_and_metrics(self) -> None:
        """Opens the peer and metrics listeners. Raises OSError."""
        config = self._config
        tls = self._tls
        fd_budget = self._fd_budget
        log = self._log
        await listen_for_peers(config, tls, self._member.consensus.peers, fd_budget.peers)
        for address in resolve_listen_addresses(config.listen_peer_urls):
            log.info("listening for peers", address=str(address))
        for address in resolve_listen_addresses(config.listen_metrics_urls):
            await serve_at(
                address, self._metrics_server, tls, ListenerProtocols.HTTP, fd_budget.monitoring
            )
            log.info("serving metrics", address=str(address))

    async def wait_until_ready(self) -> None:
        """Waits until clients can be served. See `Services.wait_until_ready`."""
        await self._services.wait_until_ready()
        if self._member.storage.auth_store.enabled and isinstance(self._tokens, SimpleTokens):
            self._log.warn("simple token is not cryptographically signed")

    async def listen_for_clients(self, sockets: Mapping[ListenAddress, socket]) -> None:
        """Starts recording all logins, and opens the client listeners. Raises OSError.

        `sockets` has the listening sockets that were already bound during startup, by address.
        """
        self._member.storage.auth_applier.activate_tokens(self._tokens)
        for address, protocols in client_addresses(self._config):
            await serve_at(
                address, self._client_server, self._tls, protocols, self._fd_budget.clients, sockets
            )
            # This log line starts with etcd's wording, because scripts wait for those words.
            is_local = address.host in ("127.0.0.1", "::1")
            risk = ", to this machine only" if is_local else "; this is strongly discouraged!"
            how = f"insecurely{risk}" if address.is_plain else "securely"
            self._log.info(f"serving client traffic {how}", address=str(address))
        monitor = self._member.jobs.history_monitor
        if monitor.needs_operator.is_set():
            # Such a member serves only to say why it is not ready, so systemd keeps waiting.
            for finding in monitor.findings():
                notify_wait(f"{finding.message}. {finding.remedy}", needs_operator=True)

    async def stop(self, *, failed: bool) -> None:
        """Shuts down the listeners, the services and the member.

        1. Transfer leadership, so that clients can continue on another member.
        2. Send GOAWAY, end all streams, and stop the background jobs.
        3. Let in-flight calls finish, then wait until pending proposals are applied and archived.
        4. Disconnect from the peers, which step 3 still needs.
        5. Save the auth tokens, and close the WAL and the database, once nothing uses them.

        If the member has `failed`, it skips step 1, does not wait in step 3, and saves no tokens.
        """
        member = self._member
        if not failed:
            await member.step_down()
        # Send GOAWAY before the services end their streams. Otherwise clients would reopen the
        # streams on this member.
        self._client_server.send_goaway()
        await self._services.stop()
        self._tls.stop()
        member.stop_background_jobs()
        await self._client_server.drain(0 if failed else _DRAIN_TIMEOUT_S)
        await self._metrics_server.close()
        self._metrics_handler.stop()
        if not failed:
            await member.drain(_DRAIN_TIMEOUT_S)
        await member.disconnect()
        if self._tracing is not None:
            await asyncio.to_thread(self._tracing.stop)
        self._services.close()
        if not failed and isinstance(self._tokens, SimpleTokens):
            save_tokens(self._tokens, member, Path(self._config.data_dir), self._log)
        await member.close(failed)


def _data_directories(config: Config) -> dict[str, str]:
    """Returns the paths of the data directory and of any separate WAL directory, keyed by their
    Prometheus label values, "data" and "wal".
    """
    directories = {"data": config.data_dir, "wal": config.wal_dir}
    return {name: directory for name, directory in directories.items() if directory}
