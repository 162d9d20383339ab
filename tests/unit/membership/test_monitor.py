"""What a running member reports and does after it has probed its peers."""

from typing import Any

import pytest

from rusd.membership import control
from rusd.membership.probe import MAX_PROBE_TARGETS
from rusd.mvcc.store.errors import CorruptBackendError
from rusd.node.errors import NoLeaderError
from rusd.pb import membership_pb2 as pb
from rusd.pb.peer_pb2 import Position
from rusd.pb.rpc_pb2 import Member
from rusd.peers.errors import PeerCallError
from rusd.peers.protocol import PeerMethod
from rusd.raft.history import Relation
from rusd.raft.message import Divergence, MessageKind
from rusd.statemachine.ids import LearnerOrigin, generate_learner_id
from rusd.statemachine.revision_bump import BUMP_NOTICE
from tests.sim.archive import START_UNIX_TIME
from tests.sim.testbed import peer_url
from tests.support.scripted_peers import ScriptedTestbed

pytestmark = pytest.mark.medium

URL = peer_url("m1")
Fields = dict[str, Any]
CONFLICTING: Fields = {"relation": Relation.CONFLICTS}
BEHIND: Fields = {"relation": Relation.UNKNOWN}
EMPTY: Fields = {"phase": pb.EMPTY, "position": None}


def serving_with_learner(url: str, id_: int = 0) -> Fields:
    """Returns the state of a peer that lists a new member, by default a replacement, but not m1."""
    id_ = id_ or generate_learner_id([url], LearnerOrigin.REPLACES, 0)
    return {"has_leader": True, "members": [Member(ID=id_, peerURLs=[url], isLearner=True)]}


REMOVED = serving_with_learner(peer_url("m9"))
REPLACED = serving_with_learner(URL)


def command(bed: ScriptedTestbed, steps: tuple[str, ...] | None = None) -> control.ConflictResponse:
    """Sends one request of `rusd conflict` to m1."""
    request = control.ConflictRequest(START_UNIX_TIME + bed.world.now, steps)
    control.send_request(bed.members["m1"].directory, request)
    bed.sleep(1)
    return bed.expect(control.take_response(bed.members["m1"].directory, request), "a response")


def test_peers_are_probed_only_while_a_member_is_disconnected(bed: ScriptedTestbed) -> None:
    leader, follower, lost = bed.start_cluster(3)
    monitor = leader.opened.jobs.history_monitor
    bed.probe(peer_url(leader.name), peer_urls=[peer_url(follower.name)])
    assert not bed.probes_within(3)
    summary = leader.opened.jobs.prober.data_summary()
    assert (len(summary.peers), summary.ever_had_peers) == (2, True)
    bed.script_peer(lost.name, **CONFLICTING)
    bed.crash(lost.name)
    assert bed.probes_within(2)[peer_url(follower.name)].peer_urls == [peer_url(leader.name)]
    assert any(monitor.findings())
    bed.start(lost.name)
    bed.sleep(2)
    assert not bed.probes_within(1)
    assert monitor.conflict_verdict.name == "NO_CONFLICT"
    assert bed.complete(leader.opened.jobs.prober.probe_peers(), leader).leaderless_s == 0
    bed.crash(lost.name)
    bed.crash(follower.name)
    bed.sleep(4)
    assert 1 < bed.complete(leader.opened.jobs.prober.probe_peers(), leader).leaderless_s < 4.5


def test_limited_number_of_contacts_is_probed_for_ten_seconds(bed: ScriptedTestbed) -> None:
    bed.start_cluster(1)
    contacts = [peer_url(f"m{2 + n}") for n in range(MAX_PROBE_TARGETS)]
    for url in (URL, *contacts):
        bed.probe(URL, peer_urls=[url])
    probes = bed.probes_within(8)
    assert list(probes) == contacts[:-1]
    assert not any(each.peer_urls for each in probes.values()), "they would probe back forever"
    bed.probe(URL, peer_urls=contacts[:1])
    bed.sleep(3)
    assert list(bed.probes_within(1)) == contacts[:1]


def test_data_is_verified_only_for_a_peer_whose_history_it_contains(bed: ScriptedTestbed) -> None:
    bed.start_cluster(1)
    own = bed.probe(URL).position
    other = Position(index=own.index, epoch=b"other")
    results = []
    for position, verify in (own, False), (other, True), (own, True), (own, True), (other, True):
        results.append(bed.probe(URL, position=position, verify=verify).is_verified)
        bed.sleep(1)
    assert results == [False, False, False, True, False]
    bed.members["m1"].opened.jobs.scrubber.stop()
    for seconds, is_verified in (290, True), (10, False):
        bed.members["m1"].machine.clock_offset_s += seconds
        assert bed.probe(URL, position=own, verify=True).is_verified is is_verified
    for method in (PeerMethod.PROBE, PeerMethod.REJOIN):
        with pytest.raises(PeerCallError, match="the request is not a"):
            bed.call(URL, method, b"\xff")


@pytest.mark.parametrize(
    ("peers", "after_s", "problem", "remedy"),
    [
        ([CONFLICTING], 0, "another member has a conflicting history", "rusd conflict show"),
        ([EMPTY, EMPTY], 10, "quorum is lost", "rusd conflict show"),
        ([REMOVED], 5, "the cluster serves without this member", "--join"),
        ([{"is_stopped": True}], 10, "there is no leader", "logs of the other members"),
    ],
)
def test_problem_is_logged_once_and_reported_while_it_lasts(
    bed: ScriptedTestbed, peers: list[Fields], after_s: int, problem: str, remedy: str
) -> None:
    monitor = bed.start_alone(3).jobs.history_monitor
    for number, fields in enumerate(peers, 2):
        bed.script_peer(f"m{number}", **fields)
    (finding,) = bed.wait_for(lambda: list(monitor.findings()), "a finding")
    assert bed.world.now == pytest.approx(after_s, abs=1)
    assert len(command(bed).histories) == 3
    is_blocked = peers != [CONFLICTING]
    for text in (problem, "m1 (this member, revision 1, keys 0, no leader); m", remedy):
        assert text in str(finding)
        assert (text in monitor.blocking_problem) is is_blocked
    assert monitor.needs_operator.is_set() is is_blocked
    assert bed.probe(URL).awaits_operator is (EMPTY in peers)
    bed.network.responses.clear()
    bed.sleep(1)
    assert (list(monitor.findings()), monitor.blocking_problem) == ([], "")
    assert [line.startswith(problem) for line in bed.logged("m1 error ")] == [True]


def test_added_voter_that_starts_late_has_not_lost_its_data(bed: ScriptedTestbed) -> None:
    monitor = bed.start_alone(2).jobs.history_monitor
    bed.sleep(20)
    bed.script_peer("m2", **EMPTY)
    bed.sleep(3)
    assert not bed.logged("quorum is lost")
    bed.wait_for(lambda: "quorum is lost" in monitor.blocking_problem, "it never joins")


def test_outvoted_member_stops_until_a_quorum_has_its_history(bed: ScriptedTestbed) -> None:
    monitor = bed.start_alone(2).jobs.history_monitor
    bed.script_peer("m2", **CONFLICTING)
    bed.sleep(1)
    bed.script_peer("m2", has_leader=True, members=[])  # it is no reason to give up the data
    bed.sleep(1)
    request = pb.RejoinRequest(peer_urls=[peer_url("m2")]).SerializeToString()
    assert not pb.RejoinResponse.FromString(bed.call(URL, PeerMethod.REJOIN, request)).is_unstarted
    assert "has stopped serving" in monitor.blocking_problem
    assert bed.probe(URL).is_stopped
    bed.script_peer("m2")
    bed.sleep(2)
    assert not bed.probe(URL).is_stopped


@pytest.mark.parametrize(
    ("events", "peers", "outcome"),
    [
        ("lost", [{"has_leader": True}], "old copy"),
        ("lost manual", [{"has_leader": True}], "runs"),
        ("lost", [{}, BEHIND | {"has_leader": True}], "runs"),
        ("leaderless", [REPLACED], "old copy"),
        ("", [REPLACED], "runs"),
        ("leaderless manual", [REPLACED], "runs"),
        ("leaderless", [REPLACED, CONFLICTING], "runs"),
        ("rejected", [REMOVED], "exits"),
        ("rejected", [serving_with_learner(URL, 7)], "exits"),
        ("rejected", [REPLACED], "old copy"),
        ("rejected manual", [REPLACED], "exits"),
        ("rejected corrupt", [REMOVED], "bad block"),
        ("rejected", [REMOVED, CONFLICTING], "runs"),
        ("rejected", [{}, REMOVED | BEHIND], "runs"),
        ("rejected", [{"phase": pb.RESTORED, "members": []}], "runs"),
    ],
)
def test_member_exits_or_gives_up_its_data_only_on_evidence(
    bed: ScriptedTestbed, events: str, peers: list[Fields], outcome: str
) -> None:
    """It has lost acknowledged entries, or is rejected as removed."""
    member = bed.start_alone(3, f"--auto-rejoin={'manual' not in events}")
    process = bed.members["m1"]
    raw = member.consensus.raw_node
    for number, fields in enumerate(peers, 2):
        bed.script_peer(f"m{number}", **fields)
    if "lost" in events:
        raw.stop(Divergence(raw.id, 2, raw.commit, is_loss=True))
    if "corrupt" in events:
        error = CorruptBackendError("Corruption: bad block")
        process.machine.post(member.storage.corruption_reporter.report, error)
    for reporter in (2, 3) if "rejected" in events else ():
        bed.network.members[raw.id].notify_removed(reporter)
    bed.sleep(7 if "leaderless" in events else 4)
    assert process.was_removed is (outcome == "exits")
    assert (process.member is member) is (outcome == "runs")
    assert outcome in ("runs", "exits") or outcome in str(process.startup_wait)
    assert outcome != "old copy" or not bed.logged("start it with --join")
    if (events, outcome) == ("lost", "runs"):
        assert command(bed).histories[0].status == "stopped"


def test_member_gives_up_only_the_history_that_the_operator_saw(bed: ScriptedTestbed) -> None:
    member = bed.start_alone(3)
    own = bed.probe(URL)
    for position, url in (
        (Position(index=9), URL),
        (own.position, "http://a:1"),
        (own.position, URL),
    ):
        assert bed.members["m1"].member is member
        entry = pb.Superseded(member_id=own.member_id, peer_urls=[url], position=position)
        bed.script_peer("m2", superseded=[entry])
        bed.sleep(1)
    assert "an operator has chosen" in str(bed.members["m1"].startup_wait)
    bed.network.responses.clear()
    bed.sleep(1)
    assert bed.members["m1"].member is None, "silence does not withdraw the decision"
    bed.network.responses[peer_url("m2"), PeerMethod.PROBE] = pb.ProcessState(phase=pb.RUNNING)
    bed.wait_for(lambda: bed.members["m1"].member, "it opens its data again")


def test_resolution_needs_a_possible_confirmed_plan_and_verified_data(bed: ScriptedTestbed) -> None:
    member = bed.start_alone(3)
    bed.script_peer("m2", phase=pb.RETIRED)
    refusal = command(bed, ())
    assert "too few of its members" in refusal.obstacle
    assert not refusal.is_verifying
    assert not refusal.is_applied
    bed.script_peer("m3")
    steps = (
        "m2 moves its data to quarantine and rejoins.",
        BUMP_NOTICE,
    )
    for confirmed, is_verifying in (steps, True), (None, False), (("another plan",), False):
        plan = command(bed, confirmed)
        assert (plan.steps, plan.is_verifying, plan.is_applied) == (steps, is_verifying, False)
        assert not bed.probe(URL).superseded
    assert command(bed, steps).is_applied
    bed.sleep(12)  # its proposal fails, because there is no leader
    assert [each.member.name for each in bed.probe(URL).superseded] == ["m2"]
    assert len(bed.logged("an operator has chosen this member's history")) == 1
    assert bed.members["m1"].member is member


def test_resolution_invites_a_member_for_an_hour_without_auto_rejoin(bed: ScriptedTestbed) -> None:
    bed.start_alone(2, "--auto-rejoin=false")
    process = bed.members["m1"]
    bed.script_peer("m2", **CONFLICTING)
    assert not bed.resolve("m1")
    bed.wait_for(lambda: process.is_serving, "m1 is the only voter")
    bed.sleep(2)
    assert not (process.directory / "member/RESOLUTION").exists()
    position = bed.probe(URL).position
    assert bed.probes_within(2)[peer_url("m2")] == pb.ProbeRequest(
        position=position, peer_urls=[URL]
    )
    for offset_s in (3601, -3700, 3500):
        process.machine.wall_clock_offset_s = offset_s
        assert bool(bed.probe(URL).superseded) is (offset_s == 3500)
    bed.network.responses.clear()
    bed.start("m2")
    bed.wait_for(lambda: len(process.opened.storage.membership.voters) == 2, "m2 is a voter again")


def test_waiting_peer_is_not_blamed_while_a_quorum_is_running(bed: ScriptedTestbed) -> None:
    leader, follower, other = bed.start_cluster(3)
    bed.script_peer(leader.name, phase=pb.RESTORED)
    bed.crash(leader.name)
    for kind in (MessageKind.VOTE_REPLY, MessageKind.PRE_VOTE):
        bed.network.withheld[kind] = []
        bed.sleep(12)
    bed.crash(other.name)
    bed.sleep(3)
    assert not bed.logged("there is no leader, and")
    bed.sleep(5)
    assert follower.opened.jobs.history_monitor.conflict_verdict.name == "PEER_BLOCKED"


def test_new_terms_without_pre_vote_do_not_hide_a_waiting_peer(bed: ScriptedTestbed) -> None:
    monitor = bed.start_alone(3, "--pre-vote=false").jobs.history_monitor
    bed.script_peer("m2", phase=pb.RESTORED)
    bed.wait_for(lambda: "there is no leader" in monitor.blocking_problem, "it is reported", 12)
    monitor.stop()
    assert not bed.probes_within(2)


def test_leaderless_member_disconnects_a_conflicting_peer(
    bed: ScriptedTestbed, monkeypatch: pytest.MonkeyPatch
) -> None:
    own, other, _ = bed.start_cluster(3)
    disconnected: dict[int, str] = {}
    monkeypatch.setattr(own.opened.consensus.peers, "disconnect", disconnected.setdefault)
    bed.script_peer(other.name, **CONFLICTING)
    bed.network.loss_rate = 1  # of Raft messages; the connections stay open
    bed.sleep(4)
    assert disconnected == {other.opened.consensus.replica.id: "the histories conflict"}


def test_misplaced_disk_is_reported_and_follows_a_resolution(bed: ScriptedTestbed) -> None:
    bed.start_alone(3)
    own = bed.probe(URL)
    process = bed.members["m1"]
    bed.crash("m1")
    process.flags.append(f"--initial-advertise-peer-urls={peer_url('m9')}")
    bed.start("m1")
    bed.sleep(6)
    assert "Attach each disk to its own" in process.opened.jobs.history_monitor.blocking_problem
    entry = pb.Superseded(member_id=own.member_id, peer_urls=[URL], position=own.position)
    bed.script_peer("m2", superseded=[entry])
    bed.wait_for(lambda: "an operator has chosen" in str(process.startup_wait), "it yields", 2)


def test_resolution_applies_to_a_logged_position_beyond_the_commit_index(
    bed: ScriptedTestbed,
) -> None:
    leader, follower = bed.start_cluster(2)
    url = peer_url(leader.name)
    own = bed.probe(url)
    own.position.index += 1
    entry = pb.Superseded(member_id=own.member_id, peer_urls=[url], position=own.position)
    bed.script_peer(follower.name, superseded=[entry])
    bed.crash(follower.name)
    bed.write(leader.name)
    bed.wait_for(lambda: "an operator has chosen" in str(leader.startup_wait), "it yields", 3)


def test_read_replica_can_resolve_a_conflict_beside_a_quorum(bed: ScriptedTestbed) -> None:
    lost = bed.start_cluster(3)[2].name
    bed.join("m4", "--read-replica")
    bed.script_peer(lost, **CONFLICTING)
    bed.crash(lost)
    assert bed.resolve("m4") == ""


@pytest.mark.parametrize("is_replica", [False, True])
def test_invited_non_member_joins_once_the_decision_is_committed(
    bed: ScriptedTestbed, is_replica: bool
) -> None:
    def rejoin(url: str) -> int:
        request = pb.RejoinRequest(peer_urls=[url], is_read_replica=is_replica).SerializeToString()
        return pb.RejoinResponse.FromString(bed.call(URL, PeerMethod.REJOIN, request)).code

    member = bed.start_cluster(1)[0].opened
    invited = peer_url("m2")
    state = pb.ProcessState(phase=pb.RESTORED, position=Position(index=1))
    bed.network.responses[invited, PeerMethod.PROBE] = state
    bed.network.responses[invited, PeerMethod.TOKEN] = pb.ProcessState()  # an empty token
    bed.probe(URL, peer_urls=[invited])
    member.consensus.proposer.reject_requests(NoLeaderError)
    assert not bed.resolve("m1")
    member.consensus.proposer.resume_requests()
    assert (rejoin(invited), rejoin(peer_url("m3"))) == (pb.TRY_AGAIN, pb.NO_SUCH_MEMBER)
    bed.sleep(1)
    assert rejoin(invited) == pb.GRANTED
    membership = member.storage.membership
    (added,) = membership.read_replicas if is_replica else membership.learners
    assert is_replica or membership.learner_origin(added) is LearnerOrigin.JOINS
