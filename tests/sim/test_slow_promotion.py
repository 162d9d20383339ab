"""A promotion finishes under lasting slowness, and is aborted once it makes no progress."""

from collections.abc import Callable, Iterator
from functools import partial

import pytest

from rusd.client import methods
from rusd.pb import rpc_pb2 as rpc
from rusd.pb import standby_pb2 as pb
from rusd.wire.grpc import Status
from tests.sim.channels import SimulatedCall
from tests.sim.gray_links import STUCK_CONNECTION, GrayFault
from tests.sim.runner import ignore_killed_coroutines
from tests.sim.standby import StandbyRun
from tests.support.extensions import standby_of

_TIMEOUT_S = 300.0


@pytest.fixture(autouse=True)
def _killed_coroutines() -> Iterator[None]:
    with ignore_killed_coroutines():
        yield


class PromotionRun(StandbyRun):
    """One promotion with default flags between clusters of three, under a fault that lasts."""

    def __init__(self, seed: int, fault: Callable[["PromotionRun"], None]) -> None:
        super().__init__(seed, sizes=(3,), has_auth=False)
        self.clients.is_active = False
        self._fault = fault
        self.error = ""

    def grant_leases(self, count: int) -> None:
        for lease in range(1, count + 1):
            self._call_until_done(self.source, rpc.LeaseGrantRequest(ID=lease, TTL=3600))

    def _run_tasks(self) -> None:
        self.source = self._start_source()
        self.standby = self._start_standby(self.source, forwards_writes=True)
        self._settle()
        self._fault(self)
        self.sleep(20)
        outcome = self._send(self.standby, pb.PromoteRequest(), _TIMEOUT_S)
        self.world.run_until(lambda: bool(outcome), _TIMEOUT_S)
        self.error = outcome[0].message if isinstance(outcome[0], Status) else ""
        self._settle()


def _slow_down(run: PromotionRun, fsync_s: float, round_trip_s: float) -> None:
    def delay(call: SimulatedCall) -> None:
        for link in (call.requests, call.responses):
            link.extra_latency_s = round_trip_s / 2

    run.grant_leases(400)  # they are read again under the fence
    run.network.on_call = delay
    for name, member in run.members.items():
        member.machine.disk.mean_fsync_s = fsync_s
        for other in run.members:
            run.network.gray_faults[name, other] = GrayFault(delay_s=round_trip_s / 2)


@pytest.mark.slow
@pytest.mark.parametrize(("fsync_s", "round_trip_s"), [(1.0, 0.0), (0.001, 0.6), (1.0, 0.6)])
def test_promotion_finishes_on_slow_disks_and_links(fsync_s: float, round_trip_s: float) -> None:
    run = PromotionRun(0, partial(_slow_down, fsync_s=fsync_s, round_trip_s=round_trip_s))
    run.run()
    assert not run.error


def test_promotion_leaves_a_member_of_the_source_that_only_serves_reads() -> None:
    def block_proposals(run: PromotionRun) -> None:
        leader = next(x.opened for x in run.standby.members if x.opened.consensus.replica.is_leader)
        endpoint = run.wait_for(
            lambda: standby_of(leader).monitor.member, "it is connected"
        ).endpoint
        used = run.source.members[run.source.endpoints.index(endpoint)]
        for other in run.source.members:
            run.network.gray_faults[used.name, other.name] = STUCK_CONNECTION

    run = PromotionRun(0, block_proposals)
    run.run()
    assert not run.error


def test_promotion_starts_again_if_the_leader_changes_before_the_fence() -> None:
    def pause_leader_at_fence(run: PromotionRun) -> None:
        def pause(call: SimulatedCall) -> None:
            if call.path == methods.ALARM.path and not run.standby.state.aborted_fences:
                call.requests.hold()
                call.channel.machine.paused_until = run.world.now + 5

        run.network.on_call = pause

    run = PromotionRun(0, pause_leader_at_fence)
    run.run()
    assert run.standby.state.aborted_fences
    assert not run.error


def test_promotion_is_aborted_if_it_keeps_failing_under_the_fence() -> None:
    def block_lease_lists(run: PromotionRun) -> None:
        def hold(call: SimulatedCall) -> None:
            if call.path == methods.LEASES.path and run.source.alarm_count:
                call.responses.hold()

        run.network.on_call = hold

    run = PromotionRun(0, block_lease_lists)
    run.run()
    assert "kept failing" in run.error
    assert "has no fence on its source" in run.error
