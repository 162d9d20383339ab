"""Tests that a leader transfer either completes or raises the reason for its failure."""

import asyncio

import pytest

from rusd.node import leader_transfer
from rusd.node.errors import BadTransfereeError, NotLeaderError, TransferTimedOutError
from rusd.node.leader_transfer import LeaderTransfer
from rusd.raft.message import MessageKind
from tests.unit.running import Recorder
from tests.unit.trio import Trio, revision


async def test_who_is_named_leads_when_it_returns(trio: Trio) -> None:
    caller = Recorder()
    trio[1].put(caller, 1, b"before")
    await trio[1].leader_transfer.transfer_to(3)
    assert trio[1].replica.leader == 3
    assert trio[3].replica.is_leader
    revision(await caller.answer(1))
    await trio[3].leader_transfer.transfer_to(3)
    assert trio[3].replica.is_leader


async def test_only_a_leader_moves_the_lead_and_only_to_a_voter(trio: Trio) -> None:
    with pytest.raises(NotLeaderError):
        await trio[2].leader_transfer.transfer_to(3)
    with pytest.raises(BadTransfereeError):
        await trio[1].leader_transfer.transfer_to(99)
    learner = trio[1].applier.membership.members[3]
    learner.isLearner = True
    try:
        with pytest.raises(BadTransfereeError):
            await trio[1].leader_transfer.transfer_to(3)
    finally:
        learner.isLearner = False
    assert trio[1].replica.is_leader


async def test_who_cannot_take_over_in_time_is_told_and_the_leader_goes_on(trio: Trio) -> None:
    leader, caller = trio[1], Recorder()
    impatient = LeaderTransfer(leader.replica, leader.applier.membership, 0.1, lambda _: True)
    trio.lose(MessageKind.TIMEOUT_NOW, 2)
    with pytest.raises(TransferTimedOutError):
        await impatient.transfer_to(2)
    for _ in range(12):
        leader.tick()
        await asyncio.sleep(0.005)
    leader.put(caller, 1, b"after")
    revision(await caller.answer(1))
    assert leader.replica.is_leader
    assert len(leader.replica.on_leader_change) == len(trio[2].replica.on_leader_change)


async def test_a_leader_that_stops_is_succeeded_by_who_has_most_of_the_log(trio: Trio) -> None:
    caller = Recorder()
    trio.lose(MessageKind.APPEND, 3)
    trio[1].put(caller, 1, b"k")
    revision(await caller.answer(1))
    await trio[1].leader_transfer.transfer_to_best_voter()
    assert trio[2].replica.is_leader
    await trio[3].leader_transfer.transfer_to_best_voter()
    assert trio[2].replica.is_leader, "a follower does not transfer leadership"


async def test_a_leader_that_cannot_be_succeeded_stops_all_the_same(
    trio: Trio, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leader_transfer, "_BEST_EFFORT_TIMEOUT_S", 0.1)

    leader = trio[1]
    trio.cut_off(1)
    async with asyncio.timeout(leader.leader_transfer._timeout / 2):
        await leader.leader_transfer.transfer_to_best_voter()
    nobody = LeaderTransfer(leader.replica, leader.applier.membership, 5.0, lambda _: False)
    async with asyncio.timeout(0):  # expires at the first suspension
        await nobody.transfer_to_best_voter()
