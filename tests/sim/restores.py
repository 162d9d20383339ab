"""Simulates the backup archive under failures and attacks: `python -m tests.sim.restores`.

It checks two properties through the real command line. Every restore either fails, or returns the
state that the cluster really had at the log position and in the timeline that it prints. A healthy
status means that everything older than five minutes was restorable when it was last checked.

Objects are lost, corrupted, duplicated, replayed and (if the archive has a key) forged. Clocks are
wrong, members are rolled back or cloned, restore drills use the production URL, and members have
differing flags. The archive's intervals are cut to about a tenth (`FAST_ARCHIVE_LIMITS`).
"""

from __future__ import annotations

import asyncio
import re
import shutil
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from itertools import count
from typing import Any, Final

import pyrage
from click.testing import CliRunner

from rusd.cli import archive as command_line
from rusd.diagnosis.archive_status import recovery_point_age
from rusd.extensions.archive import envelope, takeover
from rusd.extensions.archive.catalog import Catalog
from rusd.extensions.archive.check import ChainChecker
from rusd.extensions.archive.clock import WallClocks
from rusd.extensions.archive.codec import PLAINTEXT, Keyring
from rusd.extensions.archive.envelope import sign_and_serialize
from rusd.extensions.archive.restore import TIME_RESOLUTION_MS, BackupChain, RecoveryPoint
from rusd.maintenance.lost_history import describe_lost_history
from rusd.mvcc.store.limits import KeyspaceLimits
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.archive_pb2 import Header
from rusd.pb.auth_pb2 import Permission
from rusd.raft.history import Epoch, History
from rusd.runtime.replicated_rules import KeyCountRules
from rusd.server.member import Member
from tests.sim.archive import (
    ARCHIVE_URL,
    FAST_ARCHIVE_LIMITS,
    FIVE_MINUTES_S,
    START_UNIX_TIME,
    StoredObject,
)
from tests.sim.machines import Machine
from tests.sim.members import SHORT_LOG_SETTINGS, MemberSettings, SimulatedMember
from tests.sim.network import SimulatedNetwork
from tests.sim.runner import FunctionMutation, Simulation, main
from tests.sim.slowness import slow_down_backups
from tests.sim.state_oracle import (
    RestorableState,
    StateOracle,
    epochs_of,
    history_of,
    read_backup_state,
)
from tests.sim.testbed import ClusterTestbed, DiskImage, initial_cluster, peer_url
from tests.sim.violation import require
from tests.support.extensions import archiver_of
from tests.support.methods import UNARY_METHODS

_OBJECT_FAULTS: Final = (
    *("lose object", "lose tail", "corrupt object", "rot object", "duplicate object"),
    *("replay object", "forge object"),
)
_FAULTS: Final = (
    *_OBJECT_FAULTS,
    *("wrong clock", "rollback", "clone", "drill"),
    *("crash", "crash all", "stop all", "partition", "store outage", "deny member"),
    *("change flags", "force new cluster"),
)
_REQUIRED_EVENTS: Final = (
    *_FAULTS,
    *("wrong clock readings", "blocked by partitions", "requests during outages", "store denials"),
    *("slow backups", "flushes", "restored members"),
)
_KEY_COUNT: Final = 8
_RETENTION_S: Final = 25
_MAX_CLOCK_ERROR_S: Final = 0.05
"""The tolerated difference between a write's commit time and the time when a member first applies
it.
"""
_RESTORED_PATTERN: Final = re.compile(r"Restored timeline (\S+) at log index (\d+), revision (\d+)")


@dataclass(frozen=True)
class RestoreOutcome:
    """The result of `rusd archive restore`."""

    timeline: str
    index: int
    revision: int
    state: RestorableState
    histories: list[History]
    """The histories of the timeline's writers that have this state at this position."""


class ArchiveRun(ClusterTestbed):
    """One run of the archive simulation. The machines m1 to m3 are the production cluster."""

    def __init__(
        self,
        seed: int,
        on_trace: Callable[[str], None] | None = None,
        faults: Sequence[str] = (),
        has_racing_writers: bool = False,
    ) -> None:
        """`faults` names the fault kinds to inject. If it is empty, they are drawn from
        the seed. `has_racing_writers` selects three members and a slow store without conditional
        writes.
        """
        super().__init__(seed, on_trace)
        rng = self.world.rng
        self.store, self.oracle = self.network.store, StateOracle(self.world)
        self.faults = faults or rng.sample(_FAULTS, rng.randint(2, 5))
        self._has_racing_writers = has_racing_writers
        size = 3 if has_racing_writers else rng.choice((1, 1, 3))
        self.production = [f"m{number + 1}" for number in range(size)]
        self._has_key = rng.random() < 0.6 or "forge object" in self.faults
        self._unreliable_clock = rng.choice(("member", "member", "store"))
        self._has_small_limits = rng.random() < 0.5
        self._value_counter = count(1)
        self._images: list[dict[str, DiskImage]] = []
        self._writer_histories: defaultdict[str, dict[tuple[Epoch, ...], None]] = defaultdict(dict)
        """By timeline, the histories of the members that have written to it."""
        self._written_objects: dict[str, tuple[bytes, float]] = {}
        """The last content that a member has written to each name, and when."""
        self._disturbed_at = 0.0
        """The last time at which an object was changed without its writer's knowledge."""
        self._timed_restores: list[tuple[str, str, RestorableState]] = []
        """The timeline, `--at` flag and result of each earlier restore to a point in time."""
        self._unarchived_warning_count = 0
        slow_down_backups(self.world, 0.3)

    # Setup.

    def member_settings(self) -> MemberSettings:
        if not self._has_small_limits:
            return replace(SHORT_LOG_SETTINGS, archive=FAST_ARCHIVE_LIMITS)
        return replace(
            SHORT_LOG_SETTINGS,
            keyspace=KeyspaceLimits(
                KeyCountRules(max_small_request_keys=3), journal_entries=60, journal_step_entries=8
            ),
            archive=replace(
                FAST_ARCHIVE_LIMITS,
                segment_bytes=300,
                max_block_bytes=300,
                step_bytes=100,
                step_rows=5,
            ),
        )

    def on_member_open(self, simulated: SimulatedMember) -> None:
        """Records the member's states. `disasters.py` checks membership."""
        self.oracle.watch(simulated.opened)

    def check_log_line(self, member: SimulatedMember, level: str, text: str) -> None:
        super().check_log_line(member, level, text)
        self._unarchived_warning_count += text.startswith("stopping before the archive has all")

    @contextmanager
    def running(self) -> Iterator[None]:
        with super().running():
            for name in ("key", "other-key"):
                (self._directory / name).write_text(str(pyrage.x25519.Identity.generate()))
            self.store.on_write = self._check_write
            self.store.on_delete = self._check_delete
            yield

    @property
    def _key_flags(self) -> list[str]:
        return [f"--archive-key-file={self._directory / 'key'}"] if self._has_key else []

    def _archive_flags(self, is_complete: bool) -> list[str]:
        """Returns the intended archive flags, or a random variation of them unless
        `is_complete`.
        """
        rng = self.world.rng
        keep = _RETENTION_S if is_complete else rng.choice((_RETENTION_S, 0, 2 * _RETENTION_S))
        flags = [
            f"--archive-url={ARCHIVE_URL}",
            f"--archive-keep={keep}s",
            "--archive-base-interval=14s",
        ]
        spool = [f"--archive-spool={rng.choice((1000, 1 << 20))}"]
        if is_complete:
            return [*flags, *self._key_flags, *spool]
        return [*rng.choice((flags, [])), *rng.choice((self._key_flags, [])), *spool]

    def _add_machine(
        self, machine: str, network: SimulatedNetwork, names: list[str], flags: list[str]
    ) -> None:
        """Adds a machine. Its name is a letter for its cluster, and its member's number."""
        name = f"m{machine[1:]}" if len(names) > 1 else "m1"
        common = [
            *(f"--name={name}", initial_cluster(names), "--snapshot-count=40"),
            *("--heartbeat-interval=400", "--election-timeout=2000"),
        ]
        self.add_machine(machine, *common, *flags, network=network)

    def _isolated_network(self) -> SimulatedNetwork:
        network = SimulatedNetwork(self.world)
        network.store = self.store
        return network

    def run_scenario(self) -> None:
        rng = self.world.rng
        self.store.loss_rate = rng.choice((0.0, 0.0, 0.02))
        self.store.has_conditional_puts = rng.random() < 0.6
        self.store.put_delay_s = rng.choice((0.0, 0.3, 1.5))
        if self._has_racing_writers:
            self.store.loss_rate = 0.0
            self.store.has_conditional_puts = False
            self.store.put_delay_s = rng.uniform(0.1, 1.0)
        complete = rng.choice(self.production)
        for name in self.production:
            flags = self._archive_flags(name == complete or rng.random() < 0.6)
            self._add_machine(name, self.network, self.production, flags)
            self.start(name)
        self.trace("schedule", len(self.production), self._has_key, self.faults)
        self._run_workload(rng.uniform(2, 6))
        for _ in range(rng.randint(3, 6)):
            self._images.append({name: self.save_disk(name) for name in self.production})
            self._run_workload(rng.uniform(0.2, 4))
            fault = rng.choice(self.faults)
            objects = dict(self.store.objects)
            self.trace("fault:", fault)
            getattr(self, "_" + fault.replace(" ", "_"))()
            self.counts[fault] += fault not in _OBJECT_FAULTS or self.store.objects != objects
            for _ in range(2):
                self._run_workload(rng.choice((0.3, 2.0, 5.0)) * rng.uniform(0.5, 1.5))
                self._check_status()
            self._check_random_restore()
        self._heal()

    # Clients.

    def _run_workload(self, seconds: float) -> None:
        """Runs for `seconds` while clients send random requests to every cluster."""
        world = self.world
        rng = self.world.rng
        end = world.now + seconds
        is_idle = rng.random() < 0.15
        while world.now < end:
            for member in self.members.values():
                if member.is_serving and not is_idle and rng.random() < 0.5:
                    for _ in range(rng.choice((1, 1, 5))):  # several requests share an entry
                        request = self._random_request(member)
                        path = UNARY_METHODS[type(request)].path
                        message = request.SerializeToString()
                        member.call(path, message, lambda _: None)
            world.run(min(end, world.now + rng.expovariate(1 / 0.4)))

    def _random_request(self, simulated: SimulatedMember) -> Any:
        assert simulated.member is not None
        rng = self.world.rng
        revision = simulated.member.storage.keyspace.revision
        key = b"k%d" % rng.randrange(_KEY_COUNT)
        lease = rng.randint(1, 3)
        user = rng.choice(("root", "ann"))
        value = b"v%d" % next(self._value_counter)
        permission = Permission(key=value)
        choices: tuple[tuple[Any, float], ...] = (
            (rpc.PutRequest(key=key, value=value), 8),
            (rpc.PutRequest(key=key, value=value, lease=lease), 4),
            (rpc.DeleteRangeRequest(key=key, range_end=rng.choice((b"", b"l"))), 1.5),
            (rpc.LeaseGrantRequest(ID=lease, TTL=rng.randint(3, 100)), 3),
            (rpc.LeaseRevokeRequest(ID=lease), 1),
            (rpc.CompactionRequest(revision=revision - rng.choice((0, 5, 20))), 0.4),
            (rpc.AuthUserAddRequest(name=user, options={"no_password": True}), 1.5),
            (rpc.AuthUserDeleteRequest(name="ann"), 0.5),
            (rpc.AuthRoleAddRequest(name="role"), 0.5),
            (rpc.AuthRoleDeleteRequest(role="role"), 0.3),
            (rpc.AuthRoleGrantPermissionRequest(name="role", perm=permission), 0.7),
            (rpc.AuthUserGrantRoleRequest(user=user, role=rng.choice(("root", "role"))), 2),
            (rpc.AuthEnableRequest(), 1),
            (rpc.AuthDisableRequest(), 0.5),
        )
        requests, weights = zip(*choices, strict=True)
        return rng.choices(requests, weights)[0]

    # Faults of the store.

    def _pick_object(self) -> str | None:
        """Returns a random object's name, favouring recent objects, and records a disturbance."""
        names = sorted(self.store.objects, key=lambda name: int(self.store.objects[name].version))
        self._disturbed_at = max(self._disturbed_at, self.world.now)
        recent = names[-self.world.rng.choice((1, 3, 10, len(names))) :]
        return self.world.rng.choice(recent) if recent else None

    def _lose_object(self) -> None:
        if name := self._pick_object():
            del self.store.objects[name]

    def _lose_tail(self) -> None:
        self._pick_object()
        names = sorted(self.store.objects, key=lambda name: int(self.store.objects[name].version))
        self.store.delete(names[-self.world.rng.choice((1, 3, 1000)) :])

    def _corrupted(self, content: bytes) -> bytes:
        at = int(self.world.rng.random() * len(content))
        if not content or self.world.rng.random() < 0.3:
            return content[:at]
        return content[:at] + bytes((content[at] ^ 1,)) + content[at + 1 :]

    def _corrupt_object(self) -> None:
        if name := self._pick_object():
            self.store.put(name, self._corrupted(self.store.objects[name].content))

    def _rot_object(self) -> None:
        """Corrupts an object without changing its metadata. This must be detected within five
        minutes.
        """
        if name := self._pick_object():
            stored = self.store.objects[name]
            self.store.objects[name] = replace(stored, content=self._corrupted(stored.content))
            self._disturbed_at = self.world.now + FIVE_MINUTES_S

    def _similar_name(self, name: str) -> str:
        """Returns the name of a random object, or `name` with its sequence numbers increased."""
        if self.world.rng.random() < 0.5:
            return self._pick_object() or name
        step = self.world.rng.choice((1, 1, 2, 50))
        return re.sub(r"\d{19}", lambda number: f"{int(number[0]) + step:019}", name)

    def _duplicate_object(self) -> None:
        if name := self._pick_object():
            self.store.put(self._similar_name(name), self.store.objects[name].content)

    def _replay_object(self) -> None:
        """Recreates objects that were deleted."""
        self._pick_object()
        deleted = sorted(self._written_objects.keys() - self.store.objects.keys())
        for name in self.world.rng.sample(deleted, min(len(deleted), self.world.rng.randint(1, 9))):
            self.store.put(name, self._written_objects[name][0])

    def _forge_object(self) -> None:
        """Appends or replaces a segment, as an attacker without the key could."""
        name = self._pick_object()
        if name is None or name not in self._written_objects or ".db." in name:
            return
        content = self._written_objects[name][0]
        header = first_header(content)
        forged = self._similar_name(name)
        if self.world.rng.random() < 0.5:  # keeps its place in the hash chain
            header.end.index += 1
            self.store.put(name, with_first_header(content, header))
            self._restore()  # before a later segment contradicts it
            return
        other = Keyring.load(str(self._directory / "other-key")).keys[0]
        key = self.world.rng.choice((PLAINTEXT, other, replace(other, id=header.key_id)))
        header.sequence = int(forged.split("-")[2])
        header.start.CopyFrom(header.end)
        header.end.index += 1
        self.store.put(forged, sign_and_serialize(header, key)[1])

    def _store_outage(self) -> None:
        self.store.down_until = self.world.now + self.world.rng.uniform(1, 12)

    def _deny_member(self) -> None:
        name = self.world.rng.choice(self.production)
        self.store.denied_machines.add(name)
        self.world.call_later(
            self.world.rng.uniform(2, 15), self.store.denied_machines.discard, name
        )

    # Faults of machines and operators.

    def _set_clock_error(self, member: SimulatedMember, error: float) -> None:
        if self._unreliable_clock == "store":
            self.store.clock_offset_s = error
        else:
            member.wall_clock_offset_s = member.machine.wall_clock_offset_s = error

    def _wrong_clock(self) -> None:
        rng = self.world.rng
        member = self.members[self.world.rng.choice(self.production)]
        error = rng.choice((-1, 1)) * rng.choice((10, 3600, 400 * 86400))
        self._set_clock_error(member, error)
        if rng.random() < 0.5:  # it boots with that clock
            self.crash(member.name)
            self.start(member.name)
        self.world.call_later(rng.uniform(1, 10), self._set_clock_error, member, 0.0)

    def _restart_later(self, name: str) -> None:
        self.crash(name)
        self.world.call_later(self.world.rng.expovariate(1 / 2), self.start, name)

    def _crash(self) -> None:
        self._restart_later(self.world.rng.choice(self.production))

    def _crash_all(self) -> None:
        for name in self.production:
            self._restart_later(name)

    def _partition(self) -> None:
        alone = self.world.rng.choice(self.production)
        cut = {frozenset((alone, other)) for other in self.production}
        self.network.partitions |= cut
        self.world.call_later(self.world.rng.uniform(1, 9), self.network.partitions.clear)

    def _change_flags(self) -> None:
        """Restarts a member with different archive flags. A member that has the key keeps it."""
        name = self.world.rng.choice(self.production)
        member = self.members[name]
        keeps_key = "key-file" in " ".join(self.members[name].flags)
        member.flags = [flag for flag in member.flags if not flag.startswith("--archive")]
        member.flags += self._archive_flags(is_complete=False) + self._key_flags * keeps_key
        self._restart_later(name)

    def _rollback(self) -> None:
        for name, image in self.world.rng.choice(self._images).items():
            self.load_disk(name, image)
            self.world.call_later(self.world.rng.expovariate(1 / 0.5), self.start, name)

    def _unused_cluster_letter(self) -> str:
        return next(name for name in "abcdefghij" if f"{name}1" not in self.members)

    def _run_temporarily(self, machines: list[str]) -> None:
        end = self.world.rng.uniform(3, 14)
        for machine in machines:
            self.start(machine)
            self.world.call_later(end, self.crash, machine)

    def _clone(self, *flags: str) -> None:
        """Runs copies of the production disks, with the production flags, in an isolated
        network.
        """
        images = self.world.rng.choice(
            [*self._images, {n: self.save_disk(n) for n in self.production}]
        )
        letter = self._unused_cluster_letter()
        network = self._isolated_network()
        machines = {letter + name[1:]: name for name in self.production[: 1 if flags else None]}
        for machine, name in machines.items():
            own = [flag for flag in self.members[name].flags if flag.startswith("--archive")]
            self._add_machine(machine, network, self.production, [*own, *flags])
            self.load_disk(machine, images[name])
        self._run_temporarily(list(machines))

    def _force_new_cluster(self) -> None:
        self._clone("--force-new-cluster")

    def _drill(self) -> None:
        """Restores the archive, and starts the restored member with the production archive URL."""
        machine = f"{self._unused_cluster_letter()}1"
        rng = self.world.rng
        flags = self._archive_flags(is_complete=True)
        if rng.random() < 0.3:
            flags = [
                f"--archive-url={ARCHIVE_URL}",
                "--archive-keep=1s",
                "--archive-base-interval=3s",
            ]
        self._add_machine(machine, self._isolated_network(), ["m1"], flags)
        member_flags = f"--data-dir={self.members[machine].directory}", "--name=m1"
        urls = initial_cluster(["m1"]), f"--initial-advertise-peer-urls={peer_url('m1')}"
        choice = [
            f"--timeline={rng.choice(list(self._writer_histories) or [''])}",
            "--accept-data-loss",
        ]
        if not self._run_archive_command("restore", *choice, *member_flags, *urls)[0]:
            self.counts["restored members"] += 1
            self._run_temporarily([machine])

    def _stop_all(self) -> None:
        """Stops all members as SIGTERM does, and requires that they report any unarchived
        changes.
        """
        members = [each for name in self.production if (each := self.members[name]).is_serving]
        if len(members) < len(self.production) or self._healthy_status(members[0]) is None:
            return
        stopped: list[tuple[int, History, str]] = []
        disturbed_at = self._disturbed_at
        warning_count = self._unarchived_warning_count
        overwritten_count = len(self.store.overwritten)
        # A lost request may arrive much later, and members that are cut off cannot take turns.
        is_quiet = not self.store.loss_rate and not self.network.partitions
        is_quiet &= not self.store.down_until
        is_quiet &= not any(
            self.members[name].is_running for name in self.members.keys() - self.production
        )

        async def stop(member: Member) -> None:
            await member.step_down()
            member.stop_background_jobs()
            await asyncio.sleep(self.world.rng.expovariate(1 / 0.2))  # the clients' last calls end
            await member.drain(5.0)
            index = member.storage.keyspace.consistent_index.log_index
            stopped.append(
                (index, history_of(member.storage.applier), archiver_of(member).timeline)
            )

        for each in members:
            assert each.member is not None
            each.is_serving = False
            each.machine.post(each.machine.loop.create_task, stop(each.member))
        require(self.world.run_until(lambda: len(stopped) == len(members), 30), "a stop hangs")
        index, history, timeline = max(stopped, key=lambda each: each[0])
        is_alone = not any(
            self.members[name].is_running for name in self.members.keys() - self.production
        )
        overwritten = self.store.overwritten[overwritten_count:]
        require(not (is_quiet and overwritten), "stopping members have overwritten", overwritten)
        has_warned = self._unarchived_warning_count > warning_count
        if not has_warned and is_alone and self._disturbed_at == disturbed_at:
            restored = self._restore(f"--timeline={timeline}")
            applied = self.oracle.entry_at(history, index)
            if restored is not None and applied is not None:
                self.counts["flushes"] += 1
                require(restored.state == applied.state, "SIGTERM has silently lost changes")
        self._crash_all()

    # Invariant checks.

    def _member_on(self, machine: Machine) -> Member | None:
        return self.members[machine.name].member if machine.alive else None

    def _check_write(self, machine: Machine, name: str, content: bytes) -> None:
        existing = self.store.objects.get(name)
        if existing is not None and existing.content != content:
            self._disturbed_at = max(self._disturbed_at, self.world.now)
        self._written_objects[name] = content, self.world.now
        if (member := self._member_on(machine)) is not None:
            self._writer_histories[name.split("/")[0]][epochs_of(member.storage.applier)] = None
        if name.endswith(".segments") and not first_header(content).key_id and self._has_key:
            # A cluster without the key cannot know of an encrypted archive without a base backup.
            require(machine.name not in self.production, machine.name, "writes plaintext")
            if first_header(content).sequence == 1:
                bases = [each for each in self.store.objects if each.endswith(".age")]
                ages = [
                    self.world.now - self._written_objects[n][1]
                    for n in bases
                    if n in self._written_objects
                ]
                is_known = max(ages, default=0) > 5 and self._disturbed_at < self.world.now - 5
                require(not is_known, machine.name, "adds plaintext to an encrypted archive")

    def _check_delete(self, machine: Machine, names: Sequence[str]) -> None:
        """Checks that retention stays within its timeline and keeps a base backup older than the
        window.
        """
        member = self._member_on(machine)
        assert member is not None
        own = archiver_of(member).timeline
        keep = archiver_of(member).settings.keep
        require(all(name.startswith(f"{own}/") for name in names), machine.name, "deletes", names)
        if any(name.endswith(".manifest") for name in names):
            self.counts["expiries"] += 1
            kept = [
                written_at
                for name, (_, written_at) in self._written_objects.items()
                if name.startswith(own) and name.endswith(".manifest") and name > max(
                    each for each in names if "/bases/" in each
                )
            ]  # fmt: skip
            is_old = keep and kept and min(kept) <= self.world.now - keep + 2
            require(bool(is_old), machine.name, "deletes too early:", names)

    def _run_archive_command(self, *command_args: str) -> tuple[int, str]:
        arguments = [command_args[0], ARCHIVE_URL, *self._key_flags, *command_args[1:]]
        result = CliRunner().invoke(
            command_line.archive, arguments, catch_exceptions=False, obj=self.store
        )
        self.trace("rusd archive", *command_args, "->", result.exit_code, result.output.strip())
        return result.exit_code, result.output

    def _restore(self, *flags: str) -> RestoreOutcome | None:
        """Runs a restore and checks the state at the printed position. Returns None if the command
        fails.
        """
        output = self._directory / "restored" / "backup.db"
        shutil.rmtree(output.parent, ignore_errors=True)
        code, text = self._run_archive_command("restore", f"--output={output}", *flags)
        self.counts["failed restores" if code else "restores"] += 1
        if code:
            require(not output.exists() and "Error" in text, "unclean restore failure:", text)
            return None
        printed = _RESTORED_PATTERN.search(text)
        assert printed is not None, text
        timeline = printed[1]
        index = int(printed[2])
        revision = int(printed[3])
        state = read_backup_state(output)
        histories = list[History]()
        for history in map(History, self._writer_histories[timeline]):
            entry = self.oracle.entry_at(history, index)
            within = self.oracle.revisions.get((index, history.epoch_at(index)), {})
            if entry is not None and (
                (entry.revision, entry.state) == (revision, state) or within.get(revision) == state
            ):
                histories.append(history)
        require(bool(histories), "the cluster never had this state:", text, state)
        return RestoreOutcome(timeline, index, revision, state, histories)

    def _check_random_restore(self) -> None:
        rng = self.world.rng
        timeline = rng.choice([*self._writer_histories, ""] if rng.random() < 0.6 else [""])
        flags = [f"--timeline={timeline}"]
        kind = rng.choice(("newest", "newest", "loss", "revision", "index", "time", "time"))
        (index, _), entry = rng.choice(list(self.oracle.entries.items())[-100:])
        if kind == "newest":
            if (restored := self._restore(*flags)) is not None:
                self._check_latest_restore(restored, timeline)
        elif kind == "loss":
            self._restore(*flags, "--accept-data-loss")
        elif kind == "revision":
            revision = max(1, entry.revision - rng.randrange(3))
            restored = self._restore(*flags, f"--at={revision}")
            require(restored is None or restored.revision == revision, "wrong revision restored")
        elif kind == "index":
            restored = self._restore(*flags, f"--at-index={index}")
            require(restored is None or restored.index == index, "wrong log index restored")
        else:
            self._check_restore_to_time(
                flags, int(max(0.0, self.world.now - rng.expovariate(1 / 8)))
            )

    def _check_latest_restore(self, restored: RestoreOutcome, chosen: str) -> None:
        """Checks that a restore of the latest state has not silently ignored any segment.

        This covers the restored timeline, and all others unless one was chosen explicitly.
        """
        newest: dict[str, Header] = {}
        for name, stored in sorted(self.store.objects.items()):
            timeline = name.split("/")[0]
            if name.endswith(".segments") and self._is_authentic(name, stored):
                newest[timeline] = first_header(stored.content)
        for timeline, header in newest.items():
            if timeline == restored.timeline or not chosen:
                end = header.end
                require(
                    end.index <= restored.index
                    and any(each.epoch_at(end.index) == end.epoch for each in restored.histories),
                    "the restore silently ignores segment", header.sequence, "of", timeline,
                )  # fmt: skip

    def _is_authentic(self, name: str, stored: StoredObject) -> bool:
        return name in self._written_objects and self._written_objects[name][0] == stored.content

    def _check_restore_to_time(self, flags: list[str], seconds: int) -> None:
        at = f"--at={datetime.fromtimestamp(START_UNIX_TIME + seconds, UTC).isoformat()}"
        restored = self._restore(*flags, at)
        if restored is None:
            return
        self.counts["restores to a time"] += 1
        self._timed_restores.append((restored.timeline, at, restored.state))

        def is_exact(history: History) -> bool:
            entry = self.oracle.entry_at(history, restored.index)
            missing = next(self.oracle.changes_after(history, restored.index), None)
            return (entry is not None and entry.time <= seconds + _MAX_CLOCK_ERROR_S) and (
                missing is None or missing.time >= seconds - TIME_RESOLUTION_MS / 1000
            )

        require(any(map(is_exact, restored.histories)), "the restore is not of second", seconds)

    def _healthy_status(self, simulated: SimulatedMember) -> tuple[str, float, float] | None:
        """Returns the timeline, the recovery point and the last check, if the status is healthy."""
        assert simulated.member is not None
        report = archiver_of(simulated.member).report()
        if report is None or report.failure:
            return None
        now = self.world.now
        return report.timeline, now - recovery_point_age(report), now - report.check_age_ms / 1000

    def _check_status(self) -> None:
        serving = [each for each in self.members.values() if each.is_serving and each.member]
        simulated = self.world.rng.choice(serving) if serving else None
        if simulated is None or (status := self._healthy_status(simulated)) is None:
            return
        timeline, recovery_point, checked = status
        require(recovery_point >= self.world.now - FIVE_MINUTES_S, "an old point is healthy")
        require(checked >= self.world.now - FIVE_MINUTES_S, "an unchecked archive is healthy")
        if checked > self._disturbed_at:
            assert simulated.member is not None
            self.counts["healthy"] += 1
            history = history_of(simulated.member.storage.applier)
            restored = self._restore(f"--timeline={timeline}", "--accept-data-loss")
            require(restored is not None, simulated, "reports an unrestorable archive as healthy")
            assert restored is not None
            missing = next(self.oracle.changes_after(history, restored.index), None)
            is_covered = missing is None or missing.time >= recovery_point - _MAX_CLOCK_ERROR_S
            require(is_covered, simulated, "reports a recovery point that is not restorable")

    def _heal(self) -> None:
        """Ends all faults, and requires that the archive is complete again within five minutes."""
        self.trace("all faults heal")
        self.store.loss_rate = self.store.down_until = 0.0
        self.store.denied_machines.clear()
        self.network.partitions.clear()
        for name in self.members:
            (self.start if name in self.production else self.crash)(name)
        self._run_workload(2)
        members = [self.members[name] for name in self.production]
        if not self.world.run_until(lambda: all(each.is_serving for each in members), 20):
            self.counts["conflicts"] += 1  # a rollback may need an operator
            return
        self.world.run(max(self.world.now + 1, self._disturbed_at))
        healed = self.world.now

        def is_complete() -> bool:
            statuses = [self._healthy_status(each) if each.member else None for each in members]
            return all(
                status is not None and min(status[1:]) > max(healed, self._disturbed_at)
                for status in statuses
            )

        def has_lost_history() -> bool:
            opened = [each.member for each in members if each.member]
            return any(
                describe_lost_history(x.storage.archive, x.consensus.replica) for x in opened
            )

        has_ended = self.world.run_until(
            lambda: is_complete() or has_lost_history(), FIVE_MINUTES_S
        )
        require(has_ended, "the archive does not recover")
        if has_lost_history():
            causes = self.counts["rollback"] + self.counts["clone"]
            require(causes > 0, "the members stop serving although they have lost nothing")
            self.counts["lost histories"] += 1
            return
        status = self._healthy_status(members[0])
        assert status is not None
        restored = self._restore(f"--timeline={status[0]}")
        require(restored is not None, "a healthy archive cannot be restored")
        assert restored is not None
        self._check_latest_restore(restored, status[0])
        code, text = self._run_archive_command("verify", f"--timeline={status[0]}")
        require(not code, "a healthy archive fails to verify:", text)
        for timeline, at, state in self._timed_restores[-2:]:
            again = self._restore(f"--timeline={timeline}", at)
            require(again is None or again.state == state, "the result has changed for", at)


def first_header(content: bytes) -> Header:
    """Returns the first header in an object that a member has written."""
    return Header.FromString(content[12 : 12 + int.from_bytes(content[8:12], "big")])


def with_first_header(content: bytes, header: Header) -> bytes:
    """Returns an object with another first header, but with the old authentication tag."""
    encoded = header.SerializeToString()
    rest = content[12 + first_header(content).ByteSize() :]
    return content[:8] + len(encoded).to_bytes(4, "big") + encoded + rest


_SCENARIOS: Final[dict[str, dict[str, Any]]] = {
    "histories": {"faults": ("rollback", "clone", "drill", "force new cluster")},
    "objects": {"faults": ("lose object", "lose tail", "corrupt object", "duplicate object")},
    "attacks": {"faults": ("forge object", "replay object", "rot object")},
    "stops": {"faults": ("stop all",), "has_racing_writers": True},
    "clocks": {"faults": ("wrong clock",)},
    "members": {"faults": ("crash", "stop all", "store outage", "deny member", "change flags")},
}
_MUTATIONS: Final = {
    "continues-any-tail": FunctionMutation(
        takeover.take_over_archive, "and not is_own:", "and False:", "histories"
    ),
    "picks-newest-timeline": FunctionMutation(
        Catalog.choose_timeline,
        "else self.candidate_timelines()",
        "else self.candidate_timelines()[-1:]",
        "histories",
    ),
    "ignores-gap": FunctionMutation(
        BackupChain.locate, "None if self.gap_reason else ", "", "objects"
    ),
    "status-ignores-store": FunctionMutation(
        ChainChecker.check, "failure = str(error)", "pass", "objects"
    ),
    "no-authentication": FunctionMutation(
        envelope._read_header, "not hmac.compare_digest(", "False and max(", "attacks"
    ),
    "one-clock": FunctionMutation(WallClocks.offsets, "if is_confirmed", "if True", "clocks"),
    "rows-of-whole-entry": FunctionMutation(
        RecoveryPoint.includes, "row.index < self.index", "True", "members"
    ),
}
SIMULATION: Final = Simulation(
    "tests.sim.restores", ArchiveRun, _MUTATIONS, _SCENARIOS, _REQUIRED_EVENTS
)

if __name__ == "__main__":
    from tests.sim import restores  # worker processes cannot import `__main__`

    sys.exit(main(restores.SIMULATION))
