"""Serves the console's static files. They are compressed on the first request."""

import gzip
import hashlib
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from rusd.wire.http import HeaderFields, HttpExchange, HttpRequest, HttpResponse

_CONTENT_TYPES: Final = {
    "html": "text/html; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "svg": "image/svg+xml",
}
_STATIC_FILES: Final = {
    path.name: path.read_bytes()
    for path in Path(__file__).with_name("static").iterdir()
    if path.suffix[1:] in _CONTENT_TYPES
}
"""The contents of the web console's static files, by file name. They are read at import, because an
upgrade may replace the files on disk.
"""
_SECURITY_HEADERS: Final[HeaderFields] = (
    (
        "Content-Security-Policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
        "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    ),
    ("Referrer-Policy", "same-origin"),
)
_OPENER_POLICY: Final = ("Cross-Origin-Opener-Policy", "same-origin-allow-popups")
"""A response header that lets the console open another member's console in a new window and pass
the user's login to it.
"""
_NOT_FOUND: Final = HttpResponse(404, b"404 page not found\n")


@dataclass(frozen=True, slots=True)
class _StaticFile:
    """A static file with its gzip-compressed form and its ETag."""

    content: bytes
    gzipped: bytes
    content_type: str
    etag: str


class ConsoleHandler:
    """Handles the HTTP requests for /console and the files below it."""

    def __init__(self) -> None:
        self._files = {
            name: _prepare_file(name, content) for name, content in _STATIC_FILES.items()
        }

    def handle(self, request: HttpRequest, exchange: HttpExchange) -> None:
        """Responds with a file, or with 304 if the request's If-None-Match has its ETag."""
        if request.path == "/console/":
            location = (("Location", "../console"),)
            exchange.respond(HttpResponse(308, b"", headers=location))
            return
        path = request.path
        name = "index.html" if path == "/console" else path.removeprefix("/console/")
        file = self._files.get(name)
        if file is None:
            exchange.respond(_NOT_FOUND)
            return
        if request.method not in ("GET", "HEAD"):
            allow = (("Allow", "GET, HEAD"),)
            exchange.respond(HttpResponse(405, b"Method Not Allowed\n", headers=allow))
            return
        headers = [
            ("ETag", file.etag),
            ("Cache-Control", "no-cache"),
            ("Vary", "Accept-Encoding"),
            *_SECURITY_HEADERS,
        ]
        # When the user moves here from another member's console, that console opens this page with
        # `?arrival`, and hands over the user's login through `window.opener`. The
        # Cross-Origin-Opener-Policy header would cut the link between the two windows, so omit it
        # for such a request.
        if request.query != "arrival":
            headers.append(_OPENER_POLICY)
        if file.etag in request.headers.get("if-none-match", ""):
            exchange.respond(HttpResponse(304, b"", "", headers))
        elif "gzip" in request.headers.get("accept-encoding", ""):
            headers.append(("Content-Encoding", "gzip"))
            exchange.respond(HttpResponse(200, file.gzipped, file.content_type, headers))
        else:
            exchange.respond(HttpResponse(200, file.content, file.content_type, headers))


def _prepare_file(name: str, content: bytes) -> _StaticFile:
    digest = hashlib.sha256(content).hexdigest()[:16]
    return _StaticFile(
        content, gzip.compress(content), _CONTENT_TYPES[name.rpartition(".")[2]], f'W/"{digest}"'
    )
