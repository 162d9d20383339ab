"""Which side of a conflict stops, when it resumes, and what `rusd conflict resolve` refuses."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from rusd.membership import control
from rusd.membership.conflicts import (
    ClusterView,
    ConflictVerdict,
    assess_conflict,
    may_resume,
    plan_resolution,
)
from rusd.membership.probe import HistoryComparison, ProbeResult, find_superseding_peer
from rusd.pb import membership_pb2 as pb
from rusd.pb.peer_pb2 import Position
from rusd.pb.rpc_pb2 import Member
from rusd.raft.history import Relation
from tests.unit.membership.test_decision import (
    CLUSTER_ID,
    M1,
    M2,
    M3,
    STARTED,
    WITHOUT_M3,
    member,
    running_peer,
    unreachable_peer,
    url,
    waiting_peer,
)

ONLY_M3 = STARTED[2:]
IDS = {1: M1, 2: M2, 7: 7}


def peer(
    number: int,
    comparison: HistoryComparison,
    members: Sequence[Member],
    index: int = 9,
    **state: Any,
) -> ProbeResult:
    state = {"member_id": IDS[number], "last_index": index, **state}
    return running_peer(
        number, members, comparison, position=Position(index=index, epoch=b"e"), **state
    )


def conflicting_peer(number: int, members: Sequence[Member] = STARTED, **state: Any) -> ProbeResult:
    return peer(number, HistoryComparison.CONFLICTS, members, **state)


def compatible_peer(number: int, members: Sequence[Member] = STARTED, **state: Any) -> ProbeResult:
    return peer(number, HistoryComparison.COVERS, members, **state)


def view_of_m3(
    *replies: ProbeResult, members: Sequence[Member] = STARTED, **state: Any
) -> ClusterView:
    """Returns the view of m3."""
    own = pb.ProcessState(
        phase=pb.RUNNING,
        cluster_id=CLUSTER_ID,
        member_id=M3,
        name="m3",
        members=members,
        **{"position": Position(index=9, epoch=b"e"), "last_index": 9, **state},
    )
    return ClusterView(own, (url(3),), tuple(STARTED[2].clientURLs), frozenset(), replies)


REUSED_PEER_URL = (*WITHOUT_M3, Member(ID=8, peerURLs=[url(3)], clientURLs=["http://elsewhere:1"]))
SOLO_WITH_LEARNER = (member(M1, 1), member(M3, 3, learner=True))
REGROWN = (member(M1, 1), member(4, 4), member(5, 5))
ELSEWHERE = (member(4, 4), member(7, 7), member(M3, 9))
VERDICTS = {
    "a member was forced, and its cluster has grown to the same size": (
        view_of_m3(conflicting_peer(1, REGROWN, has_leader=True), compatible_peer(2)),
        ConflictVerdict.STOP,
    ),
    "a member was forced, and its cluster is smaller": (
        view_of_m3(conflicting_peer(1, REGROWN[:2], has_leader=True), compatible_peer(2)),
        ConflictVerdict.PEER_CONFLICTS,
    ),
    "a member has the disk of a running clone of this cluster": (
        view_of_m3(
            conflicting_peer(1, (member(M1, 8), *REGROWN[1:]), has_leader=True), compatible_peer(2)
        ),
        ConflictVerdict.PEER_CONFLICTS,
    ),
    "a forced learner meets the only voter": (
        view_of_m3(conflicting_peer(1, SOLO_WITH_LEARNER, has_leader=True), members=ONLY_M3),
        ConflictVerdict.STOP,
    ),
    "the disk of another running cluster": (
        view_of_m3(
            compatible_peer(7, ELSEWHERE),
            conflicting_peer(1, has_leader=True, cluster_id=1),
            members=ELSEWHERE,
        ),
        ConflictVerdict.STOP,
    ),
    "leaderless beside a member that awaits the operator": (
        replace(
            view_of_m3(compatible_peer(1, awaits_operator=True), unreachable_peer(2)),
            leaderless_s=6,
        ),
        ConflictVerdict.PEER_BLOCKED,
    ),
    "leaderless beside a member that has stopped": (
        replace(
            view_of_m3(compatible_peer(1, is_stopped=True), unreachable_peer(2)), leaderless_s=6
        ),
        ConflictVerdict.PEER_BLOCKED,
    ),
    "leaderless beside a member that waits to start": (
        replace(
            view_of_m3(waiting_peer(1, pb.RESTORED, HistoryComparison.COVERS), unreachable_peer(2)),
            leaderless_s=6,
        ),
        ConflictVerdict.PEER_BLOCKED,
    ),
    "leaderless beside a new learner that waits for a leader": (
        replace(
            view_of_m3(
                unreachable_peer(2),
                waiting_peer(4),
                members=(*STARTED[1:], member(4, 4, started=False, learner=True)),
            ),
            leaderless_s=6,
        ),
        ConflictVerdict.NO_CONFLICT,
    ),
    "another member's disk": (
        replace(
            view_of_m3(unreachable_peer(1), unreachable_peer(2)),
            peer_urls=(url(2),),
            leaderless_s=6,
        ),
        ConflictVerdict.MISPLACED,
    ),
    "one emptied, one runs under a replaced ID": (
        view_of_m3(waiting_peer(1), compatible_peer(2, member_id=99)),
        ConflictVerdict.QUORUM_LOST,
    ),
    "one emptied, one was replaced without this member knowing": (
        view_of_m3(waiting_peer(1), compatible_peer(2, member_id=99, index=12)),
        ConflictVerdict.NO_CONFLICT,
    ),
    "peers are down": (
        view_of_m3(unreachable_peer(1), unreachable_peer(2)),
        ConflictVerdict.NO_CONFLICT,
    ),
    "one stray": (
        view_of_m3(conflicting_peer(1), compatible_peer(2)),
        ConflictVerdict.PEER_CONFLICTS,
    ),
    "one stray, one down": (
        view_of_m3(conflicting_peer(1), unreachable_peer(2)),
        ConflictVerdict.PEER_CONFLICTS,
    ),
    "a stray that elected itself": (
        view_of_m3(conflicting_peer(1, SOLO_WITH_LEARNER, has_leader=True), unreachable_peer(2)),
        ConflictVerdict.PEER_CONFLICTS,
    ),
    "outvoted": (view_of_m3(conflicting_peer(1), conflicting_peer(2)), ConflictVerdict.STOP),
    "two voters": (view_of_m3(conflicting_peer(1), members=STARTED[::2]), ConflictVerdict.STOP),
    "two emptied": (view_of_m3(waiting_peer(1), waiting_peer(2)), ConflictVerdict.QUORUM_LOST),
    "one emptied, one stray": (
        view_of_m3(waiting_peer(1), conflicting_peer(2)),
        ConflictVerdict.QUORUM_LOST,
    ),
    "one emptied, one down": (
        view_of_m3(waiting_peer(1), unreachable_peer(2)),
        ConflictVerdict.NO_CONFLICT,
    ),
    "alone, claimed by a quorum": (
        view_of_m3(conflicting_peer(1, has_leader=True), members=ONLY_M3),
        ConflictVerdict.STOP,
    ),
    "alone, claimed by one stray": (
        view_of_m3(conflicting_peer(1), members=ONLY_M3),
        ConflictVerdict.PEER_CONFLICTS,
    ),
    "alone, claimed by a foreign quorum": (
        view_of_m3(conflicting_peer(1, has_leader=True, cluster_id=1), members=ONLY_M3),
        ConflictVerdict.STOP,
    ),
    "alone, at a peer URL that an unrelated cluster lists": (
        view_of_m3(
            conflicting_peer(1, REUSED_PEER_URL, has_leader=True, cluster_id=1), members=ONLY_M3
        ),
        ConflictVerdict.NO_CONFLICT,
    ),
    "a live quorum is not stopped by one of equal size": (
        view_of_m3(compatible_peer(1), compatible_peer(2), conflicting_peer(7, has_leader=True)),
        ConflictVerdict.PEER_CONFLICTS,
    ),
    "alone, chosen by the operator": (
        view_of_m3(
            conflicting_peer(1, has_leader=True),
            members=ONLY_M3,
            superseded=[pb.Superseded(peer_urls=[url(1)], member_id=M1)],
        ),
        ConflictVerdict.PEER_CONFLICTS,
    ),
    "not listed yet": (
        view_of_m3(compatible_peer(1, WITHOUT_M3, has_leader=True)),
        ConflictVerdict.NO_CONFLICT,
    ),
    "not listed": (
        replace(view_of_m3(compatible_peer(1, WITHOUT_M3, has_leader=True)), leaderless_s=6),
        ConflictVerdict.UNLISTED,
    ),
}


@pytest.mark.parametrize("name", VERDICTS)
def test_conflict_verdict(name: str) -> None:
    given, expected = VERDICTS[name]
    assert assess_conflict(given) is expected


def test_stopped_member_resumes_only_on_evidence_of_a_compatible_quorum() -> None:
    assert may_resume(view_of_m3(compatible_peer(1), conflicting_peer(2)))
    assert not may_resume(view_of_m3(unreachable_peer(1), unreachable_peer(2)))
    assert not may_resume(view_of_m3(unreachable_peer(1), members=ONLY_M3))
    assert not may_resume(
        view_of_m3(compatible_peer(1), compatible_peer(2), position=Position(index=9))
    ), "no identity"


@pytest.mark.parametrize(
    ("given", "obstacle"),
    [
        (view_of_m3(compatible_peer(1), unreachable_peer(2)), "nothing to resolve"),
        (view_of_m3(unreachable_peer(1), unreachable_peer(2)), "nothing to resolve"),
        (
            view_of_m3(conflicting_peer(1), unreachable_peer(2)),
            "too few of its members are running",
        ),
        (view_of_m3(conflicting_peer(1), conflicting_peer(2), is_corrupt=True), "corrupt"),
        (view_of_m3(waiting_peer(1), waiting_peer(2), last_index=0), "has not received any data"),
        (
            view_of_m3(
                compatible_peer(1, index=10),
                conflicting_peer(2),
                conflicting_peer(7),
                members=(*STARTED, member(7, 7)),
            ),
            "has a longer copy",
        ),
        (
            view_of_m3(
                compatible_peer(1, last_index=10),
                conflicting_peer(2),
                conflicting_peer(7),
                members=(*STARTED, member(7, 7)),
            ),
            "has a longer copy",
        ),
    ],
)
def test_resolution_is_refused(given: ClusterView, obstacle: str) -> None:
    plan = plan_resolution(given)
    assert obstacle in plan.obstacle
    assert not plan.force_new_cluster
    assert not plan.superseded


def test_resolution_forces_a_new_cluster_only_without_a_quorum() -> None:
    majority = plan_resolution(view_of_m3(conflicting_peer(1), compatible_peer(2)))
    assert not majority.force_new_cluster
    assert [each.member_id for each in majority.superseded] == [M1]
    lagging = plan_resolution(view_of_m3(conflicting_peer(1), compatible_peer(2, index=10)))
    assert not lagging.obstacle
    minority = plan_resolution(view_of_m3(conflicting_peer(1), waiting_peer(2)))
    assert minority.force_new_cluster
    assert [each.member_id for each in minority.superseded] == [M1, 0]


def test_choice_applies_only_to_the_member_and_history_that_it_names() -> None:
    entry = pb.Superseded(peer_urls=[url(3)], member_id=M3, position=Position(index=9))
    replies = [conflicting_peer(1, superseded=[entry])]
    assert find_superseding_peer(replies, M3, lambda _: Relation.CONTAINS)
    assert not find_superseding_peer(replies, M2, lambda _: Relation.CONTAINS)
    assert not find_superseding_peer(replies, M3, lambda _: Relation.CONFLICTS)
    assert not find_superseding_peer(replies, M3, lambda _: Relation.UNKNOWN)


def test_request_of_a_killed_command_expires(tmp_path: Path) -> None:
    request = control.ConflictRequest(1000.0, ("step",))
    control.send_request(tmp_path, request)
    assert control.take_request(tmp_path, 1001.0) == request
    assert control.take_request(tmp_path, 1001.0) is None
    control.send_request(tmp_path, request)
    assert control.take_request(tmp_path, 2000.0) is None


def test_choice_overrides_an_opposite_one_only_if_the_operator_knew_of_it() -> None:
    own = [pb.Superseded(resolution=5)]
    for known in ([], [4], [4, 5]):
        entry = pb.Superseded(member_id=M3, position=Position(index=9), overrides=known)
        replies = [conflicting_peer(1, superseded=[entry])]
        found = find_superseding_peer(replies, M3, lambda _: Relation.CONTAINS, own)
        assert bool(found) is (5 in known)


def test_chosen_member_yields_to_another_history_than_the_rejected_one() -> None:
    entry = pb.Superseded(peer_urls=[url(1)], member_id=M1, position=Position(incarnation=b"junk"))
    view = view_of_m3(conflicting_peer(1, has_leader=True), members=ONLY_M3, superseded=[entry])
    assert assess_conflict(view) is ConflictVerdict.STOP


def test_stopped_learner_resumes_only_while_its_only_voter_leads() -> None:
    for has_leader in (False, True):
        voter = compatible_peer(1, SOLO_WITH_LEARNER, has_leader=has_leader)
        assert may_resume(view_of_m3(voter, members=SOLO_WITH_LEARNER)) is has_leader


def test_choice_against_a_clone_does_not_apply_to_the_real_member() -> None:
    """m1 runs on a copy of m2's disk, and m2 has not applied the decision yet."""
    plan = plan_resolution(view_of_m3(compatible_peer(1, member_id=M2), compatible_peer(2)))
    replies = [running_peer(3, superseded=plan.superseded)]
    assert find_superseding_peer(replies, M2, lambda _: Relation.CONTAINS)
    assert not find_superseding_peer(replies, M2, lambda _: Relation.CONTAINS, (), (url(2),))


def test_choice_applies_to_a_conflicting_member_at_other_urls() -> None:
    entry = pb.Superseded(peer_urls=[url(9)], member_id=M3, position=Position(index=9))
    replies = [conflicting_peer(1, superseded=[entry])]
    assert find_superseding_peer(replies, M3, lambda _: Relation.CONTAINS, (), (url(3),))
