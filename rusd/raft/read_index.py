"""The leader's queue of ReadIndex requests that await confirmation by a quorum (thesis, 6.4).

The leader numbers the requests, heartbeats carry the latest number, and followers echo it. Once a
quorum has echoed N, all requests up to N are confirmed.
"""

from collections import deque
from typing import Final, NamedTuple

from rusd.raft import quorum
from rusd.raft.message import ConfState

_NUMBER_BYTES: Final = 8


class ReadIndexRequest(NamedTuple):
    """A ReadIndex request from `member`, with the leader's commit index at the time it arrived."""

    number: int
    commit: int
    member: int
    context: bytes


class ReadIndexQueue:
    """A leader's ReadIndex requests that no quorum has confirmed yet. Each gets a sequence number,
    which heartbeats carry and which is valid for one term only.
    """

    def __init__(self) -> None:
        self._last_number = 0
        self._waiting: deque[ReadIndexRequest] = deque()
        self._echoed_numbers: dict[int, int] = {}

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, commit: int, member: int, context: bytes) -> None:
        """Queues a request from `member` that arrived when the commit index was `commit`."""
        self._last_number += 1
        self._waiting.append(ReadIndexRequest(self._last_number, commit, member, context))

    def heartbeat_context(self) -> bytes:
        """Returns the context for the next read round: the sequence number of the newest ReadIndex
        request, or empty bytes if no request is waiting.
        """
        return self._last_number.to_bytes(_NUMBER_BYTES, "big") if self._waiting else b""

    def record_echo(self, member: int, context: bytes) -> None:
        """Records that `member` has responded to a heartbeat with this context."""
        number = int.from_bytes(context, "big")
        if self._echoed_numbers.get(member, 0) < number <= self._last_number:
            self._echoed_numbers[member] = number

    def take_confirmed(self, config: ConfState, leader_id: int) -> list[ReadIndexRequest]:
        """Removes and returns the reads that a quorum of `config` has confirmed."""
        if not self._waiting:
            return []
        self._echoed_numbers[leader_id] = self._last_number
        agreed = quorum.quorum_index(config, lambda member: self._echoed_numbers.get(member, 0))
        reads = []
        while self._waiting and self._waiting[0].number <= agreed:
            reads.append(self._waiting.popleft())
        return reads
