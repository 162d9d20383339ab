"""Failover and recovery after the leader's process is killed."""

import shutil
import subprocess
import time
from pathlib import Path
from typing import Final

import pytest

from rusd.pb import rpc_pb2 as rpc
from rusd.raft.message import Entry, EntryKind
from rusd.statemachine.membership import MemberAction, MemberChange
from rusd.storage.datadir import wal_directory
from rusd.storage.wal import Wal
from tests.support.cluster.calls import call_member, status
from tests.support.compat import scrape
from tests.support.members import Member, running_cluster, rusd_command, wait_for

_REMOVED: Final = "permanently removed"


@pytest.mark.quick
def test_killed_leader_fails_over_early_and_rejoins_from_an_outdated_disk(tmp_path: Path) -> None:
    flags = ("--election-timeout=40000",)
    with running_cluster(rusd_command(), tmp_path, flags=flags) as cluster:
        leader = cluster.leader()
        leader.kill()
        old = shutil.copytree(leader.data_dir, tmp_path / "old")
        successor = cluster.leader(seconds=20)
        assert successor is not leader

        # Its disk is replaced by the old copy, after it has acknowledged more.
        leader.start()
        put = rpc.PutRequest(key=b"k", value=b"new")
        (third,) = (member for member in cluster.members if member not in (successor, leader))
        third.pause()  # so that the quorum needs that acknowledgement
        for member in (successor, leader):
            call_member(member, put, rpc.PutResponse, seconds=20)
        third.resume()
        leader.kill()
        shutil.rmtree(leader.data_dir)
        shutil.move(old, leader.data_dir)
        leader.launch()
        wait_for(lambda: "was promoted to a voter" in successor.log, 30, "the rejoin")
        leader.wait_ready()
        response = call_member(leader, rpc.RangeRequest(key=b"k"), rpc.RangeResponse, seconds=20)
        assert [kv.value for kv in response.kvs] == [b"new"]
        (quarantine,) = leader.data_dir.glob("quarantine-*")
        assert {each.name for each in quarantine.glob("member/*")} >= {"FORMAT", "DIVERGED"}


def test_watch_created_during_an_election_receives_its_events(
    tmp_path: Path, etcd_programs: Path
) -> None:
    """`etcdctl watch` requires a leader, as Kubernetes does, and treats "no leader" as fatal."""
    flags = ("--election-timeout=40000",)
    with running_cluster(rusd_command(), tmp_path, flags=flags) as cluster:
        leader = cluster.leader()
        watched, slow = (member for member in cluster.members if member is not leader)
        call_member(leader, rpc.PutRequest(key=b"k"), rpc.PutResponse, seconds=20)
        slow.pause()
        leader.kill()
        wait_for(
            lambda: not scrape.scrape_member(watched)("etcd_server_has_leader"),
            20,
            "the leader's loss",
        )
        watch = [
            f"{etcd_programs}/etcdctl",
            "--endpoints",
            watched.endpoint,
            "watch",
            "--rev=1",
            "k",
        ]
        with subprocess.Popen(watch, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
            try:
                wait_for(lambda: _watch_streams_started(watched) > 0, 20, "the watch")
                slow.resume()
                assert process.stdout is not None
                assert process.stdout.readline() == b"PUT\n"
            finally:
                process.kill()


def _watch_streams_started(member: Member) -> float:
    return scrape.scrape_member(member)("grpc_server_started_total", grpc_method="Watch")


def test_last_member_takes_over_from_a_leader_killed_after_removing_itself(
    tmp_path: Path,
) -> None:
    """The leader was killed before it announced that its own removal was committed.

    The test writes both WALs as they would be at that point.
    """
    with running_cluster(rusd_command(), tmp_path, size=2) as cluster:
        leader = cluster.leader()
        (other,) = (member for member in cluster.members if member is not leader)
        removed = rpc.Member(ID=status(leader).header.member_id)
        other.kill()
        leader.kill()
        logs = [Wal(wal_directory(member.data_dir, "")) for member in (leader, other)]
        term = logs[0].hard_state.term
        index = logs[0].last_index + 1
        change = MemberChange(MemberAction.REMOVE, removed).to_conf_change(origin=0, sequence=0)
        logs[0].append([Entry(term, index, change.encode(), EntryKind.CONF_CHANGE)])
        logs[1].append(list(logs[0].entries(after=logs[1].last_index)))
        state = logs[0].hard_state._replace(commit=index)
        logs[0].append([Entry(term, index + 1, b"")], state)
        for log in logs:
            log.close()
        leader.launch()
        other.start(seconds=20)
        assert leader.wait_exit() == 0
        assert _REMOVED in leader.log
        assert cluster.leader() is other


def test_force_new_cluster_on_one_member_does_not_harm_the_others(tmp_path: Path) -> None:
    """The forced member reports the others as removed. Then it loses its disk, with the flag still
    set.
    """
    put = rpc.PutRequest(key=b"k", value=b"kept")
    with running_cluster(rusd_command(), tmp_path) as cluster:
        forced, *others = cluster.members
        call_member(forced, put, rpc.PutResponse)
        forced.kill()
        cluster.leader()
        forced.flags = ("--force-new-cluster",)
        forced.launch()  # it stops serving on contact with the others, perhaps before it is ready
        wait_for(lambda: all(_REMOVED in each.log for each in others), 30, "the rejections")
        others[1].kill()
        rejected_at = time.monotonic()
        while (
            time.monotonic() < rejected_at + 4
        ):  # two election timeouts, and time for another rejection
            assert others[0].is_running
            time.sleep(0.1)  # poll interval
        others[1].start()
        call_member(others[0], put, rpc.PutResponse, seconds=20)
        forced.kill()
        shutil.rmtree(forced.data_dir)
        forced.launch()
        promoted = "was promoted to a voter"
        wait_for(lambda: any(promoted in each.log for each in others), 30, "the rejoin")
        forced.wait_ready()
        response = call_member(forced, rpc.RangeRequest(key=b"k"), rpc.RangeResponse, seconds=20)
        assert [kv.value for kv in response.kvs] == [b"kept"]
