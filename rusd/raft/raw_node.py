"""The Raft core's interface for the node: calls in, one `Ready` out. No I/O, no clock, no threads.
The node does the work that `ready()` names, and reports back.
"""

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple, TypeVar

from rusd.raft.confchange import ConfChange
from rusd.raft.core import Core
from rusd.raft.history import Position, Relation
from rusd.raft.message import (
    NOBODY,
    Config,
    ConfState,
    Divergence,
    EntryKind,
    HardState,
    Message,
    Persisted,
    Ready,
    Role,
)
from rusd.raft.progress import Progress

T = TypeVar("T")


class _Write(NamedTuple):
    """A Ready that is not on disk yet, and the hard state that is on disk when it is."""

    number: int
    hard_state: HardState


class RawNode:
    """See the module."""

    def __init__(self, config: Config, persisted: Persisted) -> None:
        """Raises log.LogError when log, snapshot and hard state from disk do not fit together."""
        self._core = Core(config, persisted)
        self._number = 0
        self._writes: deque[_Write] = deque()
        self._handed_hard_state = self._durable_hard_state = self._core.hard_state

    # In.

    def tick(self) -> None:
        """A tick of the clock has passed."""
        self._core.tick()

    def step(self, message: Message) -> None:
        """Handles a message from a peer. Never raises: a message that makes no sense is ignored."""
        self._core.step(message)

    def propose(self, data: Sequence[bytes]) -> None:
        """Proposes all entries or none, here or at the leader. Raises ProposalDroppedError."""
        self._core.propose(data, EntryKind.NORMAL)

    def propose_conf_change(self, change: ConfChange) -> None:
        """Proposes a change of the configuration. Raises ProposalDroppedError, and on a leader
        ConfChangeError; a follower does not hear of a refusal.
        """
        self._core.propose((change.encode(),), EntryKind.CONF_CHANGE)

    def read_index(self, context: bytes) -> bool:
        """Asks for the index that must be applied for a read to be linearizable. A `ReadState` with
        this context is the answer. None comes if the leader or a message is lost: then ask again.
        Contexts must differ, also from those before a restart. Returns False when no leader is
        known: then no answer will come.
        """
        return self._core.read_index(context)

    def transfer_leader(self, to: int) -> None:
        """Asks the leader, if there is one, to hand its leadership to a voter."""
        self._core.transfer_leader(to)

    def campaign(self) -> None:
        """Stands for election at once, without a pre-vote. Does nothing when this member cannot
        lead: as a learner, or while a committed change of the configuration is not applied.
        """
        self._core.campaign()

    def forget_leader(self) -> None:
        """The leader's process has ended: its followers need not wait for an election timeout."""
        self._core.forget_leader()

    def hasten_election(self) -> None:
        """Another member can be reached now: a member without a leader stands for election soon."""
        self._core.hasten_election()

    def report_unreachable(self, member: int) -> None:
        """Messages to the member were lost."""
        if self._core.leading is not None:
            self._core.leading.report_unreachable(member)

    def report_snapshot(self, member: int, ok: bool) -> None:
        """The sending of a snapshot has ended. Must follow every SNAPSHOT message."""
        if self._core.leading is not None:
            self._core.leading.report_snapshot(member, ok)

    # Out.

    def has_ready(self) -> bool:
        """Whether `ready()` would hand out anything."""
        core = self._core
        if core.leading is not None:
            core.leading.prepare_messages()
        log = core.log
        return bool(
            core.messages
            or core.promises
            or core.reads
            or log.handed < log.last_index
            or log.snapshot is not None
            or core.has_committed
            or self._must_write_hard_state()
        )

    def ready(self) -> Ready:
        """Hands out the work for the node, each item once. Several Readys may be under way."""
        core = self._core
        if core.leading is not None:
            core.leading.prepare_messages()
        self._number = number = self._number + 1
        log = core.log
        snapshot, entries = log.snapshot, log.hand_out(number)
        hard_state = None
        if entries or snapshot is not None or self._must_write_hard_state():
            hard_state = self._changed_hard_state()
            if hard_state is not None or entries or snapshot is not None:
                self._writes.append(_Write(number, self._handed_hard_state))
        return Ready(
            number,
            _taken(core.messages),
            _taken(core.promises),
            hard_state,
            entries,
            snapshot,
            core.hand_out_committed(),
            _taken(core.reads),
        )

    def _must_write_hard_state(self) -> bool:
        """Whether the hard state must be written even without entries. A new commit index is no
        reason, as a member will learn it again, unless it commits a change of the configuration.
        """
        core, handed = self._core, self._handed_hard_state
        return (
            core.term != handed.term
            or core.vote != handed.vote
            or core.log.committed_conf_index > handed.commit
        )

    def _changed_hard_state(self) -> HardState | None:
        hard_state = self._core.hard_state
        if hard_state == self._handed_hard_state:
            return None
        self._handed_hard_state = hard_state
        return hard_state

    def advance(self, ready: Ready) -> None:
        """Entries, hard state and snapshot of this and of all earlier Readys are on disk."""
        writes = self._writes
        while writes and writes[0].number <= ready.number:
            self._durable_hard_state = writes.popleft().hard_state
        self._core.written(ready.number, self._durable_hard_state)

    def applied_to(self, index: int) -> None:
        """The state machine has applied up to `index`. Raises LogError if that is too far."""
        self._core.applied_to(index)

    def apply_conf_change(self, change: ConfChange | None) -> ConfState:
        """Applies the change of a CONF_CHANGE entry; None when the node refused it. To be called in
        the order of the log, and before `applied_to`. Returns the new configuration. Raises
        ConfChangeError, and alters nothing, when the change does not fit the present one.
        """
        if change is not None:
            self._core.apply_conf_change(change)
        return self._core.conf_state

    def apply_unwritten(self) -> None:
        """From now on, hands out committed entries that are not on this member's disk yet, too."""
        self._core.log.applies_unwritten = True

    def enable_epochs(self, new_epoch_id: Callable[[], bytes]) -> None:
        """Starts each term that this member leads with an EPOCH entry, and the current one now.

        Call it once all members know such entries. `new_epoch_id` returns `EPOCH_ID_BYTES` random
        bytes. Further calls do nothing.
        """
        core = self._core
        if core.new_epoch_id is None:
            core.new_epoch_id = new_epoch_id
            if core.leading is not None:
                core.leading.begin_epoch(new_epoch_id())

    def stop(self, divergence: Divergence) -> None:
        """Stops leading, voting and accepting entries, because this history is not the quorum's."""
        self._core.stop(divergence)

    def take_conflicts(self) -> tuple[int, ...]:
        """Returns the members whose messages contradicted the committed log since the last call."""
        return _taken(self._core.conflicts)

    def compact(self, index: int) -> None:
        """Forgets entries up to `index`, if on disk. Raises LogError for more than is applied."""
        self._core.log.compact(index)

    # Queries.

    @property
    def id(self) -> int:
        return self._core.id

    @property
    def term(self) -> int:
        return self._core.term

    @property
    def vote(self) -> int:
        """The member that this one voted for in its term, or NOBODY."""
        return self._core.vote

    @property
    def role(self) -> Role:
        return self._core.role

    @property
    def leader(self) -> int:
        """The leader of this member's term, or NOBODY while it is not known."""
        return self._core.leader

    @property
    def transferee(self) -> int:
        """The member to which this one is handing its leadership, or NOBODY."""
        return NOBODY if self._core.leading is None else self._core.leading.transferee

    @property
    def silence(self) -> int:
        """On a leader, the number of ticks since a quorum answered; else 0."""
        return 0 if self._core.leading is None else self._core.leading.silence

    @property
    def commit(self) -> int:
        """Index of the last entry that this member knows to be committed."""
        return self._core.log.commit

    @property
    def applied(self) -> int:
        """Index of the last entry that the state machine has applied."""
        return self._core.log.applied

    @property
    def first_index(self) -> int:
        """Index of the first entry that is not compacted."""
        return self._core.log.first_index

    @property
    def last_index(self) -> int:
        """Index of the last entry of the log, on disk or not."""
        return self._core.log.last_index

    @property
    def persisted_index(self) -> int:
        """Index up to which the log is on disk."""
        return self._core.log.persisted

    @property
    def conf_state(self) -> ConfState:
        """The configuration as of the last applied entry."""
        return self._core.conf_state

    @property
    def divergence(self) -> Divergence | None:
        """Why this member takes no part any more; None while it does."""
        return self._core.divergence

    @property
    def diverged(self) -> Mapping[int, Divergence]:
        """This member, if it has diverged; on a leader, the members that have told it so."""
        core = self._core
        if core.leading is not None:
            return core.leading.diverged
        return {} if core.divergence is None else {core.id: core.divergence}

    @property
    def holds_snapshot(self) -> bool:
        """Whether a snapshot from the leader waits until the entries handed out are applied."""
        return self._core.holds_snapshot

    @property
    def is_leader_silent(self) -> bool:
        """Whether the leader has sent nothing for two election timeouts. A voter has campaigned by
        then, but a learner still names that leader.
        """
        core = self._core
        return core.role == Role.FOLLOWER and core.elapsed >= 2 * core.config.election_ticks

    def position(self) -> Position:
        """Returns the position of the last committed entry."""
        log = self._core.log
        return log.history.position(log.commit)

    def position_at(self, index: int) -> Position:
        """Returns the position of a committed entry, even if the log no longer has it."""
        return self._core.log.history.position(index)

    def log_end(self) -> tuple[int, int]:
        """Returns term and index of the last entry, which may not be committed."""
        log = self._core.log
        return log.last_term, log.last_index

    def compare(self, other: Position) -> Relation:
        """Compares the committed log with another member's position."""
        log = self._core.log
        return log.history.compare(log.commit, other)

    def log_term(self, index: int) -> int:
        """The term of an entry, or 0 for one that is not in the log or compacted."""
        return self._core.log.term(index)

    def progress(self) -> dict[int, Progress]:
        """On a leader, the progress of each member, itself included: read only. Else empty."""
        return dict(self._core.leading.progress) if self._core.leading is not None else {}


def _taken(items: list[T]) -> tuple[T, ...]:
    """Empties a list, and returns its items."""
    if not items:
        return ()
    taken = tuple(items)
    items.clear()
    return taken
