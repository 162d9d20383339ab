"""The in-memory Raft log: the entries since the last compaction, and the indexes that track them.

Invariants:

    released <= compacted <= applied <= applying <= commit <= last_index
    persisted <= persisting <= last_index
    compacted <= persisted, except while a snapshot is being installed

Entries up to `compacted` have left memory. Those after `released` are still *retained* in the WAL,
from which a lagging follower can get them. A follower that needs a released entry gets a snapshot.

Committed entries may be applied before the local fsync. They are durable on a quorum, so a slow
disk on this member need not delay anyone. After a crash the state machine may then be ahead of the
WAL, as it is after a snapshot.
"""

from collections import deque
from collections.abc import Sequence
from typing import Final, NamedTuple

from rusd.raft.events import LogConflict, RaftEvent
from rusd.raft.history import History, decode_epoch
from rusd.raft.message import MAX_MESSAGE_ENTRIES, Entry, EntryKind, InitialState, Snapshot

_CONF_CHANGE: Final = EntryKind.CONF_CHANGE
_EPOCH: Final = EntryKind.EPOCH


class LogError(Exception):
    """A caller violated an invariant of the Raft log, or the state on disk is inconsistent."""


class _InflightWrite:
    """The WAL write of a `Ready`. Once it is durable, the log is durable up to `index`."""

    def __init__(self, ready_number: int, index: int) -> None:
        self.ready_number = ready_number
        self.index = index


class _RetainedTerm(NamedTuple):
    last_index: int
    term: int


class RaftLog:
    """A member's Raft log in memory, like etcd's `raftLog`. The module lists its invariants."""

    __slots__ = (
        "_entries",
        "_inflight_writes",
        "_retained_terms",
        "applied",
        "applying",
        "commit",
        "committed_conf_index",
        "compacted",
        "compacted_term",
        "durable_commit",
        "events",
        "history",
        "last_index",
        "persisted",
        "persisting",
        "released",
        "snapshot",
    )

    def __init__(self, initial_state: InitialState) -> None:
        """Raises LogError if the entries, snapshot and hard state from disk are inconsistent."""
        snapshot = initial_state.snapshot
        entries = list(initial_state.entries)
        self.events: list[RaftEvent] = []
        """The decisions for the node to log. `RaftCore` adds its own to the same list."""
        self.compacted = snapshot.index
        """The index of the last entry that was discarded from memory. It never decreases."""
        self.compacted_term = snapshot.term
        """The term of the entry at `compacted`."""
        if entries and entries[0].index <= snapshot.index:
            # Entries from before the snapshot are kept for lagging followers. An APPEND names the
            # index and term of the entry before the ones that it carries. So the first entry cannot
            # be sent itself: it only supplies that index and term, and counts as compacted.
            first = entries.pop(0)
            self.compacted = first.index
            self.compacted_term = first.term
        self.released = self.compacted
        """The entries after this index and up to `compacted` are *retained*: only the WAL has them,
        for lagging followers. It never decreases.
        """
        self._retained_terms: deque[_RetainedTerm] = deque()
        """The last index of each term that ends in `[released, compacted)`, oldest first. With
        these, `term` finds the term of a retained entry without reading the WAL.
        """
        self._entries = entries
        """The entries from `compacted + 1` to `last_index`, without gaps. Their terms never
        decrease.
        """
        expected = range(self.compacted + 1, self.compacted + 1 + len(entries))
        if any(entry.index != index for entry, index in zip(entries, expected, strict=True)):
            raise LogError(f"the log has a gap in the entries after index {self.compacted}")
        self.last_index = self.compacted + len(entries)
        """The index of the last entry, durable or not. Truncation never lowers it below
        `commit`.
        """
        self.history = History(snapshot.epochs)
        """The start index and random ID of each leader's run of entries (epoch) up to `last_index`,
        including compacted ones. It is used to detect diverged logs.
        """
        self._record_epochs([entry for entry in entries if entry.index > snapshot.index])
        if not self.matches(snapshot.index, snapshot.term):
            raise LogError(
                f"the log lacks the applied entry {snapshot.index} of term {snapshot.term}"
            )
        self.commit = max(initial_state.hard_state.commit, snapshot.index)
        """The highest index known to be committed. It never decreases, and no entry up to it
        changes.
        """
        if self.commit > self.last_index:
            raise LogError(f"the log ends at {self.last_index}, before commit index {self.commit}")
        self.durable_commit = self.commit
        """The commit index in the last fsynced hard state. Invariant: `durable_commit <=
        commit`.
        """
        self.committed_conf_index = 0
        """The index of the last configuration change committed since startup, or 0."""
        self.applied = snapshot.index
        """The highest index that has been reported as applied to the state machine. Accepting a
        snapshot advances it immediately, before the snapshot is installed.
        """
        self.applying = snapshot.index
        """The highest index that has been handed out in a `Ready` to be applied. It never
        decreases.
        """
        self.persisted = self.last_index
        """The highest index up to which this in-memory log is fsynced to the WAL. It decreases when
        conflicting entries are replaced, and is 0 while a snapshot is being installed.
        """
        self.persisting = self.last_index
        """The highest index that has been handed out in a `Ready` to be written to the WAL. It
        decreases when conflicting entries are replaced.
        """
        self.snapshot: Snapshot | None = None
        """A snapshot that was accepted from the leader, but not yet handed out in a `Ready` for
        installation; otherwise None.
        """
        self._inflight_writes: deque[_InflightWrite] = deque()
        """The WAL writes that are not yet fsynced, oldest first."""

    # Queries.

    @property
    def first_index(self) -> int:
        """The index of the first entry in memory; `last_index + 1` if there is none."""
        return self.compacted + 1

    @property
    def last_term(self) -> int:
        return self._entries[-1].term if self._entries else self.compacted_term

    @property
    def is_installing(self) -> bool:
        """Whether a snapshot has replaced the log and is not yet durable."""
        return self.persisted < self.compacted

    def term(self, index: int) -> int:
        """Returns the term of the entry at `index`, or 0 if it is released or beyond the log."""
        position = index - self.compacted
        if position > 0:
            return self._entries[position - 1].term if index <= self.last_index else 0
        if index < self.released:
            return 0
        for last, term in self._retained_terms:
            if index <= last:
                return term
        return self.compacted_term

    def matches(self, index: int, term: int) -> bool:
        """Returns whether the log has an entry with this index and term (the AppendEntries
        consistency check).
        """
        return self.compacted <= index <= self.last_index and self.term(index) == term

    def has_epoch(self, index: int, epoch: bytes) -> bool:
        """Returns whether the log reaches `index`, and the entry there was written by the leader
        whose random epoch ID is `epoch`.
        """
        return index <= self.last_index and self.history.epoch_at(index) == epoch

    def contradicts(self, index: int, term: int, epoch: bytes) -> bool:
        """Returns whether a leader's entry, given by its index, term and the random ID of its
        epoch, is incompatible with this member's committed entries.

        A compacted entry is checked by its epoch ID, and by the rule that terms in a log never
        decrease.
        """
        if index > self.commit:
            return term < self.term(self.commit)
        # Safety: after a restore or a disk rollback, a different entry can have the same index and
        # term. Only the random ID of the leader's epoch tells the two entries apart.
        if not self.has_epoch(index, epoch):
            return True
        if index < self.compacted:
            return term > self.compacted_term
        return term != self.term(index)

    def is_up_to_date(self, index: int, term: int) -> bool:
        """Returns whether a log ending at `index` and `term` is at least as up-to-date as this one
        (paper, 5.4.1).
        """
        last_term = self.last_term
        return term > last_term or (term == last_term and index >= self.last_index)

    def conflict_hint(self, index: int, term: int) -> tuple[int, int]:
        """Returns the index and term of the last entry that may match a log with `term` at `index`.

        That is the last entry at or below `index` whose term is at most `term` (paper, end of 5.3;
        etcd's `findConflictByTerm`).
        """
        index = min(index, self.last_index)
        while index > self.released and self.term(index) > term:
            index -= 1
        return index, self.term(index)

    def slice(self, start: int, max_bytes: int) -> tuple[Entry, ...]:
        """Returns the entries from index `start` on that fit into one APPEND message of
        `max_bytes`. The first entry is included even if it is larger.
        """
        end = min(self.last_index, start + MAX_MESSAGE_ENTRIES - 1)
        return self._slice(start, end, max_bytes)

    def _slice(self, start: int, end: int, max_bytes: int) -> tuple[Entry, ...]:
        entries = self._entries
        position = start - self.compacted - 1
        stop = min(position + 1, end - self.compacted)
        if stop <= position:
            return ()
        size = len(entries[position].data)
        while stop < end - self.compacted:
            size += len(entries[stop].data)
            if size > max_bytes:
                break
            stop += 1
        return tuple(entries[position:stop])

    def has_unapplied_conf_change(self) -> bool:
        """Returns whether a committed configuration change has not been applied yet."""
        start = self.applied - self.compacted
        stop = self.commit - self.compacted
        return any(entry.kind == _CONF_CHANGE for entry in self._entries[start:stop])

    def bytes_between(self, after: int, last: int) -> int:
        """Returns the total data size of the entries with `after < index <= last`."""
        entries = self._entries[after - self.compacted : last - self.compacted]
        return sum(len(entry.data) for entry in entries)

    # Appending.

    def append(self, entries: Sequence[Entry]) -> None:
        """Appends entries that directly follow the last one (Raft paper, figure 3, Leader
        Append-Only).
        """
        self._entries.extend(entries)
        self.last_index += len(entries)
        self._record_epochs(entries)

    def _record_epochs(self, entries: Sequence[Entry]) -> None:
        for entry in entries:
            if entry.kind == _EPOCH:
                self.history.append(decode_epoch(entry.index, entry.data))

    def merge(self, entries: Sequence[Entry]) -> bool:
        """Appends a leader's entries, truncating the log at the first conflict (AppendEntries 3 and
        4).

        The entries must follow a matching entry, and none of them may be compacted. Returns False
        and changes nothing if they conflict with a committed entry.
        """
        known = 0
        while known < len(entries) and self.contains(entries[known]):
            known += 1
        if known == len(entries):
            return True
        first = entries[known].index
        if first <= self.commit:
            return False
        if first <= self.last_index:
            conflict = LogConflict(
                first_index=first,
                last_index=self.last_index,
                own_term=self.term(first),
                leader_term=entries[known].term,
            )
            self.events.append(conflict)
            self._truncate(first - 1)
        self.append(entries[known:])
        return True

    def contains(self, entry: Entry) -> bool:
        """Returns whether the log contains `entry`, comparing its index, term and data.

        Index and term identify an entry (figure 3), unless a member lost its disk and voted twice
        in one term. Only the data reveals that case.
        """
        if entry.index > self.last_index:
            return False
        known = self._entries[entry.index - self.compacted - 1]
        return known.term == entry.term and known.data == entry.data

    def _truncate(self, last: int) -> None:
        """Discards the entries after `last`.

        The WAL may hold them until their replacements are written, so in-flight writes no longer
        count for indexes after `last`.
        """
        del self._entries[last - self.compacted :]
        self.last_index = last
        self.history.truncate(last)
        self.persisting = min(self.persisting, last)
        self.persisted = min(self.persisted, last)
        for write in self._inflight_writes:
            write.index = min(write.index, last)

    def restore(self, snapshot: Snapshot) -> None:
        """Replaces all entries with a snapshot."""
        self._entries.clear()
        self.history = History(snapshot.epochs)
        self.compacted = snapshot.index
        self.compacted_term = snapshot.term
        self.release(snapshot.index)
        self.last_index = self.persisting = self.commit = snapshot.index
        self.applied = self.applying = snapshot.index
        self.persisted = 0
        for write in self._inflight_writes:
            write.index = 0
        self.snapshot = snapshot

    # Tracking writes to the WAL.

    def take_unwritten(self, number: int) -> tuple[Entry, ...]:
        """Returns the entries that have not been handed out for writing to the WAL, and records
        them as in flight in the `Ready` with the sequence number `number`.

        It also clears the pending `snapshot`, which belongs to the same `Ready`, so the caller must
        read that first.
        """
        entries: tuple[Entry, ...] = ()
        if self.persisting < self.last_index:
            entries = tuple(self._entries[self.persisting - self.compacted :])
        if entries or self.snapshot is not None:
            self.persisting = self.last_index
            self.snapshot = None
            self._inflight_writes.append(_InflightWrite(number, self.last_index))
        return entries

    def mark_durable(self, number: int) -> bool:
        """Records that every `Ready` up to the sequence number `number` is fsynced. Returns whether
        the `persisted` index advanced.
        """
        writes = self._inflight_writes
        before = self.persisted
        while writes and writes[0].ready_number <= number:
            self.persisted = max(self.persisted, writes.popleft().index)
        return self.persisted > before

    # Committing and applying.

    def commit_to(self, index: int) -> bool:
        """Advances the commit index, and returns whether it changed. Raises LogError past the log's
        end.
        """
        if index <= self.commit:
            return False
        if index > self.last_index:
            raise LogError(f"commit of {index} past the last index {self.last_index}")
        for entry in self._entries[self.commit - self.compacted : index - self.compacted]:
            if entry.kind == _CONF_CHANGE:
                self.committed_conf_index = entry.index
        self.commit = index
        return True

    @property
    def has_entries_to_apply(self) -> bool:
        """Whether `take_committed` would return any entries."""
        applying = self.applying
        return applying < self.commit and applying < self._last_to_apply()

    def _last_to_apply(self) -> int:
        """Returns the index of the last entry that may be applied.

        The entry must be committed, and must not follow a snapshot that is still being installed.
        A configuration change also needs a durable commit index. Otherwise a member that applied it
        and crashed would restart in the old configuration, and need votes from members that may be
        gone.
        """
        last = self.applying if self.is_installing else self.commit
        if self.committed_conf_index <= self.durable_commit:
            return last
        start = max(self.applying, self.durable_commit) + 1
        for index in range(start, last + 1):
            if self._entries[index - self.compacted - 1].kind == _CONF_CHANGE:
                return index - 1
        return last

    def take_committed(self, max_bytes: int) -> tuple[Entry, ...]:
        """Returns the next entries to apply, up to `max_bytes`, and advances `applying`
        past them.
        """
        if self.applying >= self.commit:
            return ()
        entries = self._slice(self.applying + 1, self._last_to_apply(), max_bytes)
        self.applying += len(entries)
        return entries

    def applied_to(self, index: int) -> None:
        """Records that the entries up to `index` are applied. Raises LogError beyond `applying`."""
        if index > self.applying:
            raise LogError(f"applied index {index} exceeds the applying index {self.applying}")
        self.applied = max(self.applied, index)

    def compact(self, index: int) -> None:
        """Discards the durable entries up to `index` from memory. Raises LogError if `index` is not
        applied.
        """
        if index > self.applied:
            raise LogError(f"compaction index {index} exceeds the applied index {self.applied}")
        index = min(index, self.persisted)
        if index <= self.compacted:
            return
        for entry in self._entries[: index - self.compacted]:
            if entry.term != self.compacted_term:
                self._retained_terms.append(_RetainedTerm(entry.index - 1, self.compacted_term))
                self.compacted_term = entry.term
        del self._entries[: index - self.compacted]
        self.compacted = index

    def release(self, index: int) -> None:
        """Records that followers can no longer get the compacted entries up to `index` from the
        WAL.
        """
        self.released = max(self.released, min(index, self.compacted))
        while self._retained_terms and self._retained_terms[0].last_index < self.released:
            self._retained_terms.popleft()
