"""What metrics, `rusd doctor`, key history and the archive show of a standby and its source."""

import json
import time
from collections.abc import Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest
from prometheus_client.parser import text_string_to_metric_families

from rusd.pb import rpc_pb2 as rpc
from rusd.pb.insight_pb2 import HistoryPoint, RevisionAtResponse
from rusd.runtime.replicated_rules import FENCE_PREFIX
from tests.conftest import StartMember
from tests.integration.cluster.test_doctor import doctor, wait_for_verdicts
from tests.support.cluster.calls import call_member, status
from tests.support.cluster.guards import rusd
from tests.support.members import Cluster, Member, rusd_command, wait_for

_TIMEOUT_S = 90
_ALL = rpc.RangeRequest(key=b"\0", range_end=b"\0", serializable=True)


def metric(member: Member, name: str, **labels: str) -> float:
    families = text_string_to_metric_families(member.get("/metrics").decode())
    samples = (sample for family in families for sample in family.samples)
    return next(each.value for each in samples if (each.name, each.labels) == (name, labels))


def wait_for_metric(member: Member, name: str, least: float = 1, **labels: str) -> None:
    wait_for(lambda: metric(member, name, **labels) >= least, _TIMEOUT_S, f"{name} {labels}")


def put(member: Member, key: bytes, value: bytes = b"") -> int:
    """Returns the put's revision."""
    request = rpc.PutRequest(key=key, value=value)
    return call_member(member, request, rpc.PutResponse).header.revision


def run(member: Member, *arguments: str) -> str:
    """Runs a command against a member, and returns its output. It must succeed."""
    done = rusd(*arguments, f"--endpoints={member.endpoint}", "--command-timeout=1m")
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.soak
def test_metrics_and_doctor_follow_a_standby_until_it_stops(start_member: StartMember) -> None:
    source = start_member(rusd_command())
    revision = put(source, b"k")
    standby = start_member(rusd_command(), f"--standby-of={source.client_url}")
    assert (metric(source, "rusd_is_standby"), metric(standby, "rusd_is_standby")) == (0, 1)
    wait_for_metric(standby, "rusd_standby_verified_revision", revision)
    wait_for_metric(standby, "rusd_standby_source_reachable")
    assert metric(standby, "rusd_standby_phase", phase="following") == 1
    report = json.loads(rusd("doctor", "-w", "json", f"--endpoints={standby.endpoint}").stdout)
    assert f"role: standby, following; source: {source.client_url};" in report["notes"][0]
    assert f"verified: up to revision {revision}" in report["notes"][0]
    assert "compaction" not in [each["check"] for each in report["findings"]]

    source.kill()
    wait_for(lambda: not metric(standby, "rusd_standby_source_reachable"), _TIMEOUT_S, "a failure")
    wait_for_metric(standby, "rusd_standby_failing")
    wait_for_metric(standby, "rusd_standby_lag_seconds", 0.001)
    (finding,) = (each for each in doctor(standby)[1] if each["check"] == "standby")
    assert "Check the source" in finding["remedy"]
    assert not status(standby).errors
    source.start()
    wait_for_verdicts(standby, standby="ok")

    source.kill()
    source.data_dir.rename(source.directory / "lost")
    source.start()
    wait_for_metric(standby, "rusd_standby_phase", phase="stopped")
    finding = doctor(standby)[1][0]
    assert (finding["check"], finding["severity"]) == ("standby", "critical")
    (error,) = status(standby).errors
    assert "stopped following" in error


def test_doctor_reports_a_fence_and_not_corruption(start_member: StartMember) -> None:
    member = start_member(rusd_command())
    fence = rpc.AlarmRequest(
        action=rpc.AlarmRequest.ACTIVATE, alarm=rpc.CORRUPT, memberID=FENCE_PREFIX | 1
    )
    call_member(member, fence, rpc.AlarmResponse)
    assert metric(member, "rusd_is_fenced") == 1
    labels = {"server_id": "fe4ce00000000001", "alarm_type": "CORRUPT"}  # as in ClusterFenced
    assert metric(member, "etcd_debugging_server_alarms", **labels) == 1
    findings = doctor(member)[1]
    assert [each["check"] for each in findings] == ["alarms", "backup"]
    assert "fenced" in findings[0]["message"]
    assert "Do not disarm" in findings[0]["remedy"]
    run(member, "ctl", "alarm", "disarm")
    assert metric(member, "rusd_is_fenced") == 0
    put(member, b"k")


@pytest.mark.soak
def test_every_member_shows_why_the_leader_cannot_seed(
    start_member: StartMember, tmp_path: Path
) -> None:
    source = start_member(rusd_command())
    archive = tmp_path / "archive"
    archive.mkdir()
    flags = (f"--standby-of={source.client_url}", f"--archive-url=file://{archive}")
    with closing(Cluster(rusd_command(), tmp_path, flags=flags)) as cluster:
        for member in cluster.members:
            member.data_dir.mkdir()
            (member.data_dir / "standby").touch()  # where the download needs a directory
            member.launch()

        def reports_problem(member: Member) -> bool:
            done = rusd("standby", "status", f"--endpoints={member.endpoint}")
            return done.returncode == 1 and "seed: " in done.stdout

        for member in cluster.members:
            wait_for(partial(reports_problem, member), _TIMEOUT_S, "the leader's problem")
            assert metric(member, "rusd_standby_copy_incomplete") == 1
        checks, findings = doctor(*cluster.members)
        assert (checks["hashes"], checks["backup"]) == ("unknown", "unknown")
        assert (checks["standby"], checks["compaction"]) == ("problem", "ok"), findings
        for member in cluster.members:
            (member.data_dir / "standby").unlink()
        cluster.start()


def _history(member: Member, key: str) -> list[dict[str, Any]]:
    revisions: list[dict[str, Any]] = json.loads(run(member, "ctl", "history", key, "-w", "json"))[
        "revisions"
    ]
    return revisions


def _knows_write_times(member: Member) -> bool:
    """A member knows none until it has confirmed that it is current, a second after seeding."""
    try:
        call_member(member, HistoryPoint(time=int(time.time())), RevisionAtResponse)
    except grpc.RpcError:
        return False
    return True


@pytest.mark.soak
def test_history_and_archive_of_a_standby_span_a_reseeding_and_a_forced_promotion(
    start_member: StartMember, etcd_command: Sequence[str], tmp_path: Path
) -> None:
    source = start_member(etcd_command)
    url = f"file://{tmp_path}/archive"
    (tmp_path / "archive").mkdir()
    put(source, b"k", b"seeded")
    put(source, b"gone")
    standby = start_member(
        rusd_command(), f"--standby-of={source.client_url}", f"--archive-url={url}"
    )
    points: dict[int, list[Any]] = {}

    def wait_for_base(count: int) -> None:
        wait_for(lambda: standby.log.count("has a new base") >= count, _TIMEOUT_S, "a base backup")

    def write_and_archive(primary: Member, value: bytes) -> int:
        wait_for(partial(_knows_write_times, standby), _TIMEOUT_S, "the standby to be current")
        revision = put(primary, b"k", value)
        points[revision] = list(call_member(primary, _ALL, rpc.RangeResponse).kvs)

        def is_archived() -> bool:
            request = rusd("archive", "status", "-w", "json", f"--endpoints={standby.endpoint}")
            return request.returncode == 0 and json.loads(request.stdout)["revision"] >= revision

        wait_for(is_archived, _TIMEOUT_S, f"revision {revision} in the archive")
        return revision

    wait_for_base(1)
    write_and_archive(source, b"followed")
    followed, seeded = _history(standby, "k")
    assert followed["time"]
    assert not seeded.get("time"), "the time of the seeding is not that of the write"

    standby.stop()
    call_member(source, rpc.DeleteRangeRequest(key=b"gone"), rpc.DeleteRangeResponse)
    put(source, b"k", b"compacted")
    compaction = rpc.CompactionRequest(revision=put(source, b"k", b"missed"), physical=True)
    call_member(source, compaction, rpc.CompactionResponse)
    bases = standby.log.count("has a new base")
    standby.start()
    wait_for_base(bases + 1)
    write_and_archive(source, b"reseeded")
    reseeded, missed = _history(standby, "k")
    assert reseeded["time"]
    assert not missed.get("time")

    source.kill()
    unconfirmed = rusd("ctl", "history", "k", f"--endpoints={standby.endpoint}")
    assert (unconfirmed.returncode, unconfirmed.stdout) == (1, ""), "history is linearizable"
    assert "reseeded" in run(standby, "ctl", "get", "k", f"--at={max(points)}", "--consistency=s")
    bases = standby.log.count("has a new base")
    run(standby, "standby", "promote", "--force", "--yes")
    wait_for_base(bases + 1)
    write_and_archive(standby, b"promoted")
    assert len(_history(standby, "k")) == 2
    for revision, kvs in points.items():
        value = run(standby, "ctl", "get", "k", f"--at={revision}", "--print-value-only")
        assert value.strip().encode() == kvs[-1].value
    standby.stop()
    verified = rusd("archive", "verify", url)
    assert verified.returncode == 0, verified.stdout + verified.stderr

    for revision, kvs in points.items():
        with closing(Member(rusd_command(), tmp_path / f"at-{revision}")) as restored:
            done = rusd(
                "archive", "restore", url, f"--at={revision}", f"--data-dir={restored.data_dir}"
            )
            assert done.returncode == 0, done.stderr
            assert list(call_member(restored.start(), _ALL, rpc.RangeResponse).kvs) == kvs
