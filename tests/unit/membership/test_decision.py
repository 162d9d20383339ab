"""The startup state machine, as a table. The IDs and error texts were taken from etcd 3.5.30."""

from collections.abc import Sequence
from dataclasses import MISSING, dataclass, fields, is_dataclass, replace
from enum import Enum
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.message import Message

from rusd.config import ConfigError, load
from rusd.membership import decision
from rusd.membership.local import DataDirState, DataSummary, Force, LocalState
from rusd.membership.probe import HistoryComparison, ProbeOutcome, ProbeResult
from rusd.membership.rules.actions import (
    AddMember,
    Bootstrap,
    Join,
    Reclassify,
    Refuse,
    Reinspect,
    Rejoin,
    Resume,
    Retire,
    StartupAction,
    Wait,
)
from rusd.membership.rules.facts import Facts, own_peer_urls
from rusd.membership.rules.slots import find_member_by_peer_urls
from rusd.node.identity import MemberIdentity, bootstrap_identity
from rusd.pb import membership_pb2 as pb
from rusd.pb.machine_pb2 import MachineRecord
from rusd.pb.rpc_pb2 import Member, MemberListResponse, ResponseHeader
from rusd.raft.history import Position
from rusd.statemachine.ids import LearnerOrigin, generate_learner_id

# IDs of the members of CLUSTER, with etcd's default token. The local member is m3.
M1 = 0xA276B26B93DDE400
M2 = 0xA6328F4C8EA6650F
M3 = 0x30167845879B00C6

CLUSTER_ID = 0xCEC83DEF7EEFD5C4
CLUSTER = "m1=http://127.0.0.1:23101,m2=http://127.0.0.1:23102,m3=http://127.0.0.1:23103"


def url(number: int) -> str:
    return f"http://127.0.0.1:2310{number}"


def member(id_: int, number: int, *, started: bool = True, learner: bool = False) -> Member:
    return Member(
        ID=id_,
        name=f"m{number}" if started else "",
        peerURLs=[url(number)],
        clientURLs=[f"http://127.0.0.1:2300{number}"] if started else [],
        isLearner=learner,
    )


STARTED = (member(M1, 1), member(M2, 2), member(M3, 3))
WITHOUT_M3 = STARTED[:2]
M3_LATE = (*WITHOUT_M3, member(M3, 3, started=False))
NONE_STARTED = tuple(member(id_, n, started=False) for n, id_ in enumerate((M1, M2, M3), 1))
M3_ADDED = (*WITHOUT_M3, member(77, 3, started=False, learner=True))
REPLACEMENT_ID = generate_learner_id([url(3)], LearnerOrigin.REPLACES, 0)
M3_REPLACED = (STARTED[0], member(REPLACEMENT_ID, 3, started=False, learner=True))
M3_REPLICA = (*WITHOUT_M3, Member(ID=77, peerURLs=[url(3)], isLearner=True, isReadReplica=True))


def unreachable_peer(number: int, outcome: ProbeOutcome = ProbeOutcome.UNREACHABLE) -> ProbeResult:
    return ProbeResult((url(number),), outcome, error="no")


def waiting_peer(
    number: int, phase: Any = pb.EMPTY, comparison: HistoryComparison = HistoryComparison.UNKNOWN
) -> ProbeResult:
    return ProbeResult(
        (url(number),), ProbeOutcome.RESPONDED, pb.ProcessState(phase=phase), comparison
    )


def running_peer(
    number: int,
    members: Sequence[Member] = STARTED,
    comparison: HistoryComparison = HistoryComparison.COVERS,
    code: Any = None,
    **state: Any,
) -> ProbeResult:
    """Returns the reply of a running member. `code` is its response to a rejoin request."""
    granted = MemberListResponse(header=ResponseHeader(cluster_id=CLUSTER_ID), members=M3_ADDED)
    return ProbeResult(
        (url(number),),
        ProbeOutcome.RESPONDED,
        pb.ProcessState(phase=pb.RUNNING, members=members, **{"cluster_id": CLUSTER_ID, **state}),
        comparison,
        listed_local_member=find_member_by_peer_urls(members, (url(3),)),
        rejoin_response=None if code is None else pb.RejoinResponse(code=code, members=granted),
    )


def witness(
    number: int, members: Sequence[Member], is_unstarted: bool = True, **state: Any
) -> ProbeResult:
    """Returns the reply of a member without a quorum that has no sign that m3 ever ran."""
    response = pb.RejoinResponse(code=pb.NO_QUORUM, is_unstarted=is_unstarted)
    reply = running_peer(number, members, member_id=(M1, M2)[number - 1], **state)
    return replace(reply, rejoin_response=response)


NEW_VOTER = (*WITHOUT_M3, member(77, 3, started=False))
NEW_SECOND_VOTER = (STARTED[0], member(M2, 2, learner=True), NEW_VOTER[2])
BOTH_WITNESSES = [witness(n, NEW_SECOND_VOTER) for n in (1, 2)]
BESIDE_REPLICA = (
    STARTED[0],
    Member(ID=M2, peerURLs=[url(2)], clientURLs=[url(8)], isLearner=True, isReadReplica=True),
    NEW_VOTER[2],
)
INITIAL = tuple(Member(ID=each.ID, name=each.name, peerURLs=each.peerURLs) for each in STARTED)
OTHER_NAME = (*WITHOUT_M3, Member(ID=M3, name="other", peerURLs=[url(3)], clientURLs=[url(9)]))
FOREIGN_PEER = running_peer(1, (), HistoryComparison.CONFLICTS, cluster_id=1)
BUSY_LEADER = running_peer(1, code=pb.TRY_AGAIN, has_leader=True)
DECISION = pb.Superseded(peer_urls=[url(3)], member_id=M3, member=STARTED[2])
DATA = DataSummary(
    cluster_id=CLUSTER_ID,
    member_id=M3,
    position=Position(9, b"e", b"i"),
    own_urls=(url(3),),
    peers=((url(1),), (url(2),)),
    client_urls=(),
    ever_had_peers=True,
    revision=5,
)
SOLO_DATA = replace(DATA, cluster_id=5, peers=(), ever_had_peers=False)
EMPTY = LocalState(DataDirState.EMPTY)
QUARANTINED = LocalState(DataDirState.QUARANTINED)
ACTIVE = LocalState(DataDirState.ACTIVE, DATA)
SOLO = LocalState(DataDirState.ACTIVE, SOLO_DATA)
RESTORED = LocalState(DataDirState.RESTORED, DATA)
RESTORED_SOLO = LocalState(DataDirState.RESTORED, SOLO_DATA)
CORRUPT = LocalState(DataDirState.CORRUPT, DATA, "bad block")
STALE = LocalState(DataDirState.STALE, DATA)
SUPERSEDED = LocalState(DataDirState.SUPERSEDED, DATA)
FORCED = replace(ACTIVE, force=Force.REQUESTED)
SPENT = replace(ACTIVE, force=Force.SPENT, other_voters=DATA.peers)
SPENT_PAIR = replace(SPENT, other_voters=DATA.peers[:1])
MACHINE = MachineRecord(
    state=MachineRecord.MEMBER, cluster_id=CLUSTER_ID, own=STARTED[2], others=WITHOUT_M3
)
FIRST = MachineRecord(state=MachineRecord.JOINING)
JOINING = MachineRecord(state=MachineRecord.JOINING, others=WITHOUT_M3)
SOLE = MachineRecord(state=MachineRecord.MEMBER)
RETIRED = MachineRecord(state=MachineRecord.RETIRED)


def on_machine(local: LocalState, machine: MachineRecord = MACHINE) -> LocalState:
    return replace(local, machine=machine)


CONFLICTS = HistoryComparison.CONFLICTS
BEHIND = HistoryComparison.BEHIND
COVERS = HistoryComparison.COVERS

ALONE_FLAG = f"--initial-cluster=m3={url(3)}"
TWO_MEMBERS_FLAG = f"--initial-cluster=m1={url(1)},m3={url(3)}"
QUORUM_FLAG = "--initial-cluster-bootstrap=quorum"
EXISTING_FLAG = "--initial-cluster-state=existing"
OTHER_TOKEN_FLAG = "--initial-cluster-token=other"
NO_AUTO_REJOIN_FLAG = "--auto-rejoin=false"
JOIN = f"--join={url(1)}"
JOIN_UNKNOWN = f"--join={url(7)}"


@dataclass(frozen=True)
class DecisionCase:
    local: LocalState
    replies: Sequence[ProbeResult]
    action: type
    flags: Sequence[str] = ()
    elapsed: float = 60.0
    text: str = ""
    """A substring of the expected reason for waiting or refusing."""
    member_id: int = 0


def decide_case(row: DecisionCase) -> StartupAction:
    flags = ["--name=m3", f"--initial-advertise-peer-urls={url(3)}", f"--listen-peer-urls={url(3)}"]
    config = load([*flags, f"--initial-cluster={CLUSTER}", *row.flags], {})
    return decision.decide_startup_action(Facts(row.local, config, row.replies, row.elapsed))


ETCD_VALIDATION_ERROR_PREFIX = (
    "error validating peerURLs {ClusterID:cec83def7eefd5c4 "
    "Members:[&{ID:30167845879b00c6 RaftAttributes:{PeerURLs:[http://127.0.0.1:23103] "
    "IsLearner:false} Attributes:{Name:m3 ClientURLs:[http://127.0.0.1:23003]}} "
    "&{ID:a276b26b93dde400 RaftAttributes:{PeerURLs:[http://127.0.0.1:23101] "
    "IsLearner:false} Attributes:{Name:m1 ClientURLs:[http://127.0.0.1:23001]}} "
    "&{ID:a6328f4c8ea6650f RaftAttributes:{PeerURLs:[http://127.0.0.1:23102] "
    "IsLearner:false} Attributes:{Name:m2 ClientURLs:[http://127.0.0.1:23002]}}] "
    "RemovedMemberIDs:[]}: "
)


FOUR_MEMBERS_FLAG = f"--initial-cluster={CLUSTER},m4={url(4)}"
OTHER_URL_FLAG = f"--initial-cluster=m1={url(1)},m2={url(4)},m3={url(3)}"
ETCD_ORDER = (STARTED[2], *STARTED[:2])

DECISION_CASES = {
    # Bootstrap.
    "all empty": DecisionCase(EMPTY, [waiting_peer(1), waiting_peer(2)], Bootstrap, member_id=M3),
    "all empty, at once": DecisionCase(
        EMPTY, [waiting_peer(1), waiting_peer(2)], Bootstrap, elapsed=0.0
    ),
    "one down": DecisionCase(
        EMPTY, [waiting_peer(1), unreachable_peer(2)], Wait, text=f"missing: {url(2)}"
    ),
    "one slow": DecisionCase(
        EMPTY, [waiting_peer(1), unreachable_peer(2, ProbeOutcome.TIMED_OUT)], Wait
    ),
    "quorum flag, one down": DecisionCase(
        EMPTY, [waiting_peer(1), unreachable_peer(2)], Bootstrap, [QUORUM_FLAG]
    ),
    "quorum flag, two down": DecisionCase(
        EMPTY, [unreachable_peer(1), unreachable_peer(2)], Wait, [QUORUM_FLAG]
    ),
    "quorum flag, half": DecisionCase(
        EMPTY, [unreachable_peer(1)], Wait, [QUORUM_FLAG, TWO_MEMBERS_FLAG]
    ),
    "quorum flag, one retired": DecisionCase(
        EMPTY, [waiting_peer(1), waiting_peer(2, pb.RETIRED)], Wait, [QUORUM_FLAG]
    ),
    "quorum flag, one restored": DecisionCase(
        EMPTY, [waiting_peer(1), waiting_peer(2, pb.RESTORED)], Wait, [QUORUM_FLAG]
    ),
    "quorum flag, unrelated cluster": DecisionCase(
        EMPTY,
        [waiting_peer(1), running_peer(2, WITHOUT_M3, cluster_id=1)],
        Bootstrap,
        [QUORUM_FLAG],
    ),
    "quorum flag, a running cluster lists this member": DecisionCase(
        EMPTY,
        [waiting_peer(1), unreachable_peer(2), running_peer(7, cluster_id=1)],
        Wait,
        [QUORUM_FLAG],
        text=JOIN_UNKNOWN,
    ),
    "quarantined, all empty": DecisionCase(
        QUARANTINED, [waiting_peer(1), waiting_peer(2)], Wait, text="quarantined"
    ),
    "quarantined, alone": DecisionCase(QUARANTINED, [], Wait, [ALONE_FLAG], text="--join"),
    "needs a newer release": DecisionCase(
        EMPTY, [waiting_peer(1), unreachable_peer(2, ProbeOutcome.REJECTED)], Refuse
    ),
    "alone, at first": DecisionCase(EMPTY, [], Wait, [ALONE_FLAG], elapsed=0.9),
    "alone, after an election timeout": DecisionCase(
        EMPTY, [], Bootstrap, [ALONE_FLAG], elapsed=1.0
    ),
    "alone, long election timeout": DecisionCase(
        EMPTY, [], Bootstrap, [ALONE_FLAG, "--election-timeout=9000"], elapsed=5
    ),
    "quorum flag, one has gone down": DecisionCase(
        EMPTY,
        [waiting_peer(1), replace(unreachable_peer(2), ever_listed_local_member=True)],
        Bootstrap,
        [QUORUM_FLAG],
    ),
    "alone, quorum flag": DecisionCase(
        EMPTY, [], Bootstrap, [ALONE_FLAG, QUORUM_FLAG], elapsed=0.0
    ),
    "alone, contacted": DecisionCase(EMPTY, [running_peer(1)], Rejoin, [ALONE_FLAG]),
    "alone, contacted by a member that then fails": DecisionCase(
        EMPTY, [unreachable_peer(1)], Wait, [ALONE_FLAG], text="restart this member"
    ),
    "alone, contacted by an unrelated cluster": DecisionCase(
        EMPTY, [running_peer(1, WITHOUT_M3)], Bootstrap, [ALONE_FLAG]
    ),
    "contacted by another cluster than that of the flags": DecisionCase(
        EMPTY, [waiting_peer(1), waiting_peer(2), running_peer(7, cluster_id=1)], Bootstrap
    ),
    "alone, removed while waiting": DecisionCase(
        EMPTY,
        [replace(running_peer(1, WITHOUT_M3), ever_listed_local_member=True)],
        Rejoin,
        [ALONE_FLAG],
    ),
    "contacted by later members of its cluster": DecisionCase(
        EMPTY, [unreachable_peer(1), unreachable_peer(2), running_peer(7)], Rejoin
    ),
    # An initial member that starts after others.
    "late, all respond": DecisionCase(
        EMPTY, [running_peer(1, M3_LATE), running_peer(2, M3_LATE)], Bootstrap, member_id=M3
    ),
    "late, keys were written": DecisionCase(
        EMPTY, [running_peer(1, M3_LATE, revision=2), running_peer(2, M3_LATE)], Rejoin
    ),
    "late, a lagging peer is not trusted": DecisionCase(
        EMPTY, [running_peer(1, M3_LATE), unreachable_peer(2)], Rejoin
    ),
    "late, peers disagree": DecisionCase(
        EMPTY, [running_peer(1, M3_LATE), running_peer(2)], Rejoin
    ),
    "late, no leader is elected yet": DecisionCase(
        EMPTY, [running_peer(1, NONE_STARTED), unreachable_peer(2)], Wait
    ),
    "late, others were restored": DecisionCase(
        EMPTY, [running_peer(n, NONE_STARTED, CONFLICTS) for n in (1, 2)], Rejoin
    ),
    "late, another cluster ID": DecisionCase(
        EMPTY, [running_peer(n, NONE_STARTED, cluster_id=1) for n in (1, 2)], Rejoin
    ),
    "late, one empty": DecisionCase(EMPTY, [running_peer(1, M3_LATE), waiting_peer(2)], Bootstrap),
    "late, quorum flag": DecisionCase(EMPTY, [running_peer(1, INITIAL)], Bootstrap, [QUORUM_FLAG]),
    "late, one omits it": DecisionCase(
        EMPTY, [running_peer(1, ()), running_peer(2, M3_LATE)], Rejoin
    ),
    # A member that has lost its data.
    "lost, existing": DecisionCase(
        EMPTY,
        [running_peer(7, cluster_id=1)],
        Rejoin,
        [EXISTING_FLAG, FOUR_MEMBERS_FLAG],
        elapsed=0,
    ),
    "lost, manual, a peer lags": DecisionCase(
        EMPTY,
        [running_peer(1, M3_LATE), running_peer(2)],
        Refuse,
        [NO_AUTO_REJOIN_FLAG, FOUR_MEMBERS_FLAG],
        text="bootstrapped",
    ),
    "lost, renamed, same flags": DecisionCase(EMPTY, [running_peer(1, OTHER_NAME)], Rejoin),
    "unlisted": DecisionCase(EMPTY, [running_peer(1, (), cluster_id=1)], Rejoin, elapsed=0),
    "unlisted, no quorum": DecisionCase(EMPTY, [running_peer(1, (), code=pb.NO_QUORUM)], Wait),
    "lost, leader declines": DecisionCase(EMPTY, [BUSY_LEADER, running_peer(7)], Rejoin),
    "lost, a contact omits it": DecisionCase(EMPTY, [BUSY_LEADER, running_peer(7, ())], Wait),
    "lost": DecisionCase(EMPTY, [running_peer(1), waiting_peer(2)], Rejoin),
    "lost, granted": DecisionCase(
        EMPTY, [running_peer(1, code=pb.GRANTED), unreachable_peer(2)], Join, member_id=77
    ),
    "lost, first declines": DecisionCase(
        EMPTY, [running_peer(1, code=pb.NO_QUORUM), running_peer(2)], Rejoin
    ),
    "lost, no quorum": DecisionCase(
        EMPTY, [running_peer(1, code=pb.NO_QUORUM), waiting_peer(2)], Wait, text="resolve"
    ),
    "lost, manual": DecisionCase(
        EMPTY,
        [running_peer(1)],
        Refuse,
        [NO_AUTO_REJOIN_FLAG],
        text=f"member {M3:x} has already been bootstrapped",
    ),
    "lost, manual, existing": DecisionCase(
        EMPTY,
        [running_peer(1)],
        Refuse,
        [NO_AUTO_REJOIN_FLAG, EXISTING_FLAG],
        text="already been bootstrapped",
    ),
    "lost, peers are manual": DecisionCase(
        EMPTY, [running_peer(1, code=pb.DISABLED)], Refuse, text="bootstrapped"
    ),
    "removed": DecisionCase(
        EMPTY, [running_peer(1, WITHOUT_M3, code=pb.NO_SUCH_MEMBER)], Refuse, text="--join"
    ),
    "lost, a stray member denies it": DecisionCase(
        EMPTY,
        [running_peer(1, STARTED[:1], code=pb.NO_SUCH_MEMBER), running_peer(2, code=pb.NO_QUORUM)],
        Wait,
    ),
    # etcd's `member add`.
    "added": DecisionCase(EMPTY, [running_peer(1, M3_ADDED)], Rejoin, [EXISTING_FLAG]),
    "added, manual": DecisionCase(
        EMPTY, [running_peer(1, M3_ADDED)], Join, [EXISTING_FLAG, NO_AUTO_REJOIN_FLAG], member_id=77
    ),
    "added as second voter": DecisionCase(
        EMPTY,
        [running_peer(1, M3_ADDED[::2])],
        Join,
        [EXISTING_FLAG, TWO_MEMBERS_FLAG],
        member_id=77,
    ),
    "added, state new, wrong flags": DecisionCase(
        EMPTY, [running_peer(1, M3_ADDED)], Join, [FOUR_MEMBERS_FLAG, NO_AUTO_REJOIN_FLAG]
    ),
    "added automatically": DecisionCase(EMPTY, [running_peer(1, M3_REPLACED)], Rejoin),
    "added, peer lags": DecisionCase(
        EMPTY, [running_peer(1, WITHOUT_M3)], Wait, [EXISTING_FLAG], elapsed=1
    ),
    "existing, unlisted": DecisionCase(EMPTY, [FOREIGN_PEER], Rejoin, [EXISTING_FLAG, QUORUM_FLAG]),
    "existing, down": DecisionCase(EMPTY, [unreachable_peer(1)], Refuse, [EXISTING_FLAG], 0),
    "existing, too slow": DecisionCase(
        EMPTY, [unreachable_peer(1, ProbeOutcome.TIMED_OUT)], Refuse, [EXISTING_FLAG], elapsed=10
    ),
    "existing, slow": DecisionCase(
        EMPTY, [unreachable_peer(1, ProbeOutcome.TIMED_OUT)], Wait, [EXISTING_FLAG], elapsed=3
    ),
    "existing, unreachable": DecisionCase(
        EMPTY,
        [waiting_peer(1), waiting_peer(2)],
        Refuse,
        [EXISTING_FLAG],
        text="cannot fetch cluster info from peer urls: "
        "could not retrieve cluster information from the given URLs",
    ),
    "existing, wrong count": DecisionCase(
        EMPTY,
        [running_peer(1, ETCD_ORDER)],
        Refuse,
        [EXISTING_FLAG, NO_AUTO_REJOIN_FLAG, FOUR_MEMBERS_FLAG],
        text=ETCD_VALIDATION_ERROR_PREFIX + "member count is unequal",
    ),
    "existing, wrong URL": DecisionCase(
        EMPTY,
        [running_peer(1, ETCD_ORDER)],
        Refuse,
        [EXISTING_FLAG, NO_AUTO_REJOIN_FLAG, OTHER_URL_FLAG],
        text=(
            f"{ETCD_VALIDATION_ERROR_PREFIX}PeerURLs: no match found for existing member ({M2:x}, "
            f"[{url(2)}]), "
            f'last resolver error (resolved urls: "{url(2)}" != "{url(4)}")'
        ),
    ),
    "added, wrong flags, manual": DecisionCase(
        EMPTY,
        [running_peer(1, M3_ADDED[::2])],
        Refuse,
        [EXISTING_FLAG, FOUR_MEMBERS_FLAG, NO_AUTO_REJOIN_FLAG],
    ),
    "added, wrong flags, by a cluster that they do not name": DecisionCase(
        EMPTY, [running_peer(2, M3_ADDED)], Refuse, [EXISTING_FLAG, OTHER_URL_FLAG]
    ),
    "added, flags name a removed member": DecisionCase(
        EMPTY, [running_peer(1, M3_ADDED)], Rejoin, [EXISTING_FLAG, FOUR_MEMBERS_FLAG]
    ),
    "added, flags omit a member": DecisionCase(
        EMPTY, [running_peer(1, M3_ADDED)], Rejoin, [EXISTING_FLAG, TWO_MEMBERS_FLAG]
    ),
    "existing, not added": DecisionCase(
        EMPTY,
        [running_peer(1, WITHOUT_M3, code=pb.NO_SUCH_MEMBER)],
        Refuse,
        [EXISTING_FLAG],
        text="run `rusd ctl member add` first",
    ),
    # A voter that the quorum needs.
    "needed, beside a learner": DecisionCase(
        EMPTY, [witness(n, NEW_SECOND_VOTER) for n in (1, 2)], Join, [EXISTING_FLAG]
    ),
    "needed, only a learner responds": DecisionCase(
        EMPTY, [unreachable_peer(1), witness(2, NEW_SECOND_VOTER)], Wait, [EXISTING_FLAG]
    ),
    "needed, one down": DecisionCase(
        EMPTY,
        [witness(1, NEW_VOTER), unreachable_peer(2)],
        Wait,
        [EXISTING_FLAG],
        text=f"until {url(2)} confirms that it is new",
    ),
    "needed, one down, --join": DecisionCase(
        EMPTY, [witness(1, NEW_VOTER)], Wait, [JOIN], text="`rusd --force-new-cluster`"
    ),
    "needed, all respond, --join": DecisionCase(EMPTY, BOTH_WITNESSES, Join, [JOIN], member_id=77),
    "needed, only a read replica responds": DecisionCase(
        EMPTY, [unreachable_peer(1), witness(2, BESIDE_REPLICA)], Wait, [EXISTING_FLAG]
    ),
    "needed, beside a read replica": DecisionCase(
        EMPTY, [running_peer(1, BESIDE_REPLICA, member_id=M1)], Join, [EXISTING_FLAG]
    ),
    "needed, a voter has no auto-rejoin": DecisionCase(
        EMPTY,
        [running_peer(1, INITIAL, code=pb.DISABLED, member_id=M1), waiting_peer(2)],
        Wait,
        [JOIN],
    ),
    "needed, a voter has another disk": DecisionCase(
        EMPTY, [replace(witness(2, INITIAL), urls=(url(1),)), waiting_peer(2)], Wait, [JOIN]
    ),
    "needed, a learner lags": DecisionCase(
        EMPTY, [witness(2, (), False), witness(1, NEW_SECOND_VOTER)], Join, [EXISTING_FLAG]
    ),
    "needed, has started": DecisionCase(EMPTY, [witness(n, STARTED) for n in (1, 2)], Wait, [JOIN]),
    "not needed, the others are electing a leader": DecisionCase(
        EMPTY, [witness(n, NEW_VOTER) for n in (1, 2)], Wait, [JOIN], text="to elect a leader"
    ),
    "needed, state new": DecisionCase(EMPTY, BOTH_WITNESSES, Wait),
    "needed, had data": DecisionCase(QUARANTINED, BOTH_WITNESSES, Wait, [EXISTING_FLAG]),
    "needed, a log shows that it ran": DecisionCase(
        EMPTY, [witness(1, INITIAL, False), waiting_peer(2)], Wait, [EXISTING_FLAG]
    ),
    "needed, a later member knows that it ran": DecisionCase(
        EMPTY, [*BOTH_WITNESSES, running_peer(7, code=pb.NO_QUORUM)], Wait, [EXISTING_FLAG]
    ),
    "needed, a member without auto-rejoin knows that it ran": DecisionCase(
        EMPTY, [*BOTH_WITNESSES, running_peer(7, code=pb.DISABLED)], Wait, [EXISTING_FLAG]
    ),
    "needed, a voter is corrupt": DecisionCase(
        EMPTY, [witness(1, NEW_VOTER), waiting_peer(2, pb.RETIRED)], Wait, [EXISTING_FLAG]
    ),
    "needed, a running voter is corrupt": DecisionCase(
        EMPTY,
        [witness(1, INITIAL, is_corrupt=True), waiting_peer(2)],
        Wait,
        [EXISTING_FLAG],
    ),
    "needed, a learner's log shows that it ran": DecisionCase(
        EMPTY, [witness(n, NEW_SECOND_VOTER, n == 1) for n in (1, 2)], Wait, [EXISTING_FLAG]
    ),
    "needed, a learner has no auto-rejoin": DecisionCase(
        EMPTY,
        [witness(1, NEW_SECOND_VOTER), running_peer(2, NEW_SECOND_VOTER, code=pb.DISABLED)],
        Join,
        [EXISTING_FLAG],
    ),
    "needed, an empty peer lists the initial members": DecisionCase(
        EMPTY,
        [
            *BOTH_WITNESSES,
            replace(waiting_peer(7), listed_local_member=INITIAL[2]),
        ],
        Join,
        [EXISTING_FLAG],
    ),
    "needed, a voter lost its data": DecisionCase(
        EMPTY, [witness(1, NEW_VOTER), waiting_peer(2)], Wait, [EXISTING_FLAG]
    ),
    "a learner is not needed": DecisionCase(EMPTY, [witness(1, M3_ADDED)], Wait, [EXISTING_FLAG]),
    "existing, initial member, all respond": DecisionCase(
        EMPTY, [witness(1, INITIAL), waiting_peer(2)], Join, [EXISTING_FLAG], member_id=M3
    ),
    "existing, initial member, one down": DecisionCase(
        EMPTY, [witness(1, INITIAL), unreachable_peer(2)], Wait, [EXISTING_FLAG]
    ),
    "existing, others are about to bootstrap": DecisionCase(
        EMPTY, [replace(waiting_peer(1), ever_listed_local_member=True)], Wait, [EXISTING_FLAG]
    ),
    "existing, unrelated members are about to bootstrap": DecisionCase(
        EMPTY, [replace(waiting_peer(7), ever_listed_local_member=True)], Refuse, [EXISTING_FLAG]
    ),
    # A reused address.
    "reused, another name": DecisionCase(
        EMPTY, [running_peer(1, OTHER_NAME)], Wait, [ALONE_FLAG], text="member remove"
    ),
    "reused, another token": DecisionCase(
        EMPTY, [running_peer(1)], Wait, [ALONE_FLAG, OTHER_TOKEN_FLAG], text="member remove"
    ),
    "reused, flags name a member": DecisionCase(
        EMPTY, [running_peer(1, OTHER_NAME)], Wait, [OTHER_TOKEN_FLAG], text="member remove"
    ),
    "lost, cluster was restored with another token": DecisionCase(
        EMPTY, [running_peer(1)], Rejoin, [OTHER_TOKEN_FLAG]
    ),
    "all lost, renamed, a later member has the data": DecisionCase(
        EMPTY, [waiting_peer(1), waiting_peer(2), running_peer(7, OTHER_NAME)], Wait, text="--join"
    ),
    "lost, renamed": DecisionCase(EMPTY, [running_peer(1, OTHER_NAME)], Rejoin, [JOIN]),
    "lost, --join names a dead member": DecisionCase(
        EMPTY, [unreachable_peer(7), running_peer(1)], Rejoin, [JOIN_UNKNOWN]
    ),
    "reused, --join names another cluster": DecisionCase(
        EMPTY,
        [running_peer(7, (), cluster_id=1, has_leader=True), running_peer(1)],
        AddMember,
        [JOIN_UNKNOWN],
    ),
    "reused, cluster of --join is down": DecisionCase(
        EMPTY, [unreachable_peer(7), running_peer(1, OTHER_NAME)], Wait, [JOIN_UNKNOWN]
    ),
    "reused, existing cluster is down": DecisionCase(
        EMPTY, [unreachable_peer(1), running_peer(7, OTHER_NAME)], Refuse, [EXISTING_FLAG]
    ),
    # --join.
    "join, unreachable": DecisionCase(EMPTY, [unreachable_peer(1)], Wait, [JOIN]),
    "join, peer is empty": DecisionCase(EMPTY, [waiting_peer(1)], Wait, [JOIN]),
    "join, new": DecisionCase(EMPTY, [running_peer(1, WITHOUT_M3)], AddMember, [JOIN]),
    "join, removed": DecisionCase(
        EMPTY, [running_peer(1, code=pb.NO_SUCH_MEMBER)], AddMember, [JOIN]
    ),
    "join, contacted": DecisionCase(EMPTY, [running_peer(7, cluster_id=1)], Rejoin, [JOIN]),
    "join, single-member data, same history": DecisionCase(SOLO, [running_peer(1)], Resume, [JOIN]),
    "join, read replica, a voter's data": DecisionCase(
        ACTIVE, [], Refuse, [JOIN, "--read-replica"]
    ),
    "join, own data, URL is reused": DecisionCase(ACTIVE, [FOREIGN_PEER], Resume, [JOIN]),
    "join, quorum flag": DecisionCase(EMPTY, [FOREIGN_PEER], AddMember, [JOIN, QUORUM_FLAG]),
    "join, lost": DecisionCase(EMPTY, [running_peer(1)], Rejoin, [JOIN]),
    "join, lost, manual": DecisionCase(
        EMPTY, [running_peer(1)], Refuse, [JOIN, NO_AUTO_REJOIN_FLAG]
    ),
    "join, own data": DecisionCase(ACTIVE, [], Resume, [JOIN]),
    "join, own data, unknown URL is down": DecisionCase(
        ACTIVE, [unreachable_peer(7)], Resume, [JOIN_UNKNOWN]
    ),
    "join, own data, unknown URL": DecisionCase(ACTIVE, [running_peer(7)], Resume, [JOIN_UNKNOWN]),
    "join, data of another cluster": DecisionCase(
        ACTIVE, [running_peer(7, comparison=CONFLICTS, cluster_id=1)], Refuse, [JOIN_UNKNOWN]
    ),
    "join, own data, one URL is of another cluster": DecisionCase(
        ACTIVE,
        [
            running_peer(7, comparison=CONFLICTS, cluster_id=1),
            running_peer(8, comparison=HistoryComparison.UNKNOWN),
        ],
        Resume,
        [f"{JOIN_UNKNOWN},{url(8)}"],
    ),
    "join, read replica, new": DecisionCase(
        EMPTY, [running_peer(1, WITHOUT_M3)], AddMember, [JOIN, "--read-replica"]
    ),
    "join, read replica, lost": DecisionCase(
        EMPTY, [running_peer(1, M3_REPLICA)], Rejoin, [JOIN, "--read-replica"]
    ),
    "join, single-member data": DecisionCase(
        SOLO, [running_peer(1, comparison=CONFLICTS)], Refuse, [JOIN]
    ),
    "join, single-member data, same ID": DecisionCase(
        SOLO, [running_peer(1, comparison=CONFLICTS, cluster_id=5)], Refuse, [JOIN]
    ),
    "join, single-member data, unreachable": DecisionCase(
        SOLO, [unreachable_peer(1)], Wait, [JOIN]
    ),
    "join, names only itself": DecisionCase(SOLO, [], Resume, [f"--join={url(3)}"]),
    "join, read replica, no member list yet": DecisionCase(
        replace(ACTIVE, summary=replace(DATA, own_urls=())), [], Resume, [JOIN, "--read-replica"]
    ),
    "join, read replica, listed by an empty peer": DecisionCase(
        EMPTY,
        [replace(waiting_peer(1), listed_local_member=INITIAL[2])],
        Wait,
        [JOIN, "--read-replica"],
    ),
    "join, client URL, contacted by another cluster": DecisionCase(
        EMPTY,
        [replace(FOREIGN_PEER, outcome=ProbeOutcome.LISTED), running_peer(7)],
        AddMember,
        [JOIN],
    ),
    "join, lost, leader declines": DecisionCase(
        EMPTY, [BUSY_LEADER, running_peer(7, ())], Rejoin, [JOIN]
    ),
    # Existing data.
    "active": DecisionCase(ACTIVE, [], Resume),
    "restored, all the same": DecisionCase(
        RESTORED, [waiting_peer(1, pb.RESTORED, COVERS), running_peer(2, NONE_STARTED)], Resume
    ),
    "shrunk to one": DecisionCase(SOLO, [], Resume),
    "restored alone": DecisionCase(RESTORED_SOLO, [], Resume, [ALONE_FLAG]),
    "restored alone, flags name others": DecisionCase(RESTORED_SOLO, [], Wait, [QUORUM_FLAG]),
    "restored alone, flags name one": DecisionCase(RESTORED_SOLO, [], Wait, [TWO_MEMBERS_FLAG]),
    "restored alone, --join": DecisionCase(RESTORED_SOLO, [], Wait, [ALONE_FLAG, JOIN]),
    "restored alone, --join names itself": DecisionCase(
        RESTORED_SOLO, [], Resume, [ALONE_FLAG, f"--join={url(3)}"]
    ),
    "restored alone, discovery": DecisionCase(
        RESTORED_SOLO, [], Wait, ["--initial-cluster=", "--discovery-srv=example.com"]
    ),
    "restored, one down": DecisionCase(
        RESTORED, [waiting_peer(1, pb.RESTORED, COVERS), unreachable_peer(2)], Wait
    ),
    "restored, one empty": DecisionCase(
        RESTORED, [waiting_peer(1, pb.RESTORED, COVERS), waiting_peer(2)], Wait
    ),
    "restored, quorum flag": DecisionCase(
        RESTORED, [waiting_peer(1, pb.RESTORED, COVERS), unreachable_peer(2)], Resume, [QUORUM_FLAG]
    ),
    "restored, quorum flag, one empty": DecisionCase(
        RESTORED, [waiting_peer(1, pb.RESTORED, COVERS), waiting_peer(2)], Resume, [QUORUM_FLAG]
    ),
    "restored, cluster serves": DecisionCase(
        RESTORED, [running_peer(1, M3_LATE, has_leader=True), unreachable_peer(2)], Resume
    ),
    "restored again": DecisionCase(
        RESTORED, [running_peer(1), running_peer(2, NONE_STARTED)], Reclassify
    ),
    "restored again, replaced since": DecisionCase(
        RESTORED,
        [running_peer(1, M3_ADDED, has_leader=True), unreachable_peer(2)],
        Reclassify,
    ),
    "restored, another snapshot": DecisionCase(
        RESTORED,
        [waiting_peer(1, pb.RESTORED, COVERS), waiting_peer(2, pb.RESTORED, CONFLICTS)],
        Wait,
        [QUORUM_FLAG],
        text="has other data",
    ),
    "restored, beside live data": DecisionCase(
        RESTORED, [running_peer(n, comparison=CONFLICTS, has_leader=True) for n in (1, 2)], Wait
    ),
    # Replacing data.
    "corrupt, verified copy": DecisionCase(CORRUPT, [running_peer(1, is_verified=True)], Rejoin),
    "corrupt, granted": DecisionCase(
        CORRUPT, [running_peer(1, code=pb.GRANTED)], Join, member_id=77
    ),
    "corrupt, copy not verified": DecisionCase(CORRUPT, [running_peer(1)], Wait, text="bad block"),
    "corrupt, copy is behind": DecisionCase(
        CORRUPT, [running_peer(1, comparison=BEHIND, is_verified=True)], Wait
    ),
    "corrupt, copy conflicts": DecisionCase(
        CORRUPT, [running_peer(1, comparison=CONFLICTS, is_verified=True)], Wait
    ),
    "corrupt, no quorum": DecisionCase(
        CORRUPT, [running_peer(1, code=pb.NO_QUORUM, is_verified=True)], Wait
    ),
    "corrupt, removed": DecisionCase(
        CORRUPT, [running_peer(1, code=pb.NO_SUCH_MEMBER, is_verified=True)], Refuse
    ),
    "corrupt, manual": DecisionCase(
        CORRUPT, [running_peer(1, is_verified=True)], Refuse, [NO_AUTO_REJOIN_FLAG]
    ),
    "corrupt, only member": DecisionCase(replace(CORRUPT, summary=SOLO_DATA), [], Refuse),
    "corrupt, epoch unreadable": DecisionCase(
        replace(CORRUPT, summary=replace(DATA, position=Position(9))),
        [running_peer(1, is_verified=True)],
        Refuse,
        text="no identity",
    ),
    "corrupt again": DecisionCase(
        replace(CORRUPT, previous_quarantine_dir=Path("quarantine-1")),
        [running_peer(1, is_verified=True)],
        Refuse,
        text="move quarantine-1 away",
    ),
    "stale, verified copy": DecisionCase(STALE, [running_peer(1, is_verified=True)], Rejoin),
    "stale, copy conflicts": DecisionCase(
        STALE, [running_peer(1, comparison=CONFLICTS, is_verified=True)], Wait
    ),
    "superseded": DecisionCase(
        SUPERSEDED,
        [running_peer(1, comparison=CONFLICTS, superseded=[DECISION])],
        Rejoin,
        [NO_AUTO_REJOIN_FLAG],
    ),
    "superseded, only the rejected side responds": DecisionCase(
        replace(SUPERSEDED, summary=replace(DATA, peers=DATA.peers[:1])), [running_peer(2)], Wait
    ),
    "superseded, the decision has ended": DecisionCase(SUPERSEDED, [running_peer(2)], Reinspect),
    # Machines from `rusd init` and `rusd join`.
    "first machine": DecisionCase(on_machine(EMPTY, FIRST), [], Bootstrap, [ALONE_FLAG], 0.0),
    "only machine has lost its data": DecisionCase(
        on_machine(EMPTY, SOLE), [], Wait, [ALONE_FLAG], text="only member"
    ),
    "machine has lost its data, others down": DecisionCase(
        on_machine(EMPTY), [unreachable_peer(1)], Wait, text="Start the others"
    ),
    "machine has lost its data": DecisionCase(on_machine(EMPTY), [running_peer(1)], Rejoin),
    "machine gets its slot": DecisionCase(
        on_machine(EMPTY, JOINING), [running_peer(1, M3_ADDED, code=pb.GRANTED)], Join
    ),
    "joining machine, others down": DecisionCase(
        on_machine(EMPTY, JOINING), [unreachable_peer(1)], Wait, text="cannot join yet"
    ),
    "unlisted machine asks the quorum": DecisionCase(
        on_machine(EMPTY), [running_peer(1, WITHOUT_M3)], Rejoin
    ),
    "unlisted machine, no quorum": DecisionCase(
        on_machine(EMPTY), [running_peer(1, WITHOUT_M3, code=pb.NO_QUORUM)], Wait
    ),
    "removed machine without data": DecisionCase(
        on_machine(EMPTY), [running_peer(1, WITHOUT_M3, code=pb.NO_SUCH_MEMBER)], Retire
    ),
    "machine removed before its first start": DecisionCase(
        on_machine(EMPTY, JOINING), [running_peer(1, WITHOUT_M3, code=pb.NO_SUCH_MEMBER)], Retire
    ),
    "removed machine with corrupt data": DecisionCase(
        on_machine(CORRUPT),
        [running_peer(1, WITHOUT_M3, code=pb.NO_SUCH_MEMBER, is_verified=True)],
        Retire,
    ),
    "machine has lost its data while it moved": DecisionCase(
        on_machine(EMPTY),
        [running_peer(1, (*WITHOUT_M3, member(M3, 7)), code=pb.NO_SUCH_MEMBER)],
        Wait,
        text=f"member update --peer-urls={url(3)} {M3:x}",
    ),
    "retired machine": DecisionCase(on_machine(ACTIVE, RETIRED), [], Retire),
    "retired machine, forced": DecisionCase(on_machine(FORCED, RETIRED), [], Retire),
    "new machine": DecisionCase(on_machine(EMPTY, MachineRecord()), [], Refuse, text="rusd join"),
    "machine with its data": DecisionCase(on_machine(ACTIVE), [], Resume),
    "machine with foreign data": DecisionCase(on_machine(SOLO), [], Refuse, text="another cluster"),
    "machine with foreign data, forced": DecisionCase(
        on_machine(replace(SOLO, force=Force.REQUESTED)), [], Resume
    ),
    "machine with data from its first day": DecisionCase(
        on_machine(replace(ACTIVE, predates_machine=True)), [], Reclassify
    ),
    "machine restored alone": DecisionCase(
        on_machine(RESTORED_SOLO), [], Wait, [ALONE_FLAG], text="has other members"
    ),
    "only machine restored": DecisionCase(
        on_machine(RESTORED_SOLO, SOLE), [], Resume, [ALONE_FLAG]
    ),
    "invited": DecisionCase(
        EMPTY,
        [running_peer(1, STARTED[:1], superseded=[DECISION])],
        Rejoin,
        [JOIN, NO_AUTO_REJOIN_FLAG],
    ),
    "invited, the rejected side is not asked": DecisionCase(
        EMPTY,
        [running_peer(1, STARTED[:1], code=pb.TRY_AGAIN, superseded=[DECISION]), running_peer(2)],
        Wait,
    ),
    "invited under another name": DecisionCase(
        EMPTY,
        [
            running_peer(
                1, STARTED[:1], superseded=[pb.Superseded(peer_urls=[url(3)], member=OTHER_NAME[2])]
            )
        ],
        Bootstrap,
        [ALONE_FLAG],
    ),
    "superseded, chosen member is down": DecisionCase(SUPERSEDED, [unreachable_peer(1)], Wait),
    "invited by a stopped member": DecisionCase(
        EMPTY, [running_peer(1, (), superseded=[DECISION], is_stopped=True)], AddMember, [JOIN]
    ),
    "another URL is invited": DecisionCase(
        EMPTY, [running_peer(1, (), superseded=[{"peer_urls": [url(2)]}])], AddMember, [JOIN]
    ),
    # --force-new-cluster, and the cluster's role.
    "forced": DecisionCase(FORCED, [], Resume),
    "forced before its first snapshot": DecisionCase(
        replace(FORCED, summary=replace(DATA, position=Position())), [], Refuse
    ),
    "forced after its removal": DecisionCase(
        replace(FORCED, summary=replace(DATA, own_urls=())), [], Refuse
    ),
    "spent, on a copy": DecisionCase(replace(ACTIVE, force=Force.COPIED), [], Refuse),
    "spent, sole voter": DecisionCase(replace(SPENT, other_voters=()), [], Resume),
    "spent, a voter responds": DecisionCase(SPENT, [unreachable_peer(1), running_peer(2)], Resume),
    "spent, no voter responds": DecisionCase(
        SPENT, [unreachable_peer(1), unreachable_peer(2)], Wait
    ),
    "spent, the only other voter is late": DecisionCase(
        SPENT_PAIR, [unreachable_peer(1)], Wait, elapsed=14.0
    ),
    "spent, the only other voter is lost": DecisionCase(SPENT_PAIR, [unreachable_peer(1)], Wait),
    "standby without its extension": DecisionCase(
        replace(ACTIVE, is_standby=True), [], Refuse, ["--extensions=console"]
    ),
}
TRANSCRIPT = Path(__file__).with_name("decisions.txt")


def describe(value: Any) -> str:
    """Returns the fields of a fact, a reply or an action that differ from their defaults."""
    if value is DATA:
        return "DATA"
    if isinstance(value, Enum):
        return value.name
    if isinstance(value, Member):
        role = "replica" if value.isReadReplica else "learner" if value.isLearner else "voter"
        return f"{role} {value.ID:x}@{value.peerURLs[0][-1]}{'' if value.clientURLs else ' new'}"
    if isinstance(value, MemberIdentity):
        return f"{describe(value.member)} of cluster {value.cluster_id:x}"
    if isinstance(value, Message):
        shown = [
            (each.name, each.enum_type.values_by_number[item].name if each.enum_type else item)
            for each, item in value.ListFields()
        ]
    elif is_dataclass(value):
        shown = [
            (each.name, getattr(value, each.name))
            for each in fields(value)
            if getattr(value, each.name) != each.default
            and (
                each.default_factory is MISSING
                or getattr(value, each.name) != each.default_factory()
            )
        ]
    elif isinstance(value, Sequence) and not isinstance(value, str | bytes):
        return f"[{', '.join(map(describe, value))}]"
    else:
        return str(value).replace("http://127.0.0.1", "").replace(str(CLUSTER_ID), "own")
    return "{" + " ".join(f"{name}={describe(item)}" for name, item in shown) + "}"


def transcript() -> str:
    lines = []
    for name, row in DECISION_CASES.items():
        action = decide_case(row)
        lines += [
            f"# {name}",
            f"disk  {describe(row.local)}",
            f"flags {describe(row.flags)} after {row.elapsed:g} s",
            *(f"reply {describe(reply)}" for reply in row.replies),
            f"=>    {type(action).__name__} {describe(action)}\n",
        ]
    return "\n".join(lines)


@pytest.mark.medium
def test_decisions_match_the_transcript() -> None:
    """After a deliberate change, run this module with `python -m`, and review the diff."""
    assert transcript() == TRANSCRIPT.read_text()


@pytest.mark.parametrize("name", DECISION_CASES)
@pytest.mark.medium
def test_startup_decision(name: str) -> None:
    row = DECISION_CASES[name]
    action = decide_case(row)
    assert type(action) is row.action, action
    if isinstance(action, Wait | Refuse):
        assert row.text in action.reason
    if isinstance(action, Wait):
        is_routine = action.reason.startswith(("waiting ", "cannot join yet"))
        is_overdue = row.local.force is Force.SPENT and row.elapsed >= 15
        assert action.needs_attention is (is_overdue or not is_routine)
    if isinstance(action, Bootstrap | Join):
        assert action.identity.member not in action.identity.other_members
        assert action.identity.other_members or ALONE_FLAG in row.flags
        assert action.identity.is_joining is isinstance(action, Join)
        assert row.member_id in (0, action.identity.member.ID)


def test_member_without_flags_bootstraps_immediately() -> None:
    assert isinstance(decision.decide_startup_action(Facts(EMPTY, load([], {}))), Bootstrap)


def test_initial_members_agree_with_etcd_on_all_ids() -> None:
    for name, id_ in (("m1", M1), ("m2", M2), ("m3", M3)):
        identity = bootstrap_identity(load([f"--name={name}", f"--initial-cluster={CLUSTER}"], {}))
        assert (identity.cluster_id, identity.member.ID) == (CLUSTER_ID, id_)
        assert identity.member.name == name
        assert {id_, *(other.ID for other in identity.other_members)} == {M1, M2, M3}


def test_member_id_does_not_depend_on_the_order_of_its_urls() -> None:
    one, other = (
        bootstrap_identity(load(["--name=m3", f"--initial-cluster=m3={url(a)},m3={url(b)}"], {}))
        for a, b in ((2, 1), (1, 2))
    )
    assert one == other
    assert list(one.member.peerURLs) == [url(1), url(2)]


@pytest.mark.parametrize("local", [EMPTY, ACTIVE, RESTORED, STALE, CORRUPT])
def test_read_replica_flag_is_rejected_in_place_of_a_voter(local: LocalState) -> None:
    action = decide_case(DecisionCase(local, [running_peer(1)], Refuse, [JOIN, "--read-replica"]))
    assert isinstance(action, Refuse)
    assert f"rusd ctl member remove {M3:x}" in action.reason


@pytest.mark.parametrize(
    ("flags", "text"),
    [((), "needs --join"), ((JOIN, "--force-new-cluster"), "remove --read-replica")],
)
def test_read_replica_flag_is_rejected_where_it_could_start_a_cluster(
    flags: Sequence[str], text: str
) -> None:
    with pytest.raises(ConfigError, match=text):
        load(["--read-replica", *flags], {})


def test_second_voter_joins_without_a_quorum_beside_a_read_replica() -> None:
    replica = member(M2, 2, learner=True)
    replica.isReadReplica = True
    members = (STARTED[0], replica, member(M3, 3, started=False))
    case = DecisionCase(EMPTY, [running_peer(1, members)], Join, [EXISTING_FLAG])
    assert isinstance(decide_case(case), Join)


def test_own_urls_come_from_the_data_or_else_from_the_flags() -> None:
    flags = ["--name=m1", f"--initial-cluster={CLUSTER}", f"--initial-advertise-peer-urls={url(9)}"]
    assert own_peer_urls(STALE, load(flags, {})) == (url(3),)
    assert own_peer_urls(EMPTY, load(flags, {})) == (url(1),)
    for flag in (JOIN, "--name=other"):
        assert own_peer_urls(EMPTY, load([*flags, flag], {})) == (url(9),)


if __name__ == "__main__":
    TRANSCRIPT.write_text(transcript())
