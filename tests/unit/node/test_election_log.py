"""The leader changes that member 1 records, and the reasons that it gives."""

from typing import Any
from unittest.mock import AsyncMock

import pytest

from rusd.node.election_log import ElectionLog
from rusd.pb.overview_pb2 import Election
from tests.support.node.scripted import ScriptedPeers, ScriptedReplica


def election_log(replica: Any) -> ElectionLog:
    """Returns the log of a member that reaches every peer except 9."""
    peers: Any = ScriptedPeers(AsyncMock())
    return ElectionLog(replica, peers, lambda: 77.5)


@pytest.mark.parametrize(
    ("previous", "leader", "transfer_reason", "reason", "is_transfer"),
    [
        (0, 1, None, "", False),
        (2, 1, b"is stopping\xff", "is stopping\ufffd", True),
        (2, 1, b"", "", True),
        (2, 3, b"lost this election", "", False),
        (9, 3, None, "was unreachable", False),
        (9, 1, None, "was unreachable", False),
        (2, 1, None, "sent no heartbeats", False),
        (1, 1, None, "had lost its quorum", False),
        (1, 2, None, "", False),
    ],
)
async def test_election_is_recorded_with_its_reason(
    previous: int, leader: int, transfer_reason: bytes | None, reason: str, is_transfer: bool
) -> None:
    replica = ScriptedReplica()
    log = election_log(replica)
    replica.elect(previous)
    replica.raw.transfer_reason = transfer_reason
    replica.elect(leader)
    assert log.recent[-1] == Election(
        time=77, term=3, leader=leader, previous=previous, reason=reason, is_transfer=is_transfer
    )


async def test_only_the_last_witnessed_elections_are_kept() -> None:
    replica = ScriptedReplica()
    log = election_log(replica)
    for leader, terms in (2, 0), (0, 1), (3, 0), (0, 0), (3, 0):
        replica.elect(leader, terms)
    assert list(log.recent) == [Election(time=77, term=2, leader=3, previous=2)]
    for _ in range(20):
        replica.elect(2)
    assert [each.term for each in log.recent] == list(range(3, 23))


async def test_election_in_the_first_term_is_recorded() -> None:
    replica = ScriptedReplica()
    log = election_log(replica)
    replica.elect(1, terms=0)
    assert list(log.recent) == [Election(time=77, term=1, leader=1)]
