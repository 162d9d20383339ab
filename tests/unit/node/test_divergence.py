"""Tests that a diverged member stops voting and serving, and reports why, even after a restart."""

import json
from pathlib import Path

import pytest

from rusd.api import errors
from rusd.node.divergence import divergence_reason
from rusd.node.errors import DivergedError
from rusd.pb.health_pb2 import HealthCheckResponse
from rusd.pb.rpc_pb2 import CORRUPT, AlarmRequest, PutRequest, RangeRequest, StatusRequest
from rusd.raft.message import Divergence
from rusd.statemachine.entry import RequestKind
from tests.support.api.fakes import RecordedStream
from tests.support.api.interceptor_harness import (
    HEALTH_WATCH,
    NO_METADATA,
    PUT,
    RANGE,
    SERVED,
    STATUS,
    WATCH,
    InterceptorHarness,
)
from tests.support.inprocess_cluster import ClusterMember, inprocess_cluster, put_revision
from tests.support.inprocess_member import ResponseRecorder, until
from tests.unit.api.test_full_disk import get_health

READ = RangeRequest(key=b"k", serializable=True).SerializeToString()


async def put(member: ClusterMember, *keys: bytes) -> None:
    caller = ResponseRecorder()
    for tag, key in enumerate(keys):
        member.put(caller, tag, key)
        put_revision(await caller.wait_response(tag))


async def wait_for_divergence(member: ClusterMember, leader: ClusterMember) -> Divergence:
    """Waits until the member has detected its divergence and reported it to the leader."""

    def found() -> bool:
        leader.tick()
        return member.id in leader.raw_node.divergences_by_member

    await until(found, f"{member.id} reports its divergence to {leader.id}")
    divergence = leader.raw_node.divergences_by_member[member.id]
    assert member.replica.divergence == divergence
    status = await leader.request(StatusRequest())
    assert list(status.errors) == [divergence_reason(divergence)]
    return divergence


async def assert_rejects_clients(member: ClusterMember) -> None:
    """Asserts that the member serves no client, and that its status, alarms and health
    report why.
    """
    assert isinstance(await member.read(), DivergedError)
    assert await member.propose(RequestKind.PUT, PutRequest(key=b"k")) == errors.DIVERGED
    gated = InterceptorHarness(member)
    assert await gated.call(RANGE, READ, NO_METADATA) == [errors.DIVERGED]
    assert await gated.call(PUT, b"", NO_METADATA) == [errors.DIVERGED]
    assert await gated.call(STATUS, b"", NO_METADATA) == [SERVED]
    client, _ = gated.open(WATCH, NO_METADATA)
    assert client.final_statuses == [errors.DIVERGED]
    gated.open(HEALTH_WATCH, NO_METADATA)
    assert len(gated.opened_handlers) == 1

    assert member.services._health.status == HealthCheckResponse.NOT_SERVING
    (alarm,) = (await member.request(AlarmRequest())).alarms
    assert (alarm.memberID, alarm.alarm) == (member.id, CORRUPT)
    health, ready = [await get_health(member, path) for path in ("/health", "/readyz")]
    assert (health.status, ready.status) == (503, 503)
    assert json.loads(health.body)["health"] == "false"
    for response in (health, ready):
        assert "rusd conflict show" in response.body.decode()
    assert (await get_health(member, "/livez")).status == 200, "a restart would not help"
    assert (await get_health(member, "/health", "exclude=CORRUPT&serializable=true")).status == 200


@pytest.mark.medium
async def test_member_with_an_old_copy_of_its_disk_serves_no_clients(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path) as cluster:
        await put(cluster[1], b"old")
        await cluster.wait_until_synced()
        copy = cluster[2].crash_copy(tmp_path / "copy")
        await put(cluster[1], b"new-1", b"new-2", b"new-3")
        await cluster.wait_until_synced()
        # A member can apply entries before its own fsync. Only what it acknowledged counts as lost.
        raw = cluster[1].raw_node
        await until(lambda: raw.progress()[2].match == raw.last_index, "2 has acknowledged all")
        member = await cluster.restart(2, copy)
        assert (await wait_for_divergence(member, cluster[1])).is_loss
        await assert_rejects_clients(member)
        await put(cluster[1], b"still writable")

        member = await cluster.restart(2, copy)
        member.tick()
        await assert_rejects_clients(member)


@pytest.mark.medium
async def test_member_with_writes_that_the_cluster_has_lost_serves_no_clients(
    tmp_path: Path,
) -> None:
    async with inprocess_cluster(tmp_path) as cluster:
        cluster.isolate(3)
        await put(cluster[1], b"lost-1", b"lost-2", b"lost-3")
        watching = RecordedStream()
        cluster[1].services.watch._open_stream(watching.stream)
        cluster.isolate(1)
        await cluster.restart(2, tmp_path / "empty")
        cluster.heal()
        cluster.isolate(1)
        await cluster.elect(3)
        await put(cluster[3], b"new")
        assert not cluster[3].has_key(b"lost-1")

        cluster.heal()
        cluster[1].jobs.history_monitor.start()

        def has_stopped() -> bool:
            cluster[3].tick()
            return cluster[1].replica.divergence is not None

        await until(has_stopped, "it finds the others' history")
        found = cluster[1].replica.divergence
        assert found is not None
        assert found == Divergence(1, found.leader, cluster[1].raw_node.commit, is_loss=False)
        assert watching.final_statuses == [errors.STOPPED]
        await assert_rejects_clients(cluster[1])
        await put(cluster[2], b"still writable")
