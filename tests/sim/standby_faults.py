"""Injects faults at the steps of following and promotion.

A step is a change of a cluster's role, or the request or the response of a call between clusters.
A call's step is named after the caller's phase, the calling function and the method, so a new call
in `rusd.extensions.standby` gets faults without a change here.
"""

from __future__ import annotations

import inspect
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from itertools import product
from typing import TYPE_CHECKING, Final

from rusd.client import methods
from rusd.pb import standby_pb2 as pb
from tests.sim.channels import OrderedLink, SimulatedCall
from tests.sim.members import SimulatedMember

if TYPE_CHECKING:
    from tests.sim.standby import StandbyRun

FAULTS: Final = (
    *("crash", "crash remote", "crash cluster", "crash remote cluster", "power loss"),
    *("pause", "pause remote", "isolate", "isolate remote", "partition clusters"),
    *("abort", "rerun", "compact", "change auth"),
)
"""The faults for any step. "Remote" is the callee, or a member of the other cluster."""
CALL_FAULTS: Final = ("reset", "delay", "deliver late")
_DURATIONS_S: Final = (0.05, 0.3, 0.3, 1.5, 1.5, 3.0, 3.0, 6.0, 12.0)
_MAX_OCCURRENCES: Final = 4
"""How many occurrences of a step may get a fault, in each of the operator's tasks."""
_CALL_WEIGHTS: Final = {
    pb.PRIMARY: 3.0,
    pb.SEEDING: 2.0,
    pb.FOLLOWING: 0.3,
    pb.PROMOTING: 2.5,
}
"""The relative probability of a fault at a call, by the caller's phase. The default is 1."""
_ROLE_CHANGE_WEIGHT: Final = 4.0
_CALL_HELPER_MODULES: Final = ("rusd.extensions.standby.remote", "rusd.extensions.standby.monitor")


class StepFaults:
    """The nemesis. Each fault heals after a while, but a late call waits for a later step."""

    def __init__(self, run: StandbyRun, faults: Iterable[str], watch_lag_s: float) -> None:
        self._run = run
        self._world = run.world
        self._network = run.network
        self._faults = tuple(faults)
        self._watch_lag_s = watch_lag_s
        self._rate = 0.0
        self._remaining = 0
        self.healed_at = 0.0
        """The time by which all faults so far have healed."""
        self._occurrences: Counter[tuple[str, int]] = Counter()
        self._late_calls: list[SimulatedCall] = []
        self._partitions: Counter[frozenset[str]] = Counter()
        run.network.on_call = self._on_call

    def arm(self, rate: float, limit: int) -> None:
        """Injects up to `limit` more faults. `rate` is the base probability per step."""
        self._rate = rate
        self._remaining = limit
        self._occurrences.clear()

    # Steps.

    def on_role_change(self, step: str, member: SimulatedMember) -> None:
        """Handles a step that `member` is the first of its cluster to apply."""
        run = self._run
        rng = self._world.rng
        own = run.cluster_of(member)
        run.trace("step:", own, step, own.state.reason)
        run.counts[f"step {step}"] += 1
        if "chunk" not in step:
            run.clients.send_burst()
            self._world.call_later(rng.uniform(0.0, 0.2), run.clients.send_burst)
        for call in [each for each in self._late_calls if rng.random() < 0.15]:
            self._deliver_late_call(call)
        others = [x for x in run.standby_checker.clusters if x is not own and not x.is_retired]
        if others:
            weight = 1.0 if "chunk" in step else _ROLE_CHANGE_WEIGHT
            named = [x for x in others if set(x.endpoints) & set(own.state.remote.endpoints)]
            self._reach((step, 0), weight, member, rng.choice(rng.choice(named or others).members))

    def _on_call(self, call: SimulatedCall) -> None:
        caller = self._run.members.get(call.channel.machine.name)
        callee = call.channel.callee
        if caller is None or caller.member is None or callee is None:
            return
        if call.path == methods.WATCH.path:
            call.responses.extra_latency_s = self._watch_lag_s
        function, line = _calling_function()
        phase = caller.member.storage.role.state.phase
        step = f"{pb.Phase.Name(phase)} {function} {call.path.rpartition('/')[2]}"
        self._run.trace(caller, "calls", callee, step)
        weight = _CALL_WEIGHTS.get(phase, 1.0)
        reach = partial(self._reach, weight=weight, member=caller, remote=callee, call=call)
        call.on_response = partial(reach, (f"{step} response", line), link=call.responses)
        reach((f"{step} request", line), link=call.requests)

    def _reach(
        self,
        site: tuple[str, int],
        weight: float,
        member: SimulatedMember,
        remote: SimulatedMember,
        call: SimulatedCall | None = None,
        link: OrderedLink | None = None,
    ) -> None:
        """Injects a fault, or not, at a step. `site` is its name and its line in the source."""
        run = self._run
        rng = self._world.rng
        occurrence = self._occurrences[site] = self._occurrences[site] + 1
        if not self._remaining or occurrence > _MAX_OCCURRENCES:
            return
        if rng.random() >= self._rate * weight / occurrence:
            return
        fault = rng.choice(self._faults)
        duration_s = rng.choice(_DURATIONS_S)
        if fault == "change auth" and not run.has_auth:
            return
        if fault not in CALL_FAULTS:
            # Not within the step of a machine that the fault may kill.
            self._world.call_later(0.0, self._action(fault, member, remote, duration_s))
        elif call is None or link is None:
            return
        elif fault == "reset":
            call.reset()
        elif fault == "delay":
            link.hold()
            self._heal_after(duration_s, link.release)
        elif link is call.requests:
            link.hold()
            call.fail_caller()
            call.survives_partitions = True
            self._late_calls.append(call)
        else:
            return
        self._remaining -= 1
        run.trace("fault:", fault, "at", site[0], "on", member, remote, "for", duration_s)
        run.counts[f"{site[0]} | {fault}"] += 1
        run.counts["faults"] += 1
        run.counts[fault] += 1

    # Faults.

    def _action(
        self, fault: str, member: SimulatedMember, remote: SimulatedMember, duration_s: float
    ) -> Callable[[], object]:
        run = self._run
        own = run.cluster_of(member).members
        other = run.cluster_of(remote).members
        victim, peers = (remote, other) if "remote" in fault else (member, own)
        actions: dict[str, Callable[[], object]] = {
            "crash": partial(self.crash, [victim], duration_s),
            "crash cluster": partial(self.crash, peers, duration_s),
            "power loss": partial(self.crash, list(run.members.values()), duration_s),
            "pause": partial(self._pause, victim, duration_s),
            # In a cluster of one, only the other cluster can be cut off.
            "isolate": partial(
                self.partition, [victim], peers if len(peers) > 1 else own + other, duration_s
            ),
            "partition clusters": partial(self.partition, own, other, duration_s),
            "abort": run.send_abort,
            "rerun": run.repeat_command,
            "compact": run.send_compaction,
            "change auth": run.clients.change_permission,
        }
        return actions[fault.replace(" remote", "")]

    def _heal_after(self, seconds: float, heal: Callable[[], object]) -> None:
        self.healed_at = max(self.healed_at, self._world.now + seconds)
        self._world.call_later(seconds, heal)

    def crash(self, members: Iterable[SimulatedMember], duration_s: float) -> None:
        """Cuts the power of some machines, and restarts them after about `duration_s`."""
        for member in [each for each in members if each.is_running]:
            self._run.crash(member.name)
            downtime_s = duration_s * self._world.rng.uniform(1, 1.2)
            self._heal_after(downtime_s, partial(self._run.restart, member))

    def _pause(self, member: SimulatedMember, duration_s: float) -> None:
        if not member.is_running:
            return
        machine = member.machine
        machine.paused_until = max(machine.paused_until, self._world.now + duration_s)
        self.healed_at = max(self.healed_at, machine.paused_until)

    def partition(
        self, side: Iterable[SimulatedMember], other: Iterable[SimulatedMember], duration_s: float
    ) -> None:
        """Cuts the links between two groups of machines. Clients still reach both."""
        cut = Counter(frozenset((a.name, b.name)) for a, b in product(side, other) if a is not b)

        def heal() -> None:
            self._partitions -= cut
            self._network.partitions = set(self._partitions)

        self._partitions += cut
        self._network.partitions = set(self._partitions)
        self._heal_after(duration_s, heal)

    def deliver_late_calls(self) -> bool:
        """Delivers the calls that are still held. Returns whether there were any."""
        calls = list(self._late_calls)
        for call in calls:
            self._deliver_late_call(call)
        return bool(calls)

    def _deliver_late_call(self, call: SimulatedCall) -> None:
        self._late_calls.remove(call)
        caller = self._run.members[call.channel.machine.name]
        # Only its own cluster can disarm a fence, so one from a discarded cluster would stay.
        if not self._run.cluster_of(caller).is_retired:
            self._run.trace("late call from", caller, "to", call.channel.callee, call.path)
            call.requests.release()


def _calling_function() -> tuple[str, int]:
    """Returns the name and the current line of the standby function that is making a call."""
    frame = inspect.currentframe()
    while frame is not None:
        module = frame.f_globals["__name__"]
        if module.startswith("rusd.extensions.standby.") and module not in _CALL_HELPER_MODULES:
            name = frame.f_code.co_name
            return (frame.f_code.co_qualname if name == "run" else name), frame.f_lineno
        frame = frame.f_back
    return "call_each", 0  # which makes each call in a task of its own
