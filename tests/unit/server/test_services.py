"""Behaviour that all gRPC methods of a member share."""

from pathlib import Path

from rusd.api import errors
from rusd.wire.service import UnaryMethod
from tests.unit.api.fakes import RecordedStream
from tests.unit.running import Recorder, call, called_inside, running


async def test_what_is_no_message_fails_alone(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        called_inside(member.services, member.log)
        for method in member.services.methods:
            if isinstance(method, UnaryMethod):
                caller = Recorder()
                method.handle([call(caller, 1, b"\xff\xff")])
                assert await caller.answer() == errors.MALFORMED_REQUEST, method.path
            else:
                stream = RecordedStream()
                method.open(stream.stream).message(b"\xff\xff")
                assert stream.ended == [errors.MALFORMED_REQUEST], method.path
