"""The HTTP pages of the client port, by path, beside those of the gateway."""

import json
from collections.abc import Mapping
from typing import Final

import rusd
from rusd.wire.http import HttpExchange, HttpHandler, HttpRequest, HttpResponse

_NOT_FOUND: Final = HttpResponse(404, b"404 page not found\n")


class Http:
    """Hands a request to the handler of its path; answers 404 when there is none."""

    def __init__(self, routes: Mapping[str, HttpHandler]) -> None:
        """A path that ends with a slash, such as "/console/", stands for all paths below it."""
        self._routes = routes

    def handle(self, request: HttpRequest, exchange: HttpExchange) -> None:
        path = request.path
        route = self._routes.get(path) or self._routes.get(path[: path.find("/", 1) + 1])
        if route is None:
            exchange.respond(_NOT_FOUND)
        else:
            route(request, exchange)


def get_only(handle: HttpHandler) -> HttpHandler:
    """Refuses all methods except GET, even HEAD, as etcd does on these paths."""

    def guarded(request: HttpRequest, exchange: HttpExchange) -> None:
        if request.method == "GET":
            handle(request, exchange)
        else:
            exchange.respond(
                HttpResponse(405, b"Method Not Allowed\n", headers=(("Allow", "GET"),))
            )

    return guarded


def browsers_to(place: str) -> HttpHandler:
    """Leads browsers to a page. Other programs get 404, as from etcd."""

    def lead(request: HttpRequest, exchange: HttpExchange) -> None:
        if request.method == "GET" and "text/html" in request.headers.get("accept", ""):
            exchange.respond(HttpResponse(302, headers=(("Location", place), ("Vary", "Accept"))))
        else:
            exchange.respond(_NOT_FOUND)

    return lead


@get_only
def version(_: HttpRequest, exchange: HttpExchange) -> None:
    """/version: the server's version and the cluster's; the latter is the storage version, too."""
    cluster = rusd.CLUSTER_VERSION
    versions = {"etcdserver": rusd.ETCD_VERSION, "etcdcluster": cluster, "storage": cluster}
    body = json.dumps(versions, separators=(",", ":")).encode()
    exchange.respond(HttpResponse(200, body, "application/json"))
