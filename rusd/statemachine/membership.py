"""The replicated cluster membership: current members, removed member IDs and the local member.

All changes come from the log and are deterministic.
"""

import struct
from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import IntEnum
from itertools import islice
from typing import Final, NamedTuple

from rocksdict import Rdict

from rusd.mvcc.backend import scan_prefix
from rusd.pb.rpc_pb2 import Member
from rusd.raft.confchange import ConfChange, ConfChangeKind, ConfChangeSingle
from rusd.raft.message import ConfState
from rusd.statemachine.ids import Origin, origin_of

CLUSTER_ROW: Final = b"cluster"
_CONF_STATE_ROW: Final = b"conf_state"
_MEMBER: Final = b"member/"
_REMOVED: Final = b"removed/"
_ID: Final = struct.Struct(">Q")
_CLUSTER: Final = struct.Struct(">QQ")
_CONF_STATE: Final = struct.Struct("<?HHHH")
_CHANGE: Final = struct.Struct("<BI")
_ORIGIN: Final = struct.Struct("<QQ")

Rows = list[tuple[bytes, bytes | None]]
"""Changes to the state table as (name, value) pairs. A value of None deletes the row."""


class MembershipError(Exception):
    """A membership change is invalid for the current members."""


class MemberExistsError(MembershipError):
    """A member with this ID already exists."""


class PeerUrlsExistError(MembershipError):
    """Another member already uses one of the peer URLs."""


class MemberNotFoundError(MembershipError):
    """No member has this ID, or the member was permanently removed."""


class NotLearnerError(MembershipError):
    """The member to promote is a voter."""


class TooManyLearnersError(MembershipError):
    """The cluster already has the maximum number of learners."""


class LastVoterError(MembershipError):
    """Removing the member would leave the cluster without a voter."""


class Action(IntEnum):
    """The type of a membership change. The values are stored in the log, so they must never
    change.
    """

    ADD = 1
    ADD_LEARNER = 2
    PROMOTE = 3
    UPDATE = 4
    """Changes the member's peer URLs. The Raft configuration stays the same."""
    REMOVE = 5


_KINDS: Final = {
    Action.ADD: ConfChangeKind.ADD_VOTER,
    Action.ADD_LEARNER: ConfChangeKind.ADD_LEARNER,
    Action.PROMOTE: ConfChangeKind.ADD_VOTER,
    Action.REMOVE: ConfChangeKind.REMOVE,
}


class MemberChange(NamedTuple):
    """A change to one member. Only the fields of `member` that the action needs are used."""

    action: Action
    member: Member
    max_learners: int = 1
    """The proposing member's --max-learners. It is in the entry so that all members
    decide alike.
    """

    def conf_change(self, origin: int, sequence: int) -> ConfChange:
        """Returns the Raft ConfChange, tagged with the proposing member's ID and its sequence
        number.
        """
        kind = _KINDS.get(self.action)
        changes = () if kind is None else (ConfChangeSingle(kind, self.member.ID),)
        return ConfChange(changes, context=_ORIGIN.pack(origin, sequence) + self.encode())

    @classmethod
    def of(cls, change: ConfChange) -> "tuple[int, int, MemberChange] | None":
        """Returns the origin, sequence number and change in a ConfChange; None if Raft itself made
        it.
        """
        context = change.context
        if not context:
            return None
        origin, sequence = _ORIGIN.unpack_from(context)
        return origin, sequence, cls.decode(context[_ORIGIN.size :])

    def encode(self) -> bytes:
        """Serializes the action, the learner limit and the member."""
        return _CHANGE.pack(self.action, self.max_learners) + self.member.SerializeToString(
            deterministic=True
        )

    @classmethod
    def decode(cls, data: bytes) -> "MemberChange":
        """Parses the output of `encode`. Raises ValueError or DecodeError if it is malformed."""
        try:
            action, max_learners = _CHANGE.unpack_from(data)
        except struct.error:
            raise ValueError("the membership change is truncated") from None
        member = Member.FromString(data[_CHANGE.size :])
        return cls(Action(action), member, max_learners)


@dataclass(slots=True)
class Membership:
    """The cluster's members by ID, the IDs of removed members, and the Raft configuration."""

    cluster_id: int
    local_id: int
    members: dict[int, Member] = field(default_factory=dict)
    removed: set[int] = field(default_factory=set)
    """The IDs of removed members. They can never be members again."""
    conf_state: ConfState = field(default_factory=ConfState)
    vacant: dict[int, Member] = field(default_factory=dict)
    """Members that were removed after losing their data, until a new member takes over their peer
    URLs.
    """

    @classmethod
    def load(cls, state: Rdict) -> "Membership | None":
        """Reads the membership from the state table. Returns None for a new member, which
        has none.
        """
        stored: bytes | None = state.get(CLUSTER_ROW)
        if stored is None:
            return None
        membership = cls(*_CLUSTER.unpack(stored))
        membership.reload(state)
        return membership

    def reload(self, state: Rdict) -> None:
        """Replaces the members and the Raft configuration with those in the state table."""
        self.members.clear()
        for _, row in scan_prefix(state, _MEMBER):
            member = Member.FromString(row)
            self.members[member.ID] = member
        self.removed.clear()
        self.vacant.clear()
        for name, row in scan_prefix(state, _REMOVED):
            (id_,) = _ID.unpack_from(name, -8)
            self.removed.add(id_)
            if row:
                self.vacant[id_] = Member.FromString(row)
        stored: bytes | None = state.get(_CONF_STATE_ROW)
        # A table without the row was written by a version whose clusters had one member.
        self.conf_state = (
            ConfState(voters=(self.local_id,)) if stored is None else decode_conf_state(stored)
        )

    def rows(self) -> Rows:
        """Returns the state rows that store this membership, to initialize a new member."""
        return [
            self.cluster_row(),
            *(_member_row(member) for member in self.members.values()),
            *((_REMOVED + _ID.pack(member), b"") for member in self.removed),
            self.conf_state_row(),
        ]

    def cluster_row(self) -> tuple[bytes, bytes]:
        """Returns the row with the cluster ID and the local member ID.

        It is the only row that differs between members, so it replaces the sender's row in a
        received snapshot before installation.
        """
        return CLUSTER_ROW, _CLUSTER.pack(self.cluster_id, self.local_id)

    def conf_state_row(self) -> tuple[bytes, bytes]:
        """Returns the name and value of the row that stores the Raft configuration."""
        return _CONF_STATE_ROW, encode_conf_state(self.conf_state)

    @property
    def is_removed(self) -> bool:
        """Whether the local member has been removed from the cluster."""
        return self.local_id in self.removed

    @property
    def is_alone(self) -> bool:
        """Whether the cluster has exactly one member."""
        return len(self.members) == 1

    @property
    def is_learner(self) -> bool:
        """Whether the local member is a learner. It is False until it has applied its own
        addition.
        """
        local = self.members.get(self.local_id)
        return local is not None and local.isLearner

    @property
    def voters(self) -> list[Member]:
        return [member for member in self.members.values() if not member.isLearner]

    @property
    def learners(self) -> list[Member]:
        return [member for member in self.members.values() if member.isLearner]

    def origin(self, learner: Member) -> Origin | None:
        """Returns how an automatically promoted learner was added; None if an operator added it."""
        return origin_of(learner.ID, learner.peerURLs)

    def check(self, change: MemberChange) -> None:
        """Raises MembershipError if the change is invalid for the current members."""
        action, member = change.action, change.member
        if member.ID in self.removed:
            raise MemberNotFoundError
        known = self.members.get(member.ID)
        if action in (Action.ADD, Action.ADD_LEARNER):
            if known is not None:
                raise MemberExistsError
            self._check_peer_urls(member)
            if action == Action.ADD_LEARNER and len(self.learners) >= change.max_learners:
                raise TooManyLearnersError
            return
        if known is None:
            raise MemberNotFoundError
        if action == Action.PROMOTE and not known.isLearner:
            raise NotLearnerError
        if action == Action.UPDATE:
            self._check_peer_urls(member)
        if action == Action.REMOVE and [voter.ID for voter in self.voters] == [member.ID]:
            raise LastVoterError

    def _check_peer_urls(self, member: Member) -> None:
        urls = set(member.peerURLs)
        for other in self.members.values():
            if other.ID != member.ID and not urls.isdisjoint(other.peerURLs):
                raise PeerUrlsExistError

    def apply(self, change: MemberChange) -> Rows:
        """Applies a change and returns the rows to store. Raises MembershipError if it is
        invalid.
        """
        self.check(change)
        action, id_ = change.action, change.member.ID
        if action == Action.REMOVE:
            del self.members[id_]
            self.removed.add(id_)
            row = b""
            if change.member.peerURLs:  # it will be replaced
                self.vacant[id_] = change.member
                row = change.member.SerializeToString(deterministic=True)
            return [(_MEMBER + _ID.pack(id_), None), (_REMOVED + _ID.pack(id_), row)]
        member = Member()
        member.CopyFrom(self.members.get(id_, change.member))
        if action == Action.UPDATE:
            member.peerURLs[:] = change.member.peerURLs
        else:
            member.isLearner = action == Action.ADD_LEARNER
        return [*self._put(member), *self._occupy(member)]

    def _occupy(self, member: Member) -> Rows:
        """Clears the vacancies whose peer URLs `member` now uses, and returns the rows to store."""
        urls = set(member.peerURLs)
        ended = [id_ for id_, lost in self.vacant.items() if not urls.isdisjoint(lost.peerURLs)]
        for id_ in ended:
            del self.vacant[id_]
        return [(_REMOVED + _ID.pack(id_), b"") for id_ in ended]

    def publish(self, published: Member) -> Rows:
        """Updates a member's published name and client URLs, if it exists. Returns the rows to
        store.
        """
        known = self.members.get(published.ID)
        if known is None:
            return []
        member = Member()
        member.CopyFrom(known)
        member.name = published.name
        member.clientURLs[:] = published.clientURLs
        return self._put(member)

    def set_conf_state(self, conf_state: ConfState) -> Rows:
        """Sets the Raft configuration and returns the rows to store."""
        self.conf_state = conf_state
        return [self.conf_state_row()]

    def _put(self, member: Member) -> Rows:
        self.members[member.ID] = member
        return [_member_row(member)]


def encode_conf_state(conf_state: ConfState) -> bytes:
    """Serializes a Raft configuration: `auto_leave`, the lengths of the four ID lists, then the
    IDs.
    """
    *parts, auto_leave = conf_state
    return _CONF_STATE.pack(auto_leave, *map(len, parts)) + b"".join(
        _ID.pack(member) for part in parts for member in part
    )


def decode_conf_state(data: bytes) -> ConfState:
    """Parses the output of `encode_conf_state`. Raises struct.error or ValueError if it is
    malformed.
    """
    auto_leave, *counts = _CONF_STATE.unpack_from(data)
    ids = iter([member for (member,) in _ID.iter_unpack(data[_CONF_STATE.size :])])
    voters, learners, outgoing, learners_next = (_take(ids, count) for count in counts)
    return ConfState(voters, learners, outgoing, learners_next, auto_leave)


def _take(ids: Iterator[int], count: int) -> tuple[int, ...]:
    taken = tuple(islice(ids, count))
    if len(taken) < count:
        raise ValueError("the Raft configuration is truncated")
    return taken


def _member_row(member: Member) -> tuple[bytes, bytes]:
    return _MEMBER + _ID.pack(member.ID), member.SerializeToString(deterministic=True)
