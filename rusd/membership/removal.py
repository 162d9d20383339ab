"""Decides when a member that was removed from the cluster exits."""

import asyncio
from collections.abc import Callable
from typing import Final

from rusd.membership.monitor import HistoryMonitor
from rusd.node.raft_transport import RaftTransport
from rusd.node.replica import Replica
from rusd.raft.message import RaftConfig as RaftConfig
from rusd.runtime.log import Logger
from rusd.statemachine.membership import Membership

_EXIT_DELAY_ELECTION_TIMEOUTS: Final = 3
"""For how many election timeouts a member keeps running after it has applied its own removal,
unless a peer rejects it first. The other members may still need its vote to elect a leader.
"""
_LEADER_WAIT_ELECTION_TIMEOUTS: Final = 2
"""For how many election timeouts a member waits after peers have reported its removal. If it has a
leader by then, its own cluster still works, and the reports are ignored.
"""


class RemovalHandler:
    """Shuts this member down once its log or its peers show that it was removed."""

    def __init__(
        self,
        replica: Replica,
        membership: Membership,
        transport: RaftTransport,
        monitor: HistoryMonitor,
        election_timeout_s: float,
        on_removed: Callable[[], None],
        log: Logger,
    ) -> None:
        """`on_removed` is called at most once, to shut the member down."""
        self._replica = replica
        self._membership = membership
        self._transport = transport
        self._monitor = monitor
        self._election_timeout_s = election_timeout_s
        self._on_removed = on_removed
        self._log = log
        self._loop = asyncio.get_running_loop()
        self._removal_task: asyncio.Task[None] | None = None
        self._is_stopped = False
        self._peers_reporting_removal: set[int] = set()
        """The IDs of the peers that have refused this member's connections because it was removed
        from the cluster.
        """
        replica.on_leader_change.append(self._exit_later_if_removed)
        replica.on_conf_change.append(self._exit_later_if_removed)

    def start(self) -> None:
        """Schedules the exit if the recovered log already has this member's removal."""
        self._exit_later_if_removed()

    def stop(self) -> None:
        """Cancels the probes in flight, and ignores later timers and rejections."""
        self._is_stopped = True
        if self._removal_task is not None:
            self._removal_task.cancel()

    def _exit_later_if_removed(self) -> None:
        # Delay the exit: until the other members know of this member's removal, they may need its
        # vote to elect a leader. Once they know, they reject its connections, which makes it exit
        # immediately.
        if self._membership.is_removed and not self._replica.is_leader:
            delay_s = _EXIT_DELAY_ELECTION_TIMEOUTS * self._election_timeout_s
            self._loop.call_later(delay_s, self._start_removal_task)

    def on_rejected_as_removed(self, member: int) -> None:
        """Handles a peer that refuses this member's connection because this member was removed from
        the cluster. Schedules an exit once there is enough evidence.

        One peer is not enough evidence. It may have been forced into a cluster of its own, while
        the rest of this member's cluster continues, now or later.
        """
        self._peers_reporting_removal.add(member)
        membership = self._membership
        # A read replica may be down for a long time, so read replicas do not count towards the
        # number of peers that must report the removal.
        others = {each.ID for each in (*membership.voters, *membership.learners)}
        others.discard(membership.local_id)
        if membership.is_removed:
            self._start_removal_task()
        # Safety: require reports from two peers, if there are that many. A single peer with a
        # divergent Raft log must not stop this member.
        elif len(self._peers_reporting_removal) >= min(2, len(others)):
            delay_s = _LEADER_WAIT_ELECTION_TIMEOUTS * self._election_timeout_s
            self._loop.call_later(delay_s, self._exit_if_leaderless)

    def _exit_if_leaderless(self) -> None:
        leader = self._replica.leader
        if self._replica.is_leader or (leader and self._transport.is_reachable(leader)):
            self._peers_reporting_removal.clear()
        else:
            self._start_removal_task()

    def _start_removal_task(self) -> None:
        if self._removal_task is None and not self._is_stopped:
            self._removal_task = self._loop.create_task(self._handle_removal())

    async def _handle_removal(self) -> None:
        """Shuts the member down because it was removed from the cluster. Does not if the member can
        rejoin with a new ID, or if the removal comes from peers with a divergent Raft log.
        """
        if await self._monitor.handle_removal():
            self._removal_task = None
            return
        error = "the member has been permanently removed from the cluster"
        self._log.warn("server error", error=error)
        self._log.warn("data-dir used by this member must be removed")
        self._on_removed()
