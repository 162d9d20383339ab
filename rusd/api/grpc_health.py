"""The standard gRPC health service. As in etcd, it knows only the empty service name, which stands
for the whole member.
"""

from typing import Final

from google.protobuf.message import DecodeError

from rusd.api import errors
from rusd.api.batch import each_request
from rusd.api.method_permissions import Access
from rusd.api.rpc import Audit, Rpc, Streaming
from rusd.pb.health_pb2 import HealthCheckRequest, HealthCheckResponse
from rusd.wire.grpc import Code, Status
from rusd.wire.service import ServerStream, StreamHandler, UnaryCall

_SERVICE: Final = "/grpc.health.v1.Health/"
_UNKNOWN_SERVICE: Final = Status(Code.NOT_FOUND, "unknown service")


def _encode_response(status: HealthCheckResponse.ServingStatus) -> bytes:
    return HealthCheckResponse(status=status).SerializeToString()


class HealthService:
    """Implements `grpc.health.v1.Health`. Reports SERVING until the member stops or its data
    diverges from the cluster's.
    """

    def __init__(self) -> None:
        self.status = HealthCheckResponse.SERVING
        self.watch_streams: set[_HealthWatchStream] = set()

    def rpcs(self) -> list[Rpc]:
        """Returns the service's RPCs."""
        check = each_request(HealthCheckRequest.FromString, self._check)
        return [
            Rpc(_SERVICE + "Check", check, Access.PUBLIC, Audit.DENIALS),
            Rpc(
                _SERVICE + "Watch", Streaming(self._open_watch_stream), Access.PUBLIC, Audit.DENIALS
            ),
        ]

    def _check(self, call: UnaryCall, request: HealthCheckRequest) -> None:
        client, tag, _, _ = call
        if request.service:
            client.fail(tag, _UNKNOWN_SERVICE)
        else:
            client.reply(tag, _encode_response(self.status))

    def set_not_serving(self) -> None:
        """Changes the status to NOT_SERVING, and notifies the watching clients."""
        self.status = HealthCheckResponse.NOT_SERVING
        for watch in self.watch_streams:
            watch.send_status()

    def stop(self) -> None:
        """Reports NOT_SERVING, and ends all Watch streams."""
        self.set_not_serving()
        for watch in list(self.watch_streams):
            watch.stop()

    def _open_watch_stream(self, stream: ServerStream) -> StreamHandler:
        return _HealthWatchStream(self, stream)


class _HealthWatchStream:
    """The handler of one Health.Watch stream."""

    def __init__(self, health: HealthService, stream: ServerStream) -> None:
        self._health = health
        self._stream = stream
        self._is_known_service = False

    def message(self, data: bytes) -> None:
        try:
            service = HealthCheckRequest.FromString(data).service
        except DecodeError:
            self.closed()
            self._stream.finish(errors.MALFORMED_REQUEST)
            return
        self._is_known_service = not service
        # For an unknown service name, gRPC's health protocol sends SERVICE_UNKNOWN and keeps the
        # stream open, because the service might become known later.
        status = (
            self._health.status if self._is_known_service else HealthCheckResponse.SERVICE_UNKNOWN
        )
        self._health.watch_streams.add(self)
        self._stream.send(_encode_response(status))

    def send_status(self) -> None:
        if self._is_known_service:
            self._stream.send(_encode_response(self._health.status))

    def stop(self) -> None:
        self._stream.finish(errors.STOPPED)

    def half_closed(self) -> None:
        pass

    def closed(self) -> None:
        self._health.watch_streams.discard(self)

    def writable(self) -> None:
        pass
