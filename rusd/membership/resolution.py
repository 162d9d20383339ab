"""Makes the decision of `rusd conflict resolve` durable, and replicates it (decision 0036).

1. The chosen member writes the file `member/RESOLUTION` before it responds to the command. It may
   be stopped or have no quorum, so the log cannot come first.
2. If the file says so, its next start resumes it or forces a new cluster, once.
3. It proposes the decision, and deletes the file when its backend durably has it. The decision, or
   the forced new cluster, bumps the revision past those of the discarded writes.
4. Every member of the chosen history reports the decision in its responses to probes, until the
   superseded members have returned or the decision expires.

`rusd recover` writes the same file while the member is stopped. Its decision does not expire.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from rusd.membership.conflicts import ClusterView
from rusd.membership.probe import PeerUrls, sorted_peer_urls
from rusd.membership.resolution_plan import ResolutionPlan
from rusd.node.environment import Environment
from rusd.node.proposal import ProposalWaiter
from rusd.node.proposer import Proposer
from rusd.pb import membership_pb2 as pb
from rusd.runtime.tasks import PeriodicTask
from rusd.statemachine.entry import RequestKind
from rusd.statemachine.membership import Membership, merge_superseded
from rusd.statemachine.revision_bump import choose_revision
from rusd.storage.datadir import MemberFile

_RESOLUTION_TTL_S: Final = 3600
"""How long a decision applies. Later, the other side may have writes that the operator has not
seen, or the decision may come from an old copy of a disk.
"""
_RETRY_INTERVAL_S: Final = 0.2
_PROPOSAL_TIMEOUT_S: Final = 10.0


def read_pending_resolution(data_dir: Path, now: float) -> pb.Resolution:
    """Returns the decision that this member has yet to carry out or replicate. It is empty if there
    is none, or it has expired at the Unix time `now`. Raises OSError.
    """
    pending = MemberFile.RESOLUTION.read(
        data_dir, lambda text: pb.Resolution.FromString(bytes.fromhex(text))
    )
    if pending is None or (pending.superseded and not _unexpired(pending.superseded, now)):
        return pb.Resolution()
    return pending


def record_restart(data_dir: Path, pending: pb.Resolution) -> None:
    """Records that the member has restarted as `pending` asks. Call it before the member contacts
    any peer: forcing a new cluster again would remove those that have rejoined. Raises OSError.
    """
    if pending.resume:
        remaining = pb.Resolution(
            id=pending.id, superseded=pending.superseded, recovery_time_us=pending.recovery_time_us
        )
        if not pending.force_new_cluster:
            remaining.min_revision = pending.min_revision
        write_pending_resolution(data_dir, remaining)


class ResolutionStore:
    """Holds the operator's decisions in favour of this member's history."""

    def __init__(
        self,
        data_dir: Path,
        membership: Membership,
        proposer: Proposer,
        flush: Callable[[], Awaitable[None]],
        environment: Environment,
    ) -> None:
        """`flush` makes the backend durable. Raises OSError."""
        self._data_dir = data_dir
        self._membership = membership
        self._proposer = proposer
        self._flush = flush
        self._environment = environment
        self._pending = read_pending_resolution(data_dir, environment.time())
        self._periodic = PeriodicTask(_RETRY_INTERVAL_S, self._replicate)

    def start(self) -> None:
        """Starts replicating the pending decision, unless the member must restart first."""
        if self.is_pending and not self._pending.resume:
            self._periodic.start()

    def stop(self) -> None:
        """Stops replicating. The next start continues."""
        self._periodic.stop()

    @property
    def is_pending(self) -> bool:
        """Whether this member has a decision that may not be in the log yet."""
        return bool(self._pending.id)

    @property
    def recovery_time_us(self) -> int:
        """When `rusd recover` has last chosen this member's history; 0 if it never has."""
        return max(self._membership.resolution.recovery_time_us, self._pending.recovery_time_us)

    def superseded(self) -> list[pb.Superseded]:
        """Returns the members that have yet to give up their data and return."""
        entries = merge_superseded(self._membership.resolution.superseded, self._pending.superseded)
        return _unexpired(entries, self._environment.time())

    def invitation(self, urls: PeerUrls) -> pb.Superseded | None:
        """Returns the decision that lets the process at `urls` join without being listed."""
        return next((e for e in self.superseded() if sorted_peer_urls(e.peer_urls) == urls), None)

    def decide(self, plan: ResolutionPlan, view: ClusterView) -> bool:
        """Durably records a plan that the operator has confirmed. Returns whether the member must
        restart to carry it out. Raises OSError.
        """
        id_ = self._environment.random.getrandbits(64) or 1
        now = int(self._environment.time())
        states = (view.own_state, *(reply.state for reply in view.probe_results))
        known = sorted({entry.resolution for state in states for entry in state.superseded})
        for entry in plan.superseded:
            entry.MergeFrom(pb.Superseded(resolution=id_, time=now, overrides=known))
        pending = pb.Resolution(
            id=id_,
            superseded=merge_superseded(self._pending.superseded, plan.superseded),
            resume=plan.force_new_cluster or view.own_state.is_stopped,
            force_new_cluster=plan.force_new_cluster,
        )
        if plan.bumps_revision:
            # An unverified peer could report any revision, and so exhaust the cluster's.
            peers = [each.state.revision for each in view.probe_results if each.is_trusted]
            highest_seen = max([view.own_state.revision, *peers])
            pending.min_revision = (
                highest_seen + plan.fixed_bump
                if plan.fixed_bump
                else choose_revision(highest_seen, self._environment.time())
            )
            pending.fixed_bump = plan.fixed_bump if plan.force_new_cluster else 0
        # This decision replaces any earlier one that is not in the log yet, so it takes over that
        # decision's bump.
        pending.min_revision = max(pending.min_revision, self._pending.min_revision)
        write_pending_resolution(self._data_dir, pending)
        self.stop()
        self._pending = pending
        self.start()
        return pending.resume

    async def _replicate(self) -> None:
        pending = self._pending
        waiter = ProposalWaiter()
        message = pending.SerializeToString()
        if not self._proposer.propose(RequestKind.RESOLUTION, message, pending, waiter, 0):
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(_PROPOSAL_TIMEOUT_S):
                await waiter.failure
        if self._membership.resolution.id == pending.id:
            # The operator's choice in `rusd conflict resolve` is now applied, so the file that kept
            # it until then can go. Flush the backend first, or a restarted member would not know of
            # the choice until it has replayed its log.
            await self._flush()
            MemberFile.RESOLUTION.remove(self._data_dir)
            self._pending = pb.Resolution()
            self.stop()


def write_pending_resolution(data_dir: Path, pending: pb.Resolution) -> None:
    """Durably stores a decision for the member to carry out. Raises OSError."""
    MemberFile.RESOLUTION.write(data_dir, pending.SerializeToString().hex())


def _unexpired(entries: Iterable[pb.Superseded], now: float) -> list[pb.Superseded]:
    def is_valid(entry: pb.Superseded) -> bool:
        # Safety: an entry from `rusd conflict resolve` is an order to discard a member's data. It
        # expires, because the member may have accepted writes that the operator never saw. A
        # recovery's entry only invites, and `is_replaced_by_recovery` protects such writes.
        return entry.is_recovery or abs(now - entry.time) < _RESOLUTION_TTL_S

    return list(filter(is_valid, entries))
