"""Membership changes through etcdctl give the same results on rusd as on etcd.

The same operations run against both clusters, through various members. etcdctl's output, its exit
code and the resulting member lists are compared, with IDs and addresses replaced by names.
"""

import json
import re
import shutil
import subprocess
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from rusd.testing.member_process import initial_cluster
from tests.support.members import Cluster, Member, wait_for

TIMEOUT_S = 60.0
_UNHEALTHY = "etcdserver: unhealthy cluster"
_INITIAL_CLUSTER = re.compile(r'(?<=INITIAL_CLUSTER=")[^"]*')
_RETRYABLE_ERRORS = (_UNHEALTHY, "in sync with leader")


class EtcdctlRecorder:
    """Runs etcdctl against one cluster, and records the results."""

    def __init__(self, etcdctl: Path, cluster: Cluster) -> None:
        self.cluster = cluster
        self.transcript: list[tuple[str, int, str]] = []
        """Each command, etcdctl's exit code, and its output."""
        self._etcdctl = etcdctl
        self._ids: dict[str, str] = {}
        """The latest known member ID, by member name."""

    def member_id(self, name: str) -> str:
        return self._ids[name]

    def record(self, command: str, exit_code: int, text: str) -> None:
        self.transcript.append((command, exit_code, self._replace_ids_and_urls(text)))

    def record_members(self, via: Member) -> None:
        """Records the member list, and updates the known member IDs."""
        listing = json.loads(self._execute(via, ("member", "list", "-w", "json")).stdout)
        by_url = {member.peer_url: member.name for member in self.cluster.members}
        for member in listing["members"]:
            self._ids[by_url[member["peerURLs"][0]]] = f"{member['ID']:x}"
        listing["members"].sort(key=lambda member: str(member["peerURLs"]))
        named = [
            (
                by_url[member["peerURLs"][0]],
                member.get("name"),
                len(member["peerURLs"]),
                member.get("clientURLs"),
                member.get("isLearner", False),
            )
            for member in listing["members"]
        ]
        self.record(f"{via.name}: member list", 0, str(sorted(map(str, named))))
        assert "revision" not in listing["header"]

    def run(self, via: Member, *arguments: str) -> None:
        result = self._execute(via, arguments)
        self.record(
            f"{via.name}: {self._replace_ids_and_urls(' '.join(arguments))}", *_outcome(result)
        )

    def run_with_retry(self, via: Member, *arguments: str, label: str = "") -> None:
        """Retries a command until the cluster is ready for it, and records the result.

        `label` replaces the name of the contacted member in the transcript, if that varies by run.
        """
        result: list[subprocess.CompletedProcess[str]] = []

        def attempt() -> bool:
            result[:] = [self._execute(via, arguments)]
            return not any(text in result[0].stderr for text in _RETRYABLE_ERRORS)

        wait_for(attempt, TIMEOUT_S, " ".join(arguments))
        label = label or via.name
        self.record(
            f"{label}: {self._replace_ids_and_urls(' '.join(arguments))}", *_outcome(result[0])
        )

    def _execute(self, via: Member, arguments: Sequence[str]) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [self._etcdctl, "--endpoints", via.client_url, *arguments],
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )

    def _replace_ids_and_urls(self, text: str) -> str:
        for name, id_ in self._ids.items():
            text = re.sub(rf" *\b{id_}\b", f" <{name}>", text)
        for member in self.cluster.members:
            text = text.replace(member.peer_url, f"<{member.name}'s peer URL>")
            text = text.replace(member.client_url, f"<{member.name}'s client URL>")
            text = text.replace(f"localhost:{member.peer_port}", f"<{member.name}'s peer host>")
        # etcdctl pads a short id with spaces.
        text = re.sub(r" *\b(?=[0-9a-f]*\d)[0-9a-f]{13,16}\b", " <id>", text)
        # etcdctl lists the members in the order of their ids, which differs.
        return _INITIAL_CLUSTER.sub(lambda found: ",".join(sorted(found[0].split(","))), text)


def _outcome(result: subprocess.CompletedProcess[str]) -> tuple[int, str]:
    """Returns the exit code and output, without etcdctl's log lines about retries."""
    errors = [line for line in result.stderr.splitlines() if not line.startswith("{")]
    return result.returncode, "\n".join([result.stdout.strip(), *errors])


def startup_failure(member: Member) -> tuple[int, str]:
    """Returns the exit code and error of a member that fails to start, without the member list."""
    status = member.wait_exit(TIMEOUT_S)
    (error,) = [
        json.loads(line)["error"] for line in member.log.splitlines() if '"level":"fatal"' in line
    ]
    return status, error.rpartition("]}: ")[2].rpartition("[]}: ")[2]


def run_scenario(recorder: EtcdctlRecorder, command: Sequence[str], directory: Path) -> None:
    """Runs the whole membership scenario on a freshly started three-member cluster."""
    cluster = recorder.cluster
    m1, m2, m3 = cluster.members
    no_auto_rejoin = {"ETCD_AUTO_REJOIN": "false"}
    m3.environment = no_auto_rejoin
    m4 = Member(
        command,
        directory / "m4",
        name="m4",
        initial_cluster_state="existing",
        environment=no_auto_rejoin,
    )
    cluster.members.append(m4)
    recorder.record_members(m1)
    send_invalid_requests(recorder)

    # Add a learner and promote it.
    recorder.run_with_retry(m2, "member", "add", "m4", "--learner", "--peer-urls", m4.peer_url)
    recorder.record_members(m3)
    recorder.run(m3, "member", "add", "m5", "--learner", "--peer-urls", "http://127.0.0.1:1")
    for member in (m1, m2, m3):
        list_members(recorder, member)  # linearizable, so the member knows of m4 afterwards
        recorder.run(member, "member", "promote", recorder.member_id("m4"))
    m4.initial_cluster = initial_cluster((m1, m2, m4))
    m4.launch()
    recorder.record("m4 starts without m3 in --initial-cluster", *startup_failure(m4))
    cluster.set_initial_cluster()
    m4.launch()
    wait_for(lambda: "learner" in member_role(recorder, m4), TIMEOUT_S, "m4 to serve as a learner")
    recorder.run(m4, "put", "key", "value")
    recorder.run(m4, "member", "add", "m5", "--peer-urls", "http://127.0.0.1:1")
    contacted = find_follower(recorder, (m1, m2, m3))
    recorder.run_with_retry(
        contacted, "member", "promote", recorder.member_id("m4"), label="a follower"
    )
    m4.wait_ready()
    recorder.run(m4, "member", "promote", recorder.member_id("m4"))
    recorder.run(m4, "put", "key", "value")
    for member in cluster.members:
        recorder.record_members(member)

    # With one of four members down, a learner can still be added.
    m4.kill()
    recorder.run_with_retry(
        m1, "member", "add", "m5", "--learner", "--peer-urls", "http://127.0.0.1:1"
    )
    (m5,) = [each["ID"] for each in list_members(recorder, m1) if "name" not in each]
    recorder.run(m1, "member", "remove", f"{m5:x}")
    m4.start()

    # Update m4's peer URLs, then remove it.
    two_urls = f"{m4.peer_url},http://localhost:{m4.peer_port}"
    recorder.run(m1, "member", "update", recorder.member_id("m4"), "--peer-urls", two_urls)
    recorder.record_members(m2)
    recorder.run(m1, "member", "update", recorder.member_id("m4"), "--peer-urls", m4.peer_url)
    # Remove it through m1: in etcd, m4 itself may exit before it sends the response.
    recorder.run_with_retry(m1, "member", "remove", recorder.member_id("m4"))
    recorder.record("m4 stops", m4.wait_exit(TIMEOUT_S), "")
    assert "the member has been permanently removed from the cluster" in m4.log
    recorder.run(m3, "member", "remove", recorder.member_id("m4"))
    recorder.record_members(m1)

    # A member that loses its data cannot return with its old ID.
    m3.kill()
    cluster.leader()
    shutil.rmtree(m3.data_dir)
    m3.launch()
    recorder.record("m3 is wiped", *startup_failure(m3))
    recorder.run_with_retry(m1, "member", "remove", recorder.member_id("m3"))
    old_id = recorder.member_id("m3")
    recorder.run_with_retry(m2, "member", "add", "m3", "--peer-urls", m3.peer_url)
    list_members(recorder, m1)  # m3 may ask m1 for the members, so m1 must know of the addition
    cluster.members.remove(m4)
    cluster.set_initial_cluster()
    shutil.rmtree(m3.data_dir, ignore_errors=True)
    m3.initial_cluster_state = "existing"
    m3.start()
    recorder.record_members(m3)
    assert recorder.member_id("m3") != old_id
    recorder.run(m3, "get", "key")

    # Transfer leadership.
    leader = cluster.leader()
    other = find_follower(recorder, cluster.members)
    result = recorder._execute(leader, ("move-leader", recorder.member_id(other.name)))
    assert result.returncode == 0, result.stderr
    wait_for(lambda: cluster.leader() is other, TIMEOUT_S, f"{other.name} to lead")


def send_invalid_requests(recorder: EtcdctlRecorder) -> None:
    """Sends requests that every cluster rejects, whatever its health."""
    for member in recorder.cluster.members[:3]:
        recorder.run(member, "member", "promote", recorder.member_id("m1"))
        recorder.run(member, "member", "promote", "1234")
        recorder.run(member, "member", "remove", "1234")
        recorder.run(member, "member", "update", "1234", "--peer-urls", "http://127.0.0.1:1")
        recorder.run(
            member,
            *("member", "update", recorder.member_id("m1")),
            *("--peer-urls", recorder.cluster.members[1].peer_url),
        )
        recorder.run(member, "member", "add", "x", "--peer-urls", "127.0.0.1:1")
        recorder.run_with_retry(
            member, "member", "add", "x", "--peer-urls", recorder.cluster.members[2].peer_url
        )
        recorder.record_members(member)


def list_members(recorder: EtcdctlRecorder, member: Member) -> list[dict[str, Any]]:
    """Returns the members as etcdctl lists them."""
    listing = json.loads(recorder._execute(member, ("member", "list", "-w", "json")).stdout)
    return list(listing["members"])


def member_role(recorder: EtcdctlRecorder, member: Member) -> str:
    """Returns the member's role: "learner", "voter", or "nothing" if it does not respond."""
    result = recorder._execute(member, ("endpoint", "status", "-w", "json"))
    if result.returncode:
        return "nothing"
    return "learner" if json.loads(result.stdout)[0]["Status"].get("isLearner") else "voter"


def find_follower(recorder: EtcdctlRecorder, members: Sequence[Member]) -> Member:
    leader = recorder.cluster.leader()
    return next(member for member in members if member is not leader)


@pytest.mark.timeout(600)
def test_membership_changes_match_etcd(
    subject_command: tuple[str, ...],
    etcd_command: tuple[str, ...],
    etcd_programs: Path,
    tmp_path: Path,
) -> None:
    def transcript(command: Sequence[str], directory: Path) -> list[tuple[str, int, str]]:
        cluster = Cluster(command, directory)
        recorder = EtcdctlRecorder(etcd_programs / "etcdctl", cluster)
        original_members = list(cluster.members)
        try:
            cluster.start()
            run_scenario(recorder, command, directory)
        finally:
            cluster.close()
            for member in original_members:
                member.close()
        return recorder.transcript

    with ThreadPoolExecutor(2) as threads:  # both wait most of the time
        directories = tmp_path / "subject", tmp_path / "etcd"
        transcripts = threads.map(transcript, (subject_command, etcd_command), directories)
    for actual, expected in zip(*transcripts, strict=True):
        assert actual == expected
