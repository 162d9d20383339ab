"""Configuration changes: their encoding in log entries and their effect on a `ConfState` (thesis,
4).

A change of one member takes effect in one step, because the majorities before and after it overlap.
Joint consensus (thesis, 4.3) is not supported: etcd's API changes one member at a time.
"""

import struct
from dataclasses import dataclass
from enum import IntEnum
from typing import Final, Self

from rusd.raft.message import NO_MEMBER, ConfState


class ConfChangeKind(IntEnum):
    """What a configuration change does to one member. The values are stored in the log."""

    ADD_VOTER = 0
    """Adds a voter, or promotes a learner."""
    ADD_LEARNER = 1
    """Adds a learner, or demotes a voter."""
    REMOVE = 2


class ConfChangeError(ValueError):
    """A configuration change is malformed, or invalid for the current configuration."""


_NO_CHANGE_PREFIX: Final = b"\0\0\0"
_ONE_CHANGE_PREFIX: Final = b"\0\0\1"
_CHANGE_STRUCT: Final = struct.Struct(">BQ")


@dataclass(frozen=True, slots=True)
class ConfChange:
    """The addition, promotion, demotion or removal of one member, like etcd's `ConfChange`.

    `context` is application data that Raft does not interpret. Without a `kind`, only the context
    is replicated and the configuration stays the same.
    """

    kind: ConfChangeKind | None = None
    member: int = NO_MEMBER
    context: bytes = b""

    def encode(self) -> bytes:
        """Returns the data of a CONF_CHANGE entry.

        The layout is the number of changes (3 bytes; 0 or 1), the change's kind (1) and member ID
        (8) if there is one, and then the context. Integers are big-endian.
        """
        if self.kind is None:
            return _NO_CHANGE_PREFIX + self.context
        return _ONE_CHANGE_PREFIX + _CHANGE_STRUCT.pack(self.kind, self.member) + self.context

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Parses the data of a CONF_CHANGE entry. Raises ConfChangeError if it is malformed."""
        if data.startswith(_NO_CHANGE_PREFIX):
            return cls(context=data.removeprefix(_NO_CHANGE_PREFIX))
        if not data.startswith(_ONE_CHANGE_PREFIX):
            raise ConfChangeError("not a configuration change of a single member")
        body = data.removeprefix(_ONE_CHANGE_PREFIX)
        try:
            kind, member = _CHANGE_STRUCT.unpack_from(body)
            return cls(ConfChangeKind(kind), member, body[_CHANGE_STRUCT.size :])
        except (struct.error, ValueError) as error:
            raise ConfChangeError("not an encoded configuration change") from error


def members(state: ConfState) -> frozenset[int]:
    """Returns the IDs of all voters and learners."""
    return frozenset((*state.voters, *state.learners))


def apply_change(state: ConfState, change: ConfChange) -> ConfState:
    """Returns the configuration that results from `change`. Raises ConfChangeError if it is
    invalid.
    """
    if change.kind is None:
        return state
    if change.member == NO_MEMBER:
        raise ConfChangeError("a member needs an id")
    voters = set(state.voters) - {change.member}
    learners = set(state.learners) - {change.member}
    if change.kind == ConfChangeKind.ADD_VOTER:
        voters.add(change.member)
    elif change.kind == ConfChangeKind.ADD_LEARNER:
        learners.add(change.member)
    if not voters:
        raise ConfChangeError("a configuration needs a voter")
    return ConfState(tuple(sorted(voters)), tuple(sorted(learners)))
