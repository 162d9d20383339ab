"""Counts the existing keys of new prefix quotas, in log entries between those of the clients."""

from typing import Final

from rusd.mvcc.store.keyspace import Keyspace
from rusd.node.proposal import ProposalWaiter
from rusd.node.proposer import Proposer
from rusd.node.replica import Replica
from rusd.runtime.tasks import PeriodicTask
from rusd.statemachine.entry import RequestKind

_POLL_INTERVAL_S: Final = 0.5


def create_prefix_quota_counter(
    proposer: Proposer, replica: Replica, keyspace: Keyspace
) -> PeriodicTask:
    """Returns the job that proposes one QUOTA_COUNT at a time while this member is the leader.

    The progress is replicated, so a new leader continues where the last one stopped.
    """

    async def count() -> None:
        while replica.is_ready_leader and keyspace.quotas.next_uncounted() is not None:
            proposal = ProposalWaiter()
            proposer.propose(RequestKind.QUOTA_COUNT, b"", b"", proposal, 0)
            if await proposal.failure is not None:
                return

    return PeriodicTask(_POLL_INTERVAL_S, count)
