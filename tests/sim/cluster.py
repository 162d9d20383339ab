"""The main simulation: a cluster of real members, a nemesis, client workloads and final checks.

The nemesis injects faults according to the seed's fault schedule. Then all faults heal, and every
member must serve again within a time limit. Finally, all members must have the same state, every
watcher must have received every event, and every abandoned lease must have expired. A run
with gray failures ends with one that does not heal: writes must resume, and leadership must settle.
Other runs end on hardware that stays slow (`slowness.py`).

Start at `SimulatedCluster.run_scenario`. `draw_schedule` turns a seed into a `Schedule`,
`_inject_fault` draws each fault from it, and `heal_and_check` judges the outcome.
"""

from __future__ import annotations

import errno
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from random import Random
from typing import Any, Final

from rusd.diagnosis.archive_status import recovery_point_age
from rusd.mvcc.store.backend import scan
from rusd.mvcc.store.hashing import hash_history
from rusd.mvcc.store.limits import KeyspaceLimits
from rusd.node.after_entry import AfterEntryPhase
from rusd.pb.kv_pb2 import KeyValue
from rusd.pb.rpc_pb2 import CompactionRequest, MoveLeaderRequest, PutRequest
from rusd.runtime.feature_levels import MAX_FEATURE_LEVEL
from rusd.runtime.replicated_rules import KeyCountRules
from rusd.server.member import Member
from rusd.storage.format_version import ensure_format
from rusd.wire.grpc import Status
from tests.sim.archive import ARCHIVE_URL, FAST_ARCHIVE_LIMITS, check_archive
from tests.sim.attached_standby import AttachedStandby
from tests.sim.audit_log import SimulatedAuditLog
from tests.sim.auth_clients import AuthWorkload
from tests.sim.clients import KEYS, LEASED_KEY_PREFIX, KVWorkload, LeaseWorkload, WatchWorkload
from tests.sim.gray_links import GRAY_FAULTS
from tests.sim.history import KeyspaceHistory
from tests.sim.machines import Machine
from tests.sim.members import SHORT_LOG_SETTINGS, MemberSettings, SimulatedEngine, SimulatedMember
from tests.sim.operator import SimulatedOperator
from tests.sim.prefix_quota_clients import PrefixQuotaWorkload, check_prefix_quota_usage
from tests.sim.runner import FEATURE_PREFIX
from tests.sim.slowness import (
    Slowness,
    SlownessCheck,
    slow_down_backups,
    slow_down_snapshot_opening,
)
from tests.sim.testbed import ClusterTestbed, DiskImage, initial_cluster, join_flag, peer_url
from tests.sim.verdicts import VerdictJudge
from tests.sim.violation import ViolationError, require
from tests.support.extensions import archiver_of
from tests.support.mvcc.keyspace_harness import final_result

RECOVERY_TIMEOUT_S: Final = 30.0
"""The time after the last fault within which every member must serve again."""
_STARTUP_TIMEOUT_S: Final = 90
"""The time limit for starting a cluster, and for enabling auth. Each lost message costs 7 s."""
_GRAY_FAILOVER_TIMEOUT_S: Final = 20
"""The time within which writes must resume although the leader's gray failure persists."""
_SETTLED_S: Final = 20.0
"""Longer than any reason for a leader transfer has to hold."""
_ELECTION_TIMEOUT_S: Final = 1.0
_MAX_STALE_LEADER_S: Final = 3 * _ELECTION_TIMEOUT_S
"""The time within which a partitioned read replica must report that it has no leader."""
_NOT_LISTED_MESSAGE: Final = "the cluster serves without this member, and does not list it"
_PEER_BLOCKED_MESSAGE: Final = "there is no leader, and another member is waiting to start"
_UNDIALABLE_RUN_PERIOD: Final = 4
"""In one of this many runs, the first member accepts no inbound peer connections."""
_QUOTA_SLACK_BYTES: Final = 20_000
"""The amount by which the data may exceed the quota, before and after the NOSPACE alarm."""

_DISK_FULL_MESSAGE: Final = "the disk is full"
_EXPECTED_ERROR_PREFIXES: Final = (_DISK_FULL_MESSAGE,)
"""The prefixes of the error messages that a member may log."""
_DIVERGED_MESSAGE: Final = "member has diverged from the cluster"
"""A fragment of the errors that a member with outdated data and its leader log."""
"""The error that peers log while a member's outdated data has no history identity, and so needs the
operator.
"""


@dataclass(frozen=True)
class Schedule:
    """The fault schedule and workload of one run. Times are in seconds; rates are probabilities."""

    seconds: float
    members: int
    writers: int
    client_pause_s: float
    """The mean pause between two requests of a key-value client."""
    client_timeout_s: float
    """The time after which a key-value client sends its next request without a response."""
    watchers: int
    lease_clients: int
    lease_ttls_s: tuple[int, ...]
    """The TTLs from which lease clients choose."""
    latency_s: float
    """The mean latency of a message."""
    snapshot_latency_s: float
    """The latency of each snapshot chunk."""
    long_delay_rate: float
    """The share of messages that are delayed by 0.5 s on average, with all messages behind them."""
    loss_rate: float
    duplicate_rate: float
    fsync_s: float
    loop_interval_s: float
    """The interval between two iterations of a member's event loop."""
    clock_drift: float
    """The maximum clock drift, as a fraction."""
    auth_clients: int
    """The number of clients whose permissions change. 0 leaves auth disabled."""
    snapshot_count: int
    has_archive: bool
    has_audit_log: bool
    has_standby: bool
    """Whether a standby follows the cluster, and is promoted after the final checks."""
    starts_on_previous_version: bool
    """Whether members start on the previous version, whose feature level is lower by one."""
    quota_bytes: int
    """The value of --quota-backend-bytes, compared with the size of the rows. With 0 it is never
    reached.
    """
    has_prefix_quotas: bool
    """Whether a client changes prefix quotas, and writes against them."""
    has_small_limits: bool
    """Whether to shrink limits so that little data reaches rare code paths."""
    fault_interval_s: float
    """The mean interval between two faults."""
    faults: tuple[str, ...]
    """The fault kinds to draw from. A kind's weight is the number of times it is listed."""
    readers: int = 0
    """Clients that make only linearizable reads, at the writers' pace."""
    compaction_rate: float = 0.0
    """The share of writes after which their client compacts the whole history."""
    read_replicas: int = 0
    """Members that join with --read-replica, in addition to `members`."""
    read_s: float = 0.0
    """The time to read a value from the backend. Members prefetch on threads unless it is 0."""
    has_lasting_slowness: bool = False
    """Whether the run ends with a failover and a join on slow disks, links or members."""
    has_long_faults: bool = False
    """Whether faults last for several request timeouts, so that `VerdictJudge` can judge."""

    @property
    def features(self) -> list[str]:
        """The names of the features that are enabled."""
        settings = {
            "archive": self.has_archive,
            "audit log": self.has_audit_log,
            "auth": self.auth_clients,
            "database quota": self.quota_bytes,
            "prefix quotas": self.has_prefix_quotas,
            "read replica": self.read_replicas,
            "standby": self.has_standby,
            "upgrade": self.starts_on_previous_version,
        }
        return [name for name, setting in settings.items() if setting]


_FAULT_KINDS: Final = (
    ("kill", 0.7, 4, "restarts"),
    ("kill all", 0.3, 2, "restarts"),
    ("kill while writing", 0.3, 2, "interrupted fsyncs"),
    ("isolate", 0.5, 3, "blocked by cut links"),
    ("cut one way", 0.3, 2, "blocked by cut links"),
    ("drop inbound", 0.3, 2, "blocked by cut links"),
    ("drop inbound and fail over", 0.3, 3, "killed leaders"),
    ("pause", 0.3, 2, "paused iterations"),
    ("stall disk", 0.4, 3, "stalled fsyncs"),
    ("stall backend", 0.3, 3, "stalled backend writes"),
    ("stall and fail over", 0.3, 3, "stalled leaders"),
    ("write fails", 0.2, 1, "failed fsyncs"),
    ("disk is full", 0.3, 2, "full WALs"),
    ("clock jumps", 0.3, 2, "wrong clock readings"),
    ("move leader", 0.4, 2, "MoveLeader successes"),
    ("compact", 0.5, 3, "Compact successes"),
    ("replace", 0.3, 2, "removed"),
    ("empty disk", 0.3, 2, "emptied"),
    ("old disk", 0.3, 3, "has old data"),
    ("grow", 0.2, 1, "added"),
    ("shrink", 0.2, 1, "removed"),
    ("upgrade or roll back", 0.3, 6, "rollbacks"),
    ("store outage", 0.3, 2, "requests during outages"),
    ("gray failure", 0.3, 3, "uses of gray links"),
)
"""Each kind's name, its probability in a run, its highest weight, and the count of its effect."""
REQUIRED_EVENTS: Final = (
    *(event for kind, _, _, effect in _FAULT_KINDS for event in (kind, effect)),
    *("interrupted installations", "lasting gray failures", "lasting slowness"),
    *("slow reads", "slow prefetches", "slow backups", "slow snapshot openings"),
    *("snapshots", "WAL reads", "verdicts of failing members"),
)


def draw_schedule(rng: Random) -> Schedule:
    """Draws a schedule with random subsets of the features and the fault kinds (swarm testing).

    With all kinds enabled, one could mask another in every run.
    """
    faults: list[str] = []
    for kind, probability, max_weight, _ in _FAULT_KINDS:
        if rng.random() < probability:
            faults += [kind] * rng.randint(1, max_weight)
    if "kill while writing" in faults:
        faults.append("kill while installing")
    has_long_faults = rng.random() < 0.15
    seconds = 60.0 if has_long_faults else rng.choice((10.0, 20.0, 40.0))
    writers = rng.randint(1, 6)
    return Schedule(
        seconds=seconds,
        members=rng.choice((1, 3, 3, 3, 3, 5)),
        writers=writers,
        client_pause_s=seconds * writers / rng.choice((200, 500, 1500)),
        client_timeout_s=rng.choice((0.2, 1.0, 10.0)),
        watchers=rng.choice((0, 1, 2, 4, 24)),
        lease_clients=rng.randint(0, 6),
        lease_ttls_s=rng.choice(((2, 2, 5, 20), (12, 20))),
        latency_s=rng.choice((0.0002, 0.001, 0.02)),
        snapshot_latency_s=rng.choice((0.001, 0.05, 0.3)),
        long_delay_rate=rng.choice((0.0, 0.0, 0.002, 0.01)),
        loss_rate=rng.choice((0.0, 0.0, 0.01, 0.1)),
        duplicate_rate=rng.choice((0.0, 0.05)),
        fsync_s=rng.choice((0.0001, 0.002, 0.02)),
        loop_interval_s=rng.choice((0.0, 0.0, 0.005, 0.02, 0.1)),
        clock_drift=rng.choice((0.0, 0.0, 0.02)),
        snapshot_count=rng.choice((20, 100, 10_000)),
        starts_on_previous_version="upgrade or roll back" in faults,
        quota_bytes=rng.choice((0, 0, 10_000, 50_000)),
        has_small_limits=rng.random() < 0.7,
        fault_interval_s=rng.choice((0.5, 2.0, 4.0, 8.0)),
        faults=tuple(faults),
        auth_clients=rng.choice((0, 0, 1, 3)),
        has_archive=rng.random() < 0.3,
        has_prefix_quotas=rng.random() < 0.4,
        has_audit_log=rng.random() < 0.4,
        has_standby=rng.random() < 0.3,
        read_replicas=int(rng.random() < 0.3),
        read_s=rng.choice((0.0, 0.0, 0.0, 0.002)),
        has_lasting_slowness=rng.random() < 0.2,
        compaction_rate=rng.choice((0.0, 0.0, 0.1, 0.5)),
        has_long_faults=has_long_faults,
    )


def _draw_small_limits(rng: Random) -> MemberSettings:
    """Draws limits with which a few keys take the paths of bulk deletes, queued broadcasts and
    catching up from the backend.
    """
    keyspace = KeyspaceLimits(
        KeyCountRules(
            max_small_request_keys=rng.choice((1, 2, 3)),
            max_unprepared_keys=rng.choice((0, 1, 3)),
            staged_keys_per_step=rng.choice((2, 5)),
            max_block_keys=rng.choice((1, 3)),
            quota_keys_per_count=2,
        ),
        watchers_per_step=rng.choice((1, 4, 256)),
        max_queued_bytes=rng.choice((300, 3000, 1 << 20)),
        max_chunk_bytes=rng.choice((10, 1000)),
        max_prev_kv_bytes=rng.choice((100, 1 << 20)),
        max_recent_events_bytes=rng.choice((500, 5000, 1 << 20)),
        history_batch_revisions=(batch_revisions := rng.choice((16, 512))),
        loaded_batch_revisions=batch_revisions,
    )
    return replace(
        SHORT_LOG_SETTINGS,
        keyspace=keyspace,
        archive=FAST_ARCHIVE_LIMITS,
        watch_step_cost=rng.choice((0.3, 2.0)),
    )


class _RowSizeEngine(SimulatedEngine):
    """A database whose size is that of its rows."""

    def size(self) -> int:
        return sum(
            len(row) + len(value)
            for table in (self.tables.latest, self.tables.events)
            for row, value in scan(table, b"", None)
        )


class SimulatedCluster(ClusterTestbed):
    """One simulation run: the members, the nemesis, the clients and the final checks."""

    def __init__(
        self, seed: int, on_trace: Callable[[str], None] | None = None, **overrides: Any
    ) -> None:
        """`on_trace` receives each trace line. `overrides` replaces fields of the drawn
        schedule.
        """
        super().__init__(seed, on_trace)
        self.schedule = replace(draw_schedule(self.world.rng), **overrides)
        network = self.network
        network.mean_latency_s = self.schedule.latency_s
        network.loss_rate = self.schedule.loss_rate
        network.stream_latency_s = self.schedule.snapshot_latency_s
        network.duplicate_rate = self.schedule.duplicate_rate
        network.long_delay_rate = self.schedule.long_delay_rate
        self.counts.update(FEATURE_PREFIX + name for name in self.schedule.features)
        self.history = KeyspaceHistory()
        self.audit_log = SimulatedAuditLog() if self.schedule.has_audit_log else None
        self.latencies_s: list[float] = []
        """The latency of each completed request, in seconds."""
        self.is_healed = False
        """Whether the faults have healed. Clients then start no new operations."""
        self._heals_at = 0.0
        """The time at which all faults heal."""
        self.rejected_values: list[bytes] = []
        """The values of writes that were definitely rejected, and so must never be applied."""
        self._checked_revisions: dict[str, int] = {}
        self._member_count = 0
        self._read_replica_names: set[str] = set()
        self._member_with_lost_disk: SimulatedMember | None = None
        """The member whose disk was last wiped or rolled back, until it is a voter again."""
        self._max_acknowledged_index = 0
        """The highest log index that that member may have acknowledged before it lost its data."""
        self._wiped_member_id = 0
        """That member's previous ID if its disk was wiped; otherwise 0."""
        self._final_level = MAX_FEATURE_LEVEL + self.schedule.starts_on_previous_version
        """The feature level at the end of the run. An upgrade leads to the next release's."""
        self._last_upgraded: SimulatedMember | None = None
        """The member that was upgraded last, unless it was rolled back."""
        self.lease_clients: dict[bytes, LeaseWorkload] = {}
        """The lease clients, by the keys attached to their leases."""
        self._starved_machines: set[Machine] = set()
        self._leader_since: dict[str, float] = {}
        """When each member last became the leader."""
        self._watchers: list[WatchWorkload] = []
        self.pinned_member: SimulatedMember | None = None
        """The member that gets all requests until the faults heal, if a script has chosen one."""
        self.slowness: Slowness | None = None
        """The lasting slowness of each member that is added."""
        self.verdict_judge: VerdictJudge | None = None
        self.operator = SimulatedOperator(self)
        slow_down_snapshot_opening(self.world)
        slow_down_backups(self.world, 0.5)

    def count(self, what: str, times: int = 1) -> None:
        self.counts[what] += times

    # The run.

    def member_settings(self) -> MemberSettings:
        settings = MemberSettings(keyspace=KeyspaceLimits(KeyCountRules(quota_keys_per_count=2)))
        if self.schedule.has_small_limits:
            settings = _draw_small_limits(Random(self.seed))
        return replace(settings, engine=_RowSizeEngine, read_s=self.schedule.read_s)

    def run_scenario(self) -> None:
        self.trace("schedule", self.schedule)
        with closing(self.operator):
            self._start_cluster()
            standby = AttachedStandby(self) if self.schedule.has_standby else None
            self.run_faults()
            if standby is not None:
                standby.check_and_promote()

    def run_faults(self) -> None:
        """Runs the schedule's clients and faults, and then the final checks."""
        world = self.world
        schedule = self.schedule
        self._start_clients()
        if schedule.faults:
            world.call_later(self._draw_fault_delay(), self._inject_fault)
        self._heals_at = world.now + schedule.seconds
        if schedule.has_long_faults:
            self.verdict_judge = VerdictJudge(self)
        world.run(self._heals_at)
        self.heal_and_check()

    def heal_and_check(self) -> None:
        self._heal()
        self._check_final_state()
        if self.verdict_judge is not None:
            self.verdict_judge.check()
        if self.schedule.has_lasting_slowness:
            self._check_lasting_slowness()
        elif "gray failure" in self.schedule.faults:
            self._check_lasting_gray_failure()

    def _start_cluster(self) -> None:
        names = [self.new_name() for _ in range(self.schedule.members)]
        for name in names:
            self.add_member(name, initial_cluster(names))
        for _ in range(self.schedule.read_replicas):
            name = self.new_name()
            self._read_replica_names.add(name)
            self.add_member(name, initial_cluster([name]), join_flag(*names), "--read-replica")
        require(
            self.world.run_until(
                lambda: all(map(_is_serving, self.members.values())), _STARTUP_TIMEOUT_S
            ),
            "the cluster does not start",
        )
        if self.schedule.auth_clients:
            self.operator.enable_auth()
            is_enabled = self.world.run_until(
                lambda: not self.operator.pending_task_count, _STARTUP_TIMEOUT_S
            )
            require(is_enabled, "auth cannot be enabled")

    @property
    def voter_count(self) -> int:
        """The number of machines whose member is a voter, or is to become one."""
        return len(self.members.keys() - self._read_replica_names)

    def new_name(self) -> str:
        """Returns a member name that has not been used in this run."""
        self._member_count += 1
        return f"m{self._member_count}"

    def add_member(self, name: str, *cluster_flags: str) -> None:
        """Adds a machine with the schedule's settings, and starts its member."""
        flags = [
            *cluster_flags,
            f"--snapshot-count={self.schedule.snapshot_count}",
            f"--quota-backend-bytes={self.schedule.quota_bytes}",
            "--watch-progress-notify-interval=1s",
            "--compaction-batch-limit=5",
            "--compaction-sleep-interval=100ms",
            "--upgrade-finalize=3s",
        ]
        if self.schedule.has_archive:
            flags += [
                f"--archive-url={ARCHIVE_URL}",
                "--archive-base-interval=15s",
                "--archive-keep=40s",
            ]
        if "gray failure" in self.schedule.faults:
            flags.append(f"--leader-priority={self.world.rng.choice((-1, 0, 0, 1))}")
        member = self.add_machine(name, *flags)
        member.loop_interval_s = 0.0 if self.is_healed else self.schedule.loop_interval_s
        if self.is_healed:
            member.feature_level = self._final_level
        member.audit_writer = self.audit_log
        member.mean_fsync_s = self.schedule.fsync_s
        member.clock_rate = 1 + self.schedule.clock_drift * self.world.rng.uniform(-1, 1)
        member.on_response.append(self.observe)
        member.on_exit.append(lambda: self.world.call_later(1, self._restart, member))
        member.start()
        if self.slowness is not None:
            self.slowness.impose(member)

    def check_log_line(self, member: SimulatedMember, level: str, text: str) -> None:
        """Also rejects every error that the injected faults do not explain."""
        super().check_log_line(member, level, text)
        if text.startswith("installed a snapshot"):
            self.count("snapshots")
        self.count("full WALs", text.startswith(_DISK_FULL_MESSAGE))
        match text.split():
            case ["raft.node:", candidate, "elected", "leader", leader, *_]:
                self.count("elections", candidate == leader)
        if text.startswith(_NOT_LISTED_MESSAGE) and self._is_removed(member):
            return  # correct: the member was partitioned when it was removed
        if text.startswith(_PEER_BLOCKED_MESSAGE) and self._is_rejoin_blocked():
            self.count("blocked rejoins")
            return
        if level in ("error", "panic", "fatal") and not text.startswith(_EXPECTED_ERROR_PREFIXES):
            is_expected_reporter = text.startswith("a member ") or (
                member is self._member_with_lost_disk
            )
            if not (
                self._member_with_lost_disk and _DIVERGED_MESSAGE in text and is_expected_reporter
            ):
                raise ViolationError(f"{member} logs: {text}")
            self.count("diverged")

    def _is_rejoin_blocked(self) -> bool:
        """Whether a process waits without its data, and too few voters work to replace it."""
        lost = self._member_with_lost_disk
        if lost is None or not lost.is_running or lost.member is not None:
            return False
        voters = [self.members[name] for name in self.members.keys() - self._read_replica_names]
        disks = [each.machine.disk for each in voters if each.is_running and each is not lost]
        working = sum(
            max(x.stalled_until, x.backend_stalled_until) <= self.world.now for x in disks
        )
        return 2 * working <= len(voters)

    def _is_removed(self, simulated: SimulatedMember) -> bool:
        """Whether another member has applied this member's removal."""
        others = [each.member for each in self.members.values() if each.member]
        own = simulated.member
        return own is not None and any(
            own.consensus.replica.id in each.storage.membership.removed for each in others
        )

    def retire(self, name: str) -> None:
        """Stops tracking a removed member, and kills it within 5 s unless it exits first."""
        member = self.members.pop(name)
        if self._member_with_lost_disk is member:
            self._member_with_lost_disk = None
        if self._last_upgraded is member:
            self._last_upgraded = None
        self.retired.append(member)
        self.world.call_later(self.world.rng.random() * 5, self._kill_if_running, member)

    def _kill_if_running(self, member: SimulatedMember) -> None:
        if member.is_running:
            member.kill()

    def on_member_open(self, simulated: SimulatedMember) -> None:
        """Starts checking the entries that a newly opened member applies."""
        member = simulated.member
        assert member is not None
        if simulated is self._member_with_lost_disk:
            require(
                member.consensus.replica.id != self._wiped_member_id,
                simulated,
                "votes again without its data",
            )
        self._checked_revisions[simulated.name] = max(1, member.storage.keyspace.compacted_revision)
        member.consensus.entry_applier.after_entry.subscribe(
            AfterEntryPhase.OBSERVE, partial(self.observe, simulated)
        )
        self.observe(simulated)

        def record_leadership() -> None:
            self._leader_since[simulated.name] = self.world.now

        record_leadership()  # the only voter is the leader already
        member.consensus.replica.on_ready_leader.append(record_leadership)
        member.consensus.replica.on_load_request.append(lambda *_: self.count("WAL reads"))

    def check_overdue_leases(self, simulated: SimulatedMember, sent_at: float) -> None:
        """Checks for overdue leases after a member has acknowledged a write sent at `sent_at`."""
        if simulated.member is not None and simulated.member.consensus.replica.is_ready_leader:
            inherited_at = self._leader_since[simulated.name] + _ELECTION_TIMEOUT_S
            for holder in dict.fromkeys(self.lease_clients.values()):
                holder.check_overdue(inherited_at, sent_at)

    def observe(self, simulated: SimulatedMember) -> None:
        member = simulated.member
        history = self.history
        assert member is not None
        level = member.storage.applier.feature_level.number
        require(
            level <= simulated.feature_level,
            simulated,
            "has applied unsupported feature level",
            level,
        )
        if simulated.name in self._read_replica_names:
            own = member.storage.membership.members.get(member.consensus.replica.id)
            require(own is None or own.isReadReplica, simulated, "is no longer a read replica")
            is_voter = member.consensus.replica.id in member.consensus.raw_node.conf_state.voters
            require(not is_voter, simulated, "was promoted")
        before = history.revision
        seen = self._checked_revisions[simulated.name]
        self._checked_revisions[simulated.name] = history.observe(member, seen, self.world.now)
        check_prefix_quota_usage(simulated, history)
        for revision in range(before + 1, history.revision + 1):
            for change in history.changes[revision]:
                key = change.event.kv.key
                if change.event.type and key in self.lease_clients:
                    self.lease_clients[key].on_key_deleted(key, self.world.now)

    def _start_clients(self) -> None:
        world = self.world
        schedule = self.schedule
        if self.seed % _UNDIALABLE_RUN_PERIOD == 1:
            self.network.undialable_urls.add(peer_url("m1"))
        for number in range(schedule.writers):
            world.call_later(
                world.rng.random(), KVWorkload(self, f"writer{number}").send_next_request
            )
        for number in range(schedule.readers):
            reader = KVWorkload(self, f"reader{number}", is_read_only=True)
            world.call_later(world.rng.random(), reader.send_next_request)
        for number in range(schedule.auth_clients):
            world.call_later(world.rng.random(), AuthWorkload(self, f"guest{number}").create_user)
        if schedule.has_prefix_quotas:
            world.call_later(world.rng.random(), PrefixQuotaWorkload(self).send_next_request)
        self._watchers = [
            WatchWorkload(
                self,
                f"watcher{number}",
                *world.rng.choice(((b"\0", b"\xff"), KEYS[1:3])),
                prev_kv=number % 2 == 1,
                is_slow=number % 3 == 2,
            )
            for number in range(schedule.watchers)
        ]
        for watcher in self._watchers:
            world.call_later(world.rng.random(), watcher.connect)
        for number in range(schedule.lease_clients):
            holder = LeaseWorkload(self, f"holder{number}", 1000 + number)
            world.call_later(world.rng.random() * schedule.seconds / 2, holder.grant_lease)

    def random_member(self) -> SimulatedMember | None:
        """Returns a random member that is serving, or None."""
        if self.pinned_member is not None and not self.is_healed:
            return self.pinned_member
        running = [member for member in self.members.values() if member.is_serving]
        return self.world.rng.choice(running) if running else None

    def ready_leader(self) -> SimulatedMember | None:
        """Returns a leader that has applied an entry of its term, or None."""
        leaders = filter(_is_leader, self.members.values())
        return next((x for x in leaders if x.opened.consensus.replica.is_ready_leader), None)

    # The nemesis. `_inject_fault` finds each fault's method by its name in the schedule.

    def _draw_fault_delay(self) -> float:
        return self.world.rng.expovariate(1 / self.schedule.fault_interval_s)

    def _inject_fault(self) -> None:
        if self.is_healed:
            return
        world = self.world
        rng = self.world.rng
        world.call_later(self._draw_fault_delay(), self._inject_fault)
        kind = rng.choice(self.schedule.faults)
        running = [member for member in self.members.values() if member.is_running]
        if not running:
            return
        leaders = [each for each in running if _is_leader(each)]
        member = rng.choice(leaders if leaders and rng.random() < 0.4 else running)
        seconds = rng.expovariate(1 / rng.choice((0.3, 3, 8)))
        if self.schedule.has_long_faults and rng.random() < 0.5:
            seconds = self._heals_at - world.now
        self.count(kind)
        self.trace("fault:", kind, member, round(seconds, 3))
        getattr(self, "_" + kind.replace(" ", "_"))(member, seconds)

    def _kill(self, member: SimulatedMember, seconds: float) -> None:
        member.kill()
        self.world.call_later(seconds, self._restart, member)

    def _restart(self, member: SimulatedMember) -> None:
        if member.is_running or member.was_removed or member in self.retired:
            return
        if member is self._member_with_lost_disk and not self._peers_have_acknowledged_entries():
            self.world.call_later(0.2, self._restart, member)
            return
        self.trace(member, "restarts")
        self.count("restarts")
        member.start()

    def _kill_while_writing(self, member: SimulatedMember, seconds: float) -> None:
        """Kills a quorum of the members while one of them is writing to its WAL."""
        rng = self.world.rng
        members = [each for each in self.members.values() if each.is_running]
        others = [each for each in members if each is not member]
        dying = [member, *rng.sample(others, min(len(others), len(self.members) // 2))]

        def kill() -> None:
            self.count("interrupted fsyncs", not self.is_healed)
            for each in dying:
                if each.is_running and not self.is_healed:
                    self._kill(each, rng.random() * seconds)

        member.machine.disk.on_next_fsync["writing"] = kill

    def _kill_while_installing(self, _member: SimulatedMember, _seconds: float) -> None:
        """Kills each member at some fsync of its next snapshot installation."""
        rng = self.world.rng

        def on_fsync(member: SimulatedMember) -> None:
            if self.is_healed or not member.is_running:
                return
            is_installing = member.member and member.opened.consensus.replica.is_installing_snapshot
            if is_installing and rng.random() < 0.7:
                self.count("interrupted installations")
                self._kill(member, rng.random())
            else:
                member.machine.disk.on_next_fsync["installing"] = partial(on_fsync, member)

        for member in self.members.values():
            member.machine.disk.on_next_fsync["installing"] = partial(on_fsync, member)

    def _kill_all(self, _member: SimulatedMember, seconds: float) -> None:
        for member in self.members.values():
            if member.is_running:
                self._kill(member, seconds * self.world.rng.random())

    def _cut_links(self, pairs: set[tuple[int, int]], seconds: float) -> None:
        if self.is_healed:  # this fault was scheduled before the healing
            return
        added = pairs - self.network.cut_links
        self.network.cut_links |= added
        self.world.call_later(seconds, self.network.cut_links.difference_update, added)

    def _own_and_peer_ids(self, member: SimulatedMember) -> tuple[int, list[int]]:
        if member.member is None:
            return 0, []
        id_ = member.member.consensus.replica.id
        return id_, sorted(set(self.network.member_id_by_url.values()) - {id_})

    def _isolate(self, member: SimulatedMember, seconds: float) -> None:
        id_, others = self._own_and_peer_ids(member)
        self._cut_links({pair for each in others for pair in ((id_, each), (each, id_))}, seconds)

    def _isolate_pair(self, member: SimulatedMember, seconds: float) -> None:
        """Partitions a member together with one other, so that a leader may keep a follower."""
        id_, others = self._own_and_peer_ids(member)
        if others:
            inside = (id_, others.pop(self.world.rng.randrange(len(others))))
            links = {(one, other) for one in inside for other in others}
            self._cut_links(links | {(other, one) for one, other in links}, seconds)

    def _isolate_read_replica(self, _member: SimulatedMember, _seconds: float) -> None:
        """Partitions a read replica, which must then stop reporting a leader. Otherwise the watches
        that require one would stay there and miss all events.
        """
        simulated = self.members[self.world.rng.choice(sorted(self._read_replica_names))]
        member = simulated.member
        machine = simulated.machine
        if member is None or self.network.partitions:
            return
        self.network.partitions |= {
            frozenset((simulated.name, name)) for name in self.members if name != simulated.name
        }

        def check() -> None:
            if machine.alive and simulated.member is member and not self.is_healed:
                require(
                    not member.consensus.replica.leader,
                    simulated,
                    "reports a leader while partitioned",
                )
                self.count("leaders forgotten")
            self.network.partitions.clear()

        self.world.call_later(_MAX_STALE_LEADER_S, check)

    def _drop_inbound(self, member: SimulatedMember, seconds: float) -> None:
        """Drops all messages to a member. Its outbound messages still arrive."""
        id_, others = self._own_and_peer_ids(member)
        self._cut_links({(each, id_) for each in others}, seconds)

    def _drop_inbound_and_fail_over(self, member: SimulatedMember, _seconds: float) -> None:
        """Lets a follower's proposals commit without its knowledge, then kills the leader."""
        rng = self.world.rng
        followers = [
            each for each in self.members.values() if each.is_serving and not _is_leader(each)
        ]
        member = rng.choice(followers) if followers else member
        duration_s = rng.uniform(0.3, 1.5)
        self._drop_inbound(member, duration_s)
        self.world.call_later(duration_s + rng.uniform(0.05, 2), self._kill_leader)

    def _lag(self, member: SimulatedMember, _seconds: float) -> None:
        """Drops the messages to one follower at a time, just long enough that it needs a
        snapshot.
        """
        if not (self.network.cut_links or _is_leader(member)):
            self._drop_inbound(member, self.world.rng.uniform(1.5, 2.5))

    def _kill_leader(self) -> None:
        for member in list(self.members.values()):
            if _is_leader(member) and not self.is_healed:
                self.count("killed leaders")
                self._kill(member, self.world.rng.random())

    def _cut_one_way(self, member: SimulatedMember, seconds: float) -> None:
        id_, others = self._own_and_peer_ids(member)
        if others:
            other = self.world.rng.choice(others)
            self._cut_links(
                {(id_, other) if self.world.rng.random() < 0.5 else (other, id_)}, seconds
            )

    def _gray_failure(self, member: SimulatedMember, seconds: float) -> None:
        """Degrades most links of a member, in one direction or both."""
        rng = self.world.rng
        faults = self.network.gray_faults
        fault = rng.choice(GRAY_FAULTS)
        for link in self._draw_links(member):
            if link not in faults and rng.random() < 0.8:
                faults[link] = fault
                self.world.call_later(2 * seconds, faults.pop, link)

    def _draw_links(self, member: SimulatedMember) -> list[tuple[str, str]]:
        outbound = [(member.name, other) for other in self.members if other != member.name]
        inbound = [(other, own) for own, other in outbound]
        return self.world.rng.choice((outbound, inbound, outbound + inbound))

    def _store_outage(self, _member: SimulatedMember, seconds: float) -> None:
        self.network.store.down_until = self.world.now + seconds

    def _pause(self, member: SimulatedMember, seconds: float) -> None:
        member.machine.paused_until = self.world.now + seconds

    def _starve(self, member: SimulatedMember, _seconds: float) -> None:
        """Lets a process run for only 0.1 s at a time, until it exits or all faults heal."""
        machine = member.machine
        stall_s = self.world.rng.uniform(0.3, 0.8)

        def stall() -> None:
            if not self.is_healed and machine.alive:
                machine.paused_until = self.world.now + stall_s
                self.world.call_later(stall_s + 0.1, stall)

        if machine not in self._starved_machines:
            self._starved_machines.add(machine)
            stall()

    def _stall_disk(self, member: SimulatedMember, seconds: float) -> None:
        # An event loop that is blocked on its disk cannot be woken early when faults heal.
        member.machine.disk.stalled_until = min(self.world.now + seconds, self._heals_at)

    def _stall_backend(self, member: SimulatedMember, seconds: float) -> None:
        member.machine.disk.backend_stalled_until = self.world.now + seconds

    def _stall_and_fail_over(self, _member: SimulatedMember, _seconds: float) -> None:
        """Stalls the leader's disk and partitions the leader just as a lease expires.

        The revocation waits for that disk while another member becomes the leader.
        """
        rng = self.world.rng
        now = self.world.now
        ends = [each.lapses_at for each in self.lease_clients.values() if each.lapses_at > now]
        at_time = min(ends, default=now) - rng.uniform(0.1, 0.3)

        def stall() -> None:
            for member in self.members.values():
                if _is_leader(member) and not self.is_healed:
                    self.count("stalled leaders")
                    self._stall_disk(member, rng.uniform(1, 4))
                    self.world.call_later(0.1, self._isolate, member, rng.uniform(1.5, 3))

        self.world.call_at(at_time, stall)

    def _write_fails(self, member: SimulatedMember, _seconds: float) -> None:
        member.machine.disk.failure = OSError(errno.EIO, "Input/output error")

    def _disk_is_full(self, member: SimulatedMember, seconds: float) -> None:
        disk = member.machine.disk
        disk.is_full = True
        self.world.call_later(seconds, setattr, disk, "is_full", False)

    def _clock_jumps(self, member: SimulatedMember, _seconds: float) -> None:
        """Steps a member's wall clock by up to three seconds, or by up to a day."""
        rng = self.world.rng
        member.wall_clock_offset_s = member.machine.wall_clock_offset_s = rng.uniform(
            -1, 1
        ) * rng.choice((3, 86_400))
        self.trace(member, "has a clock offset of", round(member.wall_clock_offset_s, 3))

    def _move_leader(self, member: SimulatedMember, _seconds: float) -> None:
        _, others = self._own_and_peer_ids(member)
        if member.is_serving and others:
            request = MoveLeaderRequest(targetID=self.world.rng.choice(others))
            self._send_request(member, "/etcdserverpb.Maintenance/MoveLeader", request)

    def _compact(self, member: SimulatedMember, _seconds: float) -> None:
        if member.is_serving and self.history.revision > 2:
            self.compact_at(member, self.world.rng.randint(1, self.history.revision))

    def compact_at(self, member: SimulatedMember, revision: int) -> None:
        """Requests a compaction, without waiting for it."""
        self.count("compactions")
        self._send_request(member, "/etcdserverpb.KV/Compact", CompactionRequest(revision=revision))

    def _send_request(self, member: SimulatedMember, path: str, request: Any) -> None:
        def on_response(response: bytes | Status) -> None:
            self.count(f"{path.rpartition('/')[2]} successes", isinstance(response, bytes))
            self.trace(member, path, "responds", response if isinstance(response, Status) else "")

        member.call(path, request.SerializeToString(), on_response)

    def _replace(self, member: SimulatedMember, _seconds: float) -> None:
        if self.world.rng.random() < 0.5 and self.voter_count > 2:
            member.kill()  # its disk is gone
        self.operator.replace(member.name)

    def _empty_disk(self, member: SimulatedMember, seconds: float) -> None:
        """Restarts a member with an empty data directory, without any operator action."""
        id_, _ = self._own_and_peer_ids(member)
        if self._destroy_data(member):
            self.count("emptied")
            self._wiped_member_id = id_
            self.world.call_later(seconds, self._restart, member)

    def _old_disk(self, member: SimulatedMember, _seconds: float) -> None:
        """Copies a member's data now and rolls it back to that copy later, without any operator
        action.
        """
        if not member.directory.exists():  # the member has not created it yet
            return
        image = self.save_disk(member.name)

        def replace_disk() -> None:
            if self.is_healed or member not in self.members.values():
                return
            if not self._destroy_data(member):
                self.world.call_later(0.5, replace_disk)  # until the cluster can tolerate it
            else:
                self.count("has old data")
                self.load_disk(member.name, image)
                self._restart(member)

        self.world.call_later(self.world.rng.uniform(0, self.schedule.seconds), replace_disk)

    def _destroy_data(self, member: SimulatedMember) -> bool:
        """Kills a member and deletes its data, if the cluster can tolerate that. Returns whether it
        did.

        Raft tolerates few lost disks, so the next one is lost only when all members are voters
        again.
        """
        if self.voter_count < 3 or self.operator.pending_task_count or not self.are_all_voters():
            return False
        if not any(
            peer_url(name) in " ".join(member.flags) for name in {*self.members} - {member.name}
        ):
            return False  # its flags name no current member through which it could rejoin
        self._member_with_lost_disk = member
        self._wiped_member_id = 0
        self._max_acknowledged_index = max(
            each.member.consensus.raw_node.last_index
            for each in self.members.values()
            if each.member
        )
        self.load_disk(member.name, DiskImage({}))
        return True

    def _peers_have_acknowledged_entries(self) -> bool:
        """Returns whether the other members agree on a leader and have applied every entry that the
        member with the lost disk may have acknowledged.

        Before that, an outdated disk could vote twice, and for a candidate that lacks committed
        entries. No member could detect this.
        """
        others = [
            each.member for each in self.members.values() if each is not self._member_with_lost_disk
        ]
        if any(each is None for each in others):
            return False
        members = [each for each in others if each is not None]
        end = min(
            self._max_acknowledged_index,
            max(each.consensus.raw_node.last_index for each in members),
        )
        return (
            len(
                {(each.consensus.raw_node.term, each.consensus.raw_node.leader) for each in members}
            )
            == 1
            and any(each.consensus.raw_node.leader == each.consensus.replica.id for each in members)
            and all(each.consensus.replica.applied_index >= end for each in members)
        )

    def is_member_rejoining(self) -> bool:
        """Returns whether a member that lost its data is not yet a voter again."""
        lost = self._member_with_lost_disk
        if lost is not None and lost.is_serving and lost.member is not None:
            membership = lost.member.storage.membership
            if any(
                membership.local_id == row.ID
                for row in (*membership.voters, *membership.read_replicas)
            ):
                self._member_with_lost_disk = None
        return self._member_with_lost_disk is not None

    def are_all_voters(self) -> bool:
        """Returns whether all members serve, and each lists all of them as started voters or read
        replicas.
        """
        for each in self.members.values():
            if each.member is None or not each.is_serving:
                return False
            membership = each.member.storage.membership
            rows = [
                row for row in (*membership.voters, *membership.read_replicas) if row.clientURLs
            ]
            if {url for row in rows for url in row.peerURLs} != set(map(peer_url, self.members)):
                return False
        return not self.is_member_rejoining()

    def _grow(self, _member: SimulatedMember, _seconds: float) -> None:
        self.operator.grow()

    def _shrink(self, member: SimulatedMember, _seconds: float) -> None:
        self.operator.shrink(member.name)

    def _upgrade_or_roll_back(self, member: SimulatedMember, seconds: float) -> None:
        """Upgrades the next member, or rolls back the last upgraded one while that is possible."""
        older = [each for each in self.members.values() if each.feature_level < self._final_level]
        last = self._last_upgraded
        should_roll_back = self.world.rng.random() < 0.5
        if should_roll_back and last is not None and last.is_serving:
            self._last_upgraded = None
            self._change_version(last, MAX_FEATURE_LEVEL, min(seconds, 1.0))
        elif older:
            self._last_upgraded = member if member in older else older[0]
            self._change_version(self._last_upgraded, self._final_level, min(seconds, 1.0))

    def _change_version(self, member: SimulatedMember, level: int, seconds: float) -> None:
        self._kill_if_running(member)
        try:
            ensure_format(member.directory, level)
        except OSError:
            level = self._final_level
        self.count("rollbacks", level < member.feature_level)
        self.trace(member, "now supports feature level", level)
        member.feature_level = level
        self.world.call_later(seconds, self._restart, member)

    # Healing and final checks.

    def _heal(self) -> None:
        """Ends all faults, and requires that every member serves again."""
        world = self.world
        self.trace("all faults heal")
        self.is_healed = True
        self.network.cut_links.clear()
        self.network.partitions.clear()
        self.network.undialable_urls.clear()
        self.network.withheld.clear()
        self.network.gray_faults = {}  # pending timers still refer to the old table
        self.network.loss_rate = self.network.duplicate_rate = self.network.long_delay_rate = 0.0
        self.network.store.down_until = self.network.store.loss_rate = 0.0
        self.network.mean_latency_s = min(self.network.mean_latency_s, 0.001)
        self.network.stream_latency_s = 0.001
        for member in self.members.values():
            member.machine.paused_until = 0.0
            member.loop_interval_s = member.machine.loop_interval_s = 0.0
            if member.feature_level < self._final_level:
                self._change_version(member, self._final_level, 0.0)
            disk = member.machine.disk
            disk.stalled_until = disk.backend_stalled_until = 0.0
            disk.failure = None
            disk.is_full = False
            self._restart(member)
        if self.schedule.quota_bytes:
            self._require_quota()
            self.operator.recover_from_nospace()
        require(
            world.run_until(self.has_recovered, RECOVERY_TIMEOUT_S),
            "not all members serve", RECOVERY_TIMEOUT_S,
            "s after the last fault:", self.describe(),
        )  # fmt: skip
        # Let in-flight requests complete.
        world.run_until(lambda: not any(each.in_flight for each in self.members.values()), 10)
        for member in self.members.values():
            self._require_service(member)

    def _require_quota(self) -> None:
        """Requires that no member's data exceeds the quota by `_QUOTA_SLACK_BYTES` or more."""
        max_bytes = self.schedule.quota_bytes + _QUOTA_SLACK_BYTES
        for member in self.members.values():
            size = member.member.storage.engine.size() if member.member is not None else 0
            require(
                size < max_bytes,
                member,
                "has",
                size,
                "bytes, and a quota of",
                self.schedule.quota_bytes,
            )

    def has_recovered(self) -> bool:
        return not self.operator.pending_task_count and self.are_all_voters()

    def _require_service(self, member: SimulatedMember) -> None:
        for number in range(5):
            value = f"last of {member}.{number}".encode()
            put = PutRequest(key=KEYS[0], value=value)
            KVWorkload(self, f"last of {member}").call(member, put, value, lambda: None)
            if self.world.run_until(partial(self._is_written, value), 2):
                return
            # The operator may be recovering from NOSPACE, or a thread may still be paused.
            self.world.run_until(lambda: not self.operator.pending_task_count, 20)
        raise ViolationError(f"{member} does not accept a put: {self.describe()}")

    def _is_written(self, value: bytes) -> bool:
        return self.history.revision_of_value(value) > 0

    def _check_final_state(self) -> None:
        world = self.world
        members = list(self.members.values())
        require(
            world.run_until(lambda: not self._leased_keys(), 30),
            "unexpired keys:",
            self._leased_keys(),
        )
        require(world.run_until(self._is_finalized, 30), "the upgrade is not finalized")
        # Wait for physical compactions, and for watchers to reach the latest revision.
        world.run_until(self._has_converged, 60)
        applied = [value for value in self.rejected_values if self.history.revision_of_value(value)]
        require(not applied, "rejected writes were applied:", applied)
        revisions = {each.member.storage.keyspace.revision for each in members if each.member}
        require(revisions == {self.history.revision}, "revisions differ:", self.describe())
        auth_states = {_describe_auth_state(each.member) for each in members if each.member}
        require(len(auth_states) == 1, "the users' permissions differ:", auth_states)
        require(
            world.run_until(self._have_same_prefix_quotas, 30), "the quotas differ or are uncounted"
        )
        keyspaces = [each.member.storage.keyspace for each in members if each.member]
        require(
            all(x.physically_compacted_revision == x.compacted_revision for x in keyspaces),
            "a physical compaction does not finish",
        )
        hashes = {final_result(hash_history(each, 0)) for each in keyspaces}
        require(len(hashes) == 1, "the members' data differ:", hashes)
        if self.audit_log is not None:
            self.count("audited puts", self.audit_log.check(self.history))
        if self.schedule.has_archive:
            # Archivers poll once a second, and only then use their current clocks.
            world.run(world.now + 3)
            require(
                world.run_until(partial(self._is_archived, world.now), 60), "the archive is behind"
            )
            last = self.history.revision
            sampled_revisions = [last, *(self.world.rng.randint(1, last) for _ in range(3))]
            self.count("archived revisions", self._check_archive(sampled_revisions))
        for watcher in self._watchers:
            require(
                watcher.next_revision == self.history.revision + 1,
                watcher.name, "has events until", watcher.next_revision - 1,
                "of", self.history.revision,
            )  # fmt: skip

    def _check_lasting_gray_failure(self) -> None:
        """Degrades all links of the leader. Requires that every other voter commits large
        entries again, and that the leadership then settles.
        """
        members = self.members.values()
        voters = [each for each in members if each.name not in self._read_replica_names]
        if len(voters) < 3:
            return
        require(self.world.run_until(lambda: any(map(_is_leader, voters)), 10), "no leader")
        leader = next(filter(_is_leader, voters))
        fault = self.world.rng.choice(GRAY_FAULTS)
        self.network.gray_faults = dict.fromkeys(self._draw_links(leader), fault)
        self.trace("lasting fault:", fault, *self.network.gray_faults)
        self.count("lasting gray failures")
        others = [each for each in voters if each is not leader]

        def do_all_commit() -> bool:
            return sum(self.commits_large_entry(each.name, 1) for each in others) == len(others)

        deadline = self.world.now + _GRAY_FAILOVER_TIMEOUT_S
        while not do_all_commit():
            require(self.world.now < deadline, "writes do not resume:", self.describe())
        # Each transfer goes to a better voter, so there are fewer transfers than voters.
        for _ in voters:
            term = others[0].opened.consensus.raw_node.term
            self.sleep(_SETTLED_S)
            if do_all_commit() and others[0].opened.consensus.raw_node.term == term:
                return
        raise ViolationError(f"the leadership does not settle: {self.describe()}")

    def _check_lasting_slowness(self) -> None:
        """Slows down all members or some, and requires a failover and a join under writes."""
        rng = self.world.rng
        members = list(self.members.values())
        slow = rng.sample(members, rng.choice((len(members), rng.randint(1, len(members)))))
        self.network.stream_latency_s = rng.choice((0.001, 0.3, 3.0))

        def start_join() -> None:
            member = rng.choice(members)
            if rng.random() < 0.4:
                self._empty_disk(member, 0.0)
            if not member.is_running:
                return
            if self.voter_count < 5:
                self.operator.grow()
            else:
                self.operator.replace(member.name)

        with closing(SlownessCheck(self, Slowness.draw(rng), slow)) as check:
            check.require_failover(is_machine_lost=rng.random() < 0.5)
            check.require_join(start_join)

    def _have_same_prefix_quotas(self) -> bool:
        tables = [
            each.opened.storage.keyspace.quotas for each in self.members.values() if each.member
        ]
        quotas = [{name: each.quota for name, each in table.accounts.items()} for table in tables]
        is_counted = all(table.next_uncounted() is None for table in tables)
        return is_counted and all(each == quotas[0] for each in quotas)

    def _leased_keys(self) -> list[KeyValue]:
        """Returns the keys that are attached to leases. With no renewals, all of them must
        expire.
        """
        return self.history.range(
            LEASED_KEY_PREFIX, LEASED_KEY_PREFIX + b"\xff", self.history.revision
        )

    def _has_converged(self) -> bool:
        keyspaces = [each.member.storage.keyspace for each in self.members.values() if each.member]
        revision = self.history.revision
        return all(
            each.revision == revision
            and each.physically_compacted_revision == each.compacted_revision
            for each in keyspaces
        ) and all(watcher.next_revision == revision + 1 for watcher in self._watchers)

    def _is_archived(self, at_time: float) -> bool:
        """Returns whether the archive's recovery point is later than the given simulated time."""
        leaders = [
            each.member for each in self.members.values() if each.member and _is_leader(each)
        ]
        reports = [archiver_of(each).report() for each in leaders]
        return any(
            report and not report.failure and self.world.now - recovery_point_age(report) > at_time
            for report in reports
        )

    def _check_archive(self, revisions: list[int]) -> int:
        member = next(each.member for each in self.members.values() if _is_leader(each))
        assert member is not None
        return check_archive(
            self.network.store, archiver_of(member).timeline, self.history, revisions
        )

    def _is_finalized(self) -> bool:
        levels = [
            each.member.storage.applier.feature_level
            for each in self.members.values()
            if each.member
        ]
        return all(level.number == self._final_level for level in levels)


def _describe_auth_state(member: Member) -> str:
    store = member.storage.applier.authorizer.store
    users = {user: store.roles_of(user) for user in store.users()}
    roles = {role: store.permissions(role) for role in store.roles()}
    return f"{store.enabled} {store.revision} {users} {roles}"


def _is_serving(member: SimulatedMember) -> bool:
    return member.is_serving


def _is_leader(member: SimulatedMember) -> bool:
    return member.member is not None and member.member.consensus.replica.is_leader
