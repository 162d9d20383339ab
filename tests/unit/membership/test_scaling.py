"""The steps of a scaling run, and the guards before a member is removed."""

from collections.abc import Iterable
from dataclasses import replace

import pytest

from rusd.membership.scaling import (
    AddLearner,
    ClusterState,
    MoveLeader,
    PodSet,
    RemoveMember,
    ScalingError,
    ScalingRefusedError,
    next_scaling_step,
)
from rusd.pb.rpc_pb2 import Member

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
    ],
)
def test_unsafe_scaling_is_refused(state: ClusterState, pods: PodSet, reason: str) -> None:
    with pytest.raises(ScalingRefusedError, match=reason):
        next_scaling_step(state, pods)
