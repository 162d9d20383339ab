"""Serves the console's static files. They are compressed on the first request."""

import gzip
import hashlib
import re
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Final

from rusd.wire.http import HeaderFields, HttpExchange, HttpRequest, HttpResponse

_CONTENT_TYPES: Final = {
    "html": "text/html; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "svg": "image/svg+xml",
}
_STATIC_DIRECTORY: Final = Path(__file__).with_name("static")
_STATIC_FILES: Final = {
    path.relative_to(_STATIC_DIRECTORY).as_posix(): path.read_bytes()
    for path in _STATIC_DIRECTORY.rglob("*")
    if path.suffix[1:] in _CONTENT_TYPES
}
"""The contents of the console's static files, by relative path. They are read at import, because
an upgrade may replace the files on disk.
"""
_SECURITY_HEADERS: Final[HeaderFields] = (
    (
        "Content-Security-Policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
        "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    ),
    ("Referrer-Policy", "same-origin"),
    ("Cross-Origin-Opener-Policy", "same-origin"),
)
_COMMENT_LINE: Final = re.compile(rb"^\t*//.*", re.MULTILINE)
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

    def handle(self, request: HttpRequest, exchange: HttpExchange) -> None:
        """Responds with a file, or with 304 if the request's If-None-Match has its ETag."""
        if request.path == "/console/":
            location = (("Location", "../console"),)
            exchange.respond(HttpResponse(308, b"", headers=location))
            return
        path = request.path
        name = "index.html" if path == "/console" else path.removeprefix("/console/")
        if name not in _STATIC_FILES:
            exchange.respond(_NOT_FOUND)
            return
        if request.method not in ("GET", "HEAD"):
            allow = (("Allow", "GET, HEAD"),)
            exchange.respond(HttpResponse(405, b"Method Not Allowed\n", headers=allow))
            return
        file = _prepare_file(name)
        headers = [
            ("ETag", file.etag),
            ("Cache-Control", "no-cache"),
            ("Vary", "Accept-Encoding"),
            *_SECURITY_HEADERS,
        ]
        if file.etag in request.headers.get("if-none-match", ""):
            exchange.respond(HttpResponse(304, b"", "", headers))
        elif "gzip" in request.headers.get("accept-encoding", ""):
            headers.append(("Content-Encoding", "gzip"))
            exchange.respond(HttpResponse(200, file.gzipped, file.content_type, headers))
        else:
            exchange.respond(HttpResponse(200, file.content, file.content_type, headers))


def _preload_modules(page: bytes) -> bytes:
    """Lists all scripts in the page, so that a browser need not discover them import by import."""
    links = "".join(
        f'<link rel="modulepreload" href="console/{name}">\n'
        for name in sorted(_STATIC_FILES)
        if name.endswith(".js")
    )
    return page.replace(b"</head>", f"{links}</head>".encode())


@cache
def _prepare_file(name: str) -> _StaticFile:
    content = _STATIC_FILES[name]
    if name == "index.html":
        content = _preload_modules(content)
    elif name.endswith(".js"):
        # Comments are a tenth of the download. Their lines stay, so a script error has the line
        # number of the source.
        content = _COMMENT_LINE.sub(b"", content)
    digest = hashlib.sha256(content).hexdigest()[:16]
    return _StaticFile(
        content, gzip.compress(content), _CONTENT_TYPES[name.rpartition(".")[2]], f'W/"{digest}"'
    )
