"""Serves LeaseKeepAlive and LeaseTimeToLive on the leader; followers forward these requests.

The leader responds only after a quorum has confirmed its leadership. Otherwise a newer leader may
already have expired the lease.
"""

import asyncio
import struct
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from rusd.node.errors import DivergedError, LeaderChangedError, NoLeaderError, TimedOutError
from rusd.node.leader_forward import by_leader
from rusd.node.lease_expiry import LeaseExpiry
from rusd.node.linearizable_read import UNCONFIRMED, Reads
from rusd.node.proposal import Proposal
from rusd.node.replica import Replica
from rusd.pb.rpc_pb2 import LeaseTimeToLiveRequest, LeaseTimeToLiveResponse
from rusd.peers.errors import PeerCallError, PeerUnreachableError
from rusd.peers.protocol import Method
from rusd.peers.transport import Peers
from rusd.runtime.tasks import Tasks
from rusd.statemachine.lessor import Lessor, NoSuchLeaseError

_LEASE: Final = struct.Struct(">q")
_MOST_AT_ONCE: Final = 10_000
"""The maximum number of leases renewed in one call to the leader."""

_UNKNOWN: Final = -1
"""The TTL that LeaseTimeToLive returns for a lease that does not exist. LeaseKeepAlive
returns 0.
"""


_UNCONFIRMED: Final = (*UNCONFIRMED, LeaderChangedError, DivergedError)
"""The errors that mean that this member could not confirm its leadership."""


class Renewals:
    """Sends this member's lease renewals and TTL queries to the leader, and serves them as the
    leader.
    """

    def __init__(
        self,
        replica: Replica,
        reads: Reads,
        peers: Peers,
        lessor: Lessor,
        leases: LeaseExpiry,
        timeout: float,
    ) -> None:
        """`timeout` is how long to keep trying to reach a leader, in seconds."""
        self._replica, self._reads, self._peers = replica, reads, peers
        self._lessor, self._leases, self._timeout = lessor, leases, timeout
        self._waiting: list[tuple[int, Callable[[int | Exception], None]]] = []
        self._tasks = Tasks()
        peers.serve(Method.KEEP_ALIVE, partial(_for_another, self._serve_renew))
        peers.serve(Method.TIME_TO_LIVE, partial(_for_another, self._serve_time_to_live))

    def renew(self, lease: int, done: Callable[[int | Exception], None]) -> None:
        """Renews a lease. `done` gets its TTL in seconds, 0 if it does not exist, or a
        TimedOutError.
        """
        self._waiting.append((lease, done))
        if len(self._waiting) == 1:
            self._tasks.start(self._renew_waiting())

    def time_to_live(
        self,
        request: LeaseTimeToLiveRequest,
        done: Callable[[LeaseTimeToLiveResponse | Exception], None],
    ) -> None:
        """Queries a lease's remaining TTL. `done` gets the response, without a header, or a
        TimedOutError.
        """
        self._tasks.start(self._time_to_live(request, done))

    async def _renew_waiting(self) -> None:
        waiting, self._waiting = self._waiting, []
        for first in range(0, len(waiting), _MOST_AT_ONCE):
            part = waiting[first : first + _MOST_AT_ONCE]
            leases = list(dict.fromkeys(lease for lease, _ in part))
            try:
                renewed = dict(zip(leases, await self._renew(leases), strict=True))
            except TimedOutError as error:
                for _, done in part:
                    done(error)
            else:
                for lease, done in part:
                    done(renewed[lease])

    async def _renew(self, leases: list[int]) -> list[int]:
        body = b"".join(map(_LEASE.pack, leases))
        return _numbers(await self._led(Method.KEEP_ALIVE, body, self._serve_renew))

    async def _time_to_live(
        self,
        request: LeaseTimeToLiveRequest,
        done: Callable[[LeaseTimeToLiveResponse | Exception], None],
    ) -> None:
        # Do not request the keys from the leader. This member has them too, and they may be too
        # many for a peer call.
        asked = LeaseTimeToLiveRequest(ID=request.ID)
        try:
            response = LeaseTimeToLiveResponse.FromString(
                await self._led(
                    Method.TIME_TO_LIVE, asked.SerializeToString(), self._serve_time_to_live
                )
            )
            if request.keys and response.TTL != _UNKNOWN:
                async with asyncio.timeout(self._timeout):
                    await self._reads.barrier()
                response.keys.extend(self._lessor.get(request.ID).keys)
        except NoSuchLeaseError:
            done(_unknown(request.ID))
        except TimeoutError:
            done(TimedOutError())
        except TimedOutError as error:
            done(error)
        else:
            done(response)

    async def _led(
        self, method: Method, body: bytes, here: Callable[[int, bytes], Awaitable[bytes]]
    ) -> bytes:
        """Returns the leader's response to a call, using `serve_locally` if this member is the
        leader.

        Retries after a leader change. Raises TimedOutError or NoLeaderError.
        """
        replica, peers = self._replica, self._peers
        try:
            return await by_leader(
                replica,
                self._timeout,
                lambda: here(replica.id, body),
                lambda leader, left: peers.call(leader, method, body, left),
                (PeerUnreachableError, PeerCallError, LeaderChangedError),
            )
        except (*_UNCONFIRMED, TimeoutError, TimedOutError):
            raise (TimedOutError if replica.leader else NoLeaderError) from None

    # The leader's side.

    async def _serve_renew(self, _member: int, body: bytes) -> bytes:
        leases = _numbers(body)
        renewed: dict[int, int] = {}
        while left := [lease for lease in leases if lease not in renewed]:
            await self._confirm()
            self._leases.notice_stall()
            restored = []
            for lease in left:
                try:
                    found = self._lessor.renew(lease)
                except NoSuchLeaseError:
                    renewed[lease] = 0
                    continue
                if found.logged_in_full:
                    renewed[lease] = found.ttl
                else:
                    restored.append(Proposal())
                    self._leases.restore(found, restored[-1])
            # A lease counts as renewed only once the log guarantees its full TTL.
            for each in restored:
                if await each.failure is not None:
                    raise LeaderChangedError
        return b"".join([_LEASE.pack(renewed[lease]) for lease in leases])

    async def _serve_time_to_live(self, _member: int, body: bytes) -> bytes:
        request = LeaseTimeToLiveRequest.FromString(body)
        await self._confirm()
        return time_to_live(self._lessor, request).SerializeToString()

    async def _confirm(self) -> None:
        """Confirms with a quorum that this member is the leader. Raises one of
        `_LEADERSHIP_ERRORS`.
        """
        if not self._replica.is_only_voter:
            await self._reads.confirm()
        if not self._replica.is_leader:
            raise LeaderChangedError


async def _for_another(
    serve: Callable[[int, bytes], Awaitable[bytes]], member: int, body: bytes
) -> bytes:
    """Serves a forwarded call. If leadership is unconfirmed, raises PeerCallError so that the peer
    retries.
    """
    try:
        return await serve(member, body)
    except _UNCONFIRMED as error:
        raise PeerCallError(type(error).__name__) from None


def time_to_live(lessor: Lessor, request: LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse:
    """Returns the LeaseTimeToLive response from the local lessor. It is accurate only on the
    leader.
    """
    try:
        lease = lessor.get(request.ID)
    except NoSuchLeaseError:
        return _unknown(request.ID)
    return LeaseTimeToLiveResponse(
        ID=lease.id,
        TTL=max(0, int(lessor.left(lease))),
        grantedTTL=lease.ttl,
        keys=lease.keys if request.keys else (),
    )


def _unknown(lease: int) -> LeaseTimeToLiveResponse:
    return LeaseTimeToLiveResponse(ID=lease, TTL=_UNKNOWN)


def _numbers(packed: bytes) -> list[int]:
    return [number for (number,) in _LEASE.iter_unpack(packed)]
