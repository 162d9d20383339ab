"""The log of a member in memory: all its entries since the last compaction, and how far they are
handed out, on disk, committed and applied.

    compacted <= applied <= applying <= commit <= last
    compacted <= persisted <= handed <= last

`applying` is handed out to be applied, `handed` to be written. `persisted` falls back when entries
are replaced or a snapshot takes the place of the log, until their write is done. `applying` can be
ahead of it with `applies_unwritten`: a majority has what is committed, so this member's disk, if it
is slow, delays nobody. After a crash the state machine is then ahead of the log, as after a
snapshot.
"""

from collections import deque
from collections.abc import Sequence
from typing import Final

from rusd.raft.history import History, decode_epoch
from rusd.raft.message import MAX_MESSAGE_ENTRIES, Entry, EntryKind, Persisted, Snapshot

_CONF_CHANGE: Final = EntryKind.CONF_CHANGE
_EPOCH: Final = EntryKind.EPOCH


class LogError(Exception):
    """The node broke a rule of the log, or the persisted entries do not fit together."""


class Log:
    """See the module."""

    __slots__ = (
        "_entries",
        "_writes",
        "applied",
        "applies_unwritten",
        "applying",
        "commit",
        "committed_conf_index",
        "compacted",
        "compacted_term",
        "durable_commit",
        "handed",
        "history",
        "last_index",
        "persisted",
        "snapshot",
    )

    def __init__(self, persisted: Persisted) -> None:
        """Raises LogError when log, snapshot and hard state from disk do not fit together."""
        state, entries = persisted.snapshot, list(persisted.entries)
        self.compacted, self.compacted_term = state.index, state.term
        if entries and entries[0].index <= state.index:
            # Entries from before the snapshot are for followers that lag. The first of them only
            # marks where they begin.
            first = entries.pop(0)
            self.compacted, self.compacted_term = first.index, first.term
        self._entries = entries
        expected = range(self.compacted + 1, self.compacted + 1 + len(entries))
        if any(entry.index != index for entry, index in zip(entries, expected, strict=True)):
            raise LogError(f"the entries do not follow index {self.compacted} without a gap")
        self.last_index = self.compacted + len(entries)
        self.history = History(state.epochs)
        """The epochs of all entries up to `last_index`, including the compacted ones."""
        self._note_epochs([entry for entry in entries if entry.index > state.index])
        if not self.matches(state.index, state.term):
            raise LogError(f"the log has not what is applied: index {state.index}, {state.term}")
        self.commit = max(persisted.hard_state.commit, state.index)
        if self.commit > self.last_index:
            raise LogError(f"the log ends at {self.last_index}, {self.commit} was committed")
        self.durable_commit = self.commit
        """The commit index as it is on disk."""
        self.committed_conf_index = 0
        """Index of the last configuration change that was committed since the start."""
        self.applied = self.applying = state.index
        self.persisted = self.handed = self.last_index
        self.applies_unwritten = False
        self.snapshot: Snapshot | None = None
        """A snapshot to be handed out: it takes the place of log and state machine."""
        self._writes: deque[list[int]] = deque()
        """For each write under way: its number, and the index up to which the present log is on
        disk when the write is done."""

    # Queries.

    @property
    def first_index(self) -> int:
        """Index of the first entry in memory; one more than the last index when there is none."""
        return self.compacted + 1

    @property
    def last_term(self) -> int:
        return self._entries[-1].term if self._entries else self.compacted_term

    @property
    def is_installing(self) -> bool:
        """Whether a snapshot is being put in the place of log and state machine."""
        return self.persisted < self.compacted

    def term(self, index: int) -> int:
        """The term of the entry at `index`; 0 when that is not known."""
        position = index - self.compacted
        if position > 0:
            return self._entries[position - 1].term if index <= self.last_index else 0
        return self.compacted_term if position == 0 else 0

    def matches(self, index: int, term: int) -> bool:
        """Whether the log has an entry of this index and term (figure 2, AppendEntries 2)."""
        return self.compacted <= index <= self.last_index and self.term(index) == term

    def has_epoch(self, index: int, epoch: bytes) -> bool:
        """Whether the log reaches `index`, and its entry there belongs to the given epoch."""
        return index <= self.last_index and self.history.epoch_at(index) == epoch

    def contradicts(self, index: int, term: int, epoch: bytes) -> bool:
        """Whether the committed entries rule out that a leader's entry at `index` is of `term` and
        `epoch`. Of compacted entries, the epoch is known, and that terms in a log never fall.
        """
        if index > self.commit:
            return term < self.term(self.commit)
        if not self.has_epoch(index, epoch):
            return True
        if index < self.compacted:
            return term > self.compacted_term
        return term != self.term(index)

    def is_up_to_date(self, index: int, term: int) -> bool:
        """Whether a log whose last entry has this index and term is at least as up-to-date as this
        one (paper, 5.4.1).
        """
        last_term = self.last_term
        return term > last_term or (term == last_term and index >= self.last_index)

    def conflict_hint(self, index: int, term: int) -> tuple[int, int]:
        """Index and term of the last entry that this log may share with one whose entry at `index`
        is of `term`. It is at or below `index`, and not of a higher term (paper, 5.3, last part).
        """
        index = min(index, self.last_index)
        while index > self.compacted and self.term(index) > term:
            index -= 1
        return index, self.term(index)

    def slice(self, start: int, max_bytes: int) -> tuple[Entry, ...]:
        """Entries from `start` on for one message: up to `max_bytes`, but at least one if any."""
        end = min(self.last_index, start + MAX_MESSAGE_ENTRIES - 1)
        return self._slice(start, end, max_bytes)

    def _slice(self, start: int, end: int, max_bytes: int) -> tuple[Entry, ...]:
        entries, position = self._entries, start - self.compacted - 1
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
        """Whether a committed change of the configuration is not applied."""
        start, stop = self.applied - self.compacted, self.commit - self.compacted
        return any(entry.kind == _CONF_CHANGE for entry in self._entries[start:stop])

    def bytes_between(self, after: int, last: int) -> int:
        """Bytes of data in the entries after `after`, up to `last`."""
        entries = self._entries[after - self.compacted : last - self.compacted]
        return sum(len(entry.data) for entry in entries)

    # Growing.

    def append(self, entries: Sequence[Entry]) -> None:
        """A leader only ever appends (figure 3, Leader Append-Only)."""
        self._entries.extend(entries)
        self.last_index += len(entries)
        self._note_epochs(entries)

    def _note_epochs(self, entries: Sequence[Entry]) -> None:
        for entry in entries:
            if entry.kind == _EPOCH:
                self.history.append(decode_epoch(entry.index, entry.data))

    def merge(self, entries: Sequence[Entry]) -> bool:
        """Takes entries that follow a matching one: deletes the log from the first conflict on, and
        appends the new entries (figure 2, AppendEntries 3 and 4). Returns False, and alters
        nothing, when they conflict with committed entries. None of them is compacted.
        """
        known = 0
        while known < len(entries) and self.has(entries[known]):
            known += 1
        if known == len(entries):
            return True
        first = entries[known].index
        if first <= self.commit:
            return False
        if first <= self.last_index:
            self._truncate(first - 1)
        self.append(entries[known:])
        return True

    def has(self, entry: Entry) -> bool:
        """Whether the entry is in the log. Index and term identify an entry (figure 3), unless a
        member that lost its disk has voted twice in the term: then the data differ.
        """
        if entry.index > self.last_index:
            return False
        known = self._entries[entry.index - self.compacted - 1]
        return known.term == entry.term and known.data == entry.data

    def _truncate(self, last: int) -> None:
        """Forgets the entries after `last`. The disk may still have them until their replacements
        are written, so earlier writes no longer count for indexes after `last`.
        """
        del self._entries[last - self.compacted :]
        self.last_index = last
        self.history.truncate(last)
        self.handed = min(self.handed, last)
        self.persisted = min(self.persisted, last)
        for write in self._writes:
            write[1] = min(write[1], last)

    def restore(self, snapshot: Snapshot) -> None:
        """Takes a snapshot in place of all entries."""
        self._entries.clear()
        self.history = History(snapshot.epochs)
        self.compacted, self.compacted_term = snapshot.index, snapshot.term
        self.last_index = self.handed = self.commit = snapshot.index
        self.applied = self.applying = snapshot.index
        self.persisted = 0
        for write in self._writes:
            write[1] = 0
        self.snapshot = snapshot

    # To disk.

    def hand_out(self, number: int) -> tuple[Entry, ...]:
        """The entries that are to be written by write `number`, after a pending snapshot if any."""
        entries: tuple[Entry, ...] = ()
        if self.handed < self.last_index:
            entries = tuple(self._entries[self.handed - self.compacted :])
        if entries or self.snapshot is not None:
            self.handed = self.last_index
            self.snapshot = None
            self._writes.append([number, self.last_index])
        return entries

    def written(self, number: int) -> bool:
        """Write `number` and all before it are on disk. Returns whether `persisted` has risen."""
        writes, before = self._writes, self.persisted
        while writes and writes[0][0] <= number:
            self.persisted = max(self.persisted, writes.popleft()[1])
        return self.persisted > before

    # To the state machine.

    def commit_to(self, index: int) -> bool:
        """Raises the commit index. Returns False if it was that high already."""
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
    def has_committed(self) -> bool:
        """Whether entries can be handed out to be applied."""
        applying = self.applying
        return applying < self.commit and applying < self._last_to_apply()

    def _last_to_apply(self) -> int:
        """Index of the last entry that may be applied. It is committed, and on disk unless
        `applies_unwritten`. For a change of the configuration, the commit index must be on disk,
        too: otherwise a member that applied it and crashed would be back in the old configuration,
        and need votes of members that may be gone.
        """
        last = self.commit
        if self.persisted < last and (not self.applies_unwritten or self.is_installing):
            last = self.persisted
        if self.committed_conf_index <= self.durable_commit:
            return last
        start = max(self.applying, self.durable_commit) + 1
        for index in range(start, last + 1):
            if self._entries[index - self.compacted - 1].kind == _CONF_CHANGE:
                return index - 1
        return last

    def hand_out_committed(self, max_bytes: int) -> tuple[Entry, ...]:
        """The entries that can be applied and were not handed out yet."""
        if self.applying >= self.commit:
            return ()
        entries = self._slice(self.applying + 1, self._last_to_apply(), max_bytes)
        self.applying += len(entries)
        return entries

    def applied_to(self, index: int) -> None:
        """The state machine has applied all entries up to `index`."""
        if index > self.applying:
            raise LogError(f"applied up to {index}: only {self.applying} was handed out")
        self.applied = max(self.applied, index)

    def compact(self, index: int) -> None:
        """Forgets entries up to `index`."""
        if index > self.applied:
            raise LogError(f"compaction up to {index}: only {self.applied} is applied")
        index = min(index, self.persisted)
        if index <= self.compacted:
            return
        self.compacted_term = self.term(index)
        del self._entries[: index - self.compacted]
        self.compacted = index
