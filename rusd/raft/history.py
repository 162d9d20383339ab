"""Identifies a log's history, so that two logs can be compared after their entries are compacted.

Raft identifies an entry by `(term, index)`. That holds only while disks keep what was fsynced:
after a second bootstrap, a restore or a disk rollback, the same pair names different entries. So
each leader starts its term with an EPOCH entry that carries a random ID. An *epoch* is that entry
and all entries up to the next one.

Invariant: two logs whose entries at one index belong to the same epoch are equal up to that index.
Only one leader appends to an epoch, and a follower accepts its entries only after the same
predecessor.

The table of epochs is part of the replicated state and is never truncated. Kafka's leader epoch
cache and PostgreSQL's timeline history serve the same purpose. See decision 0062.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

EPOCH_ID_BYTES: Final = 16


@dataclass(frozen=True, slots=True)
class Epoch:
    """The start of an epoch."""

    index: int
    """Log index of the epoch's first entry."""
    id: bytes
    """Random. At index 1, which no leader writes, it is a digest of the initial data."""
    is_root: bool = False
    """Whether the epoch starts an incarnation: the first one that a leader writes after a
    bootstrap, a restore or the finalization of an upgrade from 0.1.0, or one that
    `--force-new-cluster` writes."""

    def encode(self) -> bytes:
        """Returns the data of the EPOCH entry, which is also the value of the epoch's state row."""
        return bytes((self.is_root,)) + self.id


def decode_epoch(index: int, data: bytes) -> Epoch:
    """Reverses `Epoch.encode` for the entry at `index`."""
    return Epoch(index, data[1:], data[:1] == b"\x01")


@dataclass(frozen=True, slots=True)
class Position:
    """A committed log position that identifies the whole history up to it."""

    index: int = 0
    epoch: bytes = b""
    """ID of the epoch at `index`. Empty for entries written before feature level 2."""
    incarnation: bytes = b""
    """ID of the last root epoch up to `index`. Empty until the first one is committed."""


class Relation(IntEnum):
    """How a committed history relates to a position. The numbers are on the wire."""

    UNKNOWN = 0
    """The history ends before the position. Only the longer history can tell."""
    CONTAINS = 1
    CONFLICTS = 2


class History:
    """The epochs of one log, in ascending order of index."""

    __slots__ = ("_epochs",)

    def __init__(self, epochs: Iterable[Epoch] = ()) -> None:
        self._epochs = list(epochs)

    def append(self, epoch: Epoch) -> None:
        """Adds an epoch that starts after all others."""
        self._epochs.append(epoch)

    def truncate(self, last_index: int) -> None:
        """Drops the epochs that start after `last_index`, whose entries were never committed."""
        epochs = self._epochs
        while epochs and epochs[-1].index > last_index:
            epochs.pop()

    def epoch_at(self, index: int) -> bytes:
        """Returns the ID of the epoch that contains `index`; empty before the first epoch."""
        epochs = self._epochs
        number = len(epochs) - 1
        while number >= 0:  # replication asks for the last epoch nearly always
            epoch = epochs[number]
            if epoch.index <= index:
                return epoch.id
            number -= 1
        return b""

    def position(self, index: int) -> Position:
        """Returns the position of the entry at `index`."""
        roots = [each.id for each in self._epochs if each.is_root and each.index <= index]
        return Position(index, self.epoch_at(index), roots[-1] if roots else b"")

    def compare(self, commit: int, other: Position) -> Relation:
        """Compares this history, which is committed up to `commit`, with another member's
        position.
        """
        incarnation = self.position(commit).incarnation
        if incarnation and other.incarnation and incarnation != other.incarnation:
            return Relation.CONFLICTS
        if other.index > commit:
            return Relation.UNKNOWN
        is_same = self.epoch_at(other.index) == other.epoch
        return Relation.CONTAINS if is_same else Relation.CONFLICTS
