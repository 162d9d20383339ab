"""Lost, late-mounted, foreign and corrupt disks: members keep a single history, or stop and say
why.
"""

import json
import shutil
import socket
import urllib.request
from contextlib import closing, suppress
from pathlib import Path
from urllib.error import HTTPError

import grpc
import pytest

from rusd.pb import rpc_pb2 as rpc
from tests.integration.cluster.test_doctor import wait_for_verdicts
from tests.support.cluster.calls import call_any_member, call_member
from tests.support.cluster.guards import (
    TIMEOUT_S,
    assert_has_data,
    assert_not_bootstrapped,
    assert_not_serving,
    cluster_with_data,
    is_listening,
    member_id,
    rusd,
    voter_ids,
    wait_rejoined,
)
from tests.support.compat import scrape
from tests.support.doctor_judge import require_true_diagnosis
from tests.support.members import Cluster, Member, free_ports, rusd_command, wait_for

JUNK = rpc.PutRequest(key=b"junk")


def health(member: Member) -> str:
    """Returns why a member is unhealthy; empty if it is healthy or does not respond."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        opener.open(f"{member.client_url}/health", timeout=2).close()
    except HTTPError as error:
        return str(json.load(error)["reason"])
    except OSError:
        pass
    return ""


def wait_unhealthy(member: Member, text: str) -> None:
    wait_for(lambda: text in health(member), TIMEOUT_S, f"{member.name} reports {text!r}")


def quarantined(member: Member) -> list[Path]:
    return list(member.data_dir.glob("quarantine-*"))


def wait_one_cluster(cluster: Cluster) -> None:
    """Waits until all members are the voters of one cluster that has the original data."""

    def has_converged() -> bool:
        with suppress(grpc.RpcError):
            ids = {member_id(member) for member in cluster.members}
            return all(voter_ids(member) == ids for member in cluster.members)
        return False

    wait_for(has_converged, 2 * TIMEOUT_S, "one cluster")
    for member in cluster.members:
        assert_has_data(member)


def start_without_volumes(cluster: Cluster) -> None:
    cluster.close()
    for member in cluster.members:
        member.data_dir.rename(member.directory / "volume")
    call_any_member(cluster.start(TIMEOUT_S), JUNK, rpc.PutResponse, TIMEOUT_S)


def mount_volume(member: Member) -> None:
    member.kill()
    shutil.rmtree(member.data_dir)
    (member.directory / "volume").rename(member.data_dir)
    member.launch()


def restore(member: Member, backup: Path, *, lists_members: bool = True) -> str:
    """Launches a member on a restored snapshot, and returns what the restore has printed."""
    member.close()
    shutil.rmtree(member.data_dir)
    flags = ["--data-dir", str(member.data_dir)]
    if lists_members:
        flags += ["--name", member.name, "--initial-cluster", member.initial_cluster]
        flags += ["--initial-advertise-peer-urls", member.peer_url]
    done = rusd("snapshot", "restore", backup, *flags)
    assert not done.returncode, done
    member.launch()
    return done.stdout


@pytest.mark.soak
def test_volumes_that_are_mounted_late_win_and_nothing_is_quarantined(tmp_path: Path) -> None:
    with cluster_with_data(tmp_path) as cluster:
        first, second, third = cluster.members
        start_without_volumes(cluster)
        mount_volume(first)
        wait_unhealthy(first, "history conflicts")
        assert_not_serving(first)
        assert scrape.scrape_member(first)("rusd_blocked") == 1

        # The quorum keeps serving, and reports the conflict.
        wait_for(
            lambda: scrape.scrape_member(second)("rusd_history_conflict") == 1,
            TIMEOUT_S,
            "the metric",
        )
        call_member(second, JUNK, rpc.PutResponse, TIMEOUT_S)
        doctor = rusd("doctor", "--endpoints", second.endpoint)
        assert doctor.returncode == 1
        assert "rusd conflict resolve" in doctor.stdout
        require_true_diagnosis(cluster.members, endpoints=[first])

        mount_volume(second)
        assert_has_data(second.wait_ready())
        wait_unhealthy(third, "history conflicts")
        mount_volume(third)
        wait_one_cluster(cluster)
        wait_for_verdicts(*cluster.members, history="ok")
        assert not any(map(quarantined, cluster.members))


def test_operator_chooses_the_only_good_copy_over_a_serving_quorum(tmp_path: Path) -> None:
    with cluster_with_data(tmp_path) as cluster:
        good, *others = cluster.members
        start_without_volumes(cluster)
        mount_volume(good)
        wait_unhealthy(good, "history conflicts")
        good.kill()
        good.launch()
        wait_unhealthy(good, "history conflicts")

        shown = rusd("conflict", "show", "--data-dir", good.data_dir)
        assert shown.stdout.count("CONFLICTS") == 2, shown
        assert rusd("conflict", "resolve", "--data-dir", good.data_dir).returncode == 1, "no --yes"
        assert not any(map(quarantined, cluster.members))
        assert rusd("conflict", "resolve", "--yes", "--data-dir", good.data_dir).returncode == 0
        wait_one_cluster(cluster)
        assert not call_member(good, rpc.RangeRequest(key=JUNK.key), rpc.RangeResponse).kvs
        assert [len(quarantined(member)) for member in cluster.members] == [0, 1, 1]

        # The rejected history survives in quarantine.
        with closing(Member(rusd_command(), tmp_path / "old", ["--force-new-cluster"])) as old:
            (old.data_dir,) = quarantined(others[0])
            assert call_member(old.start(), rpc.RangeRequest(key=JUNK.key), rpc.RangeResponse).kvs


def test_two_emptied_members_wait_for_the_third_and_for_the_operator(tmp_path: Path) -> None:
    with cluster_with_data(tmp_path) as cluster:
        survivor, *emptied = cluster.members
        cluster.close()
        for member in emptied:
            shutil.rmtree(member.data_dir)
            member.launch()
        missing = f"missing: {survivor.peer_url}"
        wait_for(lambda: all(missing in each.log for each in emptied), TIMEOUT_S, "the reason")
        assert_not_bootstrapped(*emptied)

        survivor.launch()
        wait_unhealthy(survivor, "too many voters have lost their data")
        wait_unhealthy(emptied[0], "rusd conflict resolve")
        assert "rusd conflict resolve" in rusd("doctor", "--endpoints", emptied[0].endpoint).stdout
        assert rusd("conflict", "resolve", "--yes", "--data-dir", survivor.data_dir).returncode == 0
        wait_one_cluster(cluster)


@pytest.mark.soak
@pytest.mark.parametrize("others_run", [True, False])
def test_first_member_of_a_grown_cluster_loses_its_disk(tmp_path: Path, others_run: bool) -> None:
    with cluster_with_data(tmp_path, size=1, flags=["--election-timeout=3000"]) as cluster:
        (first,) = cluster.members
        flags = [f"--join={first.client_url}"]
        others = [Member(rusd_command(), tmp_path / name, flags, name=name) for name in "bc"]
        cluster.members += others
        for member in others:
            member.launch()
        wait_one_cluster(cluster)
        old_id = member_id(first)
        for member in [first] if others_run else cluster.members:
            member.kill()
        shutil.rmtree(first.data_dir)
        if not others_run:  # it cannot know of them, and starts a second history
            call_member(first.start(), JUNK, rpc.PutResponse)
            for member in others:
                member.launch()
            wait_unhealthy(first, "history conflicts")
            resolved = rusd("conflict", "resolve", "--yes", "--data-dir", others[0].data_dir)
            assert resolved.returncode == 0, resolved
        else:
            first.launch()
        wait_rejoined(first, old_id)
        assert len(quarantined(first)) == (0 if others_run else 1)


def test_join_rejects_the_data_of_another_cluster(tmp_path: Path) -> None:
    with cluster_with_data(tmp_path, size=1) as cluster:
        (first,) = cluster.members
        other = Member(rusd_command(), tmp_path / "other", name="other")
        cluster.members.append(other)
        call_member(other.start(), JUNK, rpc.PutResponse)
        other.stop()
        other.flags = [f"--join={first.client_url}"]
        other.launch()
        assert other.wait_exit() == 1
        assert "contains the data of another cluster" in other.log.splitlines()[-1]
        assert len(call_member(first, rpc.MemberListRequest(), rpc.MemberListResponse).members) == 1
        other.flags = []
        assert call_member(other.start(), rpc.RangeRequest(key=JUNK.key), rpc.RangeResponse).kvs
        other.kill()
        other.data_dir.rename(tmp_path / "moved")
        other.flags = [f"--join={first.client_url}", "--read-replica"]
        assert_has_data(other.start())


@pytest.mark.soak
def test_join_authenticates_with_a_password(tmp_path: Path) -> None:
    with cluster_with_data(tmp_path, size=1, flags=["--bcrypt-cost=4"]) as cluster:
        (first,) = cluster.members
        call_member(
            first, rpc.AuthUserAddRequest(name="root", password="se:cret"), rpc.AuthUserAddResponse
        )
        grant = rpc.AuthUserGrantRoleRequest(user="root", role="root")
        call_member(first, grant, rpc.AuthUserGrantRoleResponse)
        call_member(first, rpc.AuthEnableRequest(), rpc.AuthEnableResponse)

        def join(name: str, *flags: str, **environment: str) -> Member:
            member = Member(rusd_command(), tmp_path / name, flags, environment, name)
            cluster.members.append(member)
            member.launch()
            return member

        by_client = f"--join={first.client_url}"
        by_peer = f"--join={first.peer_url}"
        for member in (join("none", by_peer), join("wrong", by_client, ETCDCTL_USER="root:no")):
            assert member.wait_exit(TIMEOUT_S) == 1
            assert "--join-credentials-file" in member.log.splitlines()[-1]
        (tmp_path / "credentials").write_text("root:se:cret\n")
        by_file = join("file", by_client, f"--join-credentials-file={tmp_path}/credentials")
        by_variables = join("env", by_peer, ETCDCTL_USER="root", ETCDCTL_PASSWORD="se:cret")
        for member in (by_file, by_variables):
            member.wait_ready(TIMEOUT_S)
            assert "se:cret" not in member.log


def test_waiting_member_accepts_connections_and_logs_who_is_missing(tmp_path: Path) -> None:
    with closing(Cluster(rusd_command(), tmp_path, 2)) as cluster:
        first, second = cluster.members
        # Its start then counts as ordinary for longer than this test takes. The other campaigns.
        first.flags = ("--election-timeout=50000",)
        first.launch()
        wait_for(lambda: is_listening(first.port), TIMEOUT_S, "the client port opens")
        with socket.create_connection((first.host, first.port), TIMEOUT_S) as early:
            early.sendall(b"GET /version HTTP/1.0\r\n\r\n")
            wait_for(lambda: "Connection refused" in first.log, TIMEOUT_S, "the reason")
            second.launch()
            assert b" 200 " in early.recv(100), "the connection is served once the member is ready"

    (port,) = free_ports(1)
    with closing(Member(rusd_command(), tmp_path / "typo")) as member:
        member.initial_cluster = f"default={member.peer_url},b=http://mistyped.invalid:{port}"
        member.launch()
        wait_for(lambda: "missing: http://mistyped.invalid" in member.log, TIMEOUT_S, "the name")


@pytest.mark.soak
def test_members_restored_from_different_snapshots_do_not_form_a_cluster(tmp_path: Path) -> None:
    with cluster_with_data(tmp_path, size=2) as cluster:
        first, second = cluster.members
        for name in ("earlier", "later"):
            assert not rusd(
                "snapshot", "save", tmp_path / name, "--endpoints", first.endpoint
            ).returncode
            call_member(first, JUNK, rpc.PutResponse)
        cluster.close()

        restore(first, tmp_path / "earlier")
        restore(second, tmp_path / "later")
        wait_unhealthy(first, "has other data")
        assert_not_serving(first, second)
        restore(second, tmp_path / "earlier")
        wait_one_cluster(cluster)


@pytest.mark.soak
def test_member_restored_without_its_peers_waits_for_one_of_the_remedies(tmp_path: Path) -> None:
    backup = tmp_path / "backup.db"
    with cluster_with_data(tmp_path) as cluster:
        leader, _, member = cluster.members
        assert not rusd("snapshot", "save", backup, "--endpoints", leader.endpoint).returncode
        restore(member, backup, lists_members=False)
        wait_unhealthy(member, "restored as a cluster of one")
        assert_not_serving(member)

        member.kill()
        restored = member.data_dir.rename(tmp_path / "restored")
        member.launch()
        wait_one_cluster(cluster)

        cluster.close()
        for each in cluster.members:
            assert f"Members: {each.initial_cluster}" in restore(each, backup)
        wait_one_cluster(cluster)

    with closing(Member(rusd_command(), tmp_path / "alone")) as alone:
        alone.data_dir = restored
        assert_has_data(alone.start())


@pytest.mark.soak
def test_emptied_quorum_is_advised_to_join_a_survivor_that_its_flags_omit(tmp_path: Path) -> None:
    with cluster_with_data(tmp_path) as cluster:
        survivor, *emptied = cluster.members
        advice = f"--join={survivor.peer_url}"
        replaced = f"http://127.0.0.1:{free_ports(1)[0]}"
        for member in emptied:
            member.kill()
            shutil.rmtree(member.data_dir)
            member.initial_cluster = member.initial_cluster.replace(survivor.peer_url, replaced)
        for member in emptied:
            member.launch()
            wait_unhealthy(member, advice)
            member.kill()
            member.flags = [advice]
            member.launch()
        wait_unhealthy(emptied[0], "rusd conflict resolve")
        wait_unhealthy(survivor, "too many voters have lost their data")
        assert rusd("conflict", "resolve", "--yes", "--data-dir", survivor.data_dir).returncode == 0
        wait_one_cluster(cluster)


@pytest.mark.soak
def test_restored_snapshot_is_not_combined_with_the_old_wal(tmp_path: Path) -> None:
    wal = tmp_path / "wal"
    backup = tmp_path / "backup.db"
    with cluster_with_data(tmp_path, 1, [f"--wal-dir={wal}"]) as cluster:
        (member,) = cluster.members
        assert rusd("snapshot", "save", backup, "--endpoints", member.client_url).returncode == 0
        member.kill()
        shutil.rmtree(member.data_dir)
        assert rusd("snapshot", "restore", backup, "--data-dir", member.data_dir).returncode == 0
        result = rusd("--data-dir", member.data_dir, "--wal-dir", wal)
        assert result.returncode == 1
        assert "different data directories" in result.stderr
        for path in (member.data_dir, wal):
            path.rename(path.with_suffix(".moved"))
        rusd("snapshot", "restore", backup, "--data-dir", member.data_dir, "--wal-dir", wal)
        assert_has_data(member.start())


@pytest.mark.extensions
def test_resolution_does_not_silently_drop_archived_writes(tmp_path: Path) -> None:
    url = f"file://{tmp_path}/archive"
    (tmp_path / "archive").mkdir()

    def archived_revision() -> int:
        report = json.loads(rusd("archive", "status", url, "-w=json").stdout or "{}")
        points = [each["newest"] for each in report.get("timelines", ())]
        return max((each["revision"] for each in points if each), default=0)

    with cluster_with_data(tmp_path, flags=[f"--archive-url={url}"]) as cluster:
        survivor, *emptied = cluster.members
        wait_for(archived_revision, TIMEOUT_S, "a base backup")
        survivor.stop()
        revision = call_any_member(cluster, JUNK, rpc.PutResponse, TIMEOUT_S).header.revision
        wait_for(lambda: archived_revision() >= revision, TIMEOUT_S, "the archived write")
        cluster.close()
        for member in emptied:
            shutil.rmtree(member.data_dir)
        for member in cluster.members:
            member.launch()
        wait_unhealthy(survivor, "quorum is lost")
        command = "conflict", "resolve", "--yes", "--data-dir", survivor.data_dir
        assert "restore all members with `rusd archive restore" in rusd(*command).stderr
        assert f"up to revision {revision}" in rusd(*command, "--accept-data-loss").stdout
        wait_one_cluster(cluster)
