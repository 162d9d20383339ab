"""Drives one member's Raft core: writes the WAL, sends messages and applies committed entries.

The path of a write:

1. `Proposer` passes a batch of requests to the Raft core as one entry.
2. `Replica` takes a `Ready` from the core. It sends the leader's appends at once, and in parallel
   has `WalWriter` append the entries to the WAL and fsync it (Raft thesis, section 10.2.1).
3. After the fsync, it reports the `Ready` as durable and sends the acknowledgements and votes.
4. The leader commits the entry once a quorum has fsynced it.
5. `Replica` passes the committed entry to `EntryApplier`, which responds to the clients.

Durability invariants:

* A vote or an acknowledgement of entries is sent only after the fsync of the state that it reports,
  and of all earlier writes. The leader counts its own log towards a quorum only up to its last
  fsync. So a committed entry is durable on a quorum.
* Only committed entries are applied, one at a time and in log order. A client gets its response
  only after its entry is applied.
* An applied entry is not necessarily in *this* member's WAL. From feature level 2, a member applies
  an entry that a quorum has fsynced even if its own disk lags behind (`RawNode.apply_unwritten`).
  The backend then records how far the WAL was durable, so that recovery can tell this state from a
  WAL that lost data. At level 1 an entry is applied only after the local fsync.
* Backend writes are not fsynced. The WAL is truncated only up to entries whose changes the backend
  has flushed (`rusd.node.log_truncation`), and a restart applies the remaining entries again.
* While a snapshot is being installed, no other `Ready` is processed and no entry is applied. Reads
  must wait on `Replica.applied_index`, because the core's applied index is ahead during that time.
* If a WAL write, the Raft core or the state machine fails, the replica stops permanently. Only a
  full disk is retried.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, Protocol

from rusd.mvcc.bulk_delete import Steps
from rusd.node.environment import REAL, Environment
from rusd.node.snapshot.staging import Staged
from rusd.node.wal_writer import Job, LogWriter
from rusd.pb.rpc_pb2 import CORRUPT, NOSPACE
from rusd.raft.message import (
    NOBODY,
    Divergence,
    Entry,
    EntryKind,
    Message,
    MessageKind,
    ReadState,
    Ready,
    Role,
)
from rusd.raft.raw_node import RawNode
from rusd.runtime.histogram import Histogram, exponential
from rusd.runtime.log import Logger
from rusd.statemachine.alarms import Raised
from rusd.statemachine.entry import batch_of
from rusd.storage.errors import NoRoomError
from rusd.storage.wal import Wal

_INLINE_SYNC_BYTES: Final = 8 << 10  # some thirty requests

LAG_SECONDS: Final = exponential(0.0005, 2, 13)

_COMMIT_DELAY: Final = 0.001
"""Longest delay before a follower learns the new commit index when no client waits on it."""

_SLICE: Final = 0.005
"""Seconds of applying entries after which the event loop's other work gets a turn."""


class ProposalSource(Protocol):
    """The replica's view of `Proposer`. No method may call `Replica.run`."""

    def before_apply(self, entry: Entry, /) -> bool:
        """Called before an entry is applied. Returns whether it proposed a new entry."""

    def on_snapshot_installed(self) -> None:
        """Called when a snapshot replaces the state machine, possibly in the middle of an entry."""


class StateMachine(Protocol):
    """The replica's view of `EntryApplier`."""

    def apply(self, entry: Entry, /) -> Steps[None] | None:
        """Applies a committed entry. Returns the remaining steps of a large entry, or None."""


class Network(Protocol):
    """The way to the other members; `Connections` is."""

    def send(self, messages: Sequence[Message], /) -> None:
        """Sends messages, which may be lost."""

    def send_snapshot(self, message: Message, /) -> None:
        """Sends a snapshot's content, then its message."""

    def disconnect(self, member: int, /) -> None:
        """Closes the connections with a member whose history conflicts with this one's."""


class Replica:
    """One member's Raft core with its log, its clock and its connection to the other members."""

    def __init__(
        self,
        raw: RawNode,
        wal: Wal,
        log: Logger,
        tick: float,
        on_failure: Callable[[Exception], None],
        connect: "Callable[[Replica], tuple[ProposalSource, StateMachine, Network]]",
        environment: Environment = REAL,
    ) -> None:
        """`tick` is in seconds; with 0 the caller ticks the core. `on_failure` is called once, when
        the member must stop. `connect` makes the proposer, the state machine and the network.
        """
        self.raw, self.log = raw, log
        self.loop = asyncio.get_running_loop()
        self._now = environment.now
        self.on_applied_index: list[Callable[[], None]] = []
        """Called when `applied_index` has risen."""
        self.on_read_index: list[Callable[[ReadState], None]] = []
        """Called when a quorum has confirmed the commit index for a round of reads."""
        self.on_leader_change: list[Callable[[], None]] = []
        """Called when this member's leader, term or role has changed."""
        self.on_lead: list[Callable[[], None]] = []
        """Called when this member leads and has applied all that was acknowledged before."""
        self.on_conf_change: list[Callable[[], None]] = []
        """Called when a configuration was applied, or came with a snapshot."""
        self.on_divergence: list[Callable[[Divergence], None]] = []
        """Called when the log of this member, or of one that it leads, has proved not to be a part
        of the cluster's history."""
        self._diverged: dict[int, Divergence] = {}
        """The divergences that were reported, by member."""
        self.leader_changes = 0
        """How often another leader became known; the first one counts."""
        self.late_heartbeats = 0
        """How often this member, as leader, sent heartbeats late by more than a tick."""
        self.lag = Histogram(LAG_SECONDS)
        """Seconds by which the loop was late with a tick."""
        self.leader_since = -float("inf")
        """When the present leader became known, on the loop's clock."""
        self._led_term = 0
        self.is_only_voter = False
        """Whether this member leads and is the only voter. Then it has applied every acknowledged
        entry, and a linearizable read needs no round with a quorum."""
        self.inline_sync_bytes = _INLINE_SYNC_BYTES
        """Largest entry, in bytes, whose sync may block the event loop; negative: none may. Only
        that of the only voter: nobody waits for the disk of another one, so its loop may not."""
        self.no_room: NoRoomError | None = None
        """Why the log waits for room on its disk; None while it does not wait."""
        self.on_room: list[Callable[[], None]] = []
        """Called when the log begins to wait for room on its disk, and when that wait ends."""
        self.failure: Exception | None = None
        self.on_failure = [on_failure]
        self.applied_index = raw.applied
        """Index of the last entry in the state machine. The core's own index is ahead of it while a
        snapshot is being installed."""
        self.applied_bytes = 0
        """Bytes of data in all entries that were applied since the start, or are being applied."""
        self._writer = LogWriter(
            wal, self.loop, self.fail, self.run, self._room_changed, environment
        )
        self._writing = 0
        self._committed: deque[Entry] = deque()
        self._long: asyncio.Task[None] | None = None
        """Applies a long entry; the entries behind it wait."""
        self._delayed: dict[int, Message] = {}
        """By member: the delayed message with the new commit index; see `_delay_commits`."""
        self._delayed_since = 0.0
        self._delay_timer = False
        self._staged: Staged | None = None
        self._running = self._run_requested = self._installing = False
        self._next_slice_scheduled = False
        self._seen: tuple[int, int, int] = (0, NOBODY, Role.FOLLOWER)
        self._stopped = False
        self._tick_seconds = tick
        self._next_tick = self.loop.time() + tick
        if tick:
            self._timer = self.loop.call_at(self._next_tick, self._tick)
        self._proposer, self._machine, self._network = connect(self)

    # State.

    @property
    def id(self) -> int:
        return self.raw.id

    @property
    def leader(self) -> int:
        """The leader that this member knows; NOBODY when it knows none."""
        return self.raw.leader

    @property
    def is_leader(self) -> bool:
        return self.raw.role == Role.LEADER

    @property
    def in_charge(self) -> bool:
        """Whether this member leads, as far as it knows, and has applied every entry that was
        acknowledged before its term.
        """
        return self._led_term == self.raw.term and self.is_leader

    @property
    def divergence(self) -> Divergence | None:
        """Why this member takes no part in the cluster any more; None while it does."""
        return self.raw.divergence

    @property
    def alarms(self) -> list[Raised]:
        """Alarms that only this member's clients see: to raise them for the cluster would stop
        writes at the other members.
        """
        raised = ((self.no_room, NOSPACE), (self.divergence, CORRUPT))
        return [(self.id, alarm) for reason, alarm in raised if reason is not None]

    @property
    def busy(self) -> bool:
        """Whether the log is being written."""
        return self._writing > 0

    def writes_since(self, seconds: float) -> bool:
        """Whether the present write of the log has taken so long already."""
        since = self._writer.since
        return since > 0 and self._now() - since > seconds

    @property
    def installing(self) -> bool:
        """Whether a snapshot is being put in place."""
        return self._installing

    # Input for the core.

    def receive(self, messages: Sequence[Message]) -> None:
        """Takes messages from other members."""
        step = self.raw.step
        try:
            for message in messages:
                # A snapshot comes with its content, through `receive_snapshot`.
                if message.kind != MessageKind.SNAPSHOT:
                    step(message)
        except Exception as error:
            self.fail(error)
        self.run()

    def campaign(self) -> None:
        """Stands for election at once, where that is possible."""
        self.raw.campaign()
        self.run()

    async def lead(self) -> None:
        """Makes the only voter lead, and returns when it has applied its committed entries. They
        may have made another member a voter: then there is nothing to wait for.
        """
        while not self.is_only_voter and self.raw.conf_state.voters == (self.id,):
            if self.raw.role == Role.FOLLOWER:
                self.campaign()
            await asyncio.sleep(_SLICE)

    def hasten(self, ticks: int) -> None:
        """Shortens the wait for the first election by so many ticks, right after the start."""
        for _ in range(ticks):
            self.raw.tick()

    def unreachable(self, member: int) -> None:
        """Tells the core that messages to a member were lost."""
        self.raw.report_unreachable(member)

    def member_connected(self, _member: int) -> None:
        """Elects a leader soon, if there is none: the member's vote can be had now."""
        self.raw.hasten_election()

    def member_ended(self, member: int) -> None:
        """Elects another leader soon if the member, whose process has ended, was the leader."""
        if member == self.raw.leader:
            self.raw.forget_leader()
            self.run()

    def receive_snapshot(self, message: Message, staged: Staged) -> None:
        """Takes a snapshot whose content has arrived."""
        if self._staged is not None or self._stopped:
            # The snapshot before this one waits in the core, or is being installed.
            staged.discard()
            return
        self._staged = staged
        self.raw.step(message)
        self.run()

    def snapshot_ended(self, member: int, ok: bool) -> None:
        """Tells the core whether a snapshot was sent to a member, or failed."""
        self.raw.report_snapshot(member, ok)
        self.run()

    def wants_snapshot(self, message: Message) -> bool:
        """Whether a SNAPSHOT message, from this member or to it, is still of use. If this member
        has committed its entry, the core answers without the content.
        """
        raw, snapshot = self.raw, message.snapshot
        if message.sender == self.id:
            return self.is_leader and message.term == raw.term
        if message.term < raw.term or snapshot is None or raw.divergence is not None:
            return False
        if snapshot.index <= raw.commit:
            raw.step(message)
            self.run()
            return False
        return True

    def submit(self, job: Job, done: Callable[[], None]) -> None:
        """Runs a job on the log's thread, between appends, then `done` on the loop."""
        self._writer.submit(job, done)

    def _tick(self) -> None:
        now = self.loop.time()
        lag = now - self._next_tick
        self.lag.observe(max(0.0, lag))
        self.late_heartbeats += lag > self._tick_seconds and self.is_leader
        # After a pause of the process, or in a busy loop, lost ticks are not made up for: messages
        # of the other members may be waiting to be read.
        self._next_tick = max(self._next_tick + self._tick_seconds, now + self._tick_seconds / 2)
        self._timer = self.loop.call_at(self._next_tick, self._tick)
        try:
            self.raw.tick()
        except Exception as error:
            self.fail(error)
        self.run()

    def stop(self) -> None:
        """Stops the clock, and does nothing more for the core. The log's thread goes on."""
        self._stopped = True
        self._interrupt()
        if self._tick_seconds:
            self._timer.cancel()

    def close(self) -> None:
        """Waits for the log's thread to end. Blocks."""
        self._writer.close()

    def fail(self, error: Exception) -> None:
        """Stops this member's replication for good: the state of the log on disk is unknown, or the
        state machine would differ from the log.
        """
        if self.failure is None:
            self.failure = error
            self.stop()
            for follow_up in self.on_failure:
                follow_up(error)

    def _room_changed(self, missing: NoRoomError | None) -> None:
        self.no_room = missing
        for follow_up in self.on_room:
            follow_up()

    # Work that the core asks for.

    def run(self) -> None:
        """Processes the Raft core's output and applies committed entries until both are exhausted.

        Call it after giving the core any input. It never recurses: if a callback calls it, it
        returns at once and the outer call does the work. Applying continues in a later event loop
        iteration after `_APPLY_SLICE_S` seconds, or when an entry is large.
        """
        self._run_requested = True
        if self._running:
            return
        self._running = True
        try:
            while self._run_requested:
                self._run_requested = False
                self._process_ready()
                if self._can_apply():
                    self._apply_committed()
                    # Applying can unblock the core: more committed entries, or a held snapshot.
                    self._run_requested = True
        finally:
            self._running = False

    def _process_ready(self) -> None:
        """Handles every `Ready` of the core and reports state changes. Applies no entry."""
        if self._installing or self._stopped:
            return
        raw = self.raw
        try:
            while raw.has_ready() and not self._installing:
                self._do(raw.ready())
        except Exception as error:
            self.fail(error)
            return
        for member in raw.take_conflicts():
            self._network.disconnect(member)
        if raw.diverged:
            self._note_divergence()
        if (raw.term, raw.leader, raw.role) != self._seen:
            self._note_leader()
            self._note_only_voter()
        if self._staged is not None and not (self._installing or raw.holds_snapshot):
            # The core did not take the snapshot.
            self._staged.discard()
            self._staged = None

    def _do(self, ready: Ready) -> None:
        messages = self._delay_commits(ready) if ready.committed else ready.messages
        if messages:
            self._send(messages)
        if ready.snapshot is not None:
            self._install(ready)
            return
        entries, hard_state = ready.entries, ready.hard_state
        if entries or hard_state is not None:
            is_inline = (
                self.is_only_voter
                and len(entries) == 1
                and len(entries[0].data) <= self.inline_sync_bytes
            )
            self._write(lambda wal: wal.write(entries, hard_state), ready, is_inline)
        elif ready.promises and self._writing:
            self._write(lambda _: None, ready)
        elif ready.promises:
            self._network.send(ready.promises)
        if ready.committed:
            self._committed.extend(ready.committed)
        for state in ready.reads:
            for follow_up in self.on_read_index:
                follow_up(state)

    def _write(self, job: Job, ready: Ready, is_inline: bool = False) -> None:
        self._writing += 1
        self._writer.submit(job, partial(self._written, ready), is_inline)

    def _written(self, ready: Ready) -> None:
        self._writing -= 1
        try:
            self._persisted(ready)
        except Exception as error:
            self.fail(error)

    def _persisted(self, ready: Ready) -> None:
        self.raw.advance(ready)
        if ready.promises:
            self._network.send(ready.promises)

    def _delay_commits(self, ready: Ready) -> Sequence[Message]:
        """Returns the messages to send now, and delays those that only carry a commit index, unless
        their receiver has clients to answer: the next append is likely to carry it too.
        """
        messages = ready.messages
        if not messages or not all(map(_has_only_commit, messages)):
            return messages
        waiting = {batch_of(entry.data)[0] for entry in ready.committed}
        if any(entry.kind != EntryKind.NORMAL for entry in ready.committed):
            return messages
        if not self._delayed:
            self._delayed_since = self._now()
            if not self._delay_timer:
                self._delay_timer = True
                self.loop.call_later(_COMMIT_DELAY, self._send_overdue)
        self._delayed.update((each.to, each) for each in messages if each.to not in waiting)
        return [each for each in messages if each.to in waiting]

    def _send_overdue(self) -> None:
        self._delay_timer = False
        if self._delayed and self._now() - self._delayed_since < _COMMIT_DELAY:
            # An append has carried the commit index that this timer was for; a newer one waits.
            self._delay_timer = True
            self.loop.call_later(_COMMIT_DELAY, self._send_overdue)
        else:
            self._send_delayed()

    def _send_delayed(self) -> None:
        """Sends the delayed messages whose commit index no append has carried."""
        delayed, self._delayed = self._delayed, {}
        if delayed and not self._stopped:
            self._network.send(list(delayed.values()))

    def _send(self, messages: Sequence[Message]) -> None:
        if self._delayed:
            for message in messages:
                if message.kind == MessageKind.APPEND:
                    self._delayed.pop(message.to, None)
                elif message.kind == MessageKind.READ_INDEX_REPLY:
                    # The receiver has to apply the entries up to the reply's index first.
                    self._send_delayed()
        for message in messages:
            if message.kind == MessageKind.SNAPSHOT:
                self._network.send_snapshot(message)
        self._network.send([each for each in messages if each.kind != MessageKind.SNAPSHOT])

    def _install(self, ready: Ready) -> None:
        """Installs a snapshot. The core's other work waits: later entries build on the snapshot."""
        staged = self._staged
        assert staged is not None, "the core accepted a snapshot that did not arrive"
        self._installing = True
        self._committed.clear()
        hard_state, entries = ready.hard_state, ready.entries

        def install(wal: Wal) -> None:
            if hard_state is not None:
                wal.write((), hard_state)
            staged.install(wal)
            if entries:
                wal.write(entries, None)

        self._writing += 1
        self._writer.submit(install, partial(self._installed, ready, staged))

    def _installed(self, ready: Ready, staged: Staged) -> None:
        try:
            self._interrupt()
            self._proposer.on_snapshot_installed()
            staged.swap()
            self._staged, self._installing = None, False
            self.applied_index = staged.snapshot.index
            self.conf_changed()
            self._written(ready)
            self._follow_up()
        except Exception as error:
            self.fail(error)

    def _can_apply(self) -> bool:
        is_paused = self._stopped or self._next_slice_scheduled or self._long is not None
        return bool(self._committed) and not is_paused

    def _apply_committed(self) -> None:
        """The apply loop: applies committed entries in order, for up to `_APPLY_SLICE_S`
        seconds.
        """
        committed, proposer, machine = self._committed, self._proposer, self._machine
        until = self._now() + _SLICE
        applied = None
        try:
            while committed and not self._stopped:
                entry = committed.popleft()
                self.applied_bytes += len(entry.data)
                if proposer.before_apply(entry):
                    # The next entry goes to the disk and the peers while this one is applied.
                    self._process_ready()
                steps = machine.apply(entry)
                if steps is not None:
                    self._long = self.loop.create_task(self._take_steps(entry, steps))
                    break
                applied = entry
                if committed and self._now() > until:
                    self._next_slice_scheduled = True
                    self.loop.call_soon(self._apply_next_slice)
                    break
            if applied is not None:
                self._note_applied(applied)
        except Exception as error:
            # The error of a single request does not come here: it is that request's answer. After
            # this one the state machine would differ from the log, or watchers would miss events.
            self.fail(error)

    def _note_applied(self, entry: Entry) -> None:
        self.applied_index = entry.index
        self.raw.applied_to(entry.index)
        if self._led_term != self.raw.term:
            self._note_lead(entry)
        self._follow_up()

    def _follow_up(self) -> None:
        for follow_up in self.on_applied_index:
            follow_up()

    async def _take_steps(self, entry: Entry, steps: Steps[None]) -> None:
        """Applies the rest of a long entry, one step in each iteration of the loop."""
        try:
            for _ in steps:
                await asyncio.sleep(0)
            self._long = None
            self._note_applied(entry)
        except Exception as error:
            self.fail(error)
        self.run()

    def _interrupt(self) -> None:
        if self._long is not None:
            self._long.cancel()
            self._long = None

    def _apply_next_slice(self) -> None:
        self._next_slice_scheduled = False
        self.run()

    def conf_changed(self) -> None:
        """Called when the core has another configuration."""
        self._note_only_voter()
        for follow_up in self.on_conf_change:
            follow_up()

    def _note_lead(self, applied: Entry) -> None:
        """Calls `on_lead` at the first entry of the leader's own term. Before it, acknowledged
        entries may still be missing from the state machine.
        """
        if self.is_leader and applied.term == self.raw.term:
            self._led_term = self.raw.term
            self._note_only_voter()
            for follow_up in self.on_lead:
                follow_up()

    def _note_only_voter(self) -> None:
        conf_state = self.raw.conf_state
        self.is_only_voter = (
            self.in_charge and conf_state.voters == (self.raw.id,) and not conf_state.outgoing
        )

    def _note_divergence(self) -> None:
        for member, divergence in self.raw.diverged.items():
            if self._diverged.get(member) != divergence:
                self._diverged[member] = divergence
                for follow_up in self.on_divergence:
                    follow_up(divergence)

    def _note_leader(self) -> None:
        raw = self.raw
        term, leader, _ = self._seen
        self._seen = (raw.term, raw.leader, raw.role)
        if raw.leader not in (NOBODY, leader) or (raw.leader and raw.term != term):
            self.leader_since = self.loop.time()
        self.leader_changes += raw.leader not in (NOBODY, leader)
        if (raw.term, raw.leader) != (term, leader):
            if raw.leader == NOBODY:
                news = f"lost leader {leader:x}" if leader else "has no leader"
            elif leader in (NOBODY, raw.leader):
                news = f"elected leader {raw.leader:x}"
            else:
                news = f"changed leader from {leader:x} to {raw.leader:x}"
            self.log.info(f"raft.node: {raw.id:x} {news} at term {raw.term}")
        for follow_up in self.on_leader_change:
            follow_up()


def _has_only_commit(message: Message) -> bool:
    return message.kind == MessageKind.APPEND and not message.entries
