"""A member's admission interceptor in front of stub methods that respond with the caller's name."""

import logging
from typing import Any, Final, cast

from rusd.api.authenticator import Authenticator
from rusd.api.interceptors import AdmissionInterceptor
from rusd.wire.dispatcher import BatchDispatcher
from rusd.wire.service import (
    RequestHeaders,
    ServerStream,
    StreamHandler,
    StreamMethod,
    UnaryCall,
    UnaryMethod,
)
from tests.support.api.fakes import RecordedStream, RecordingStreamHandler
from tests.support.inprocess_member import ResponseRecorder, RunningMember

PUT = "/etcdserverpb.KV/Put"
RANGE = "/etcdserverpb.KV/Range"
STATUS = "/etcdserverpb.Maintenance/Status"
DEFRAGMENT = "/etcdserverpb.Maintenance/Defragment"
AUTHENTICATE = "/etcdserverpb.Auth/Authenticate"
UNLISTED_METHOD = "/etcdserverpb.Later/NotInTheTable"
WATCH = "/etcdserverpb.Watch/Watch"
SNAPSHOT = "/etcdserverpb.Maintenance/Snapshot"
HEALTH_WATCH = "/grpc.health.v1.Health/Watch"

NO_METADATA: Final[dict[bytes, bytes]] = {}
"""The metadata of a call without a token that does not require a leader."""
SERVED: Final = b"served"
"""The stub methods' response to an anonymous caller."""
ELECTION_TIMEOUT_S: Final = 0.05


class InterceptorHarness:
    """Stub methods behind a member's admission interceptor."""

    def __init__(
        self, member: RunningMember, election_timeout_s: float = ELECTION_TIMEOUT_S
    ) -> None:
        self.opened_handlers: list[RecordingStreamHandler] = []
        paths = (PUT, RANGE, STATUS, DEFRAGMENT, AUTHENTICATE, UNLISTED_METHOD)
        self.dispatcher = BatchDispatcher(
            [UnaryMethod(path, self._handle) for path in paths], logging.getLogger()
        )
        self.authenticator = Authenticator(
            member.storage.authorizer,
            member.storage.auth_applier,
            member.replica,
            member.consensus.read_barrier,
            member.consensus.availability,
            self.dispatcher.requeue,
            member.environment.now,
        )
        self.authenticator.register({x.path: x.access for x in member.services.rpcs.values()})
        self.interceptor = AdmissionInterceptor(
            member.replica,
            member.consensus.read_barrier,
            member.membership,
            self.authenticator,
            member.consensus.availability,
            self.dispatcher,
            election_timeout_s,
        )
        streams = self.interceptor.intercept_streams(
            [StreamMethod(path, self._open) for path in (WATCH, SNAPSHOT, HEALTH_WATCH)]
        )
        self.streams = {each.path: cast(StreamMethod, each) for each in streams}

    @staticmethod
    def _handle(calls: list[UnaryCall]) -> None:
        for connection, tag, _, _ in calls:
            identity = connection.identity
            connection.reply(tag, SERVED if identity is None else identity.user.encode())

    def _open(self, _: ServerStream) -> StreamHandler:
        self.opened_handlers.append(RecordingStreamHandler())
        return self.opened_handlers[-1]

    def open(self, path: str, metadata: dict[bytes, bytes]) -> tuple[RecordedStream, StreamHandler]:
        client = RecordedStream(metadata)
        return client, self.streams[path].open(client.stream)

    def start(
        self, path: str, message: bytes, *metadata: dict[bytes, bytes], name: str | None = None
    ) -> ResponseRecorder:
        """Starts one call per metadata in a single batch. `name` is the client
        certificate's name.
        """
        recorder = ResponseRecorder()
        recorder.common_name = name
        for tag, each in enumerate(metadata):
            call = cast(UnaryCall, (recorder, tag, RequestHeaders(path.encode(), each), message))
            self.dispatcher.batches[path.encode()].append(call)
        self.dispatcher.wake()
        return recorder

    async def call(
        self, path: str, message: bytes, *metadata: dict[bytes, bytes], name: str | None = None
    ) -> list[Any]:
        """Makes a batch of calls like `start`, and returns their results."""
        recorder = self.start(path, message, *metadata, name=name)
        return [await recorder.wait_response(tag) for tag in range(len(metadata))]
