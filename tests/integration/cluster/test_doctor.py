"""`rusd doctor` against real processes."""

import gc
import json
import os
import shutil
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any

import pytest

from rusd.cli.ctl.doctor import doctor as doctor_command
from rusd.diagnosis.findings import DoctorCheck
from rusd.pb import rpc_pb2 as rpc
from rusd.raft.message import Divergence
from rusd.storage.engine import Engine
from rusd.storage.quarantine import write_divergence
from rusd.testing.links import PeerLinks
from tests.support.certificates import Certificates
from tests.support.cli_runner import invoke_cli
from tests.support.cluster.calls import call_any_member, call_member, status
from tests.support.cluster.guards import rusd
from tests.support.doctor_judge import require_true_diagnosis
from tests.support.members import (
    Cluster,
    Member,
    running_cluster,
    running_member,
    rusd_command,
    wait_for,
)
from tests.support.requirements import require_program
from tests.support.wall_clock import WallClock


def doctor(
    *members: Member, user: str = "", command: Sequence[str] = ()
) -> tuple[dict[str, str], list[dict[str, Any]]]:
    """Returns the status of each check, and the findings. `command` selects another release."""
    endpoints = ",".join(each.endpoint for each in members)
    arguments = "doctor", "-w", "json", f"--endpoints={endpoints}", f"--user={user}"
    done = rusd(*arguments, release=command)
    report = json.loads(done.stdout)
    assert done.returncode == bool(report["findings"]), done.stderr
    # The test machine's disk may be slow.
    findings = [each for each in report["findings"] if each["check"] != "fsync"]
    return {each["id"]: each["status"] for each in report["checks"]}, findings


def doctor_when_responsive(
    *members: Member, command: Sequence[str] = ()
) -> tuple[dict[str, str], list[dict[str, Any]]]:
    """Like `doctor`, but waits for a report with a leader and a timely response from every member.

    A member that stalls for a second is reported as unresponsive, or as having a wrong clock.
    """
    reports = []

    def is_responsive() -> bool:
        reports.append(doctor(*members, command=command))
        checks, _ = reports[-1]
        return checks["hashes"] != "unknown" and all(
            checks[each] != "problem" for each in ("members", "quorum", "clocks")
        )

    wait_for(is_responsive, 60, "a report on all members")
    return reports[-1]


def wait_for_verdicts(*members: Member, **expected: str) -> None:
    """Waits until checks have these statuses. An underscore in a name stands for a hyphen."""
    arguments = ["-w", "json", f"--endpoints={','.join(x.client_url for x in members)}"]
    certificates = members[0].certificates

    def is_reached() -> bool:
        done = invoke_cli(
            doctor_command, arguments, env=certificates.etcdctl_env if certificates else None
        )
        checks = json.loads(done.stdout)["checks"]
        return expected.items() <= {(x["id"].replace("-", "_"), x["status"]) for x in checks}

    wait_for(is_reached, 60, f"the verdicts {expected}")


def test_doctor_warns_until_there_is_a_backup_and_compaction(tmp_path: Path) -> None:
    with running_member(rusd_command(), tmp_path) as member:
        wait_for_verdicts(member, compaction="unknown")
        call_member(member, rpc.PutRequest(key=b"k"), rpc.PutResponse)
        _, findings = doctor(member)
        assert [(each["check"], each["severity"], each["member"]) for each in findings] == [
            ("backup", "warning", ""),
            ("compaction", "warning", "default"),
        ]
        endpoints = f"--endpoints={member.endpoint}"
        assert rusd("snapshot", "save", str(tmp_path / "backup.db"), endpoints).returncode == 0
        member.stop()
        member.flags = ["--auto-compaction-retention=1h"]
        member.start()
        done = rusd("doctor", endpoints)
        assert f"No problems found ({len(DoctorCheck)} checks)." in done.stdout
        assert done.returncode == 0

        for step in ("user add root:pw", "user grant-role root root", "auth enable"):
            assert rusd("ctl", endpoints, *step.split()).returncode == 0
        assert not doctor(member, user="root:pw")[1]
        (finding,) = doctor(member, user="root:wrong")[1]
        assert "authentication failed" in finding["message"]


@pytest.mark.soak
def test_doctor_reports_through_failed_diverged_and_leaderless_members(tmp_path: Path) -> None:
    with running_cluster(rusd_command(), tmp_path, flags=["--auto-rejoin=false"]) as cluster:
        leader = cluster.leader()
        first, second = (each for each in cluster.members if each is not leader)
        revision = call_member(leader, rpc.PutRequest(key=b"k"), rpc.PutResponse).header.revision
        assert doctor_when_responsive(first)[0]["hashes"] == "ok"
        ids = [status(each).header.member_id for each in (first, leader)]

        first.stop()
        checks, findings = doctor(first, second)
        assert first.endpoint in findings[0]["message"]
        assert [checks[each] for each in ("endpoints", "members", "hashes", "quarantine")] == [
            *("problem", "problem", "unknown", "unknown")
        ]

        write_divergence(first.data_dir, Divergence(ids[0], ids[1], revision, is_loss=True))
        first.launch()
        wait_for(lambda: doctor(first)[0]["endpoints"] == "ok", 30, "the diverged member's report")
        _, findings = doctor(first)
        assert (findings[0]["check"], findings[0]["member"]) == ("history", first.name)
        assert not any("empty data directory" in each["remedy"] for each in findings)

        leader.kill()
        _, findings = doctor(second)
        assert any("quorum is lost" in each["message"] for each in findings)
        first.kill()
        wait_for_verdicts(second, quorum="problem", alarms="unknown")


@pytest.mark.soak
def test_doctor_at_a_cut_off_member_finds_the_quorum_that_serves(tmp_path: Path) -> None:
    cluster = Cluster(rusd_command(), tmp_path)
    with closing(PeerLinks(cluster.members)) as links, closing(cluster):
        alone, *others = cluster.start().members
        links.cut([alone], others)
        links.cut(others, [alone])
        wait_for(lambda: not status(alone).leader, 60, "the loss of the leader")
        call_any_member(cluster, rpc.PutRequest(key=b"k"), rpc.PutResponse, 60)
        require_true_diagnosis(cluster.members, endpoints=[alone])


def test_doctor_detects_two_clusters(tmp_path: Path) -> None:
    with (
        running_member(rusd_command(), tmp_path / "one") as one,
        running_member(rusd_command(), tmp_path / "other") as other,
    ):
        _, (conflict, *_) = doctor(one, other)
        assert conflict["check"] == "history"
        assert one.endpoint in conflict["message"]
        assert other.endpoint in conflict["message"]


@pytest.mark.soak
def test_doctor_detects_members_with_different_data(tmp_path: Path) -> None:
    """One member has another value under valid checksums, as a bug would leave it."""
    snapshot = str(tmp_path / "backup.db")
    with running_member(rusd_command(), tmp_path / "source") as source:
        call_member(source, rpc.PutRequest(key=b"k", value=b"right"), rpc.PutResponse)
        rusd("snapshot", "save", snapshot, f"--endpoints={source.endpoint}")
    with closing(Cluster(rusd_command(), tmp_path / "cluster")) as cluster:
        for each in cluster.members:
            done = rusd(
                *("snapshot", "restore", snapshot, f"--data-dir={each.data_dir}"),
                *(f"--name={each.name}", f"--initial-cluster={each.initial_cluster}"),
                f"--initial-advertise-peer-urls={each.peer_url}",
            )
            assert done.returncode == 0, done.stderr
        with closing(Engine(cluster.members[2].data_dir / "member")) as engine:
            ((row, value),) = list(engine.tables.latest.items())
            engine.tables.latest[row] = value.replace(b"right", b"wrong")
            engine.flush()
        del engine  # RocksDB keeps its lock until the last handle is gone
        gc.collect()
        _, findings = doctor_when_responsive(cluster.start().members[0])
        assert (findings[0]["check"], findings[0]["member"]) == ("hashes", "m3")
        wrong = cluster.members[2]
        wrong.stop()
        wrong.data_dir.rename(tmp_path / "wrong")
        wrong.launch()
        wait_for_verdicts(*cluster.members, hashes="ok", voters="ok", members="ok")


@pytest.mark.soak
def test_doctor_at_a_learner_reports_the_first_members_bootstrap_flags(tmp_path: Path) -> None:
    with running_member(rusd_command(), tmp_path / "first") as first:
        flags = [f"--join={first.client_url}"]
        with closing(Member(rusd_command(), tmp_path / "new", flags, name="new")) as learner:
            learner.launch()
            _, findings = doctor_when_responsive(learner.wait_ready(healthy=False))
        assert (findings[0]["check"], findings[0]["member"]) == ("bootstrap-flags", first.name)
        first.stop()
        first.flags = [f"--join={learner.peer_url}"]
        with closing(learner):
            learner.launch()
            wait_for_verdicts(first.start(), bootstrap_flags="ok")


def test_doctor_tells_clusters_with_equal_ids_from_one_member_with_two_endpoints(
    tmp_path: Path,
) -> None:
    with (
        running_member(rusd_command(), tmp_path / "one") as one,
        closing(Member(rusd_command(), tmp_path / "clone")) as clone,
    ):
        one.stop()
        shutil.copytree(one.data_dir, clone.data_dir)
        assert status(one.start()).header.member_id == status(clone.start()).header.member_id
        wait_for_verdicts(one, clone, history="problem", hashes="unknown", quorum="unknown")
        done = rusd("doctor", "-w", "json", f"--endpoints={one.endpoint},{one.client_url}")
        assert {"id": "history", "status": "ok", "reason": ""} in json.loads(done.stdout)["checks"]


@pytest.mark.soak
def test_doctor_follows_outages_clocks_and_the_number_of_voters(tmp_path: Path) -> None:
    clock = WallClock(tmp_path / "clock")
    checks = "endpoints", "members", "quorum", "clocks", "voters", "links", "alarms"
    with closing(
        Cluster(rusd_command(), tmp_path, flags=["--strict-reconfig-check=false"])
    ) as cluster:
        first, second, third = members = cluster.members
        first.environment = clock.environment
        cluster.start()
        wait_for_verdicts(*members, **dict.fromkeys(checks, "ok"))
        clock.set_error(60)
        wait_for_verdicts(*members, clocks="problem")
        clock.set_error(0)
        third.kill()
        wait_for_verdicts(*members, **dict.fromkeys(checks[:3], "problem"), clocks="unknown")
        third.start()
        absent = rpc.MemberAddRequest(peerURLs=["http://127.0.0.1:1"])
        added = call_member(second, absent, rpc.MemberAddResponse).member
        wait_for_verdicts(*members, voters="problem")
        call_member(second, rpc.MemberRemoveRequest(ID=added.ID), rpc.MemberRemoveResponse)
        wait_for_verdicts(*members, **dict.fromkeys(checks, "ok"))


def test_doctor_follows_expiring_and_unloaded_certificates(tmp_path: Path) -> None:
    certificates = Certificates.generate(tmp_path / "certs")
    with closing(Member(rusd_command(), tmp_path, certificates=certificates)) as member:
        wait_for_verdicts(member.start(), certificates="ok")
        for days, verdict in (10, "problem"), (100, "ok"):
            certificates.renew((), days)
            wait_for_verdicts(member, certificates=verdict)
        for name in "server.key", "peer.key", "crl.der":
            moved = Path(certificates[name]).rename(tmp_path / name)
            wait_for_verdicts(member, certificates="problem")
            moved.rename(certificates[name])
            wait_for_verdicts(member, certificates="ok")


@pytest.mark.soak_except("data")
@pytest.mark.parametrize("small", ["data", "wal"])
def test_doctor_follows_the_free_space_of_both_volumes(tmp_path: Path, small: str) -> None:
    volume = tmp_path / small
    volume.mkdir()
    script = f'mount -t tmpfs -o size=700m,mode=700 volume {volume} && exec "$@"'
    command = require_program("unshare"), "-rm", "sh", "-c", script, "sh", *rusd_command()
    with running_member(command, tmp_path, [f"--wal-dir={tmp_path / 'wal'}"]) as member:
        wait_for_verdicts(member, disk_space="ok")
        with TemporaryFile(dir=f"/proc/{member.pid}/root{volume}") as ballast:
            os.posix_fallocate(ballast.fileno(), 0, 200 << 20)
            wait_for_verdicts(member, disk_space="problem")
        wait_for_verdicts(member, disk_space="ok")
