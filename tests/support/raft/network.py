"""A test harness of Raft cores in one process, whose messages a test delivers, holds or drops.

Each member has a disk, of which only synced data survives a crash, and a state machine that records
its applied entries. The harness checks that all members apply the same entry at each index.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from rusd.raft.confchange import ConfChange, ConfChangeKind
from rusd.raft.history import decode_epoch
from rusd.raft.message import (
    ConfState,
    Entry,
    EntryKind,
    HardState,
    InitialState,
    Message,
    MessageKind,
    RaftConfig,
    Ready,
    Role,
    Snapshot,
)
from rusd.raft.raw_node import RawNode

ELECTION_TICKS = 10
"""The election timeout in ticks. By default a member's jitter is derived from its ID."""
_EPOCH_AT_INDEX = (MessageKind.APPEND, MessageKind.READ_INDEX_REPLY)


class RaftTestMember:
    """A Raft core with a simulated disk and state machine."""

    def __init__(
        self, member: int, disk: InitialState, network: "RaftTestNetwork", **config: Any
    ) -> None:
        self.id = member
        self.disk = disk
        self.network = network
        self.settings = config
        self.applied: list[Entry] = network.history_to(disk.snapshot.index)
        self.reads: list[tuple[int, bytes]] = []
        self.disk_is_slow = False
        """If set, nothing is synced until the test calls `sync`."""
        self.auto_apply = True
        """Whether committed entries are applied automatically."""
        self.unsynced: list[Ready] = []
        self.unapplied: list[Entry] = []
        self.node = self._start()

    def _start(self) -> RawNode:
        settings = {"random_ticks": lambda bound: self.id % bound, **self.settings}
        config = RaftConfig(self.id, self._new_epoch_id, election_ticks=ELECTION_TICKS, **settings)
        return RawNode(config, self.disk)

    def _new_epoch_id(self) -> bytes:
        return b"%d.%d" % (self.id, self.node.term)

    def crash(self) -> None:
        """Restarts the member from its disk, losing everything that was not synced."""
        self.unsynced.clear()
        self.unapplied.clear()
        self.reads.clear()
        self.applied = self.network.history_to(self.disk.snapshot.index)
        self.node = self._start()

    def run(self) -> None:
        """Processes `Ready` values until the core has none left."""
        while self.node.has_ready():
            ready = self.node.ready()
            self.network.send(ready.messages)
            self.unsynced.append(ready)
            if not self.disk_is_slow:
                self.sync()
            self.unapplied += ready.committed
            if self.auto_apply:
                self.apply()
            self.reads += [(read.index, read.context) for read in ready.reads]

    def sync(self) -> None:
        """Syncs all writes, then sends the messages that depend on them."""
        for ready in self.unsynced:
            self._write(ready)
            self.network.send(ready.messages_after_sync)
            self.node.advance(ready)
        self.unsynced.clear()

    def _write(self, ready: Ready) -> None:
        snapshot = self.disk.snapshot
        hard_state = self.disk.hard_state
        entries = self.disk.entries
        if ready.snapshot is not None:
            snapshot = ready.snapshot
            entries = ()
            self.applied = self.network.history_to(snapshot.index)
        if ready.entries:
            first = ready.entries[0].index
            entries = tuple(e for e in entries if e.index < first) + ready.entries
        self.disk = InitialState(snapshot, ready.hard_state or hard_state, entries)

    def apply(self) -> None:
        """Applies all committed entries that the core has returned."""
        while self.unapplied:
            entry = self.unapplied.pop(0)
            self.network.record_applied(entry)
            self.applied.append(entry)
            if entry.kind == EntryKind.CONF_CHANGE:
                assert entry.index <= self.last_durable_index, "applied before it was on disk"
                self.node.apply_conf_change(ConfChange.decode(entry.data))
            self.node.applied_to(entry.index)

    @property
    def last_durable_index(self) -> int:
        """The index of the last entry on disk."""
        return self.disk.snapshot.index + len(self.disk.entries)

    def compact(self, index: int | None = None) -> None:
        """Stores a snapshot at `index`, by default the applied index, and compacts the log up to
        it.
        """
        index = index or self.node.applied
        snapshot = Snapshot(index, self.node.log_term(index), self.node.conf_state)
        snapshot = self.network.with_epochs(snapshot)
        entries = tuple(entry for entry in self.disk.entries if entry.index > index)
        self.disk = InitialState(snapshot, self.disk.hard_state, entries)
        self.node.compact(index)
        self.node.release(index)

    # Actions and views for tests.

    @property
    def is_learner(self) -> bool:
        return self.node.id in self.node.conf_state.learners

    def tick(self, times: int = 1) -> None:
        for _ in range(times):
            self.node.tick()
            self.run()

    def propose(self, *data: bytes) -> None:
        """Proposes entries and sends the resulting messages."""
        self.node.propose(data)
        self.run()

    def propose_conf_change(self, change: ConfChange | None = None) -> None:
        self.node.propose_conf_change(change or ConfChange())
        self.run()

    def step(self, message: Message) -> None:
        self.node.step(message)
        self.run()

    def inject(self, kind: MessageKind, sender: int, **fields: Any) -> list[Message]:
        """Delivers a handcrafted message, by default of this member's term and epoch. Returns the
        messages it sends.
        """
        index = fields.get("index" if kind in _EPOCH_AT_INDEX else "commit", 0)
        if snapshot := fields.get("snapshot"):
            index = snapshot.index
            fields["snapshot"] = self.network.with_epochs(snapshot)
        fields.setdefault("epoch", self.node.position_at(index).epoch)
        fields.setdefault("term", self.node.term)
        start = len(self.network.sent)
        self.step(Message(kind, self.id, sender, **fields))
        return self.network.sent[start:]

    @property
    def log(self) -> list[int]:
        """The terms of the member's log entries, in order."""
        first = self.node.first_index
        last = self.node.last_index
        return [self.node.log_term(index) for index in range(first, last + 1)]

    @property
    def values(self) -> list[bytes]:
        """The non-empty data of the normal entries that the member has applied."""
        return [e.data for e in self.applied if e.data and e.kind == EntryKind.NORMAL]

    @property
    def is_leader(self) -> bool:
        """Whether the member believes that it is the leader."""
        return self.node.role is Role.LEADER

    @property
    def is_candidate(self) -> bool:
        """Whether the member is a candidate, as opposed to a pre-candidate."""
        return self.node.role is Role.CANDIDATE

    @property
    def is_follower(self) -> bool:
        """Whether the member is a follower."""
        return self.node.role is Role.FOLLOWER


class RaftTestNetwork:
    """A cluster of test members by ID, and the messages in flight between them, oldest first."""

    def __init__(
        self, voters: Iterable[int] = (1, 2, 3), learners: Iterable[int] = (), **config: Any
    ) -> None:
        """All members start with a snapshot at index 1, term 1."""
        self.conf_state = ConfState(tuple(voters), tuple(learners))
        self.in_flight: list[Message] = []
        self.sent: list[Message] = []
        """Every message ever sent, including lost ones."""
        self.should_drop: Callable[[Message], bool] = lambda _: False
        self._history: dict[int, Entry] = {}
        self.members: dict[int, RaftTestMember] = {}
        for member in (*self.conf_state.voters, *self.conf_state.learners):
            self.add(member, Snapshot(1, 1, self.conf_state), **config)

    def add(
        self,
        member: int,
        snapshot: Snapshot | None = None,
        log: Sequence[int] = (),
        term: int = 0,
        **config: Any,
    ) -> RaftTestMember:
        """Adds a member whose disk holds `snapshot`, followed by entries with the terms in `log`.

        By default the disk is empty, like that of a joining member.
        """
        snapshot = snapshot or Snapshot()
        entries = entries_of(log, snapshot.index + 1)
        hard_state = HardState(max((term, snapshot.term, *log)), 0, snapshot.index)
        disk = InitialState(snapshot, hard_state, entries)
        self.members[member] = RaftTestMember(member, disk, self, **config)
        return self.members[member]

    @classmethod
    def with_logs(cls, logs: Mapping[int, Sequence[int]], **config: Any) -> "RaftTestNetwork":
        """Creates a cluster whose members have entries with the given terms, starting at
        index 2.
        """
        network = cls(tuple(logs), **config)
        snapshot = Snapshot(1, 1, network.conf_state)
        for member, log in logs.items():
            network.add(member, snapshot, log, **config)
        return network

    def __getitem__(self, member: int) -> RaftTestMember:
        return self.members[member]

    # Messages.

    def send(self, messages: Iterable[Message]) -> None:
        """Queues messages for delivery, except those that `should_drop` selects."""
        for message in messages:
            if message.snapshot is not None:
                message.snapshot = self.with_epochs(message.snapshot)
            self.sent.append(message)
            if not self.should_drop(message):
                self.in_flight.append(message)

    def deliver(self, kind: MessageKind | None = None, to: int = 0, sender: int = 0) -> int:
        """Delivers the in-flight messages that match the filters. Returns their number."""
        matching = self.drop(kind, to, sender)
        for message in matching:
            if message.to in self.members:
                self.members[message.to].step(message)
        return len(matching)

    def drop(self, kind: MessageKind | None = None, to: int = 0, sender: int = 0) -> list[Message]:
        """Removes and returns the in-flight messages that match the filters."""
        dropped = [
            message
            for message in self.in_flight
            if kind in (None, message.kind)
            and to in (0, message.to)
            and sender in (0, message.sender)
        ]
        for message in dropped:
            self.in_flight.remove(message)
        return dropped

    def settle(self) -> None:
        """Runs the members and delivers messages until the cluster is quiescent."""
        for _ in range(1000):
            for member in list(self.members.values()):
                member.run()
            if not self.deliver():
                return
        raise AssertionError("the cluster does not become quiescent")

    def isolate(self, *members: int) -> None:
        """Partitions these members from the rest, replacing any earlier partition."""
        inside = frozenset(members)
        self.should_drop = lambda message: (message.sender in inside) != (message.to in inside)
        self.in_flight = [message for message in self.in_flight if not self.should_drop(message)]

    def heal(self) -> None:
        self.should_drop = lambda _: False

    # Shorthands.

    def elect(self, member: int) -> RaftTestMember:
        """Makes a member campaign, settles the cluster, and asserts that the member won."""
        self[member].node.campaign()
        self.settle()
        assert self[member].is_leader
        return self[member]

    def tick(self, times: int = 1) -> None:
        """Ticks all members in lockstep, delivering all messages after each tick."""
        for _ in range(times):
            for member in list(self.members.values()):
                member.tick()
            self.settle()

    # The state machine that they share.

    def record_applied(self, entry: Entry) -> None:
        """Checks State Machine Safety (figure 3): all members apply the same entry at
        each index.
        """
        known = self._history.setdefault(entry.index, entry)
        assert known == entry, f"two entries were applied at index {entry.index}"

    def with_epochs(self, snapshot: Snapshot) -> Snapshot:
        """Adds the applied epochs to a snapshot. In production they travel with its data."""
        starts = [each for each in self.history_to(snapshot.index) if each.kind == EntryKind.EPOCH]
        return replace(snapshot, epochs=tuple(decode_epoch(e.index, e.data) for e in starts))

    def history_to(self, index: int) -> list[Entry]:
        """Returns the applied entries up to `index`."""
        return [self._history[i] for i in sorted(self._history) if i <= index]


def entries_of(terms: Iterable[int], first: int = 2) -> tuple[Entry, ...]:
    """Returns entries with these terms, starting at index `first`."""
    return tuple(Entry(term, index, b"%d" % term) for index, term in enumerate(terms, first))


def add_voter(member: int) -> ConfChange:
    return ConfChange(ConfChangeKind.ADD_VOTER, member)


def add_learner(member: int) -> ConfChange:
    return ConfChange(ConfChangeKind.ADD_LEARNER, member)


def remove(member: int) -> ConfChange:
    return ConfChange(ConfChangeKind.REMOVE, member)
