"""Plain (non-gRPC) HTTP requests over HTTP/2, for TLS clients (RFC 9113 section 8)."""

from __future__ import annotations

from time import gmtime, strftime
from typing import cast
from urllib.parse import unquote

from rusd.wire.http import HeaderFields, HttpHandler, HttpListener, HttpRequest, HttpResponse
from rusd.wire.http2.responses import header_field
from rusd.wire.http2.streams import Stream
from rusd.wire.service import RequestHead, ServerStream, StreamHandler, StreamMethod


def plain_method(handle: HttpHandler) -> StreamMethod:
    """Returns a pseudo streaming method that passes plain HTTP requests to `handler`."""

    def opened(stream: ServerStream) -> StreamHandler:
        return _Exchange(cast(Stream, stream), handle)  # only HTTP/2 streams use this method

    return StreamMethod("", opened, plain=True)


class _Exchange:
    """One plain HTTP request over HTTP/2. Implements both `StreamHandler` and `HttpExchange`."""

    secure = True

    def __init__(self, stream: Stream, handle: HttpHandler) -> None:
        self.headers: list[tuple[str, str]] = []
        self.listener: HttpListener | None = None
        self._stream, self._handle = stream, handle
        self.remote = stream.connection.remote
        self._head_only = stream.head.metadata[b":method"] == b"HEAD"

    # Called by the connection.

    def message(self, data: bytes) -> None:
        """Passes the request to the HTTP handler. `data` is its complete body."""
        self._handle(_request(self._stream.head, data), self)

    def half_closed(self) -> None:
        """Does nothing: this callback is never invoked for plain HTTP requests."""

    def closed(self) -> None:
        if self.listener is not None:
            self.listener.closed()

    def writable(self) -> None:
        if self.listener is not None:
            self.listener.writable()

    # Called by the HTTP handler.

    @property
    def answered(self) -> bool:
        return self._stream.closed

    @property
    def congested(self) -> bool:
        return not self._stream.closed and self._stream.congested

    def respond(self, response: HttpResponse) -> None:
        fields = [*response.headers]
        if response.status != 304:  # in a 304 it would describe the omitted body
            fields.append(("content-length", str(len(response.body))))
        if response.content_type:
            fields.append(("content-type", response.content_type))
        body = b"" if self._head_only else response.body
        self._stream.send_plain(self._block(response.status, fields), body, last=True)

    def begin(self, status: int, headers: HeaderFields) -> None:
        self._stream.send_plain(self._block(status, headers), b"", last=False)

    def write(self, data: bytes) -> None:
        if not self._head_only:
            self._stream.send_plain(b"", data, last=False)

    def end(self) -> None:
        self._stream.send_plain(b"", b"", last=True)

    def _block(self, status: int, fields: HeaderFields) -> bytes:
        date = strftime("%a, %d %b %Y %H:%M:%S GMT", gmtime())
        return header_field(b":status", b"%d" % status) + b"".join(
            header_field(name.lower().encode("latin-1"), value.encode("latin-1", "replace"))
            for name, value in (*self.headers, *fields, ("date", date))
        )


def _request(head: RequestHead, body: bytes) -> HttpRequest:
    metadata = head.metadata
    headers = {
        name.decode("latin-1"): value.decode("latin-1")
        for name, value in metadata.items()
        if not name.startswith(b":")
    }
    if b":authority" in metadata:
        headers["host"] = metadata[b":authority"].decode("latin-1")
    path, _, query = head.path.decode("latin-1").partition("?")
    return HttpRequest(metadata[b":method"].decode("latin-1"), unquote(path), query, headers, body)
