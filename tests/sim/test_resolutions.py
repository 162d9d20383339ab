"""`rusd conflict resolve` converges, and its decision applies to nothing else."""

from collections.abc import Iterator

import pytest

from rusd.membership.resolution_plan import plan_resolution
from rusd.mvcc.store.keyspace import Keyspace
from rusd.statemachine.revision_bump import choose_revision
from tests.sim.archive import START_UNIX_TIME
from tests.sim.resolutions import SIMULATION, ResolutionRun
from tests.sim.runner import find_violation
from tests.sim.safety import serves
from tests.sim.testbed import DiskImage


@pytest.mark.soak
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_resolution_converges_despite_crashes_and_partitions(seed: int) -> None:
    print(f"replay: python -m tests.sim.resolutions --seed {seed} --trace")
    assert find_violation(SIMULATION, None, seed) is None


@pytest.fixture
def run() -> Iterator[ResolutionRun]:
    """m1 has stopped beside m2 and m3, which serve another history."""
    run = ResolutionRun(0)
    with run.running():
        run.start_cluster(3)
        run.split_history(["m1"])
        run.run_with_writes(4)
        yield run


def choose_m1_unnoticed(run: ResolutionRun) -> None:
    """Resolves the conflict on m1, and crashes all members before any other learns of that."""

    def crash_others(_: object) -> None:
        for name in ("m2", "m3"):
            run.world.call_later(0.0, run.crash, name)

    run.members["m1"].on_open.append(crash_others)
    assert not run.resolve("m1")
    run.members["m1"].on_open.remove(crash_others)
    run.crash("m1")
    assert not any(each.is_running for each in run.members.values())


def start(run: ResolutionRun, *names: str) -> None:
    for name in names:
        run.start(name)


def test_decision_survives_a_crash_and_ends_when_the_member_has_returned(
    run: ResolutionRun,
) -> None:
    choose_m1_unnoticed(run)
    rejected = run.save_disk("m3")
    start(run, "m1", "m2", "m3")
    assert run.run_with_writes(30, run.is_whole), run.describe()
    run.replace_disks({"m3": rejected})
    run.run_with_writes(5)
    assert not run.checker.copies["m3"].quarantined


@pytest.mark.parametrize("chosen", ["m1", "m2"], ids=["forced", "with a quorum"])
def test_chosen_history_continues_above_the_revisions_of_both(
    run: ResolutionRun, chosen: str
) -> None:
    def keyspaces() -> list[Keyspace]:
        return [each.opened.storage.keyspace for each in run.members.values()]

    seen = max(each.revision for each in keyspaces())
    assert not run.resolve(chosen)
    assert run.run_with_writes(30, run.is_whole), run.describe()
    run.world.run(run.world.now + 1)
    (bumped,) = {each.compacted_revision for each in keyspaces()}
    assert bumped > seen
    assert len({each.revision for each in keyspaces()}) == 1
    assert bumped <= choose_revision(seen, START_UNIX_TIME + run.world.now), "it was bumped twice"


def test_rejoined_member_passes_the_decision_on(run: ResolutionRun) -> None:
    choose_m1_unnoticed(run)
    start(run, "m1", "m2")
    assert run.run_with_writes(30, lambda: serves(run.members["m2"])), run.describe()
    run.crash("m1")
    run.start("m3")
    assert run.run_with_writes(30, lambda: "has chosen" in str(run.members["m3"].startup_wait))
    assert not run.checker.copies["m3"].quarantined, "no quorum has granted it a slot"
    run.start("m1")
    assert run.run_with_writes(30, run.is_whole), run.describe()


def test_expired_decision_discards_nothing_and_can_be_repeated(run: ResolutionRun) -> None:
    choose_m1_unnoticed(run)
    run.world.run(run.world.now + 3600)
    start(run, "m1", "m2", "m3")
    run.run_with_writes(8)
    assert not run.counts["quarantines"]
    assert not run.resolve("m1")
    assert run.run_with_writes(30, run.is_whole), run.describe()


def test_member_that_lacks_its_own_sides_decision_ignores_the_opposite_one(
    run: ResolutionRun,
) -> None:
    """m1 and m2 are chosen independently, and m2 has not replicated that to m3 yet."""
    monitors = [run.members[name].opened.jobs.history_monitor for name in ("m1", "m2")]
    for name, monitor in zip(("m1", "m2"), monitors, strict=True):
        view = monitor._cluster_view
        assert view is not None
        run.members[name].machine.post(monitor._resolutions.decide, plan_resolution(view), view)
    run.members["m2"].machine.post(monitors[1]._resolutions.stop)  # before it proposes
    run.sleep(0.01)
    run.crash("m1")
    run.start("m1")
    run.sleep(6)
    assert not run.counts["quarantines"]
    assert serves(run.members["m3"])


def test_member_that_has_stopped_for_lost_entries_does_not_count_for_a_quorum() -> None:
    """Both followers are rolled back. Their leader tells them so, and then loses its disk."""
    run = ResolutionRun(0)

    def has_stopped(name: str) -> bool:
        member = run.members[name].member
        return member is not None and member.consensus.replica.divergence is not None

    with run.running():
        run.start_cluster(3)
        *followers, leader = sorted(
            run.members, key=lambda name: run.members[name].opened.consensus.replica.is_leader
        )
        old = {name: run.save_disk(name) for name in followers}
        run.run_with_writes(1)
        run.replace_disks(old)
        run.world.run(run.world.now + 1, lambda: all(map(has_stopped, followers)))
        run.replace_disks({leader: DiskImage({})})
        run.run_with_writes(10)
        assert all(map(has_stopped, followers)), run.describe()
        assert any(not run.resolve(name) for name in followers)
        assert run.run_with_writes(40, run.is_whole), run.describe()
