"""Slow disks, links and members that never heal. Elections, writes and joins must still finish."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from random import Random
from typing import TYPE_CHECKING, Any, Final

from rusd.backup.producer import OpenBackup
from rusd.node.snapshot.staging import StagingDir
from rusd.pb.rpc_pb2 import DeleteRangeRequest
from tests.sim.machines import Machine, World
from tests.sim.members import SimulatedMember
from tests.sim.violation import require

if TYPE_CHECKING:
    from tests.sim.cluster import SimulatedCluster

_FAILOVER_TIMEOUT_S: Final = 30.0
_JOIN_TIMEOUT_S: Final = 120.0
_REQUEST_TIMEOUT_S: Final = 8.0
_WRITE_INTERVAL_S: Final = 0.5


@dataclass(frozen=True, slots=True)
class Slowness:
    """What a slow machine adds to each fsync, round trip and event loop iteration."""

    fsync_s: float = 0.0
    round_trip_s: float = 0.0
    loop_interval_s: float = 0.0

    @classmethod
    def draw(cls, rng: Random) -> Slowness:
        return cls(
            rng.choice((0.0, 0.3, 0.65, 1.0)),
            rng.choice((0.0, 0.1, 0.3, 0.6)),
            rng.choice((0.0, 0.0, 0.05)),
        )

    def impose(self, member: SimulatedMember) -> None:
        """Slows a member down, also across restarts."""
        member.min_fsync_s = member.machine.disk.min_fsync_s = self.fsync_s
        member.loop_interval_s = member.machine.loop_interval_s = self.loop_interval_s
        member.network.slow_links_s[member.name] = self.round_trip_s / 2


class SlownessCheck:
    """Slows a healthy cluster down for good, and keeps writing to it until `close`."""

    def __init__(
        self, cluster: SimulatedCluster, slowness: Slowness, members: Iterable[SimulatedMember]
    ) -> None:
        """`members` become slow, and so does every member that is added later."""
        self._cluster = cluster
        self._is_closed = False
        cluster.slowness = slowness
        for member in members:
            cluster.trace(member, "has lasting", slowness)
            slowness.impose(member)
        cluster.count("lasting slowness")
        self._write()

    def close(self) -> None:
        self._is_closed = True

    def _write(self) -> None:
        """Sends writes that change no key, so that no quota rejects them."""
        if not self._is_closed:
            self._cluster.world.call_later(_WRITE_INTERVAL_S, self._write)
            if (member := self._cluster.random_member()) is not None:
                request = DeleteRangeRequest(key=bytes(200)).SerializeToString()
                member.call("/etcdserverpb.KV/DeleteRange", request, lambda _: None)

    def require_failover(self, *, is_machine_lost: bool) -> None:
        """Kills the leader, and requires that the others commit without it if they are a quorum."""
        cluster = self._cluster
        leader = cluster.wait_for(cluster.ready_leader, "there is a leader")
        if is_machine_lost:  # no peer learns that its process has exited
            id_ = leader.opened.consensus.replica.id
            cluster.network.cut_links |= {(id_, other) for other in cluster.network.members}
        cluster.crash(leader.name)
        if cluster.voter_count > 2:
            self.require_writes()
        cluster.network.cut_links.clear()
        cluster.start(leader.name)
        self._require(cluster.are_all_voters, "the former leader does not return")
        self.require_writes()

    def require_join(self, start_join: Callable[[], None]) -> None:
        """Requires that the member which `start_join` adds is promoted, and catches up with one
        snapshot from each leader.
        """
        cluster = self._cluster
        before = cluster.counts.copy()
        start_join()
        self._require(cluster.has_recovered, "the new member is not promoted")
        self.require_writes()
        counts = cluster.counts - before
        require(counts["snapshots"] <= 1 + counts["elections"], "a catch-up starts over:", counts)

    def require_writes(self) -> None:
        """Requires that every running member commits a write."""
        cluster = self._cluster
        for name in [name for name, each in cluster.members.items() if each.is_running]:
            deadline = cluster.world.now + _FAILOVER_TIMEOUT_S
            while not cluster.commits_large_entry(name, _REQUEST_TIMEOUT_S):
                require(cluster.world.now < deadline, name, "commits no write:", cluster.describe())

    def _require(self, condition: Callable[[], bool], problem: str) -> None:
        is_met = self._cluster.world.run_until(condition, _JOIN_TIMEOUT_S)
        require(is_met, f"{problem}:", self._cluster.describe())


def slow_down_snapshot_opening(world: World) -> None:
    """Adds RocksDB's fsyncs to the opening of a received snapshot."""

    def run_slowly(machine: Machine, prepare: Callable[[], Any]) -> Any:
        if fsync_s := machine.disk.min_fsync_s:
            world.counts["slow snapshot openings"] += 1
            machine.spend(11 * fsync_s)  # rocksdict holds the GIL meanwhile
            machine.sleep(10 * fsync_s)  # a flush, and loading the key index
        return prepare()

    world.slow_jobs[StagingDir.prepare] = run_slowly


def slow_down_backups(world: World, mean_delay_s: float) -> None:
    """Lets the log advance just before and after a backup starts."""

    def run_slowly(machine: Machine, start: Callable[[], None]) -> None:
        world.counts["slow backups"] += 1
        machine.sleep(world.rng.expovariate(1 / mean_delay_s))
        start()
        machine.sleep(world.rng.expovariate(1 / mean_delay_s))

    world.slow_jobs[OpenBackup.start] = run_slowly
