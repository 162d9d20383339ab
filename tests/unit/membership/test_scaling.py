"""The steps of a scaling run, and the guards before a member is removed."""

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

import pytest

from rusd.client.errors import StatusError
from rusd.membership.scaling import (
    AddLearner,
    ClusterState,
    ClusterUnreachableError,
    MoveLeader,
    PodSet,
    RemoveMember,
    Scaler,
    ScalingError,
    ScalingRefusedError,
    next_scaling_step,
)
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.rpc_pb2 import Member
from tests.support.scripted_server import ScriptedServer

_URL = "http://db-{}.db-headless:2380"
_REPLICA_URL = "http://db-replica-{}.db-headless:2380"


def member(ordinal: int, url: str = _URL, *, is_learner: bool = False) -> Member:
    return Member(
        ID=ordinal + (100 if url == _URL else 200),
        name=f"db-{ordinal}",
        peerURLs=[url.format(ordinal)],
        isLearner=is_learner,
    )


def cluster(ordinals: Iterable[int], *others: Member) -> ClusterState:
    """Returns a healthy cluster whose first member is the leader."""
    members = [*map(member, ordinals), *others]
    serving = frozenset(each.ID for each in members if not each.isLearner)
    return ClusterState(members, members[0].ID, serving, frozenset())


def test_scale_up_adds_the_lowest_missing_pod() -> None:
    assert next_scaling_step(cluster([0]), PodSet(_URL, 3)) == AddLearner(_URL.format(1))
    assert next_scaling_step(cluster(range(3)), PodSet(_URL, 3)) is None


def test_scale_down_removes_failed_voters_and_then_the_highest() -> None:
    state = cluster(range(5))
    assert next_scaling_step(state, PodSet(_URL, 3)) == RemoveMember(member(4))
    state = replace(state, serving_ids=state.serving_ids - {member(3).ID})
    assert next_scaling_step(state, PodSet(_URL, 3)) == RemoveMember(member(3))


def test_scale_down_moves_leadership_to_a_remaining_member_first() -> None:
    state = replace(cluster(range(3)), leader_id=member(1).ID)
    assert next_scaling_step(state, PodSet(_URL, 1)) == MoveLeader(member(1), member(0))


def test_members_outside_the_statefulset_are_never_removed() -> None:
    urls = ("http://db-{}.db-headless.other:2380", "http://xdb-{}:2380", f"{_URL}0")
    others = (member(ordinal, url) for ordinal, url in enumerate(urls, 7))
    replica = member(3, _REPLICA_URL, is_learner=True)
    assert next_scaling_step(cluster(range(3), *others, replica), PodSet(_URL, 3)) is None


def test_surplus_read_replicas_are_removed_but_a_voter_in_their_pod_is_not() -> None:
    replica = member(1, _REPLICA_URL, is_learner=True)
    pods = PodSet(_URL, 1)
    assert next_scaling_step(cluster([0], replica), pods, PodSet(_REPLICA_URL, 2)) is None
    step = next_scaling_step(cluster([0], replica), pods, PodSet(_REPLICA_URL, 1))
    assert step == RemoveMember(replica)
    voter = member(1, _REPLICA_URL)
    assert next_scaling_step(cluster([0], voter), pods, PodSet(_REPLICA_URL, 0)) is None


def test_read_replicas_do_not_delay_the_scaling_of_voters() -> None:
    unstarted = [member(each, _REPLICA_URL, is_learner=True) for each in range(3)]
    for each in unstarted:
        each.name = ""
        each.isReadReplica = True
    state = cluster(range(3), *unstarted)
    replicas = PodSet(_REPLICA_URL, 3)
    assert next_scaling_step(state, PodSet(_URL, 5), replicas) == AddLearner(_URL.format(3))
    assert next_scaling_step(state, PodSet(_URL, 1), replicas) == RemoveMember(member(2))


@pytest.mark.parametrize(
    ("state", "problem"),
    [
        (replace(cluster(range(5)), serving_ids=frozenset({100, 102, 103, 104})), "does not serve"),
        (
            replace(cluster(range(5)), serving_ids=frozenset({100}), read_errors={101: "bad name"}),
            "does not serve.*bad name",
        ),
        (replace(cluster(range(5)), corrupt_ids=frozenset({101})), "has a CORRUPT alarm"),
        (cluster((0, 2, 3, 4), member(1, is_learner=True)), "is still a learner"),
    ],
)
def test_no_voter_is_removed_while_a_remaining_member_is_unfit(
    state: ClusterState, problem: str
) -> None:
    with pytest.raises(ScalingError, match=f"db-1 would remain, but {problem}"):
        next_scaling_step(state, PodSet(_URL, 3))


@pytest.mark.parametrize(
    ("state", "pods", "reason"),
    [
        (cluster(range(3)), PodSet(_URL, 0), "never removes"),
        (cluster(range(3)), PodSet("http://other-{}:2380", 1), "belong to this StatefulSet"),
        (cluster((1, 2)), PodSet(_URL, 1), "belong to this StatefulSet"),
        (cluster((0, 2, 3, 4)), PodSet(_URL, 3), "is not a member"),
        (cluster([0]), PodSet(_URL, 5), "scale up in steps"),
        (cluster([0], Member(peerURLs=[_URL.format(1)], isLearner=True)), PodSet(_URL, 4), "steps"),
    ],
)
def test_unsafe_scaling_is_refused(state: ClusterState, pods: PodSet, reason: str) -> None:
    with pytest.raises(ScalingRefusedError, match=reason):
        next_scaling_step(state, pods)


def run_scaler(server: ScriptedServer, count: int, reports: list[str]) -> None:
    """Scales for three seconds, of which each report takes one. The members never change."""
    sleeps: list[float] = []
    endpoints = ["http://down:1", "http://service:1"]

    def now() -> float:
        return 100 + sum(sleeps) + len(reports)

    try:
        scaler = Scaler(endpoints, server.connect, ("", ""), now, sleeps.append, reports.append)
        scaler.run(PodSet(_URL, count), None, 3)
    finally:
        assert not server.open_urls


@pytest.mark.parametrize(
    ("count", "leader", "host", "sent", "report"),
    [
        (1, 100, "db-0", rpc.MemberRemoveRequest(ID=101), "Removed db-1 (member 65)"),
        (1, 101, "db-1", rpc.MoveLeaderRequest(targetID=100), "leadership from db-1 to db-0"),
        (3, 100, "db-0", rpc.MemberAddRequest(peerURLs=[_URL.format(2)], isLearner=True), "Added"),
    ],
)
def test_scaler_reports_each_change_and_each_new_reason_to_wait(
    count: int, leader: int, host: str, sent: Any, report: str
) -> None:
    listing = rpc.MemberListResponse(header={"member_id": 100}, members=[member(1), member(0)])
    for each in listing.members:
        each.clientURLs.append(f"http://{each.name}:1")
    server = ScriptedServer({"MemberList": listing, "Status": rpc.StatusResponse(leader=leader)})
    server.responses["Alarm"] = rpc.AlarmResponse(alarms=[{"memberID": 100, "alarm": rpc.NOSPACE}])
    method = type(sent).__name__.removesuffix("Request")
    reports: list[str] = []
    run_scaler(server, 2, reports)
    with pytest.raises(ScalingError, match="timed out"):
        run_scaler(server, count, reports)
    assert [report in each for each in reports] == [True] * 3
    assert server.calls[method][:2] == (f"http://{host}:1", sent.SerializeToString())
    assert server.calls["Alarm"][0] == "http://db-0:1"
    assert "Members" in server.calls, "it checks that the server is rusd"

    for name, at in (method, host), ("MemberList", "service"):
        server.responses[name] = StatusError("UNAVAILABLE", "no leader")
        reports.clear()
        with pytest.raises(ScalingError) as caught:
            run_scaler(server, count, reports)
        assert str(caught.value) == f"{name} failed: http://{at}:1: no leader"
        assert reports == [f"Waiting: {caught.value}"]
        assert isinstance(caught.value, ClusterUnreachableError) is (name == "MemberList")


def test_scaler_uses_its_endpoints_if_no_client_url_works() -> None:
    listing = rpc.MemberListResponse(members=[{"peerURLs": [_URL.format(0)]}, member(1)])
    server = ScriptedServer({"MemberList": listing})
    with pytest.raises(ScalingError, match=f"^{_URL.format(0)} would remain.*has no client URL"):
        run_scaler(server, 1, [])
    with pytest.raises(ScalingError, match="timed out"):
        run_scaler(server, 3, [])
    assert {server.calls[name][0] for name in ("Alarm", "MemberAdd")} == {"http://service:1"}
    listing.header.member_id = 101  # only the member that leaves is serving
    listing.members[1].clientURLs.append("http://db-1:1")
    listing.members.append(member(2, is_learner=True))
    with pytest.raises(ScalingError, match="timed out"):
        run_scaler(server, 1, [])
    assert server.calls["MemberRemove"][0] == "http://service:1"
    server.responses["Members"] = StatusError("UNAVAILABLE", "starting")
    with pytest.raises(ClusterUnreachableError, match="starting"):
        run_scaler(server, 1, [])


def test_only_unstarted_learners_limit_a_scale_up() -> None:
    unstarted = [Member(peerURLs=[_URL.format(n)], isLearner=True) for n in (1, 2, 3)]
    assert next_scaling_step(cluster([0], *unstarted), PodSet(_URL, 4)) is None
    state = cluster([0], member(1, is_learner=True), Member(peerURLs=[_URL.format(2)]))
    assert next_scaling_step(state, PodSet(_URL, 5)) == AddLearner(_URL.format(3))


def test_scaler_reverses_a_late_change_of_a_killed_run() -> None:
    listing = rpc.MemberListResponse(header={"member_id": 100}, members=[member(0)])
    server = ScriptedServer({"MemberList": listing})
    reports: list[str] = []

    def commit_late_change(_seconds: float) -> None:
        listing.members.append(member(1, is_learner=True))

    def record_removal(report: str) -> None:
        reports.append(report)
        del listing.members[1:]

    endpoints = ["http://service:1"]
    scaler = Scaler(endpoints, server.connect, ("", ""), float, commit_late_change, record_removal)
    scaler.run(PodSet(_URL, 1), None, 3)
    assert reports == ["Removed db-1 (member 65)"]
