"""Injects random failures beyond Raft's fault model: `python -m tests.sim.disasters`.

`cluster.py` loses one disk at a time, and only when the cluster can tolerate it, so that it can
require linearizability. This simulation has no such limits. Several disks are lost at once,
outdated copies return at any time, bits flip, and an operator forces new clusters, restores
snapshots and adds members, all under partitions. Acknowledged writes can be lost, so `safety.py`
checks four safety invariants instead.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from itertools import combinations
from typing import Final

from rusd.mvcc.backend import CorruptBackendError
from tests.sim.members import SimulatedMember
from tests.sim.runner import Simulation, main
from tests.sim.safety import serves
from tests.sim.testbed import Image, Site, Snapshot, corrupted, join_flag
from tests.sim.violation import require

_FAULTS: Final = (
    *("crash", "crash all", "partition", "empty disks", "old disks", "late volumes"),
    *("flip bit", "join", "force new cluster", "restore", "resolve"),
)
_FORCE: Final = "--force-new-cluster"
_MAX_MEMBERS: Final = 5
_SETTLE_S: Final = 8.0


class Disaster(Site):
    """One run of the disaster simulation."""

    def __init__(self, seed: int, show: Callable[[str], None] | None = None) -> None:
        super().__init__(seed, show)
        self._images: dict[str, list[Image]] = {}
        """Earlier states of each machine's disk."""
        self._snapshots: list[Snapshot] = []
        self._is_healing = False

    def play(self) -> None:
        draw = self.world.draw
        self.network.delay = draw.choice((0.0002, 0.001, 0.02))
        self.network.stream_delay = draw.choice((0.001, 0.1))
        self.network.lost = draw.choice((0.0, 0.0, 0.02))
        size = draw.choice((2, 3, 3, 3, 3, 5))
        flags = ["--scrub-interval=4s"]
        if draw.random() < 0.2:
            flags.append("--initial-cluster-bootstrap=quorum")
        self.form(size, draw.random() < 0.4, *flags)
        faults = draw.sample(_FAULTS, draw.randint(2, 6))
        self.trace("schedule", size, self.members["m2"].flags[-2:], faults)
        for name in self.members:
            self.start(name)
        for _ in range(draw.randint(3, 8)):
            self.run_with_writes(draw.choice((0.1, 1.0, 2.0, 5.0)) * draw.uniform(0.5, 1.5))
            self._take_copies()
            fault = draw.choice(faults)
            self.counts[fault] += 1
            self.trace("fault:", fault)
            getattr(self, "_" + fault.replace(" ", "_"))()
        self._heal()

    def _take_copies(self) -> None:
        name = self.world.draw.choice(list(self.members))
        for each in self.members:
            self._images.setdefault(each, []).append(self.save(each))
        if self.members[name].serving:
            with suppress(CorruptBackendError, OSError):
                self._snapshots.append(self.snapshot(name))

    def _some(self) -> list[str]:
        """Returns the names of one or more random machines."""
        draw = self.world.draw
        return draw.sample(list(self.members), draw.choice((1, 1, 2, 2, len(self.members))))

    def _start_later(self, name: str) -> None:
        self.world.after(self.world.draw.expovariate(1 / 1.5), self.start, name)

    # The nemesis. Each fault's method is found by its name in `_FAULTS`.

    def _crash(self) -> None:
        for name in self._some():
            self.crash(name)
            self.world.after(self.world.draw.expovariate(1 / 4), self.start, name)

    def _crash_all(self) -> None:
        for name in self.members:
            self.crash(name)
            self._start_later(name)

    def _partition(self) -> None:
        draw = self.world.draw
        side = set(self._some())
        pairs = {frozenset(pair) for pair in combinations(self.members, 2)}
        cut = {pair for pair in pairs if len(pair & side) == 1}
        self.network.partitions |= cut
        self.world.after(draw.uniform(1, 12), self.network.partitions.difference_update, cut)

    def _empty_disks(self) -> None:
        for name in self._some():
            self.load(name, Image({}))
            self._start_later(name)

    def _old_disks(self) -> None:
        for name in self._some():
            self.load(name, self.world.draw.choice(self._images.get(name) or [Image({})]))
            self._start_later(name)

    def _late_volumes(self) -> None:
        """Starts machines with empty disks, and mounts their real disks later, one by one."""
        for name in self._some() if self.world.draw.random() < 0.5 else list(self.members):
            image = self.save(name)
            self.load(name, Image({}))
            self._start_later(name)
            self.world.after(self.world.draw.uniform(1, 10), self._mount, name, image)

    def _mount(self, name: str, image: Image) -> None:
        if not self._is_healing:
            self.trace("mount", name)
            self.load(name, image)
            self.start(name)

    def _flip_bit(self) -> None:
        draw = self.world.draw
        for name in self._some():
            member = self.members[name].member
            if member is not None:
                with suppress(OSError):
                    member.engine.flush()
            self.load(name, corrupted(self.save(name), draw.random() < 0.3, draw.randrange))
            self._start_later(name)

    def _join(self) -> None:
        if len(self.members) < _MAX_MEMBERS:
            name = f"m{len(self.members) + 1}"
            self.add(name, join_flag(*self._some()), "--scrub-interval=4s")
            self.start(name)

    def _force_new_cluster(self) -> None:
        name = self._some()[0]
        self.crash(name)
        member = self.members[name]
        member.flags.append(_FORCE)
        self.start(name)
        self.world.run(self.world.now + 0.01)
        member.flags.remove(_FORCE)

    def _restore(self) -> None:
        """Restores some or all members, not necessarily from the same snapshot."""
        draw = self.world.draw
        if self._snapshots:
            common = draw.choice(self._snapshots)
            for name in self._some() if draw.random() < 0.5 else list(self.members):
                snapshot = common if draw.random() < 0.8 else draw.choice(self._snapshots)
                self.load(name, self.restored(name, snapshot))
                self._start_later(name)

    def _resolve(self) -> None:
        reporting = [name for name, each in self.members.items() if _reports_conflict(each)]
        if reporting:
            self.trace("resolve:", self.resolve(self.world.draw.choice(reporting)))

    # Healing and final checks.

    def _heal(self) -> None:
        self.trace("all faults heal")
        self._is_healing = True
        self.network.partitions.clear()
        self.network.lost = 0.0
        for _ in range(2):
            for name in self.members:
                self.start(name)
            self.run_with_writes(_SETTLE_S, self.is_whole)
            self.world.run(self.world.now + 1)
            is_settled = self.world.run_until(self._is_settled, 30)
            require(is_settled, "a member neither serves nor says why:", self.describe())
            self.judge.check_settled(list(self.members.values()))
            if self.is_whole():
                self.counts["whole"] += 1
                return
            self._resolve()
            self.run_with_writes(_SETTLE_S, self.is_whole)

    def _is_settled(self) -> bool:
        """Returns whether invariant 4 holds: each member serves, or reports why it does not.

        A member may also be waiting for a peer that has exited, or that reports corruption and so
        sends no snapshot.
        """
        is_held_up = any(
            not each.up or (each.member and each.member.corruption_reporter.found)
            for each in self.members.values()
        )
        return all(
            serves(each) or each.waiting or each.failure or is_held_up or _reports_conflict(each)
            for each in self.members.values()
        )


def _reports_conflict(simulated: SimulatedMember) -> bool:
    member = simulated.member
    return member is not None and (
        any(member.history_monitor.findings()) or member.replica.divergence is not None
    )


SIMULATION: Final = Simulation("tests.sim.disasters", Disaster, {}, {})

if __name__ == "__main__":
    from tests.sim import disasters  # worker processes cannot import `__main__`

    sys.exit(main(disasters.SIMULATION))
