"""A promotion finishes under lasting slowness, and is aborted once it makes no progress."""

from collections.abc import Callable, Iterator
from functools import partial
from itertools import combinations

import pytest

from rusd.client import methods, standby_methods
from rusd.client.errors import NO_LEADER
from rusd.extensions.standby.remote import CALL_TIMEOUT_S
from rusd.pb import rpc_pb2 as rpc
from rusd.pb import standby_pb2 as pb
from rusd.wire.grpc import Status
from tests.sim.channels import SimulatedCall
from tests.sim.gray_links import STUCK_CONNECTION, GrayFault
from tests.sim.runner import ignore_killed_coroutines
from tests.sim.standby import StandbyRun
from tests.support.extensions import standby_of

_TIMEOUT_S = 300.0
_FAULT_LEAD_S = 20.0
"""The time from the start of a fault to the promotion."""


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
        self.sleep(_FAULT_LEAD_S)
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


@pytest.mark.soak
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


@pytest.mark.soak_except("False-/rusdstandby.Standby/Status")
@pytest.mark.parametrize("path", [standby_methods.STATUS.path, methods.HASH_KV.path])
@pytest.mark.parametrize("regains_quorum", [True, False])
def test_promotion_waits_for_an_election_in_the_source(path: str, regains_quorum: bool) -> None:
    """The source has lost its leader before the checks, or loses it in the middle of them."""

    def cut_source(run: PromotionRun) -> None:
        def cut(call: SimulatedCall | None = None) -> None:
            run.network.partitions |= links
            if call is not None:
                run.world.call_later(0, call.reset)

        def on_call(call: SimulatedCall) -> None:
            if call.path == path:
                run.network.on_call = lambda _: None
                cut(call)

        links = set(map(frozenset, combinations((x.name for x in run.source.members), 2)))
        if path == methods.HASH_KV.path:
            run.world.call_later(_FAULT_LEAD_S, setattr, run.network, "on_call", on_call)
        else:
            run.world.call_later(_FAULT_LEAD_S / 2, cut)
        heals_after_s = CALL_TIMEOUT_S * (0.5 if regains_quorum else 3)
        run.world.call_later(_FAULT_LEAD_S + heals_after_s, run.network.partitions.clear)

    run = PromotionRun(0, cut_source)
    run.run()
    assert not run.error if regains_quorum else NO_LEADER in run.error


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
