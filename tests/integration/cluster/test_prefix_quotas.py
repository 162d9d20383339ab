"""`rusd quota`, and prefix quotas in `rusd doctor`, the metrics, snapshots and the archive."""

import re
import subprocess
from contextlib import closing
from pathlib import Path
from urllib.request import urlopen

import pytest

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


def run(member: Member, arguments: str, reply: str = "") -> str:
    command = [*rusd_command(), *arguments.split(), f"--endpoints={member.endpoint}"]
    done = subprocess.run(command, input=reply, capture_output=True, text=True, check=False)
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


def test_member_shows_no_key_or_password_without_a_login(start_member: StartMember) -> None:
    member = start_member(rusd_command(), "--bcrypt-cost=4", "--discovery-password=secret")
    call(member, PrefixQuota(prefix=b"/secret/", max_keys=7))
    enable_auth(member)
    assert metric(member, 'rusd_prefix_quota_limit{prefix="#1",resource="keys"}') == 7
    for path in ("/metrics", "/debug/vars"):
        with urlopen(member.client_url + path, timeout=60) as response:
            assert b"secret" not in response.read()


@pytest.mark.soak
def test_following_the_quota_errors_advice_helps_and_harms_no_other_child(
    start_member: StartMember,
) -> None:
    member = start_member(rusd_command())
    call(member, PrefixQuota(prefix=b"/r/", each_child=True, max_keys=1, max_bytes=1000))
    put(member, "/r/a/1")
    error = refusal(member, rpc.PutRequest(key=b"/r/a/2"))
    advice = re.search(r'"(.+)" is limited to 1 keys.*`rusd (.+)`', error)
    assert advice is not None
    remedy = f"`rusd {advice[2]} --max-keys=N {advice[1]} --endpoints={member.endpoint}`"
    assert remedy in run(member, "doctor")
    change = "before: at most 1000 B, at most 1 keys after: at most 1000 B, at most 9 keys"
    assert change in run(member, f"{advice[2]} {advice[1]} --max-keys 9")
    put(member, "/r/a/2")
    assert "of its prefix quota" not in run(member, "doctor")
    assert metric(member, 'rusd_prefix_quota_used{prefix="/r/",resource="keys"}') == 0
    changed = run(member, "quota set /r/ --max-keys 2 --max-bytes none")
    assert "after: at most 2 keys, for each child" in changed
    put(member, "/r/b/1")


@pytest.mark.soak
def test_quota_commands_ask_before_they_put_a_prefix_over_its_limit(
    start_member: StartMember,
) -> None:
    member = start_member(rusd_command())
    for key in ("r/a/1", "r/a/2", "r/a/3", "r/b/1"):
        put(member, key)

    def outcome(arguments: str, reply: str = "") -> tuple[bool, bool]:
        before = call(member, QuotaListRequest()).quotas
        has_asked = "Proceed" in run(member, f"quota {arguments}", reply)
        return has_asked, call(member, QuotaListRequest()).quotas != before

    assert outcome("set r/ --each-child --max-keys 3") == (False, True)
    assert outcome("set r/ --each-child=false") == (True, False)
    assert outcome("set r/ --max-keys 1 --warn-only") == (False, True)
    assert outcome("set r/ --warn-only=false", "y\n") == (True, True)
    assert outcome("set r/ --max-keys 2") == (False, True), "r/a/ was over its limit before"
    call(member, PrefixQuota(prefix=b"r/a/", max_keys=3))
    assert outcome("delete r/a/", "n\n") == (True, False)
    assert outcome("delete r/a/ --yes") == (False, True)
    assert outcome("set r/b/ --max-keys 0") == (True, False)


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
