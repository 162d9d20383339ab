"""Configuration changes: their encoding in log entries and their effect on a `ConfState` (thesis,
4).

A change of one member takes effect in one step, because the majorities before and after it overlap.
A change of several members goes through a joint configuration, which needs a majority of both the
old and the new voters.

Joint consensus is unused in production: rusd proposes only single-member changes with
`Transition.AUTO` (`rusd.statemachine.membership`). Only the unit tests and the simulator exercise
it.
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


class Transition(IntEnum):
    """Whether a configuration change uses joint consensus. The values are stored in the log."""

    AUTO = 0
    """Changes a single member directly. A change of several members enters a joint configuration,
    which the leader leaves automatically.
    """
    IMPLICIT = 1
    """Enters a joint configuration, which the leader leaves automatically."""
    EXPLICIT = 2
    """Enters a joint configuration, which lasts until a LEAVE is proposed."""
    LEAVE = 3
    """Leaves a joint configuration. It is encoded as empty data."""


class ConfChangeError(ValueError):
    """A configuration change is malformed, or invalid for the current configuration."""


@dataclass(frozen=True, slots=True)
class ConfChangeSingle:
    """The addition, promotion, demotion or removal of one member, like etcd's
    `ConfChangeSingle`.
    """

    kind: ConfChangeKind
    member: int


_HEADER_STRUCT: Final = struct.Struct(">BH")
_CHANGE_STRUCT: Final = struct.Struct(">BQ")


@dataclass(frozen=True, slots=True)
class ConfChange:
    """A proposed configuration change, like etcd's `ConfChangeV2`.

    `context` is application data that Raft does not interpret. With empty `changes`, only the
    context is replicated and the configuration stays the same. A LEAVE has neither changes nor
    context.
    """

    changes: tuple[ConfChangeSingle, ...] = ()
    transition: Transition = Transition.AUTO
    context: bytes = b""

    def encode(self) -> bytes:
        """Returns the data of a CONF_CHANGE entry.

        The layout is the transition (1 byte), the number of changes (2), each change's kind (1) and
        member ID (8), and then the context. Integers are big-endian.
        """
        if self.transition == Transition.LEAVE:
            return b""
        changes = b"".join(
            _CHANGE_STRUCT.pack(change.kind, change.member) for change in self.changes
        )
        return _HEADER_STRUCT.pack(self.transition, len(self.changes)) + changes + self.context

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Parses the data of a CONF_CHANGE entry. Raises ConfChangeError if it is malformed."""
        if not data:
            return cls(transition=Transition.LEAVE)
        try:
            transition, count = _HEADER_STRUCT.unpack_from(data)
            end = _HEADER_STRUCT.size + count * _CHANGE_STRUCT.size
            if transition == Transition.LEAVE or len(data) < end:
                raise ConfChangeError("not an encoded configuration change")
            changes = tuple(
                ConfChangeSingle(ConfChangeKind(kind), member)
                for kind, member in _CHANGE_STRUCT.iter_unpack(data[_HEADER_STRUCT.size : end])
            )
            return cls(changes, Transition(transition), data[end:])
        except (struct.error, ValueError) as error:
            raise ConfChangeError("not an encoded configuration change") from error


LEAVE_JOINT: Final = ConfChange(transition=Transition.LEAVE)


def is_joint(state: ConfState) -> bool:
    """Returns whether the configuration is joint, and so needs two majorities."""
    return bool(state.outgoing)


def members(state: ConfState) -> frozenset[int]:
    """Returns the IDs of all voters and learners."""
    return frozenset((*state.voters, *state.outgoing, *state.learners))


def apply_change(state: ConfState, change: ConfChange) -> ConfState:
    """Returns the configuration that results from `change`. Raises ConfChangeError if it is
    invalid.
    """
    if change.transition == Transition.LEAVE:
        return _leave_joint(state)
    if not change.changes:
        return state
    if is_joint(state):
        raise ConfChangeError("the configuration is joint: it must be left first")
    joint = change.transition != Transition.AUTO or len(change.changes) > 1
    voters, learners = set(state.voters), set(state.learners)
    learners_next: set[int] = set()
    outgoing = frozenset(state.voters) if joint else frozenset()
    for single in change.changes:
        if single.member == NO_MEMBER:
            raise ConfChangeError("a member needs an id")
        for group in (voters, learners, learners_next):
            group.discard(single.member)
        if single.kind == ConfChangeKind.ADD_VOTER:
            voters.add(single.member)
        elif single.kind == ConfChangeKind.ADD_LEARNER:
            # An outgoing voter stays a voter until the joint configuration is left.
            (learners_next if single.member in outgoing else learners).add(single.member)
    if not voters:
        raise ConfChangeError("a configuration needs a voter")
    return ConfState(
        tuple(sorted(voters)),
        tuple(sorted(learners)),
        tuple(sorted(outgoing)),
        tuple(sorted(learners_next)),
        joint and change.transition != Transition.EXPLICIT,
    )


def _leave_joint(state: ConfState) -> ConfState:
    if not is_joint(state):
        raise ConfChangeError("the configuration is not joint: there is nothing to leave")
    return ConfState(state.voters, tuple(sorted({*state.learners, *state.learners_next})))
