"""The declaration of an RPC. Authentication, the audit log and the JSON gateway all read it."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import partial
from typing import Any

from google.protobuf.descriptor import MethodDescriptor

from rusd.api.batch import BatchHandler, handle_each
from rusd.api.method_permissions import Access, check_access_level
from rusd.api.pipeline import Pipeline, Read
from rusd.pb.pool import POOL
from rusd.wire.service import (
    AuthIdentity,
    ServerStream,
    StreamHandler,
    StreamMethod,
    UnaryMethod,
)
from rusd.wire.streamed_call import StreamedCall


class Audit(Enum):
    """Which calls of an RPC the audit log records."""

    ALL = auto()
    DENIALS = auto()
    """Only the calls that fail authentication or a permission check."""


@dataclass(frozen=True, slots=True)
class Streaming:
    """The handler of an RPC that manages its streams itself."""

    open: Callable[[ServerStream], StreamHandler]


@dataclass(frozen=True, slots=True)
class Rpc:
    """A gRPC method of `protos/`, with everything that a member must know to serve it."""

    path: str
    """Such as "/etcdserverpb.KV/Put"."""
    handler: Read[Any] | BatchHandler | Streaming
    """Prefer a `Read` for whatever returns data: it gets back-pressure and cancellation."""
    access: Access
    audit: Audit
    route: str = ""
    """The JSON gateway's path below /v3/, such as "kv/put"; empty for none."""
    legacy_route: str = ""
    """A second path that etcd also serves."""

    @property
    def descriptor(self) -> MethodDescriptor:
        """The message types and streaming modes. Raises KeyError if no imported proto has them."""
        _, service, name = self.path.split("/")
        method: MethodDescriptor = POOL.FindServiceByName(service).methods_by_name[name]
        return method

    def bind(self, pipeline: Pipeline) -> UnaryMethod | StreamMethod:
        """Returns the method for the gRPC server. `pipeline` serves it if it is a `Read`."""
        handler = self.handler
        if isinstance(handler, Streaming):
            return StreamMethod(self.path, handler.open)
        if not isinstance(handler, Read):
            return UnaryMethod(self.path, handler)

        def authorize(identity: AuthIdentity | None, request: object) -> None:
            check_access_level(pipeline.authenticator.authorizer, self.access, identity)
            handler.authorize(identity, request)

        serve = partial(pipeline.read, replace(handler, authorize=authorize))
        if self.descriptor.server_streaming:
            return StreamMethod(self.path, partial(StreamedCall, serve))
        return UnaryMethod(self.path, partial(handle_each, serve))
