"""Membership changes, as the assembled members handle them."""

from pathlib import Path

import pytest

from rusd.api import errors
from rusd.pb.rpc_pb2 import MemberRemoveRequest
from rusd.statemachine.membership import MemberNotFoundError
from tests.support.inprocess_cluster import InProcessCluster, inprocess_cluster


async def test_removal_of_member_zero_fails_on_every_member(cluster: InProcessCluster) -> None:
    not_found = errors.status_of(MemberNotFoundError())
    for member in cluster:
        assert await member.request(MemberRemoveRequest(ID=0)) == not_found


@pytest.mark.medium
async def test_snapshot_metrics_of_a_member_end_with_its_removal(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path) as cluster:
        consensus = cluster[1].consensus
        learner, _ = await consensus.membership_changer.add_read_replica(["http://127.0.0.1:1"])
        tables = consensus.snapshot_sender.transfers, consensus.snapshot_receiver.transfers
        for transfers in tables:
            for member in 2, learner.ID:
                transfers[member].succeeded += 1
        await consensus.membership_changer.remove(learner.ID)
        assert [list(transfers) for transfers in tables] == [[2], [2]]
