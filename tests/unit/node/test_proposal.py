"""Tests of the callers that stand in for a client in the member's own requests."""

from rusd.api import errors
from rusd.node.proposal import ProposalWaiter
from rusd.statemachine.entry import MEMBER_IDENTITY


async def test_proposal_waiter_keeps_its_first_outcome() -> None:
    waiter = ProposalWaiter()
    assert (waiter.is_awaiting(0), waiter.identity) == (True, MEMBER_IDENTITY)
    waiter.fail(0, errors.TIMEOUT)
    waiter.reply(0, b"")
    assert waiter.failure.result() == errors.TIMEOUT
