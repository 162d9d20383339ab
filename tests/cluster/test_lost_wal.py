"""A WAL on a separate disk (--wal-dir) is lost, or is not mounted."""

import shutil
from pathlib import Path

from rusd.pb import rpc_pb2 as rpc
from tests.cluster.calls import ask
from tests.members import Member, running_cluster, rusd_command, wait_for

PUT = rpc.PutRequest(key=b"k", value=b"v")
GET = rpc.RangeRequest(key=b"k", serializable=True)
OWN_DISK = ("--wal-dir=log-disk",)
"""Flags that put the WAL beside the member's data directory."""


def _value(member: Member) -> bytes:
    (found,) = ask(member, GET, rpc.RangeResponse, 20).kvs
    return found.value


def test_a_member_whose_log_is_lost_comes_back_by_itself(tmp_path: Path) -> None:
    with running_cluster(rusd_command(), tmp_path, flags=OWN_DISK) as cluster:
        ask(cluster.leader(), PUT, rpc.PutResponse)
        lost, *others = cluster.members
        lost.kill()
        shutil.rmtree(lost.folder / "log-disk")
        lost.launch()
        wait_for(
            lambda: any("was promoted to a voter" in each.log for each in others),
            30,
            "the rejoin",
        )
        assert _value(lost.wait_ready()) == b"v"


def test_members_keep_their_data_when_all_logs_are_missing_until_a_disk_is_mounted(
    tmp_path: Path,
) -> None:
    with running_cluster(rusd_command(), tmp_path, flags=OWN_DISK) as cluster:
        ask(cluster.leader(), PUT, rpc.PutResponse)
        for member in cluster.members:
            member.stop()
        for member in cluster.members:
            (member.folder / "log-disk").rename(member.folder / "unmounted")
            member.launch()
        reason = "the end of the log is missing. The data stays in place"
        wait_for(lambda: all(reason in each.log for each in cluster.members), 30, "the reason")
        for member in cluster.members:
            (member.folder / "log-disk").rename(member.folder / "mount-point")
            (member.folder / "unmounted").rename(member.folder / "log-disk")
        cluster.start()  # the waiting processes notice the mount
        assert not list(tmp_path.glob("*/data/aside-*"))
        assert [_value(member) for member in cluster.members] == [b"v"] * 3
