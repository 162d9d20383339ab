"""Lists every gRPC method in `protos/`, and builds callables for them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from google.protobuf.descriptor import Descriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from rusd.pb import (
    election_pb2,
    health_pb2,
    insight_pb2,
    lock_pb2,
    login_pb2,
    overview_pb2,
    quota_pb2,
    rpc_pb2,
    settings_pb2,
    standby_pb2,
)

if TYPE_CHECKING:
    import grpc


class GrpcMethod(NamedTuple):
    """A gRPC method: its path, message types and streaming modes."""

    path: str
    request: type[Message]
    response: type[Message]
    streams_requests: bool
    streams_responses: bool

    @property
    def name(self) -> str:
        """The method name without its service, such as `Put`."""
        return self.path.rpartition("/")[2]

    @property
    def request_descriptor(self) -> Descriptor:
        """The protobuf descriptor of the request message."""
        return cast(Descriptor, self.request.DESCRIPTOR)

    def bind(self, channel: grpc.Channel) -> Any:
        """Returns a callable for this method on `channel`, like that of a generated stub."""
        names = {False: "unary", True: "stream"}
        make_callable = getattr(
            channel, f"{names[self.streams_requests]}_{names[self.streams_responses]}"
        )
        return make_callable(
            self.path,
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=self.response.FromString,
        )


METHODS: Final = {
    method.path: method
    for file in (
        rpc_pb2,
        lock_pb2,
        election_pb2,
        health_pb2,
        insight_pb2,
        login_pb2,
        overview_pb2,
        quota_pb2,
        settings_pb2,
        standby_pb2,
    )
    for service in file.DESCRIPTOR.services_by_name.values()
    for each in service.methods
    for method in (
        GrpcMethod(
            f"/{service.full_name}/{each.name}",
            GetMessageClass(each.input_type),
            GetMessageClass(each.output_type),
            each.client_streaming,
            each.server_streaming,
        ),
    )
}
"""All gRPC methods, by path."""

UNARY_METHODS: Final = {
    method.request: method
    for method in METHODS.values()
    if not method.streams_requests and not method.streams_responses
}
"""The unary gRPC methods, by request class."""
WATCH_METHOD: Final = METHODS["/etcdserverpb.Watch/Watch"]
KEEP_ALIVE_METHOD: Final = METHODS["/etcdserverpb.Lease/LeaseKeepAlive"]
