"""A member's admission interceptor in front of stub methods that respond with the caller's name."""

import logging
from typing import Any, Final, cast

from rusd.api.authenticator import Authenticator, identity_of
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
from tests.unit.api.fakes import Handler, RecordedStream
from tests.unit.running import Recorder, Running

PUT, RANGE = "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range"
STATUS = "/etcdserverpb.Maintenance/Status"
DEFRAGMENT = "/etcdserverpb.Maintenance/Defragment"
AUTHENTICATE = "/etcdserverpb.Auth/Authenticate"
SECRET = "/etcdserverpb.Later/NotInTheTable"
WATCH, SNAPSHOT = "/etcdserverpb.Watch/Watch", "/etcdserverpb.Maintenance/Snapshot"

WITHOUT: Final[dict[bytes, bytes]] = {}
"""The metadata of a call without a token that does not require a leader."""
SERVED: Final = b"served"
"""The stub methods' response to an anonymous caller."""
ELECTION_TIMEOUT: Final = 0.05


class Gated:
    """Stub methods behind a member's admission interceptor."""

    def __init__(self, member: Running) -> None:
        self.opened: list[Handler] = []
        paths = (PUT, RANGE, STATUS, DEFRAGMENT, AUTHENTICATE, SECRET)
        self.turn = BatchDispatcher(
            [UnaryMethod(path, self._handle) for path in paths], logging.getLogger()
        )
        self.identities = Authenticator(
            member.authorizer, member.auth_applier, member.replica, self.turn.requeue
        )
        self.gate = AdmissionInterceptor(
            member.replica,
            member.reads,
            member.membership,
            self.identities,
            self.turn,
            ELECTION_TIMEOUT,
        )
        streams = self.gate.intercept_streams(
            [StreamMethod(path, self._open) for path in (WATCH, SNAPSHOT)]
        )
        self.streams = {each.path: cast(StreamMethod, each) for each in streams}

    @staticmethod
    def _handle(calls: list[UnaryCall]) -> None:
        for connection, tag, _, _ in calls:
            identity = identity_of(connection)
            connection.reply(tag, SERVED if identity is None else identity.user.encode())

    def _open(self, _: ServerStream) -> StreamHandler:
        self.opened.append(Handler())
        return self.opened[-1]

    def open(self, path: str, metadata: dict[bytes, bytes]) -> tuple[RecordedStream, StreamHandler]:
        client = RecordedStream(metadata)
        return client, self.streams[path].open(client.stream)

    def start(
        self, path: str, message: bytes, *metadata: dict[bytes, bytes], name: str | None = None
    ) -> Recorder:
        """Starts one call per metadata in a single batch. `name` is the client
        certificate's name.
        """
        recorder = Recorder()
        recorder.common_name = name
        for tag, each in enumerate(metadata):
            call = cast(UnaryCall, (recorder, tag, RequestHeaders(path.encode(), each), message))
            self.turn.batches[path.encode()].append(call)
        self.turn.wake()
        return recorder

    async def call(
        self, path: str, message: bytes, *metadata: dict[bytes, bytes], name: str | None = None
    ) -> list[Any]:
        """Makes a batch of calls like `start`, and returns their results."""
        recorder = self.start(path, message, *metadata, name=name)
        return [await recorder.answer(tag) for tag in range(len(metadata))]
