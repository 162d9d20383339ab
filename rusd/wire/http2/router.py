"""Maps request headers to a gRPC method, or to an error response.

Each distinct header list is validated (RFC 9113 section 8) and resolved once, then cached.
"""

import re
from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import Final, NamedTuple

from rusd.wire.grpc import Code, Status, parse_timeout
from rusd.wire.http2.frames import ErrorCode, Http2StreamError
from rusd.wire.http2.messages import ACCEPTED_ENCODINGS
from rusd.wire.http2.responses import (
    encode_header_field,
    encode_http_error,
    encode_trailers,
    encode_trailers_only,
)
from rusd.wire.limits import ServerLimits
from rusd.wire.service import ANY_PATH, RequestHeaders, StreamMethod, UnaryCall

HeaderField = tuple[bytes, bytes]

FIELD_OVERHEAD_BYTES: Final = 32
"""Per-field overhead in the size of a header list and of HPACK's table (RFC 7541 section 4.1)."""
TIMEOUT_HEADER: Final = b"grpc-timeout"

_is_valid_name = re.compile(rb"[!#$%&'*+\-.^_`|~0-9a-z]+").fullmatch
# Section 8.2.1: no NUL, CR, LF anywhere; no space or tab at either end.
_is_valid_value = re.compile(rb"(?:[^\0\r\n\t ](?:[^\0\r\n]*[^\0\r\n\t ])?)?").fullmatch

_CONNECTION_SPECIFIC_HEADERS: Final = frozenset(
    (b"connection", b"proxy-connection", b"keep-alive", b"transfer-encoding", b"upgrade")
)
_PSEUDO_HEADERS: Final = frozenset((b":method", b":scheme", b":path", b":authority"))
_REQUIRED_PSEUDO_HEADERS: Final = frozenset((b":method", b":scheme", b":path"))
_NO_METADATA: Final[Mapping[bytes, bytes]] = MappingProxyType({})


class RouteResult(NamedTuple):
    """The result of routing a request's headers: a unary method, a streaming method, or a
    rejection.
    """

    head: RequestHeaders
    batch: list[UnaryCall] | None = None
    """If the request calls a unary method, that method's dispatch queue, to which the call is
    appended once it is fully received. Otherwise None.
    """
    method: StreamMethod | None = None
    rejection: bytes | None = None
    """For a rejected request, the encoded headers of the error response. Empty if the request is
    malformed, in which case its stream is reset.
    """


_UNSUPPORTED_MEDIA_TYPE: Final = encode_header_field(b":status", b"415") + encode_header_field(
    b"content-type", b"application/grpc"
)
_EMPTY_HEADERS: Final = RequestHeaders(b"", _NO_METADATA)


HEADERS_TOO_LARGE: Final = encode_http_error(b"431")
_MAX_CACHE_BYTES: Final = 2 << 20
"""The size of the header lists that a router caches: about 4,000 ordinary ones."""


def header_list_bytes(fields: list[HeaderField]) -> int:
    """Returns the size of a header list, as RFC 9113 section 6.5.2 defines it."""
    size = 0
    for name, value in fields:
        size += len(name) + len(value) + FIELD_OVERHEAD_BYTES
    return size


class Router:
    """Routes request headers to methods, with a cache that all connections share."""

    def __init__(
        self,
        batches: Mapping[bytes, list[UnaryCall]],
        streams: Sequence[StreamMethod],
        limits: ServerLimits,
        plain_http: StreamMethod | None = None,
    ) -> None:
        """Creates a router for the unary methods in `batches` (their dispatch queues, by path) and
        the streaming methods in `streams`. `plain_http` handles non-gRPC requests, which are
        rejected if it is None.
        """
        self._plain_http_method = plain_http
        self._max_header_bytes = limits.max_header_bytes
        self._batches = batches
        self._stream_methods = {method.path.encode(): method for method in streams}
        self._services = {path.rsplit(b"/", 1)[0] for path in (*batches, *self._stream_methods)}
        self._cache: dict[tuple[HeaderField, ...], RouteResult] = {}
        self._cache_bytes = 0

    def route(self, fields: list[HeaderField]) -> RouteResult:
        """Returns the method that a request with the headers `fields` calls, or the error response
        that rejects it. The caller must remove grpc-timeout first, because it differs per call and
        would defeat the cache.
        """
        key = tuple(fields)
        route = self._cache.get(key)
        if route is None:
            size = header_list_bytes(fields)
            if size > self._max_header_bytes:
                return RouteResult(_EMPTY_HEADERS, rejection=HEADERS_TOO_LARGE)
            route = self._resolve(fields)
            if route.rejection is None:
                if self._cache_bytes + size > _MAX_CACHE_BYTES:
                    self._cache.clear()
                    self._cache_bytes = 0
                self._cache_bytes += size
                self._cache[key] = route
        return route

    def _resolve(self, fields: list[HeaderField]) -> RouteResult:
        try:
            pseudo, metadata = validate_headers(fields)
            length = parse_content_length(metadata)
        except Http2StreamError:
            return RouteResult(_EMPTY_HEADERS, rejection=b"")
        path = pseudo[b":path"]
        metadata.pop(TIMEOUT_HEADER, None)
        encoding = metadata.get(b"grpc-encoding", b"identity")
        content_type = metadata.get(b"content-type", b"")
        if self._plain_http_method is not None and not (
            pseudo[b":method"] == b"POST" and _is_grpc(content_type)
        ):
            head = RequestHeaders(path, MappingProxyType(pseudo | metadata), content_length=length)
            return RouteResult(head, method=self._plain_http_method)
        head = RequestHeaders(path, MappingProxyType(metadata), None, encoding, length)
        if pseudo[b":method"] != b"POST":
            return RouteResult(head, rejection=encode_http_error(b"405"))
        if not _is_grpc(content_type):
            text = f'invalid gRPC request content-type "{content_type.decode("latin-1")}"'
            status = encode_trailers(Status(Code.INVALID_ARGUMENT, text))
            return RouteResult(head, rejection=_UNSUPPORTED_MEDIA_TYPE + status)
        batch = self._batches.get(path)
        method = self._stream_methods.get(path)
        if batch is None and method is None:
            head = RequestHeaders(ANY_PATH.encode(), _NO_METADATA)  # calls are counted by path
            method = self._stream_methods.get(head.path)
        if batch is None and method is None:
            return RouteResult(head, rejection=self._unknown_method_response(path))
        if encoding not in ACCEPTED_ENCODINGS:
            name = encoding.decode("latin-1")
            text = f'grpc: Decompressor is not installed for grpc-encoding "{name}"'
            accepted = encode_header_field(b"grpc-accept-encoding", b",".join(ACCEPTED_ENCODINGS))
            rejection = encode_trailers_only(Status(Code.UNIMPLEMENTED, text)) + accepted
            return RouteResult(head, rejection=rejection)
        return RouteResult(head, batch, method)

    def _unknown_method_response(self, path: bytes) -> bytes:
        service, slash, method = path[1:].rpartition(b"/")
        if not path.startswith(b"/") or not slash:
            text = f'malformed method name: "{path.decode("latin-1")}"'
        elif b"/" + service in self._services:
            text = f"unknown method {method.decode('latin-1')} for service "
            text += service.decode("latin-1")
        else:
            text = f"unknown service {service.decode('latin-1')}"
        return encode_trailers_only(Status(Code.UNIMPLEMENTED, text))


def _is_grpc(content_type: bytes) -> bool:
    base = b"application/grpc"
    kind = content_type.lower()
    return kind.startswith(base) and kind[len(base) : len(base) + 1] in (b"", b"+", b";")


def parse_content_length(metadata: Mapping[bytes, bytes]) -> int | None:
    """Returns the request's content-length, or None. Raises Http2StreamError if it is not a
    number.
    """
    value = metadata.get(b"content-length")
    if value is None:
        return None
    if not value.isdigit() or len(value) > 18:
        raise _malformed("content-length is not a number")
    return int(value)


def _malformed(reason: str) -> Http2StreamError:
    return Http2StreamError(ErrorCode.PROTOCOL_ERROR, reason)


def validate_headers(fields: list[HeaderField]) -> tuple[dict[bytes, bytes], dict[bytes, bytes]]:
    """Validates request headers, and splits them into pseudo-header and regular fields.

    Raises Http2StreamError if they are malformed (RFC 9113 section 8.1.1).
    """
    pseudo: dict[bytes, bytes] = {}
    regular: dict[bytes, bytes] = {}
    for name, value in fields:
        if not _is_valid_value(value):
            raise _malformed("forbidden character in a field value")
        if name.startswith(b":"):
            if regular:
                raise _malformed("pseudo-header field after a regular one")
            if name not in _PSEUDO_HEADERS or name in pseudo:
                raise _malformed("unknown or repeated pseudo-header field")
            pseudo[name] = value
            continue
        if not _is_valid_name(name):
            raise _malformed("forbidden character in a field name")
        if name in _CONNECTION_SPECIFIC_HEADERS or (name == b"te" and value.lower() != b"trailers"):
            raise _malformed("connection-specific field")
        if name == b"content-length" and regular.get(name, value) != value:
            raise _malformed("two values of content-length")
        regular.setdefault(name, value)
    if not pseudo.keys() >= _REQUIRED_PSEUDO_HEADERS or not pseudo[b":path"]:
        raise _malformed("missing pseudo-header field")
    return pseudo, regular


def validate_trailers(fields: list[HeaderField]) -> None:
    """Raises Http2StreamError if a request's trailers are malformed (RFC 9113 section 8.1)."""
    for name, value in fields:
        if not _is_valid_name(name) or not _is_valid_value(value):
            raise _malformed("pseudo-header field or forbidden character in trailers")
        if name in _CONNECTION_SPECIFIC_HEADERS:
            raise _malformed("connection-specific field")


def with_timeout(route: RouteResult, timeout: bytes) -> RouteResult:
    """Returns a copy of the routing result `route` whose request headers carry the grpc-timeout
    value `timeout`. Returns a rejection if the value is malformed.
    """
    head, batch, method, rejection = route
    if rejection is not None:
        return route
    try:
        seconds = parse_timeout(timeout)
    except ValueError as error:
        return RouteResult(head, rejection=encode_trailers_only(Status(Code.INTERNAL, str(error))))
    path, metadata, _, encoding, content_length = head
    return RouteResult(
        RequestHeaders(path, metadata, seconds, encoding, content_length), batch, method
    )
