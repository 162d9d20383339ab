"""Tests that the replica orders fsyncs, messages and applies safely, and stops if Raft fails."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from rusd.node.after_entry import AfterEntryPhase
from rusd.pb import rpc_pb2 as rpc
from rusd.raft.invariants import InvariantError
from rusd.raft.message import Message, MessageKind, Ready, Snapshot
from tests.support.inprocess_cluster import (
    ELECTION_TICKS,
    BlockableDisk,
    InProcessCluster,
    inprocess_cluster,
    put_revision,
)
from tests.support.inprocess_member import ResponseRecorder, running, until


@pytest.mark.parametrize("method", ["step", "tick", "advance", "ready"])
@pytest.mark.medium
@pytest.mark.interpreted
async def test_raft_core_exception_stops_member(
    tmp_path: Path, method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with inprocess_cluster(tmp_path) as cluster:
        broken = cluster[2]
        raw = cluster[2].replica.raw

        original = getattr(raw, method)

        def fail_once(*ready: Any) -> Any:
            if method == "advance" and not ready[0].entries:
                return original(*ready)
            monkeypatch.undo()
            raise AssertionError("a bug")

        monkeypatch.setattr(raw, method, fail_once)
        if method == "tick":
            broken.replica._tick_seconds = 0.01
            broken.replica._tick()
        else:
            cluster[1].put(ResponseRecorder(), 1, b"k")
        await until(lambda: broken.failures, "the member fails")
        term = raw.term
        cluster[1].tick()
        await asyncio.sleep(0.05)  # long enough for a wrong event to show
        assert [str(error) for error in broken.failures] == ["a bug"]
        assert raw.term == term
        broken.failures.clear()


@pytest.mark.medium
async def test_violated_raft_invariant_stops_only_that_member(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path) as cluster:
        broken = cluster[2]
        broken.replica.raw._core.log.persisted += 100
        caller = ResponseRecorder()
        cluster[1].put(caller, 1, b"k")
        await until(lambda: broken.failures, "the member fails")
        put_revision(await caller.wait_response(1))
        assert isinstance(broken.failures.pop(), InvariantError)
        assert not broken.has_key(b"k")


async def test_write_is_acknowledged_only_after_quorum_fsync(cluster: InProcessCluster) -> None:
    caller = ResponseRecorder()
    cluster[2].disk.block()
    cluster[3].disk.block()
    cluster[1].put(caller, 1, b"quorum")
    for follower in (cluster[2], cluster[3]):
        await until(follower.disk.waiting.is_set, "the follower writes")
    await until(lambda: not cluster[1].replica.is_wal_writing, "the leader has fsynced")
    # This round trip follows any premature acknowledgement on the same connections.
    assert await cluster[1].read() is None
    assert not caller.responses
    assert not cluster[1].has_key(b"quorum")
    cluster[3].disk.unblock()
    put_revision(await caller.wait_response(1))


async def test_repeated_append_is_acknowledged_only_after_fsync(cluster: InProcessCluster) -> None:
    """The duplicate has nothing to write, but its entries are not on disk yet."""
    cluster.drop_messages(MessageKind.APPEND, 2)
    cluster[1].put(ResponseRecorder(), 1, b"repeated")
    await until(lambda: any(each.entries for each in cluster.dropped), "the append is dropped")
    append = next(each for each in cluster.dropped if each.entries)
    cluster.isolate(2)
    cluster[2].disk.block()

    def acknowledgements() -> list[Message]:
        return [each for each in cluster.dropped if each.sender == 2 and each.index > append.index]

    for _ in range(2):
        cluster[2].replica.receive([append])
        await until(cluster[2].disk.waiting.is_set, "the follower writes")
    assert not acknowledgements()
    cluster[2].disk.unblock()
    await until(acknowledgements, "the append is acknowledged")


@pytest.mark.medium
async def test_vote_is_sent_only_after_fsync(tmp_path: Path) -> None:
    async with inprocess_cluster(tmp_path) as cluster:
        voter = cluster[3]
        cluster.isolate(3)
        voter.tick(ELECTION_TICKS)
        voter.disk.block()
        term, index = voter.last_entry
        request = Message(
            MessageKind.VOTE, 3, 2, voter.raw_node.term + 1, index=index, log_term=term
        )
        voter.replica.receive([request])
        await until(voter.disk.waiting.is_set, "the vote is written")
        assert not any(each.kind == MessageKind.VOTE_REPLY for each in cluster.dropped)
        voter.disk.unblock()
        assert not (await cluster.wait_for_dropped(MessageKind.VOTE_REPLY)).reject


async def test_new_leader_serves_only_after_commit_in_its_term(cluster: InProcessCluster) -> None:
    cluster.isolate(1)
    cluster.drop_messages(MessageKind.APPEND, 3)
    election = asyncio.ensure_future(cluster.elect(2))
    await until(lambda: cluster[2].replica.is_leader, "2 is elected")
    read = asyncio.ensure_future(cluster[2].read())
    await until(
        lambda: (
            cluster[2].consensus.read_index.pending_count and not cluster[2].replica.is_wal_writing
        ),
        "2 has fsynced",
    )
    assert not cluster[2].replica.is_ready_leader
    assert not read.done()
    cluster.drop_messages(0)
    cluster[2].replica.report_unreachable(3)
    cluster[2].tick()
    await election
    assert await read is None


@pytest.mark.interpreted
async def test_run_from_callback_does_not_process_ready_during_apply(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The nested call returns immediately, and the outer call does its work afterwards."""
    async with running(tmp_path) as member:
        raw = member.replica.raw
        caller = ResponseRecorder()
        events = list[str]()
        ready = raw.ready

        def recording_ready() -> Ready:
            events.append("ready")
            return ready()

        def propose_from_callback() -> None:
            if "callback starts" not in events:
                events.append("callback starts")
                raw.propose((b"",))
                member.replica.run()
                events.append("callback ends")

        await member.proposer.wait_idle()
        monkeypatch.setattr(raw, "ready", recording_ready)
        member.consensus.entry_applier.after_entry.subscribe(
            AfterEntryPhase.FLUSH, propose_from_callback
        )
        member.put(caller, 1)
        await caller.wait_response(1)
        start = events.index("callback starts")
        assert events[start : start + 3] == ["callback starts", "callback ends", "ready"]


async def test_snapshot_message_without_content_is_ignored(cluster: InProcessCluster) -> None:
    raw = cluster[2].raw_node
    ahead = Snapshot(raw.commit + 100, raw.term, raw.conf_state)
    cluster[2].replica.receive([Message(MessageKind.SNAPSHOT, 2, 1, raw.term, snapshot=ahead)])
    assert cluster[2].failures == []
    assert raw.commit < ahead.index


async def test_sole_member_serves_reads_and_renewals_during_a_disk_stall(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        await member.request(rpc.LeaseGrantRequest(ID=1, TTL=100))
        disk = BlockableDisk(member.wal)
        disk.block()
        caller = ResponseRecorder()
        member.put(caller, 1)
        await until(lambda: member.replica.is_wal_writing, "the put waits for the disk")
        assert (await member.request(rpc.RangeRequest(key=b"k"))).header.revision == 1
        assert await member.renew(1) == 100
        disk.unblock()
        assert put_revision(await caller.wait_response(1)) == 2
