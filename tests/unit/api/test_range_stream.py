"""A RangeStream holds nothing while its client stalls, and then continues at its revision."""

import asyncio
from pathlib import Path

import pytest

from rusd.api import errors
from rusd.pb import rpc_pb2 as rpc
from rusd.wire.service import StreamHandler, StreamMethod
from tests.support.api.fakes import RecordedStream
from tests.support.inprocess_member import RunningMember, running, until

_KEYS = [b"k%02d" % number for number in range(20)]
_VALUE = bytes(200_000)


@pytest.fixture(autouse=True)
def no_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rusd.api.pipeline._MAX_STREAM_PAUSE_S", 0)


class StallingStream(RecordedStream):
    """Is congested after each message."""

    def send(self, *parts: bytes) -> None:
        super().send(*parts)
        self.congested = True


async def start(member: RunningMember, limit: int = 0) -> tuple[RecordedStream, StreamHandler]:
    await member.request_all(*(rpc.PutRequest(key=key, value=_VALUE) for key in _KEYS))
    (method,) = [each for each in member.services.methods if each.path.endswith("/RangeStream")]
    assert isinstance(method, StreamMethod)
    stream = StallingStream()
    handler = method.open(stream.stream)
    handler.message(rpc.RangeRequest(key=b"k", range_end=b"l", limit=limit).SerializeToString())
    await stream.messages(1)
    return stream, handler


async def read_after_stall(
    member: RunningMember, stream: RecordedStream, handler: StreamHandler
) -> None:
    await until(lambda: not member.services.pipeline.memory.reserved_bytes, "it holds nothing")
    count = len(stream.sent)
    stream.congested = False
    handler.writable()
    await until(lambda: len(stream.sent) > count or stream.final_statuses, "it continues")


@pytest.mark.medium
@pytest.mark.parametrize("limit", [0, 10])
async def test_stalled_range_stream_resumes_at_its_revision(tmp_path: Path, limit: int) -> None:
    async with running(tmp_path) as member:
        stream, handler = await start(member, limit)
        revision = member.keyspace.revision
        while not stream.final_statuses:
            await member.request(rpc.DeleteRangeRequest(key=_KEYS[-len(stream.sent)]))
            await member.request(rpc.PutRequest(key=_KEYS[8]))
            await member.request(rpc.PutRequest(key=b"k09+%d" % len(stream.sent)))
            await read_after_stall(member, stream, handler)
        assert stream.final_statuses == [None]
        merged = rpc.RangeStreamResponse.FromString(b"".join(stream.sent)).range_response
        assert [(kv.key, kv.value) for kv in merged.kvs] == [
            (key, _VALUE) for key in _KEYS[: limit or None]
        ]
        assert (merged.header.revision, merged.count, merged.more) == (revision, 20, limit > 0)


async def test_stalled_range_stream_does_not_hold_back_a_compaction(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        stream, handler = await start(member)
        await member.request(rpc.DeleteRangeRequest(key=b"k", range_end=b"l"))
        compaction = rpc.CompactionRequest(revision=member.keyspace.revision, physical=True)
        await asyncio.wait_for(member.request(compaction), 30)
        await read_after_stall(member, stream, handler)
        assert stream.final_statuses == [errors.COMPACTED]
