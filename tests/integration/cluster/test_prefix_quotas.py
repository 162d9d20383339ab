"""`rusd quota`, and prefix quotas in `rusd doctor`, the metrics, snapshots and the archive."""

import subprocess
from contextlib import closing
from pathlib import Path

from rusd.pb import rpc_pb2 as rpc
from rusd.pb.quota_pb2 import PrefixQuota, QuotaDeleteRequest, QuotaListRequest
from tests.conftest import StartMember
from tests.support.members import Member, rusd_command, wait_for
from tests.support.standby.harness import (
    call,
    enable_auth,
    grant,
    is_accepted,
    keys_at,
    metric,
    put,
    refusal,
    save_snapshot,
)


def run(member: Member, arguments: str) -> str:
    command = [*rusd_command(), *arguments.split(), f"--endpoints={member.endpoint}"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return " ".join((done.stdout + done.stderr).split())


def test_quota_commands_doctor_and_metrics_report_usage(start_member: StartMember) -> None:
    member = start_member(rusd_command())
    put(member, "/r/a/1", "v" * 1530)
    row = "100% 1.5 KiB 1.5 KiB 1 - /r/a/ (each child of /r/)"
    assert row in run(member, "quota set /r/ --each-child --max-bytes 1.5KiB")
    assert "expected a size" in run(member, "quota set /r/ --max-bytes much")
    assert row in run(member, "quota list")
    assert '"/r/a/" is limited to 1536 bytes' in refusal(member, rpc.PutRequest(key=b"/r/a/2"))
    assert "/r/a/ uses 100% of its prefix quota" in run(member, "doctor")
    assert metric(member, 'rusd_prefix_quota_used{prefix="/r/",resource="bytes"}') == 1536
    assert metric(member, 'rusd_prefix_quota_exceeded_total{prefix="/r/"}') == 1
    assert "Deleted" in run(member, "quota delete /r/")
    put(member, "/r/a/2")


def test_doctor_names_the_prefix_that_filled_the_database(start_member: StartMember) -> None:
    member = start_member(rusd_command(), "--quota-backend-bytes=1")
    put(member, "/registry/reports/default/1", "v" * 100_000)
    wait_for(lambda: not is_accepted(member, rpc.PutRequest(key=b"/registry/a/1")), 30, "NOSPACE")
    assert "the largest prefix is /registry/reports/," in run(member, "doctor")


def test_quotas_need_the_root_role(start_member: StartMember) -> None:
    member = start_member(rusd_command(), "--bcrypt-cost=4")
    enable_auth(member)
    for request in (PrefixQuota(max_keys=1), QuotaListRequest(), QuotaDeleteRequest()):
        assert "permission denied" in refusal(member, request, "app")
        call(member, request, "root")


def test_quotas_survive_restores_and_etcd_reads_the_snapshot(
    start_member: StartMember, tmp_path: Path, etcd_programs: Path
) -> None:
    archive = f"file://{tmp_path}/archive"
    member = start_member(rusd_command(), f"--archive-url={archive}")
    wait_for(lambda: "has a new base" in member.log, 60, "a base backup")
    call(member, PrefixQuota(prefix=b"gone", max_keys=1))
    call(member, PrefixQuota(max_keys=2))
    call(member, QuotaDeleteRequest(prefix=b"gone"))
    put(member, "large", "v" * 70_000, lease=grant(member, lease=-1))
    put(member, "empty", "")
    expected = call(member, QuotaListRequest()).quotas
    keys = keys_at(member)
    snapshot = save_snapshot(member, tmp_path / "snapshot.db")
    member.terminate()

    for name, program, restore_command in (
        ("snapshot", rusd_command(), [*rusd_command(), "snapshot", "restore", snapshot]),
        ("archived", rusd_command(), [*rusd_command(), "archive", "restore", archive]),
        (
            "etcd",
            [f"{etcd_programs}/etcd"],
            [etcd_programs / "etcdutl", "snapshot", "restore", snapshot],
        ),
    ):
        with closing(Member(program, tmp_path / name)) as restored:
            subprocess.run(
                [*map(str, restore_command), f"--data-dir={restored.data_dir}"], check=True
            )
            assert keys_at(restored.start()) == keys
            if name != "etcd":
                assert call(restored, QuotaListRequest()).quotas == expected
                assert "limited to 2 keys" in refusal(restored, rpc.PutRequest(key=b"third"))
