"""Tests that a lagging follower gets entries from the leader's WAL, or else a snapshot."""

from pathlib import Path

import pytest

from rusd.node.wal_reader import WalReader
from rusd.raft.message import MessageKind
from rusd.runtime.log import NULL_LOGGER
from tests.support.node.scripted_member import ScriptedMember, settle


@pytest.mark.parametrize(
    ("problem", "indexes", "first_retained"),
    [("none", [2, 3], 2), ("deleted", [], 4), ("released and deleted", [], 3)],
)
async def test_follower_gets_the_compacted_entries_from_the_wal_or_a_snapshot(
    tmp_path: Path, problem: str, indexes: list[int], first_retained: int
) -> None:
    with ScriptedMember(tmp_path) as member:
        raw = member.raw
        reader = WalReader(member.replica, member.wal, member.environment, NULL_LOGGER)
        member.replica.on_load_request.append(reader.start_read)
        await member.win_election()
        raw.propose([b"compacted", b"in memory"])
        member.acknowledge(2)
        await member.fsync()
        raw.compact(3)
        member.sent.clear()
        member.receive(MessageKind.APPEND_REPLY, 3, index=1)
        if "released" in problem:
            raw.release(2)
        if "deleted" in problem:
            for path in member.wal.directory.glob("*.log"):
                path.unlink()
        await settle()
        appends = [each for each in member.take_sent(MessageKind.APPEND) if each.entries]
        assert [entry.index for each in appends[:1] for entry in each.entries] == indexes
        assert raw.first_retained_index == first_retained
        assert len(member.sent_snapshots) == (0 if indexes else 1)
