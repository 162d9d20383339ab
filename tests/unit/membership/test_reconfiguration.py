"""Membership changes are rejected in the same cases as by etcd 3.5.30."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

import pytest

from rusd.membership.promotion import next_promotions
from rusd.membership.reconfiguration import (
    _PROMOTE_ERRORS_BY_NAME,
    MembershipChanger,
)
from rusd.node.errors import (
    BadPeerUrlsError,
    LearnerNotReadyError,
    NoLeaderError,
    NotEnoughStartedError,
    TimedOutError,
    UnhealthyError,
)
from rusd.node.limits import REPLICATION_LIMITS
from rusd.node.proposer import Proposer
from rusd.node.replica import Replica
from rusd.pb.rpc_pb2 import Member
from rusd.peers.errors import PeerCallError
from rusd.peers.protocol import PeerMethod
from rusd.peers.transport import PeerTransport
from rusd.raft.message import Divergence
from rusd.statemachine.membership import (
    MemberAction,
    MemberChange,
    MemberNotFoundError,
    Membership,
    NotLearnerError,
    ReadReplicaPromotionError,
    TooManyLearnersError,
    TooManyReadReplicasError,
)
from tests.support.peers.harness import new_key_ring

if TYPE_CHECKING:
    from tests.support.scripted_peers import ScriptedTestbed

URL = ["http://new:2380"]


def member(id_: int, *, started: bool = True, learner: bool = False) -> Member:
    return Member(
        ID=id_,
        name=f"m{id_}" if started else "",
        peerURLs=[f"http://m{id_}:2380"],
        isLearner=learner,
    )


class ChangerHarness:
    """The membership changer of member 1, with fake connections, leader and replication progress.
    Changes are applied immediately.
    """

    def __init__(
        self, *members: Member, strict: bool = True, max_learners: int = 1, timeout: float = 30.0
    ) -> None:
        self.membership = Membership(77, 1, {each.ID: each for each in members})
        self.loop = asyncio.get_running_loop()
        long_ago = self.loop.time() - REPLICATION_LIMITS.health_interval_s - 1
        self.connected_since: dict[int, float] = {
            each.ID: long_ago for each in members if each.ID != 1
        }
        self.match = {each.ID: 100 for each in members}
        self.replica = SimpleNamespace(
            id=1, leader=1, is_leader=True, raw=SimpleNamespace(term=1, progress=self._progress)
        )
        self.changes: list[MemberChange] = []
        self.may_apply = asyncio.Event()
        self.may_apply.set()
        self.change_lock = asyncio.Lock()
        self.handlers: dict[int, Callable[[int, bytes], Awaitable[bytes]]] = {}
        self.reconfiguration = MembershipChanger(
            feature_level=lambda: 4,
            proposer=cast(Proposer, SimpleNamespace(propose_member_change=self._change)),
            replica=cast(Replica, self.replica),
            membership=self.membership,
            peers=cast(PeerTransport, self),
            keys=new_key_ring(),
            timeout=timeout,
            strict=strict,
            max_learners=max_learners,
        )

    def _progress(self) -> dict[int, Any]:
        return {id_: SimpleNamespace(match=match) for id_, match in self.match.items()}

    async def _change(self, change: MemberChange) -> None:
        assert not self.change_lock.locked(), "two changes at a time"
        self.changes.append(change)
        async with self.change_lock:
            await self.may_apply.wait()
        self.membership.apply(change)

    def active_since(self, id_: int) -> float | None:
        return self.connected_since.get(id_)

    def register_rpc_handler(self, method: int, handler: Any, *, public: bool = False) -> None:
        self.handlers[method] = handler
        assert not public


def expect_error(error: type[Exception] | None) -> AbstractContextManager[object]:
    """Returns a context that expects `error`, or no error if that is None."""
    return nullcontext() if error is None else pytest.raises(error)


@pytest.mark.parametrize(
    ("started", "waiting", "allowed"),
    [(1, 0, True), (1, 1, False), (2, 0, True), (2, 1, False), (3, 0, True), (3, 1, True)],
)
async def test_adding_a_voter_requires_a_started_quorum(
    started: int, waiting: int, allowed: bool
) -> None:
    members = [member(n + 1, started=n < started) for n in range(started + waiting)]
    with expect_error(None if allowed else NotEnoughStartedError):
        await ChangerHarness(*members).reconfiguration.add(URL, False)
    await ChangerHarness(*members).reconfiguration.add(URL, True)
    await ChangerHarness(*members, strict=False).reconfiguration.add(URL, False)


async def test_removal_and_promotion_require_a_started_quorum() -> None:
    cluster = ChangerHarness(member(1), member(2), member(3, started=False))
    with pytest.raises(NotEnoughStartedError):
        await cluster.reconfiguration.remove(2)
    await cluster.reconfiguration.remove(3)
    waiting = [member(2, started=False), member(3, started=False), member(4, learner=True)]
    with pytest.raises(NotEnoughStartedError):
        await ChangerHarness(member(1), *waiting).reconfiguration.promote(4)
    await ChangerHarness(member(1), *waiting, strict=False).reconfiguration.promote(4)
    await ChangerHarness(member(1), *waiting[1:]).reconfiguration.promote(4)


MAX_DOWN_BY_VOTERS = {1: 0, 2: 0, 3: 0, 4: 1, 5: 1}
"""By number of voters: how many may be down when etcd 3.5.30 adds a member or removes a live one.

Measured for each size with `--strict-reconfig-check`, on a cluster that had been up for longer than
the health interval.
"""


@pytest.mark.parametrize(
    ("voters", "down"), [(voters, down) for voters in MAX_DOWN_BY_VOTERS for down in range(voters)]
)
async def test_membership_change_requires_a_connected_quorum(voters: int, down: int) -> None:
    def cluster(strict: bool = True) -> ChangerHarness:
        """A cluster whose last voters are down, and a learner, which does not count."""
        members = [member(n + 1) for n in range(voters)]
        made = ChangerHarness(*members, member(9, learner=True), strict=strict, max_learners=2)
        for id_ in (*range(voters - down + 1, voters + 1), 9):
            del made.connected_since[id_]
        return made

    error = None if down <= MAX_DOWN_BY_VOTERS[voters] else UnhealthyError
    for is_learner in (False, True):
        with expect_error(error):
            await cluster().reconfiguration.add(URL, is_learner)
    if voters == 1:
        return
    for id_ in range(1, voters - down + 1):
        with expect_error(error):
            await cluster().reconfiguration.remove(id_)
    await cluster(strict=False).reconfiguration.remove(1)
    if down:
        # Whether the removal has a quorum shows only when it is proposed.
        await cluster().reconfiguration.remove(voters)


@pytest.mark.parametrize("ago", [0.0, REPLICATION_LIMITS.health_interval_s - 2])
async def test_recently_connected_voter_does_not_count_as_healthy(ago: float) -> None:
    cluster = ChangerHarness(member(1), member(2), member(3))
    cluster.connected_since[3] = cluster.loop.time() - ago
    for change in (cluster.reconfiguration.add(URL, False), cluster.reconfiguration.remove(3)):
        with pytest.raises(UnhealthyError):
            await change


async def test_max_learners_limits_added_learners() -> None:
    cluster = ChangerHarness(member(1), max_learners=3)
    for number in range(3):
        await cluster.reconfiguration.add([f"http://l{number}:1"], True)
    with pytest.raises(TooManyLearnersError):
        await cluster.reconfiguration.add(URL, True)


@pytest.mark.parametrize("strict", [True, False])
async def test_last_voter_cannot_be_removed(strict: bool) -> None:
    cluster = ChangerHarness(member(1), member(4, learner=True), strict=strict)
    with pytest.raises(NotEnoughStartedError):
        await cluster.reconfiguration.remove(1)
    assert [each.ID for each in await cluster.reconfiguration.remove(4)] == [1]


async def test_learner_promotion_requires_90_percent_of_the_log() -> None:
    cluster = ChangerHarness(member(1), member(2), member(4, learner=True))
    for match in (0, 89):
        cluster.match[4] = match
        with pytest.raises(LearnerNotReadyError):
            await cluster.reconfiguration.promote(4)
    cluster.match[4] = 90
    after = await cluster.reconfiguration.promote(4)
    assert [(each.ID, each.isLearner) for each in after] == [(1, False), (2, False), (4, False)]
    assert cluster.reconfiguration.promotion_count == 1


async def test_promote_rpc_requires_the_leader_and_a_valid_id() -> None:
    cluster = ChangerHarness(member(1), member(4, learner=True), timeout=0.2)
    promote = cluster.handlers[PeerMethod.PROMOTE]
    for nonsense in (b"", b"1234567", b"123456789"):
        with pytest.raises(PeerCallError, match="not the id"):
            await promote(2, nonsense)
    cluster.match.clear()
    with pytest.raises(PeerCallError, match="_NotLeaderError"):
        await promote(2, (4).to_bytes(8, "big"))
    cluster.replica.is_leader = False
    cluster.replica.leader = 0
    with pytest.raises(NoLeaderError):
        await cluster.reconfiguration.promote(4)


async def test_membership_changes_are_serialized_and_time_out() -> None:
    cluster = ChangerHarness(member(1), max_learners=9, timeout=0.2)
    cluster.may_apply.clear()
    adding = [cluster.reconfiguration.add([f"http://l{n}:1"], True) for n in range(3)]
    done = await asyncio.gather(*adding, return_exceptions=True)
    assert [type(each) for each in done] == [TimedOutError] * 3
    cluster.may_apply.set()
    await cluster.reconfiguration.add(URL, True)


def test_promotion_errors_keep_the_names_that_peers_send() -> None:
    """The PROMOTE RPC identifies an error by its class name, also between different versions."""
    names = (
        "LearnerNotReady MemberNotFound NotEnoughStarted NotLearner ReadReplicaPromotion TimedOut"
    )
    assert set(_PROMOTE_ERRORS_BY_NAME) == {f"{name}Error" for name in names.split()}


async def test_read_replica_is_never_promoted() -> None:
    """Two voters would take one joining learner at once."""
    harness = ChangerHarness(member(1), member(2))
    replica, _ = await harness.reconfiguration.add_read_replica(URL)
    assert not next_promotions(harness.membership, lambda _: True)
    await harness.reconfiguration.update(replica.ID, ["http://moved:2380"])
    harness.match[replica.ID] = 0
    with pytest.raises(ReadReplicaPromotionError):
        await harness.reconfiguration.promote(replica.ID)
    with pytest.raises(ReadReplicaPromotionError):
        harness.membership.apply(MemberChange(MemberAction.PROMOTE, Member(ID=replica.ID)))


async def test_read_replicas_and_learners_have_separate_limits() -> None:
    harness = ChangerHarness(member(1))
    for number in range(8):
        await harness.reconfiguration.add_read_replica([f"http://replica{number}:2380"])
    with pytest.raises(TooManyReadReplicasError):
        await harness.reconfiguration.add_read_replica(URL)
    await harness.reconfiguration.add(URL, True)


async def test_interrupted_replacement_of_a_read_replica_keeps_the_role() -> None:
    harness = ChangerHarness(member(1))
    replica, _ = await harness.reconfiguration.add_read_replica(URL)
    await harness.reconfiguration.replace(replica)
    assert [each.isLearner for each in harness.membership.read_replicas] == [True]
    removal = harness.changes[1]
    interrupted = ChangerHarness(member(1), replica)
    interrupted.membership.apply(removal)
    joined, _ = await interrupted.reconfiguration.add_joining_learner(URL)
    assert joined.isReadReplica
    resumed = ChangerHarness(member(1), replica)
    resumed.membership.apply(removal)
    assert (await resumed.reconfiguration.replace(replica))[1].isReadReplica


@pytest.mark.medium
def test_replacement_of_a_learner_keeps_its_origin_and_gets_a_new_id(bed: ScriptedTestbed) -> None:
    (process,) = bed.start_cluster(1)
    changer = process.opened.consensus.membership_changer
    membership = process.opened.storage.membership
    for adding in (changer.add(URL, True), changer.add_joining_learner(["http://joins:1"])):
        lost, _ = bed.complete(adding, process)
        members = bed.complete(changer.replace(lost), process)
        (new,) = (each for each in members if each.peerURLs == lost.peerURLs)
        assert new.ID != lost.ID
        assert membership.learner_origin(new) is membership.learner_origin(lost)


async def test_joining_learner_needs_a_healthy_quorum_and_takes_no_other_role() -> None:
    harness = ChangerHarness(member(1), member(2))
    harness.membership.awaiting_replacement = {
        7: Member(isReadReplica=True),
        8: Member(peerURLs=URL),
    }
    assert not (await harness.reconfiguration.add_joining_learner(URL))[0].isReadReplica
    harness.connected_since.clear()
    with pytest.raises(UnhealthyError):
        await harness.reconfiguration.add_joining_learner(["http://other:1"])


@pytest.mark.medium
def test_lagging_or_diverged_member_is_not_healthy(bed: ScriptedTestbed) -> None:
    leader, follower, other = bed.start_cluster(3, "--auto-rejoin=false")
    raw = follower.opened.consensus.raw_node
    is_healthy = leader.opened.consensus.membership_changer.is_healthy
    follower.machine.disk.stalled_until = bed.world.now + 0.5
    for _ in range(3):
        assert bed.accepts_write(leader.name)
    assert not is_healthy(raw.id)
    assert other.opened.consensus.membership_changer.is_healthy(raw.id), "only the leader knows"
    bed.wait_for(lambda: is_healthy(raw.id), "it catches up")
    raw.stop(Divergence(raw.id, leader.opened.consensus.replica.id, raw.commit, is_loss=True))
    assert bed.peer_url(follower.name) in bed.probes_within(1)
    assert not is_healthy(raw.id)


@pytest.mark.medium
@pytest.mark.parametrize("via", ["m1", "m2"])
def test_only_a_joining_learner_that_is_down_for_15_s_is_evicted(
    bed: ScriptedTestbed, via: str
) -> None:
    bed.start_cluster(1)
    bed.join("m2")
    process = bed.members[via]
    changer = process.opened.consensus.membership_changer
    bed.complete(changer.add_replacement(Member(isLearner=True), ["http://manual:1"]), process)
    dead, _ = bed.complete(changer.add_joining_learner(["http://dead:1"]), process)
    for seconds in (14.5, 1):
        with pytest.raises(TooManyLearnersError):
            bed.complete(changer.add_joining_learner(URL), process)
        bed.sleep(seconds)
    bed.complete(changer.add_joining_learner(URL), process)
    assert process.opened.storage.membership.removed == {dead.ID}


async def test_member_is_promoted_only_once_in_a_term() -> None:
    harness = ChangerHarness(member(1), member(4, learner=True))
    harness.may_apply.clear()
    promote = harness.reconfiguration.promote
    results = asyncio.gather(promote(4), promote(4), return_exceptions=True)
    harness.loop.call_soon(harness.may_apply.set)  # after both have started
    assert [type(each) for each in await results] == [list, NotLearnerError]


async def test_update_checks_the_id_before_the_urls() -> None:
    for id_, error in (1, BadPeerUrlsError), (2, MemberNotFoundError):
        with pytest.raises(error):
            await ChangerHarness(member(1)).reconfiguration.update(id_, ["no URL"])
