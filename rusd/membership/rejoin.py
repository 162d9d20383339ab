"""Handles rejoin requests: removes a member that lost its data and adds a learner at its URLs.

These are the steps that an operator would take with `member remove` and `member add`. Any member
handles the request. `promotion.py` promotes the learner when it has caught up.
"""

import asyncio
from typing import Final

from google.protobuf.message import DecodeError

from rusd.membership.probe import PROBE_TIMEOUT_S, BootstrapRpc, PeerUrls, sorted_peer_urls
from rusd.membership.reconfiguration import MembershipChanger
from rusd.membership.resolution import ResolutionStore
from rusd.node.errors import (
    DivergedError,
    FeatureNotEnabledError,
    ReconfigurationError,
    StoppedError,
    TimedOutError,
)
from rusd.node.linearizable_read import UNCONFIRMED_READ_ERRORS, ReadIndexBatcher
from rusd.node.remediation_log import RemediationLog
from rusd.node.replica import Replica
from rusd.pb import membership_pb2 as pb
from rusd.pb.rpc_pb2 import Member
from rusd.peers.errors import HandshakeRejectedError, PeerCallError, PeerUnreachableError
from rusd.peers.protocol import PeerMethod
from rusd.peers.transport import PeerTransport
from rusd.raft.confchange import ConfChangeError
from rusd.statemachine.entry import read_batch_header
from rusd.statemachine.membership import Membership, MembershipError

RETRYABLE_CHANGE_ERRORS: Final = (
    ReconfigurationError,
    MembershipError,
    ConfChangeError,
    TimedOutError,
    StoppedError,
    DivergedError,
    FeatureNotEnabledError,
)
"""Errors of a membership change that may succeed later, or at another member."""


class RejoinServer:
    """Serves the REJOIN peer RPC, with which a process that lost its data asks for a new
    member ID.
    """

    def __init__(
        self,
        *,
        membership_changer: MembershipChanger,
        membership: Membership,
        replica: Replica,
        reads: ReadIndexBatcher,
        peers: PeerTransport,
        call_peer: BootstrapRpc,
        remediation_log: RemediationLog,
        is_enabled: bool,
        resolutions: ResolutionStore,
    ) -> None:
        """Registers the REJOIN peer RPC. `call_peer` calls the requester back, and `is_enabled` is
        `--auto-rejoin`.

        A process that `resolutions` names is admitted even if it is not a member.
        """
        self._membership_changer = membership_changer
        self._membership = membership
        self._replica = replica
        self._reads = reads
        self._peers = peers
        self._bootstrap_rpc = call_peer
        self._remediation_log = remediation_log
        self._is_enabled = is_enabled
        self._resolutions = resolutions
        self._lock = asyncio.Lock()
        peers.register_rpc_handler(PeerMethod.REJOIN, self._serve_rejoin, public=True)

    async def _serve_rejoin(self, _member: int, body: bytes) -> bytes:
        try:
            request = pb.RejoinRequest.FromString(body)
        except DecodeError:
            raise PeerCallError("the request is not a RejoinRequest") from None
        async with self._lock:
            return (await self._rejoin(request)).SerializeToString()

    async def _rejoin(self, request: pb.RejoinRequest) -> pb.RejoinResponse:
        urls = sorted_peer_urls(request.peer_urls)
        if not self._is_enabled and self._resolutions.invitation(urls) is None:
            return pb.RejoinResponse(code=pb.DISABLED, detail="--auto-rejoin is false")
        # Safety: confirm with a quorum that the local member list is current. An outdated list
        # could make this request remove the wrong member.
        if not await self._confirm_quorum():
            return pb.RejoinResponse(
                code=pb.NO_QUORUM,
                detail="the member has no quorum",
                is_unstarted=self._is_unstarted(urls),
            )
        if request.incarnation not in (b"", self._replica.raw.commit_position().incarnation):
            return pb.RejoinResponse(code=pb.TRY_AGAIN, detail="the member has another history")
        lost = self._member_at(urls)
        invitation = self._resolutions.invitation(urls)
        if invitation is not None and self._resolutions.is_pending:
            return pb.RejoinResponse(code=pb.TRY_AGAIN, detail="the decision is not committed yet")
        # Safety: no member has these peer URLs, and no `rusd conflict resolve` has invited them.
        # Reject the request, or a member that an operator has removed could add itself again.
        if lost is None and invitation is None:
            return pb.RejoinResponse(code=pb.NO_SUCH_MEMBER, detail="no member has these URLs")
        if lost is not None:
            id_ = lost.ID
            if id_ == self._replica.id or self._peers.active_since(id_) is not None:
                detail = f"member {id_:x} is connected, so its data is not lost"
                return pb.RejoinResponse(code=pb.MEMBER_CONNECTED, detail=detail)
            if id_ in self._membership.members and not lost.clientURLs:
                # The member at these URLs has never started, as when the response to an earlier
                # rejoin request was lost. The requester can take that member ID.
                return self._granted_response()
        # Safety: check that the requester really listens at these peer URLs. Otherwise any peer
        # could have another member removed.
        if (mismatch := await self._check_token(request.token, urls)) is not None:
            return pb.RejoinResponse(code=pb.TOKEN_MISMATCH, detail=mismatch)
        try:
            if lost is not None:
                await self._membership_changer.replace(lost)
            elif invitation is not None and invitation.member.ID and not request.is_read_replica:
                await self._membership_changer.add_replacement(invitation.member, urls)
            elif request.is_read_replica:
                await self._membership_changer.add_read_replica(urls)
            else:
                await self._membership_changer.add_joining_learner(urls)
        except RETRYABLE_CHANGE_ERRORS as error:
            detail = f"the membership cannot be changed now ({type(error).__name__})"
            return pb.RejoinResponse(code=pb.TRY_AGAIN, detail=detail)
        self._remediation_log.record(
            "replaced",
            "a member has lost its data; added a learner with its peer URLs",
            **{"member-id": f"{lost.ID:x}" if lost else "", "peer-urls": list(urls)},
        )
        return self._granted_response()

    def _granted_response(self) -> pb.RejoinResponse:
        members = self._membership_changer.member_list_response(self._membership_changer.members())
        return pb.RejoinResponse(code=pb.GRANTED, members=members)

    async def _confirm_quorum(self) -> bool:
        """Performs a linearizable read, so that the local member list is current. Returns False
        without a quorum.
        """
        if not self._replica.leader:
            return False
        try:
            await self._reads.confirm()
        except UNCONFIRMED_READ_ERRORS:
            return False
        return True

    def _is_unstarted(self, urls: PeerUrls) -> bool:
        """Returns whether this member lists a member at `urls`, and has no sign that it ever ran.

        A member's first proposal publishes its client URLs. Without a quorum, that entry can be
        committed and yet stay unapplied here.
        """
        slot = self._member_at(urls)
        return (
            slot is not None
            and not slot.clientURLs
            and self._replica.divergence is None
            and self._peers.active_since(slot.ID) is None
            and not any(
                # An entry's header names the member that proposed it. If that is the member at
                # `urls`, it has run, and may have voted.
                read_batch_header(entry.data)[0] == slot.ID
                for entry in self._replica.raw.unapplied_entries()
            )
        )

    def _member_at(self, urls: PeerUrls) -> Member | None:
        """Returns the member with the peer URLs `urls`. That may be a removed member whose
        replacement has not been added yet. Returns None if there is neither.
        """
        membership = self._membership
        rows = (*membership.members.values(), *membership.awaiting_replacement.values())
        return next((row for row in rows if sorted_peer_urls(row.peerURLs) == urls), None)

    async def _check_token(self, token: bytes, urls: PeerUrls) -> str | None:
        """Verifies that the sender of a rejoin request listens at the peer URLs `urls`, by fetching
        its random token from there and comparing it with `token`. Returns an error message, or None
        on success.
        """
        try:
            found = await self._bootstrap_rpc(urls, PeerMethod.TOKEN, b"", PROBE_TIMEOUT_S)
        except (PeerCallError, PeerUnreachableError, HandshakeRejectedError, TimeoutError) as error:
            return f"cannot reach the requester at {','.join(urls)}: {str(error) or 'timeout'}"
        if found != token:
            return f"another process listens at {','.join(urls)}"
        return None
