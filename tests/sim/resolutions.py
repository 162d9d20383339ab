"""Checks that `rusd conflict resolve` converges: `python -m tests.sim.resolutions`.

Two to six members have two histories, or have lost their quorum. An operator chooses any member
with data. As soon as the command returns, members crash and links fail. Once the faults
end, all members must be voters with the chosen history, without another command. Only if a member
was down during the command may it have to be repeated.
"""

from __future__ import annotations

import sys
from itertools import combinations
from typing import Final

from tests.sim.runner import Simulation, main
from tests.sim.safety import extends
from tests.sim.testbed import ClusterTestbed, DiskImage
from tests.sim.violation import require

_TIMEOUT_S: Final = 40.0


class ResolutionRun(ClusterTestbed):
    """One conflict, its resolution, and the faults that follow."""

    def run_scenario(self) -> None:
        rng = self.world.rng
        size = 2 + self.seed % 5
        self.start_cluster(size)
        names = rng.sample(list(self.members), size)
        down = None
        if rng.random() < 0.25:
            candidates = names[: rng.randint(1, size // 2)]
            self.replace_disks(dict.fromkeys(names[len(candidates) :], DiskImage({})))
        else:
            self.split_history(names[: rng.randint(1, size - 1)], rng.random() < 0.3)
            candidates = rng.sample(names, size)
            if size > 3 and rng.random() < 0.3:
                self.crash(down := candidates.pop())
        chosen = self._choose(candidates)
        if not chosen and down is not None:  # it has the only other history, or completes a quorum
            self.start(down)
            chosen = self._choose(candidates)
            down = None
        require(bool(chosen), "no member accepts the command:", self.describe())
        kept = self.checker.copies[chosen].committed
        self._inject_faults(chosen)
        if down is not None and not self.run_with_writes(10, self.is_whole):
            self.trace("repeated:", self.resolve(chosen))
        is_whole = self.run_with_writes(_TIMEOUT_S, self.is_whole)
        require(is_whole, "keeping the history of", chosen, "is stuck:", self.describe())
        self.world.run(self.world.now + 0.3)
        require(not self.checker.copies[chosen].quarantined, chosen, "has given up its data")
        for name, copy in self.checker.copies.items():
            require(extends(copy.applied, kept), name, "lacks the history of", chosen)
        self.checker.check_settled(list(self.members.values()))

    def start_cluster(self, size: int) -> None:
        """Bootstraps a cluster, and writes to it."""
        self.add_cluster(size, False)
        self._bootstrap()

    def split_history(self, names: list[str], has_other_token: bool = False) -> None:
        """Bootstraps the cluster again, and gives the members `names` their earlier disks."""
        images = {name: self.save_disk(name) for name in names}
        for member in self.members.values() if has_other_token else ():
            member.flags.append("--initial-cluster-token=other")
        self._bootstrap()
        self.replace_disks(images)

    def replace_disks(self, images: dict[str, DiskImage]) -> None:
        """Restarts machines with other disks."""
        for name, image in images.items():
            self.load_disk(name, image)
        for name in images:
            self.start(name)

    def is_whole(self) -> bool:
        """Whether all machines are the voters of one serving cluster."""
        return self.is_healthy() and not any(
            each.member and each.member.storage.membership.learners
            for each in self.members.values()
        )

    def _choose(self, candidates: list[str]) -> str:
        """Runs the command on each member until one accepts it. Returns that member, if any."""
        self.run_with_writes(self.world.rng.uniform(4, 7))
        return next((name for name in candidates if not self.resolve(name)), "")

    def _bootstrap(self) -> None:
        self.replace_disks(dict.fromkeys(self.members, DiskImage({})))
        require(self.world.run_until(self.is_healthy, _TIMEOUT_S), "no cluster:", self.describe())
        self.run_with_writes(2)

    def _inject_faults(self, chosen: str) -> None:
        rng = self.world.rng
        names = list(self.members)
        crashed = [name for name, each in self.members.items() if not each.is_running]
        for _ in range(rng.randint(1, 8)):
            victims = rng.choice(([], [chosen], [rng.choice(names)], [rng.choice(names)], names))
            links = [pair for pair in combinations(names, 2) if rng.random() < 0.3]
            self.trace("fault: crash", victims, "cut", links)
            self.counts["crashes"] += len(victims)
            self.network.partitions.update(map(frozenset, links))
            for name in victims:
                self.crash(name)
            self.run_with_writes(rng.expovariate(1))
            for name in victims:
                self.start(name)
            self.run_with_writes(rng.expovariate(1 / 1.5))
            self.network.partitions.clear()
        for name in crashed:
            self.start(name)


SIMULATION: Final = Simulation(
    "tests.sim.resolutions",
    ResolutionRun,
    {},
    {},
    ("crashes", "blocked by partitions", "quarantines"),
)

if __name__ == "__main__":
    from tests.sim import resolutions  # worker processes cannot import `__main__`

    sys.exit(main(resolutions.SIMULATION))
