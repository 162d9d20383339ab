"""Stand-ins for the Raft state and the peers of member 1, which a test sets directly.

Only components that are not compiled accept them.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

from rusd.node.lease_expiry import LeaseExpirer
from rusd.pb.rpc_pb2 import LeaseCheckpointRequest
from rusd.raft.message import ConfState
from rusd.raft.progress import Inflights, Progress, ProgressState
from rusd.runtime.log import NULL_LOGGER
from rusd.runtime.log.throttle import LogThrottle
from rusd.statemachine.entry import RequestKind
from rusd.statemachine.lessor import LeaseExpireRequest, Lessor
from rusd.wire.service import Responder
from tests.support.peers.coroutine_calls import CoroutineCalls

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


class ScriptedPeers(CoroutineCalls):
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


class ScriptedLeases:
    """A `LeaseExpirer` with a failover grace period of 1 s, whose proposals are never applied."""

    def __init__(self, ttls: dict[int, int], voters: int = 3, leader: int = 1) -> None:
        """`ttls` are by lease ID, which is also the index of the grant."""
        self.replica = ScriptedReplica(voters, leader)
        self.role = ScriptedRole()
        self.lessor = Lessor(self.replica.loop.time)
        for lease, ttl in ttls.items():
            self.lessor.grant(lease, ttl, lease)
        self.proposals: list[tuple[int, bytes, Responder]] = []
        proposer: Any = self
        replica: Any = self.replica
        membership: Any = SimpleNamespace(is_single_member=voters == 1)
        self.expirer = LeaseExpirer(
            proposer,
            replica,
            membership,
            self.lessor,
            self.role,
            1,
            self.replica.loop.time,
            LogThrottle(NULL_LOGGER, self.replica.loop.time),
        )

    def propose(self, kind: int, message: bytes, _: object, caller: Responder, _tag: int) -> bool:
        self.proposals.append((kind, message, caller))
        return True

    def _messages(self, kind: int) -> list[bytes]:
        return [message for each, message, _ in self.proposals if each == kind]

    def expired(self) -> list[int]:
        """Returns the lease of each proposed expiry."""
        return [
            LeaseExpireRequest.decode(x).lease for x in self._messages(RequestKind.LEASE_EXPIRE)
        ]

    def checkpoints(self) -> list[list[tuple[int, int, int]]]:
        """Returns the lease, remaining TTL and grant index of each checkpoint, by request."""
        requests = map(
            LeaseCheckpointRequest.FromString, self._messages(RequestKind.LEASE_CHECKPOINT)
        )
        return [
            [(x.ID, x.remaining_TTL, x.grant_index) for x in each.checkpoints] for each in requests
        ]
