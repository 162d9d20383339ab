"""`rusd doctor` against real processes."""

import gc
import json
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

from rusd.maintenance.diagnostics import DoctorCheck
from rusd.pb import rpc_pb2 as rpc
from rusd.raft.message import Divergence
from rusd.storage.engine import Engine
from rusd.storage.quarantine import write_divergence
from tests.support.cluster.calls import call_member, status
from tests.support.cluster.guards import rusd
from tests.support.members import (
    Cluster,
    Member,
    running_cluster,
    running_member,
    rusd_command,
    wait_for,
)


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
        return checks["hashes"] != "not checked" and all(
            checks[each] != "problem" for each in ("members", "quorum", "clocks")
        )

    wait_for(is_responsive, 60, "a report on all members")
    return reports[-1]


def test_doctor_warns_until_there_is_a_backup_and_compaction(tmp_path: Path) -> None:
    with running_member(rusd_command(), tmp_path) as member:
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
            *("problem", "problem", "not checked", "not checked")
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


def test_commands_that_doctor_recommends_remove_its_findings(tmp_path: Path) -> None:
    def follow(check: str, command: str, *arguments: str) -> None:
        remedies = [each["remedy"] for each in doctor(member)[1] if each["check"] == check]
        assert any(f"`etcdctl {command}`" in each for each in remedies), remedies
        done = rusd("ctl", f"--endpoints={member.endpoint}", *command.split(), *arguments)
        assert done.returncode == 0, done.stderr
        assert doctor(member)[0][check] != "problem"

    with running_member(rusd_command(), tmp_path) as member:
        own_id = status(member).header.member_id
        alarm = rpc.AlarmRequest(action="ACTIVATE", memberID=own_id, alarm=rpc.NOSPACE)
        call_member(member, alarm, rpc.AlarmResponse)
        follow("alarms", "alarm disarm")

        moved = rpc.MemberUpdateRequest(ID=own_id, peerURLs=["http://127.0.0.1:1"])
        call_member(member, moved, rpc.MemberUpdateResponse)
        follow("peer-urls", "member update", f"{own_id:x}", f"--peer-urls={member.peer_url}")

        absent = rpc.MemberAddRequest(peerURLs=["http://127.0.0.1:1"], isLearner=True)
        added = call_member(member, absent, rpc.MemberAddResponse).member
        follow("members", "member remove", f"{added.ID:x}")


def test_doctor_detects_two_clusters(tmp_path: Path) -> None:
    with (
        running_member(rusd_command(), tmp_path / "one") as one,
        running_member(rusd_command(), tmp_path / "other") as other,
    ):
        _, (conflict, *_) = doctor(one, other)
        assert conflict["check"] == "history"
        assert one.endpoint in conflict["message"]
        assert other.endpoint in conflict["message"]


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


def test_doctor_at_a_learner_reports_the_first_members_bootstrap_flags(tmp_path: Path) -> None:
    with running_member(rusd_command(), tmp_path / "first") as first:
        flags = [f"--join={first.client_url}"]
        with closing(Member(rusd_command(), tmp_path / "new", flags, name="new")) as learner:
            learner.launch()
            _, findings = doctor_when_responsive(learner.wait_ready(healthy=False))
        assert (findings[0]["check"], findings[0]["member"]) == ("bootstrap-flags", first.name)
