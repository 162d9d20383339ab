"""The disk of a simulated Raft core: synced writes, in-flight writes, and data loss in a crash.

A write holds one `Ready` and is atomic, like one WAL frame. Writes that are waiting when an fsync
starts share it. A crash loses unsynced writes, but may keep a prefix of those that were being
synced.
"""

from collections import deque
from random import Random
from typing import Final

from rusd.raft.history import Epoch
from rusd.raft.message import NO_MEMBER, Entry, HardState, InitialState, Ready, Snapshot

FIRST_INDEX: Final = 1
"""A new cluster's members begin as if they had installed a snapshot of this index and term 1."""
FIRST_EPOCH: Final = Epoch(FIRST_INDEX, b"first")


class CoreDisk:
    """The durable state of one Raft core.

    `base_index` is the index before the first entry of `log`.
    `state` is the flushed position of the state machine.
    """

    def __init__(self, state: Snapshot) -> None:
        self.hard_state = HardState(state.term, 0, state.index)
        self.state = state
        self.base_index = state.index
        self.base_term = state.term
        self.log: list[Entry] = []
        self.queued_writes: deque[Ready] = deque()
        self.syncing_writes: list[Ready] = []

    def copy(self) -> "CoreDisk":
        """Returns a copy of the synced content, without in-flight writes."""
        copy = CoreDisk(self.state)
        copy.hard_state = self.hard_state
        copy.base_index, copy.base_term, copy.log = self.base_index, self.base_term, self.log.copy()
        return copy

    @property
    def last_index(self) -> int:
        """The last index of the synced log."""
        return self.base_index + len(self.log)

    def term(self, index: int) -> int:
        """Returns the term of a synced entry: 0 if there is none, and -1 if it is committed and
        compacted.
        """
        if index <= self.base_index:
            return self.base_term if index == self.base_index else -1
        position = index - self.base_index - 1
        return self.log[position].term if position < len(self.log) else 0

    def begin_sync(self) -> None:
        """Begins to sync all waiting writes."""
        self.syncing_writes.extend(self.queued_writes)
        self.queued_writes.clear()

    def end_sync(self) -> list[Ready]:
        """Makes the writes that were being synced durable, and returns them."""
        done = self.syncing_writes
        self.syncing_writes = []
        for ready in done:
            self._persist(ready)
        return done

    def crash(self, rng: Random) -> None:
        """Simulates a power loss: only a prefix of the writes that were being synced may
        survive.
        """
        if self.syncing_writes and rng.random() < 0.5:
            for ready in self.syncing_writes[: rng.randint(0, len(self.syncing_writes))]:
                if ready.snapshot is not None and rng.random() < 0.5:
                    # The term and the vote are written before the snapshot is put in place.
                    hard_state = ready.hard_state or self.hard_state
                    self.hard_state = hard_state._replace(commit=self.hard_state.commit)
                    break
                self._persist(ready)
        self.syncing_writes.clear()
        self.queued_writes.clear()

    def flush(self, state: Snapshot) -> None:
        """Records that the state machine is flushed up to `state`."""
        self.state = state

    def drop_before(self, index: int) -> None:
        """Discards the entries below `index` that the flushed state covers.

        Does nothing while the log lags behind that state: the node queues this behind its writes.
        """
        base = min(index - 1, self.state.index)
        if base > self.base_index and self.term(self.state.index) == self.state.term:
            self.base_term = self.term(base)
            del self.log[: base - self.base_index]
            self.base_index = base

    def read(self, with_earlier: bool) -> InitialState:
        """The state that a member starts from. The log may overlap with the flushed state.

        A log that lacks the last flushed entry restarts after it, as in `rusd.node.recovery`.
        """
        if self.term(self.state.index) != self.state.term:
            self.base_index, self.base_term, self.log = self.state.index, self.state.term, []
        skip = 0 if with_earlier else self.state.index - self.base_index
        term, vote, commit = self.hard_state
        if term < self.state.term:
            term = self.state.term
            vote = NO_MEMBER
        self.hard_state = HardState(term, vote, commit)
        return InitialState(self.state, self.hard_state, tuple(self.log[skip:]))

    def _persist(self, ready: Ready) -> None:
        if ready.snapshot is not None:
            self.state = ready.snapshot
            self.base_index, self.base_term = ready.snapshot.index, ready.snapshot.term
            self.log.clear()
        if ready.entries:
            first = ready.entries[0].index
            assert self.base_index < first <= self.last_index + 1, "a gap in what is written"
            del self.log[first - self.base_index - 1 :]
            self.log.extend(ready.entries)
        if ready.hard_state is not None:
            self.hard_state = ready.hard_state
