"""The handlers of plain HTTP requests on the client and metrics ports."""

from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from socket import gethostname

from rusd.api.http.access_control import HostAndCorsFilter, RebindingGuard
from rusd.api.http.gateway import JsonGateway
from rusd.api.http.router import HttpRouter
from rusd.api.http.routes import gateway_routes
from rusd.config import Config
from rusd.server.services import Services
from rusd.wire.http import HttpHandler
from rusd.wire.limits import GRPC_OVERHEAD_BYTES


def client_http_handler(
    config: Config, pages: HttpHandler, services: Services
) -> HostAndCorsFilter:
    """Returns the handler for non-gRPC requests on the client port. It checks the Host header and
    CORS, then passes the request to the JSON gateway or to `pages` (/health, /metrics and so on).
    """
    gateway = None
    if config.enable_grpc_gateway:
        json_gateway = JsonGateway(
            gateway_routes(services.rpcs.values()),
            services.local_channel,
            ThreadPoolExecutor(1, thread_name_prefix="gateway"),
            config.max_request_bytes + GRPC_OVERHEAD_BYTES,
            config.max_txn_ops,
        )
        services.settings.follow(
            lambda current: json_gateway.set_limits(
                current.max_request_bytes + GRPC_OVERHEAD_BYTES, current.max_txn_ops
            )
        )
        gateway = json_gateway.handle
    return HostAndCorsFilter(config.host_whitelist, config.cors, gateway, pages, _own_names(config))


def monitoring_handler(config: Config, routes: Mapping[str, HttpHandler]) -> HttpHandler:
    """Returns a handler for pages that, as in etcd, are not subject to --host-whitelist."""
    rebinding = RebindingGuard((*_own_names(config), *config.host_whitelist), config.cors)
    return rebinding.guard(HttpRouter(routes).handle)


def _own_names(config: Config) -> list[str]:
    return [gethostname(), *(url.host for url in config.advertise_client_urls)]
