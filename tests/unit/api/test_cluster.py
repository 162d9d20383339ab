"""The Cluster service. Codes and messages are etcd's, as observed with etcdctl 3.5.30."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from rusd.api import errors
from rusd.node.errors import (
    BadPeerUrlsError,
    LeaderLostError,
    LearnerNotReadyError,
    NotEnoughStartedError,
    StoppedError,
    TimedOutError,
    UnhealthyError,
)
from rusd.pb.rpc_pb2 import (
    MemberAddRequest,
    MemberListRequest,
    MemberPromoteRequest,
    MemberRemoveRequest,
    MemberUpdateRequest,
)
from rusd.statemachine.ids import LearnerOrigin
from rusd.statemachine.membership import (
    MemberExistsError,
    MemberNotFoundError,
    NotLearnerError,
    PeerUrlsExistError,
    TooManyLearnersError,
)
from rusd.wire.grpc import Code, Status
from tests.support.inprocess_cluster import InProcessCluster
from tests.support.inprocess_member import running


async def test_membership_change_returns_updated_member_list(tmp_path: Path) -> None:
    """As in etcd, the response header has no revision."""
    async with running(tmp_path) as member:

        async def call(request: Any) -> Any:
            response = await member.request(request)
            assert response.header.revision == 0
            assert list(response.members) == member.consensus.membership_changer.members()
            return response

        added = (
            await call(MemberAddRequest(peerURLs=["http://127.0.0.1:1"], isLearner=True))
        ).member
        assert (added.isLearner, list(added.peerURLs)) == (True, ["http://127.0.0.1:1"])
        assert member.membership.learner_origin(added) != LearnerOrigin.JOINS
        moved = await call(MemberUpdateRequest(ID=added.ID, peerURLs=["http://127.0.0.1:2"]))
        assert ["http://127.0.0.1:2"] in [each.peerURLs for each in moved.members]
        assert len((await call(MemberListRequest())).members) == 2
        assert len((await call(MemberRemoveRequest(ID=added.ID))).members) == 1
        unknown = Status(Code.NOT_FOUND, "etcdserver: member not found")
        assert await member.request(MemberPromoteRequest(ID=9)) == unknown


async def test_linearizable_member_list_waits_for_quorum(cluster: InProcessCluster) -> None:
    cluster.isolate(1)
    assert len((await cluster[1].request(MemberListRequest())).members) == 3
    waiting = asyncio.ensure_future(cluster[1].request(MemberListRequest(linearizable=True)))
    await asyncio.sleep(0.05)
    assert not waiting.done()
    cluster.heal()
    await cluster.elect(2)
    assert len((await waiting).members) == 3


@pytest.mark.parametrize(
    ("error", "code", "text"),
    [
        (MemberExistsError, 9, "member ID already exist"),
        (PeerUrlsExistError, 9, "Peer URLs already exists"),
        (MemberNotFoundError, 5, "member not found"),
        (NotLearnerError, 9, "can only promote a learner member"),
        (TooManyLearnersError, 9, "too many learner members in cluster"),
        (BadPeerUrlsError, 3, "given member URLs are invalid"),
        (NotEnoughStartedError, 9, "re-configuration failed due to not enough started members"),
        (UnhealthyError, 14, "unhealthy cluster"),
        (
            LearnerNotReadyError,
            9,
            "can only promote a learner member which is in sync with leader",
        ),
        (TimedOutError, 14, "request timed out"),
        (LeaderLostError, 14, "request timed out, possibly due to previous leader failure"),
        (StoppedError, 14, "server stopped"),
    ],
)
def test_membership_errors_map_to_etcd_statuses(
    error: type[Exception], code: int, text: str
) -> None:
    assert isinstance(error(), errors.CLIENT_ERRORS)
    assert errors.status_of(error()) == Status(Code(code), f"etcdserver: {text}")
