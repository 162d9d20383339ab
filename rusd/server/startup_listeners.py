"""The listeners of a process that is still starting."""

import asyncio
from collections.abc import Mapping
from socket import socket
from typing import Final

from rusd.api.http.health import startup_routes
from rusd.api.interceptors import RejectedStreamHandler
from rusd.config import Config
from rusd.membership.rules.actions import Wait
from rusd.runtime.log import Logger
from rusd.runtime.log.stdlib_handler import standard_logger
from rusd.runtime.sd_notify import notify_wait
from rusd.server.http_handlers import monitoring_handler
from rusd.server.ports import client_addresses, serve_at
from rusd.server.server_limits import server_limits
from rusd.tls.listeners import TlsEndpoints
from rusd.wire.address import is_unix_socket_path
from rusd.wire.grpc import Code, Status
from rusd.wire.http import HttpHandler
from rusd.wire.listen_addresses import ListenAddress, resolve_listen_addresses
from rusd.wire.listener import FdQuota, bind_tcp
from rusd.wire.server import ListenerProtocols, Server
from rusd.wire.service import ANY_PATH, ServerStream, StreamHandler, StreamMethod

_ORDINARY_START_S: Final = 2.0
"""An ordinary start takes less than this time and one election timeout."""


class StartupListeners:
    """The metrics and client listeners of a process that is still starting and cannot serve yet.

    During an ordinary start, the client ports accept nothing. If the process waits for its peers,
    connections queue in the kernel, as with etcd, so a script may send a request once the port is
    open. After that time, the ports serve the health checks, but close gRPC connections before they
    are established, so that clients use other members at once. If the wait needs an operator, gRPC
    calls fail with its reason instead. systemd gets the reason of every wait.
    """

    def __init__(self, config: Config, tls: TlsEndpoints, log: Logger) -> None:
        self._config = config
        self._tls = tls
        self._log = log
        self.sockets: dict[ListenAddress, socket] = {}
        """The listening client sockets, to be passed to `Listeners.listen_for_clients`."""
        self._current_wait = Wait("")
        self._servers: list[Server] = []
        self._client_server: Server | None = None
        self._now = asyncio.get_running_loop().time
        self._slow_at = self._now() + _ORDINARY_START_S + config.election_timeout

    @property
    def ordinary_remaining_s(self) -> float:
        """The time until the start counts as slow, and the client ports should say why."""
        return max(0.0, self._slow_at - self._now())

    async def serve_metrics(self) -> None:
        """Opens the listeners of `--listen-metrics-urls`. Raises OSError."""
        server = self._create_server({})
        for address in resolve_listen_addresses(self._config.listen_metrics_urls):
            await serve_at(address, server, self._tls, ListenerProtocols.HTTP, FdQuota())

    async def serve_member(self, pages: Mapping[str, HttpHandler]) -> None:
        """Serves the `pages` of a member that has opened its data on the client ports. Raises
        OSError.
        """
        self._current_wait = Wait("the member is starting; see /health")
        notify_wait("waiting for a leader, and catching up with it")
        await self.serve_clients(pages)

    async def on_wait(self, wait: Wait) -> None:
        """Records why the process is waiting, and lets connections queue. Raises OSError."""
        has_changed = wait.needs_attention != self._current_wait.needs_attention
        if wait != self._current_wait:
            notify_wait(wait.reason, needs_operator=wait.needs_attention)
        self._current_wait = wait
        self._listen()
        if has_changed:
            await self.serve_clients({})

    def _listen(self) -> None:
        for address, _ in client_addresses(self._config):
            if address not in self.sockets and not is_unix_socket_path(address.host):
                self.sockets[address] = bind_tcp(address.host, address.port)

    async def serve_clients(self, pages: Mapping[str, HttpHandler]) -> None:
        """Says on the client ports what the process waits for, and serves `pages` there too. Raises
        OSError.
        """
        self._listen()
        if self._client_server is not None:
            self._client_server.send_goaway()
        self._client_server = server = self._create_server(pages)
        if self._tls.clients is not None:
            self._tls.clients.prefers_http1 = True
        for address, protocols in client_addresses(self._config):
            accepted = protocols
            if not self._current_wait.needs_attention:
                accepted = (protocols & ListenerProtocols.HTTP) | ListenerProtocols.NO_HTTP2
            await serve_at(address, server, self._tls, accepted, FdQuota(), self.sockets)

    def stop_listening(self) -> None:
        """Accepts no more connections. The client sockets stay bound, and queue them for the next
        listeners. systemd no longer shows a wait.
        """
        notify_wait("")
        if self._tls.clients is not None:
            self._tls.clients.prefers_http1 = False
        for server in self._servers:
            server.send_goaway()

    async def stop_serving(self) -> None:
        """Stops listening, and closes the connections."""
        self.stop_listening()
        while self._servers:
            await self._servers.pop().close()

    def close(self) -> None:
        """Closes the client sockets that were bound during startup. The member's listeners are not
        affected, because they use duplicates of the file descriptors.
        """
        while self.sockets:
            self.sockets.popitem()[1].close()

    def _create_server(self, pages: Mapping[str, HttpHandler]) -> Server:
        def reject(stream: ServerStream) -> StreamHandler:
            stream.finish(
                Status(Code.UNAVAILABLE, f"rusd: not serving: {self._current_wait.reason}")
            )
            return RejectedStreamHandler()

        routes = startup_routes(
            lambda: (self._current_wait.reason, self._current_wait.needs_attention)
        )
        handler = monitoring_handler(self._config, {**routes, **pages})
        log = standard_logger(self._log, "rusd.wire")
        limits = server_limits(self._config)
        self._servers.append(Server([StreamMethod(ANY_PATH, reject)], handler, limits, log))
        return self._servers[-1]
