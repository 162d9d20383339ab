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
from tests.sim.core.disk import FIRST_EPOCH, CoreDisk
from tests.sim.core.schedule import TICK
from tests.sim.violation import require

if TYPE_CHECKING:
    from tests.sim.core.cluster import CoreCluster

_MAX_STEPS: Final = 200_000
"""The step limit of a run. Most runs take a few thousand steps."""

REJECTED_CONTEXT: Final = b"refused"
"""The context that marks a configuration change which the node rejects when applying it."""


class CoreMember:
    """A Raft core with its driver, which may be up or down. Its incarnations share one disk."""

    def __init__(self, world: CoreCluster, number: int, state: Snapshot) -> None:
        self.world = world
        self.id = number
        self.disk = CoreDisk(state)
        self.up = False
        self.has_lost_disk = False
        """Whether the member's disk was replaced, after which it must not participate."""
        self.incarnation = 0
        self.paused_until = 0
        self.raw: RawNode
        self.applied = 0
        self._committed: deque[Entry] = deque()
        self._received_snapshots: set[Snapshot] = set()
        self._is_installing = self._is_ready_scheduled = self._is_apply_scheduled = False
        self._pending_reads: list[tuple[int, bytes]] = []
        self._tick_length = TICK
        # The values of this incarnation that the invariants saw last.
        self.seen_term = self.seen_commit = self.led_term = self.campaign_term = 0
        self.seen_leader = NO_MEMBER
        self.seen_conf = ConfState()
        self.last_ready_hard_state = HardState()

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
            tuple(each for each in invariants.epochs if each.index <= self.applied),
        )

    def _new_epoch_id(self) -> bytes:
        if not self.world.schedule.has_unique_epochs:
            return FIRST_EPOCH.id
        return b"%d.%d" % (self.id, self.world.steps)

    # Lifecycle.

    def start(self) -> None:
        """Starts a new incarnation from the state on the disk."""
        world = self.world
        schedule = self.world.schedule
        rng = self.world.rng
        self.incarnation += 1
        config = RaftConfig(
            id=self.id,
            new_epoch_id=self._new_epoch_id,
            heartbeat_ticks=schedule.heartbeat_ticks,
            election_ticks=schedule.election_ticks,
            pre_vote=schedule.pre_vote,
            check_quorum=schedule.check_quorum,
            max_message_bytes=schedule.max_message_bytes,
            max_inflight_messages=schedule.max_inflight_messages,
            max_inflight_bytes=schedule.max_inflight_bytes,
            max_uncommitted_bytes=schedule.max_uncommitted_bytes,
            max_committed_bytes=schedule.max_committed_bytes,
            random_ticks=rng.randrange,
        )
        disk = self.disk
        self.raw = RawNode(config, disk.read(rng.random() < 0.5))
        self.applied = disk.state.index
        self.seen_term = self.seen_commit = self.led_term = self.campaign_term = 0
        self.seen_leader = NO_MEMBER
        self.seen_conf = ConfState()
        self.last_ready_hard_state = disk.hard_state
        self.up = True
        world.log("starts at applied {}, {}", self, self.applied, disk.hard_state)
        world.invariants.check_restart(self)
        self.set_drift(world.drift)
        world.call_later(int(rng.random() * TICK), self._on_tick, self.incarnation)
        if disk.state.conf_state.voters == (self.id,):
            self.raw.campaign()
        self._after_step()

    def forget_leader(self) -> None:
        """Tells the core, perhaps wrongly, that the leader's process has exited."""
        self.raw.forget_leader()
        self.raw.shorten_election_timeout()
        self._after_step()

    def set_drift(self, drift: float) -> None:
        """Draws a tick length that is off by at most the fraction `drift`."""
        self._tick_length = int(TICK * (1 + drift * (2 * self.world.rng.random() - 1)))

    def crash(self) -> None:
        """Crashes the member, which loses its unsynced writes."""
        self.world.log("crashes", self)
        self.up = False
        self.disk.crash(self.world.rng)
        self.world.invariants.check_synced_vote(self, self.disk.hard_state)
        self._committed.clear()
        self._received_snapshots.clear()
        self._pending_reads.clear()
        self._is_installing = self._is_ready_scheduled = self._is_apply_scheduled = False
        self.paused_until = 0
        self.world.clients.on_member_crash(self)

    # Inputs.

    def _on_tick(self, incarnation: int) -> None:
        if not self.is_up(incarnation):
            return
        wait = self.paused_until - self.world.now
        if wait > 0:
            self.world.call_later(min(wait, TICK), self._on_tick, incarnation)
            return
        self.raw.tick()
        self._after_step()
        self.world.call_later(self._tick_length, self._on_tick, incarnation)

    def receive(self, message: Message) -> None:
        """Delivers a message to the core. Delivery is delayed while the member is paused."""
        world = self.world
        if not self.up or (world.schedule.rejects_removed and self._is_removed(message.sender)):
            return
        wait = self.paused_until - world.now
        if wait > 0:
            world.call_later(min(wait, TICK), self.receive, message)
            return
        world.log("receives {}", self, message)
        self.raw.step(message)
        self._after_step()

    def _is_removed(self, member: int) -> bool:
        return self.world.removed.get(member, self.applied + 1) <= self.applied

    def receive_snapshot(self, message: Message) -> bool:
        """Delivers a snapshot's content and message. Returns False if the member is down or
        paused.
        """
        if not self.up or self.paused_until > self.world.now:
            return False
        assert message.snapshot is not None
        self._received_snapshots.add(message.snapshot)
        self.receive(message)
        return True

    def report_unreachable(self, incarnation: int, member: int) -> None:
        """Reports to the core that messages to a peer were lost."""
        if self.is_up(incarnation):
            self.raw.report_unreachable(member)
            self._after_step()

    def report_snapshot(self, incarnation: int, member: int, arrived: bool) -> None:
        """Reports to the core whether a snapshot reached a peer."""
        if self.is_up(incarnation):
            self.world.log("reports snapshot to {}: {}", self, member, arrived)
            self.raw.report_snapshot(member, arrived)
            self._after_step()

    def propose(self, data: list[bytes]) -> bool:
        """Proposes entries. Returns False if the core drops the proposal."""
        try:
            self.raw.propose(data)
        except ProposalDroppedError:
            return False
        self._after_step()
        return True

    def read(self, context: bytes) -> bool:
        """Requests a read index. Returns False if there is no leader."""
        if not self.raw.read_index(context):
            return False
        self._after_step()
        return True

    def propose_conf_change(self, change: ConfChange) -> bool:
        """Proposes a configuration change. Returns False if the core rejects it."""
        try:
            self.raw.propose_conf_change(change)
        except (ProposalDroppedError, ConfChangeError):
            return False
        self._after_step()
        return True

    def transfer_leader(self, to: int) -> None:
        """Requests a leader transfer to the member `to`."""
        self.raw.transfer_leader(to)
        self._after_step()

    def campaign(self) -> None:
        """Starts an election, even if the leader is healthy."""
        self.raw.campaign()
        self._after_step()

    # Processing `Ready`.

    def _after_step(self) -> None:
        self.world.steps += 1
        require(self.world.steps < _MAX_STEPS, "the run exceeds its step limit")
        self.world.invariants.check_step(self)
        delay = self.world.settle_delay
        if not delay:
            self._process_ready(self.incarnation)
        elif not self._is_ready_scheduled:
            self._is_ready_scheduled = True
            wait = int(self.world.rng.random() * delay)
            self.world.call_later(wait, self._process_ready, self.incarnation)

    def _process_ready(self, incarnation: int) -> None:
        """Processes all pending `Ready` values, in the same order as the node."""
        if not self.is_up(incarnation):
            return
        self._is_ready_scheduled = False
        raw = self.raw
        while not self._is_installing and raw.has_ready():
            ready = raw.ready()
            require(ready.number < _MAX_STEPS, self, "produces Ready values endlessly")
            if self.world.tracing:
                self.world.log("hands out {}", self, ready)
            self.world.invariants.check_ready(self, ready)
            self._send(ready.messages)
            writes = bool(ready.entries) or ready.hard_state is not None
            if ready.snapshot is not None:
                self._begin_install(ready)
            elif writes or (ready.messages_after_sync and self.disk.syncing_writes):
                self._write(ready)
            elif not self.disk.syncing_writes:
                self._on_persisted(ready)
            self._committed.extend(ready.committed)
            for state in ready.reads:
                self.world.clients.on_read_index(self, state)
                self._pending_reads.append((state.index, state.context))
            self.world.invariants.check_step(self)
        if self._committed and not self._is_apply_scheduled:
            self._schedule_applying()
        self._serve_reads()

    def _send(self, messages: tuple[Message, ...]) -> None:
        for message in messages:
            self.world.invariants.check_sent_message(self, message)
            self.world.network.send(self, message)

    # Persistence.

    def _write(self, ready: Ready) -> None:
        self.disk.queued_writes.append(ready)
        if not self.disk.syncing_writes:
            self._begin_sync()

    def _begin_sync(self) -> None:
        self.disk.begin_sync()
        world = self.world
        slowest = world.sync_delay
        if world.has_slow_disk(self):
            slowest = min(20 * slowest, 30 * TICK)
        world.call_later(1 + int(world.rng.random() * slowest), self._end_sync, self.incarnation)

    def _end_sync(self, incarnation: int) -> None:
        if not self.is_up(incarnation):
            return
        world = self.world
        if world.rng.random() < world.sync_failure_rate:
            world.count("failed syncs")
            world.crash_and_restart(self)
            return
        for ready in self.disk.end_sync():
            world.invariants.check_synced_vote(self, ready.hard_state)
            if ready.snapshot is not None:
                self._end_install(ready.snapshot)
            self._on_persisted(ready)
        if self.disk.queued_writes:
            self._begin_sync()
        self._after_step()

    def _on_persisted(self, ready: Ready) -> None:
        self.raw.advance(ready)
        self.world.invariants.check_persisted_index(self)
        self.world.invariants.check_step(self)
        self._send(ready.messages_after_sync)

    def _begin_install(self, ready: Ready) -> None:
        """Starts installing a snapshot. No further `Ready` is processed until it is installed."""
        assert ready.snapshot in self._received_snapshots, (
            "the core takes a snapshot that did not arrive"
        )
        assert not self._committed, "the core takes a snapshot while entries are to be applied"
        self._is_installing = True
        self._write(ready)

    def _end_install(self, snapshot: Snapshot) -> None:
        self.world.count("installed")
        self._is_installing = False
        self._received_snapshots = {
            each for each in self._received_snapshots if each.index > snapshot.index
        }
        assert snapshot.index > self.applied, "a snapshot of what is applied"
        self.applied = snapshot.index
        self.world.on_configuration_applied(self)

    # Applying.

    def _schedule_applying(self) -> None:
        delay = self.world.apply_delay
        if not delay:
            self._apply(self.incarnation)
        else:
            self._is_apply_scheduled = True
            wait = int(self.world.rng.random() * delay)
            self.world.call_later(wait, self._apply, self.incarnation)

    def _apply(self, incarnation: int) -> None:
        """Applies some of the committed entries."""
        if not self.is_up(incarnation):
            return
        self._is_apply_scheduled = False
        world = self.world
        committed = self._committed
        batch_size = world.rng.randint(1, len(committed)) if world.apply_delay else len(committed)
        for _ in range(batch_size):
            entry = committed.popleft()
            is_first = world.invariants.check_apply(self, entry)
            if is_first:
                world.clients.execute(entry)
            self.applied = entry.index
            if entry.kind == EntryKind.CONF_CHANGE:
                conf = self._apply_change(ConfChange.decode(entry.data))
            else:
                conf = world.invariants.conf_states[entry.index - 1]
            world.invariants.check_configuration(self, entry.index, conf)
            if entry.kind == EntryKind.CONF_CHANGE:
                world.invariants.check_step(self)
                world.on_configuration_applied(self)
            else:
                world.clients.on_applied(self, entry)
        self.raw.applied_to(self.applied)
        self._truncate()
        self._after_step()

    def _apply_change(self, change: ConfChange) -> ConfState:
        is_rejected = change.context == REJECTED_CONTEXT
        try:
            return self.raw.apply_conf_change(None if is_rejected else change)
        except ConfChangeError:
            return self.raw.apply_conf_change(None)

    def _truncate(self) -> None:
        world = self.world
        schedule = self.world.schedule
        if world.rng.random() < schedule.flush_rate:
            self.disk.flush(self.state())
        if world.rng.random() < schedule.compact_rate:
            kept = int(world.rng.random() * (schedule.kept_entries + 1))
            self.raw.compact(max(0, self.applied - kept))
            self.raw.release(self.applied)
            self.disk.drop_before(self.raw.first_index)
            world.count("compactions")

    def _serve_reads(self) -> None:
        if self._pending_reads:
            waiting = self._pending_reads
            self._pending_reads = []
            for index, context in waiting:
                if index <= self.applied:
                    self.world.clients.on_readable(self, context)
                else:
                    self._pending_reads.append((index, context))
