"""A member stops if, and only if, a quorum of voters contradicts its summary."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

from rusd.diagnosis.findings import DoctorCheck
from rusd.mvcc.store.errors import CorruptBackendError
from rusd.node.snapshot.staging import UNCONFIRMED_FILE
from rusd.pb import peer_pb2 as pb
from rusd.pb.rpc_pb2 import DeleteRangeRequest, PutRequest
from rusd.peers.handshake import encode_position
from rusd.peers.protocol import PeerMethod
from rusd.peers.typed_rpc import PeerRpc
from rusd.raft.message import Message, MessageKind, Snapshot
from rusd.storage.quarantine import read_corruption_mark
from tests.support.inprocess_cluster import (
    ClusterMember,
    InProcessCluster,
    inprocess_cluster,
    stop_member,
)
from tests.support.inprocess_member import until
from tests.unit.maintenance.testbed import simulated_cluster

DIVERGENCES: dict[str, Callable[[ClusterMember], object]] = {
    "keys": lambda member: member.keyspace.state.keys.remove(b"k"),
    "bytes": lambda member: setattr(member.keyspace.state, "live_bytes", 0),
    "revision": lambda member: setattr(member.keyspace.state, "revision", 9),
    "leases": lambda member: member.applier.lessor.grant(7, 60, 1),
    "auth revision": lambda member: setattr(member.applier.authorizer.store, "revision", 9),
}


@asynccontextmanager
async def cluster_with_a_key(directory: Path) -> AsyncIterator[InProcessCluster]:
    """Yields a cluster that compares only on request, and whose members may fail."""
    async with inprocess_cluster(directory) as cluster:
        for member in cluster:
            member.jobs.summary_checker.stop()
            member.replica.on_failure.pop(0)
        await cluster[1].write(b"k")
        await cluster.wait_until_synced()
        yield cluster


async def stopped_after_comparing(cluster: InProcessCluster) -> list[int]:
    for member in cluster:
        await member.jobs.summary_checker.compare()
    stopped = [each.id for each in cluster if isinstance(each.replica.failure, CorruptBackendError)]
    assert stopped == [each.id for each in cluster if read_corruption_mark(each.directory)]
    return stopped


@pytest.mark.soak_except("auth revision-3")
@pytest.mark.parametrize(("field", "diverged"), [("keys", 1), *((each, 3) for each in DIVERGENCES)])
@pytest.mark.medium
async def test_contradicted_member_stops_even_if_it_leads(
    tmp_path: Path, field: str, diverged: int
) -> None:
    async with cluster_with_a_key(tmp_path) as cluster:
        assert await stopped_after_comparing(cluster) == []
        DIVERGENCES[field](cluster[diverged])
        assert await stopped_after_comparing(cluster) == [diverged]
        assert f"({field} " in str(cluster[diverged].replica.failure)


@pytest.mark.medium
@pytest.mark.parametrize("third", ["unreachable", "different"])
async def test_difference_without_an_agreeing_quorum_is_only_reported(
    tmp_path: Path, third: str
) -> None:
    async with cluster_with_a_key(tmp_path) as cluster:
        DIVERGENCES["keys"](cluster[2])
        if third == "unreachable":
            cluster.isolate(3)
        else:
            DIVERGENCES["bytes"](cluster[3])
        assert await stopped_after_comparing(cluster) == []
        assert "keys 0 there and 1 here" in next(cluster[1].jobs.summary_checker.findings()).message
        await cluster[1].write(b"still writable")


@pytest.mark.medium
async def test_half_of_the_voters_stop_no_member(tmp_path: Path) -> None:
    async with cluster_with_a_key(tmp_path) as cluster:
        cluster[1].consensus.membership_changer._strict_reconfig_check = False
        await cluster[1].consensus.membership_changer.add(["http://127.0.0.1:1"], False)
        await cluster.wait_until_synced()
        DIVERGENCES["keys"](cluster[2])
        assert await stopped_after_comparing(cluster) == []
        assert list(cluster[1].jobs.summary_checker.mismatches) == [2]


@pytest.mark.medium
@pytest.mark.parametrize("has_diverged", [False, True])
async def test_lagging_member_is_compared_at_its_own_index(
    tmp_path: Path, has_diverged: bool
) -> None:
    async with cluster_with_a_key(tmp_path) as cluster:
        cluster[3].stall_apply()
        await cluster[1].write(b"later")
        if has_diverged:
            DIVERGENCES["keys"](cluster[3])
        await cluster[3].jobs.summary_checker.compare()
        assert (cluster[3].replica.failure is not None) == has_diverged


@pytest.mark.medium
async def test_idle_cluster_writes_and_sends_nothing(tmp_path: Path) -> None:
    async with cluster_with_a_key(tmp_path) as cluster:
        before = cluster[1].last_entry
        await stopped_after_comparing(cluster)
        with patch.object(PeerRpc, "ask_all", side_effect=AssertionError):
            await stopped_after_comparing(cluster)
        assert cluster[1].last_entry == before


@pytest.mark.medium
async def test_field_of_a_later_release_is_ignored(tmp_path: Path) -> None:
    async with cluster_with_a_key(tmp_path) as cluster:
        longer = (*cluster[1].applier.summary(), 5)
        with (
            patch.object(cluster[1].jobs.summary_checker, "_summary_at", return_value=longer),
            patch.object(cluster[2].jobs.summary_checker, "_summary_at", return_value=longer),
        ):
            assert await stopped_after_comparing(cluster) == []
            DIVERGENCES["keys"](cluster[3])
            assert await stopped_after_comparing(cluster) == [3]


async def test_member_with_another_history_gets_no_summary(tmp_path: Path) -> None:
    """Its data is not corrupt, and may be the only copy of acknowledged writes."""
    async with cluster_with_a_key(tmp_path) as cluster:
        commit = encode_position(cluster[2].replica.raw.commit_position())
        commit.epoch = b"another"
        request = pb.SummaryRequest(applied_index=commit.index, commit=commit).SerializeToString()
        assert await cluster[2].consensus.peers.call(1, PeerMethod.SUMMARY, request, 30) == b""


@pytest.mark.medium
async def test_copy_is_no_witness_until_every_voter_has_agreed_with_it(tmp_path: Path) -> None:
    async with cluster_with_a_key(tmp_path) as cluster:
        cluster.isolate(3)
        await cluster[1].write(b"missed")
        cluster.heal()
        await cluster.catch_up_by_snapshot(3)
        assert cluster[3].keyspace.installed_snapshots
        DIVERGENCES["keys"](cluster[2])
        assert await stopped_after_comparing(cluster) == []

        await cluster.restart(3, cluster[3].directory)
        links = [(one.peers, other.id) for one in cluster for other in cluster if one is not other]
        await until(lambda: all(peers.active_since(id_) for peers, id_ in links), "connections")
        await cluster.elect(1)
        await cluster.wait_until_synced()
        assert await stopped_after_comparing(cluster) == []

        cluster[2].keyspace.state.keys.add(b"k")
        assert await stopped_after_comparing(cluster) == []
        await until(
            lambda: not (cluster[3].engine.path / UNCONFIRMED_FILE).exists(), "it is recorded"
        )
        DIVERGENCES["keys"](cluster[2])
        assert await stopped_after_comparing(cluster) == [2]


@pytest.mark.medium
async def test_no_snapshot_is_exchanged_until_the_differing_voter_stops(tmp_path: Path) -> None:
    async with cluster_with_a_key(tmp_path) as cluster:
        term = cluster[1].raw_node.term
        offer = Message(
            MessageKind.SNAPSHOT, sender=1, to=2, term=term, snapshot=Snapshot(99, term)
        )
        sides = cluster[1].consensus.snapshot_sender, cluster[2].consensus.snapshot_receiver
        assert all(each.is_wanted(offer) for each in sides)
        assert not sides[1].is_wanted(replace(offer, term=term - 1)), "its sender is deposed"
        with pytest.MonkeyPatch.context() as patched:
            patched.setattr(cluster[1].applier.membership, "removed", {1})
            assert sides[0].is_wanted(offer), "a removal alone is no dispute"
        cluster.isolate(3)
        await cluster[1].write(b"missed")
        assert await cluster[2].read() is None
        DIVERGENCES["keys"](cluster[2])
        assert await stopped_after_comparing(cluster) == []
        assert not any(each.is_wanted(offer) for each in sides)

        await stop_member(cluster.members.pop(2))
        await until(lambda: sides[0].is_wanted(offer), "the leader notices")
        with pytest.MonkeyPatch.context() as patched:
            patched.setattr(cluster[1].applier.membership, "removed", {1})
            assert not sides[0].is_wanted(offer), "its removal would also have disconnected it"
        cluster.heal()
        await cluster.catch_up_by_snapshot(3)
        assert cluster[3].keyspace.installed_snapshots


@pytest.mark.medium
def test_difference_is_logged_once_and_reported_until_the_voter_agrees() -> None:
    with simulated_cluster(2) as bed:
        (other,) = bed.followers
        replica = other.opened.consensus.replica
        bed.put()
        other.opened.storage.keyspace.state.keys.remove(b"k")
        bed.sleep(3)
        expected = [
            f"critical: member {replica.id:x} has other data at index {replica.applied_index} "
            "(keys 0 there and 1 here)"
        ]
        assert bed.findings(DoctorCheck.CHECKSUMS) == expected
        other.machine.paused_until = bed.world.now + 6
        bed.sleep(5)
        assert bed.findings(DoctorCheck.CHECKSUMS) == expected, "silence is no agreement"
        assert len(bed.logged(f"the members' data differs error=member {replica.id:x}")) == 1
        other.opened.storage.keyspace.state.keys.add(b"k")
        bed.wait_for(lambda: not bed.findings(DoctorCheck.CHECKSUMS), "they agree")


@pytest.mark.medium
async def test_comparison_that_a_voter_has_missed_is_repeated(tmp_path: Path) -> None:
    async with cluster_with_a_key(tmp_path) as cluster:
        DIVERGENCES["keys"](cluster[3])
        cluster.isolate(3)
        assert await stopped_after_comparing(cluster) == []
        cluster.heal()
        assert await stopped_after_comparing(cluster) == [3]


@pytest.mark.medium
async def test_copy_is_not_confirmed_while_a_voter_differs(tmp_path: Path) -> None:
    async with cluster_with_a_key(tmp_path) as cluster:
        cluster[3].jobs.summary_checker.record_snapshot()
        DIVERGENCES["keys"](cluster[2])
        for _ in range(2):
            assert await stopped_after_comparing(cluster) == []
        cluster[2].keyspace.state.keys.add(b"k")
        await cluster[3].jobs.summary_checker.compare()
        assert not cluster[3].jobs.summary_checker.is_disputed()


@pytest.mark.medium
def test_stopping_members_compare_nothing() -> None:
    with simulated_cluster(2) as bed:
        for each in bed.members.values():
            each.opened.jobs.stop()
        bed.put()
        bed.member.storage.keyspace.state.keys.remove(b"k")
        bed.sleep(3)
        assert not bed.logged("the members' data differs")


@pytest.mark.medium
def test_half_applied_entry_is_no_difference() -> None:
    with simulated_cluster(3) as bed:
        slow = bed.followers[0]
        keyspace = slow.opened.storage.keyspace
        for number in range(3000):
            request = PutRequest(key=b"%d" % number).SerializeToString()
            bed.leader.call("/etcdserverpb.KV/Put", request, lambda _: None)
        bed.sleep(1)
        for each in bed.members.values():
            each.machine.disk.stalled_until = bed.world.now + 0.2  # so that requests share an entry
        bed.put(5)
        bed.send(DeleteRangeRequest(key=b"0", range_end=b"a"))
        bed.wait_for(lambda: keyspace.consistent_index.requests, "only the puts are applied", 2)
        slow.machine.disk.backend_stalled_until = bed.world.now + 60
        bed.sleep(3)
        assert keyspace.consistent_index.requests
        assert not bed.logged("the members' data differs")
