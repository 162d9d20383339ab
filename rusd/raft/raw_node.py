"""The node's interface to the Raft core, modelled on etcd's `rawnode.go`."""

from collections import deque
from collections.abc import Mapping, Sequence
from typing import TypeVar

from rusd.raft.confchange import ConfChange
from rusd.raft.core import RaftCore
from rusd.raft.events import RaftEvent
from rusd.raft.history import Position, Relation
from rusd.raft.invariants import check_invariants
from rusd.raft.message import (
    NO_MEMBER,
    ConfState,
    Divergence,
    Entry,
    EntryKind,
    HardState,
    InitialState,
    Message,
    RaftConfig,
    Ready,
    Role,
)
from rusd.raft.progress import Progress

T = TypeVar("T")


class _InflightReady:
    """The number of a `Ready` that is not yet durable, and the hard state as of then."""

    def __init__(self, number: int, hard_state: HardState) -> None:
        self.number = number
        self.hard_state = hard_state


class RawNode:
    """Raft without I/O, clocks or threads: method calls go in, and `Ready` values come out.

    The node feeds it ticks, messages and proposals, does the work that `ready` returns, and reports
    completion through `advance` and `applied_to`.
    """

    def __init__(self, config: RaftConfig, initial_state: InitialState) -> None:
        """Raises LogError if the entries, snapshot and hard state from disk are inconsistent."""
        self._core = RaftCore(config, initial_state)
        self._ready_number = 0
        self._inflight_writes: deque[_InflightReady] = deque()
        self._emitted_hard_state = self._durable_hard_state = self._core.hard_state

    # Input to the core: ticks, messages, requests and reports.

    def tick(self) -> None:
        """Advances the logical clock by one tick."""
        self._core.tick()

    def step(self, message: Message) -> None:
        """Handles a message from a peer. It never raises: invalid messages are ignored."""
        self._core.step(message)

    def propose(self, data: Sequence[bytes]) -> None:
        """Proposes one entry per item, all or none. A follower forwards them to the leader.

        Raises ProposalDroppedError. A proposal that is accepted may still be lost.
        """
        self._core.propose(data, EntryKind.NORMAL)

    def propose_conf_change(self, change: ConfChange) -> None:
        """Proposes a configuration change.

        Raises ProposalDroppedError. On the leader, an invalid change raises ConfChangeError; a
        follower is not notified when the leader rejects its change.
        """
        self._core.propose((change.encode(),), EntryKind.CONF_CHANGE)

    def read_index(self, context: bytes) -> bool:
        """Requests the index that must be applied before a linearizable read is served (thesis,
        6.4).

        The result is a `ReadState` with the same `context`, which must be unique, even across
        restarts. No result arrives if a message is lost or the leader changes, so the caller must
        retry. Returns False, and drops the request, if no leader is known.
        """
        return self._core.read_index(context)

    def is_leader_confirmed_by(self, member: int, term: int) -> bool:
        """Returns whether this member is the leader, and a request that `member` sent in `term`
        confirms that as a ReadIndex round would (decision 0087).
        """
        leader = self._core.leader_state
        return leader is not None and leader.is_confirmed_by(member, term)

    def transfer_leader(self, to: int, reason: bytes = b"") -> None:
        """Requests a leader transfer to the voter `to`. Does nothing if no leader is known."""
        self._core.transfer_leader(to, reason)

    def step_down(self, successor: int, reason: bytes = b"") -> None:
        """Gives up the leadership at once, and tells `successor` to campaign without waiting for it
        to catch up. This member then does not campaign for five election timeouts. Does nothing
        unless this member is the leader.
        """
        self._core.step_down(successor, reason)

    def campaign(self) -> None:
        """Starts an election immediately, without a pre-vote.

        Does nothing if this member cannot lead, for example as a learner or while a committed
        configuration change is unapplied.
        """
        self._core.campaign()

    def forget_leader(self) -> None:
        """Reports that the leader's process has exited, so that the election need not wait for the
        timeout.
        """
        self._core.forget_leader()

    def shorten_election_timeout(self) -> None:
        """Makes a member without a leader campaign within a few ticks, for example when a peer
        connects.
        """
        self._core.shorten_election_timeout()

    def report_unreachable(self, member: int) -> None:
        """Reports that messages to `member` may have been lost."""
        if self._core.leader_state is not None:
            self._core.leader_state.report_unreachable(member)

    def report_snapshot_sent(self, member: int) -> None:
        """Reports that all of a snapshot's data is sent to `member`, which may then be silent while
        it opens the snapshot.
        """
        if self._core.leader_state is not None:
            self._core.leader_state.report_snapshot_sent(member)

    def report_snapshot(self, member: int, ok: bool) -> None:
        """Reports the result of a snapshot transfer. It must be called for every SNAPSHOT
        message.
        """
        if self._core.leader_state is not None:
            self._core.leader_state.report_snapshot(member, ok)

    # Output of the core, and reports that the node has processed it.

    def has_ready(self) -> bool:
        """Returns whether `ready` has any work to return."""
        core = self._core
        if core.leader_state is not None:
            core.leader_state.prepare_messages()
        log = core.log
        return bool(
            core.messages
            or core.messages_after_sync
            or core.reads
            or log.persisting < log.last_index
            or log.snapshot is not None
            or core.has_entries_to_apply
            or self._must_write_hard_state()
        )

    def ready(self) -> Ready:
        """Returns the pending work, each item exactly once. Several `Ready` values may be in
        flight.

        Raises InvariantError, after which the member must stop.
        """
        core = self._core
        if core.leader_state is not None:
            core.leader_state.prepare_messages()
        self._ready_number = number = self._ready_number + 1
        log = core.log
        snapshot = log.snapshot
        entries = log.take_unwritten(number)
        committed = core.take_committed()
        check_invariants(core, self._emitted_hard_state, entries)
        hard_state = None
        if entries or snapshot is not None or self._must_write_hard_state():
            hard_state = self._changed_hard_state()
            if hard_state is not None or entries or snapshot is not None:
                self._inflight_writes.append(_InflightReady(number, self._emitted_hard_state))
        return Ready(
            number,
            _drain(core.messages),
            _drain(core.messages_after_sync),
            hard_state,
            entries,
            snapshot,
            committed,
            _drain(core.reads),
        )

    def _must_write_hard_state(self) -> bool:
        """Returns whether the hard state must be written even if there are no entries.

        A new commit index alone does not require it, because the member can learn it again. The
        exception is one that commits a configuration change.
        """
        core = self._core
        emitted = self._emitted_hard_state
        return (
            core.term != emitted.term
            or core.vote != emitted.vote
            or core.log.committed_conf_index > emitted.commit
        )

    def _changed_hard_state(self) -> HardState | None:
        hard_state = self._core.hard_state
        if hard_state == self._emitted_hard_state:
            return None
        self._emitted_hard_state = hard_state
        return hard_state

    def advance(self, ready: Ready) -> None:
        """Reports that the entries, hard state and snapshot of this and all earlier `Ready` are
        durable.
        """
        writes = self._inflight_writes
        while writes and writes[0].number <= ready.number:
            self._durable_hard_state = writes.popleft().hard_state
        self._core.mark_durable(ready.number, self._durable_hard_state)

    def applied_to(self, index: int) -> None:
        """Reports that the entries up to `index` are applied. Raises LogError if `ready` has not
        yet returned them as committed.
        """
        self._core.applied_to(index)

    def apply_conf_change(self, change: ConfChange | None) -> ConfState:
        """Applies the change of a CONF_CHANGE entry, and returns the resulting configuration.

        Pass None for a change that the node has rejected. Call it in log order, before
        `applied_to`. Raises ConfChangeError, and changes nothing, if the change is invalid for the
        current configuration.
        """
        if change is not None:
            self._core.apply_conf_change(change)
        return self._core.conf_state

    def stop(self, divergence: Divergence) -> None:
        """Stops leading, voting and accepting entries, because this member's log has diverged from
        the quorum's.
        """
        self._core.stop(divergence)

    def take_conflicting_peers(self) -> tuple[int, ...]:
        """Returns the members whose messages contradicted the committed log since the last call."""
        return _drain(self._core.conflicting_peers)

    def take_events(self) -> tuple[RaftEvent, ...]:
        """Returns the decisions since the last call, oldest first, for the node to log."""
        return _drain(self._core.events)

    def compact(self, index: int) -> None:
        """Discards the durable entries up to `index` from memory. They count as retained in the WAL
        until `release`. Raises LogError if `index` is not applied.
        """
        self._core.log.compact(index)

    def release(self, index: int) -> None:
        """Reports that followers can no longer get the compacted entries up to `index` from the
        WAL. A follower that needs one of them gets a snapshot instead.
        """
        self._core.log.release(index)

    def take_load_requests(self) -> tuple[tuple[int, int], ...]:
        """Returns the new requests to read entries from the WAL. Each is the ID of a lagging
        follower and the first index that it needs. The node must call `report_loaded` for every
        request.
        """
        return _drain(self._core.load_requests)

    def report_loaded(self, member: int, entries: Sequence[Entry]) -> None:
        """Provides the committed entries that the node has read from the WAL for `member`. They
        start at the index from `take_load_requests`, and there may be any number of them.
        """
        if self._core.leader_state is not None:
            self._core.leader_state.report_loaded(member, entries)

    # Queries.

    @property
    def id(self) -> int:
        return self._core.id

    @property
    def term(self) -> int:
        return self._core.term

    @property
    def vote(self) -> int:
        """The member that this one voted for in the current term, or `NO_MEMBER`."""
        return self._core.vote

    @property
    def role(self) -> Role:
        return self._core.role

    @property
    def leader(self) -> int:
        """The leader of the current term, or `NO_MEMBER` if it is not known."""
        return self._core.leader

    @property
    def transfer_reason(self) -> bytes | None:
        """The previous leader's reason, if its transfer made this member start the current term."""
        message = self._core.last_timeout_now
        return message.context if message is not None and message.term + 1 == self.term else None

    @property
    def transferee(self) -> int:
        """The target of this leader's transfer in progress, or `NO_MEMBER`."""
        return NO_MEMBER if self._core.leader_state is None else self._core.leader_state.transferee

    @property
    def ticks_since_quorum(self) -> int:
        """On the leader, the number of ticks since a quorum last responded; otherwise 0."""
        return 0 if self._core.leader_state is None else self._core.leader_state.ticks_since_quorum

    @property
    def commit(self) -> int:
        """Index of the last entry that this member knows to be committed."""
        return self._core.log.commit

    @property
    def applied(self) -> int:
        """The core's applied index. While a snapshot is being installed it is ahead of the state
        machine, so reads must use `Replica.applied_index`.
        """
        return self._core.log.applied

    @property
    def first_index(self) -> int:
        """Index of the first entry that is not compacted."""
        return self._core.log.first_index

    @property
    def first_retained_index(self) -> int:
        """Index of the first entry that a follower can get, from memory or from the WAL."""
        return self._core.log.released + 1

    @property
    def last_index(self) -> int:
        """Index of the last entry in the log, whether durable or not."""
        return self._core.log.last_index

    @property
    def persisted_index(self) -> int:
        """Index up to which this member's log is durable."""
        return self._core.log.persisted

    @property
    def conf_state(self) -> ConfState:
        """The configuration as of the last applied entry."""
        return self._core.conf_state

    @property
    def divergence(self) -> Divergence | None:
        """How this member's log differs from the cluster's, if that made it stop taking part in
        Raft; otherwise None.
        """
        return self._core.divergence

    @property
    def divergences_by_member(self) -> Mapping[int, Divergence]:
        """The members whose log is known to have lost or conflicting entries, by member ID. A
        leader reports its followers, and any other member only itself.
        """
        core = self._core
        if core.leader_state is not None:
            return core.leader_state.diverged
        return {} if core.divergence is None else {core.id: core.divergence}

    @property
    def has_deferred_snapshot(self) -> bool:
        """Whether a received snapshot is held back until the entries that are being applied have
        finished.
        """
        return self._core.has_deferred_snapshot

    @property
    def is_leader_silent(self) -> bool:
        """Whether this follower has not heard from its leader for two election timeouts.

        A voter has campaigned by then, but a learner still reports the old leader, unless
        `RaftConfig.forgets_silent_leader` is set.
        """
        return self._core.is_leader_silent

    def commit_position(self) -> Position:
        """Returns the commit index, with the IDs that let another member check that its log is the
        same up to there.
        """
        log = self._core.log
        return log.history.position(log.commit)

    def position_at(self, index: int) -> Position:
        """Returns the committed `index`, with the IDs that identify the log up to it. It works for
        compacted entries too.
        """
        return self._core.log.history.position(index)

    def log_end(self) -> tuple[int, int]:
        """Returns term and index of the last entry, which may not be committed."""
        log = self._core.log
        return log.last_term, log.last_index

    def has_entry(self, position: Position) -> bool:
        """Returns whether the log has the entry at `position`, whether committed or not."""
        return self._core.log.has_epoch(position.index, position.epoch)

    def unapplied_entries(self) -> list[Entry]:
        """Returns the log's entries that are not applied yet, whether committed or not."""
        log = self._core.log
        first = max(log.applied, log.compacted) + 1
        return [log.slice(index, 0)[0] for index in range(first, log.last_index + 1)]

    def compare_position(self, other: Position) -> Relation:
        """Returns whether the local committed log contains another member's log position, conflicts
        with it, or is too short to tell.
        """
        log = self._core.log
        return log.history.compare(log.commit, other)

    def log_term(self, index: int) -> int:
        """Returns the term of the entry at `index`, or 0 if it is released or beyond the log."""
        return self._core.log.term(index)

    def progress(self) -> dict[int, Progress]:
        """Returns the leader's `Progress` for each member, itself included; empty on other members.

        Callers must not modify the values.
        """
        return dict(self._core.leader_state.progress) if self._core.leader_state is not None else {}


def _drain(items: list[T]) -> tuple[T, ...]:
    """Empties a list and returns its items."""
    if not items:
        return ()
    drained = tuple(items)
    items.clear()
    return drained
