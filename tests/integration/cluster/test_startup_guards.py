"""The conditions that prevent a bootstrap, a rejoin, a promotion or a quarantine.

tests/unit/node/test_startup_guards.py has the cases that `make test` runs.
"""

import shutil
import socket
from contextlib import closing
from pathlib import Path

import grpc
import pytest

from rusd.pb import rpc_pb2 as rpc
from tests.support.cluster.calls import (
    ATTEMPT_TIMEOUT_S,
    call_any_member,
    call_member,
    wait_hashes_agree,
)
from tests.support.cluster.guards import (
    NO_AUTO_REJOIN,
    SEPARATE_WAL,
    TIMEOUT_S,
    assert_has_data,
    assert_not_bootstrapped,
    assert_not_serving,
    cluster_with_data,
    corrupt_wal,
    impersonator,
    launch_and_settle,
    listen_on_unadvertised_port,
    member_id,
    run_control_cluster,
    unmounted,
    voter_ids,
    wait_rejoined,
)
from tests.support.compat import scrape
from tests.support.members import Member, free_ports, rusd_command, wait_for

PUT = rpc.PutRequest(key=b"later")


def wal_files(member: Member) -> set[tuple[Path, int]]:
    """Returns the path and inode of each WAL file. A quarantine changes at least one of them."""
    files = {(path, path.stat().st_ino) for path in member.data_dir.rglob("wal/*.log")}
    assert files
    return files


# Bootstrap.


@pytest.mark.parametrize("flag", ["--initial-cluster-state=existing", "--join={url}"])
def test_member_does_not_bootstrap_if_the_cluster_to_join_is_unreachable(
    tmp_path: Path, flag: str
) -> None:
    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    with closing(Member(rusd_command(), tmp_path, [flag.format(url=url)])) as member:
        member.launch()
        run_control_cluster(tmp_path)
        assert_not_bootstrapped(member)


@pytest.mark.soak_except("1")
@pytest.mark.parametrize("size", [1, 3])
def test_members_with_a_wal_do_not_bootstrap_while_their_data_disk_is_missing(
    tmp_path: Path, size: int
) -> None:
    with cluster_with_data(tmp_path, size, SEPARATE_WAL) as cluster:
        cluster.close()
        with unmounted(cluster.members, "data"):
            launch_and_settle(*cluster.members)
            assert_not_bootstrapped(*cluster.members)
        for member in cluster.start(TIMEOUT_S).members:
            assert_has_data(member)


def test_force_new_cluster_left_in_the_flags_does_not_remove_members_again(tmp_path: Path) -> None:
    with cluster_with_data(tmp_path, size=1) as cluster:
        (first,) = cluster.members
        first.stop()
        first.flags = ["--force-new-cluster"]
        first.start()
        add = rpc.MemberAddRequest(peerURLs=["http://127.0.0.1:1"], isLearner=True)
        added = call_member(first, add, rpc.MemberAddResponse, TIMEOUT_S).member
        first.stop()
        first.start()
        listed = call_member(first, rpc.MemberListRequest(), rpc.MemberListResponse).members
        assert added.ID in {each.ID for each in listed}


# Rejoin and promotion.


@pytest.mark.soak
def test_wiped_member_does_not_vote_or_rejoin_until_the_others_have_a_quorum(
    tmp_path: Path,
) -> None:
    """Under its old ID it could elect a member that lacks writes which it had acknowledged."""
    with cluster_with_data(tmp_path) as cluster:
        wiped, survivor, down = cluster.members
        voters = voter_ids(survivor)
        old_id = member_id(wiped)
        down.kill()
        wiped.kill()
        shutil.rmtree(wiped.data_dir)
        launch_and_settle(wiped)
        with pytest.raises(grpc.RpcError):
            call_member(survivor, PUT, rpc.PutResponse, ATTEMPT_TIMEOUT_S)
        assert_not_serving(wiped)
        assert voter_ids(survivor) == voters
        down.launch()
        wait_rejoined(wiped, old_id)


@pytest.mark.soak
def test_connected_member_is_not_replaced_by_a_process_at_its_peer_url(tmp_path: Path) -> None:
    with cluster_with_data(tmp_path) as cluster:
        leader, follower, moved = cluster.members
        voters = voter_ids(leader)
        moved.kill()
        listen_on_unadvertised_port(moved)
        moved.start()

        def is_connected(member: Member) -> bool:
            return scrape.scrape_member(member)("etcd_network_active_peers") == 2

        wait_for(lambda: is_connected(leader) and is_connected(follower), TIMEOUT_S, "connections")
        launch_and_settle(impersonator(cluster, moved))
        assert voter_ids(leader) == voters
        assert_has_data(moved)


def test_cluster_with_auto_rejoin_disabled_replaces_no_member(tmp_path: Path) -> None:
    with cluster_with_data(tmp_path, flags=NO_AUTO_REJOIN) as cluster:
        leader, _, wiped = cluster.members
        voters = voter_ids(leader)
        wiped.kill()
        shutil.rmtree(wiped.data_dir)
        wiped.flags = ()
        launch_and_settle(wiped)
        assert_not_serving(wiped)
        assert voter_ids(leader) == voters


def test_wiped_member_with_auto_rejoin_disabled_exits(tmp_path: Path) -> None:
    with cluster_with_data(tmp_path) as cluster:
        leader, _, wiped = cluster.members
        voters = voter_ids(leader)
        wiped.kill()
        for flags in ((), ("--initial-cluster-state=existing",), (f"--join={leader.peer_url}",)):
            shutil.rmtree(wiped.data_dir)
            wiped.flags = (*NO_AUTO_REJOIN, *flags)
            wiped.launch()
            assert wiped.wait_exit() == 1
            assert voter_ids(leader) == voters


def test_removed_member_neither_rejoins_nor_bootstraps(tmp_path: Path) -> None:
    with cluster_with_data(tmp_path, flags=["--strict-reconfig-check=false"]) as cluster:
        leader, _, removed = cluster.members
        files = wal_files(removed)
        request = rpc.MemberRemoveRequest(ID=member_id(removed))
        call_member(leader, request, rpc.MemberRemoveResponse, TIMEOUT_S)
        removed.wait_exit()
        assert "has been permanently removed from the cluster" in removed.log
        assert "old copy" not in removed.log, "it must not even ask to rejoin"
        assert wal_files(removed) == files

        shutil.rmtree(removed.data_dir)
        removed.launch()
        assert removed.wait_exit() == 1
        assert (
            len(call_member(leader, rpc.MemberListRequest(), rpc.MemberListResponse).members) == 2
        )


def test_learner_added_by_an_operator_keeps_its_id_and_is_not_promoted(tmp_path: Path) -> None:
    """With two voters, a member that used --join would be promoted."""
    with cluster_with_data(tmp_path, 2, ["--strict-reconfig-check=false"]) as cluster:
        leader = cluster.members[0]
        voters = voter_ids(leader)
        learner = Member(rusd_command(), tmp_path / "m3", name="m3")
        learner.initial_cluster_state = "existing"
        add = rpc.MemberAddRequest(peerURLs=[learner.peer_url], isLearner=True)
        added = call_member(leader, add, rpc.MemberAddResponse, TIMEOUT_S).member
        cluster.members.append(learner)
        cluster.set_initial_cluster()
        learner.launch()
        learner.wait_ready(healthy=False)
        run_control_cluster(tmp_path)
        assert member_id(learner) == added.ID
        assert voter_ids(leader) == voters


@pytest.mark.soak
def test_member_forced_into_its_own_cluster_does_not_stop_the_others(tmp_path: Path) -> None:
    """It tells them that they were removed. That must not stop one that is waiting for a quorum."""
    with cluster_with_data(tmp_path, flags=["--election-timeout=500"]) as cluster:
        forced, waiting, down = cluster.members
        cluster.close()
        forced.flags = ["--force-new-cluster"]
        forced.start()
        launch_and_settle(waiting)
        run_control_cluster(tmp_path)
        assert waiting.is_running
        down.start(TIMEOUT_S)
        assert_has_data(waiting.wait_ready())


# Quarantine.


@pytest.mark.soak_except("1-flags0")
@pytest.mark.parametrize(("size", "flags"), [(1, ()), (3, NO_AUTO_REJOIN)])
def test_corrupt_member_that_cannot_rejoin_leaves_its_data_in_place(
    tmp_path: Path, size: int, flags: tuple[str, ...]
) -> None:
    with cluster_with_data(tmp_path, size) as cluster:
        member = cluster.members[-1]
        old_id = member_id(member)
        member.kill()
        files = wal_files(member)
        member.flags = flags
        corrupt_wal(member)
        launch_and_settle(member)
        assert_not_serving(member)
        member.close()
        assert wal_files(member) == files
        corrupt_wal(member)
        assert member_id(member.start()) == old_id
        assert_has_data(member)


def test_startup_failure_other_than_corruption_does_not_quarantine(tmp_path: Path) -> None:
    with cluster_with_data(tmp_path) as cluster:
        member = cluster.members[-1]
        old_id = member_id(member)
        member.kill()
        files = wal_files(member)
        with socket.create_server((member.host, member.peer_port)):
            member.launch()
            assert member.wait_exit() == 1
        assert wal_files(member) == files
        assert member_id(member.start()) == old_id


def test_quarantine_keeps_the_corrupt_data_and_is_not_repeated_on_the_same_day(
    tmp_path: Path,
) -> None:
    with cluster_with_data(tmp_path) as cluster:
        member = cluster.members[-1]
        old_id = member_id(member)
        member.kill()
        corrupt = corrupt_wal(member)
        member.launch()
        wait_rejoined(member, old_id)

        def is_corrupt_copy(path: Path) -> bool:
            with path.open("rb") as file:
                return file.read(len(corrupt)) == corrupt

        assert any(is_corrupt_copy(path) for path, _ in wal_files(member))

        for _ in range(3):
            call_any_member(cluster, PUT, rpc.PutResponse, TIMEOUT_S)
        wait_hashes_agree(cluster)
        member.kill()
        files = wal_files(member)
        corrupt_wal(member)
        launch_and_settle(member)
        assert_not_serving(member)
        assert wal_files(member) == files


@pytest.mark.soak
def test_member_on_an_old_disk_copy_is_not_quarantined_with_auto_rejoin_disabled(
    tmp_path: Path,
) -> None:
    with cluster_with_data(tmp_path) as cluster:
        leader, other, member = cluster.members
        voters = voter_ids(leader)
        member.kill()
        shutil.copytree(member.data_dir, tmp_path / "copy")
        member.start()
        other.kill()  # so the leader has the member's acknowledgement of each write
        for _ in range(3):
            call_any_member(cluster, PUT, rpc.PutResponse, TIMEOUT_S)
        other.start()
        member.kill()
        shutil.rmtree(member.data_dir)
        (tmp_path / "copy").rename(member.data_dir)
        files = wal_files(member)
        member.flags = NO_AUTO_REJOIN
        launch_and_settle(member)
        assert wal_files(member) == files
        assert voter_ids(leader) == voters
