"""Each `rusd doctor` check of a member reports its problem, and only when the problem exists."""

import time
from pathlib import Path
from secrets import token_bytes
from typing import Any
from unittest.mock import patch

import pytest

from rusd.auth.store import AuthStore
from rusd.config import load
from rusd.config.url import parse_urls
from rusd.diagnosis.findings import DoctorCheck, Finding, Severity
from rusd.diagnosis.problems import Problem
from rusd.maintenance import member_checks
from rusd.maintenance.diagnostics import run_checks
from rusd.mvcc.store.errors import CorruptBackendError
from rusd.pb.rpc_pb2 import CompactionRequest, Member, PutRequest
from rusd.server.root_password import enable_auth
from rusd.statemachine.entry import RequestKind
from rusd.statemachine.membership import Membership
from rusd.tls.peer_identity import certificate_rule
from tests.support.inprocess_cluster import BlockableDisk
from tests.support.inprocess_member import RunningMember, running, until
from tests.support.peers.harness import new_key_ring


def findings(member: RunningMember, check: DoctorCheck) -> list[Finding]:
    return [each for each in run_checks(member.diagnostics)[0] if each.check is check]


def incomplete(member: RunningMember) -> dict[str, str]:
    return run_checks(member.diagnostics)[1]


async def test_default_member_reports_only_missing_compaction(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        assert incomplete(member).keys() == {DoctorCheck.COMPACTION}
        assert not findings(member, DoctorCheck.COMPACTION), "kube-apiserver may come to compact"
        await member.request(PutRequest(key=b"k"))
        found = [(each.check, each.severity) for source in member.diagnostics for each in source()]
        assert found == [(DoctorCheck.COMPACTION, Severity.WARNING)]


@pytest.mark.medium
async def test_space_quota_check_reports_usage_and_then_the_excess(tmp_path: Path) -> None:
    async with running(tmp_path, "--quota-backend-bytes=1000000") as member:

        async def written(size: int) -> str:
            await member.request(PutRequest(key=b"%d" % size, value=token_bytes(size)))
            await member.proposer.wait_idle()
            (finding,) = findings(member, DoctorCheck.QUOTA)
            assert finding.remedy == (
                "Delete keys and compact, or raise the quota with "
                "`rusd config set quota-backend-bytes BYTES`"
            )
            return finding.message

        assert "% of its quota; writes stop at 100%" in await written(880_000)
        assert "% of its quota; 0.2 MiB must be freed" in await written(200_000)
    async with running(tmp_path, "--quota-backend-bytes=9000000") as member:
        assert not findings(member, DoctorCheck.QUOTA)


async def test_fsync_check_reports_the_flag_and_a_slow_disk(tmp_path: Path) -> None:
    async with running(tmp_path, "--unsafe-no-fsync") as member:
        (disabled,) = findings(member, DoctorCheck.FSYNC)
        assert "--unsafe-no-fsync" in disabled.remedy
        for _ in range(600):
            member.wal.fsync_seconds.observe(0.1)
        assert "the disk is slow" in findings(member, DoctorCheck.FSYNC)[1].message


async def test_peer_url_check_reports_flags_that_differ_from_the_membership(tmp_path: Path) -> None:
    before = "http://127.0.0.1:1"
    after = "http://127.0.0.1:2"
    for url in before, after:
        flags = f"--initial-advertise-peer-urls={url}", f"--initial-cluster=default={url}"
        async with running(tmp_path, *flags) as member:
            found = findings(member, DoctorCheck.PEER_URLS)
        assert len(found) == (url == after)
    assert "rusd ctl member update" in found[0].remedy


async def test_quarantine_check_names_directories_in_data_and_wal_dir(tmp_path: Path) -> None:
    async with running(tmp_path / "data", f"--wal-dir={tmp_path / 'wal'}") as member:
        paths = [tmp_path / parent / "quarantine-20260101T000000Z" for parent in ("data", "wal")]
        for path in paths:
            path.mkdir()
        assert [each.message for each in findings(member, DoctorCheck.QUARANTINE)] == [
            f"quarantined data is in {path}" for path in paths
        ]


async def test_checksum_check_reports_a_failed_read(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        member.keyspace.report_read_error(CorruptBackendError("block checksum mismatch"))
        (finding,) = findings(member, DoctorCheck.CHECKSUMS)
        assert finding.severity is Severity.CRITICAL


@pytest.mark.parametrize("mode", ["periodic", "revision"])
async def test_compaction_check_accepts_auto_compaction(tmp_path: Path, mode: str) -> None:
    async with running(
        tmp_path, f"--auto-compaction-mode={mode}", "--auto-compaction-retention=1"
    ) as member:
        assert not incomplete(member)
        assert not findings(member, DoctorCheck.COMPACTION)


async def test_compaction_check_accepts_a_client_until_it_stops_compacting(tmp_path: Path) -> None:
    async with running(tmp_path) as member:

        def in_two_days() -> list[Finding]:
            later = time.time() + 2 * 24 * 3600
            parts = member.config, member.keyspace, member.jobs.revision_times, member.storage.role
            return list(member_checks.check_compaction(*parts, lambda: later))

        await member.request(PutRequest(key=b"k"))
        await member.request(CompactionRequest(revision=2))
        assert not in_two_days(), "an idle cluster has nothing to compact"
        await member.request(PutRequest(key=b"k"))
        assert not findings(member, DoctorCheck.COMPACTION)
        (finding,) = in_two_days()
        assert "older than a day" in finding.message


async def test_bootstrap_check_reports_flags_that_do_not_find_the_cluster(tmp_path: Path) -> None:
    alone = "--initial-cluster=default=http://localhost:2380"
    other = "http://127.0.0.1:2"
    async with running(tmp_path) as member:

        def messages(*flags: str) -> str:
            found = member_checks.check_bootstrap_flags(load(flags, {}), member.membership)
            return "".join(each.message for each in found)

        assert not messages()
        learner = Member(ID=2, peerURLs=[other], isLearner=True)
        with patch.dict(member.membership.members, {2: learner}):
            (finding,) = findings(member, DoctorCheck.BOOTSTRAP_FLAGS)
            assert "bootstrap a new cluster" in finding.message
            assert f"--join={other}" in finding.remedy
            assert "would not find" in messages(alone, "--initial-cluster-state=existing")
            assert "would not find" in messages(f"{alone},removed=http://127.0.0.1:3")
            assert not messages(f"{alone},other={other}")
            assert not messages(f"--join={other}")
            assert not messages("--discovery-srv=example.com")


@pytest.mark.parametrize(
    ("rbac", "listen", "flags", "is_reported"),
    [
        (False, "http://0.0.0.0:2380", {}, False),
        (True, "http://0.0.0.0:2380", {}, True),
        (False, "http://10.0.0.1:2380", {"client_cert_auth": True}, True),
        (False, "http://10.0.0.1:2380", {"trusted_ca_file": "ca"}, True),
        (True, "http://127.0.0.1:2380,http://[::1]:2380,http://localhost:1", {}, False),
        (True, "http://127.0.0.1:2380,http://10.0.0.1:2380", {}, True),
        (True, "unix://peer:2380", {}, False),
        (True, "http://peer:2380", {}, True),
        (True, "https://10.0.0.1:2380", {}, True),
        (True, "http://10.0.0.1:2380", {"peer_client_cert_auth": True}, True),
        (True, "https://10.0.0.1:2380", {"peer_client_cert_auth": True}, True),
        (True, "https://10.0.0.1:2380", {"peer_trusted_ca_file": "ca"}, True),
        (
            True,
            "https://10.0.0.1:2380",
            {"peer_trusted_ca_file": "ca", "peer_cert_allowed_cn": ("peer",)},
            False,
        ),
        (
            False,
            "https://10.0.0.1:2380",
            {"peer_trusted_ca_file": "ca", "client_cert_auth": True},
            False,
        ),
    ],
)
def test_peer_auth_check_reports_an_open_peer_port_beside_client_auth(
    rbac: bool, listen: str, flags: dict[str, Any], is_reported: bool
) -> None:
    config = load([], {})._replace(listen_peer_urls=parse_urls(listen), **flags)
    auth = AuthStore()
    auth.enabled = rbac
    keys = new_key_ring()
    keys.certificates_identify_members = certificate_rule(config)
    assert len(list(member_checks.check_peer_auth(config, auth, keys))) == is_reported


@pytest.mark.medium
async def test_peer_auth_check_follows_auth_and_the_feature_level(tmp_path: Path) -> None:
    async with running(tmp_path, "--listen-peer-urls=http://0.0.0.0:2380") as member:
        assert not findings(member, DoctorCheck.PEER_AUTH)
        await enable_auth(member, member.services.password_hasher, "password", member.log)
        assert not findings(member, DoctorCheck.PEER_AUTH), "members must prove their keys"
        member.storage.feature_level.set(1)
        assert findings(member, DoctorCheck.PEER_AUTH)


async def test_fsync_check_reports_a_write_that_has_not_returned(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        member.jobs.disk_stall_monitor._stall_timeout_s = 0.1
        disk = BlockableDisk(member.wal)
        disk.block()
        member.submit(RequestKind.PUT, PutRequest(key=b"k"))
        await until(lambda: findings(member, DoctorCheck.FSYNC), "the finding")
        disk.unblock()
        await until(lambda: not findings(member, DoctorCheck.FSYNC), "its end")


async def test_fsync_check_judges_only_recent_fsyncs(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        for count, seconds, is_reported in (
            *((10, 0.5, True), (100_000, 0.001, False), (500, 0.001, False)),
            *((500, 0.5, True), (0, 0.0, True), (500, 0.001, False)),
        ):
            for _ in range(count):
                member.wal.fsync_seconds.observe(seconds)
            member.jobs.disk_stall_monitor.end_fsync_window()
            assert bool(findings(member, DoctorCheck.FSYNC)) == is_reported, (count, seconds)


async def test_checks_are_incomplete_while_a_directory_is_unreadable(tmp_path: Path) -> None:
    wal = tmp_path / "wal"
    async with running(tmp_path / "data", f"--wal-dir={wal}") as member:
        before = incomplete(member)
        moved = wal.rename(tmp_path / "moved")
        wal.symlink_to(wal)
        assert incomplete(member).keys() - before == {"quarantine", "disk-space"}
        wal.unlink()
        moved.rename(wal)
        assert incomplete(member) == before


async def test_checksum_check_is_incomplete_while_scrubs_fail(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        with patch.object(member.engine, "checkpoint", side_effect=OSError("no space")):
            member.jobs.scrubber.request_urgent_pass()
            await until(lambda: "no space" in incomplete(member).get("checksums", ""), "a failure")
        member.jobs.scrubber.request_urgent_pass()
        await until(lambda: "checksums" not in incomplete(member), "a complete pass")


def test_certificate_finding_is_critical_only_after_the_expiry() -> None:
    found = member_checks.check_certificates(
        Problem.CERTIFICATE_EXPIRES, lambda: [("a", "soon", False), ("b", "past", True)]
    )
    assert {each.message: each.severity for each in found} == {
        "soon": "warning",
        "past": "critical",
    }


async def test_peer_url_check_accepts_default_flags_and_a_removed_member(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        for members in {1: Member(ID=1, peerURLs=["http://elsewhere:1"])}, {}:
            membership = Membership(1, 1, members)
            assert not list(member_checks.check_peer_urls(member.config, member.peers, membership))


async def test_peer_url_check_tells_a_machine_from_init_to_move(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        membership = Membership(1, 1, {1: Member(ID=1, peerURLs=["https://192.0.2.2:1"])})
        urls = parse_urls("https://192.0.2.3:1")
        moved = member.config._replace(initial_advertise_peer_urls=urls, pki_dir="/pki")
        (finding,) = member_checks.check_peer_urls(moved, member.peers, membership)
        assert finding.remedy == "Run `rusd move --address=192.0.2.3 --dir=/` on that machine"


async def test_restart_check_reports_a_misspelt_key_in_the_config_file(tmp_path: Path) -> None:
    file = tmp_path / "rusd.yaml"
    correct = f"data-dir: {tmp_path}/data\nenable-v2: false\nauto-compaction-retention: 1h\n"
    file.write_text(correct.replace("retention", "retension"))
    async with running(tmp_path / "data", f"--config-file={file}") as member:
        (finding,) = findings(member, DoctorCheck.RESTART)
        assert f"unrecognized key auto-compaction-retension in {file}" in finding.message
        file.write_text(correct)
        assert not findings(member, DoctorCheck.RESTART)
        file.write_text("[")
        (finding,) = findings(member, DoctorCheck.RESTART)
        assert "would not start" in finding.message


async def test_peer_url_check_accepts_a_detected_address_that_has_changed(tmp_path: Path) -> None:
    async with running(tmp_path) as member:
        membership = Membership(1, 1, {1: Member(ID=1, peerURLs=["http://192.0.2.2:1"])})
        moved = member.config._replace(initial_advertise_peer_urls=parse_urls("http://192.0.2.3:1"))
        assert list(member_checks.check_peer_urls(moved, member.peers, membership))
        detected = moved._replace(is_peer_url_detected=True)
        assert not list(member_checks.check_peer_urls(detected, member.peers, membership))
