"""The replicated cluster membership: current members, removed member IDs and the local member.

All changes come from the log and are deterministic.
"""

import struct
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from enum import IntEnum
from itertools import islice
from typing import Final, NamedTuple

from rocksdict import Rdict

from rusd.mvcc.store.backend import get, scan_prefix
from rusd.pb.membership_pb2 import AddedKey, Resolution, Superseded
from rusd.pb.peer_pb2 import MemberKey
from rusd.pb.rpc_pb2 import Member
from rusd.raft.confchange import ConfChange, ConfChangeKind
from rusd.raft.message import NO_MEMBER, ConfState
from rusd.runtime import replicated_rules as rules
from rusd.statemachine.ids import LearnerOrigin, learner_origin_from_id

CLUSTER_ROW: Final = b"cluster"
_CONF_STATE_ROW: Final = b"conf_state"
_MEMBER_ROW_PREFIX: Final = b"member/"
_KEY_ROW_PREFIX: Final = b"member_key/"
_REMOVED_ROW_PREFIX: Final = b"removed/"
_RESOLUTION_ROW: Final = b"resolution"
_ID_STRUCT: Final = struct.Struct(">Q")
_CLUSTER_STRUCT: Final = struct.Struct(">QQ")
_CONF_STATE_STRUCT: Final = struct.Struct("<xHH4x")
_CHANGE_STRUCT: Final = struct.Struct("<BI")
_PROPOSAL_ID_STRUCT: Final = struct.Struct("<QQ")

RowChanges = list[tuple[bytes, bytes | None]]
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


class TooManyReadReplicasError(MembershipError):
    """The cluster already has the maximum number of read replicas."""


class ReadReplicaPromotionError(MembershipError):
    """The member to promote is a read replica."""


class LastVoterError(MembershipError):
    """Removing the member would leave the cluster without a voter."""


class MemberAction(IntEnum):
    """The type of a membership change. The values are stored in the log, so they must never
    change.
    """

    ADD = 1
    ADD_LEARNER = 2
    PROMOTE = 3
    UPDATE = 4
    """Changes the member's peer URLs. The Raft configuration stays the same."""
    REMOVE = 5
    PROMOTE_READ_REPLICA = 6
    """Makes a read replica a voter. Only `--force-new-cluster` writes it."""


_CONF_CHANGE_KINDS: Final = {
    MemberAction.ADD: ConfChangeKind.ADD_VOTER,
    MemberAction.ADD_LEARNER: ConfChangeKind.ADD_LEARNER,
    MemberAction.PROMOTE: ConfChangeKind.ADD_VOTER,
    MemberAction.PROMOTE_READ_REPLICA: ConfChangeKind.ADD_VOTER,
    MemberAction.REMOVE: ConfChangeKind.REMOVE,
}


class MemberChange(NamedTuple):
    """A change to one member. Only the fields of `member` that the action needs are used."""

    action: MemberAction
    member: Member
    max_learners: int = 1
    """The learner limit to enforce, from the proposing member's `--max-learners`. For the addition
    of a read replica, it is the limit on read replicas instead.

    It travels in the log entry so that all members accept or reject the change alike.
    """
    key: MemberKey | None = None
    """The key of the member to add, if it is known already."""
    is_forced: bool = False
    """Whether no member has proposed the change, because `--force-new-cluster` wrote it."""

    def to_conf_change(self, origin: int, sequence: int) -> ConfChange:
        """Returns the Raft ConfChange, tagged with the proposing member's ID and its sequence
        number.
        """
        kind = _CONF_CHANGE_KINDS.get(self.action)
        context = _PROPOSAL_ID_STRUCT.pack(origin, sequence) + self.encode()
        return ConfChange(kind, NO_MEMBER if kind is None else self.member.ID, context)

    @classmethod
    def from_conf_change(cls, change: ConfChange) -> "tuple[int, int, MemberChange] | None":
        """Decodes a Raft ConfChange into (proposing member's ID, proposal sequence number,
        membership change).

        Returns None for a ConfChange without a context.
        """
        context = change.context
        if not context:
            return None
        origin, sequence = _PROPOSAL_ID_STRUCT.unpack_from(context)
        decoded = cls.decode(context[_PROPOSAL_ID_STRUCT.size :])
        return origin, sequence, decoded._replace(is_forced=origin == NO_MEMBER)

    def encode(self) -> bytes:
        """Serializes the action, the learner limit, the member and its key."""
        return (
            _CHANGE_STRUCT.pack(self.action, self.max_learners)
            + self.member.SerializeToString(deterministic=True)
            + AddedKey(key=self.key).SerializeToString(deterministic=True)
        )

    @classmethod
    def decode(cls, data: bytes) -> "MemberChange":
        """Parses the output of `encode`. Raises ValueError or DecodeError if it is malformed."""
        try:
            action, max_learners = _CHANGE_STRUCT.unpack_from(data)
        except struct.error:
            raise ValueError("the membership change is truncated") from None
        member = Member.FromString(data[_CHANGE_STRUCT.size :])
        added = AddedKey.FromString(data[_CHANGE_STRUCT.size :])
        if not added.HasField("key"):
            return cls(MemberAction(action), member, max_learners)
        member.DiscardUnknownFields()
        return cls(MemberAction(action), member, max_learners, added.key)


@dataclass(slots=True)
class Membership:
    """The cluster's members by ID, the IDs of removed members, and the Raft configuration."""

    cluster_id: int
    local_id: int
    members: dict[int, Member] = field(default_factory=dict)
    removed: set[int] = field(default_factory=set)
    """The IDs of removed members. They can never be members again."""
    conf_state: ConfState = field(default_factory=ConfState)
    awaiting_replacement: dict[int, Member] = field(default_factory=dict)
    """Members that were removed after losing their data and await a replacement, by ID.

    Each is dropped from here when a new member takes over its peer URLs.
    """
    resolution: Resolution = field(default_factory=Resolution)
    """The ID of the last `rusd conflict resolve` or `rusd recover`, the time of the last recovery,
    and the members that have yet to return after any of them.
    """
    keys: dict[int, MemberKey] = field(default_factory=dict)
    """The members' public keys, by ID. Of the removed members, it has those that await a
    replacement, and those that `--force-new-cluster` or a restore has left behind.
    """
    on_key_recorded: list[Callable[[], None]] = field(default_factory=list, compare=False)
    on_published: list[Callable[[], None]] = field(default_factory=list, compare=False)
    """Called when a member has published its name and its client URLs."""
    on_retired: list[Callable[[Member], None]] = field(default_factory=list, compare=False)
    """Called with each member whose removal was neither forced nor part of its replacement."""

    @classmethod
    def load(cls, state: Rdict) -> "Membership | None":
        """Reads the membership from the state table. Returns None for a new member, which
        has none.
        """
        stored = get(state, CLUSTER_ROW)
        if stored is None:
            return None
        membership = cls(*_CLUSTER_STRUCT.unpack(stored))
        membership.reload(state)
        return membership

    def reload(self, state: Rdict) -> None:
        """Replaces the members and the Raft configuration with those in the state table."""
        self.members.clear()
        for _, row in scan_prefix(state, _MEMBER_ROW_PREFIX):
            member = Member.FromString(row)
            self.members[member.ID] = member
        self.keys.clear()
        for _, row in scan_prefix(state, _KEY_ROW_PREFIX):
            key = MemberKey.FromString(row)
            self.keys[key.member_id] = key
        self.resolution = Resolution.FromString(get(state, _RESOLUTION_ROW) or b"")
        self.removed.clear()
        self.awaiting_replacement.clear()
        for name, row in scan_prefix(state, _REMOVED_ROW_PREFIX):
            (id_,) = _ID_STRUCT.unpack_from(name, -8)
            self.removed.add(id_)
            if row:
                self.awaiting_replacement[id_] = Member.FromString(row)
        stored = get(state, _CONF_STATE_ROW)
        # A table without the row was written by a version whose clusters had one member.
        self.conf_state = (
            ConfState(voters=(self.local_id,)) if stored is None else decode_conf_state(stored)
        )

    def rows(self) -> RowChanges:
        """Returns the state rows that store this membership, to initialize a new member."""
        return [
            self.cluster_row(),
            *(_member_row(member) for member in self.members.values()),
            *(_key_row(key) for key in self.keys.values()),
            *((_REMOVED_ROW_PREFIX + _ID_STRUCT.pack(member), b"") for member in self.removed),
            self.conf_state_row(),
        ]

    def cluster_row(self) -> tuple[bytes, bytes]:
        """Returns the row with the cluster ID and the local member ID.

        It is the only row that differs between members, so it replaces the sender's row in a
        received snapshot before installation.
        """
        return CLUSTER_ROW, _CLUSTER_STRUCT.pack(self.cluster_id, self.local_id)

    def conf_state_row(self) -> tuple[bytes, bytes]:
        """Returns the name and value of the row that stores the Raft configuration."""
        return _CONF_STATE_ROW, encode_conf_state(self.conf_state)

    @property
    def is_removed(self) -> bool:
        """Whether the local member has been removed from the cluster."""
        return self.local_id in self.removed

    def name_of(self, member: int) -> str:
        """Returns a member's name for the log, or its ID in hexadecimal if no name is known."""
        found = self.members.get(member)
        return found.name if found is not None and found.name else f"{member:x}"

    @property
    def is_single_member(self) -> bool:
        """Whether the cluster has exactly one member."""
        return len(self.members) == 1

    @property
    def is_learner(self) -> bool:
        """Whether the local member is a learner, which includes a read replica. It is False until
        it has applied its own addition.
        """
        local = self.members.get(self.local_id)
        return local is not None and local.isLearner

    @property
    def is_read_replica(self) -> bool:
        """Whether the local member is a read replica: a learner that is never promoted."""
        local = self.members.get(self.local_id)
        return local is not None and local.isReadReplica

    @property
    def awaits_promotion(self) -> bool:
        """Whether the local member is an ordinary learner, which rejects most client calls."""
        return self.is_learner and not self.is_read_replica

    @property
    def voters(self) -> list[Member]:
        return [member for member in self.members.values() if not member.isLearner]

    @property
    def learners(self) -> list[Member]:
        """The learners that can be promoted, so without the read replicas."""
        return [each for each in self.members.values() if each.isLearner and not each.isReadReplica]

    @property
    def read_replicas(self) -> list[Member]:
        return [member for member in self.members.values() if member.isReadReplica]

    def learner_origin(self, learner: Member) -> LearnerOrigin | None:
        """Returns whether `learner` was added to replace a voter or through `--join`; None if an
        operator added it.
        """
        if learner.learnerOrigin:
            return LearnerOrigin(learner.learnerOrigin)
        return learner_origin_from_id(learner.ID, learner.peerURLs)

    def check(self, change: MemberChange) -> None:
        """Raises MembershipError if the change is invalid for the current members."""
        action = change.action
        member = change.member
        if self._invited_member(change) is not None:
            return
        if member.ID in self.removed:
            raise MemberNotFoundError
        existing = self.members.get(member.ID)
        if action in (MemberAction.ADD, MemberAction.ADD_LEARNER):
            if existing is not None:
                raise MemberExistsError
            self._check_peer_urls(member)
            if member.isReadReplica:
                if len(self.read_replicas) >= change.max_learners:
                    raise TooManyReadReplicasError
            elif action == MemberAction.ADD_LEARNER and len(self.learners) >= change.max_learners:
                raise TooManyLearnersError
            return
        if existing is None:
            raise MemberNotFoundError
        if action == MemberAction.PROMOTE and not existing.isLearner:
            raise NotLearnerError
        if action == MemberAction.PROMOTE and existing.isReadReplica:
            raise ReadReplicaPromotionError
        if action == MemberAction.UPDATE:
            self._check_peer_urls(member)
        if action == MemberAction.REMOVE and [voter.ID for voter in self.voters] == [member.ID]:
            raise LastVoterError

    def _invited_member(self, change: MemberChange) -> Member | None:
        """Returns the member that `change` removes, if it has yet to return after a recovery."""
        if change.action != MemberAction.REMOVE or change.member.ID in self.members:
            return None
        for entry in self.resolution.superseded:
            if entry.is_recovery and entry.member.ID == change.member.ID:
                return entry.member
        return None

    def _check_peer_urls(self, member: Member) -> None:
        urls = set(member.peerURLs)
        for other in self.members.values():
            if other.ID != member.ID and not urls.isdisjoint(other.peerURLs):
                raise PeerUrlsExistError

    def apply(self, change: MemberChange) -> RowChanges:
        """Applies a change and returns the rows to store. Raises MembershipError if it is
        invalid.
        """
        self.check(change)
        action = change.action
        id_ = change.member.ID
        if (invited := self._invited_member(change)) is not None:
            for callback in self.on_retired:
                callback(invited)
            return [*self._forget_superseded(invited.peerURLs), *self._forget_keys([id_])]
        if action == MemberAction.REMOVE:
            removed = self.members.pop(id_)
            urls = removed.peerURLs
            self.removed.add(id_)
            row = b""
            # A removal that carries peer URLs announces that a new member will replace this one.
            if change.member.peerURLs:
                self.awaiting_replacement[id_] = change.member
                row = change.member.SerializeToString(deterministic=True)
            elif not change.is_forced:
                for callback in self.on_retired:
                    callback(removed)
            return [
                (_MEMBER_ROW_PREFIX + _ID_STRUCT.pack(id_), None),
                (_REMOVED_ROW_PREFIX + _ID_STRUCT.pack(id_), row),
                *([] if row else self._forget_superseded(urls, is_forced=change.is_forced)),
                *([] if row or change.is_forced else self._forget_keys([id_])),
            ]
        member = Member()
        member.CopyFrom(self.members.get(id_, change.member))
        if action == MemberAction.UPDATE:
            member.peerURLs[:] = change.member.peerURLs
            member.learnerOrigin = change.member.learnerOrigin if member.isLearner else ""
        else:
            member.isLearner = action == MemberAction.ADD_LEARNER
            member.isReadReplica &= member.isLearner
            member.ClearField("learnerOrigin")
        rows = [*self._store_member(member), *self._record_replacement(member)]
        return rows if change.key is None else rows + self._store_key(change.key)

    def record_key(self, key: MemberKey) -> RowChanges:
        """Sets a member's public key, if the member exists. Returns the rows to store."""
        if key.member_id not in self.members:
            return []
        rows = self._store_key(key)
        for callback in self.on_key_recorded:
            callback()
        return rows

    def _store_key(self, key: MemberKey) -> RowChanges:
        # A member that has returned under a new ID with its old key needs no second record, which
        # would outlive its next removal.
        former = [
            id_
            for id_, each in self.keys.items()
            if id_ in self.removed and each.public_key == key.public_key
        ]
        self.keys[key.member_id] = key
        return [_key_row(key), *self._forget_keys(former)]

    def _forget_keys(self, ids: list[int]) -> RowChanges:
        forgotten = [id_ for id_ in ids if self.keys.pop(id_, None) is not None]
        return [(_KEY_ROW_PREFIX + _ID_STRUCT.pack(id_), None) for id_ in forgotten]

    def _record_replacement(self, member: Member) -> RowChanges:
        """Records that `member` replaces any removed member that awaited a replacement at one of
        its peer URLs.

        Returns the state table rows to write.
        """
        urls = set(member.peerURLs)
        filled = [
            id_
            for id_, lost in self.awaiting_replacement.items()
            if not urls.isdisjoint(lost.peerURLs)
        ]
        for id_ in filled:
            del self.awaiting_replacement[id_]
        rows: RowChanges = [(_REMOVED_ROW_PREFIX + _ID_STRUCT.pack(id_), b"") for id_ in filled]
        return rows + self._forget_keys(filled)

    def publish(self, published: Member) -> RowChanges:
        """Updates a member's published name and client URLs, if it exists. Returns the rows to
        store.
        """
        existing = self.members.get(published.ID)
        if existing is None:
            return []
        member = Member()
        member.CopyFrom(existing)
        member.name = published.name
        member.clientURLs[:] = published.clientURLs
        rows = [*self._store_member(member), *self._forget_superseded(member.peerURLs)]
        for callback in self.on_published:
            callback()
        return rows

    def record_resolution(self, resolution: Resolution) -> RowChanges:
        """Adds the decision of `rusd conflict resolve`, unless it is a retry. Returns the rows to
        store.
        """
        if resolution.id == self.resolution.id:
            return []
        # A recovery lists every machine that may return, so earlier decisions end.
        earlier = () if resolution.recovery_time_us else self.resolution.superseded
        merged = merge_superseded(earlier, resolution.superseded)
        return self._store_resolution(resolution.id, merged, resolution.recovery_time_us)

    def _forget_superseded(self, urls: Iterable[str], *, is_forced: bool = False) -> RowChanges:
        """Ends an operator's decision on a member that has returned or was removed, so that it
        cannot apply to data that is later put back by hand. A recovery invites the members that it
        removes by force, so those invitations stay.
        """
        entries = self.resolution.superseded
        kept = [
            each
            for each in entries
            if sorted(each.peer_urls) != sorted(urls) or (is_forced and each.is_recovery)
        ]
        return [] if len(kept) == len(entries) else self._store_resolution(self.resolution.id, kept)

    def _store_resolution(
        self, id_: int, superseded: list[Superseded], recovery_time_us: int = 0
    ) -> RowChanges:
        time_us = max(self.resolution.recovery_time_us, recovery_time_us)
        self.resolution = Resolution(id=id_, superseded=superseded, recovery_time_us=time_us)
        return [(_RESOLUTION_ROW, self.resolution.SerializeToString(deterministic=True))]

    def set_conf_state(self, conf_state: ConfState) -> RowChanges:
        """Sets the Raft configuration and returns the rows to store."""
        self.conf_state = conf_state
        return [self.conf_state_row()]

    def _store_member(self, member: Member) -> RowChanges:
        self.members[member.ID] = member
        return [_member_row(member)]


def merge_superseded(
    earlier: Iterable[Superseded], later: Iterable[Superseded]
) -> list[Superseded]:
    """Returns the entries of two resolutions, with only the later one for each member's URLs."""
    by_urls = {tuple(each.peer_urls): each for each in [*earlier, *later]}
    return list(by_urls.values())[-rules.MAX_SUPERSEDED_MEMBERS :]


def encode_conf_state(conf_state: ConfState) -> bytes:
    """Serializes a Raft configuration: the numbers of voters and learners between reserved zero
    bytes, then their IDs.
    """
    voters, learners = conf_state
    header = _CONF_STATE_STRUCT.pack(len(voters), len(learners))
    return header + b"".join(_ID_STRUCT.pack(member) for member in voters + learners)


def decode_conf_state(data: bytes) -> ConfState:
    """Parses the output of `encode_conf_state`. Raises struct.error or ValueError if it is
    malformed.
    """
    voter_count, learner_count = _CONF_STATE_STRUCT.unpack_from(data)
    if not data.startswith(_CONF_STATE_STRUCT.pack(voter_count, learner_count)):
        raise ValueError("the Raft configuration has an unsupported format")
    ids = iter([member for (member,) in _ID_STRUCT.iter_unpack(data[_CONF_STATE_STRUCT.size :])])
    return ConfState(_take_ids(ids, voter_count), _take_ids(ids, learner_count))


def _take_ids(ids: Iterator[int], count: int) -> tuple[int, ...]:
    taken = tuple(islice(ids, count))
    if len(taken) < count:
        raise ValueError("the Raft configuration is truncated")
    return taken


def _key_row(key: MemberKey) -> tuple[bytes, bytes]:
    name = _KEY_ROW_PREFIX + _ID_STRUCT.pack(key.member_id)
    return name, key.SerializeToString(deterministic=True)


def _member_row(member: Member) -> tuple[bytes, bytes]:
    return _MEMBER_ROW_PREFIX + _ID_STRUCT.pack(member.ID), member.SerializeToString(
        deterministic=True
    )
