"""Serves LeaseKeepAlive and LeaseTimeToLive on the leader; followers forward these requests.

The leader responds only after a quorum has confirmed its leadership. Otherwise a newer leader may
already have expired the lease. As for a read, the follower that forwards a renewal counts towards
that quorum (decision 0087).
"""

import struct
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

from rusd.node.errors import LeaderChangedError, NoLeaderError, TimedOutError
from rusd.node.leader_forward import call_leader, run_on_leader
from rusd.node.lease_expiry import LeaseExpirer
from rusd.node.linearizable_read import UNCONFIRMED_READ_ERRORS
from rusd.node.proposal import ProposalWaiter
from rusd.node.read_barrier import ReadBarrier, ReadScope
from rusd.node.replica import Replica
from rusd.node.role import ClusterRole
from rusd.pb.rpc_pb2 import LeaseTimeToLiveRequest, LeaseTimeToLiveResponse
from rusd.peers.errors import PeerCallError, PeerUnreachableError
from rusd.peers.protocol import PeerMethod
from rusd.peers.transport import PeerTransport
from rusd.runtime.tasks import BackgroundTasks
from rusd.statemachine.alarms import FencedError
from rusd.statemachine.lessor import Lessor, NoSuchLeaseError

_INT64_STRUCT: Final = struct.Struct(">q")
_MAX_RENEWALS_PER_CALL: Final = 10_000
"""The maximum number of leases renewed in one call to the leader."""

NOT_PRIMARY_TTL: Final = -1
"""The result of a renewal that was not served, because the cluster does not accept writes."""

_UNKNOWN_LEASE_TTL: Final = -1
"""The TTL that LeaseTimeToLive returns for a lease that does not exist. LeaseKeepAlive
returns 0.
"""


_LEADERSHIP_ERRORS: Final = (*UNCONFIRMED_READ_ERRORS, LeaderChangedError)
"""The errors that mean that this member could not confirm its leadership."""


class LeaseRenewer:
    """Serves LeaseKeepAlive and LeaseTimeToLive: locally on the leader, and otherwise by forwarding
    them to it.
    """

    def __init__(
        self,
        replica: Replica,
        reads: ReadBarrier,
        peers: PeerTransport,
        lessor: Lessor,
        expirer: LeaseExpirer,
        role: ClusterRole,
        timeout: float,
    ) -> None:
        """`timeout` is how long to keep trying to reach a leader, in seconds."""
        self._replica = replica
        self._reads = reads
        self._peers = peers
        self._lessor = lessor
        self._expirer = expirer
        self._timeout = timeout
        self._role = role
        self._queued_renewals: list[tuple[int, Callable[[int | Exception], None]]] = []
        self._tasks = BackgroundTasks()
        peers.register_rpc_handler(
            PeerMethod.KEEP_ALIVE, partial(_serve_forwarded, self._serve_renew)
        )
        peers.register_rpc_handler(
            PeerMethod.TIME_TO_LIVE, partial(_serve_forwarded, self._serve_time_to_live)
        )

    def renew(self, lease: int, done: Callable[[int | Exception], None]) -> None:
        """Renews a lease. `done` gets its TTL in seconds, 0 if it does not exist,
        `NOT_PRIMARY_TTL`, or a TimedOutError.
        """
        self._queued_renewals.append((lease, done))
        if len(self._queued_renewals) == 1:
            self._tasks.start(self._renew_queued())

    async def time_to_live(self, request: LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse:
        """Returns a lease's remaining TTL, without a header. Raises TimedOutError."""
        # Do not request the keys from the leader. This member has them too, and they may be too
        # many for a peer call.
        without_keys = LeaseTimeToLiveRequest(ID=request.ID)
        try:
            response = LeaseTimeToLiveResponse.FromString(
                await self._call_leader(
                    PeerMethod.TIME_TO_LIVE,
                    without_keys.SerializeToString(),
                    self._serve_time_to_live,
                )
            )
            if request.keys and response.TTL != _UNKNOWN_LEASE_TTL:
                await self._reads.confirm(ReadScope.METADATA)
                response.keys.extend(self._lessor.get(request.ID).keys)
        except NoSuchLeaseError:
            return _unknown_lease_response(request.ID)
        except (*_LEADERSHIP_ERRORS, FencedError):
            raise TimedOutError from None
        return response

    async def _renew_queued(self) -> None:
        waiting = self._queued_renewals
        self._queued_renewals = []
        for first in range(0, len(waiting), _MAX_RENEWALS_PER_CALL):
            chunk = waiting[first : first + _MAX_RENEWALS_PER_CALL]
            leases = list(dict.fromkeys(lease for lease, _ in chunk))
            try:
                renewed = dict(zip(leases, await self._renew(leases), strict=True))
            except TimedOutError as error:
                for _, done in chunk:
                    done(error)
            else:
                for lease, done in chunk:
                    done(renewed[lease])

    async def _renew(self, leases: list[int]) -> list[int]:
        # The term must be read after these renewals arrived. It may be outdated by a retry.
        body = b"".join(map(_INT64_STRUCT.pack, [self._replica.raw.term, *leases]))
        return _unpack_int64s(
            await self._call_leader(PeerMethod.KEEP_ALIVE, body, self._serve_renew)
        )

    async def _call_leader(
        self,
        method: PeerMethod,
        body: bytes,
        serve_locally: Callable[[int, bytes], Awaitable[bytes]],
    ) -> bytes:
        """Sends a lease RPC to the leader and returns its response. If this member is the leader,
        calls `serve_locally` instead.

        Retries after a leader change. Raises TimedOutError or NoLeaderError.
        """
        replica = self._replica
        peers = self._peers
        try:
            return await run_on_leader(
                replica,
                self._timeout,
                lambda: serve_locally(replica.id, body),
                partial(call_leader, replica, peers, method, body),
                (PeerUnreachableError, PeerCallError, LeaderChangedError),
            )
        except (*_LEADERSHIP_ERRORS, TimeoutError, TimedOutError):
            raise (TimedOutError if replica.leader else NoLeaderError) from None

    # The leader's side.

    async def _serve_renew(self, member: int, body: bytes) -> bytes:
        term, *leases = _unpack_int64s(body)
        renewed: dict[int, int] = {}
        replica = self._replica
        if replica.is_apply_delayed and replica.is_ready_leader and self._role.is_writable:
            # The response may have to wait for those entries. A later expiry is always safe.
            for lease in leases:
                with suppress(NoSuchLeaseError):
                    self._expirer.renew(lease)
        while remaining := [lease for lease in leases if lease not in renewed]:
            if not self._is_confirmed_by(member, term):
                await self._confirm_leadership()
            if not self._role.is_writable:
                # The next primary may already count this lease's TTL, and would not know of this.
                return _INT64_STRUCT.pack(NOT_PRIMARY_TTL) * len(leases)
            waiters = []
            for lease in remaining:
                try:
                    found = self._expirer.renew(lease)
                except NoSuchLeaseError:
                    renewed[lease] = 0
                    continue
                # Guard: node/test_lease_renewal.py
                if found.is_full_ttl_logged:
                    renewed[lease] = found.ttl
                else:
                    waiters.append(ProposalWaiter())
                    self._expirer.restore_full_ttl(found, waiters[-1])
            # A lease counts as renewed only once the log guarantees its full TTL.
            for each in waiters:
                if await each.failure is not None:
                    raise LeaderChangedError
        return b"".join([_INT64_STRUCT.pack(renewed[lease]) for lease in leases])

    async def _serve_time_to_live(self, _member: int, body: bytes) -> bytes:
        request = LeaseTimeToLiveRequest.FromString(body)
        await self._confirm_leadership()
        return time_to_live(self._lessor, request).SerializeToString()

    def _is_confirmed_by(self, member: int, term: int) -> bool:
        """Returns whether a request that `member` sent in `term` needs no ReadIndex round, and no
        wait for the log, in which a lease may have been revoked.
        """
        replica = self._replica
        raw = replica.raw
        # Guard: node/test_lease_renewal.py
        is_current = replica.is_ready_leader and replica.applied_index >= raw.commit
        # Guard: node/test_lease_renewal.py
        return is_current and raw.is_leader_confirmed_by(member, term)

    async def _confirm_leadership(self) -> None:
        """Confirms with a quorum that this member is the leader. Raises one of
        `_LEADERSHIP_ERRORS`.
        """
        if not self._reads.is_open:
            await self._reads.confirm(ReadScope.LIVENESS)
        # The previous leader may have confirmed the read, and then logged a revocation.
        # Guard: node/test_lease_renewal.py
        if not self._replica.is_ready_leader:
            raise LeaderChangedError


async def _serve_forwarded(
    serve: Callable[[int, bytes], Awaitable[bytes]], member: int, body: bytes
) -> bytes:
    """Runs `serve` for a lease RPC that the follower `member` has forwarded.

    Raises PeerCallError, so that the follower retries, if this member cannot confirm that it is the
    leader.
    """
    try:
        return await serve(member, body)
    except _LEADERSHIP_ERRORS as error:
        raise PeerCallError(type(error).__name__) from None


def time_to_live(lessor: Lessor, request: LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse:
    """Returns the LeaseTimeToLive response from the local lessor. It is accurate only on the
    leader.
    """
    try:
        lease = lessor.get(request.ID)
    except NoSuchLeaseError:
        return _unknown_lease_response(request.ID)
    return LeaseTimeToLiveResponse(
        ID=lease.id,
        TTL=max(0, int(lessor.seconds_left(lease))),
        grantedTTL=lease.ttl,
        keys=lease.keys if request.keys else (),
    )


def _unknown_lease_response(lease: int) -> LeaseTimeToLiveResponse:
    return LeaseTimeToLiveResponse(ID=lease, TTL=_UNKNOWN_LEASE_TTL)


def _unpack_int64s(packed: bytes) -> list[int]:
    return [number for (number,) in _INT64_STRUCT.iter_unpack(packed)]
