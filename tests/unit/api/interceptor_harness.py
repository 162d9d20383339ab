"""A member's gate, and behind it methods that answer with the name of their caller."""

import logging
from typing import Any, Final, cast

from rusd.api.authenticator import Identities, identity_of
from rusd.api.interceptors import Gate
from rusd.wire.dispatcher import Turn
from rusd.wire.service import (
    Call,
    RequestHead,
    ServerStream,
    StreamHandler,
    StreamMethod,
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
"""Headers of a client that asks for nothing special."""
SERVED: Final = b"served"
"""The answer to a caller without a name."""
ELECTION_TIMEOUT: Final = 0.05


class Gated:
    """A member's methods behind its gate."""

    def __init__(self, member: Running) -> None:
        self.opened: list[Handler] = []
        paths = (PUT, RANGE, STATUS, DEFRAGMENT, AUTHENTICATE, SECRET)
        self.turn = Turn([UnaryMethod(path, self._handle) for path in paths], logging.getLogger())
        self.identities = Identities(member.rights, member.authority, member.replica, self.turn.add)
        self.gate = Gate(
            member.replica,
            member.reads,
            member.membership,
            self.identities,
            self.turn,
            ELECTION_TIMEOUT,
        )
        streams = self.gate.guard([StreamMethod(path, self._open) for path in (WATCH, SNAPSHOT)])
        self.streams = {each.path: cast(StreamMethod, each) for each in streams}

    @staticmethod
    def _handle(calls: list[Call]) -> None:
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
        """Makes calls that arrive together, from a client with a name in its certificate."""
        recorder = Recorder()
        recorder.common_name = name
        for tag, each in enumerate(metadata):
            call = cast(Call, (recorder, tag, RequestHead(path.encode(), each), message))
            self.turn.batches[path.encode()].append(call)
        self.turn.wake()
        return recorder

    async def call(
        self, path: str, message: bytes, *metadata: dict[bytes, bytes], name: str | None = None
    ) -> list[Any]:
        """The answers to calls that arrive together."""
        recorder = self.start(path, message, *metadata, name=name)
        return [await recorder.answer(tag) for tag in range(len(metadata))]
