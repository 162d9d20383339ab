"""The Overview service reports the status of all members."""

import asyncio
import time
from pathlib import Path

import pytest

import rusd
from rusd.api import errors, overview
from rusd.node.environment import Environment
from rusd.pb.overview_pb2 import FinalizeRequest, MembersRequest, MembersResponse, Report
from rusd.pb.rpc_pb2 import MemberAddRequest
from rusd.peers.protocol import PeerMethod
from rusd.runtime.feature_levels import MAX_FEATURE_LEVEL
from rusd.wire.service import UnaryMethod
from tests.support.inprocess_cluster import InProcessCluster, inprocess_cluster, stop_member
from tests.support.inprocess_member import (
    WAIT_TIMEOUT_S,
    ResponseRecorder,
    running,
    unary_call,
    until,
)
from tests.support.members import free_ports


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


@pytest.mark.medium
async def test_report_has_the_clocks_and_lost_connections_of_its_member(tmp_path: Path) -> None:
    loop = asyncio.get_running_loop()
    started_at = loop.time()
    started_at_cpu_s = time.thread_time()
    started_at_ms = int(1000 * time.time())
    async with inprocess_cluster(tmp_path) as cluster:
        assert (await cluster[1].request(FinalizeRequest())).level == MAX_FEATURE_LEVEL
        await cluster.restart(2, tmp_path / "2")
        await stop_member(cluster.members.pop(3))
        since = cluster[1].peers.active_since
        await until(lambda: since(2) and not since(3), "only member 2 is connected")
        await cluster.depose(1)
        state = (await fetch_members(cluster, 1)).members[0]
    assert state.status.errors == [errors.NO_LEADER.message]
    report = state.report
    assert list(report.disconnected_seconds) == [3]
    assert 0 <= report.disconnected_seconds[3] < report.uptime_seconds <= loop.time() - started_at
    assert 0 < report.loop_cpu_seconds <= time.thread_time() - started_at_cpu_s
    assert started_at_ms <= report.time <= 1000 * time.time()
    assert (report.level, report.finalizes_in, report.last_backup) == (MAX_FEATURE_LEVEL, 0, 0)
    assert {"quarantine", "members"}.intersection(report.checks) == {"quarantine"}


@pytest.mark.medium
async def test_next_step_upgrades_to_the_newest_version_of_any_member(tmp_path: Path) -> None:
    async def newer_status(_member: int, _body: bytes) -> bytes:
        return Report(rusd_version="99.0.0").SerializeToString()

    async with inprocess_cluster(tmp_path) as cluster:
        cluster[3].peers.register_rpc_handler(PeerMethod.STATUS, newer_status)
        del cluster[2].membership.members[2]  # as on a new member that has not applied its addition
        step = (await fetch_members(cluster, 1)).next_step
        assert step == f"Restart m2, which runs rusd {rusd.__version__}, with rusd 99.0.0."


async def test_member_that_has_not_started_is_no_upgrade(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        url = f"http://127.0.0.1:{free_ports(1)[0]}"
        await member.request(MemberAddRequest(peerURLs=[url], isLearner=True))
        response = await member.request(MembersRequest())
        assert (len(response.members), response.next_step) == (2, "")


@pytest.mark.medium
async def test_upgraded_leader_reports_when_it_finalizes(tmp_path: Path) -> None:
    async with running(tmp_path):
        pass
    upgraded = Environment(max_feature_level=MAX_FEATURE_LEVEL + 1)
    async with running(tmp_path, "--upgrade-finalize=10h", environment=upgraded) as member:
        await until(lambda: member.jobs.upgrade_finalizer.remaining_s, "the countdown")
        (state,) = (await member.request(MembersRequest())).members
        assert round(state.report.finalizes_in / 3600) == 10
        await member.jobs.upgrade_finalizer.finalize()
        (state,) = (await member.request(MembersRequest())).members
        assert state.report.finalizes_in == 0, "a countdown would promise a rollback"
