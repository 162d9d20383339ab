"""A simulated cluster of real members: what goes wrong, what clients do, and what must hold.

Faults happen as the seed says. Then all heals, and within a bound every member serves again; all
members have the same state, every watcher every event, and the leases that nobody kept have ended.
"""

from __future__ import annotations

import errno
import hashlib
import shutil
import tempfile
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, Final
from unittest.mock import patch

from rocksdict import Env

from rusd.backup.producer import OpenBackup
from rusd.maintenance.archive_status import recovery_point_age
from rusd.mvcc import bulk_delete, incremental_txn
from rusd.mvcc.backend import rows
from rusd.mvcc.hashing import hash_history
from rusd.node import log_truncation
from rusd.node.after_entry import AfterEntryPhase
from rusd.pb.kv_pb2 import KeyValue
from rusd.pb.rpc_pb2 import CompactionRequest, MoveLeaderRequest, PutRequest
from rusd.runtime.feature_levels import LEVEL
from rusd.server.member import Member
from rusd.statemachine import apply
from rusd.storage import engine, wal
from rusd.storage.engine import Engine
from rusd.storage.format_version import claim
from rusd.wire.grpc import Status
from tests.files import copy_at_one_moment
from tests.sim.archive import FAST_ARCHIVE, URL, judge
from tests.sim.auth_clients import Guest
from tests.sim.clients import KEYS, LEASED, Holder, Watcher, Writer
from tests.sim.history import History
from tests.sim.machines import Machine, World
from tests.sim.members import SimulatedLog, SimulatedMember, one_clock
from tests.sim.network import Network
from tests.sim.operator import Operator
from tests.sim.runner import Result
from tests.sim.violation import ViolationError, require
from tests.unit.mvcc.keyspace_harness import finished

HEALED: Final = 30.0
"""Seconds after the last fault in which every member serves again."""
_BEGINNING: Final = 90
"""Seconds for a cluster to start, and to turn auth on. Each message that is lost costs seven."""
_ELECTION_TIMEOUT_S: Final = 1.0
_UNLISTED: Final = "the cluster serves without this member, and does not list it"
_UNDIALED: Final = 4
"""In one run of so many, the first member cannot be dialed."""
_OVER_QUOTA: Final = 20_000
"""Bytes by which the data may grow over the quota, before and after the alarm."""
_SMALL: Final[tuple[tuple[Any, str, float], ...]] = (
    (wal, "SEGMENT_BYTES", 4 << 10),
    (incremental_txn, "LARGE", 3),
    (apply, "LARGE", 3),
    (bulk_delete, "_STEP", 2),
    *FAST_ARCHIVE,
    (log_truncation, "_MARK_ENTRIES", 3),
    (log_truncation, "_KEPT_MARKS", 1),
    (log_truncation, "_KEPT_MARKS_AT_MOST", 10),
)
"""Limits, and what they are in place of thousands. So the log has several files, a delete takes
steps, and a member that was away for a while needs a snapshot."""

_EXPECTED: Final = ("the WAL's disk is full",)
"""Beginnings of errors that a member may log."""
_DIVERGED: Final = "member has diverged from the cluster"
"""In the errors of one that has old data, and of its leader."""
_EXCLUDED: Final = "another member has a conflicting history"
"""The others' error while a member's old data has no identity, and so waits for the operator."""


@dataclass(frozen=True)
class Schedule:
    """What happens in a run. Times are in seconds, rates are probabilities."""

    seconds: float
    members: int
    writers: int
    pause: float
    """Between two calls of a writer."""
    patience: float
    """After so long, a writer makes its next call, answered or not."""
    watchers: int
    holders: int
    ttls: tuple[int, ...]
    """Of the holders' leases."""
    delay: float
    """Of a message, on average."""
    snapshot_delay: float
    """Of each part of a snapshot."""
    late: float
    """How many messages are held up, with all behind them, for half a second on average."""
    lost: float
    repeated: float
    sync: float
    turn: float
    """From one turn of a member's event loop to the next."""
    drift: float
    """By which part clocks are wrong."""
    guests: int
    """Users with rights that change; 0 leaves auth off."""
    snapshot_count: int
    has_archive: bool
    is_old: bool
    """Whether the members begin with the release before, which knows one feature level less."""
    quota: int
    """Bytes of rows, as --quota-backend-bytes; 0 for none that is ever met."""
    is_small: bool
    """Whether what is rare with little data happens with it too: see `_SMALL`."""
    gap: float
    """Between two faults, on average."""
    faults: tuple[str, ...]
    """Each as often as it is named."""
    readers: int = 0
    """Clients that make only linearizable reads, at the writers' pace."""


def draw_schedule(draw: Random) -> Schedule:
    """Each run has only some kinds of faults, so that none hides another every time."""
    faults: list[str] = []
    for kind, chance, most in (
        ("kill", 0.7, 4),
        ("kill all", 0.3, 2),
        ("kill while writing", 0.3, 2),
        ("cut off", 0.5, 3),
        ("cut one way", 0.3, 2),
        ("deafen", 0.3, 2),
        ("deafen and depose", 0.3, 3),
        ("pause", 0.3, 2),
        ("disk stands still", 0.4, 3),
        ("stall and depose", 0.3, 3),
        ("write fails", 0.2, 1),
        ("disk is full", 0.3, 2),
        ("clock jumps", 0.3, 2),
        ("move leader", 0.4, 2),
        ("compact", 0.5, 3),
        ("replace", 0.3, 2),
        ("empty disk", 0.3, 2),
        ("old disk", 0.3, 3),
        ("grow", 0.2, 1),
        ("shrink", 0.2, 1),
        ("other release", 0.3, 6),
        ("store fails", 0.3, 2),
    ):
        if draw.random() < chance:
            faults += [kind] * draw.randint(1, most)
    seconds, writers = draw.choice((10.0, 20.0, 40.0)), draw.randint(1, 6)
    return Schedule(
        seconds=seconds,
        members=draw.choice((1, 3, 3, 3, 3, 5)),
        writers=writers,
        pause=seconds * writers / draw.choice((200, 500, 1500)),
        patience=draw.choice((0.2, 1.0, 10.0)),
        watchers=draw.randint(0, 4),
        holders=draw.randint(0, 6),
        ttls=draw.choice(((2, 2, 5, 20), (12, 20))),
        delay=draw.choice((0.0002, 0.001, 0.02)),
        snapshot_delay=draw.choice((0.001, 0.05, 0.3)),
        late=draw.choice((0.0, 0.0, 0.002, 0.01)),
        lost=draw.choice((0.0, 0.0, 0.01, 0.1)),
        repeated=draw.choice((0.0, 0.05)),
        sync=draw.choice((0.0001, 0.002, 0.02)),
        turn=draw.choice((0.0, 0.0, 0.005, 0.02, 0.1)),
        drift=draw.choice((0.0, 0.0, 0.02)),
        snapshot_count=draw.choice((20, 100, 10_000)),
        is_old="other release" in faults,
        quota=draw.choice((0, 0, 10_000, 50_000)),
        is_small=draw.random() < 0.7,
        gap=draw.choice((0.5, 2.0, 4.0, 8.0)),
        faults=tuple(faults),
        guests=draw.choice((0, 0, 1, 3)),
        has_archive=draw.random() < 0.3,
    )


class Cluster:
    """One run."""

    def __init__(self, seed: int, show: Callable[[str], None] | None = None, **given: Any) -> None:
        """`show` gets each line of the trace. `given`: parts of the schedule that are not drawn."""
        self.seed, self._show = seed, show
        self.world = world = World(seed)
        self.schedule = replace(draw_schedule(world.draw), **given)
        self.network = network = Network(world)
        network.delay, network.lost = self.schedule.delay, self.schedule.lost
        network.stream_delay = self.schedule.snapshot_delay
        network.repeated, network.late = self.schedule.repeated, self.schedule.late
        self.history = History()
        self.counts: Counter[str] = Counter()
        self.waits: list[float] = []
        """Seconds of each call that was answered."""
        self.resting = False
        """Clients begin nothing new."""
        self._heals_at = 0.0
        """When the last fault ends."""
        self.refused: list[bytes] = []
        """Values of writes that were refused for good."""
        self._digest = hashlib.sha256()
        self._folder = Path("no folder yet")
        self._seen: dict[str, int] = {}
        self._names = 0
        self.members: dict[str, SimulatedMember] = {}
        self._retired: list[SimulatedMember] = []
        self._lost: SimulatedMember | None = None
        """The member whose disk was emptied or replaced last, until it has a vote again."""
        self._promised = 0
        """The last entry that it may have acknowledged before."""
        self._emptied = 0
        """Its id before, if it has no data."""
        self._is_unidentified = False
        """Whether its old data is from before the finalization of the upgrade from 0.1.0."""
        self._upgraded: SimulatedMember | None = None
        """The member that was upgraded last, unless it went back."""
        self.holders: dict[bytes, Holder] = {}
        """By the keys of their leases."""
        self._starved: set[Machine] = set()
        self._led_since: dict[str, float] = {}
        """When each member last became the leader."""

    # What is seen of it.

    def trace(self, who: object, *what: object) -> None:
        """A line of what happens."""
        text = " ".join(" ".join(str(each) for each in (who, *what)).split())
        text = text.replace(str(self._folder), "")  # it has another name in each run
        line = f"{self.world.now:10.4f} {text}"
        self._digest.update(line.encode())
        if self._show is not None:
            self._show(line[:400])

    def count(self, what: str, times: int = 1) -> None:
        self.counts[what] += times

    @property
    def steps(self) -> int:
        return self.world.steps

    # The run.

    def run(self) -> Result:
        """Runs to the end. Raises ViolationError."""
        world, schedule = self.world, self.schedule
        self.trace("schedule", schedule)
        ViolationError.first = None
        world.failed = lambda: ViolationError.first
        with (
            tempfile.TemporaryDirectory(
                prefix="rusd-sim-", dir=_fast_folder(), ignore_cleanup_errors=True
            ) as folder,
            one_clock(lambda: world.current),
            patch.object(Engine, "size", _size),
            # RocksDB's writes need not give way: all wait for them.
            patch.object(engine, "_modest_threads", Env),
            patch.object(OpenBackup, "begin", self._begin_slowly),
            ExitStack() as limits,
        ):
            for module, name, value in _SMALL if schedule.is_small else _SMALL[:1]:
                limits.enter_context(patch.object(module, name, value))
            try:
                self._start(Path(folder))
                self._begin_clients()
                if schedule.faults:
                    world.after(self._until_fault(), self._fault)
                self._heals_at = world.now + schedule.seconds
                world.run(self._heals_at)
                self._heal()
                self._compare()
            finally:
                self.count("seconds", int(world.now))
                for member in (*self.members.values(), *self._retired):
                    member.close()
                self.operator.close()
        digest = int.from_bytes(self._digest.digest()[:8], "big")
        return Result(self.seed, self.steps, self.counts, digest)

    @property
    def _begin_slowly(self) -> Callable[[OpenBackup], None]:
        """In place of `OpenBackup.begin`: others write before and after the backup's moment."""
        begin, world = OpenBackup.begin, self.world

        def slowly(backup: OpenBackup) -> None:
            assert world.current is not None
            world.current.sleep(world.draw.expovariate(2))
            begin(backup)
            world.current.sleep(world.draw.expovariate(2))

        return slowly

    def _start(self, folder: Path) -> None:
        self._folder = folder
        self.operator = Operator(self)
        names = [self.new_name() for _ in range(self.schedule.members)]
        known = ",".join(f"{name}={self.url(name)}" for name in names)
        for name in names:
            self.add(name, known)
        require(
            self.world.run_until(lambda: all(map(_serves, self.members.values())), _BEGINNING),
            "the cluster does not start",
        )  # fmt: skip
        if self.schedule.guests:
            self.operator.turn_auth_on()
            is_on = self.world.run_until(lambda: not self.operator.under_way, _BEGINNING)
            require(is_on, "auth cannot be turned on")

    def new_name(self) -> str:
        """The name of a member that never was."""
        self._names += 1
        return f"m{self._names}"

    @staticmethod
    def url(name: str) -> str:
        """A member's peer URL."""
        return f"http://127.0.0.1:{2000 + int(name[1:])}"

    @staticmethod
    def name_at(url: str) -> str:
        """The name of the member with a peer URL."""
        return f"m{int(url.rpartition(':')[2]) - 2000}"

    def add(self, name: str, known: str, *more: str) -> None:
        """Starts a member. `known` is its --initial-cluster."""
        url = self.url(name)
        flags = [
            *more,
            f"--name={name}",
            f"--initial-cluster={known}",
            f"--initial-advertise-peer-urls={url}",
            f"--listen-peer-urls={url}",
            f"--snapshot-count={self.schedule.snapshot_count}",
            f"--quota-backend-bytes={self.schedule.quota}",
            "--watch-progress-notify-interval=1s",
            "--compaction-batch-limit=5",
            "--compaction-sleep-interval=100ms",
            "--upgrade-finalize=3s",
        ]
        if self.schedule.has_archive:
            flags += [f"--archive-url={URL}", "--archive-base-interval=15s", "--archive-keep=40s"]

        def log(level: str, text: str) -> None:
            self.trace(name, level, text)
            if text.startswith("installed a snapshot"):
                self.count("snapshots")
            match text.split():
                case ["raft.node:", candidate, "elected", "leader", leader, *_]:
                    self.count("elections", candidate == leader)
            if text.startswith(_UNLISTED) and self._is_removed(member):
                return  # it is true: the member was cut off when the operator removed it
            if level in ("error", "panic", "fatal") and not text.startswith(_EXPECTED):
                is_told = text.startswith("a member's") or (self._lost and self._lost.name == name)
                is_excluded = self._is_unidentified and text.startswith(_EXCLUDED)
                if not (self._lost and ((_DIVERGED in text and is_told) or is_excluded)):
                    raise ViolationError(f"{name} logs: {text}")
                self.count("diverged")

        member = SimulatedMember(self.network, name, self._folder, flags, SimulatedLog(log))
        member.turn = 0.0 if self.resting else self.schedule.turn
        if self.schedule.is_old and not self.resting:
            member.level = LEVEL - 1
        member.rate = 1 + self.schedule.drift * self.world.draw.uniform(-1, 1)
        member.on_open.append(self._opened)
        member.on_answer.append(self.observe)
        member.on_end.append(lambda: self.world.after(1, self._restart, member))
        self.members[name] = member
        member.start()

    def _is_removed(self, simulated: SimulatedMember) -> bool:
        """Whether another member has applied this member's removal."""
        others = [each.member for each in self.members.values() if each.member]
        own = simulated.member
        return own is not None and any(own.replica.id in each.membership.removed for each in others)

    def retire(self, name: str) -> None:
        """A member was removed: it ends, now or when it knows."""
        member = self.members.pop(name)
        if self._lost is member:
            self._lost = None
        if self._upgraded is member:
            self._upgraded = None
        self._retired.append(member)
        self.world.after(self.world.draw.random() * 5, self._end, member)

    def _end(self, member: SimulatedMember) -> None:
        if member.up:
            member.kill()

    def _opened(self, simulated: SimulatedMember) -> None:
        """Looks at what a member applies, from now on."""
        member = simulated.member
        assert member is not None
        if simulated is self._lost:
            require(member.replica.id != self._emptied, simulated, "votes again without its data")
            if not self._emptied and member.raw.commit and not member.raw.position().epoch:
                self._is_unidentified = True
                self._empty_when_stopped(simulated, member.replica.id)
        self._seen[simulated.name] = max(1, member.keyspace.compacted)
        member.entry_applier.after_entry.subscribe(
            AfterEntryPhase.OBSERVE, partial(self.observe, simulated)
        )
        self.observe(simulated)

        def note_leadership() -> None:
            self._led_since[simulated.name] = self.world.now

        note_leadership()  # the only voter is the leader already
        member.replica.on_lead.append(note_leadership)

    def _empty_when_stopped(self, simulated: SimulatedMember, id_: int) -> None:
        """Old data without an identity is never quarantined automatically. The operator moves it
        away once the member has stopped, as its log says.
        """
        member = simulated.member
        if simulated is not self._lost or self._emptied:
            return
        if simulated.was_removed or (member is not None and member.replica.divergence is not None):
            self.trace("operator", "empties", simulated)
            self._end(simulated)
            shutil.rmtree(simulated.directory)
            self._emptied, simulated.was_removed = id_, False
            self._restart(simulated)
        else:
            self.world.after(1, self._empty_when_stopped, simulated, id_)

    def check_overdue_leases(self, simulated: SimulatedMember, began: float) -> None:
        """Checks for overdue leases after a member has acknowledged a write sent at `began`."""
        if simulated.member is not None and simulated.member.replica.in_charge:
            inherited_at = self._led_since[simulated.name] + _ELECTION_TIMEOUT_S
            for holder in dict.fromkeys(self.holders.values()):
                holder.check_overdue(inherited_at, began)

    def observe(self, simulated: SimulatedMember) -> None:
        member, history = simulated.member, self.history
        assert member is not None
        level = member.applier.level.number
        require(level <= simulated.level, simulated, "meets level", level, "of a later release")
        before = history.revision
        seen = self._seen[simulated.name]
        self._seen[simulated.name] = history.observe(member, seen, self.world.now)
        for revision in range(before + 1, history.revision + 1):
            for change in history.changes[revision]:
                key = change.event.kv.key
                if change.event.type and key in self.holders:
                    self.holders[key].expired(key, self.world.now)

    def _begin_clients(self) -> None:
        world, schedule = self.world, self.schedule
        if self.seed % _UNDIALED == 1:
            self.network.undialed.add(self.url("m1"))
        for number in range(schedule.writers):
            world.after(world.draw.random(), Writer(self, f"writer{number}").go_on)
        for number in range(schedule.readers):
            reader = Writer(self, f"reader{number}", is_read_only=True)
            world.after(world.draw.random(), reader.go_on)
        for number in range(schedule.guests):
            world.after(world.draw.random(), Guest(self, f"guest{number}").go_on)
        self._watchers = [
            Watcher(self, f"watcher{number}", *world.draw.choice(((b"\0", b"\xff"), KEYS[1:3])))
            for number in range(schedule.watchers)
        ]
        for watcher in self._watchers:
            world.after(world.draw.random(), watcher.go_on)
        for number in range(schedule.holders):
            holder = Holder(self, f"holder{number}", 1000 + number)
            world.after(world.draw.random() * schedule.seconds / 2, holder.go_on)

    def some_member(self) -> SimulatedMember | None:
        """A member that runs."""
        running = [member for member in self.members.values() if member.serving]
        return self.world.draw.choice(running) if running else None

    # Faults.

    def _until_fault(self) -> float:
        return self.world.draw.expovariate(1 / self.schedule.gap)

    def _fault(self) -> None:
        if self.resting:
            return
        world, draw = self.world, self.world.draw
        world.after(self._until_fault(), self._fault)
        kind = draw.choice(self.schedule.faults)
        running = [member for member in self.members.values() if member.up]
        if not running:
            return
        leaders = [each for each in running if _leads(each)]
        member = draw.choice(leaders if leaders and draw.random() < 0.4 else running)
        seconds = draw.expovariate(1 / draw.choice((0.3, 3, 8)))
        self.count(kind)
        self.trace("fault:", kind, member, round(seconds, 3))
        getattr(self, "_" + kind.replace(" ", "_"))(member, seconds)

    def _kill(self, member: SimulatedMember, seconds: float) -> None:
        member.kill()
        self.world.after(seconds, self._restart, member)

    def _restart(self, member: SimulatedMember) -> None:
        if member.up or member.was_removed or member in self._retired:
            return
        if member is self._lost and not self._keep_promises():
            self.world.after(0.2, self._restart, member)
            return
        self.trace(member, "starts again")
        member.start()

    def _kill_while_writing(self, member: SimulatedMember, seconds: float) -> None:
        """A majority ends, as one of it writes to its log."""
        draw, members = self.world.draw, [each for each in self.members.values() if each.up]
        others = [each for each in members if each is not member]
        dying = [member, *draw.sample(others, min(len(others), len(self.members) // 2))]

        def kill() -> None:
            for each in dying:
                if each.up and not self.resting:
                    self._kill(each, draw.random() * seconds)

        member.machine.disk.when_writing = kill

    def _kill_all(self, _member: SimulatedMember, seconds: float) -> None:
        for member in self.members.values():
            if member.up:
                self._kill(member, seconds * self.world.draw.random())

    def _cut(self, pairs: set[tuple[int, int]], seconds: float) -> None:
        if self.resting:  # it was to follow another fault
            return
        added = pairs - self.network.cut
        self.network.cut |= added
        self.world.after(seconds, self.network.cut.difference_update, added)

    def _ids(self, member: SimulatedMember) -> tuple[int, list[int]]:
        if member.member is None:
            return 0, []
        id_ = member.member.replica.id
        return id_, sorted(set(self.network.hosts.values()) - {id_})

    def _cut_off(self, member: SimulatedMember, seconds: float) -> None:
        id_, others = self._ids(member)
        self._cut({pair for each in others for pair in ((id_, each), (each, id_))}, seconds)

    def _deafen(self, member: SimulatedMember, seconds: float) -> None:
        """The others hear a member, and it hears nobody."""
        id_, others = self._ids(member)
        self._cut({(each, id_) for each in others}, seconds)

    def _deafen_and_depose(self, member: SimulatedMember, _seconds: float) -> None:
        """What a member proposes is committed without its hearing of it; then another one leads."""
        draw = self.world.draw
        followers = [each for each in self.members.values() if each.serving and not _leads(each)]
        member = draw.choice(followers) if followers else member
        deaf = draw.uniform(0.3, 1.5)
        self._deafen(member, deaf)
        self.world.after(deaf + draw.uniform(0.05, 2), self._depose)

    def _lag(self, member: SimulatedMember, _seconds: float) -> None:
        """One follower at a time hears nothing for just long enough to need a snapshot."""
        if not (self.network.cut or _leads(member)):
            self._deafen(member, self.world.draw.uniform(1.5, 2.5))

    def _depose(self) -> None:
        for member in list(self.members.values()):
            if _leads(member) and not self.resting:
                self._kill(member, self.world.draw.random())

    def _cut_one_way(self, member: SimulatedMember, seconds: float) -> None:
        id_, others = self._ids(member)
        if others:
            other = self.world.draw.choice(others)
            self._cut({(id_, other) if self.world.draw.random() < 0.5 else (other, id_)}, seconds)

    def _store_fails(self, _member: SimulatedMember, seconds: float) -> None:
        self.network.store.down_until = self.world.now + seconds

    def _pause(self, member: SimulatedMember, seconds: float) -> None:
        member.machine.paused_until = self.world.now + seconds

    def _starve(self, member: SimulatedMember, _seconds: float) -> None:
        """The process runs for a tenth of a second at a time, until it ends or all faults heal."""
        machine, stall_s = member.machine, self.world.draw.uniform(0.3, 0.8)

        def stall() -> None:
            if not self.resting and machine.alive:
                machine.paused_until = self.world.now + stall_s
                self.world.after(stall_s + 0.1, stall)

        if machine not in self._starved:
            self._starved.add(machine)
            stall()

    def _disk_stands_still(self, member: SimulatedMember, seconds: float) -> None:
        # An event loop that has begun to wait for its disk cannot be told that all has healed.
        member.machine.disk.still_until = min(self.world.now + seconds, self._heals_at)

    def _stall_and_depose(self, _member: SimulatedMember, _seconds: float) -> None:
        """As a lease runs out, the leader's disk stands still, and it is cut off. The revocation
        waits for that disk, and another member leads meanwhile.
        """
        draw, now = self.world.draw, self.world.now
        ends = [each.lapses for each in self.holders.values() if each.lapses > now]
        moment = min(ends, default=now) - draw.uniform(0.1, 0.3)

        def stall() -> None:
            for member in self.members.values():
                if _leads(member) and not self.resting:
                    self._disk_stands_still(member, draw.uniform(1, 4))
                    self.world.after(0.1, self._cut_off, member, draw.uniform(1.5, 3))

        self.world.at(moment, stall)

    def _write_fails(self, member: SimulatedMember, _seconds: float) -> None:
        member.machine.disk.failure = OSError(errno.EIO, "Input/output error")

    def _disk_is_full(self, member: SimulatedMember, seconds: float) -> None:
        disk = member.machine.disk
        disk.is_full = True
        self.world.after(seconds, setattr, disk, "is_full", False)

    def _clock_jumps(self, member: SimulatedMember, _seconds: float) -> None:
        """The time of day is set, by seconds or by days."""
        draw = self.world.draw
        member.wall = member.machine.wall = draw.uniform(-1, 1) * draw.choice((3, 86_400))
        self.trace(member, "has its clock wrong by", round(member.wall, 3))

    def _move_leader(self, member: SimulatedMember, _seconds: float) -> None:
        _, others = self._ids(member)
        if member.serving and others:
            request = MoveLeaderRequest(targetID=self.world.draw.choice(others))
            self._ask(member, "/etcdserverpb.Maintenance/MoveLeader", request)

    def _compact(self, member: SimulatedMember, _seconds: float) -> None:
        if member.serving and self.history.revision > 2:
            revision = self.world.draw.randint(1, self.history.revision)
            self._ask(member, "/etcdserverpb.KV/Compact", CompactionRequest(revision=revision))

    def _ask(self, member: SimulatedMember, path: str, request: Any) -> None:
        def answered(answer: bytes | Status) -> None:
            self.trace(member, path, "is answered", answer if isinstance(answer, Status) else "")

        member.call(path, request.SerializeToString(), answered)

    def _replace(self, member: SimulatedMember, _seconds: float) -> None:
        if self.world.draw.random() < 0.5 and len(self.members) > 2:
            member.kill()  # its disk is gone
        self.operator.replace(member.name)

    def _empty_disk(self, member: SimulatedMember, seconds: float) -> None:
        """The member starts again without its data, and nobody does anything about it."""
        id_, _ = self._ids(member)
        if self._lose(member):
            self.count("emptied")
            self._emptied = id_
            self.world.after(seconds, self._restart, member)

    def _old_disk(self, member: SimulatedMember, _seconds: float) -> None:
        """Later the member has the data again that it has now; nobody does anything about it."""
        if not member.directory.exists():  # it has not made it yet
            return
        copy = self._folder / f"{member}.copy{self.counts['old disk']}"
        copy_at_one_moment(member.directory, copy)

        def replace_disk() -> None:
            if not self.resting and member in self.members.values() and self._lose(member):
                self.count("has old data")
                copy.rename(member.directory)
                self._restart(member)

        self.world.after(self.world.draw.uniform(0, self.schedule.seconds), replace_disk)

    def _lose(self, member: SimulatedMember) -> bool:
        """Ends a member, and removes its data. Raft bears the loss of few disks: the next one is
        lost when all have their votes again. Returns whether that is so.
        """
        if len(self.members) < 3 or self.operator.under_way or not self.has_votes():
            return False
        if not any(
            self.url(name) in " ".join(member.flags) for name in {*self.members} - {member.name}
        ):
            return False  # its command names none of those who could tell where the cluster is
        self._lost, self._emptied, self._is_unidentified = member, 0, False
        self._promised = max(
            each.member.raw.last_index for each in self.members.values() if each.member
        )
        member.kill()
        shutil.rmtree(member.directory)
        return True

    def _keep_promises(self) -> bool:
        """Whether the other members have all that one had acknowledged which has lost its data, and
        follow one leader. Before that, an old copy of a disk could vote once more, and for a member
        that lacks what was committed: no member can know.
        """
        others = [each.member for each in self.members.values() if each is not self._lost]
        if any(each is None for each in others):
            return False
        members = [each for each in others if each is not None]
        end = min(self._promised, max(each.raw.last_index for each in members))
        return (
            len({(each.raw.term, each.raw.leader) for each in members}) == 1
            and any(each.raw.leader == each.replica.id for each in members)
            and all(each.replica.applied_index >= end for each in members)
        )

    def comes_back(self) -> bool:
        """Whether a member that has lost its data has no vote yet."""
        lost = self._lost
        if lost is not None and lost.serving and lost.member is not None:
            membership = lost.member.membership
            if any(membership.local_id == row.ID for row in membership.voters):
                self._lost = None
        return self._lost is not None

    def has_votes(self) -> bool:
        """Whether all members know that each has been started, and has a vote."""
        for each in self.members.values():
            if each.member is None or not each.serving:
                return False
            voters = [row for row in each.member.membership.voters if row.clientURLs]
            if {url for row in voters for url in row.peerURLs} != set(map(self.url, self.members)):
                return False
        return not self.comes_back()

    def _grow(self, _member: SimulatedMember, _seconds: float) -> None:
        self.operator.grow()

    def _shrink(self, member: SimulatedMember, _seconds: float) -> None:
        self.operator.shrink(member.name)

    def _other_release(self, member: SimulatedMember, seconds: float) -> None:
        """One member after the other is upgraded. The last of them may go back while it can."""
        older = [each for each in self.members.values() if each.level < LEVEL]
        last, goes_back = self._upgraded, self.world.draw.random() < 0.5
        if goes_back and last is not None and last.serving:
            self._upgraded = None
            self._change_release(last, LEVEL - 1, min(seconds, 1.0))
        elif older:
            self._upgraded = member if member in older else older[0]
            self._change_release(self._upgraded, LEVEL, min(seconds, 1.0))

    def _change_release(self, member: SimulatedMember, level: int, seconds: float) -> None:
        self._end(member)
        try:
            claim(member.directory, level)
        except OSError:
            level = LEVEL
        self.trace(member, "knows level", level, "from now on")
        member.level = level
        self.world.after(seconds, self._restart, member)

    # The end.

    def _heal(self) -> None:
        """Nothing goes wrong any more."""
        world = self.world
        self.trace("all heals")
        self.resting = True
        self.network.cut.clear()
        self.network.undialed.clear()
        self.network.lost = self.network.repeated = self.network.late = 0.0
        self.network.store.down_until = self.network.store.lost = 0.0
        self.network.delay = min(self.network.delay, 0.001)
        self.network.stream_delay = 0.001
        for member in self.members.values():
            member.machine.paused_until = 0.0
            member.turn = member.machine.turn = 0.0
            if member.level < LEVEL:
                self._change_release(member, LEVEL, 0.0)
            disk = member.machine.disk
            disk.still_until, disk.failure, disk.is_full = 0.0, None, False
            self._restart(member)
        if self.schedule.quota:
            self._require_quota()
            self.operator.make_room()
        require(
            world.run_until(self._is_whole, HEALED),
            "not all members serve", HEALED, "s after the last fault:", self._looks(),
        )  # fmt: skip
        # Calls that were under way come to their end.
        world.run_until(lambda: not any(each.unanswered for each in self.members.values()), 10)
        for member in self.members.values():
            self._require_service(member)

    def _require_quota(self) -> None:
        """The data has not outgrown the quota by much."""
        most = self.schedule.quota + _OVER_QUOTA
        for member in self.members.values():
            size = member.member.engine.size() if member.member is not None else 0
            require(size < most, member, "has", size, "bytes, and a quota of", self.schedule.quota)

    def _is_whole(self) -> bool:
        return not self.operator.under_way and self.has_votes()

    def _require_service(self, member: SimulatedMember) -> None:
        for number in range(5):
            value = f"last of {member}.{number}".encode()
            put = PutRequest(key=KEYS[0], value=value)
            Writer(self, f"last of {member}").call(member, put, value, lambda: None)
            if self.world.run_until(partial(self._is_written, value), 2):
                return
            # The quota was reached, and the operator makes room; or a thread still pauses.
            self.world.run_until(lambda: not self.operator.under_way, 20)
        raise ViolationError(f"{member} does not take a put: {self._looks()}")

    def _is_written(self, value: bytes) -> bool:
        return self.history.written(value) > 0

    def _compare(self) -> None:
        world, members = self.world, list(self.members.values())
        require(world.run_until(lambda: not self._leased(), 30), "are left:", self._leased())
        require(world.run_until(self._is_finalized, 30), "the upgrade is not finalized")
        # Compactions are swept, and watchers hear of the latest revision.
        world.run_until(self._is_settled, 60)
        done = [value for value in self.refused if self.history.written(value)]
        require(not done, "refused, and written all the same:", done)
        revisions = {each.member.keyspace.revision for each in members if each.member}
        require(revisions == {self.history.revision}, "revisions differ:", self._looks())
        rights = {_rights(each.member) for each in members if each.member}
        require(len(rights) == 1, "the users' rights differ:", rights)
        hashes = {
            finished(hash_history(each.member.keyspace, 0)) for each in members if each.member
        }
        require(len(hashes) == 1, "the members' data differ:", hashes)
        if self.schedule.has_archive:
            # Archivers look once a second, and then go by what their clocks show now.
            world.run(world.now + 3)
            require(
                world.run_until(partial(self._is_archived, world.now), 60), "the archive is behind"
            )
            last = self.history.revision
            moments = [last, *(self.world.draw.randint(1, last) for _ in range(3))]
            self.count("archived moments", self._judge_archive(moments))
        for watcher in self._watchers:
            require(
                watcher.next == self.history.revision + 1,
                watcher.name, "has events until", watcher.next - 1, "of", self.history.revision,
            )  # fmt: skip

    def _leased(self) -> list[KeyValue]:
        """The keys of leases. Nobody keeps them any more, so they end, whatever clock counts."""
        return self.history.range(LEASED, LEASED + b"\xff", self.history.revision)

    def _is_settled(self) -> bool:
        keyspaces = [each.member.keyspace for each in self.members.values() if each.member]
        revision = self.history.revision
        return all(
            each.revision == revision and each.swept == each.compacted for each in keyspaces
        ) and all(watcher.next == revision + 1 for watcher in self._watchers)

    def _is_archived(self, moment: float) -> bool:
        """Whether the archive has all that was there at a moment."""
        leaders = [each.member for each in self.members.values() if each.member and _leads(each)]
        reports = [each.archiver.report() for each in leaders]
        return any(
            report and not report.failure and self.world.now - recovery_point_age(report) > moment
            for report in reports
        )

    def _judge_archive(self, revisions: list[int]) -> int:
        member = next(each.member for each in self.members.values() if _leads(each))
        assert member is not None
        return judge(self.network.store, member.archiver.timeline, self.history, revisions)

    def _is_finalized(self) -> bool:
        levels = [each.member.applier.level for each in self.members.values() if each.member]
        return all(level.number == LEVEL for level in levels)

    def _looks(self) -> str:
        return "; ".join(map(_look, self.members.values()))


def _size(engine: Engine) -> int:
    """In place of the size of RocksDB's files, which differs from run to run."""
    tables = engine.tables
    return sum(
        len(row) + len(value)
        for table in (tables.latest, tables.events)
        for row, value in rows(table, b"", None)
    )


def _rights(member: Member) -> str:
    store = member.applier.rights.store
    users = {user: store.roles_of(user) for user in store.users()}
    roles = {role: store.permissions(role) for role in store.roles()}
    return f"{store.enabled} {store.revision} {users} {roles}"


def _serves(member: SimulatedMember) -> bool:
    return member.serving


def _leads(member: SimulatedMember) -> bool:
    return member.member is not None and member.member.replica.is_leader


def _look(simulated: SimulatedMember) -> str:
    member = simulated.member
    if member is None:
        return f"{simulated} is down"
    if member.replica.divergence is not None:
        return f"{simulated} has diverged"
    raw, applied = member.raw, member.replica.applied_index
    serves = "serves" if simulated.serving else "does not serve"
    return (
        f"{simulated} {serves}, {raw.role.name} of term {raw.term}, commit {raw.commit}, applied "
        f"{applied}, log to {raw.last_index}, revision {member.keyspace.revision}"
    )


def _fast_folder() -> str | None:
    return "/dev/shm" if Path("/dev/shm").is_dir() else None
