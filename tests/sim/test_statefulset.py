"""The Helm chart's day-two operations, on simulated members. `make soak` runs random ones."""

from collections.abc import Iterator

import pytest

from rusd.membership.conflicts import ConflictVerdict
from rusd.pb.rpc_pb2 import CORRUPT, AlarmRequest
from tests.sim.safety import serves
from tests.sim.statefulset import StatefulSetRun
from tests.sim.testbed import client_url


@pytest.fixture
def release() -> Iterator[StatefulSetRun]:
    run = StatefulSetRun(0)
    with run.running():
        yield run


@pytest.mark.soak
@pytest.mark.slow
def test_scaling_on_retained_volumes_keeps_every_write(release: StatefulSetRun) -> None:
    release.install(1)
    for replicas in (3, 5, 3, 5, 3, 1):
        assert release.upgrade(replicas) == ""
        release.settle()
    assert release.counts["quarantines"] == 2, "the old copies of m3 and m4"


def test_scaling_to_zero_and_back_keeps_the_members(release: StatefulSetRun) -> None:
    release.install(3)
    before = release.member_ids()
    assert "never removes" in release.run_hook(0, 60.0)
    assert release.upgrade(0) == ""
    assert "MemberList failed" in release.upgrade(1), "one of three members has no quorum"
    assert release.upgrade(3) == ""
    release.settle()
    assert release.member_ids() == before


def test_scale_down_is_refused_while_a_remaining_member_is_down(release: StatefulSetRun) -> None:
    release.install(5)
    before = release.member_ids()
    release.crash("m1")
    assert "m1 would remain, but does not serve" in release.upgrade(3)
    assert release.member_ids() == before


@pytest.mark.soak
def test_scale_down_is_refused_if_another_member_responds_for_a_remaining_one(
    release: StatefulSetRun,
) -> None:
    release.install(5)
    before = release.member_ids()
    release.crash("m1")
    release.members["m1"].flags.insert(-1, f"--advertise-client-urls={client_url('m4')}")
    release.start("m1")
    release.settle()
    release.run_with_writes(2.0)
    release.crash("m1")
    assert "m1 would remain, but does not serve" in release.upgrade(3)
    assert release.member_ids() == before


def test_scale_down_is_refused_while_a_remaining_member_has_a_corrupt_alarm(
    release: StatefulSetRun,
) -> None:
    release.install(3)
    before = release.member_ids()
    member = release.members["m0"].member
    assert member is not None
    alarm = AlarmRequest(
        action=AlarmRequest.ACTIVATE, alarm=CORRUPT, memberID=member.consensus.replica.id
    )
    responses: list[object] = []
    release.members["m0"].call(
        "/etcdserverpb.Maintenance/Alarm", alarm.SerializeToString(), responses.append
    )
    assert release.world.run_until(lambda: bool(responses), 10)
    assert "m0 would remain, but has a CORRUPT alarm" in release.upgrade(1)
    assert release.member_ids() == before


def test_scale_down_removes_a_failed_member_first(release: StatefulSetRun) -> None:
    release.install(3)
    release.crash("m1")
    assert release.upgrade(1) == ""
    release.settle()


def test_rollback_readmits_the_members_that_a_failed_upgrade_removed(
    release: StatefulSetRun,
) -> None:
    release.install(3)
    assert release.run_hook(1, 60.0) == ""
    release.run_with_writes(10.0)
    assert len(release.member_ids()) == 1, "the restarting pods must not add themselves"
    assert release.upgrade(3) == ""
    release.settle()


def test_member_that_missed_its_removal_rejoins_although_one_peer_is_left(
    release: StatefulSetRun,
) -> None:
    release.install(3)
    release.crash("m1")
    assert release.upgrade(1) == ""
    assert release.upgrade(2) == ""
    assert release.run_with_writes(30.0, lambda: serves(release.members["m1"]))
    assert release.counts["quarantines"] == 1


def test_member_keeps_its_data_if_a_forced_cluster_has_added_its_peer_urls(
    release: StatefulSetRun,
) -> None:
    release.install(3)
    release.scale(0)
    release.members["m0"].flags.insert(-1, "--force-new-cluster")
    release.apply(1)
    release.settle()
    assert release.upgrade(2) == ""
    release.run_with_writes(30.0)
    monitor = release.members["m1"].opened.jobs.history_monitor
    assert monitor.conflict_verdict is ConflictVerdict.PEER_CONFLICTS
    assert release.counts["quarantines"] == 0


@pytest.mark.soak
@pytest.mark.slow
def test_rollback_from_two_members_to_five_takes_two_steps(release: StatefulSetRun) -> None:
    release.install(5)
    assert release.run_hook(2, 60.0) == ""
    assert "scale up in steps" in release.run_hook(5, 60.0)
    release._roll_back(5)
    release.settle()


def test_losing_two_of_three_volumes_stops_and_keeps_the_survivor(release: StatefulSetRun) -> None:
    release.install(1)
    assert release.upgrade(3) == ""
    release.settle()
    release.run_with_writes(2.0)
    release.world.run(release.world.now + 1)
    members = release.member_ids("m2")
    keys = release.checker.copies["m2"].committed
    release.crash("m2")  # so the two empty pods start without knowing of it
    release.delete_volume("m0")
    release.delete_volume("m1")
    release.run_with_writes(10.0)
    release.start("m2")
    release.run_with_writes(10.0)
    assert release.upgrade(1) != "", "scaling down must not bootstrap m0 alone"

    for name in ("m0", "m1"):
        wait = release.members[name].startup_wait
        assert wait is not None
        assert wait.needs_attention
    survivor = release.members["m2"].member
    assert survivor is not None
    assert survivor.jobs.history_monitor.conflict_verdict is ConflictVerdict.QUORUM_LOST
    assert (release.member_ids("m2"), release.checker.copies["m2"].committed) == (members, keys)
    assert release.counts["quarantines"] == 0

    assert release.resolve("m2") == ""
    release.settle()
