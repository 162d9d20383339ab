"""Distributed tracing with OpenTelemetry: one span per sampled RPC, as in etcd's gRPC server.

Requires the extra `rusd[tracing]`.
"""

import threading
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final

from opentelemetry.context import Context
from opentelemetry.exporter.otlp.proto.grpc.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.sdk.trace.sampling import ParentBased, TraceIdRatioBased
from opentelemetry.trace import Span, SpanKind, StatusCode
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

import rusd
from rusd.wire.grpc import Code, Status
from rusd.wire.service import (
    ClientIdentity,
    ObservedClient,
    RequestHeaders,
    ResponseSlot,
    ServerStream,
    StreamHandler,
    StreamMethod,
    UnaryCall,
    UnaryMethod,
)

_TRACEPARENT_HEADER: Final = b"traceparent"
_TRACESTATE_HEADER: Final = b"tracestate"
_NOT_SAMPLED_SUFFIX: Final = b"-00"
_MILLION: Final = 1_000_000
_EXPORT_TIMEOUT_S: Final = 5
_SHUTDOWN_TIMEOUT_S: Final = 2.0
"""How long shutdown waits for the last spans to be exported."""
_SPAN_ERROR_CODES: Final = frozenset(
    (
        Code.UNKNOWN,
        Code.DEADLINE_EXCEEDED,
        Code.UNIMPLEMENTED,
        Code.INTERNAL,
        Code.UNAVAILABLE,
        Code.DATA_LOSS,
    )
)
"""The status codes that mark a server span as an error, per OpenTelemetry's semantic conventions
for gRPC. The others are client errors.
"""


class GrpcTracer:
    """Creates spans for gRPC calls, and exports them to the collector on a background thread."""

    def __init__(self, address: str, service: str, instance: str, per_million: int) -> None:
        """`address` is the collector's, for OTLP over gRPC without TLS, as in etcd.

        Of a million calls without a parent span, `per_million` are sampled. A call with a parent is
        sampled if the parent is.
        """
        resource = {"service.name": service}
        if instance:
            resource["service.instance.id"] = instance
        self._provider = TracerProvider(
            sampler=ParentBased(TraceIdRatioBased(per_million / _MILLION)),
            resource=Resource(resource),
            shutdown_on_exit=False,
        )
        exporter = OTLPSpanExporter(endpoint=address, insecure=True, timeout=_EXPORT_TIMEOUT_S)
        self._provider.add_span_processor(BatchSpanProcessor(exporter))
        self._tracer = self._provider.get_tracer("rusd", rusd.__version__)
        self._propagator = TraceContextTextMapPropagator()
        self._samples_root_spans = per_million > 0

    def stop(self) -> None:
        """Exports the remaining spans. Blocks for up to `_SHUTDOWN_TIMEOUT_S`."""
        # Shut down on a daemon thread, because the exporter may keep retrying an unreachable
        # collector for longer than `_SHUTDOWN_TIMEOUT_S`.
        thread = threading.Thread(target=self._provider.shutdown, daemon=True)
        thread.start()
        thread.join(_SHUTDOWN_TIMEOUT_S)

    def wrap_streams(self, methods: Sequence[UnaryMethod | StreamMethod]) -> list[Any]:
        """Returns the methods with the streaming ones wrapped in spans. `trace_calls` handles unary
        calls.
        """
        return [
            StreamMethod(method.path, partial(self._open_traced_stream, method))
            if isinstance(method, StreamMethod)
            else method
            for method in methods
        ]

    def trace_calls(self, path: bytes, calls: list[UnaryCall]) -> list[UnaryCall]:
        """Starts spans for a batch of unary calls, and returns the calls.

        A sampled call gets a wrapped connection, which ends the span when the response is sent.
        """
        if not self._samples_root_spans:
            last: RequestHeaders | None = None
            # Only calls with a traceparent header can be sampled, so skip a batch that has none.
            # Consecutive calls mostly share one headers object, which is checked only once.
            for _, _, head, _ in calls:
                if head is not last:
                    last = head
                    if _TRACEPARENT_HEADER in head.metadata:
                        break
            else:
                return calls
        return [self._trace_call(path, call) for call in calls]

    def _trace_call(self, path: bytes, call: UnaryCall) -> UnaryCall:
        connection, stream_id, head, message = call
        span = self._start_span(path, head, connection)
        if span is None:
            return call
        return ObservedClient(connection, partial(_end_call_span, span)), stream_id, head, message

    def _open_traced_stream(self, method: StreamMethod, stream: ServerStream) -> StreamHandler:
        span = self._start_span(method.path.encode(), stream.head, stream.connection)
        if span is None:
            return method.open(stream)
        return _TracedStreamHandler(stream, span, method.open(_TracedStream(stream, span)))

    def _start_span(
        self, path: bytes, head: RequestHeaders, connection: ClientIdentity
    ) -> Span | None:
        """Starts a span for a call; returns None if the call is not sampled."""
        parent = head.metadata.get(_TRACEPARENT_HEADER)
        if parent is None:
            if not self._samples_root_spans:
                return None
        elif parent.endswith(_NOT_SAMPLED_SUFFIX):
            return None
        name = path[1:].decode()
        attributes: dict[str, str | int] = {"rpc.system.name": "grpc", "rpc.method": name}
        # A call through the JSON gateway has no socket of its own, and so no local address.
        local = getattr(connection, "local", None)
        if local is not None:
            attributes["server.address"], attributes["server.port"] = local
        span = self._tracer.start_span(
            name, self._parent_context(head.metadata), SpanKind.SERVER, attributes
        )
        return span if span.is_recording() else None

    def _parent_context(self, metadata: Mapping[bytes, bytes]) -> Context:
        carrier = {
            name.decode(): metadata[name].decode("latin-1")
            for name in (_TRACEPARENT_HEADER, _TRACESTATE_HEADER)
            if name in metadata
        }
        return self._propagator.extract(carrier, Context())


def _end_span(span: Span, code: int, message: str = "") -> None:
    span.set_attribute("rpc.response.status_code", Code(code).name)
    if code in _SPAN_ERROR_CODES:
        span.set_status(StatusCode.ERROR, message)
    span.end()


def _end_call_span(span: Span, response: bytes | Status | None) -> None:
    """Ends a call's span with the status of its response."""
    if isinstance(response, Status):
        _end_span(span, response.code, response.message)
    else:
        _end_span(span, Code.OK)


class _TracedStream:
    """Wraps a server stream, and ends its span when the service finishes the stream."""

    __slots__ = ("_span", "_stream", "connection", "head", "send", "send_with_common_suffix")

    def __init__(self, stream: ServerStream, span: Span) -> None:
        self._stream = stream
        self._span = span
        self.head = stream.head
        self.connection = stream.connection
        self.send = stream.send
        self.send_with_common_suffix = stream.send_with_common_suffix

    def finish(self, status: Status | None = None) -> None:
        if self.closed or self.final_status is not None:
            return
        _end_call_span(self._span, status)
        self._stream.finish(status)

    @property
    def response_slot(self) -> ResponseSlot | None:
        return self._stream.response_slot

    @property
    def closed(self) -> bool:
        return self._stream.closed

    @property
    def final_status(self) -> object | None:
        return self._stream.final_status

    @property
    def congested(self) -> bool:
        return self._stream.congested


class _TracedStreamHandler:
    """Passes a stream's events to the service, and ends the span when the client ends the call."""

    def __init__(self, stream: ServerStream, span: Span, handler: StreamHandler) -> None:
        self._stream = stream
        self._span = span
        self._handler = handler
        self.message = handler.message
        self.half_closed = handler.half_closed
        self.writable = handler.writable

    def closed(self) -> None:
        # A stream of the JSON gateway has no `code` attribute, and counts as cancelled.
        code = getattr(self._stream, "code", Code.CANCELLED)
        _end_span(self._span, code)
        self._handler.closed()
