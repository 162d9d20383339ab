"""Each local invariant stops a core whose state a bug has corrupted.

`test_hostile.py` and the simulators show that messages and outdated disks violate none.
"""

from operator import attrgetter

import pytest

from rusd.raft.invariants import InvariantError
from rusd.raft.message import ConfState, Divergence, Entry, MessageKind, Role, Snapshot
from tests.support.raft.network import RaftTestMember, RaftTestNetwork, add_learner

LEADER = 1
FOLLOWER = 2
CANDIDATE = 3


@pytest.fixture
def net() -> RaftTestNetwork:
    """All have applied entries up to 3, of term 2. Entry 3 is a configuration change."""
    net = RaftTestNetwork()
    net.elect(LEADER).propose_conf_change(add_learner(4))
    net.settle()
    net[CANDIDATE].node.campaign()
    net[CANDIDATE].run()
    return net


def assert_stops(member: RaftTestMember, reason: str) -> None:
    with pytest.raises(InvariantError, match=reason):
        member.node.ready()


@pytest.mark.parametrize(
    ("member", "field", "value", "reason"),
    [
        (FOLLOWER, "log.applied", 0, "compacted <= applied"),
        (FOLLOWER, "log.applied", 4, "applied <= applying"),
        (FOLLOWER, "log.applying", 4, "applying <= commit"),
        (FOLLOWER, "log.last_index", 2, "commit <= last"),
        (FOLLOWER, "log.persisted", 4, "persisted <= persisting"),
        (FOLLOWER, "log.persisting", 4, "persisting <= last"),
        (FOLLOWER, "log.durable_commit", 4, "below the durable one"),
        (FOLLOWER, "log.durable_commit", 2, "before its commit index is durable"),
        (FOLLOWER, "term", 1, "term has decreased"),
        (FOLLOWER, "vote", 3, "vote has changed"),
        (FOLLOWER, "vote", 0, "vote has changed"),
        (FOLLOWER, "role", Role.LEADER, "disagree"),
        (FOLLOWER, "role", Role.CANDIDATE, "not voted for itself"),
        (CANDIDATE, "is_voter", False, "not a voter"),
        (CANDIDATE, "log.applied", 2, "has not applied"),
        (LEADER, "role", Role.FOLLOWER, "disagree"),
        (LEADER, "term", 3, "of an earlier term"),
        (LEADER, "divergence", Divergence(1, 2, 3, is_loss=True), "diverged"),
        (LEADER, "log.persisted", 2, "before their fsync"),
    ],
)
def test_core_stops_on_an_invalid_field(
    net: RaftTestNetwork, member: int, field: str, value: object, reason: str
) -> None:
    owner, _, name = f"_core.{field}".rpartition(".")
    setattr(attrgetter(owner)(net[member].node), name, value)
    assert_stops(net[member], reason)


@pytest.mark.parametrize(
    ("term", "index", "reason"), [(2, 5, "gap"), (1, 4, "decrease"), (3, 4, "future term")]
)
def test_core_stops_before_writing_an_invalid_entry(
    net: RaftTestNetwork, term: int, index: int, reason: str
) -> None:
    net[FOLLOWER].node._core.log.append([Entry(term, index, b"")])
    assert_stops(net[FOLLOWER], reason)


def test_core_stops_if_terms_decrease_within_one_write(net: RaftTestNetwork) -> None:
    net[FOLLOWER].node._core.log.append([Entry(3, 4, b""), Entry(2, 5, b"")])
    assert_stops(net[FOLLOWER], "decrease")


@pytest.mark.parametrize(("match", "next_index"), [(3, 3), (4, 5)])
def test_leader_stops_on_an_invalid_match_index(
    net: RaftTestNetwork, match: int, next_index: int
) -> None:
    progress = net[LEADER].node.progress()[FOLLOWER]
    progress.match = match
    progress.next = next_index
    assert_stops(net[LEADER], "match index")


def test_core_stops_if_its_commit_index_decreases(net: RaftTestNetwork) -> None:
    log = net[FOLLOWER].node._core.log
    for field in ("commit", "durable_commit", "applying", "applied"):
        setattr(log, field, 2)
    assert_stops(net[FOLLOWER], "commit index has decreased")


def test_snapshot_may_cover_a_change_whose_commit_index_is_not_durable() -> None:
    net = RaftTestNetwork()
    net.elect(LEADER)
    net[FOLLOWER].disk_is_slow = True
    net[LEADER].propose_conf_change(add_learner(4))
    net.settle()
    assert (net[FOLLOWER].node.commit, net[FOLLOWER].node.applied) == (3, 2)
    net[FOLLOWER].inject(MessageKind.SNAPSHOT, LEADER, snapshot=Snapshot(9, 2, ConfState((1, 2))))
    assert net[FOLLOWER].node.applied == 9
