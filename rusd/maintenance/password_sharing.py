"""Shares the passwords that bcrypt has accepted among the voters (decision 0109).

The problem. When a member stops, its clients open their streams on the others, and etcd's Go client
logs in before each stream. Hundreds of hashes take longer than those clients' leases last.

The model. A voter sends each `VerifiedPassword` to the other voters as soon as bcrypt has accepted
it, and all of them to a voter that connects. So a restart needs no new hashes while another voter
runs. No login, start or stop waits for this: a member that lacks a password runs bcrypt.

An attacker who has a `VerifiedPassword` can guess that password quickly, and one who can forge it
can log in. These invariants therefore hold:

1. It is only in memory: never in a file, a log line, the Raft log or a snapshot.
2. It goes only from a voter to a voter, while peers must prove that they are members. Both sides
   first wait for a linearizable read, so neither overlooks a removal.
3. It goes only over TLS, and each side has verified that the other has a member's certificate.
4. It counts only for the stored hash that it names. It is erased when its user is deleted or gets
   another password, or authentication is disabled, and is not accepted afterwards.
5. A member's removal erases all of them, because that member may have forged one, which the others
   have passed on. Those that were sent before the removal are not accepted afterwards.

A received password is looked up like a member's own, so a wrong guess still costs a hash
(`rusd.auth.password_hasher`).
"""

import asyncio
from typing import Final

from google.protobuf.empty_pb2 import Empty

from rusd.auth.password_hasher import PasswordHasher, VerifiedPassword
from rusd.maintenance.job import MemberJob, Parts
from rusd.node.linearizable_read import UNCONFIRMED_READ_ERRORS
from rusd.pb.peer_pb2 import SharedPasswords
from rusd.peers.errors import PeerCallError
from rusd.peers.protocol import PeerMethod
from rusd.peers.typed_rpc import PeerRpc
from rusd.runtime.feature_levels import FEATURE_MIN_LEVELS

_SHARE: Final = PeerRpc(PeerMethod.SHARE_PASSWORDS, SharedPasswords, Empty)
_MIN_LEVEL: Final = FEATURE_MIN_LEVELS["call SHARE_PASSWORDS"]
_BATCH_BYTES: Final = 64 << 10
"""About 600 passwords, which take a millisecond or two to encode."""
_DIGEST_BYTES: Final = 32
_CALL_TIMEOUT_S: Final = 5.0
_RETRY_DELAY_S: Final = 0.5


class PasswordSharer(MemberJob):
    """Keeps `PasswordHasher.verified` current, and serves the SHARE_PASSWORDS peer RPC."""

    def __init__(self, parts: Parts, hasher: PasswordHasher) -> None:
        super().__init__(parts)
        self._verified = hasher.verified
        self._unsent: dict[int, set[str]] = {}
        """By recipient, the users whose passwords it may lack."""
        self._senders: dict[int, asyncio.Task[None]] = {}
        """Each recipient has its own task, so a slow one delays no other."""
        self._is_running = False
        self._removal_count = len(self._membership.removed)
        hasher.on_verified.append(self._on_verified)
        self._auth.on_user_invalidated.append(self._forget)
        self._auth.on_change.append(self._on_auth_change)
        self._replica.on_conf_change.append(self._on_conf_change)
        self._feature_level.on_change.append(self._start_senders)
        _SHARE.serve(self._peers, self._receive)

    def start(self) -> None:
        self._is_running = True
        self._start_senders()

    def stop(self) -> None:
        self._is_running = False
        for task in self._senders.values():
            task.cancel()

    def on_peer_connected(self, member: int) -> None:
        """Sends all passwords to a member, which may have restarted."""
        self._unsent.pop(member, None)
        self._start_senders()

    def _on_verified(self, user: str) -> None:
        # The user may have been deleted or changed while bcrypt was running.
        if not self._is_current(user, self._verified[user].hashed):
            self._forget(user)
            return
        for users in self._unsent.values():
            users.add(user)
        self._start_senders()

    def _forget(self, user: str) -> None:
        self._verified.pop(user, None)

    def _on_auth_change(self) -> None:
        if not self._auth.enabled:
            self._verified.clear()

    def _on_conf_change(self) -> None:
        # Safety: a password that a removed member has vouched for must not outlast it.
        if self._removal_count != len(self._membership.removed):
            self._removal_count = len(self._membership.removed)
            self._verified.clear()
        self._start_senders()

    def _is_current(self, user: str, hashed: bytes) -> bool:
        found = self._auth.find_user(user)
        return self._auth.enabled and found is not None and found.password == hashed

    def _may_share_with(self, member: int) -> bool:
        # Safety: while keys are not required, any process with a certificate could pose as a voter.
        if self._feature_level.number < _MIN_LEVEL or not self._keys.is_required:
            return False
        # Safety: an application with a certificate of the same CA could relay a member's proof.
        if not self._keys.certificates_identify_members():
            return False
        voters = {each.ID for each in self._membership.voters}
        # Safety: a learner or a removed member must neither get a password nor vouch for one.
        return member in voters and self._membership.local_id in voters

    def _may_send_to(self, member: int) -> bool:
        # Safety: on any other link, an eavesdropper or an impostor could read the passwords.
        return self._peers.is_callee_certified(member) and self._may_share_with(member)

    def _start_senders(self) -> None:
        if not self._is_running:
            return
        known = self._unsent
        self._unsent = {
            member: known[member] if member in known else set(self._verified)
            for member in filter(self._may_send_to, self._membership.members)
        }
        for member, users in self._unsent.items():
            if users and member not in self._senders:
                self._senders[member] = self._loop.create_task(self._send_to(member))

    async def _send_to(self, member: int) -> None:
        try:
            while self._unsent.get(member) and self._may_send_to(member):
                if not await self._send_batch(member):
                    await asyncio.sleep(_RETRY_DELAY_S)
        finally:
            del self._senders[member]

    async def _send_batch(self, member: int) -> bool:
        """Sends some of the passwords that `member` lacks. Returns whether they have arrived."""
        # Safety: a member that is cut off may not know that the recipient has been removed.
        if not (await self._has_caught_up() and self._may_send_to(member)):
            return False
        # Nothing may wait between that check and the call, or the link could be replaced.
        unsent = self._unsent.get(member, set())
        batch = SharedPasswords(removal_count=self._removal_count)
        size_bytes = 0
        while unsent and size_bytes < _BATCH_BYTES:
            user = unsent.pop()
            if (each := self._verified.get(user)) is not None:
                added = batch.passwords.add(user=user, hashed=each.hashed, digest=each.digest)
                size_bytes += added.ByteSize()
        if await _SHARE.ask(self._peers, member, batch, _CALL_TIMEOUT_S) is None:
            unsent.update(each.user for each in batch.passwords)
            return False
        return True

    async def _receive(self, member: int, batch: SharedPasswords) -> Empty:
        """Ignores what this member may not accept, because an error would make the sender retry."""
        if any(len(each.digest) != _DIGEST_BYTES for each in batch.passwords):
            raise PeerCallError("a password's digest has the wrong length")
        if not await self._has_caught_up():
            raise PeerCallError("this member has no quorum")
        # Safety: a batch from before a removal may have what the removed member has forged.
        if batch.removal_count != self._removal_count:
            return Empty()
        # Safety: a forged digest would let its author log in with a password of their choice.
        if self._peers.is_caller_certified(member) and self._may_share_with(member):
            for each in batch.passwords:
                # Safety: the digest of a former password must not return to this member's memory.
                if self._is_current(each.user, each.hashed):
                    self._verified[each.user] = VerifiedPassword(each.hashed, each.digest)
        return Empty()

    async def _has_caught_up(self) -> bool:
        """Waits until the members and the users are current. Returns False without a quorum."""
        try:
            await self._reads.confirm()
        except UNCONFIRMED_READ_ERRORS:
            return False
        return True
