"""A real follower with a `ReadIndexBatcher`, whose leader is the test. It needs virtual time."""

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final

from rusd.node.linearizable_read import ReadCallback, ReadIndexBatcher
from rusd.node.replica import Replica
from rusd.raft.message import (
    ConfState,
    Entry,
    HardState,
    InitialState,
    Message,
    MessageKind,
    RaftConfig,
    ReadState,
    Snapshot,
)
from rusd.raft.raw_node import RawNode
from rusd.statemachine.entry import EntryRequest, RequestKind, encode
from rusd.storage.wal import Wal
from tests.support.limits import SMALL_WAL
from tests.support.node.virtual_time import now

READ_TIMEOUT_S: Final = 2
_UNCOMMITTED: Final = {2: RequestKind.PUT, 3: RequestKind.PUT, 4: RequestKind.LEASE_REVOKE}


class ReadingFollower:
    """Member 1, which has applied entry 1. The entries 2 and 3 write keys, and 4 does not."""

    def __init__(self, wal: Wal) -> None:
        entries = tuple(
            Entry(1, index, encode([EntryRequest(kind, b"")], 2, index))
            for index, kind in _UNCOMMITTED.items()
        )
        snapshot = Snapshot(1, 1, ConfState((1, 2, 3), (4,)))
        raw = RawNode(RaftConfig(1, bytes), InitialState(snapshot, HardState(1, 0, 1), entries))
        self.replica = Replica(raw, wal, 0, self._fail)
        self.replica.start(self, self, self)
        self.batcher = ReadIndexBatcher(self.replica, READ_TIMEOUT_S)
        self.is_stalled = False
        self.requests: list[tuple[float, Message]] = []
        """The time and message of each ReadIndex request."""
        self.outcomes: list[tuple[str, type[Exception] | None]] = []
        self.heartbeat()

    def read(self, name: str) -> ReadCallback:
        """Returns a callback that adds its result to `outcomes`."""
        return lambda error: self.outcomes.append((name, None if error is None else type(error)))

    def heartbeat(self, commit: int = 1, leader: int = 2) -> None:
        self.replica.receive([Message(MessageKind.HEARTBEAT, 1, leader, 1, commit=commit)])

    def lose_leader(self) -> None:
        self.replica.report_member_exited(self.replica.leader)

    def confirm(self, index: int = 1, request: int = -1) -> None:
        """Responds to one of `requests`, without advancing the commit index."""
        for callback in self.replica.on_read_index:
            callback(ReadState(index, self.requests[request][1].context))

    # The replica's network, state machine and proposer.

    def send(self, messages: Sequence[Message], /) -> None:
        self.requests += [(now(), x) for x in messages if x.kind == MessageKind.READ_INDEX]

    def is_write_stalled(self) -> bool:
        return self.is_stalled

    def before_apply(self, _entry: Entry, /) -> bool:
        return False

    def _ignore(self, *_: object) -> None:
        pass

    apply = send_snapshot = disconnect = schedule_flush = on_snapshot_installed = _ignore

    def _fail(self, error: Exception) -> None:
        raise error


@contextmanager
def reading_follower(directory: Path) -> Iterator[ReadingFollower]:
    with closing(Wal(directory / "wal", limits=SMALL_WAL)) as wal:
        follower = ReadingFollower(wal)
        with closing(follower.replica):
            yield follower
