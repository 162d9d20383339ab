"""Maps request headers to a gRPC method, or to an error response.

Headers are validated as RFC 9113 section 8 requires.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Final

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

_FIELD_OVERHEAD_BYTES: Final = 32
"""Per-field overhead in the size of a header list and of HPACK's table (RFC 7541 section 4.1)."""

_is_valid_name: Final = re.compile(rb"[!#$%&'*+\-.^_`|~0-9a-z]+").fullmatch
# A header value must not contain NUL, CR or LF, and must not start or end with a space or tab (RFC
# 9113 section 8.2.1).
_is_valid_value: Final = re.compile(rb"(?:[^\0\r\n\t ](?:[^\0\r\n]*[^\0\r\n\t ])?)?").fullmatch

_CONNECTION_SPECIFIC_HEADERS: Final = frozenset(
    (b"connection", b"proxy-connection", b"keep-alive", b"transfer-encoding", b"upgrade")
)
_PSEUDO_HEADERS: Final = frozenset((b":method", b":scheme", b":path", b":authority"))
_GRPC_CONTENT_TYPE: Final = b"application/grpc"


class HeaderField:
    """A header's name and value. It is validated once, however often a client refers to it."""

    __slots__ = ("is_pseudo", "is_valid", "name", "size_bytes", "value")

    def __init__(self, name: bytes, value: bytes) -> None:
        self.name = name
        self.value = value
        self.size_bytes = len(name) + len(value) + _FIELD_OVERHEAD_BYTES
        self.is_pseudo = name in _PSEUDO_HEADERS
        self.is_valid = (
            (self.is_pseudo or _is_valid_name(name) is not None)
            and _is_valid_value(value) is not None
            and name not in _CONNECTION_SPECIFIC_HEADERS
        )
        """Whether RFC 9113 section 8.2 allows this field in a request."""


class RouteResult:
    """The result of routing a request's headers: a unary method, a streaming method, or a
    rejection. Calls may share it, so it must not be changed.
    """

    __slots__ = ("batch", "head", "method", "rejection")

    def __init__(
        self,
        head: RequestHeaders,
        batch: list[UnaryCall] | None = None,
        method: StreamMethod | None = None,
        rejection: bytes | None = None,
    ) -> None:
        self.head = head
        self.batch = batch
        """If the request calls a unary method, that method's dispatch queue, to which the call is
        appended once it is fully received. Otherwise None.
        """
        self.method = method
        self.rejection = rejection
        """For a rejected request, the encoded headers of the error response. Empty if the request
        is malformed, in which case its stream is reset.
        """


_UNSUPPORTED_MEDIA_TYPE: Final = encode_header_field(b":status", b"415") + encode_header_field(
    b"content-type", b"application/grpc"
)
_EMPTY_HEADERS: Final = RequestHeaders(b"", {})


HEADERS_TOO_LARGE: Final = encode_http_error(b"431")


class Router:
    """Routes request headers to methods."""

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

    def route(self, fields: list[HeaderField], list_bytes: int) -> RouteResult:
        """Returns the method that a request with the headers `fields` calls, or the error response
        that rejects it. `list_bytes` is the sum of their sizes.
        """
        if list_bytes > self._max_header_bytes:
            return RouteResult(_EMPTY_HEADERS, rejection=HEADERS_TOO_LARGE)
        try:
            pseudo, metadata = validate_headers(fields)
            length = parse_content_length(metadata)
        except Http2StreamError:
            return RouteResult(_EMPTY_HEADERS, rejection=b"")
        if self._plain_http_method is not None and not (
            pseudo[b":method"] == b"POST" and _is_grpc(metadata.get(b"content-type", b""))
        ):
            # A plain HTTP request gets no deadline here. The JSON gateway enforces grpc-timeout
            # itself, as over HTTP/1.1, because HTTP clients would ignore a DEADLINE_EXCEEDED in
            # gRPC trailers.
            head = RequestHeaders(pseudo[b":path"], pseudo | metadata, None, content_length=length)
            return RouteResult(head, method=self._plain_http_method)
        timeout = metadata.pop(b"grpc-timeout", None)
        try:
            timeout_s = None if timeout is None else parse_timeout(timeout)
        except ValueError as error:
            route = self._resolve(pseudo, metadata, None, length)
            status = encode_trailers_only(Status(Code.INTERNAL, str(error)))
            return RouteResult(route.head, rejection=route.rejection or status)
        return self._resolve(pseudo, metadata, timeout_s, length)

    def _resolve(
        self,
        pseudo: dict[bytes, bytes],
        metadata: dict[bytes, bytes],
        timeout_s: float | None,
        length: int | None,
    ) -> RouteResult:
        path = pseudo[b":path"]
        encoding = metadata.get(b"grpc-encoding", b"identity")
        content_type = metadata.get(b"content-type", b"")
        head = RequestHeaders(path, metadata, timeout_s, encoding, length)
        if pseudo[b":method"] != b"POST":
            return RouteResult(head, rejection=encode_http_error(b"405"))
        if not _is_grpc(content_type):
            text = f'invalid gRPC request content-type "{content_type.decode("latin-1")}"'
            status = encode_trailers(Status(Code.INVALID_ARGUMENT, text))
            return RouteResult(head, rejection=_UNSUPPORTED_MEDIA_TYPE + status)
        batch = self._batches.get(path)
        method = self._stream_methods.get(path)
        if batch is None and method is None:
            # An unknown path goes to the catch-all method, if there is one. The path is replaced,
            # because calls are counted by path, and a client could otherwise create any number of
            # counters.
            head = RequestHeaders(ANY_PATH.encode(), {}, timeout_s)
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
    base = _GRPC_CONTENT_TYPE
    if content_type == base:
        return True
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
    for field in fields:
        name = field.name
        value = field.value
        if not field.is_valid or (name == b"te" and value.lower() != b"trailers"):
            raise _malformed("forbidden field, or forbidden character in a field")
        if field.is_pseudo:
            if regular or name in pseudo:
                raise _malformed("misplaced or repeated pseudo-header field")
            pseudo[name] = value
        elif name not in regular:
            regular[name] = value
        elif name == b"content-length" and regular[name] != value:
            raise _malformed("two values of content-length")
    if b":method" not in pseudo or b":scheme" not in pseudo or not pseudo.get(b":path"):
        raise _malformed("missing pseudo-header field")
    return pseudo, regular


def validate_trailers(fields: list[HeaderField]) -> None:
    """Raises Http2StreamError if a request's trailers are malformed (RFC 9113 section 8.1)."""
    for field in fields:
        if field.is_pseudo or not field.is_valid:
            raise _malformed("pseudo-header field or forbidden field in trailers")
