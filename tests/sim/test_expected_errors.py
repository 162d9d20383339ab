"""The simulator accepts an error in a member's log only if the injected faults explain it."""

import pytest

from tests.sim.cluster import SimulatedCluster
from tests.sim.runner import ignore_killed_coroutines
from tests.sim.scenarios import BASE_SCHEDULE
from tests.sim.violation import ViolationError


class _BlockedRejoin(SimulatedCluster):
    """m1 is down while m2 waits with an empty disk, so m3 has no quorum until m1 is back."""

    def run_faults(self) -> None:
        self._restart_empty()
        self.members["m1"].kill()
        self.world.run(self.world.now + 30)
        self.heal_and_check()

    def _restart_empty(self) -> None:
        assert self.world.run_until(self.are_all_voters, 30)
        self._empty_disk(self.members["m2"], 0)
        assert self.world.run_until(lambda: self.members["m2"].is_running, 30)

    def _report(self) -> None:
        text = "there is no leader, and another member is waiting to start"
        self.check_log_line(self.members["m3"], "error", text)


class _ReportWithQuorum(_BlockedRejoin):
    def run_faults(self) -> None:
        self._restart_empty()
        self._report()


class _ReportWithoutWaitingMember(_BlockedRejoin):
    def run_faults(self) -> None:
        self._restart_empty()
        self.members["m1"].kill()
        self.members["m2"].kill()
        self._report()


class _ReportWithStalledVoter(_BlockedRejoin):
    def run_faults(self) -> None:
        self._restart_empty()
        self._stall_backend(self.members["m1"], 1)
        self._report()
        self.heal_and_check()


@pytest.mark.parametrize("scenario", [_BlockedRejoin, _ReportWithStalledVoter])
def test_member_may_report_a_peer_that_cannot_rejoin_without_a_quorum(
    scenario: type[SimulatedCluster],
) -> None:
    cluster = scenario(0, None, **BASE_SCHEDULE)
    with ignore_killed_coroutines():
        cluster.run()
    assert cluster.counts["blocked rejoins"]


@pytest.mark.parametrize("scenario", [_ReportWithQuorum, _ReportWithoutWaitingMember])
def test_false_report_of_a_waiting_peer_is_a_violation(scenario: type[SimulatedCluster]) -> None:
    with ignore_killed_coroutines(), pytest.raises(ViolationError, match="m3 logs: there is no"):
        scenario(0, None, **BASE_SCHEDULE).run()
