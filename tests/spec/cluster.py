"""The simulated cluster whose traces are validated. It has the simulator's faults, but no judge."""

from contextlib import closing
from dataclasses import replace
from random import Random
from typing import Final

from rusd.pb.rpc_pb2 import MemberUpdateRequest, PutRequest, RangeRequest
from rusd.raft.core import TRANSFER_CONTEXT
from rusd.raft.history import EPOCH_ID_BYTES
from rusd.raft.message import Message
from rusd.storage.wal import WalLimits
from tests.sim.cluster import SimulatedCluster
from tests.sim.members import MemberSettings, SimulatedMember
from tests.sim.network import SimulatedPeerTransport
from tests.sim.runner import ignore_killed_coroutines
from tests.sim.scenarios import BASE_SCHEDULE
from tests.sim.testbed import initial_cluster, peer_url
from tests.spec.recorder import MemberRecorder, Trace

_STEPS: Final = 1000
"""A run ends once its trace has this length."""
_MAX_FAULT_S: Final = 2.5
_REPLAY_RATE: Final = 0.1
"""The share of messages that arrive again much later, out of order."""
_FAULTS: Final = (
    *("kill", "kill all", "kill while writing", "kill ahead of wal", "depose while writing"),
    *("isolate", "isolate pair", "pause", "stall disk", "stall backend"),
    *("campaign", "campaign", "move leader", "grow", "grow", "shrink", "update members"),
)
_STRANDING_PERIOD: Final = 20
"""One in so many seeds has only the fault `strand entries`, which other faults would disturb."""


def record_trace(seed: int) -> Trace:
    """Simulates a cluster, and returns what its members did."""
    with ignore_killed_coroutines():
        return _TracedCluster(seed).record()


def _start_election(member: SimulatedMember) -> None:
    if member.member:
        member.machine.post(member.member.consensus.replica.campaign)


def _force_election(member: SimulatedMember) -> None:
    """Campaigns as after a leader transfer, which even the followers of a live leader heed."""
    if member.member:
        replica = member.member.consensus.replica
        member.machine.post(replica.raw._core.campaign, TRANSFER_CONTEXT)
        member.machine.post(replica.run)


class _TracedCluster(SimulatedCluster):
    def __init__(self, seed: int) -> None:
        rng = Random(seed)
        schedule = BASE_SCHEDULE | {
            "members": (3, 1, 3, 5, 3)[seed % 5],
            "seconds": 120.0,
            "snapshot_count": 10_000,
            "fault_interval_s": rng.choice((0.3, 0.8)),
            "client_pause_s": rng.choice((0.15, 0.5)),
            "latency_s": rng.choice((0.001, 0.02)),
            "fsync_s": rng.choice((0.002, 0.03)),
            "loop_interval_s": rng.choice((0.0, 0.01)),
            "loss_rate": rng.choice((0.0, 0.05)),
            "faults": tuple(rng.sample(_FAULTS, 7)),
        }
        if (seed + 1) % _STRANDING_PERIOD == 0:
            schedule |= {"faults": ("strand entries",), "fault_interval_s": 2.0}
        super().__init__(seed, None, **schedule)
        self._recorded = Trace(seed, self.schedule.members)
        self._recorders: dict[int, MemberRecorder] = {}
        self._max_steps = _STEPS
        self._heals_at = self.schedule.seconds
        self._send_once = self.network.send
        self.network.send = self._send_and_replay

    def record(self) -> Trace:
        steps = self._recorded.steps
        with self.running(), closing(self.operator):
            names = [self.new_name() for _ in range(self.schedule.members)]
            for name in names:
                self.add_member(name, initial_cluster(names))
            self._send_client_request()
            self.world.call_later(1.5, self._inject_fault)
            self.world.run(self.schedule.seconds, lambda: len(steps) >= self._max_steps)
            length = min(len(steps), self._max_steps)
        del steps[length:]
        return self._recorded

    def member_settings(self) -> MemberSettings:
        limits = WalLimits(segment_bytes=64 << 10)  # enough for a whole run
        if self.seed // _STRANDING_PERIOD % 2:  # an entry and its replacement in different spans
            limits = replace(limits, span_bytes=1 << 10)
        return MemberSettings(limits)

    def add_member(self, name: str, *cluster_flags: str) -> None:
        super().add_member(name, *cluster_flags, "--strict-reconfig-check=false")

    def on_member_open(self, simulated: SimulatedMember) -> None:
        raw = simulated.opened.consensus.raw_node
        if self.seed % 2:  # otherwise epoch IDs would hide a bug in the comparison of terms
            raw._core.config = replace(raw._core.config, new_epoch_id=lambda: bytes(EPOCH_ID_BYTES))
        crashed = self._recorders.get(raw.id)
        if crashed is not None and crashed.replica.is_installing_snapshot:
            # Raft.tla has no state for a half-installed snapshot, so the trace ends here.
            self._max_steps = len(self._recorded.steps)
        else:
            self._recorders[raw.id] = MemberRecorder(self._recorded, simulated.opened, crashed)

    def observe(self, simulated: SimulatedMember) -> None:
        """Checks nothing."""

    def check_log_line(self, member: SimulatedMember, level: str, text: str) -> None:
        """Checks nothing."""

    def _send_client_request(self) -> None:
        rng = self.world.rng
        pause_s = rng.expovariate(1 / self.schedule.client_pause_s)
        self.world.call_later(pause_s, self._send_client_request)
        if member := self.random_member():
            if rng.random() < 0.4:
                self._put(member)
            else:
                self._send_request(member, "/etcdserverpb.KV/Range", RangeRequest(key=b"key"))

    def _put(self, member: SimulatedMember) -> None:
        self._send_request(member, "/etcdserverpb.KV/Put", PutRequest(key=b"key"))

    # Faults.

    def _send_and_replay(self, sender: SimulatedPeerTransport, message: Message) -> None:
        rng = self.world.rng
        self._send_once(sender, message)
        if rng.random() < _REPLAY_RATE:
            self.world.call_later(rng.random() * _MAX_FAULT_S, self._send_once, sender, message)

    def _inject_fault(self) -> None:
        """Injects only short faults, so that a short trace has many."""
        rng = self.world.rng
        self.world.call_later(self._draw_fault_delay(), self._inject_fault)
        if members := [each for each in self.members.values() if each.member]:
            inject = getattr(self, "_" + rng.choice(self.schedule.faults).replace(" ", "_"))
            member = rng.choice([*members, self.ready_leader() or members[0]])
            inject(member, rng.random() * _MAX_FAULT_S)

    def _campaign(self, _member: SimulatedMember, _seconds: float) -> None:
        """Starts competing elections, as delayed leader transfers would."""
        for member in self.members.values():
            if member.member and self.world.rng.random() < 0.6:
                _start_election(member)

    def _kill_ahead_of_wal(self, member: SimulatedMember, seconds: float) -> None:
        """Stalls the WAL, and later flushes the backend and kills the member."""

        def kill() -> None:
            if member.member:
                member.member.storage.engine.flush()
                self._kill(member, seconds / 4)

        self._stall_disk(member, 2 * seconds)
        self.world.call_later(seconds, kill)

    def _depose_while_writing(self, _member: SimulatedMember, _seconds: float) -> None:
        """Lets a later leader replace an entry that the present one is still writing."""
        if leader := self.ready_leader():
            self._isolate(leader, 0.7)
            self._stall_disk(leader, 1.2)
            self._put(leader)
            others = [each for each in self.members.values() if each is not leader]
            for delay_s, other in zip((0.1, 0.4), others, strict=False):
                self.world.call_later(delay_s, _start_election, other)

    def _strand_entries(self, _member: SimulatedMember, seconds: float) -> None:
        """Leaves the leader with a longer log than its successor's. It campaigns with that log, and
        is killed again when the successor may have replaced it.
        """
        leader = self.ready_leader()
        if leader is None:
            return

        def restart() -> None:
            if leader.is_running:
                self._kill(leader, 0.05)

        successor = next(each for each in self.members.values() if each is not leader)
        later = self.world.call_later
        self._isolate(leader, 0.7)
        for number in range(8):
            later(number * 0.04, self._put, leader)
        later(0.4, restart)
        for delay_s, member in (0.1, successor), (0.6, leader), (0.8, leader), (1.0, successor):
            later(delay_s, _force_election, member)
        later(1.1 + seconds / 4, restart)

    def _update_members(self, member: SimulatedMember, _seconds: float) -> None:
        """Requests two configuration changes at once."""
        own_id = member.opened.consensus.replica.id
        request = MemberUpdateRequest(ID=own_id, peerURLs=[peer_url(member.name)])
        for each in member, self.random_member() or member:
            self._send_request(each, "/etcdserverpb.Cluster/MemberUpdate", request)
