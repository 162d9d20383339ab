"""Routes the client port's HTTP requests by path, apart from those for the JSON gateway."""

import json
from collections.abc import Mapping
from typing import Final

import rusd
from rusd.wire.http import HttpExchange, HttpHandler, HttpRequest, HttpResponse

_NOT_FOUND: Final = HttpResponse(404, b"404 page not found\n")


class HttpRouter:
    """Dispatches an HTTP request to the handler for its path."""

    def __init__(self, routes: Mapping[str, HttpHandler]) -> None:
        """`routes` maps URL paths to handlers. A top-level path that ends in a slash, such as
        "/console/", matches all paths under it.
        """
        self._routes = routes

    def handle(self, request: HttpRequest, exchange: HttpExchange) -> None:
        """Calls the handler for the request's path, or responds with 404."""
        path = request.path
        route = self._routes.get(path) or self._routes.get(path[: path.find("/", 1) + 1])
        if route is None:
            exchange.respond(_NOT_FOUND)
        else:
            route(request, exchange)


def get_only(handle: HttpHandler) -> HttpHandler:
    """Wraps a handler to reject every method but GET with 405. As in etcd, that includes HEAD."""

    def guarded(request: HttpRequest, exchange: HttpExchange) -> None:
        if request.method == "GET":
            handle(request, exchange)
        else:
            exchange.respond(
                HttpResponse(405, b"Method Not Allowed\n", headers=(("Allow", "GET"),))
            )

    return guarded


def redirect_browsers_to(location: str) -> HttpHandler:
    """Returns a handler that redirects browsers to `location`. Other clients get 404, as
    from etcd.
    """

    def redirect(request: HttpRequest, exchange: HttpExchange) -> None:
        if request.method == "GET" and "text/html" in request.headers.get("accept", ""):
            exchange.respond(
                HttpResponse(302, headers=(("Location", location), ("Vary", "Accept")))
            )
        else:
            exchange.respond(_NOT_FOUND)

    return redirect


@get_only
def handle_version(_: HttpRequest, exchange: HttpExchange) -> None:
    """Serves /version. The storage version is the same as the cluster version."""
    cluster = rusd.CLUSTER_VERSION
    versions = {"etcdserver": rusd.ETCD_VERSION, "etcdcluster": cluster, "storage": cluster}
    body = json.dumps(versions, separators=(",", ":")).encode()
    exchange.respond(HttpResponse(200, body, "application/json"))
