"""Merges a member's `Ledger` with those of the other members, by the rules of `rusd.pki.ledger`.

The ledger travels only in a peer RPC, and never through the Raft log. A first call fetches the
callee's digests. Further calls exchange the records of the buckets that differ, a few at a time.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Final

from rusd.diagnosis.findings import display_name
from rusd.extensions.pki.keeper import StateKeeper
from rusd.node.linearizable_read import UNCONFIRMED_READ_ERRORS
from rusd.pb import pki_pb2 as pb
from rusd.peers.errors import PeerCallError
from rusd.peers.protocol import PeerMethod
from rusd.peers.typed_rpc import PeerRpc
from rusd.pki import state as pki
from rusd.pki.ledger import BUCKETS
from rusd.pki.state import PkiError
from rusd.raft.quorum import is_majority
from rusd.server.extension import Node
from rusd.statemachine.membership import Membership

Responses = dict[int, pb.SyncResponse | None]
"""By member ID, the last response of a round; None unless the member has stored what it got."""

_SYNC: Final = PeerRpc(PeerMethod.PKI_SYNC, pb.SyncRequest, pb.SyncResponse)
_CONFIRM_TIMEOUT_S: Final = 3.0
_CALL_TIMEOUT_S: Final = 2.0
_EXCHANGE_TIMEOUT_S: Final = 6.0
"""The callee of an exchange confirms a read, and may write all its records."""
_BUCKETS_PER_CALL: Final = 8
"""With the most records that two CAs may have, these fill half of a peer RPC."""


class RetryLaterError(Exception):
    """A call has failed, perhaps halfway, and the caller should repeat it. The message says why."""


class LedgerSync:
    """Exchanges the ledger with the other members."""

    def __init__(
        self,
        keeper: StateKeeper,
        node: Node,
        membership: Membership,
        outdated_clients: Callable[[], Iterable[str]],
    ) -> None:
        """`outdated_clients` returns this member's `SyncResponse.outdated_clients`."""
        self._keeper = keeper
        self._ledger = keeper.ledger
        self._node = node
        self._membership = membership
        self.outdated_clients = outdated_clients
        self.has_caught_up = False
        """Whether a read was confirmed since the start, so that no applied entry is a replay."""
        _SYNC.serve(node.peers, self._serve)

    async def confirm(self) -> bool:
        """Returns whether this member's list of members is current, by a linearizable read."""
        try:
            async with asyncio.timeout(_CONFIRM_TIMEOUT_S):
                return bool(self._node.replica.leader) and await self._read()
        except TimeoutError:
            return False

    async def require_quorum(self) -> None:
        """Like `confirm`, but waits for an election. Raises RetryLaterError."""
        if not await self._read():
            raise RetryLaterError(
                "the cluster has no quorum, and grants no access without one: start its members"
            )

    async def _read(self) -> bool:
        try:
            await self._node.read_index.confirm()
        except UNCONFIRMED_READ_ERRORS:
            return False
        self.has_caught_up = True
        return not self._membership.is_removed

    async def share(self) -> Responses:
        """Stores a grant here and on a quorum. Raises PkiError and RetryLaterError."""
        await self._keeper.commit()
        responses = await self.with_all(is_current=await self._read())
        # A member that runs with flags keeps no records.
        machines = {each.place.member_id for each in self._ledger.machine_records.values()}
        voters = [each.ID for each in self._membership.voters if each.ID in machines]
        lacking = [x for x in voters if x in responses and not is_complete(responses[x])]
        if lacking and not is_majority(len(voters) - len(lacking), of=len(voters)):
            names = " and ".join(map(self.name_of, lacking))
            raise RetryLaterError(
                f"no quorum has stored the change: check `rusd doctor` of {names}"
            )
        return responses

    def name_of(self, member: int) -> str:
        """Returns a member's name for a message."""
        known = self._membership.members.get(member)
        return f"{member:x}" if known is None else display_name(known)

    async def with_all(self, *, is_current: bool) -> Responses:
        """Exchanges the ledger with each other member. `is_current` is the result of `confirm`."""
        membership = self._membership
        others = [each for each in membership.members if each != membership.local_id]
        calls = (self._with_member(each, is_current=is_current) for each in others)
        return dict(zip(others, await asyncio.gather(*calls), strict=True))

    async def _with_member(self, member: int, *, is_current: bool) -> pb.SyncResponse | None:
        peers = self._node.peers
        request = pb.SyncRequest(knows_buckets=True)
        response = await _SYNC.ask(peers, member, request, _CALL_TIMEOUT_S)
        if response is None:
            return None
        if not response.digests:
            return await self._with_previous_version(member, response, is_current=is_current)
        pairs = enumerate(zip(self._ledger.digests(), response.digests, strict=False))
        differing = [at for at, (ours, theirs) in pairs if ours != theirs]
        is_partial = False
        for start in range(0, len(differing), _BUCKETS_PER_CALL):
            buckets = differing[start : start + _BUCKETS_PER_CALL]
            may_grant = is_current and member in self._membership.members
            state = self._part(buckets, may_grant=may_grant)
            request = pb.SyncRequest(knows_buckets=True, buckets=buckets, state=state)
            response = await _SYNC.ask(peers, member, request, _EXCHANGE_TIMEOUT_S)
            if response is None:
                return None
            await self._adopt(member, response.state, is_current=is_current)
            is_partial = is_partial or response.is_partial or not may_grant
        response.is_partial = is_partial
        return None if response.is_unsaved else response

    async def _with_previous_version(
        self, member: int, theirs: pb.SyncResponse, *, is_current: bool
    ) -> pb.SyncResponse | None:
        await self._adopt(member, theirs.state, is_current=is_current)
        state = pki.for_previous_version(self._part(range(BUCKETS), may_grant=is_current))
        request = pb.SyncRequest(digest=pki.digest(state), state=state)
        response = await _SYNC.ask(self._node.peers, member, request, _EXCHANGE_TIMEOUT_S)
        if response is not None:
            response.is_partial = not is_current
        return response

    def _part(self, buckets: Sequence[int], *, may_grant: bool) -> pb.State:
        records = self._ledger.in_buckets(buckets)
        # Safety: a member that has missed a removal must not give new CAs to the removed machine.
        if may_grant:
            return self._ledger.state(records)
        return pb.State(records=[each for each in records if each.is_revoked])

    async def _adopt(self, member: int, state: pb.State, *, is_current: bool) -> None:
        # Safety: a removed machine can write any record, and this member may have missed that.
        self._ledger.merge(state, may_grant=is_current and member in self._membership.members)
        # The keeper reports a failure. The other members must get a revocation all the same.
        with suppress(PkiError):
            await self._keeper.commit()

    async def _serve(self, member: int, request: pb.SyncRequest) -> pb.SyncResponse:
        buckets = request.buckets if request.knows_buckets else range(BUCKETS)
        may_grant = bool(buckets) and await self.confirm() and member in self._membership.members
        # Safety: a response confirms that the files match the ledger, so this also waits for a
        # change that is being written.
        await self._adopt(member, request.state, is_current=may_grant)
        state = self._part(buckets, may_grant=may_grant)
        if not request.knows_buckets:
            # Version 0.4.0 takes every response for a confirmation.
            if self._keeper.error or not may_grant:
                raise PeerCallError(self._keeper.error or "the member has no quorum")
            state = pki.for_previous_version(state)
        return pb.SyncResponse(
            state=state,
            outdated_clients=self.outdated_clients(),
            digests=self._ledger.digests() if request.knows_buckets else (),
            is_partial=bool(buckets) and not may_grant,
            time=self._keeper.time(),
            is_unsaved=bool(self._keeper.error),
        )


def is_complete(response: pb.SyncResponse | None) -> bool:
    """Returns whether a member has stored everything that this one had when it called."""
    return response is not None and not response.is_partial
