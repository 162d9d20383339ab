"""Real members, of which one has a faulty disk, and the judge of what they do."""

import os
import shutil
import signal
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final

import grpc
from google.protobuf.message import Message

from rusd.pb import rpc_pb2 as rpc
from rusd.pb.kv_pb2 import Event
from rusd.testing.member_process import initial_cluster
from rusd.testing.processes import ForkedProcess
from tests.faults.disk import Call, Fault, InterposedDisk, Survivors
from tests.faults.model import ClusterModel
from tests.support.members import Member, rusd_command
from tests.support.methods import METHODS, UNARY_METHODS, WATCH_METHOD

EVERYTHING: Final[dict[str, Any]] = {"key": b"\0", "range_end": b"\0"}
_TIMEOUT_S: Final = 60.0
_FAULT_DURATION_S: Final = 1.5
"""For how long a scenario waits for anything once its fault has happened."""
_READY: Final = "ready to serve client requests"


class ViolationError(Exception):
    """A member has done something that no fault excuses."""


def require(condition: object, problem: str) -> None:
    """Raises ViolationError unless `condition` holds."""
    if not condition:
        raise ViolationError(problem)


class _ForkedMember(Member):
    log_start = 0

    def _start_process(self) -> ForkedProcess:
        self.log_start = len(self.log)
        return ForkedProcess(self.arguments()[1:], self.directory)

    def has_logged(self, text: str) -> bool:
        """Returns whether the current process has logged `text`."""
        return text in self.log[self.log_start :]

    def close(self) -> None:
        """Kills its worker processes too."""
        if self._process is not None:
            with suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)
        super().close()


class _Watcher(threading.Thread):
    """Collects all events from a revision on, until its stream fails or it is canceled."""

    def __init__(self, channel: grpc.Channel, revision: int) -> None:
        super().__init__(daemon=True)
        self.revision = revision
        self.events: list[Event] = []
        create = rpc.WatchCreateRequest(**EVERYTHING, start_revision=revision, prev_kv=True)
        self._stream = WATCH_METHOD.bind(channel)(iter([rpc.WatchRequest(create_request=create)]))
        self.start()

    def run(self) -> None:
        with suppress(grpc.RpcError):
            for response in self._stream:
                self.events += response.events
                if response.canceled:
                    return


class Testbed:
    """Runs a scenario's steps, and raises ViolationError for a wrong or missing response.

    From a fault until `crash`, any step may fail or give up. At all other times it must succeed.
    """

    def __init__(self, home: Path, disk: InterposedDisk, size: int, flags: Sequence[str]) -> None:
        """The first of the `size` members, the victim, has its data on `disk`, and the `flags`."""
        self.disk = disk
        self.directory = home / "healthy"
        """A directory without faults."""
        self._saved = home / "saved"
        timing = ("--heartbeat-interval=50", "--election-timeout=500")
        self.members = [
            _ForkedMember(rusd_command(), self.directory / name, timing, name=name)
            for name in ("m1", "m2", "m3")[:size]
        ]
        for member in self.members if size > 1 else ():
            member.initial_cluster = initial_cluster(self.members)
        self.victim = self.members[0]
        self.victim.data_dir = disk.root / "data"
        self.victim.flags = (*timing, *(flag.format(disk=disk.root) for flag in flags))
        self._saved_writes: list[Message] = []
        self._connections = ExitStack()
        self._reset(None)

    def _reset(self, injection: tuple[Call, Fault] | None) -> None:
        self.disk.reset()
        self._injection = injection
        self._is_fault_active = self._has_crashed = False
        self._give_up_at: float | None = None
        self._writes = list(self._saved_writes)
        self._models = [ClusterModel(self._writes)]
        """The possible states. There are two after a write whose outcome is unknown."""
        self._watchers: list[_Watcher] = []

    @property
    def model(self) -> ClusterModel:
        """The state after the acknowledged writes."""
        return self._models[0]

    # A run's phases.

    def save(self) -> None:
        """Kills all members, and keeps their files as the start of every run."""
        self.close()
        self._saved_writes = self._writes
        sockets = shutil.ignore_patterns("notify")  # files, on a Python without pidfds
        for directory in (self.directory, self.disk.root):
            shutil.copytree(directory, self._saved / directory.name, ignore=sockets)

    def rewind(self, injection: tuple[Call, Fault] | None) -> None:
        """Prepares a run with a fault at a call, or with None one that records the calls."""
        for directory in (self.directory, self.disk.root):
            shutil.rmtree(directory)
            shutil.copytree(self._saved / directory.name, directory)
        for member in self.members:
            member.log_file.unlink(missing_ok=True)
        self._reset(injection)

    def begin_faults(self) -> None:
        """Marks the start of the calls that the scenario is about."""
        self._is_fault_active = True
        if self._injection is None:
            self.disk.record()
        else:
            self.disk.arm(*self._injection)

    def crash(self) -> None:
        """Ends the fault, judges the victim if it still serves, and crashes its machine."""
        self.disk.heal()
        self._is_fault_active = False
        if self.disk.has_crashed:
            self.victim.close()
        if self.victim.is_running and self.victim.has_logged(_READY):
            self.check_contents(self.victim)
        self.check_watchers()
        self.victim.close()
        self._watchers.clear()
        self.disk.crash(self._injection[1].survivors if self._injection else Survivors.SYNCED)
        self._has_crashed = True

    def close(self) -> None:
        """Kills all members."""
        for member in self.members:
            member.close()
        self._connections.close()

    @property
    def _may_fail(self) -> bool:
        is_harmful = self._injection is not None and not self._injection[1].is_harmless
        return is_harmful and self.disk.has_fired and not self._has_crashed

    # Steps.

    def wait(
        self,
        condition: Callable[[], object],
        what: str,
        *,
        needs_victim: bool = True,
        interval_s: float = 0.01,
    ) -> bool:
        """Returns whether `condition` became true before a fault made waiting pointless."""
        deadline = time.monotonic() + _TIMEOUT_S
        while not condition():
            now = time.monotonic()
            if needs_victim and not self.victim.is_running:
                require(self._may_fail, f"the member exited before {what}")
                return False
            if self._may_fail and self._is_fault_active:
                self._give_up_at = self._give_up_at or now + _FAULT_DURATION_S
                if now > self._give_up_at or self.disk.has_crashed:
                    return False
            require(now < deadline, f"timed out before {what}")
            time.sleep(interval_s)
        return True

    def start(self, *members: _ForkedMember) -> None:
        """Starts those of `members` that do not run, and waits until all are ready."""
        for member in members:
            if not member.is_running:
                member.close()
                member.launch()
        self.wait_until_ready(*members)

    def wait_until_ready(self, *members: _ForkedMember) -> bool:
        """Like `wait`, until all of `members` serve clients."""
        return self.wait(
            lambda: all(each.has_logged(_READY) for each in members),
            "it was ready",
            needs_victim=self.victim in members,
        )

    def run(self, *arguments: object) -> bool:
        """Runs a subcommand of `rusd`, and returns whether it has succeeded."""
        process = ForkedProcess(list(map(str, arguments)), self.directory)
        self.wait(lambda: process.has_ended, "the command ended", needs_victim=False)
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        has_succeeded = process.wait(_TIMEOUT_S) == 0
        require(has_succeeded or self._may_fail, f"a command failed: {process.log.read_text()}")
        return has_succeeded

    def call(self, request: Message, member: Member | None = None) -> Any:
        """Returns a member's response without judging its content, or None if there is none."""
        name = type(request).__name__
        with (member or self.victim).channel() as channel:
            response = UNARY_METHODS[type(request)].bind(channel).future(request)
            with suppress(grpc.FutureTimeoutError):
                response.exception(timeout=0.1)
            if not self.wait(response.done, f"a response to {name}", needs_victim=False):
                return None
            if response.exception() is None:
                return response.result()
        require(self._may_fail, f"{name} failed: {response.details()}")
        return None

    def read(self, request: Message, member: Member | None = None) -> None:
        """Sends a read, and judges its response."""
        if (response := self.call(request, member)) is not None:
            possible = [each for each in self._models if each.explains(request, response)]
            require(possible, f"wrong response to {type(request).__name__}({request})")
            if not self._has_crashed:  # a write may still be in flight
                return
            if len(self.members) == 1:
                self._models = possible
            else:  # a surviving leader may yet commit it, so only earlier states are ruled out
                del self._models[: self._models.index(possible[0])]

    def write(self, request: Message, member: Member | None = None) -> None:
        """Sends a write and judges its response, unless an earlier one may still be in flight."""
        if len(self._models) > 1 and not self._has_crashed:
            return
        self._writes.append(request)
        if (response := self.call(request, member)) is None:
            self._models.append(ClusterModel(self._writes))
        else:
            self._models = [each for each in self._models if each.explains(request, response)]
            require(self._models, f"wrong response to {type(request).__name__}")

    def watch(self, member: Member) -> None:
        """Starts to watch the whole history. `check_watchers` judges the events."""
        channel = self._connections.enter_context(member.channel())
        self._watchers.append(_Watcher(channel, self._oldest_revision + 1))

    @property
    def _oldest_revision(self) -> int:
        return max(1, self._models[-1].keys.compacted)

    # Checks.

    def check_watchers(self) -> None:
        """Requires every watcher to get all acknowledged events, or after a fault an error."""
        for watcher in self._watchers:
            self._check_watcher(watcher)

    def _check_watcher(self, watcher: _Watcher) -> None:
        count = len(self.model.events_from(watcher.revision))
        self.wait(
            lambda: len(watcher.events) >= count or not watcher.is_alive(),
            "a silent watcher got its events or an error",
            needs_victim=False,
        )
        require(watcher.is_alive() or self._may_fail, "a watch failed")
        events = list(watcher.events)
        expected = self._models[-1].events_from(watcher.revision)
        require(events == expected[: len(events)], "a watcher got wrong events")

    def check_contents(self, member: Member) -> None:
        """Compares a member's keys, history, leases, users and members with the model's."""
        self.read(rpc.RangeRequest(**EVERYTHING), member)
        old_revision = (self._oldest_revision + self.model.keys.revision) // 2
        self.read(rpc.RangeRequest(**EVERYTHING, revision=old_revision), member)
        self.read(rpc.LeaseLeasesRequest(), member)
        self.read(rpc.AuthUserListRequest(), member)
        if (listing := self.call(rpc.MemberListRequest(linearizable=True), member)) is not None:
            urls = sorted(url for each in listing.members for url in each.peerURLs)
            require(urls == sorted(each.peer_url for each in self.members), f"members: {urls}")
        self.watch(member)
        self.check_watchers()

    def check_compaction(self) -> None:
        """Compacts the whole history, and requires the victim to store only the live keys."""
        self.write(rpc.PutRequest(key=b"tick"))
        self.check_watchers()
        self.write(rpc.CompactionRequest(revision=self.model.keys.revision, physical=True))
        path = self.directory / "compacted.db"
        if self._may_fail and len(self._models) > 1:
            return
        if self._is_fault_active and not self.disk.has_crashed:
            self.disk.heal()  # backups have their own scenario
        with self.victim.channel() as channel:
            save = METHODS["/etcdserverpb.Maintenance/Snapshot"].bind(channel)
            try:
                parts = [each.blob for each in save(rpc.SnapshotRequest(), timeout=_TIMEOUT_S)]
            except grpc.RpcError as error:
                require(self._may_fail, f"a backup failed: {error.details()}")
                return
        path.write_bytes(b"".join(parts))
        require(self.model.matches_backup(path, is_compacted=True), "wrong stored versions")
