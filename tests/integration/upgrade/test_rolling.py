"""Rolling upgrades and rollbacks do not affect clients."""

import shutil
import subprocess
from collections.abc import Iterable, Sequence
from itertools import permutations
from pathlib import Path
from typing import Final

import pytest

from rusd.pb import rpc_pb2 as rpc
from tests.support.certificates import Certificates
from tests.support.cluster.calls import call_any_member, status, wait_hashes_agree
from tests.support.cluster.chaos.run import health_problem
from tests.support.members import Cluster, Member, running_cluster, rusd_command, wait_for
from tests.support.upgrade.next_release import Command
from tests.support.upgrade.workload import run_under_load

_PUT_COUNT: Final = 100
"""The number of puts that write 50 MB. Members retain 32 MB of log for lagging peers."""


def rolling_restart(members: Iterable[Member], command: Sequence[str]) -> None:
    """Restarts members one by one with another version.

    No pause is needed: a member delays its exit until clients have found the other members.
    """
    for member in members:
        member.stop()
        member.command = command
        member.start()


def leader_first(cluster: Cluster) -> list[Member]:
    """Returns the members with the leader first. Its successor may be the next one to restart."""
    leader = cluster.leader()
    return [leader, *(member for member in cluster.members if member is not leader)]


def test_rolling_upgrade_does_not_affect_clients(
    tmp_path: Path, next_release: Command, etcdctl: Path
) -> None:
    with running_cluster(rusd_command(), tmp_path) as cluster:
        members = leader_first(cluster)
        run_under_load(cluster, etcdctl, lambda: rolling_restart(members, next_release))


def test_rollback_does_not_affect_clients(
    tmp_path: Path, next_release: Command, etcdctl: Path
) -> None:
    """Two members have been upgraded, one of them is the leader, and then both are rolled back."""
    with running_cluster(rusd_command(), tmp_path) as cluster:
        rolling_restart(leader_first(cluster)[::-1][:2], next_release)
        run_under_load(cluster, etcdctl, lambda: rolling_restart(cluster.members, rusd_command()))


@pytest.mark.soak
@pytest.mark.timeout(600)
@pytest.mark.parametrize("order", [*permutations(range(3))])
def test_upgrade_in_any_order_does_not_affect_clients(
    tmp_path: Path, next_release: Command, etcdctl: Path, order: Sequence[int]
) -> None:
    """Uses TLS. Two members are upgraded and rolled back, and then all are upgraded."""
    certificates = Certificates.generate(tmp_path / "certificates")
    with running_cluster(rusd_command(), tmp_path, certificates=certificates) as cluster:
        by_role = leader_first(cluster)
        members = [by_role[number] for number in order]

        def work() -> None:
            rolling_restart(members[:2], next_release)
            rolling_restart(members[1::-1], rusd_command())
            rolling_restart(members, next_release)

        run_under_load(cluster, etcdctl, work)


@pytest.mark.soak
@pytest.mark.timeout(600)
def test_member_join_during_upgrade_does_not_affect_clients(
    tmp_path: Path, next_release: Command, etcdctl: Path
) -> None:
    with running_cluster(rusd_command(), tmp_path) as cluster:
        first, *others = leader_first(cluster)
        joining = Member(next_release, tmp_path / "m4", name="m4")
        joining.initial_cluster_state = "existing"
        add = [
            str(etcdctl),
            "--endpoints",
            cluster.endpoints_argument,
            "member",
            "add",
            joining.name,
        ]
        add += ["--peer-urls", joining.peer_url]

        def work() -> None:
            rolling_restart([first], next_release)
            # Members must have been connected for a while.
            wait_for(lambda: subprocess.run(add, check=False).returncode == 0, 30, "a member")
            cluster.members.append(joining)
            cluster.set_initial_cluster()
            joining.start()
            rolling_restart(others, next_release)

        run_under_load(cluster, etcdctl, work)


@pytest.mark.soak
@pytest.mark.timeout(600)
def test_upgrade_with_a_member_down_only_delays_clients(
    tmp_path: Path, next_release: Command, etcdctl: Path
) -> None:
    """Without a quorum, writes wait until the restarted member is back."""
    with running_cluster(rusd_command(), tmp_path) as cluster:
        down, *others = cluster.members
        down.kill()

        def work() -> None:
            rolling_restart(others, next_release)
            down.command = next_release
            down.start()

        run_under_load(cluster, etcdctl, work, outage=5.0)


@pytest.mark.soak
def test_wiped_member_rejoins_a_mixed_version_cluster(
    tmp_path: Path, next_release: Command
) -> None:
    """The previous version applies the membership change, restarts with it, and supports a
    rollback.
    """
    with running_cluster(rusd_command(), tmp_path) as cluster:
        lost, other, old = cluster.members
        rolling_restart([lost, other], next_release)
        before = status(lost).header.member_id
        lost.kill()
        shutil.rmtree(lost.data_dir)
        lost.start()
        wait_for(lambda: not health_problem(cluster), 60, "three voters")
        assert status(lost).header.member_id != before
        old.kill()
        old.start()
        rolling_restart([lost, other], rusd_command())
        wait_for(lambda: not health_problem(cluster), 60, "three voters of the previous version")
        wait_hashes_agree(cluster)


@pytest.mark.soak
def test_previous_version_installs_a_snapshot_from_an_upgraded_member(
    tmp_path: Path, next_release: Command
) -> None:
    """The member was down for so long that its peers have truncated the entries that it lacks."""
    with running_cluster(rusd_command(), tmp_path) as cluster:
        lagging, *others = cluster.members
        rolling_restart(others, next_release)
        lagging.kill()
        for number in range(_PUT_COUNT):
            put = rpc.PutRequest(key=b"%d" % number, value=bytes(500_000))
            call_any_member(cluster, put, rpc.PutResponse, 30)
        lagging.start()
        wait_for(lambda: "installed a snapshot" in lagging.log, 60, "a snapshot")
        wait_hashes_agree(cluster)
