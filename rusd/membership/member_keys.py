"""Records the members' public keys in the log.

`rusd.peers.keys` decides what a key proves.
"""

import asyncio
from typing import Final

from rusd.node.proposal import ProposalWaiter
from rusd.node.proposer import Proposer
from rusd.node.replica import Replica
from rusd.pb.peer_pb2 import TrustedKeys
from rusd.peers.keys import KeyRing
from rusd.peers.transport import PeerTransport
from rusd.runtime.feature_levels import FEATURE_MIN_LEVELS
from rusd.statemachine.entry import RequestKind
from rusd.statemachine.feature_level import FeatureLevel
from rusd.statemachine.membership import Membership

_KEYS_LEVEL: Final = FEATURE_MIN_LEVELS["entry MEMBER_KEY"]
_RETRY_DELAY_S: Final = 0.5


def trusted_keys(membership: Membership, level: int, *, is_auth_enabled: bool) -> TrustedKeys:
    """Returns the keys that a member trusts, given its cluster's feature level."""
    # A joining member has no auth state before its first snapshot. It was given keys only if its
    # cluster requires them.
    is_joining = not membership.conf_state.voters
    trusted = TrustedKeys(
        is_required=bool(membership.keys)
        if is_joining
        else is_auth_enabled and level >= _KEYS_LEVEL,
        keys=[key for _, key in sorted(membership.keys.items())],
        # Safety: the members that a restore has left behind must not replicate either.
        removed=sorted(membership.removed | (membership.keys.keys() - membership.members.keys())),
    )
    for id_, member in sorted(membership.members.items()):
        if id_ not in membership.keys and id_ != membership.local_id:
            trusted.keyless.add(member_id=id_, peer_urls=member.peerURLs)
    return trusted


class KeyRecorder:
    """As the leader, records its own key and those that the other members have proved to it.

    It does so even while authentication is off, so that a member which is down during `auth enable`
    can return, and no other process can take its place.
    """

    def __init__(
        self,
        keys: KeyRing,
        proposer: Proposer,
        replica: Replica,
        membership: Membership,
        level: FeatureLevel,
        peers: PeerTransport,
    ) -> None:
        self._keys = keys
        self._proposer = proposer
        self._replica = replica
        self._membership = membership
        self._level = level
        self._peers = peers
        self._loop = asyncio.get_running_loop()
        self._proposed: set[int] = set()
        """The IDs of the members whose key is being proposed."""
        self._is_stopped = False
        for callbacks in (
            replica.on_ready_leader,
            replica.on_conf_change,
            membership.on_published,
            level.on_change,
        ):
            callbacks.append(self.check_soon)

    def check_soon(self) -> None:
        """Proposes the keys that are missing, once the current entry has been applied."""
        self._loop.call_soon(self._check)

    def stop(self) -> None:
        """Stops proposing."""
        self._is_stopped = True

    def _check(self) -> None:
        membership = self._membership
        if (
            self._is_stopped
            # Safety: an earlier leader may have recorded a key that this one has yet to apply.
            or not self._replica.is_ready_leader
            or self._level.number < _KEYS_LEVEL
            # A sole member needs no record. It must correct an outdated one, or a member that
            # joins would find that key in its first snapshot, and would reject this member.
            or (membership.is_single_member and membership.local_id not in membership.keys)
        ):
            return
        proven = {**self._keys.proven, membership.local_id: self._keys.own_key.public_key}
        for member in sorted(proven.keys() & membership.members.keys() - self._proposed):
            # A first start may be retried with an empty directory, and so with another key. A
            # second voter could not replace the first key, because that takes a quorum.
            if member != membership.local_id and not membership.members[member].clientURLs:
                continue
            recorded = membership.keys.get(member)
            is_admitted = (
                member == membership.local_id or self._peers.active_since(member) is not None
            )
            # Safety: only a process that is admitted now may replace a recorded key, as after the
            # loss of a key file while authentication is off, or with a verified certificate.
            if recorded is None or (is_admitted and recorded.public_key != proven[member]):
                self._propose(member, proven[member])

    def _propose(self, member: int, public_key: bytes) -> None:
        def check_again() -> None:
            self._proposed.discard(member)
            self._check()

        key = self._keys.endorse(member, public_key)
        waiter = ProposalWaiter()
        self._proposed.add(member)
        waiter.failure.add_done_callback(
            lambda _: self._loop.call_later(_RETRY_DELAY_S, check_again)
        )
        self._proposer.propose(RequestKind.MEMBER_KEY, key.SerializeToString(), key, waiter, 0)
