"""Lets two members check that they have the same Raft log, even after its entries are compacted.

Raft identifies an entry by `(term, index)`. That holds only while disks keep what was fsynced:
after a second bootstrap, a restore or a disk rollback, the same pair names different entries. So
each leader starts its term with an EPOCH entry that carries a random ID. An *epoch* is that entry
and all entries up to the next one.

Invariant: two logs whose entries at one index belong to the same epoch are equal up to that index.
Only one leader appends to an epoch, and a follower accepts its entries only after the same
predecessor.

The table of epochs is part of the replicated state and is never truncated. Kafka's leader epoch
cache and PostgreSQL's timeline history serve the same purpose. See decision 0036.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

EPOCH_ID_BYTES: Final = 16


@dataclass(frozen=True, slots=True)
class Epoch:
    """The start index and random ID of an epoch: the run of log entries that one leader appended in
    one term.

    Unlike a term number, the ID is never reused after a restore or a disk rollback.
    """

    index: int
    """The Raft log index at which this epoch (one leader's run of entries) starts."""
    id: bytes
    """The random ID that distinguishes this leader's entries from any others with the same term and
    index.

    The epoch at index 1 is written by no leader; its ID is a digest of the cluster's initial data.
    """
    is_root: bool = False
    """Whether this epoch starts a new lineage of the cluster's log, called an incarnation.

    That is true of the first epoch that a leader writes after a bootstrap or a restore, and of one
    that `--force-new-cluster` writes.
    """

    def encode(self) -> bytes:
        """Serializes `is_root` and `id`, as the data of an EPOCH log entry and for storage in the
        backend.
        """
        return bytes((self.is_root,)) + self.id


def decode_epoch(index: int, data: bytes) -> Epoch:
    """Parses the `data` of the EPOCH log entry at `index`, with which a leader starts its term."""
    return Epoch(index, data[1:], data[:1] == b"\x01")


@dataclass(frozen=True, slots=True)
class Position:
    """A committed Raft log index, with IDs that identify the log's contents up to it. Members
    exchange positions to detect that their logs have diverged.
    """

    index: int = 0
    epoch: bytes = b""
    """The random ID with which the leader that wrote the entry at `index` started its term. It is
    empty if the log is empty or unreadable.
    """
    incarnation: bytes = b""
    """The random ID of the cluster's lineage at `index`, which changes with each bootstrap, restore
    or `--force-new-cluster`.

    It is the ID of the last root epoch, and is empty until the first one is committed.
    """


class Relation(IntEnum):
    """Whether a member's committed Raft log contains another member's log position, or conflicts
    with it.

    The values are sent to peers, so they must never change.
    """

    UNKNOWN = 0
    """The local committed log ends before the other member's position, so only that member can
    compare the two logs.
    """
    CONTAINS = 1
    CONFLICTS = 2


class History:
    """The list of a Raft log's epochs in ascending order of index. An epoch is the run of entries
    that one leader appended, and is identified by a random ID.
    """

    __slots__ = ("_epochs",)

    def __init__(self, epochs: Iterable[Epoch] = ()) -> None:
        self._epochs = list(epochs)

    def append(self, epoch: Epoch) -> None:
        """Records the start of a new epoch (one leader's run of entries). Its index must exceed all
        earlier ones.
        """
        self._epochs.append(epoch)

    def truncate(self, last_index: int) -> None:
        """Forgets the epochs (leaders' runs of entries) that start after `last_index`, when
        uncommitted entries are removed from the log.
        """
        epochs = self._epochs
        while epochs and epochs[-1].index > last_index:
            epochs.pop()

    def epoch_at(self, index: int) -> bytes:
        """Returns the random ID of the epoch (one leader's run of entries) that contains the log
        index `index`, or empty bytes if the index precedes all epochs.
        """
        epochs = self._epochs
        number = len(epochs) - 1
        # Search from the newest epoch, because replication nearly always asks about an entry that
        # the current leader has appended.
        while number >= 0:
            epoch = epochs[number]
            if epoch.index <= index:
                return epoch.id
            number -= 1
        return b""

    def position(self, index: int) -> Position:
        """Returns `index` together with the IDs that identify the log up to it, for comparison with
        another member's log.
        """
        roots = [each.id for each in self._epochs if each.is_root and each.index <= index]
        return Position(index, self.epoch_at(index), roots[-1] if roots else b"")

    def compare(self, commit: int, other: Position) -> Relation:
        """Returns whether the local Raft log, which is committed up to the index `commit`, contains
        another member's position, conflicts with it, or is too short to tell.
        """
        incarnation = self.position(commit).incarnation
        if incarnation and other.incarnation and incarnation != other.incarnation:
            return Relation.CONFLICTS
        if other.index > commit:
            return Relation.UNKNOWN
        is_same = self.epoch_at(other.index) == other.epoch
        return Relation.CONTAINS if is_same else Relation.CONFLICTS
