"""The cluster's members, the ids of removed members, and which of the members this one is. Changes
come from the log and are deterministic.
"""

import struct
from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import IntEnum
from itertools import islice
from typing import Final, NamedTuple

from rocksdict import Rdict

from rusd.mvcc.backend import rows_under
from rusd.pb.rpc_pb2 import Member
from rusd.raft.confchange import Change, ChangeKind, ConfChange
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
"""Rows of the state table by name; None deletes the row."""


class MembershipError(Exception):
    """A change that the present members do not allow."""


class MemberExistsError(MembershipError):
    """A member has that id already."""


class PeerUrlsExistError(MembershipError):
    """A member has one of the peer URLs."""


class MemberNotFoundError(MembershipError):
    """No member has that id, or the member was removed for good."""


class NotLearnerError(MembershipError):
    """The member to promote is a voter."""


class TooManyLearnersError(MembershipError):
    """The cluster has as many learners as allowed."""


class LastVoterError(MembershipError):
    """Without that member there would be no voter."""


class Action(IntEnum):
    """A kind of change to a member. The numbers are in the log: they never change."""

    ADD = 1
    ADD_LEARNER = 2
    PROMOTE = 3
    UPDATE = 4
    """Changes the member's peer URLs; Raft's configuration stays."""
    REMOVE = 5


_KINDS: Final = {
    Action.ADD: ChangeKind.ADD_VOTER,
    Action.ADD_LEARNER: ChangeKind.ADD_LEARNER,
    Action.PROMOTE: ChangeKind.ADD_VOTER,
    Action.REMOVE: ChangeKind.REMOVE,
}


class MemberChange(NamedTuple):
    """A change of one member. Only those fields of `member` count that the action needs."""

    action: Action
    member: Member
    max_learners: int = 1
    """Most learners in the cluster, by the flag of the member that proposes the change: all members
    then decide alike."""

    def conf_change(self, origin: int, sequence: int) -> ConfChange:
        """The change as Raft takes it, with the member that waits for it."""
        kind = _KINDS.get(self.action)
        changes = () if kind is None else (Change(kind, self.member.ID),)
        return ConfChange(changes, context=_ORIGIN.pack(origin, sequence) + self.encode())

    @classmethod
    def of(cls, change: ConfChange) -> "tuple[int, int, MemberChange] | None":
        """Origin, sequence and change of `conf_change`; None for a change that Raft has made."""
        context = change.context
        if not context:
            return None
        origin, sequence = _ORIGIN.unpack_from(context)
        return origin, sequence, cls.decode(context[_ORIGIN.size :])

    def encode(self) -> bytes:
        return _CHANGE.pack(self.action, self.max_learners) + self.member.SerializeToString(
            deterministic=True
        )

    @classmethod
    def decode(cls, data: bytes) -> "MemberChange":
        """Raises ValueError or protobuf's DecodeError when the data is not a change."""
        try:
            action, max_learners = _CHANGE.unpack_from(data)
        except struct.error:
            raise ValueError("a change of a member ends too early") from None
        member = Member.FromString(data[_CHANGE.size :])
        return cls(Action(action), member, max_learners)


@dataclass(slots=True)
class Membership:
    """The cluster's members by id, those that were removed, and Raft's configuration."""

    cluster_id: int
    local_id: int
    members: dict[int, Member] = field(default_factory=dict)
    removed: set[int] = field(default_factory=set)
    """Ids of removed members; they never become members again."""
    conf_state: ConfState = field(default_factory=ConfState)
    vacant: dict[int, Member] = field(default_factory=dict)
    """Members that were removed because their data was lost, while nobody is at their URLs yet."""

    @classmethod
    def load(cls, state: Rdict) -> "Membership | None":
        """Reads the state table. None when it has no membership: the member is new."""
        stored: bytes | None = state.get(CLUSTER_ROW)
        if stored is None:
            return None
        membership = cls(*_CLUSTER.unpack(stored))
        membership.reload(state)
        return membership

    def reload(self, state: Rdict) -> None:
        """Reads members and configuration from a state table, in place."""
        self.members.clear()
        for _, row in rows_under(state, _MEMBER):
            member = Member.FromString(row)
            self.members[member.ID] = member
        self.removed.clear()
        self.vacant.clear()
        for name, row in rows_under(state, _REMOVED):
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
        """All rows, for a member that has none yet."""
        return [
            self.cluster_row(),
            *(_member_row(member) for member in self.members.values()),
            *((_REMOVED + _ID.pack(member), b"") for member in self.removed),
            self.conf_state_row(),
        ]

    def cluster_row(self) -> tuple[bytes, bytes]:
        """The one row that differs between members: the cluster's id and this member's. In a
        received snapshot it replaces the sender's row before the snapshot is put in place.
        """
        return CLUSTER_ROW, _CLUSTER.pack(self.cluster_id, self.local_id)

    def conf_state_row(self) -> tuple[bytes, bytes]:
        return _CONF_STATE_ROW, encode_conf_state(self.conf_state)

    @property
    def is_removed(self) -> bool:
        return self.local_id in self.removed

    @property
    def is_alone(self) -> bool:
        return len(self.members) == 1

    @property
    def is_learner(self) -> bool:
        """Whether this member has no vote yet. False until it has applied its own addition."""
        local = self.members.get(self.local_id)
        return local is not None and local.isLearner

    @property
    def voters(self) -> list[Member]:
        return [member for member in self.members.values() if not member.isLearner]

    @property
    def learners(self) -> list[Member]:
        return [member for member in self.members.values() if member.isLearner]

    def origin(self, learner: Member) -> Origin | None:
        """How a learner has come that nobody has to promote; None for any other one."""
        return origin_of(learner.ID, learner.peerURLs)

    def check(self, change: MemberChange) -> None:
        """Raises a MembershipError when the change is not allowed."""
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
        """Makes the change, and returns the rows to store. Raises a MembershipError."""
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
        """Forgets that the member's URLs were vacant."""
        urls = set(member.peerURLs)
        ended = [id_ for id_, lost in self.vacant.items() if not urls.isdisjoint(lost.peerURLs)]
        for id_ in ended:
            del self.vacant[id_]
        return [(_REMOVED + _ID.pack(id_), b"") for id_ in ended]

    def publish(self, published: Member) -> Rows:
        """Takes the name and client URLs that a member has published, if it is still there."""
        known = self.members.get(published.ID)
        if known is None:
            return []
        member = Member()
        member.CopyFrom(known)
        member.name = published.name
        member.clientURLs[:] = published.clientURLs
        return self._put(member)

    def set_conf_state(self, conf_state: ConfState) -> Rows:
        """Takes the configuration that Raft has now."""
        self.conf_state = conf_state
        return [self.conf_state_row()]

    def _put(self, member: Member) -> Rows:
        self.members[member.ID] = member
        return [_member_row(member)]


def encode_conf_state(conf_state: ConfState) -> bytes:
    """`auto_leave`, the counts of the four lists of ids, then the ids."""
    *parts, auto_leave = conf_state
    return _CONF_STATE.pack(auto_leave, *map(len, parts)) + b"".join(
        _ID.pack(member) for part in parts for member in part
    )


def decode_conf_state(data: bytes) -> ConfState:
    """Raises struct.error or ValueError when the data is not a configuration."""
    auto_leave, *counts = _CONF_STATE.unpack_from(data)
    ids = iter([member for (member,) in _ID.iter_unpack(data[_CONF_STATE.size :])])
    voters, learners, outgoing, learners_next = (_take(ids, count) for count in counts)
    return ConfState(voters, learners, outgoing, learners_next, auto_leave)


def _take(ids: Iterator[int], count: int) -> tuple[int, ...]:
    taken = tuple(islice(ids, count))
    if len(taken) < count:
        raise ValueError("a configuration ends too early")
    return taken


def _member_row(member: Member) -> tuple[bytes, bytes]:
    return _MEMBER + _ID.pack(member.ID), member.SerializeToString(deterministic=True)
