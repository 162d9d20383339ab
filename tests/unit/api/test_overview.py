"""The Overview service reports the status of all members."""

import pytest

import rusd
from rusd.api import overview
from rusd.pb.overview_pb2 import MembersRequest, MembersResponse
from rusd.wire.service import UnaryMethod
from tests.support.inprocess_cluster import InProcessCluster
from tests.support.inprocess_member import WAIT_TIMEOUT_S, ResponseRecorder, unary_call


@pytest.fixture(autouse=True)
def _long_peer_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keeps a stalled machine from making a member look unreachable."""
    monkeypatch.setattr(overview, "_PEER_TIMEOUT_S", WAIT_TIMEOUT_S)


async def fetch_members(cluster: InProcessCluster, member_id: int) -> MembersResponse:
    caller = ResponseRecorder()
    for method in cluster[member_id].services.methods:
        if method.path == "/rusd.Overview/Members" and isinstance(method, UnaryMethod):
            method.handle([unary_call(caller, 1, MembersRequest())])
    response = await caller.wait_response()
    assert isinstance(response, bytes)
    return MembersResponse.FromString(response)


async def test_overview_reports_status_of_all_members(cluster: InProcessCluster) -> None:
    response = await fetch_members(cluster, 2)
    assert response.header.member_id == cluster[2].id
    assert [state.member.ID for state in response.members] == [1, 2, 3]
    assert {state.status.leader for state in response.members} == {1}
    assert {state.status.version for state in response.members} == {rusd.ETCD_VERSION}
    assert {state.rusd_version for state in response.members} == {rusd.__version__}


async def test_overview_reports_error_for_unreachable_member(cluster: InProcessCluster) -> None:
    cluster.isolate(3)
    response = await fetch_members(cluster, 1)
    assert [state.HasField("status") for state in response.members] == [True, True, False]
    assert response.members[2].error
