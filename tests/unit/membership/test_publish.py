"""Publishing a member's name and client URLs. The simulator covers publishing during leader
changes.
"""

import asyncio
from collections.abc import Sequence

from rusd.membership.publish import publish_member_attributes
from tests.unit.trio import Member, Trio


def known(trio: Trio, of: int) -> list[tuple[str, list[str]]]:
    """Returns the name and client URLs that each member has stored for one member."""
    rows = [member.applier.membership.members[of] for member in trio]
    return [(row.name, list(row.clientURLs)) for row in rows]


async def published(member: Member, name: str, client_urls: Sequence[str] = ()) -> None:
    await publish_member_attributes(
        member.proposer, member.replica, member.membership, name, client_urls
    )


async def test_all_members_know_what_was_published(trio: Trio) -> None:
    await published(trio[2], "new name", ["http://two:2379"])
    assert known(trio, 2)[1] == ("new name", ["http://two:2379"])
    await trio.level()
    assert known(trio, 2) == [("new name", ["http://two:2379"])] * 3
    last = trio[1].raw_node.last_index
    await published(trio[2], "new name", ["http://two:2379"])
    assert trio[1].raw_node.last_index == last, "unchanged attributes are not published again"


async def test_it_waits_until_who_joins_has_the_members(trio: Trio) -> None:
    member: Member = trio[2]
    row = member.applier.membership.members.pop(2)
    publishing = asyncio.ensure_future(published(member, "joined"))
    await asyncio.sleep(0.05)
    assert not publishing.done()
    member.applier.membership.members[2] = row
    member.replica.notify_conf_change()
    await publishing
    assert known(trio, 2)[1] == ("joined", [])
    assert len(member.replica.on_conf_change) == len(trio[1].replica.on_conf_change)
