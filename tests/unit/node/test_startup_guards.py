"""The conditions that prevent a bootstrap, a rejoin or a promotion, tested on server processes.

These are the cases that `make test` runs. tests/integration/cluster/test_startup_guards.py has the
others.
"""

import shutil
from pathlib import Path

import pytest

from tests.support.cluster.guards import (
    SEPARATE_WAL,
    TIMEOUT_S,
    assert_has_data,
    assert_not_bootstrapped,
    assert_not_serving,
    cluster_with_data,
    corrupt_wal,
    impersonator,
    is_listening,
    launch_and_settle,
    listen_on_unadvertised_port,
    member_id,
    run_control_cluster,
    unmounted,
    voter_ids,
    wait_rejoined,
)
from tests.support.members import Member, free_ports, rusd_command, wait_for


@pytest.mark.medium
def test_half_of_the_members_do_not_bootstrap(tmp_path: Path) -> None:
    """The other half is down, and may have the data of an existing cluster."""
    with cluster_with_data(tmp_path, size=2) as cluster:
        cluster.close()
        wiped = cluster.members[0]
        shutil.rmtree(wiped.data_dir)
        launch_and_settle(wiped)
        assert_not_bootstrapped(wiped)


@pytest.mark.soak
def test_members_with_corrupt_data_do_not_bootstrap_an_empty_cluster(tmp_path: Path) -> None:
    with cluster_with_data(tmp_path) as cluster:
        cluster.close()
        for member in cluster.members:
            corrupt_wal(member)
        launch_and_settle(*cluster.members)
        assert_not_bootstrapped(*cluster.members)

        # Neither does one that is restarted as the only initial member.
        cluster.close()
        alone = cluster.members[0]
        alone.initial_cluster = ""
        launch_and_settle(alone)
        assert_not_bootstrapped(alone)


@pytest.mark.medium
def test_corrupt_member_and_an_empty_one_do_not_bootstrap(tmp_path: Path) -> None:
    with cluster_with_data(tmp_path, size=2) as cluster:
        cluster.close()
        wiped, corrupt = cluster.members
        shutil.rmtree(wiped.data_dir)
        corrupt_wal(corrupt)
        launch_and_settle(wiped, corrupt)
        assert_not_bootstrapped(wiped, corrupt)


@pytest.mark.medium
def test_member_without_its_wal_keeps_its_data_unless_the_others_have_a_quorum(
    tmp_path: Path,
) -> None:
    with cluster_with_data(tmp_path, flags=SEPARATE_WAL) as cluster:
        late, _, down = cluster.members
        old_id = member_id(late)
        down.kill()
        late.kill()
        with unmounted([late], "wal-disk"):
            launch_and_settle(late)
            assert_not_serving(late)
        late.start(TIMEOUT_S)
        assert member_id(late) == old_id
        assert_has_data(late)


@pytest.mark.medium
def test_rejoin_is_rejected_unless_the_requester_listens_at_the_peer_url(tmp_path: Path) -> None:
    """Otherwise anyone who can reach a peer port could have a disconnected member removed."""
    with cluster_with_data(tmp_path) as cluster:
        leader, _, down = cluster.members
        voters = voter_ids(leader)
        old_id = member_id(down)
        down.kill()

        # An unrelated process has the peer URL. It waits for a peer that never starts.
        bystander = impersonator(cluster, down)
        (unused,) = free_ports(1)
        bystander.initial_cluster = f"{down.name}={down.peer_url},x=http://127.0.0.1:{unused}"
        bystander.launch()
        wait_for(lambda: is_listening(down.peer_port), TIMEOUT_S, "the bystander listens")

        requester = impersonator(cluster, down)
        port = listen_on_unadvertised_port(requester)
        requester.launch()
        wait_for(lambda: is_listening(port) or not requester.is_running, TIMEOUT_S, "it starts")
        run_control_cluster(tmp_path)
        assert voter_ids(leader) == voters

        bystander.close()
        run_control_cluster(tmp_path)
        assert voter_ids(leader) == voters, "nothing listens at the peer URL"

        requester.close()
        requester.flags = ()
        requester.launch()
        wait_rejoined(requester, old_id)


@pytest.mark.medium
def test_joining_member_is_not_promoted_to_an_even_number_of_voters(tmp_path: Path) -> None:
    with cluster_with_data(tmp_path, size=1) as cluster:
        (first,) = cluster.members

        def join(name: str) -> None:
            member = Member(
                rusd_command(), tmp_path / name, [f"--join={first.peer_url}"], name=name
            )
            cluster.members.append(member)
            member.launch()
            member.wait_ready(healthy=False)

        join("second")
        run_control_cluster(tmp_path)
        assert len(voter_ids(first)) == 1
        join("third")
        wait_for(lambda: len(voter_ids(first)) == 3, TIMEOUT_S, "three voters")
