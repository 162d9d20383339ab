"""Which side of a conflict stops, when it resumes, and what `rusd conflict resolve` refuses."""

import os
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
)
from rusd.membership.member_histories import member_histories
from rusd.membership.probe import HistoryComparison, ProbeResult, find_superseding_peer, probe
from rusd.membership.resolution_plan import plan_resolution
from rusd.pb import membership_pb2 as pb
from rusd.pb.peer_pb2 import Position
from rusd.pb.rpc_pb2 import Member
from rusd.raft.history import Relation
from rusd.statemachine.revision_bump import BUMP_NOTICE
from tests.unit.membership.test_decision import (
    BEHIND,
    CLUSTER_ID,
    CONFLICTS,
    M1,
    M2,
    M3,
    M3_ADDED,
    NONE_STARTED,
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
    "two emptied, with a leader": (
        view_of_m3(waiting_peer(1), waiting_peer(2), has_leader=True),
        ConflictVerdict.NO_CONFLICT,
    ),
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
    "moved, and then removed": (
        replace(
            view_of_m3(compatible_peer(1, WITHOUT_M3, has_leader=True)),
            peer_urls=(url(7),),
            leaderless_s=6,
        ),
        ConflictVerdict.UNLISTED,
    ),
    "a removed member's disk on a member's machine": (
        replace(
            view_of_m3(compatible_peer(1, WITHOUT_M3, has_leader=True)),
            peer_urls=(url(2),),
            leaderless_s=6,
        ),
        ConflictVerdict.MISPLACED,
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
    assert not may_resume(view_of_m3(members=STARTED[1:]))
    clone = compatible_peer(1, has_leader=True, member_id=M3)
    assert not may_resume(view_of_m3(clone, members=ONLY_M3))
    assert not may_resume(view_of_m3(compatible_peer(1, has_leader=True), members=ONLY_M3))
    assert not may_resume(view_of_m3(compatible_peer(1, WITHOUT_M3, has_leader=True)))
    assert not may_resume(view_of_m3(not_running(compatible_peer(1))))
    assert not may_resume(view_of_m3(rival(FIVE), compatible_peer(2)))
    for reply, resumes in (unreachable_peer(1), True), (conflicting_peer(1), False):
        assert may_resume(replace(view_of_m3(reply), connected_ids=frozenset({M1}))) is resumes


@pytest.mark.parametrize(
    ("given", "obstacle"),
    [
        (view_of_m3(compatible_peer(1), unreachable_peer(2)), "nothing to resolve"),
        (view_of_m3(unreachable_peer(1), unreachable_peer(2)), "nothing to resolve"),
        (
            view_of_m3(conflicting_peer(1), unreachable_peer(2)),
            "too few of its members are running",
        ),
        (view_of_m3(waiting_peer(1), unreachable_peer(2)), "--force-new-cluster"),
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


def test_resolution_bumps_the_revision_if_it_may_discard_writes() -> None:
    with_quorum = view_of_m3(conflicting_peer(1), compatible_peer(2))
    forced = view_of_m3(conflicting_peer(1), waiting_peer(2))
    assert plan_resolution(with_quorum).bumps_revision
    assert plan_resolution(replace(forced, can_bump_revision=False)).bumps_revision
    upgrading = plan_resolution(replace(with_quorum, can_bump_revision=False))
    assert not upgrading.bumps_revision
    assert "You restart the clients" in upgrading.steps[-1]
    restored = conflicting_peer(1)
    restored.state.phase = pb.RESTORED
    for view in view_of_m3(restored, compatible_peer(2)), replace(forced, is_standby=True):
        plan = plan_resolution(view)
        assert plan.superseded
        assert not plan.bumps_revision
        assert not any("revision" in step for step in plan.steps)


def test_resolution_forces_a_new_cluster_only_without_a_quorum() -> None:
    majority = plan_resolution(view_of_m3(conflicting_peer(1), compatible_peer(2)))
    assert not majority.force_new_cluster
    assert majority.steps == (f"{url(1)} moves its data to quarantine and rejoins.", BUMP_NOTICE)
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
    replies[0].state.superseded[0].ClearField("position")
    assert not find_superseding_peer(replies, M3, lambda _: Relation.CONTAINS)


def test_request_of_a_killed_command_expires(tmp_path: Path) -> None:
    request = control.ConflictRequest(1000.0, ("step",))
    umask = os.umask(0o077)  # the member may run as another user
    try:
        control.send_request(tmp_path, request)
    finally:
        os.umask(umask)
    assert [path.stat().st_mode & 0o777 for path in tmp_path.iterdir()] == [0o644]
    assert control.take_request(tmp_path, 1001.0) == request
    assert control.take_request(tmp_path, 1001.0) is None
    control.send_request(tmp_path, request)
    assert control.take_request(tmp_path, 2000.0) is None
    control.send_request(tmp_path, request)
    control.withdraw_request(tmp_path)
    control.withdraw_request(tmp_path)
    assert control.take_request(tmp_path, 1001.0) is None
    control.send_response(tmp_path, control.ConflictResponse(999.0, (), "", (), False, True))
    assert control.take_response(tmp_path, request) is None


def test_choice_overrides_an_opposite_one_only_if_the_operator_knew_of_it() -> None:
    own = [pb.Superseded(resolution=5)]
    for known in ([], [4], [4, 5]):
        entry = pb.Superseded(member_id=M3, position=Position(index=9), overrides=known)
        replies = [conflicting_peer(1, superseded=[entry])]
        found = find_superseding_peer(replies, M3, lambda _: Relation.CONTAINS, own)
        assert bool(found) is (5 in known)
        opposite = pb.Superseded(resolution=5, member_id=M1, peer_urls=[url(1)])
        replies.append(compatible_peer(2, superseded=[opposite]))
        assert find_superseding_peer(replies, M3, lambda _: Relation.CONTAINS) == found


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


def rival(members: Sequence[Member] = STARTED, **state: Any) -> ProbeResult:
    """Returns m1 serving another history."""
    return conflicting_peer(1, members, has_leader=True, **state)


def not_running(reply: ProbeResult, phase: Any = pb.RETIRED) -> ProbeResult:
    reply.state.phase = phase
    return reply


AGAINST_M1 = [pb.Superseded(peer_urls=[url(1)], member_id=M1)]
FIVE = (*STARTED, member(4, 4), member(7, 7))


@pytest.mark.parametrize(
    ("given", "stops"),
    [
        (view_of_m3(rival()), True),
        (view_of_m3(rival(), last_index=0), False),
        (view_of_m3(rival(ELSEWHERE), members=ONLY_M3), True),
        (view_of_m3(rival(ELSEWHERE, cluster_id=1)), False),
        (view_of_m3(rival(REUSED_PEER_URL), members=ONLY_M3), True),
        (view_of_m3(rival(member_id=8), superseded=AGAINST_M1), True),
        (view_of_m3(rival(superseded=[{"resolution": 5}]), superseded=AGAINST_M1), True),
        (view_of_m3(conflicting_peer(1, REGROWN)), False),
        (view_of_m3(conflicting_peer(1, REGROWN), is_stopped=True), True),
        (view_of_m3(conflicting_peer(1, REGROWN, is_stopped=True), is_stopped=True), False),
        (view_of_m3(rival(REGROWN), members=ONLY_M3), False),
        (view_of_m3(rival(REGROWN[:1]), members=(*ONLY_M3, member(M1, 1, learner=True))), False),
        (view_of_m3(rival(REGROWN[:2]), members=(*ONLY_M3, member(M1, 1, learner=True))), True),
        (view_of_m3(rival(ONLY_M3), members=(*ONLY_M3, member(M1, 1, learner=True))), False),
        (view_of_m3(rival(SOLO_WITH_LEARNER), members=STARTED[1:]), False),
        (view_of_m3(rival(SOLO_WITH_LEARNER, cluster_id=1), members=ONLY_M3), False),
        (view_of_m3(waiting_peer(7, pb.RESTORED, CONFLICTS), members=()), False),
    ],
)
def test_member_yields_only_to_a_rival_that_can_replace_it(given: ClusterView, stops: bool) -> None:
    assert assess_conflict(given).name == ("STOP" if stops else "PEER_CONFLICTS")


@pytest.mark.parametrize(
    ("given", "later"),
    [
        (replace(view_of_m3(), peer_urls=(url(2),)), "MISPLACED"),
        (view_of_m3(peer(1, BEHIND, WITHOUT_M3, has_leader=True)), "NO_CONFLICT"),
        (view_of_m3(waiting_peer(1), waiting_peer(2), members=NONE_STARTED), "QUORUM_LOST"),
        (view_of_m3(waiting_peer(1), members=(*NONE_STARTED, M3_ADDED[2])), "PEER_BLOCKED"),
        (view_of_m3(waiting_peer(3, pb.RETIRED), members=M3_ADDED), "PEER_BLOCKED"),
        (view_of_m3(waiting_peer(3), members=SOLO_WITH_LEARNER), "PEER_BLOCKED"),
    ],
)
def test_verdict_allows_for_a_lagging_member_list(given: ClusterView, later: str) -> None:
    assert assess_conflict(given) is ConflictVerdict.NO_CONFLICT
    assert assess_conflict(replace(given, leaderless_s=6)).name == later


def test_forced_resolution_says_what_happens_to_each_member() -> None:
    replies = not_running(rival(name="a")), waiting_peer(2), unreachable_peer(4)
    others = compatible_peer(7, name="b", member_id=8), unreachable_peer(9)
    plan = plan_resolution(view_of_m3(*replies, *others, members=FIVE, is_stopped=True))
    assert plan.steps == (
        "m3 restarts as the only voter, keeping its data.",
        "a moves its data to quarantine and rejoins.",
        f"{url(2)} has no usable data, and rejoins.",
        f"{url(4)} is removed. Its data could not be inspected and may be newer.",
        "b moves its data to quarantine and rejoins.",
        BUMP_NOTICE,
    )
    rows = [(e.member.ID, e.member.name, e.HasField("position")) for e in plan.superseded]
    assert rows == [(M1, "a", True), (M2, "m2", False), (4, "m4", False), (7, "b", True)]


@pytest.mark.parametrize(
    ("reply", "is_superseded"),
    [
        (waiting_peer(1), False),
        (not_running(peer(1, BEHIND, ())), False),
        (not_running(compatible_peer(1)), True),
        (peer(1, BEHIND, STARTED, member_id=8), True),
        (compatible_peer(1, member_id=8, has_leader=True), False),
    ],
)
def test_resolution_spares_members_that_recover_alone(
    reply: ProbeResult, is_superseded: bool
) -> None:
    plan = plan_resolution(view_of_m3(reply, compatible_peer(2), is_stopped=True))
    assert plan.steps[0] == "m3 serves again."
    assert bool(plan.superseded) is is_superseded


@pytest.mark.parametrize(
    ("state", "is_longer"),
    [
        ({"last_term": 2}, False),
        ({"last_term": 3}, True),
        ({"last_term": 3, "is_corrupt": True}, False),
        ({"last_term": 3, "index": 8}, False),
        ({"last_term": 1, "index": 10}, True),
    ],
)
def test_only_the_longest_intact_log_may_force_a_cluster(state: Any, is_longer: bool) -> None:
    replies = compatible_peer(1, **state), *map(waiting_peer, (2, 4, 7))
    plan = plan_resolution(view_of_m3(*replies, members=FIVE, last_term=2))
    assert plan.force_new_cluster is not is_longer


def test_histories_describe_each_member_and_no_unrelated_process() -> None:
    view = view_of_m3(
        rival(name="a", revision=4, keys=0, last_write_time=60),
        not_running(compatible_peer(2, is_corrupt=True)),
        not_running(peer(2, BEHIND, ()), pb.RESTORED),
        not_running(peer(2, HistoryComparison.UNKNOWN, ())),
        conflicting_peer(7, is_stopped=True),
        *(reply(number) for reply in (waiting_peer, unreachable_peer) for number in (2, 9)),
        position=Position(epoch=b"epoch"),
    )
    assert member_histories(view)[0].history == "-/65706f63"
    assert list(map(str, member_histories(view))) == [
        "m3 (this member, revision 0, no leader)",
        "a (CONFLICTS, revision 4, keys 0, last write 1970-01-01T00:01:00Z, serving)",
        "m2 (same history, revision 0, corrupt, waiting)",
        "m2 (same history, revision 0, restored, waiting)",
        "m2 (unknown, revision 0, stale, waiting)",
        f"{url(7)} (CONFLICTS, revision 0, stopped)",
        "m2 (no data, waiting)",
        "m2 (unknown, no)",
    ]


@pytest.mark.parametrize(
    ("theirs", "ours", "cluster_id", "expected"),
    [
        (None, Relation.CONTAINS, 8, "UNKNOWN"),
        (Relation.CONTAINS, Relation.UNKNOWN, 0, "COVERS"),
        (Relation.UNKNOWN, Relation.CONTAINS, 7, "BEHIND"),
        (Relation.UNKNOWN, Relation.UNKNOWN, 7, "UNKNOWN"),
        (Relation.UNKNOWN, Relation.CONFLICTS, 7, "CONFLICTS"),
    ],
)
async def test_probe_combines_both_members_comparisons(
    theirs: Relation | None, ours: Relation, cluster_id: int, expected: str
) -> None:
    async def call_peer(*_: object) -> bytes:
        position = None if theirs is None else Position(index=9)
        return pb.ProcessState(cluster_id=7, relation=theirs, position=position).SerializeToString()

    reply = await probe(call_peer, (), pb.ProbeRequest(), cluster_id, lambda _: ours)
    assert reply.comparison.name == expected
