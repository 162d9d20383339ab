"""Runtime reconfiguration: adds, removes, updates and promotes members, through any member.

This module has the checks of `--strict-reconfig-check` and of a learner's progress. `Membership`
validates each change again when it is applied.
"""

import asyncio
import struct
from collections.abc import Callable, Iterable, Sequence
from random import Random
from typing import Final

from rusd.config.url import parse_url
from rusd.node import errors
from rusd.node.environment import REAL_ENVIRONMENT
from rusd.node.leader_forward import call_leader, run_on_leader
from rusd.node.limits import REPLICATION_LIMITS, ReplicationLimits
from rusd.node.proposer import Proposer
from rusd.node.replica import Replica
from rusd.pb.rpc_pb2 import Member, MemberListResponse, ResponseHeader
from rusd.peers.errors import PeerCallError, PeerUnreachableError
from rusd.peers.keys import KeyRing
from rusd.peers.protocol import PeerMethod
from rusd.peers.transport import PeerTransport
from rusd.raft.message import NO_MEMBER
from rusd.raft.quorum import is_majority, quorum_size
from rusd.runtime.feature_levels import FEATURE_MIN_LEVELS
from rusd.statemachine.ids import LearnerOrigin, generate_learner_id, member_id
from rusd.statemachine.membership import (
    LastVoterError,
    MemberAction,
    MemberChange,
    MemberNotFoundError,
    Membership,
    MembershipError,
    NotLearnerError,
    ReadReplicaPromotionError,
    TooManyLearnersError,
)

_MIN_CAUGHT_UP_FRACTION: Final = 0.9
"""Fraction of the leader's log that a learner must have replicated to be promoted."""

JOIN_METADATA_KEY: Final = b"rusd-joins"
"""The gRPC metadata key that marks a MemberAdd call of `--join`, whose learner is promoted
automatically.
"""
ADD_READ_REPLICA_METHOD: Final = "/rusd.Overview/AddReadReplica"
"""The gRPC method that `--join --read-replica` calls instead of MemberAdd."""
MAX_JOINING_LEARNERS: Final = 2
"""Maximum number of learners added by `--join` that may wait for promotion at a time. They are
promoted in pairs, to keep the number of voters odd.
"""

MAX_READ_REPLICAS: Final = 8
"""Maximum number of read replicas in a cluster. The leader sends every entry to each of them."""

_DEAD_LEARNER_TIMEOUT_S: Final = 15.0
"""Seconds for which a learner added by `--join` must be unreachable before it is removed to make
room for another joining process.
"""

_ORIGIN_LEVEL: Final = FEATURE_MIN_LEVELS["field etcdserverpb.Member.learnerOrigin"]
_MEMBER_ID: Final = struct.Struct(">Q")


class _NotLeaderError(errors.ReconfigurationError):
    """A promotion reached a member that is not the leader, and so cannot tell whether the learner
    is ready.
    """


_PROMOTE_ERRORS_BY_NAME: Final[dict[str, type[Exception]]] = {
    error.__name__: error
    for error in (
        errors.LearnerNotReadyError,
        MemberNotFoundError,
        errors.NotEnoughStartedError,
        NotLearnerError,
        ReadReplicaPromotionError,
        errors.TimedOutError,
    )
}
"""The exceptions that a promotion forwarded to the leader can fail with, by class name. The names
are sent to peers, so they must not change.
"""


class MembershipChanger:
    """Proposes membership changes, one at a time.

    Each change returns the new member list in ID order. It raises ReconfigurationError,
    MembershipError, or the error of a failed proposal. While keys are required, a member that is
    added with a `public_key` is reserved for the process that has that key.
    """

    def __init__(
        self,
        *,
        proposer: Proposer,
        replica: Replica,
        membership: Membership,
        peers: PeerTransport,
        keys: KeyRing,
        timeout: float,
        strict: bool,
        max_learners: int,
        feature_level: Callable[[], int],
        time: Callable[[], float] = REAL_ENVIRONMENT.time,
        random: Random = REAL_ENVIRONMENT.random,
        limits: ReplicationLimits = REPLICATION_LIMITS,
    ) -> None:
        """Registers the PROMOTE peer RPC.

        `timeout` is in seconds, `strict` is `--strict-reconfig-check`, and `time` returns Unix
        seconds.
        """
        self._proposer = proposer
        self._replica = replica
        self._peers = peers
        self._keys = keys
        self._membership = membership
        self._loop = asyncio.get_running_loop()
        self._timeout_s = timeout
        self._time = time
        self._random = random
        self._limits = limits
        self._strict_reconfig_check = strict
        self._max_learners = max_learners
        self._feature_level = feature_level
        # Raft accepts one configuration change at a time, and would drop a second one.
        self._change_lock = asyncio.Lock()
        self._unreachable_since: dict[int, float] = {}
        """When each learner added by `--join` was first seen to be unreachable, in event loop time,
        by member ID. It is updated only when another join finds too many learners.
        """
        self.promotion_count = 0
        """The number of learners that this member has promoted as the leader."""
        peers.register_rpc_handler(PeerMethod.PROMOTE, self._serve_promote)

    def members(self) -> list[Member]:
        """Returns all members in ID order, as of the last entry that this member has applied."""
        return sorted(self._membership.members.values(), key=lambda member: member.ID)

    async def add(self, peer_urls: Sequence[str], is_learner: bool) -> tuple[Member, list[Member]]:
        """Adds a voter or a learner. Returns the new member and the new member list."""
        urls = _normalize_urls(peer_urls)
        if self._strict_reconfig_check:
            if not is_learner and not _has_started_quorum(
                [*self._voters(), Member()], joining=True
            ):
                raise errors.NotEnoughStartedError
            self._check_addition()
        member = Member(ID=self._unused_member_id(urls), peerURLs=urls, isLearner=is_learner)
        members = await self._propose_change(
            MemberAction.ADD_LEARNER if is_learner else MemberAction.ADD, member
        )
        return member, members

    async def remove(self, id_: int) -> list[Member]:
        """Removes a member. Returns the new member list."""
        if self._strict_reconfig_check:
            self._check_removal(id_)
        try:
            return await self._propose_change(MemberAction.REMOVE, Member(ID=id_))
        except LastVoterError:
            raise errors.NotEnoughStartedError from None

    async def add_joining_learner(
        self, peer_urls: Sequence[str], public_key: bytes = b""
    ) -> tuple[Member, list[Member]]:
        """Adds a learner for a process that was started with `--join`, to be promoted
        automatically. Returns the new member and the new member list.

        A process that continues the interrupted replacement of a read replica stays a read replica.
        """
        urls = _normalize_urls(peer_urls)
        membership = self._membership
        if any(
            lost.isReadReplica and sorted(lost.peerURLs) == urls
            for lost in membership.awaiting_replacement.values()
        ):
            return await self.add_read_replica(urls, public_key)
        if self._strict_reconfig_check:
            self._check_addition()
        joining = [
            each
            for each in membership.learners
            if membership.learner_origin(each) == LearnerOrigin.JOINS
        ]
        if len(joining) >= MAX_JOINING_LEARNERS:
            await self._evict_dead_learner(joining)
        member = Member(
            ID=self._generate_id(urls, LearnerOrigin.JOINS), peerURLs=urls, isLearner=True
        )
        learner_limit = len(membership.learners) + 1
        return member, await self._propose_change(
            MemberAction.ADD_LEARNER, member, learner_limit, public_key
        )

    async def add_read_replica(
        self, peer_urls: Sequence[str], public_key: bytes = b""
    ) -> tuple[Member, list[Member]]:
        """Adds a learner that is never promoted. Returns the new member and the new member list.

        The quorum does not change, so `--strict-reconfig-check` has nothing to check.
        """
        urls = _normalize_urls(peer_urls)
        id_ = self._generate_id(urls, LearnerOrigin.JOINS)
        member = Member(ID=id_, peerURLs=urls, isLearner=True, isReadReplica=True)
        members = await self._propose_change(
            MemberAction.ADD_LEARNER, member, MAX_READ_REPLICAS, public_key
        )
        return member, members

    async def _evict_dead_learner(self, joining: Sequence[Member]) -> None:
        """Makes room for a new learner by removing one of the learners in `joining` that has been
        unreachable for `_DEAD_LEARNER_TIMEOUT_S`. Raises TooManyLearnersError if there is none.

        A learner has no vote and no data of its own, so nothing is lost.
        """
        now = self._loop.time()
        before = self._unreachable_since
        self._unreachable_since = {
            each.ID: before.get(each.ID, now)
            for each in joining
            if self._replica.id != each.ID and self._peers.active_since(each.ID) is None
        }
        for id_, since in self._unreachable_since.items():
            # Safety: wait for the timeout, so that a learner that is only restarting is not
            # removed.
            if now - since >= _DEAD_LEARNER_TIMEOUT_S:
                await self._propose_change(MemberAction.REMOVE, Member(ID=id_))
                return
        raise TooManyLearnersError

    def is_healthy(self, id_: int) -> bool:
        """Returns whether a member is connected and, if this member is the leader, has caught up
        with its log.
        """
        replica = self._replica
        if id_ == replica.id:
            return True
        if self._peers.active_since(id_) is None or id_ in replica.raw.divergences_by_member:
            return False
        progress = replica.raw.progress()
        return not progress or (id_ in progress and self._has_caught_up(id_))

    def _has_caught_up(self, id_: int) -> bool:
        progress = self._replica.raw.progress()
        # A leader that has just been removed has no progress of its own.
        own = progress.get(self._replica.id)
        return own is not None and progress[id_].match >= _MIN_CAUGHT_UP_FRACTION * own.match

    async def replace(self, lost: Member, public_key: bytes = b"") -> list[Member]:
        """Removes a member that has lost its data, and adds a learner with the same peer URLs.
        The replacement of a read replica is a read replica. Without `public_key`, it has the key
        of `lost`.

        If it fails between the two steps, `lost` is in `Membership.awaiting_replacement`, and a
        retry continues from there.
        """
        membership = self._membership
        urls = list(lost.peerURLs)
        if not public_key and lost.ID in membership.keys:
            public_key = membership.keys[lost.ID].public_key
        if lost.ID in membership.members:
            row = Member(
                ID=lost.ID,
                peerURLs=urls,
                isLearner=lost.isLearner,
                isReadReplica=lost.isReadReplica,
            )
            await self._propose_change(MemberAction.REMOVE, row)
        return await self.add_replacement(lost, urls, public_key)

    async def add_replacement(
        self, lost: Member, urls: Sequence[str], public_key: bytes = b""
    ) -> list[Member]:
        """Adds a learner at `urls` that is to get the role of the former member `lost`."""
        membership = self._membership
        origin = membership.learner_origin(lost) if lost.isLearner else LearnerOrigin.REPLACES
        # Safety: a read replica must never become a voter. Replace it with another read replica,
        # because the ordinary learner that is added below could be promoted.
        if lost.isReadReplica:
            return (await self.add_read_replica(urls, public_key))[1]
        id_ = self._unused_member_id(urls) if origin is None else self._generate_id(urls, origin)
        # The learner replaces a former member, so --max-learners must not reject it.
        learner_limit = len(membership.learners) + 1
        member = Member(ID=id_, peerURLs=urls, isLearner=True)
        return await self._propose_change(
            MemberAction.ADD_LEARNER, member, learner_limit, public_key
        )

    async def update(self, id_: int, peer_urls: Sequence[str]) -> list[Member]:
        """Changes a member's peer URLs. Returns the new member list."""
        try:
            urls = _normalize_urls(peer_urls)
        except errors.BadPeerUrlsError:
            # Report an unknown member ID in preference to invalid URLs, because etcd checks only
            # the ID, and stores any text as a URL.
            if id_ not in self._membership.members:
                raise MemberNotFoundError from None
            raise
        update = Member(ID=id_, peerURLs=urls)
        member = self._membership.members.get(id_)
        # A learner's ID shows its origin only at its first URLs, and its promotion depends on that.
        if member is not None and member.isLearner and self._feature_level() >= _ORIGIN_LEVEL:
            update.learnerOrigin = self._membership.learner_origin(member) or ""
        return await self._propose_change(MemberAction.UPDATE, update)

    async def promote(self, id_: int) -> list[Member]:
        """Promotes a learner to a voter. The request is forwarded to the leader, and retried if the
        leader changes.
        """
        replica = self._replica
        member = self._membership.members.get(id_)
        term = replica.raw.term
        was_learner = member is not None and member.isLearner
        try:
            return await run_on_leader(
                replica,
                self._timeout_s,
                lambda: self._promote_as_leader(id_),
                lambda left: self._forward_promotion(id_, left),
                (_NotLeaderError, errors.LeaderLostError, PeerUnreachableError, TimeoutError),
            )
        except NotLearnerError:
            if was_learner and replica.raw.term != term:
                # The member was a learner when this call began, and the term has changed since. An
                # earlier attempt of this call has probably promoted it on the previous leader, so
                # report success.
                return self.members()
            raise

    async def _promote_as_leader(self, id_: int) -> list[Member]:
        progress = self._replica.raw.progress()
        if self._replica.id not in progress:
            raise _NotLeaderError
        if any(id_ == each.ID for each in self._membership.read_replicas):
            # A read replica can never be promoted. Report that before the errors below, which would
            # suggest a retry.
            raise ReadReplicaPromotionError
        if id_ in progress and not self._has_caught_up(id_):
            raise errors.LearnerNotReadyError
        if self._strict_reconfig_check and not _has_started_quorum(
            [*self._voters(), Member(name="promoted")]
        ):
            raise errors.NotEnoughStartedError
        members = await self._propose_change(MemberAction.PROMOTE, Member(ID=id_))
        self.promotion_count += 1
        return members

    async def _forward_promotion(self, id_: int, timeout: float) -> list[Member]:
        try:
            response = await call_leader(
                self._replica, self._peers, PeerMethod.PROMOTE, _MEMBER_ID.pack(id_), timeout
            )
        except PeerCallError as error:
            raise _PROMOTE_ERRORS_BY_NAME.get(str(error), _NotLeaderError) from None
        return list(MemberListResponse.FromString(response).members)

    async def _propose_change(
        self, action: MemberAction, member: Member, max_learners: int = 0, public_key: bytes = b""
    ) -> list[Member]:
        if member.ID == NO_MEMBER:
            # Reject member ID 0 here. The leader would drop a forwarded removal of ID 0 without a
            # response, and the call would time out.
            raise MemberNotFoundError
        # Safety: keys are required only at a feature level at which all members know them.
        is_reserved = public_key and self._keys.is_required
        key = self._keys.endorse(member.ID, public_key) if is_reserved else None
        change = MemberChange(action, member, max_learners or self._max_learners, key)
        try:
            async with asyncio.timeout(self._timeout_s), self._change_lock:
                await self._proposer.propose_member_change(change)
                return self.members()
        except TimeoutError:
            raise errors.TimedOutError from None

    def _generate_id(self, urls: Sequence[str], origin: LearnerOrigin) -> int:
        return generate_learner_id(urls, origin, self._random.getrandbits(32))

    def _unused_member_id(self, urls: Iterable[str]) -> int:
        membership = self._membership
        now = int(self._time())
        while True:
            id_ = member_id(urls, "", now)
            if id_ not in membership.members and id_ not in membership.removed:
                return id_
            # A member with these URLs was added in the same second: use another ID.
            now += 1

    # The methods below implement the checks of --strict-reconfig-check.

    def _voters(self) -> list[Member]:
        return self._membership.voters

    def _check_addition(self) -> None:
        """Raises UnhealthyError unless the connected voters are a quorum of the enlarged cluster.

        So a cluster of four or more can add a replacement before it removes a failed member. As in
        etcd, the check also applies to adding a learner.
        """
        voters = self._voters()
        quorum = quorum_size(len(voters) + 1)
        if len(voters) > 1 and self._count_connected(voters) < quorum:
            raise errors.UnhealthyError

    def _check_removal(self, id_: int) -> None:
        member = self._membership.members.get(id_)
        if member is not None and member.isLearner:
            return
        voters = self._voters()
        if not _has_started_quorum([voter for voter in voters if id_ != voter.ID]):
            raise errors.NotEnoughStartedError
        if self._peers.active_since(id_) is None and id_ != self._replica.id:
            # The member is disconnected, so removing it takes no working voter from the quorum.
            return
        if self._count_connected(voters) - 1 < 1 + (len(voters) - 1) // 2:
            raise errors.UnhealthyError

    def _count_connected(self, members: Iterable[Member]) -> int:
        """Counts the members that have been connected for `health_interval_s`, including
        this one.
        """
        cutoff = self._loop.time() - self._limits.health_interval_s
        return sum(
            self._replica.id == member.ID
            or ((since := self._peers.active_since(member.ID)) is not None and since < cutoff)
            for member in members
        )

    # The methods below serve other members, and processes that are about to join.

    async def _serve_promote(self, _member: int, body: bytes) -> bytes:
        if len(body) != _MEMBER_ID.size:
            raise PeerCallError("not the id of a member")
        try:
            return self.member_list_response(
                await self._promote_as_leader(_MEMBER_ID.unpack(body)[0])
            ).SerializeToString()
        except (errors.ReconfigurationError, MembershipError, errors.TimedOutError) as error:
            raise PeerCallError(type(error).__name__) from None

    def member_list_response(self, members: list[Member]) -> MemberListResponse:
        """Returns a member list with the cluster's ID, for a process that is about to join."""
        header = ResponseHeader(
            cluster_id=self._membership.cluster_id, member_id=self._membership.local_id
        )
        return MemberListResponse(header=header, members=members)


def _has_started_quorum(voters: Sequence[Member], *, joining: bool = False) -> bool:
    """Returns whether a quorum of `voters`, the voters after a proposed membership change, has been
    started. As in etcd, a member counts as started once it has published its name.
    """
    started = sum(bool(voter.name) for voter in voters)
    if joining and started == 1 and len(voters) == 2:
        # Allow adding a second voter, although one started member of two is no quorum. Otherwise a
        # single-member cluster could never grow.
        return True
    return is_majority(started, of=len(voters))


def _normalize_urls(urls: Sequence[str]) -> list[str]:
    """Returns the URLs normalized and sorted. Raises BadPeerUrlsError."""
    try:
        normal = sorted(parse_url(url).text for url in urls)
    except ValueError:
        normal = []
    if not normal:
        raise errors.BadPeerUrlsError
    return normal
