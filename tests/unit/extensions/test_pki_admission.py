"""Which name a joining machine gets, and which member it replaces."""

import pytest

from rusd.extensions.pki.admission import plan_join
from rusd.pb.pki_pb2 import JoinRequest, JoinResponse
from rusd.pb.rpc_pb2 import Member
from rusd.pki.state import PkiError


def plan(size: int, down: int = 0, at: int = 9, **fields: object) -> JoinResponse:
    """Plans a join at 10.0.0.`at` to the members m1 and so on, of which `down` is unreachable."""
    members = [
        Member(ID=n, name=f"m{n}", peerURLs=[f"https://10.0.0.{n}:2380"])
        for n in range(1, size + 1)
    ]
    request = JoinRequest(peer_url=f"https://10.0.0.{at}:2380", **{"host_name": "new", **fields})
    return plan_join(request, members, lambda member: member != down)


@pytest.mark.parametrize("naming", [{"at": 3}, {"name": "m3"}, {"replaces": "m3"}], ids=str)
def test_machine_replaces_only_a_member_that_is_down(naming: dict) -> None:
    assert plan(3, down=3, **naming).lost.name == "m3"
    with pytest.raises(PkiError, match=r"m3 at .* is running"):
        plan(3, **naming)


def test_shared_host_name_replaces_no_member() -> None:
    joined = plan(5, down=3, host_name="m3")
    assert (joined.name, joined.HasField("lost")) == ("m3-10.0.0.9", False)


def test_plan_names_the_other_members_that_are_down() -> None:
    assert plan(3, down=3).unreachable == ["m3"]
    assert plan(3, down=3, replaces="m3").unreachable == []
    with pytest.raises(PkiError, match="no member is named m7"):
        plan(3, replaces="m7")
