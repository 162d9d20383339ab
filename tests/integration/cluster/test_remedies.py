"""An operator who follows a message's advice to move or delete files keeps the cluster's keys."""

from pathlib import Path

import pytest

from rusd.pb import rpc_pb2 as rpc
from tests.integration.cluster.test_doctor import doctor_when_responsive, wait_for_verdicts
from tests.support.cluster.calls import call_member
from tests.support.cluster.guards import assert_has_data, cluster_with_data, member_id, rusd


def test_voter_becomes_a_read_replica(tmp_path: Path) -> None:
    with cluster_with_data(tmp_path, flags=["--strict-reconfig-check=false"]) as cluster:
        leader, _, member = cluster.members
        id_ = member_id(member)
        member.stop()
        member.flags = ["--read-replica", f"--join={leader.client_url}"]
        member.launch()
        assert member.wait_exit() == 1
        assert f"remove {id_:x}`, move {member.data_dir} away" in member.log
        call_member(leader, rpc.MemberRemoveRequest(ID=id_), rpc.MemberRemoveResponse)
        member.data_dir.rename(tmp_path / "moved")
        assert_has_data(member.start())


@pytest.mark.soak
def test_member_with_a_corruption_alarm_is_replaced(tmp_path: Path) -> None:
    with cluster_with_data(tmp_path) as cluster:
        leader, _, member = cluster.members
        alarm = rpc.AlarmRequest(action="ACTIVATE", memberID=member_id(member), alarm=rpc.CORRUPT)
        call_member(leader, alarm, rpc.AlarmResponse)
        _, findings = doctor_when_responsive(*cluster.members)
        assert any("with an empty data directory" in each["remedy"] for each in findings)
        saved = rusd("snapshot", "save", tmp_path / "db", f"--endpoints={member.endpoint}")
        assert saved.returncode == 0, saved.stderr
        member.stop()
        member.data_dir.rename(tmp_path / "moved")
        member.launch()
        wait_for_verdicts(*cluster.members, voters="ok", hashes="ok")
        assert rusd("ctl", "alarm", "disarm", f"--endpoints={leader.endpoint}").returncode == 0
        wait_for_verdicts(*cluster.members, alarms="ok", voters="ok", hashes="ok")
        assert_has_data(member)


@pytest.mark.soak
def test_corrupt_resolution_is_deleted_and_a_lost_format_file_replaced(tmp_path: Path) -> None:
    with cluster_with_data(tmp_path, size=1) as cluster:
        (member,) = cluster.members
        member.stop()
        resolution = member.data_dir / "member/RESOLUTION"
        resolution.write_text("corrupt")
        member.launch()
        assert member.wait_exit() == 1
        assert "RESOLUTION is corrupt" in member.log
        assert "Delete it, and repeat `rusd conflict resolve`" in member.log
        resolution.unlink()
        assert_has_data(member.start())

        member.stop()
        salvage = "snapshot", "salvage", f"--data-dir={member.data_dir}", tmp_path / "db"
        (member.data_dir / "member/FORMAT").unlink()
        assert "create an empty one" in rusd(*salvage).stderr
        (member.data_dir / "member/FORMAT").touch()
        assert rusd(*salvage).returncode == 0
        member.data_dir.rename(tmp_path / "moved")
        rusd("snapshot", "restore", tmp_path / "db", f"--data-dir={member.data_dir}")
        assert_has_data(member.start())
