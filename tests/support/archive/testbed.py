"""Archiving members on virtual time, for tests of what they upload and report, and when."""

import re
from collections.abc import Coroutine, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from itertools import pairwise
from typing import Any, TypeVar

from greenlet import getcurrent

from rusd.extensions.archive.catalog import Catalog, fetch_segments, read_base_backups
from rusd.extensions.archive.codec import Keyring
from rusd.extensions.archive.context import ArchiveContext
from rusd.extensions.archive.envelope import SegmentRange
from rusd.extensions.archive.layout import list_archive, segment_object_name
from rusd.extensions.archive.limits import ArchiveLimits
from rusd.extensions.archive.objectstore.interface import ByteReader, ObjectInfo, StoreError
from rusd.mvcc.store.limits import KEYSPACE_LIMITS
from rusd.pb.archive_pb2 import Header, Settings
from rusd.pb.overview_pb2 import Archive, Report
from rusd.pb.rpc_pb2 import PutRequest
from rusd.statemachine.archive import SETTINGS_ROW, ArchiveUpdate
from tests.sim.archive import ARCHIVE_URL, START_UNIX_TIME, SimulatedObjectStore
from tests.sim.machines import Fiber
from tests.sim.members import MemberSettings, SimulatedMember
from tests.sim.testbed import ClusterTestbed
from tests.support.extensions import extension_of
from tests.support.methods import UNARY_METHODS

T = TypeVar("T")

URL_FLAG = f"--archive-url={ARCHIVE_URL}"


class ArchiveTestbed(ClusterTestbed):
    """A cluster and its object store. A method's `member` is the leader by default.

    An event is a log line ("m1 warn TEXT") or a request to the store ("m1 PUT NAME").
    """

    def __init__(self) -> None:
        super().__init__(0, print)
        self.store = self.network.store = _InterceptedStore(self)
        self.limits = ArchiveLimits(
            max_backoff_s=2, check_interval_s=5, retention_interval_s=8, retry_interval_s=2
        )
        self.keyspace_limits = KEYSPACE_LIMITS
        self.events: list[tuple[float, str]] = []
        self.failing = ""
        """A pattern for the requests that raise `error`."""
        self.error: type[Exception] = StoreError
        self.blocked = ""
        """A pattern for the requests that wait."""
        self._contexts: list[ArchiveContext] = []

    def member_settings(self) -> MemberSettings:
        return MemberSettings(archive=self.limits, keyspace=self.keyspace_limits)

    def on_member_open(self, simulated: SimulatedMember) -> None:
        """Attaches no safety checker, which needs a new key for each write."""

    def check_log_line(self, member: SimulatedMember, level: str, text: str) -> None:
        self.events.append((self.time, f"{member} {level} {text}"))
        if self.error is StoreError:
            super().check_log_line(member, level, text)

    def intercept(self, request: str) -> None:
        if isinstance(thread := getcurrent(), Fiber):
            event = f"{thread.machine.name} {request}"
            self.events.append((self.time, event))
            while self.blocked and re.search(self.blocked, event):
                thread.machine.sleep(0.1)
            if self.failing and re.search(self.failing, event):
                raise self.error("unavailable")

    def add_members(self, size: int, *flags: str, **limits: Any) -> list[SimulatedMember]:
        self.limits = replace(self.limits, **limits)
        self.add_cluster(size, False, "--heartbeat-interval=400", "--election-timeout=2000", *flags)
        return list(self.members.values())

    def boot(self, size: int = 1, *flags: str, **limits: Any) -> list[SimulatedMember]:
        """Starts a cluster with a healthy archive. Returns its members, the leader first."""
        for member in self.add_members(size, URL_FLAG, *flags, **limits):
            member.start()
        self.wait_for(self.is_healthy, "all members serve")
        self.wait_caught_up()
        return sorted(self.members.values(), key=lambda each: each is not self.leader)

    def restart(self, member: SimulatedMember, *flags: str) -> None:
        self.crash(member.name)
        member.flags += flags
        member.start()
        self.wait_for(lambda: member.is_serving, "it serves")

    def drain(self, *members: SimulatedMember) -> list[str]:
        """Stops archiving as at shutdown. Returns the reasons logged for unarchived changes."""
        self.events.clear()
        tasks = [each.machine.loop.create_task(self._extension(each).drain()) for each in members]
        self.wait_for(lambda: all(task.done() for task in tasks), "they have stopped", 5.5)
        assert not any(task.exception() for task in tasks)
        return self.seen("stopping before the archive .* reason=(.*) archived_revision")

    def create_context(self, **parts: Any) -> ArchiveContext:
        self._contexts.append(ArchiveContext(**parts))
        return self._contexts[-1]

    def context(self, member: SimulatedMember | None = None) -> ArchiveContext:
        replica = (member or self.leader).opened.consensus.replica
        return next(each for each in self._contexts if each.replica is replica)

    def execute(self, work: Coroutine[Any, Any, T], member: SimulatedMember | None = None) -> T:
        task = (member or self.leader).machine.loop.create_task(work)
        self.wait_for(task.done, "the task has finished")
        return task.result()

    def commit_settings(self, settings: Settings) -> None:
        context = self.context()
        current = context.replicated_state.values[SETTINGS_ROW]
        update = ArchiveUpdate(SETTINGS_ROW, current, settings.SerializeToString())
        self.execute(context.update_row(update))

    def isolate(self, member: SimulatedMember) -> None:
        self.network.partitions |= {frozenset((member.name, other)) for other in self.members}

    def forge_segment(self) -> None:
        """Takes the name of the leader's next segment."""
        last = self.segments()[-1].header
        self.store.put(
            segment_object_name(last.timeline, last.sequence + 1, last.sequence + 1), b""
        )

    def call(self, request: Any) -> int:
        """Sends a write, and returns its log index."""
        responses: list[object] = []
        path = UNARY_METHODS[type(request)].path
        self.leader.call(path, request.SerializeToString(), responses.append)
        assert isinstance(self.wait_for(lambda: responses, "a response")[0], bytes), responses
        return self.leader.opened.consensus.replica.applied_index

    def put(self, size: int = 1) -> int:
        return self.call(PutRequest(key=b"k", value=bytes(size)))

    def wait_caught_up(self) -> None:
        """Waits until every running member reports that all writes so far are restorable."""
        time = self.world.now

        def is_current(member: SimulatedMember) -> bool:
            report = self.report(member)
            age_s = report.recovery_point_age_ms / 1000
            return not report.failure and age_s + 0.01 < self.world.now - time

        members = [each for each in self.members.values() if each.is_running]
        assert self.world.run_until(lambda: all(map(is_current, members)), 30), self.report()

    def wait_for_event(self, pattern: str, timeout_s: float = 30) -> float:
        """Returns the number of seconds until the next matching event."""
        time = self.time
        known = len(self.times(pattern))
        assert self.world.run_until(lambda: len(self.times(pattern)) > known, timeout_s), pattern
        return self.times(pattern)[known] - time

    @property
    def time(self) -> float:
        return START_UNIX_TIME + self.world.now

    @property
    def leader(self) -> SimulatedMember:
        running = [each for each in self.members.values() if each.member]
        return max(running, key=lambda each: each.opened.consensus.replica.is_leader)

    def seen(self, pattern: str) -> list[str]:
        return [found for _, event in self.events for found in re.findall(pattern, event)]

    def times(self, pattern: str) -> list[float]:
        search = re.compile(pattern).search
        return [time for time, event in self.events if search(event)]

    def intervals(self, pattern: str) -> list[int]:
        """Returns the rounded numbers of seconds between the matching events."""
        return [round(later - time) for time, later in pairwise(self.times(pattern))]

    def report(self, member: SimulatedMember | None = None) -> Archive:
        self._extension(member).report(report := Report())
        return report.archive

    def findings(self, member: SimulatedMember | None = None) -> list[str]:
        settings = self.context(member).cluster_settings
        findings = *self._extension(member).findings(), *settings.findings()
        return [f"{each.severity}: {each.message}" for each in findings]

    def metrics(self, member: SimulatedMember | None = None) -> dict[str, float]:
        """Returns the metrics that are not 0."""
        families = self._extension(member).metrics()
        return {x.name.removeprefix("rusd_archive_"): x.read() for x in families if x.read()}

    def names(self, suffix: str = ".segments") -> list[str]:
        return [name for name in self.store.objects if name.endswith(suffix)]

    def segments(self) -> list[SegmentRange]:
        return [
            segment
            for name, listing in list_archive(self.store).items()
            for listed in listing.segments
            for segment in fetch_segments(self.store, Keyring(), name, listed, True).segments
        ]

    def manifests(self) -> list[Header]:
        listing = Catalog(self.store, Keyring()).choose_timeline().listing
        return [each.manifest for each in read_base_backups(self.store, Keyring(), listing).valid]

    def _extension(self, member: SimulatedMember | None) -> Any:
        return extension_of((member or self.leader).opened, "archive")


class _InterceptedStore(SimulatedObjectStore):
    def __init__(self, bed: ArchiveTestbed) -> None:
        super().__init__(bed.world)
        self._intercept = bed.intercept

    def put(self, name: str, content: bytes) -> None:
        self._intercept(f"PUT {name}")
        super().put(name, content)

    def scan(self, prefix: str = "", start_after: str = "") -> Iterator[ObjectInfo]:
        self._intercept(f"LIST {prefix or 'all'}")
        return super().scan(prefix, start_after)

    def reader(self, name: str) -> AbstractContextManager[ByteReader]:
        self._intercept(f"GET {name}")
        return super().reader(name)

    def delete(self, names: Sequence[str]) -> None:
        self._intercept(f"DELETE {len(names)}")
        super().delete(names)
