"""Tests the harness of three members in one process."""

from pathlib import Path

import pytest

from rusd.pb.rpc_pb2 import PutRequest
from rusd.raft.message import MessageKind
from rusd.statemachine.entry import RequestKind
from tests.support.inprocess_cluster import inprocess_cluster
from tests.support.inprocess_member import until


@pytest.mark.medium
async def test_reset_elects_member_1_although_it_lacks_an_uncommitted_entry(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path) as cluster:
        await cluster.reset()
        leader = await cluster.elect(2)
        await cluster.wait_until_synced()
        cluster._drop_rules = frozenset({(MessageKind.APPEND, 1), (MessageKind.APPEND_REPLY, 2)})
        leader.submit(RequestKind.PUT, PutRequest(key=b"k"))
        await until(lambda: cluster[3].last_entry > cluster[1].last_entry, "member 3 has the entry")
        await cluster.reset()
        assert cluster[1].is_ready_leader
