"""A member is upgraded to a release that knows one feature level more, and that is finalized."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

from rusd.api.errors import LEASE_NOT_FOUND, NOT_FINALIZED
from rusd.node.environment import REAL
from rusd.pb.rpc_pb2 import CompactionRequest, CompactionResponse, PutRequest, PutResponse
from rusd.raft.message import Message, MessageKind
from rusd.runtime import feature_levels
from rusd.runtime.feature_levels import LEVEL
from tests.unit.running import running

NEXT = LEVEL + 1
UPGRADED = replace(REAL, level=NEXT)
WITH_LEASE = PutRequest(key=b"a", value=b"1", lease=7)
"""There is no such lease."""


@contextmanager
def new_in_the_next_level(name: str) -> Iterator[None]:
    with patch.object(feature_levels, "SINCE", {**feature_levels.SINCE, name: NEXT}):
        yield


async def test_an_entry_of_the_next_level_is_refused_before(tmp_path: Path) -> None:
    with new_in_the_next_level("entry COMPACT"):
        async with running(tmp_path):
            pass
        async with running(tmp_path, environment=UPGRADED) as member:
            await member.ask(PutRequest(key=b"a", value=b"1"))
            assert await member.ask(CompactionRequest(revision=2)) == NOT_FINALIZED
            await member.finalization.finalize()
            assert isinstance(await member.ask(CompactionRequest(revision=2)), CompactionResponse)


async def test_a_field_of_the_next_level_has_no_meaning_before(tmp_path: Path) -> None:
    """Also not when the entry is applied again after the upgrade."""
    with new_in_the_next_level("field etcdserverpb.PutRequest.lease"):
        async with running(tmp_path / "member") as member:
            assert isinstance(await member.ask(WITH_LEASE), PutResponse)
            killed = member.crash_copy(tmp_path / "killed")
        async with running(killed, environment=UPGRADED) as member:
            assert member.keyspace.revision == 2
            assert isinstance(await member.ask(WITH_LEASE), PutResponse)
            await member.finalization.finalize()
            assert await member.ask(WITH_LEASE) == LEASE_NOT_FOUND


async def test_a_message_of_the_next_level_is_not_sent_before(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        sent: list[Message] = []
        message = Message(MessageKind.HEARTBEAT, to=9, sender=1)
        with patch.object(member.peers, "send", sent.extend):
            for held_back in ((), (MessageKind.HEARTBEAT,), (MessageKind.APPEND,)):
                member.connections.hold_back(held_back)
                member.connections.send([message])
    assert sent == [message, message]
