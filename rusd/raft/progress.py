"""The leader's view of each follower's log, and flow control for it (like etcd's `tracker`)."""

from collections import deque
from dataclasses import dataclass, field
from enum import Enum

from rusd.raft.message import Entry


class ProgressState(Enum):
    """The mode in which the leader replicates its log to a follower."""

    PROBE = 0
    """The last matching index is unknown, so the leader sends one APPEND at a time to find it."""
    REPLICATE = 1
    """The logs match, so the leader pipelines new entries up to the in-flight limits."""
    SNAPSHOT = 2
    """The follower needs entries that the WAL no longer retains, so the leader sends a snapshot and
    no entries.
    """


class _InflightAppend:
    """An unacknowledged APPEND message, whose entries have `size` bytes."""

    def __init__(self, last_index: int, size: int) -> None:
        self.last_index = last_index
        self.size = size


@dataclass(slots=True)
class Inflights:
    """The unacknowledged APPEND messages to one follower, limited in number and in bytes."""

    max_messages: int
    max_bytes: int
    bytes: int = 0
    """The total size of the entries in all unacknowledged APPEND messages."""
    _messages: deque[_InflightAppend] = field(default_factory=deque)
    """The messages, in ascending order of index."""

    def __len__(self) -> int:
        return len(self._messages)

    @property
    def is_full(self) -> bool:
        """Whether the unacknowledged messages have reached `max_messages` or `max_bytes`, so that
        no more may be sent. The last message may overshoot `max_bytes`.
        """
        return len(self._messages) >= self.max_messages or self.bytes >= self.max_bytes

    def add(self, last: int, size: int) -> None:
        """Records a sent message of `size` bytes whose last entry has the index `last`."""
        self._messages.append(_InflightAppend(last, size))
        self.bytes += size

    def free_to(self, index: int) -> None:
        """Removes the messages whose entries are all at or below the acknowledged `index`."""
        messages = self._messages
        while messages and messages[0].last_index <= index:
            self.bytes -= messages.popleft().size

    def free_one(self, received: int) -> None:
        """Removes the oldest message if its entries are all at or below `received`, the last index
        that the follower has received but perhaps not fsynced.
        """
        if self._messages and self._messages[0].last_index <= received:
            self.bytes -= self._messages.popleft().size

    def clear(self) -> None:
        """Removes all messages."""
        self._messages.clear()
        self.bytes = 0


@dataclass(slots=True)
class Progress:
    """A follower's replication progress as the leader sees it, like etcd's `tracker.Progress`.

    Invariant: `0 <= match < next`.
    """

    inflights: Inflights
    """The unacknowledged APPEND messages. It is empty unless the state is REPLICATE."""
    next: int
    """The index of the next entry to send. In PROBE it is a guess that rejections lower. In
    REPLICATE the entries in `(match, next)` are in flight. SNAPSHOT sets it to `pending_snapshot +
    1`.
    """
    match: int = 0
    """The index up to which the follower has fsynced the leader's log. Only this index counts
    towards commitment. It never decreases, except in `reset_match`.
    """
    received: int = 0
    """The index at which `record_received` ended probing. It is 0 unless the state is REPLICATE."""
    state: ProgressState = ProgressState.PROBE
    commit: int = 0
    """The highest commit index that the follower has acknowledged, and therefore knows of."""
    recent_active: bool = False
    """Whether the follower has responded since the leader's last CheckQuorum."""
    last_response_tick: int = 0
    """The leader's tick count at the follower's last response."""
    sent_commit: int = 0
    """The commit index in the last APPEND sent to the follower."""
    probe_sent: bool = False
    """Whether the single APPEND allowed in PROBE awaits its response. It is False in other
    states.
    """
    needs_empty_append: bool = False
    """Whether to send an APPEND even without entries. Its response reveals lost messages."""
    has_lost_entries: bool = False
    """Whether the follower has rejected the entry at `match`, although it acknowledged that entry
    earlier. It is set only in the PROBE state.
    """
    pending_snapshot: int = 0
    """The index of the snapshot being sent. It is 0 unless the state is SNAPSHOT."""
    is_opening_snapshot: bool = False
    """Whether all data of the pending snapshot is sent. The follower is then silent for about ten
    fsyncs, while RocksDB opens the snapshot. CheckQuorum counts the follower as active meanwhile,
    because a new term would void the snapshot.
    """
    is_loading: bool = False
    """Whether the node is reading entries for the follower from the WAL."""
    loaded: deque[Entry] = field(default_factory=deque)
    """The contiguous entries that were read from the WAL, and are not sent yet."""
    unapplied: Inflights = field(init=False)
    """The APPEND messages whose entries were read from the WAL, and which the follower has not
    applied yet. They are limited because a follower can fsync entries faster than it applies them,
    and would otherwise take the leader's whole WAL into its memory.
    """

    def __post_init__(self) -> None:
        self.unapplied = Inflights(self.inflights.max_messages, self.inflights.max_bytes)

    @property
    def is_paused(self) -> bool:
        """Whether the leader may send no entries to the follower."""
        if self.state is ProgressState.REPLICATE:
            return self.inflights.is_full
        return self.state is ProgressState.SNAPSHOT or self.probe_sent

    def record_sent(self, last: int, size: int, commit: int) -> None:
        """Records a sent APPEND of `size` bytes. `last` is its last index, or 0 if it has no
        entries.
        """
        self.sent_commit = commit
        self.needs_empty_append = False
        if self.state is ProgressState.PROBE:
            self.probe_sent = True
        elif last:
            self.next = last + 1
            self.inflights.add(last, size)

    def become_probe(self) -> None:
        """Switches to PROBE, and resumes after the highest of `match`, `received` and the sent
        snapshot's index, because messages with later entries may have been lost.

        `match` alone would not do: it is 0 for a follower that has fsynced nothing in this term.
        """
        after = max(self.match, self.received, self.pending_snapshot)
        self._reset_state(ProgressState.PROBE)
        self.next = after + 1

    def become_replicate(self) -> None:
        """Switches to REPLICATE, resuming after `match`."""
        self._reset_state(ProgressState.REPLICATE)
        self.next = self.match + 1

    def become_snapshot(self, index: int) -> None:
        """Switches to SNAPSHOT, which pauses replication while the snapshot at `index` is sent."""
        self._reset_state(ProgressState.SNAPSHOT)
        self.pending_snapshot = index
        self.next = index + 1

    def _reset_state(self, state: ProgressState) -> None:
        self.state = state
        self.probe_sent = self.needs_empty_append = self.has_lost_entries = False
        self.pending_snapshot = self.received = 0
        self.is_opening_snapshot = False
        self.inflights.clear()
        self.unapplied.clear()
        self.loaded.clear()

    def record_acknowledged(self, index: int) -> bool:
        """Records that the follower has fsynced the log up to `index`. Returns whether `match`
        advanced.
        """
        self.next = max(self.next, index + 1)
        if index <= self.match:
            return False
        self.match = index
        self.probe_sent = False
        return True

    def record_received(self, index: int) -> None:
        """Records that the follower has received the log up to `index`, though perhaps not fsynced
        it.

        This ends probing, so entries keep flowing to a follower whose disk is stalled.
        """
        if self.state is ProgressState.PROBE and 0 < index >= self.next - 1:
            self._reset_state(ProgressState.REPLICATE)
            self.received = index
            self.next = index + 1

    def reset_match(self) -> None:
        """Resets `match` to 0 and probes again, because the follower has lost acknowledged
        entries.
        """
        after = self.match
        self.match = 0
        self.become_probe()
        self.next = max(1, after)

    def record_rejected(self, index: int, hint: int) -> bool:
        """Lowers `next` after the follower rejected the APPEND at `index` (etcd's `MaybeDecrTo`).

        `hint` is the last index that may match. Returns whether to send again: False for a stale
        rejection, and for one of the entry at `match`.
        """
        if self.state is ProgressState.REPLICATE:
            if index <= self.match:
                return False
            self.become_probe()
            return True
        if self.state is ProgressState.SNAPSHOT or index != self.next - 1:
            return False
        if index == self.match:
            # The follower has rejected an entry that it acknowledged earlier, so it has lost
            # entries. Keep `match` until it has responded to a heartbeat. A heartbeat's commit
            # index is capped at `match`, so resetting `match` now would hide the loss from the
            # follower, which must stop if it has lost committed entries (unless it runs with
            # --unsafe-no-fsync).
            self.has_lost_entries = True
            return False
        self.next = max(min(index, hint + 1), self.match + 1)
        self.probe_sent = False
        return True
