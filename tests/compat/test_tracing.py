"""Compares the spans that an OpenTelemetry collector receives from etcd and from rusd."""

import os
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent import futures
from dataclasses import dataclass, field
from pathlib import Path

import grpc
import pytest
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2 as collector
from opentelemetry.proto.collector.trace.v1.trace_service_pb2_grpc import (
    TraceServiceServicer,
    add_TraceServiceServicer_to_server,
)
from opentelemetry.proto.trace.v1.trace_pb2 import Span, Status

from rusd.pb import rpc_pb2 as rpc
from tests.conftest import StartMember
from tests.support.compat.client import CompatClient
from tests.support.members import Member, rusd_command
from tests.support.timing import time_limit

TIMEOUT_S = 30.0
TRACE_ID = "0af7651916cd43dd8448eb211c80319c"
PARENT_SPAN_ID = "b7ad6b7169203331"
SAMPLED = (("traceparent", f"00-{TRACE_ID}-{PARENT_SPAN_ID}-01"),)
NOT_SAMPLED = (("traceparent", f"00-{TRACE_ID}-{PARENT_SPAN_ID}-00"),)
LONG_FINAL_EXPORT_COMMAND = (
    sys.executable,
    "-c",
    "from rusd.cli import main; from rusd.server import tracing; "
    "assert tracing._SHUTDOWN_TIMEOUT_S; tracing._SHUTDOWN_TIMEOUT_S = 20; main()",
)
"""Starts rusd with more than two seconds to export the remaining spans at shutdown."""


@dataclass
class SpanCollector(TraceServiceServicer):
    """An OTLP trace collector that stores the spans it receives."""

    port: int = 0
    spans: list[Span] = field(default_factory=list)
    resource: dict[str, str] = field(default_factory=dict)
    _changed: threading.Condition = field(default_factory=threading.Condition)

    def Export(  # noqa: N802 - gRPC's name
        self, request: collector.ExportTraceServiceRequest, _context: grpc.ServicerContext
    ) -> collector.ExportTraceServiceResponse:
        with self._changed:
            for resource in request.resource_spans:
                for attribute in resource.resource.attributes:
                    self.resource[attribute.key] = attribute.value.string_value
                for scope in resource.scope_spans:
                    # etcd also reports spans for its internal steps.
                    self.spans += [
                        each for each in scope.spans if each.kind == Span.SPAN_KIND_SERVER
                    ]
            self._changed.notify_all()
        return collector.ExportTraceServiceResponse()

    def wait(self, count: int) -> list[Span]:
        """Waits until at least `count` spans have arrived, and returns all spans."""
        with self._changed:
            assert self._changed.wait_for(lambda: len(self.spans) >= count, TIMEOUT_S)
        return self.spans


@pytest.fixture(name="collectors")
def two_collectors() -> Iterator[list[SpanCollector]]:
    """Two running collectors, one for each server."""
    servers = []
    collectors = []
    for _ in range(2):
        span_collector = SpanCollector()
        server = grpc.server(futures.ThreadPoolExecutor(2))
        # OpenTelemetry's generated gRPC code has no annotations.
        add_TraceServiceServicer_to_server(span_collector, server)
        span_collector.port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        servers.append(server)
        collectors.append(span_collector)
    yield collectors
    for server in servers:
        server.stop(0)


def tracing_flags(span_collector: SpanCollector, rate: int, prefix: str = "") -> list[str]:
    """Returns the flags that enable tracing. Before etcd 3.6, their names need a `prefix`."""
    return [
        f"--{prefix}enable-distributed-tracing",
        f"--{prefix}distributed-tracing-address=127.0.0.1:{span_collector.port}",
        f"--{prefix}distributed-tracing-instance-id=one",
        f"--{prefix}distributed-tracing-sampling-rate={rate}",
    ]


def make_traced_calls(member: Member) -> int:
    """Makes successful and failing calls, one of them marked as not sampled.

    Returns the number of spans expected at a sampling rate of 100%.
    """
    client = CompatClient(member.channel())
    client.call("Put", rpc.PutRequest(key=b"k"), SAMPLED)
    client.call("Range", rpc.RangeRequest(key=b"k"), NOT_SAMPLED)
    client.call("Range", rpc.RangeRequest(key=b"k"))
    client.call("Put", rpc.PutRequest(key=b"k", lease=99), SAMPLED)
    client.call("Put", rpc.PutRequest(), SAMPLED)
    client.call("LeaseRevoke", rpc.LeaseRevokeRequest(ID=99), SAMPLED)
    client.call("Range", rpc.RangeRequest(key=b"k"), (("traceparent", "nonsense"),))
    stream = client.watch_stream(metadata=SAMPLED)
    stream.send(rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"k")))
    assert stream.await_controls(0, 1)
    stream.close()
    client.close()
    return 7


def normalize_span(span: Span, member: Member) -> tuple[object, ...]:
    """Returns the parts of a span that must be equal on both servers."""
    attributes = {
        each.key: each.value.string_value or each.value.int_value for each in span.attributes
    }
    assert attributes.pop("server.port") == member.port
    assert 0 < span.start_time_unix_nano <= span.end_time_unix_nano
    parent = span.parent_span_id.hex()
    trace = span.trace_id.hex() if parent else ""
    return span.name, span.kind, trace, parent, sorted(attributes.items())


def test_spans_match_etcd(
    collectors: list[SpanCollector],
    start_member: StartMember,
    etcd37_command: Sequence[str],
    subject_command: Sequence[str],
    request: pytest.FixtureRequest,
) -> None:
    """Compares span names, parents, attributes and the service's resource attributes."""
    seen = []
    prefixes = ("", "experimental-" if request.config.getoption("--subject") == "etcd" else "")
    for span_collector, command, prefix in zip(
        collectors, (etcd37_command, subject_command), prefixes, strict=True
    ):
        member = start_member(command, *tracing_flags(span_collector, 1_000_000, prefix))
        count = make_traced_calls(member)
        spans = span_collector.wait(count)
        member.stop()
        assert len(spans) == count
        seen.append(sorted(normalize_span(span, member) for span in spans))
    assert seen[1] == seen[0]
    resources = [
        {name: span_collector.resource[name] for name in ("service.name", "service.instance.id")}
        for span_collector in collectors
    ]
    assert resources[0] == resources[1] == {"service.name": "etcd", "service.instance.id": "one"}


def test_zero_sampling_rate_traces_only_sampled_parents(
    collectors: list[SpanCollector], start_member: StartMember
) -> None:
    """This suits kube-apiserver, which samples itself. A server error sets the span's status."""
    span_collector = collectors[0]
    flags = (*tracing_flags(span_collector, 0), "--initial-cluster-bootstrap=quorum")
    member = start_member(LONG_FINAL_EXPORT_COMMAND, *flags)
    make_traced_calls(member)
    client = CompatClient(member.channel())
    stream = client.watch_stream(metadata=SAMPLED)
    stream.send(rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"k")))
    assert stream.await_controls(0, 1)
    span_collector.wait(5)
    member.stop()  # exports the remaining span
    spans = span_collector.wait(6)
    stream.close()
    client.close()
    assert {span.parent_span_id.hex() for span in spans} == {PARENT_SPAN_ID}
    assert len(spans) == 6
    (error_span,) = [span for span in spans if span.status.code == Status.STATUS_CODE_ERROR]
    assert error_span.name == "etcdserverpb.Watch/Watch"


def test_unreachable_collector_delays_neither_calls_nor_shutdown(
    start_member: StartMember, subject_command: Sequence[str]
) -> None:
    member = start_member(subject_command, *tracing_flags(SpanCollector(port=1), 1_000_000))
    make_traced_calls(member)
    start = time.monotonic()
    member.stop()
    assert time.monotonic() - start < time_limit(10)


def test_missing_tracing_extra_reports_what_to_install(tmp_path: Path) -> None:
    """The error is one line, without a traceback."""
    hidden = tmp_path / "hidden" / "opentelemetry"
    hidden.mkdir(parents=True)
    (hidden / "__init__.py").write_text("raise ImportError('no module named opentelemetry')\n")
    paths = [str(hidden.parent), *filter(None, [os.environ.get("PYTHONPATH")])]
    member = Member(
        rusd_command(),
        tmp_path / "member",
        ("--enable-distributed-tracing",),
        {"PYTHONPATH": os.pathsep.join(paths)},
    )
    member.launch()
    assert member.wait_exit(TIMEOUT_S) == 1
    last = member.log.splitlines()[-1]
    assert last.startswith("rusd: --enable-distributed-tracing needs an extra: pip install ")
    assert "Traceback" not in member.log
    assert not (member.data_dir / "member").exists()
