"""A RocksDB write stall delays writes, but does not block the event loop."""

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from rusd.api import errors
from rusd.node.leadership.ranking import TransferReason
from rusd.node.proposer import ProposalLimits
from rusd.node.read_barrier import ReadScope
from rusd.pb import rpc_pb2 as rpc
from rusd.runtime.steps import Steps
from rusd.statemachine.entry import RequestKind
from tests.support.inprocess_cluster import inprocess_cluster
from tests.support.inprocess_member import ResponseRecorder, RunningMember, running, until
from tests.unit.api.test_full_disk import get_health


@contextmanager
def write_stall(member: RunningMember) -> Iterator[None]:
    """Makes RocksDB stop all writes, as if it had too many level-0 files."""
    member.engine.flush()  # a flush that is already running would end the stall
    table = member.engine.tables.state
    table.set_options({"level0_stop_writes_trigger": "0"})
    try:
        assert table.property_int_value("rocksdb.is-write-stopped")
        yield
    finally:
        table.set_options({"level0_stop_writes_trigger": "240"})


async def test_write_stall_delays_only_writes(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        await member.request(rpc.LeaseGrantRequest(ID=7, TTL=10))
        caller = ResponseRecorder()
        with write_stall(member):
            member.put(caller, 1)
            await until(lambda: member.replica.is_backend_stalled, "the put is committed")
            member.submit(RequestKind.LEASE_GRANT, rpc.LeaseGrantRequest(ID=8, TTL=10), caller, 2)
            await until(lambda: member.replica.write_stall_s > 0.1, "the stall continues")
            assert await member.renew(7) == 10
            await member.consensus.read_barrier.confirm(ReadScope.LIVENESS)
            assert (await member.request(rpc.RangeRequest(key=b"k"))).count == 0
            assert (caller.responses, member.proposer.queued[0]) == ({}, 1)
        for tag in (1, 2):
            assert isinstance(await caller.wait_response(tag), bytes)


@pytest.mark.parametrize("earlier_steps", [0, 3])
async def test_write_stall_pauses_a_large_entry(tmp_path: Path, earlier_steps: int) -> None:
    def delete_slowly(_: Any) -> Steps[tuple[int, bytes]]:
        for _ in range(earlier_steps):
            yield None
        stall.enter_context(write_stall(member))
        yield None
        return 1, b""

    async with running(tmp_path) as member:
        member.applier.handlers[RequestKind.DELETE_RANGE] = delete_slowly
        with ExitStack() as stall:
            deletion = asyncio.ensure_future(member.request(rpc.DeleteRangeRequest(key=b"k")))
            await until(lambda: member.replica.is_backend_stalled, "the entry pauses")
        assert isinstance(await deletion, rpc.DeleteRangeResponse)


@pytest.mark.medium
async def test_write_stall_pauses_physical_compaction(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        keyspace = member.keyspace
        await member.request_all(*[rpc.PutRequest(key=b"k")] * 2000)
        await member.request(rpc.CompactionRequest(revision=keyspace.revision))
        with write_stall(member):
            member.put(ResponseRecorder(), 1)
            await until(lambda: member.replica.write_stall_s > 0.1, "the stall continues")
            assert keyspace.physically_compacted_revision < keyspace.compacted_revision
        await until(
            lambda: keyspace.physically_compacted_revision == keyspace.compacted_revision,
            "the compaction finishes",
        )


@pytest.mark.medium
async def test_stalled_leader_renews_leases_but_passes_no_revocation(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path) as cluster:
        leader = cluster[1]
        await leader.grant(7, 10)
        with write_stall(leader):
            await cluster[2].write(b"k")
            assert await cluster[2].renew(7) == 10
            await cluster[2].request(rpc.LeaseRevokeRequest(ID=7))
            renewal = asyncio.ensure_future(leader.renew(7))
            batcher = leader.consensus.read_index
            await until(lambda: batcher._reads_awaiting_apply or renewal.done(), "a round")
            await cluster[2].write(b"k")
        assert await renewal == 0


@pytest.mark.medium
async def test_stalled_follower_bounds_its_backlog_and_catches_up(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path) as cluster:
        leader = cluster[1]
        follower = cluster[3]
        follower.replica._max_unapplied_bytes = 5000
        await cluster.wait_until_synced()
        with write_stall(follower):
            for _ in range(50):
                await leader.request(rpc.PutRequest(key=b"k", value=bytes(1000)))
            assert 5 <= follower.raw_node.last_index - follower.replica.applied_index < 25

        def has_caught_up() -> bool:
            leader.tick()
            return follower.replica.applied_index == leader.replica.applied_index

        await until(has_caught_up, "the follower catches up")
        assert follower.version(b"k") == 50


async def test_long_write_stall_counts_as_a_disk_stall(tmp_path: Path) -> None:
    """Heartbeats continue, so only the leadership policy can replace such a leader."""
    async with running(tmp_path) as member:
        monitor = member.jobs.disk_stall_monitor
        monitor.stop()
        monitor._stall_timeout_s = 0.1
        with write_stall(member):
            member.put(ResponseRecorder(), 1)
            await until(lambda: member.replica.write_stall_s > 0.1, "the stall continues")
            monitor._poll()
            assert monitor._is_stalled
            assert member.consensus.leadership._latent_problems[TransferReason.DISK_STALL]()
        await member.proposer.wait_idle()
        monitor._poll()
        assert not monitor._is_stalled


@pytest.mark.medium
async def test_member_is_unhealthy_but_live_once_a_stall_outlasts_the_request_timeout(
    tmp_path: Path,
) -> None:
    async def statuses() -> list[int]:
        paths = "/health", "/readyz", "/readyz/linearizable_read", "/livez"
        return [(await get_health(member, path)).status for path in paths]

    async with running(tmp_path, limits=ProposalLimits(request_timeout_s=1.0)) as member:
        probe = member.jobs.service_probe
        with write_stall(member):
            member.put(ResponseRecorder(), 1)
            await until(lambda: probe.failure, "the probe times out")
            assert await statuses() == [503, 503, 503, 200]
            assert (await get_health(member, "/health", "serializable=true")).status == 200
            assert await member.request(rpc.AlarmRequest()) == errors.TIMEOUT
            assert "stalled" in (await member.request(rpc.StatusRequest())).errors[0]
        await until(lambda: not probe.failure, "the member recovers")
        assert await statuses() == [200] * 4
        assert not (await member.request(rpc.AlarmRequest())).alarms
