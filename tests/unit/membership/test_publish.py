"""Publishing a member's name and client URLs. The simulator covers publishing during leader
changes.
"""

import asyncio
from collections.abc import Sequence

from rusd.membership.publish import publish_member_attributes
from tests.support.inprocess_cluster import ClusterMember, InProcessCluster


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
