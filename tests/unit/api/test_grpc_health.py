"""The standard gRPC health service."""

from rusd.api import errors
from rusd.api.grpc_health import HealthService
from rusd.pb.health_pb2 import HealthCheckRequest, HealthCheckResponse
from tests.support.api.fakes import RecordedStream, only_stream


def test_health_watch_reports_shutdown_only_for_the_whole_member() -> None:
    service = HealthService()
    known, unknown, gone = streams = [RecordedStream() for _ in range(3)]
    for stream, name in (known, ""), (unknown, "other"), (gone, ""):
        handler = only_stream(service.rpcs()[1:]).open(stream.stream)
        handler.message(HealthCheckRequest(service=name).SerializeToString())
    handler.closed()
    service.stop()
    assert [[HealthCheckResponse.FromString(x).status for x in each.sent] for each in streams] == [
        [HealthCheckResponse.SERVING, HealthCheckResponse.NOT_SERVING],
        [HealthCheckResponse.SERVICE_UNKNOWN],
        [HealthCheckResponse.SERVING],
    ]
    assert known.final_statuses == unknown.final_statuses == [errors.STOPPED]


def test_health_watch_that_fails_on_a_second_request_is_forgotten() -> None:
    service = HealthService()
    client = RecordedStream()
    handler = only_stream(service.rpcs()[1:]).open(client.stream)
    for message in b"", b"\xff":
        handler.message(message)
    assert (client.final_statuses, service.watch_streams) == ([errors.MALFORMED_REQUEST], set())
