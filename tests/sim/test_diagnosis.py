"""What `rusd doctor` and `rusd conflict show` say about simulated members is true."""

import pytest

from rusd.diagnosis import cluster_checks
from tests.sim import matrix
from tests.sim.archive import START_UNIX_TIME
from tests.sim.runner import find_violation
from tests.sim.testbed import ClusterTestbed


@pytest.mark.soak
def test_disk_matrix_catches_a_doctor_that_takes_serving_members_for_stopped(monkeypatch):
    case = "bootstrapped: m1 foreign, m2 intact, m3 intact"
    seed = list(map(str, matrix.CASES)).index(case)
    monkeypatch.setattr(
        cluster_checks, "_stopped_members", lambda view: {each.member.ID for each in view.members}
    )
    assert "does not serve clients" in str(find_violation(matrix.SIMULATION, None, seed))


def test_replayed_write_does_not_get_the_time_of_the_restart():
    bed = ClusterTestbed(1)

    def last_write_time():
        return bed.members["m1"].opened.jobs.prober._process_state().last_write_time

    def start():
        bed.start("m1")
        bed.wait_for(bed.is_healthy, "it serves")
        bed.sleep(3)

    with bed.running():
        bed.add_cluster(1, is_grown=False)
        start()
        assert bed.accepts_write("m1")
        bed.crash("m1")
        bed.sleep(100)
        start()
        assert last_write_time() == 0
        assert bed.accepts_write("m1")
        written_at = START_UNIX_TIME + bed.world.now
        bed.sleep(30)
        assert abs(last_write_time() - written_at) <= 2
