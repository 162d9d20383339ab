"""Serves LeaseKeepAlive and LeaseTimeToLive on the leader; followers forward these requests.

The problem: only the leader's clock expires leases, and a renewal is normally not a log entry. Yet
a client that is told a TTL relies on keeping its lease for that long, even if the leader changes.

The model: the renewals that reach a member in one event loop iteration form a batch. The member
sends the batch to the leader, and retries across leader changes until a deadline. The leader
acknowledges a renewal only if all of these conditions hold:

1. A quorum has confirmed its leadership since the renewal arrived. Otherwise a newer leader may
   already have expired the lease. As for a read, the follower that forwards a renewal counts
   towards that quorum (decision 0087).
2. It has applied every entry that was committed before the renewal arrived and that could revoke
   the lease.
3. The cluster is the primary: it is neither a standby nor fenced.
4. The log guarantees the lease its full TTL. A new leader restarts each lease with the remaining
   TTL of its last *checkpoint*, which is a record in the log (`rusd.node.lease_expiry`). So if a
   checkpoint has reduced that TTL, or is about to, the leader first commits one that restores it.

For example, m1 is the leader of three voters in term 5, and has applied all committed entries. A
client renews a lease with a TTL of 600 s through m2, which forwards the lease ID and its own term,
5. Together m1 and m2 are a quorum in that term, so m1 responds with 600 at once, without a
heartbeat round or a log entry. The client then stays silent, and after 300 s m1 checkpoints a
remaining TTL of about 300 s. The next renewal must wait until the full TTL is restored in the log.
Otherwise, if m1 failed just after responding with 600, its successor would expire the lease after
about 300 s.
"""

import struct
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final, Protocol

from rusd.node.errors import LeaderChangedError, NoLeaderError, TimedOutError
from rusd.node.leader_forward import RETRY_INTERVAL_S, call_leader, run_on_leader
from rusd.node.lease_expiry import LeaseExpirer
from rusd.node.linearizable_read import UNCONFIRMED_READ_ERRORS
from rusd.node.proposal import ProposalWaiter
from rusd.node.read_barrier import ReadBarrier, ReadScope
from rusd.node.replica import Replica
from rusd.node.role import ClusterRole
from rusd.pb.rpc_pb2 import LeaseTimeToLiveRequest, LeaseTimeToLiveResponse
from rusd.peers.errors import PeerCallError, PeerUnreachableError
from rusd.peers.protocol import PeerMethod
from rusd.peers.rpc_server import RpcHandler
from rusd.peers.transport import Peers
from rusd.runtime.steps import Steps, Task, wait_for
from rusd.runtime.tasks import run_steps
from rusd.statemachine.alarms import FencedError
from rusd.statemachine.lessor import Lessor, NoSuchLeaseError
from rusd.wire.service import ABANDONED_CALL_CHECK_S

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
_RETRIED_ERRORS: Final = (PeerUnreachableError, PeerCallError, LeaderChangedError)


class LeaseHolder(Protocol):
    """A client that waits for renewals."""

    def is_awaiting(self, lease: int, /) -> bool:
        """Returns whether the client still waits for the renewal of `lease`."""

    def on_renewed(self, lease: int, ttl: int | Exception, /) -> None:
        """Receives the TTL in seconds, 0 if the lease does not exist, or an error."""


class _Batch:
    """The renewals that are sent to the leader together, and share one leadership check."""

    def __init__(self, renewals: list[tuple[int, LeaseHolder]], term: int, deadline: float) -> None:
        self.renewals = renewals
        self.leases = list({lease: None for lease, _ in renewals})
        self.term = term
        """This member's term after the renewals had arrived. It may be outdated by a retry."""
        self.deadline = deadline
        self.leader = 0
        """The ID of the leader to which the latest attempt went, or 0 if none was known."""


class LeaseRenewer:
    """Serves LeaseKeepAlive and LeaseTimeToLive: locally on the leader, and otherwise by forwarding
    them to it.
    """

    def __init__(
        self,
        replica: Replica,
        reads: ReadBarrier,
        peers: Peers,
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
        self._loop = replica.loop
        self._queued_renewals: list[tuple[int, LeaseHolder]] = []
        self._batches: dict[_Batch, Task] = {}
        self._is_check_scheduled = False
        self._route_renewal: Callable[[int, LeaseHolder], None] | None = None
        replica.on_leader_change.append(self._on_leader_change)
        peers.register_rpc_steps(
            PeerMethod.KEEP_ALIVE, partial(_serve_forwarded, self._serve_renew)
        )
        peers.register_rpc_steps(
            PeerMethod.TIME_TO_LIVE, partial(_serve_forwarded, self._serve_time_to_live)
        )

    def register_router(self, route: Callable[[int, LeaseHolder], None]) -> None:
        """Lets `route` take over the renewals while the cluster is not the primary. Without it,
        they fail as on a fenced cluster.
        """
        self._route_renewal = route

    def renew(self, lease: int, holder: LeaseHolder) -> None:
        """Renews a lease, and reports the outcome to `holder` exactly once."""
        if self._route_renewal is not None and not self._role.is_writable:
            self._route_renewal(lease, holder)
            return
        if not self._queued_renewals:
            self._loop.call_soon(self._start_batch)
        self._queued_renewals.append((lease, holder))

    def _start_batch(self) -> None:
        queued = self._queued_renewals
        self._queued_renewals = queued[_MAX_RENEWALS_PER_CALL:]
        if self._queued_renewals:
            self._loop.call_soon(self._start_batch)
        deadline = self._loop.time() + self._timeout
        self._run(_Batch(queued[:_MAX_RENEWALS_PER_CALL], self._replica.raw.term, deadline))

    def _run(self, batch: _Batch) -> None:
        task = Task(self._renew_batch(batch), self._loop.call_soon)
        self._batches[batch] = task
        self._schedule_check()
        task.run_step()

    def _renew_batch(self, batch: _Batch) -> Steps[None]:
        """Sends a batch to the leader and reports the results. Retries until a leader responds, or
        the batch times out (see `_check_batches`).
        """
        replica = self._replica
        request = _pack_int64s([batch.term, *batch.leases])
        response = b""
        while True:
            batch.leader = replica.leader
            try:
                if replica.is_leader:
                    response = yield from self._serve_renew(replica.id, request)
                elif replica.leader:
                    timeout = batch.deadline - self._loop.time()
                    response = yield from self._peers.call_in_steps(
                        replica.leader, PeerMethod.KEEP_ALIVE, request, timeout
                    )
            except _RETRIED_ERRORS:
                pass
            except UNCONFIRMED_READ_ERRORS:
                self._time_out(batch)
                return
            if response:
                break
            yield partial(self._loop.call_later, RETRY_INTERVAL_S)
        ttls = dict(zip(batch.leases, _unpack_int64s(response), strict=True))
        del self._batches[batch]
        for lease, holder in batch.renewals:
            if ttls[lease] != NOT_PRIMARY_TTL:
                self._report(lease, holder, ttls[lease])
            elif self._route_renewal is None:
                self._report(lease, holder, FencedError())
            else:
                self._route_renewal(lease, holder)

    def _report(self, lease: int, holder: LeaseHolder, ttl: int | Exception) -> None:
        try:
            holder.on_renewed(lease, ttl)
        except Exception as bug:
            # A bug in one client's callback must not keep the batch's other clients from getting
            # their responses.
            self._loop.call_exception_handler({"message": "a renewal failed", "exception": bug})

    def _on_leader_change(self) -> None:
        if self._batches:
            self._loop.call_soon(self._restart_batches)

    def _restart_batches(self) -> None:
        """Resends the batches that wait for a former leader. Their calls would not fail soon
        enough, because the connections to a lost machine stay open for longer than an election.
        """
        for batch, task in list(self._batches.items()):
            if batch.leader != self._replica.leader:
                task.cancel()
                self._run(batch)

    def _schedule_check(self) -> None:
        if self._batches and not self._is_check_scheduled:
            self._is_check_scheduled = True
            self._loop.call_later(ABANDONED_CALL_CHECK_S, self._check_batches)

    def _check_batches(self) -> None:
        """Fails the renewals whose deadline has passed, or whose client no longer waits."""
        self._is_check_scheduled = False
        self._schedule_check()
        now = self._loop.time()
        for batch in list(self._batches):
            renewals = batch.renewals
            batch.renewals = []
            for lease, holder in renewals:
                if holder.is_awaiting(lease):
                    batch.renewals.append((lease, holder))
                else:
                    self._report(lease, holder, TimedOutError())
            if now >= batch.deadline or not batch.renewals:
                self._time_out(batch)

    def _time_out(self, batch: _Batch) -> None:
        self._batches.pop(batch).cancel()
        error = TimedOutError() if self._replica.leader else NoLeaderError()
        for lease, holder in batch.renewals:
            self._report(lease, holder, error)

    async def time_to_live(self, request: LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse:
        """Returns a lease's remaining TTL, without a header. Raises TimedOutError."""
        # Do not request the keys from the leader. This member has them too, and they may be too
        # many for a peer call.
        without_keys = LeaseTimeToLiveRequest(ID=request.ID)
        try:
            response = LeaseTimeToLiveResponse.FromString(
                await self._query_leader(without_keys.SerializeToString())
            )
            if request.keys and response.TTL != _UNKNOWN_LEASE_TTL:
                await self._reads.confirm(ReadScope.METADATA)
                response.keys.extend(self._lessor.get(request.ID).keys)
        except NoSuchLeaseError:
            return _unknown_lease_response(request.ID)
        except (*_LEADERSHIP_ERRORS, FencedError):
            raise TimedOutError from None
        return response

    async def _query_leader(self, body: bytes) -> bytes:
        """Returns the leader's response to a TTL query. Retries after a leader change. Raises
        TimedOutError or NoLeaderError.
        """
        replica = self._replica
        try:
            return await run_on_leader(
                replica,
                self._timeout,
                partial(self._query_locally, body),
                partial(call_leader, replica, self._peers, PeerMethod.TIME_TO_LIVE, body),
                _RETRIED_ERRORS,
            )
        except (*_LEADERSHIP_ERRORS, TimeoutError, TimedOutError):
            raise (TimedOutError if replica.leader else NoLeaderError) from None

    async def _query_locally(self, body: bytes) -> bytes:
        return await run_steps(self._serve_time_to_live(self._replica.id, body))

    # Serving renewals and TTL queries on the leader.

    def _serve_renew(self, member: int, body: bytes) -> Steps[bytes]:
        term, *leases = _unpack_int64s(body)
        renewed: dict[int, int] = {}
        replica = self._replica
        if replica.is_apply_delayed and replica.is_ready_leader and self._role.is_writable:
            # A large entry or a write stall delays applying, and the response may have to wait for
            # it. Restart the TTLs now, so that the leases do not expire meanwhile. No quorum needs
            # to confirm the leadership first, because expiring a lease later is always safe.
            for lease in leases:
                with suppress(NoSuchLeaseError):
                    self._expirer.renew(lease)
        while remaining := [lease for lease in leases if lease not in renewed]:
            if not self._is_confirmed_by(member, term):
                yield from self._confirm_leadership()
            if not self._role.is_writable:
                # This cluster is not the primary (it is a standby, or fenced for a takeover), so it
                # must not renew. The cluster that takes over may already be counting down these
                # leases, and would not learn of a renewal here.
                return _INT64_STRUCT.pack(NOT_PRIMARY_TTL) * len(leases)
            waiters = []
            for lease in remaining:
                try:
                    found = self._expirer.renew(lease)
                except NoSuchLeaseError:
                    renewed[lease] = 0
                    continue
                # Safety: a new leader restarts a lease with the remaining TTL in the log. If that
                # is less than the full TTL, or is about to be, restore it first. Otherwise a
                # failover could expire the lease before the TTL that the client was told.
                if found.is_full_ttl_logged:
                    renewed[lease] = found.ttl
                else:
                    waiters.append(ProposalWaiter())
                    self._expirer.restore_full_ttl(found, waiters[-1])
            # Wait for the log entries that restore the full TTLs. The next pass of the outer loop
            # then checks those leases again, and only then counts them as renewed.
            for each in waiters:
                if not each.failure.done():
                    yield from wait_for(each.failure.add_done_callback)
                if each.failure.result() is not None:
                    raise LeaderChangedError
        return _pack_int64s([renewed[lease] for lease in leases])

    def _serve_time_to_live(self, _member: int, body: bytes) -> Steps[bytes]:
        request = LeaseTimeToLiveRequest.FromString(body)
        yield from self._confirm_leadership()
        return time_to_live(self._lessor, request).SerializeToString()

    def _is_confirmed_by(self, member: int, term: int) -> bool:
        """Returns whether a request that `member` sent in `term` needs no ReadIndex round, and no
        wait for the log, in which a lease may have been revoked.
        """
        replica = self._replica
        raw = replica.raw
        # Safety: require that all committed entries are applied. An unapplied one may revoke the
        # lease, and the client would be told that a revoked lease was renewed.
        is_current = replica.is_ready_leader and replica.applied_index >= raw.commit
        # Safety: a deposed leader must not renew a lease, because its successor would not know.
        # `term` is the term that `member` was in after it had received the clients' renewals. If
        # that is this leader's term, and `member` and this leader form a quorum, then no successor
        # had been elected when the renewals arrived.
        return is_current and raw.is_leader_confirmed_by(member, term)

    def _confirm_leadership(self) -> Steps[None]:
        """Confirms with a quorum that this member is the leader. Raises one of
        `_LEADERSHIP_ERRORS`.
        """
        if not self._reads.is_open:
            yield from wait_for(partial(self._reads.wait, ReadScope.LIVENESS))
        # Safety: the ReadIndex above may have been confirmed by a previous leader, which could then
        # have committed a lease revocation. So require that this member is the leader and has
        # applied an entry of its own term, and with it all earlier entries.
        if not self._replica.is_ready_leader:
            raise LeaderChangedError


def _serve_forwarded(serve: RpcHandler, member: int, body: bytes) -> Steps[bytes]:
    """Runs `serve` for a lease RPC that the follower `member` has forwarded.

    Raises PeerCallError, so that the follower retries, if this member cannot confirm that it is the
    leader.
    """
    try:
        return (yield from serve(member, body))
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


def _pack_int64s(numbers: list[int]) -> bytes:
    return b"".join([_INT64_STRUCT.pack(number) for number in numbers])


def _unpack_int64s(packed: bytes) -> list[int]:
    return [number for (number,) in _INT64_STRUCT.iter_unpack(packed)]
