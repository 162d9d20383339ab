"""A simulated member that drives a Raft core as the node does, with its own disk and clock.

Its state machine is only an applied index. `InvariantChecker` verifies that the state at an index
is the same on all members, so the cluster stores each state once.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

from rusd.raft.confchange import ConfChange, ConfChangeError
from rusd.raft.message import (
    NO_MEMBER,
    ConfState,
    Entry,
    EntryKind,
    HardState,
    Message,
    ProposalDroppedError,
    RaftConfig,
    Ready,
    Snapshot,
)
from rusd.raft.raw_node import RawNode
from tests.sim.core.disk import Disk
from tests.sim.core.schedule import TICK
from tests.sim.violation import require

if TYPE_CHECKING:
    from tests.sim.core.cluster import Cluster

_MOST_STEPS: Final = 200_000
"""The step limit of a run. Most runs take a few thousand steps."""

REFUSED: Final = b"refused"
"""The context that marks a configuration change which the node rejects when applying it."""


class Member:
    """A Raft core with its driver, which may be up or down. Its incarnations share one disk."""

    def __init__(self, world: Cluster, number: int, state: Snapshot) -> None:
        self.world, self.id, self.disk = world, number, Disk(state)
        self.up = False
        self.loses_disk = False
        """Whether the member's disk was replaced, after which it must not participate."""
        self.incarnation = 0
        self.paused_until = 0
        self.raw: RawNode
        self.applied = 0
        self._committed: deque[Entry] = deque()
        self._contents: set[Snapshot] = set()
        self._installing = self._settling = self._applying = False
        self._reads: list[tuple[int, bytes]] = []
        self._tick = TICK
        # The values of this incarnation that the invariants saw last.
        self.seen_term = self.seen_commit = self.led_term = self.stood_term = 0
        self.seen_leader = NO_MEMBER
        self.seen_conf = ConfState()
        self.handed_hard_state = HardState()

    def __str__(self) -> str:
        return f"member {self.id}.{self.incarnation}"

    __repr__ = __str__

    def is_up(self, incarnation: int) -> bool:
        """Returns whether the given incarnation of the member is still running."""
        return self.up and self.incarnation == incarnation

    def state(self) -> Snapshot:
        """Returns the position of the state machine, as snapshot metadata."""
        invariants = self.world.invariants
        return Snapshot(
            self.applied,
            invariants.applied[self.applied].term if self.applied else 0,
            invariants.conf_states[self.applied],
        )

    # Lifecycle.

    def start(self) -> None:
        """Starts a new incarnation from the state on the disk."""
        world, schedule, draw = self.world, self.world.schedule, self.world.draw
        self.incarnation += 1
        config = RaftConfig(
            id=self.id,
            heartbeat_ticks=schedule.heartbeat_ticks,
            election_ticks=schedule.election_ticks,
            pre_vote=schedule.pre_vote,
            check_quorum=schedule.check_quorum,
            max_message_bytes=schedule.max_message_bytes,
            max_inflight_messages=schedule.max_inflight_messages,
            max_inflight_bytes=schedule.max_inflight_bytes,
            max_uncommitted_bytes=schedule.max_uncommitted_bytes,
            max_committed_bytes=schedule.max_committed_bytes,
            random_ticks=draw.randrange,
        )
        disk = self.disk
        self.raw = RawNode(config, disk.read(draw.random() < 0.5))
        self.applied = disk.state.index
        self.seen_term = self.seen_commit = self.led_term = self.stood_term = 0
        self.seen_leader = NO_MEMBER
        self.seen_conf = ConfState()
        self.handed_hard_state = disk.hard_state
        self.up = True
        world.log("starts at applied {}, {}", self, self.applied, disk.hard_state)
        world.invariants.started(self)
        self.set_drift(world.drift)
        world.at(int(draw.random() * TICK), self._ticked, self.incarnation)
        if disk.state.conf_state.voters == (self.id,):
            self.raw.campaign()
        self._stepped()

    def forget_leader(self) -> None:
        """Tells the core, perhaps wrongly, that the leader's process has exited."""
        self.raw.forget_leader()
        self.raw.shorten_election_timeout()
        self._stepped()

    def set_drift(self, drift: float) -> None:
        """Draws a tick length that is off by at most the fraction `drift`."""
        self._tick = int(TICK * (1 + drift * (2 * self.world.draw.random() - 1)))

    def crash(self) -> None:
        """Crashes the member, which loses its unsynced writes."""
        self.world.log("crashes", self)
        self.up = False
        self.disk.crash(self.world.draw)
        self.world.invariants.synced(self, self.disk.hard_state)
        self._committed.clear()
        self._contents.clear()
        self._reads.clear()
        self._installing = self._settling = self._applying = False
        self.paused_until = 0
        self.world.clients.lost(self)

    # Inputs.

    def _ticked(self, incarnation: int) -> None:
        if not self.is_up(incarnation):
            return
        wait = self.paused_until - self.world.now
        if wait > 0:
            self.world.at(min(wait, TICK), self._ticked, incarnation)
            return
        self.raw.tick()
        self._stepped()
        self.world.at(self._tick, self._ticked, incarnation)

    def receive(self, message: Message) -> None:
        """Delivers a message to the core. Delivery is delayed while the member is paused."""
        world = self.world
        if not self.up or (world.schedule.rejects_removed and self._is_removed(message.sender)):
            return
        wait = self.paused_until - world.now
        if wait > 0:
            world.at(min(wait, TICK), self.receive, message)
            return
        world.log("receives {}", self, message)
        self.raw.step(message)
        self._stepped()

    def _is_removed(self, member: int) -> bool:
        return self.world.removed.get(member, self.applied + 1) <= self.applied

    def receive_snapshot(self, message: Message) -> bool:
        """Delivers a snapshot's content and message. Returns False if the member is down or
        paused.
        """
        if not self.up or self.paused_until > self.world.now:
            return False
        assert message.snapshot is not None
        self._contents.add(message.snapshot)
        self.receive(message)
        return True

    def unreachable(self, incarnation: int, member: int) -> None:
        """Reports to the core that messages to a peer were lost."""
        if self.is_up(incarnation):
            self.raw.report_unreachable(member)
            self._stepped()

    def snapshot_sent(self, incarnation: int, member: int, arrived: bool) -> None:
        """Reports to the core whether a snapshot reached a peer."""
        if self.is_up(incarnation):
            self.world.log("reports snapshot to {}: {}", self, member, arrived)
            self.raw.report_snapshot(member, arrived)
            self._stepped()

    def propose(self, data: list[bytes]) -> bool:
        """Proposes entries. Returns False if the core drops the proposal."""
        try:
            self.raw.propose(data)
        except ProposalDroppedError:
            return False
        self._stepped()
        return True

    def read(self, context: bytes) -> bool:
        """Requests a read index. Returns False if there is no leader."""
        if not self.raw.read_index(context):
            return False
        self._stepped()
        return True

    def change(self, change: ConfChange) -> bool:
        """Proposes a configuration change. Returns False if the core rejects it."""
        try:
            self.raw.propose_conf_change(change)
        except (ProposalDroppedError, ConfChangeError):
            return False
        self._stepped()
        return True

    def transfer_leader(self, to: int) -> None:
        """Requests a leader transfer to the member `to`."""
        self.raw.transfer_leader(to)
        self._stepped()

    def campaign(self) -> None:
        """Starts an election, even if the leader is healthy."""
        self.raw.campaign()
        self._stepped()

    # Processing `Ready`.

    def _stepped(self) -> None:
        self.world.steps += 1
        require(self.world.steps < _MOST_STEPS, "the run exceeds its step limit")
        self.world.invariants.stepped(self)
        delay = self.world.settle_delay
        if not delay:
            self._settle(self.incarnation)
        elif not self._settling:
            self._settling = True
            wait = int(self.world.draw.random() * delay)
            self.world.at(wait, self._settle, self.incarnation)

    def _settle(self, incarnation: int) -> None:
        """Processes all pending `Ready` values, in the same order as the node."""
        if not self.is_up(incarnation):
            return
        self._settling = False
        raw = self.raw
        while not self._installing and raw.has_ready():
            ready = raw.ready()
            require(ready.number < _MOST_STEPS, self, "produces Ready values endlessly")
            if self.world.tracing:
                self.world.log("hands out {}", self, ready)
            self.world.invariants.handed_out(self, ready)
            self._send(ready.messages)
            writes = bool(ready.entries) or ready.hard_state is not None
            if ready.snapshot is not None:
                self._begin_install(ready)
            elif writes or (ready.messages_after_sync and self.disk.syncing):
                self._write(ready)
            elif not self.disk.syncing:
                self._written(ready)
            self._committed.extend(ready.committed)
            for state in ready.reads:
                self.world.clients.read_index(self, state)
                self._reads.append((state.index, state.context))
            self.world.invariants.stepped(self)
        if self._committed and not self._applying:
            self._schedule_applying()
        self._answer_reads()

    def _send(self, messages: tuple[Message, ...]) -> None:
        for message in messages:
            self.world.invariants.sent(self, message)
            self.world.network.send(self, message)

    # Persistence.

    def _write(self, ready: Ready) -> None:
        self.disk.waiting.append(ready)
        if not self.disk.syncing:
            self._begin_sync()

    def _begin_sync(self) -> None:
        self.disk.begin_sync()
        world = self.world
        slowest = world.sync_delay
        if world.is_slow(self):
            slowest = min(20 * slowest, 30 * TICK)
        world.at(1 + int(world.draw.random() * slowest), self._end_sync, self.incarnation)

    def _end_sync(self, incarnation: int) -> None:
        if not self.is_up(incarnation):
            return
        world = self.world
        if world.draw.random() < world.sync_failure_rate:
            world.count("failed syncs")
            world.stop_for_a_while(self)
            return
        for ready in self.disk.end_sync():
            world.invariants.synced(self, ready.hard_state)
            if ready.snapshot is not None:
                self._end_install(ready.snapshot)
            self._written(ready)
        if self.disk.waiting:
            self._begin_sync()
        self._stepped()

    def _written(self, ready: Ready) -> None:
        self.raw.advance(ready)
        self.world.invariants.written(self)
        self.world.invariants.stepped(self)
        self._send(ready.messages_after_sync)

    def _begin_install(self, ready: Ready) -> None:
        """Starts installing a snapshot. No further `Ready` is processed until it is installed."""
        assert ready.snapshot in self._contents, "the core takes a snapshot that did not arrive"
        assert not self._committed, "the core takes a snapshot while entries are to be applied"
        self._installing = True
        self._write(ready)

    def _end_install(self, snapshot: Snapshot) -> None:
        self.world.count("installed")
        self._installing = False
        self._contents = {each for each in self._contents if each.index > snapshot.index}
        assert snapshot.index > self.applied, "a snapshot of what is applied"
        self.applied = snapshot.index
        self.world.configured(self)

    # Applying.

    def _schedule_applying(self) -> None:
        delay = self.world.apply_delay
        if not delay:
            self._apply(self.incarnation)
        else:
            self._applying = True
            wait = int(self.world.draw.random() * delay)
            self.world.at(wait, self._apply, self.incarnation)

    def _apply(self, incarnation: int) -> None:
        """Applies some of the committed entries."""
        if not self.is_up(incarnation):
            return
        self._applying = False
        world, committed = self.world, self._committed
        some = world.draw.randint(1, len(committed)) if world.apply_delay else len(committed)
        for _ in range(some):
            entry = committed.popleft()
            is_first = world.invariants.applying(self, entry)
            if is_first:
                world.clients.execute(entry)
            self.applied = entry.index
            if entry.kind == EntryKind.CONF_CHANGE:
                conf = self._apply_change(ConfChange.decode(entry.data))
            else:
                conf = world.invariants.conf_states[entry.index - 1]
            world.invariants.configured(self, entry.index, conf)
            if entry.kind == EntryKind.CONF_CHANGE:
                world.invariants.stepped(self)
                world.configured(self)
            else:
                world.clients.applied(self, entry)
        self.raw.applied_to(self.applied)
        self._truncate()
        self._stepped()

    def _apply_change(self, change: ConfChange) -> ConfState:
        refused = change.context == REFUSED
        try:
            return self.raw.apply_conf_change(None if refused else change)
        except ConfChangeError:
            return self.raw.apply_conf_change(None)

    def _truncate(self) -> None:
        world, schedule = self.world, self.world.schedule
        if world.draw.random() < schedule.flush_rate:
            self.disk.flush(self.state())
        if world.draw.random() < schedule.compact_rate:
            kept = int(world.draw.random() * (schedule.kept_entries + 1))
            self.raw.compact(max(0, self.applied - kept))
            self.disk.drop_before(self.raw.first_index)
            world.count("compactions")

    def _answer_reads(self) -> None:
        if self._reads:
            waiting, self._reads = self._reads, []
            for index, context in waiting:
                if index <= self.applied:
                    self.world.clients.readable(self, context)
                else:
                    self._reads.append((index, context))
