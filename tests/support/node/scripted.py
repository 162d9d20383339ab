"""Stand-ins for the Raft state and the peers of member 1, which a test sets directly.

Only components that are not compiled accept them.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from types import SimpleNamespace

from rusd.raft.message import ConfState
from rusd.raft.progress import Inflights, Progress, ProgressState
from rusd.statemachine.entry import RequestKind
from rusd.wire.service import Responder

COMMIT = 10
"""The initial commit index, up to which every member has the log."""


class ScriptedRaft:
    """The part of `RawNode` that the leader's duties use."""

    def __init__(self, voters: int, leader: int) -> None:
        self.id = 1
        self.term = 1
        self.leader = leader
        self.commit = self.last_index = COMMIT
        self.first_index = self.first_retained_index = 1
        self.transferee = self.ticks_since_quorum = 0
        self.transfer_reason: bytes | None = None
        self.conf_state = ConfState(tuple(range(1, voters + 1)))
        self.divergences_by_member: dict[int, object] = {}
        self.followers = {
            member: Progress(Inflights(1, 1), COMMIT + 1, COMMIT, state=ProgressState.REPLICATE)
            for member in self.conf_state.voters
        }
        self.pending: list[tuple[str, int, str]] = []

    def progress(self) -> dict[int, Progress]:
        return self.followers if self.leader == self.id else {}

    def is_leader_confirmed_by(self, member: int, term: int) -> bool:
        return member != self.id and term == self.term

    def transfer_leader(self, to: int, reason: bytes) -> None:
        self.pending.append(("transfer", to, reason.decode()))

    def step_down(self, successor: int, reason: bytes) -> None:
        self.pending.append(("step down", successor, reason.decode()))


class ScriptedReplica:
    """The part of `Replica` that the leader's duties use."""

    def __init__(self, voters: int = 3, leader: int = 1) -> None:
        self.raw = ScriptedRaft(voters, leader)
        self.id = self.raw.id
        self.loop = asyncio.get_running_loop()
        self.applied_index = COMMIT
        self.is_ready_leader = self.is_leader
        self.is_apply_delayed = False
        self.disk_full_error: Exception | None = None
        self.on_leader_change: list[Callable[[], None]] = []
        self.on_ready_leader: list[Callable[[], None]] = []
        self.handovers: list[tuple[float, str, int, str]] = []
        """The time, kind, target and reason of each attempt to give up the leadership."""

    @property
    def leader(self) -> int:
        return self.raw.leader

    @property
    def is_leader(self) -> bool:
        return self.leader == self.id

    def run(self) -> None:
        self.handovers += [(self.loop.time(), *each) for each in self.raw.pending]
        self.raw.pending.clear()

    def elect(self, leader: int, terms: int = 1) -> None:
        """Reports a leader, or 0 for none, after a number of new terms."""
        self.raw.term += terms
        self.raw.leader = leader
        self.is_ready_leader = self.is_leader
        for callback in self.on_leader_change + (self.on_ready_leader if self.is_leader else []):
            callback()


class ScriptedPeers:
    """A `PeerTransport` on which `respond(member, method, body)` serves the outgoing calls."""

    def __init__(self, respond: Callable[[int, int, bytes], Awaitable[bytes]]) -> None:
        self.respond = respond
        self.handlers: dict[int, Callable[[int, bytes], Awaitable[bytes]]] = {}
        self.connected = {2, 3, 4, 5}
        self.stats = defaultdict[int, SimpleNamespace](lambda: SimpleNamespace(received_bytes=0))

    def register_rpc_handler(
        self, method: int, handler: Callable[[int, bytes], Awaitable[bytes]]
    ) -> None:
        self.handlers[method] = handler

    def active_since(self, member: int) -> float | None:
        return 0.0 if member in self.connected else None

    async def call(self, member: int, method: int, body: bytes, timeout: float) -> bytes:
        async with asyncio.timeout(timeout):
            return await self.respond(member, method, body)


@dataclass
class ScriptedRole:
    """A `ClusterRole`."""

    is_writable: bool = True
    is_standby: bool = False
    has_complete_copy: bool = True
    on_change: list[Callable[[], None]] = field(default_factory=list)


class RecordingProposer:
    """A `Proposer` that accepts every request, and applies none."""

    def __init__(self) -> None:
        self.proposals: list[tuple[RequestKind, bytes, Responder]] = []

    def propose(
        self, kind: RequestKind, message: bytes, _request: object, caller: Responder, _tag: int
    ) -> bool:
        self.proposals.append((kind, message, caller))
        return True
