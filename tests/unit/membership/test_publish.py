"""Publishing a member's name and client URLs. The simulator covers publishing during leader
changes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING

import pytest

from rusd.membership.publish import publish_member_attributes
from rusd.node.errors import DivergedError, NoLeaderError
from rusd.raft.message import Divergence
from tests.support.inprocess_cluster import ClusterMember, InProcessCluster

if TYPE_CHECKING:
    from tests.support.scripted_peers import ScriptedTestbed


def stored_attributes(cluster: InProcessCluster, member_id: int) -> list[tuple[str, list[str]]]:
    """Returns the name and client URLs that each member has stored for one member."""
    rows = [member.applier.membership.members[member_id] for member in cluster]
    return [(row.name, list(row.clientURLs)) for row in rows]


async def publish_as(member: ClusterMember, name: str, client_urls: Sequence[str] = ()) -> None:
    await publish_member_attributes(
        member.proposer, member.replica, member.membership, name, client_urls
    )


async def test_published_attributes_reach_all_members(cluster: InProcessCluster) -> None:
    await publish_as(cluster[2], "new name", ["http://two:2379"])
    assert stored_attributes(cluster, 2)[1] == ("new name", ["http://two:2379"])
    await cluster.wait_until_synced()
    assert stored_attributes(cluster, 2) == [("new name", ["http://two:2379"])] * 3
    last = cluster[1].raw_node.last_index
    await publish_as(cluster[2], "new name", ["http://two:2379"])
    assert cluster[1].raw_node.last_index == last, "unchanged attributes are not published again"


async def test_publish_waits_until_a_joining_member_has_the_member_list(
    cluster: InProcessCluster,
) -> None:
    member: ClusterMember = cluster[2]
    row = member.applier.membership.members.pop(2)
    publishing = asyncio.ensure_future(publish_as(member, "joined"))
    await asyncio.sleep(0.05)
    assert not publishing.done()
    member.applier.membership.members[2] = row
    member.replica.notify_conf_change()
    await publishing
    assert stored_attributes(cluster, 2)[1] == ("joined", [])
    assert len(member.replica.on_conf_change) == len(cluster[1].replica.on_conf_change)


@pytest.mark.medium
def test_publish_retries_a_rejected_proposal_until_the_member_diverges(
    bed: ScriptedTestbed,
) -> None:
    (process,) = bed.start_cluster(1)
    consensus = process.opened.consensus
    raw = consensus.raw_node
    parts = consensus.proposer, consensus.replica, process.opened.storage.membership
    consensus.proposer.reject_requests(NoLeaderError)
    bed.world.call_later(0.2, consensus.proposer.resume_requests)
    steps = bed.steps
    bed.complete(publish_member_attributes(*parts, "new", ()), process)
    assert bed.steps - steps < 200, "it does not spin"
    assert [each.name for each in consensus.membership_changer.members()] == ["new"]
    raw.stop(Divergence(raw.id, 2, raw.commit, is_loss=True))
    with pytest.raises(DivergedError):
        bed.complete(publish_member_attributes(*parts, "newer", ()), process)
