"""Simulates the Helm chart: a StatefulSet with retained volumes, and the hook that scales it.

`python -m tests.sim.statefulset --minutes 10` scales at random while pods crash, volumes are
deleted and hooks are interrupted. No acknowledged write may be lost, and after each successful
upgrade the voters must be exactly the pods.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from typing import Final

from rusd.client.options import Options
from rusd.membership.scaling import PodSet, Scaler, ScalingError, ScalingRefusedError
from rusd.runtime.feature_levels import MAX_FEATURE_LEVEL
from tests.sim.machines import Machine
from tests.sim.members import environment_of
from tests.sim.runner import Simulation, main
from tests.sim.safety import serves
from tests.sim.testbed import ClusterTestbed, DiskImage, initial_cluster, peer_url
from tests.sim.violation import require

_NAMES: Final = tuple(f"m{ordinal}" for ordinal in range(5))
_PEER_URL: Final = peer_url("m0").removesuffix("0") + "{}"
_SERVICE_URLS: Final = tuple(f"http://127.0.0.1:300{ordinal}" for ordinal in range(5))
_RESTART_DELAY_S: Final = 2.0
_HOOK_TIMEOUT_S: Final = 20.0
_SETTLE_S: Final = 90.0


class StatefulSetRun(ClusterTestbed):
    """One Helm release. The machines m0 to m4 are the volumes, and the pods that use them."""

    def __init__(self, seed: int, on_trace: Callable[[str], None] | None = None) -> None:
        super().__init__(seed, on_trace)
        self.pods: tuple[str, ...] = ()
        self.size = 0
        """The last number of replicas other than zero, which the ConfigMap keeps."""

    def install(self, replicas: int) -> None:
        """Runs `helm install`, and waits until the pods are ready."""
        for name in _NAMES:
            member = self.add_machine(name, initial_cluster([name]))
            member.on_exit.append(partial(self.restart_later, name))
        self.apply(replicas)
        self.settle()

    def upgrade(self, replicas: int, kill_hook_after_s: float = 2 * _HOOK_TIMEOUT_S) -> str:
        """Runs `helm upgrade`. Returns the hook's error, or "" if the StatefulSet was changed."""
        self.trace("upgrade to", replicas)
        error = self.run_hook(replicas, kill_hook_after_s) if replicas else ""
        if error and replicas != self.size:
            self.trace("the hook has failed:", error)
            return error
        # The pods of removed members restart until Helm gets to the StatefulSet.
        self.run_with_writes(self.world.rng.choice((0.1, 8.0)))
        self.apply(replicas)
        return ""

    def run_hook(self, replicas: int, kill_after_s: float) -> str:
        """Runs `rusd statefulset scale` under writes. Returns its error, or "" on success."""
        machine = Machine(self.world, "hook")
        environment = environment_of(machine, self.network, MAX_FEATURE_LEVEL)
        scaler = Scaler(
            _SERVICE_URLS,
            lambda url: environment.connect_client(Options(endpoints=(url,))),
            ("", ""),
            machine.clock,
            machine.sleep,
            partial(self.trace, "hook"),
        )
        results: list[str] = []

        def run() -> None:
            try:
                scaler.run(PodSet(_PEER_URL, replicas), None, _HOOK_TIMEOUT_S)
                results.append("")
            except (ScalingError, ScalingRefusedError) as error:
                results.append(str(error))

        machine.spawn(run)
        self.run_with_writes(kill_after_s, lambda: bool(results))
        machine.kill()
        machine.close()
        return results[0] if results else "killed"

    def apply(self, replicas: int) -> None:
        """Updates the ConfigMap and the StatefulSet, without the hook."""
        self.size = replicas or self.size
        for member in self.members.values():
            member.flags[-1] = initial_cluster(_NAMES[: self.size])
        self.scale(replicas)

    def scale(self, replicas: int) -> None:
        """Runs `kubectl scale`."""
        self.pods = _NAMES[:replicas]
        for name in _NAMES:
            if name in self.pods:
                self.restart_later(name)
            else:
                self.crash(name)

    def restart_later(self, name: str) -> None:
        """Starts a pod's container after a delay, as the kubelet does, if the pod then exists."""
        delay_s = self.world.rng.uniform(0.1, _RESTART_DELAY_S)
        self.world.call_later(delay_s, lambda: self.start(name) if name in self.pods else None)

    def delete_volume(self, name: str) -> None:
        """Deletes a pod and its volume."""
        self.load_disk(name, DiskImage({}))
        self.restart_later(name)

    def member_ids(self, name: str = "m0") -> set[int]:
        """Returns the IDs in a running pod's member list."""
        member = self.members[name].member
        assert member is not None
        return set(member.storage.membership.members)

    def is_healthy(self) -> bool:
        """Whether every pod serves, and the members are exactly the pods, all of them voters."""
        pods = [self.members[name] for name in self.pods]
        members = [each.member for each in pods if each.member and serves(each)]
        ids = {member.consensus.replica.id for member in members}
        return len(members) == len(pods) and all(
            member.storage.membership.members.keys() == ids
            and not member.storage.membership.learners
            for member in members
        )

    def settle(self) -> None:
        """Waits until the pods are ready, and checks that each has every acknowledged write."""
        require(self.run_with_writes(_SETTLE_S, self.is_healthy), "not ready:", self.describe())
        acknowledged = set(self.acknowledged_keys)

        def has_all_writes() -> bool:
            return all(acknowledged <= set(self.checker.copies[n].applied) for n in self.pods)

        require(self.world.run_until(has_all_writes, 10), "an acknowledged write is lost")

    def run_scenario(self) -> None:
        rng = self.world.rng
        self.network.mean_latency_s = rng.choice((0.0002, 0.001, 0.02))
        self.install(rng.choice((1, 3, 5)))
        for _ in range(rng.randint(3, 6)):
            if self.size > 1 and rng.random() < 0.3:
                self.counts["deleted volumes"] += 1
                self.delete_volume(rng.choice(self.pods))
                self.run_with_writes(rng.uniform(0, 5))
            for name in rng.sample(self.pods, rng.randint(0, min(2, self.size))):
                self.world.call_later(rng.uniform(0, 2), self._crash_pod, name)
            before = self.size
            replicas = rng.choice((0, 1, 3, 5))
            kill_after_s = rng.choice((rng.uniform(0, 0.3), rng.uniform(0, 6), 60.0, 60.0))
            error = self.upgrade(replicas, kill_after_s)
            self.counts["failed upgrades" if error else f"upgrades to {replicas}"] += 1
            if error or replicas in (0, before):
                self._roll_back(before)
            self.settle()

    def _roll_back(self, replicas: int) -> None:
        """Returns to the previous size after a hook that may have stopped halfway."""
        self.scale(replicas)
        while replicas - len(self._listed_urls()) > 2:  # at most two members join at a time
            self.run_hook(3, 60.0)
            self.run_with_writes(20.0)
        require(
            any(not self.run_hook(replicas, 60.0) for _ in range(3)),
            "cannot roll back:",
            self.describe(),
        )

    def _listed_urls(self) -> set[str]:
        require(self.run_with_writes(_SETTLE_S, lambda: serves(self.members["m0"])), "no quorum")
        member = self.members["m0"].member
        assert member is not None
        return {each.peerURLs[0] for each in member.storage.membership.members.values()}

    def _crash_pod(self, name: str) -> None:
        self.crash(name)
        self.world.call_later(self.world.rng.expovariate(1 / 3), self.restart_later, name)


SIMULATION: Final = Simulation(
    "tests.sim.statefulset", StatefulSetRun, {}, {}, ("deleted volumes",)
)

if __name__ == "__main__":
    from tests.sim import statefulset  # worker processes cannot import `__main__`

    sys.exit(main(statefulset.SIMULATION))
