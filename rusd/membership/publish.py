"""Publishes this member's name and client URLs to the cluster, if they have changed."""

import asyncio
from collections.abc import Sequence
from typing import Final

from rusd.node.errors import DivergedError
from rusd.node.proposal import ProposalWaiter
from rusd.node.proposer import Proposer
from rusd.node.replica import Replica
from rusd.pb.rpc_pb2 import Member
from rusd.statemachine.entry import RequestKind
from rusd.statemachine.membership import Membership

_RETRY_DELAY_S: Final = 0.1
"""Delay before a rejected proposal is retried."""


async def publish_member_attributes(
    proposer: Proposer, replica: Replica, membership: Membership, name: str, urls: Sequence[str]
) -> None:
    """Proposes this member's name and client URLs, and returns once they are applied.

    It waits for a leader and, on a joining member, for the member list. It retries without limit.
    Raises DivergedError.
    """
    changed = asyncio.Event()
    replica.on_conf_change.append(changed.set)
    proposal: ProposalWaiter | None = None
    try:
        while True:
            changed.clear()
            if replica.divergence is not None:
                raise DivergedError
            known = membership.members.get(membership.local_id)
            if known is not None:
                # Compare the member list instead of waiting for the proposal's response. If the
                # change arrives in a snapshot, the proposal never gets one.
                if (known.name, list(known.clientURLs)) == (name, list(urls)):
                    return
                if proposal is None or proposal.failure.done():
                    proposal = ProposalWaiter()
                    proposal.failure.add_done_callback(lambda _: changed.set())
                    wanted = Member(ID=membership.local_id, name=name, clientURLs=urls)
                    message = wanted.SerializeToString()
                    if not proposer.propose(RequestKind.MEMBER, message, wanted, proposal, 0):
                        await asyncio.sleep(_RETRY_DELAY_S)
                        continue
            await changed.wait()
    finally:
        replica.on_conf_change.remove(changed.set)
