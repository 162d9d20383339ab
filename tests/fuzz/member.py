"""One member in process, with all services, and other members that apply its log.

Calls go the way of those from outside, without the network: through the turn, the gate, a service,
the pipeline and the log. Faults show in the answers and in the log file's errors. The other members
apply the same log again, and must have the same state then.
"""

import asyncio
import shutil
from collections import deque
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final

from google.protobuf.message import DecodeError

from rusd.api import errors
from rusd.auth.simple_tokens import SimpleTokens
from rusd.mvcc.hashing import hash_history
from rusd.node.environment import Environment
from rusd.node.proposal import MEMBER_CALLER
from rusd.pb.rpc_pb2 import AlarmResponse
from rusd.peers.transport import Peers
from rusd.runtime.log import Logger
from rusd.runtime.log.stdlib_handler import log_loop_exceptions
from rusd.runtime.tasks import PeriodicTask
from rusd.statemachine.entry import Kind
from rusd.statemachine.epochs import EPOCH_PREFIX
from rusd.wire.grpc import Code, Status
from rusd.wire.inprocess import LoopbackStream, Origin
from rusd.wire.service import RequestHead
from tests.fuzz.calls import Call, Method, World
from tests.unit.mvcc.keyspace_harness import finished
from tests.unit.running import SECONDS, Running, called_inside, running, until

_FLAGS: Final = (
    "--compaction-sleep-interval=0s",
    "--watch-progress-notify-interval=100ms",
    "--warning-unary-request-duration=1h",
)
_STREAMS: Final = 8
"""Streaming calls that are open at a time; each new one ends the oldest."""

_OF_ETCD: Final = {
    status.message
    for status in (
        errors.NO_PASSWORD_USER,
        errors.PASSWORD_TOO_LONG,
        errors.UNKNOWN_METHOD,
        errors.MALFORMED,
    )
}
"""Errors that etcd answers too with a code that else tells of a defect."""

_FOLLOWER, _INTERRUPTED, _RESTARTED = "a follower", "an interrupted member", "a restarted member"
"""Others that apply a member's log: from its start, from the middle of an entry, from the end."""

_NEVER: Final = (Code.INTERNAL, Code.UNKNOWN, Code.UNAVAILABLE)
_INNER: Final = ("/v3lockpb.Lock/", "/v3electionpb.Election/")
"""Services whose errors have no code in etcd."""


class FaultError(AssertionError):
    """A member that broke a promise."""


class ErrorLog(Logger):
    """Keeps the logged errors."""

    def __init__(self) -> None:
        super().__init__("error")
        self.lines: list[str] = []

    def write(
        self, level: str, msg: str, fields: dict[str, object], filename: str, line_number: int
    ) -> None:
        shown = "".join(f"\n  {name}: {value}" for name, value in fields.items())
        self.lines.append(f"{level} {filename}:{line_number} {msg}{shown}")


class _NoOthers(Peers):
    """Connects with no other member: those that calls add are only in the log."""

    def update(self, *_: object) -> None:
        pass


class _Interruptions:
    """Keeps the files of a member that has flushed in the middle of an entry, and ended.

    It does so at the first such moment, then at the second, the fourth and so on.
    """

    def __init__(self, member: Running, folder: Path) -> None:
        self._member, self._keyspace, self._folder = member, member.keyspace, folder
        self._write, self._count = member.keyspace.write, 0
        vars(member.keyspace)["write"] = self._written

    def _written(self) -> None:
        self._write()
        if not self._keyspace.log_extent.requests:
            return
        self._count += 1
        if not self._count & (self._count - 1):
            shutil.rmtree(self._folder, ignore_errors=True)
            _checkpoint(self._member, self._folder)


def _checkpoint(member: Running, folder: Path) -> None:
    path = folder / member.engine.path.relative_to(member.directory)
    path.parent.mkdir(parents=True)
    member.engine.checkpoint(path)


class Served:
    """A member with its services."""

    def __init__(self, member: Running, log: ErrorLog) -> None:
        self.member, self.log = member, log
        self.world = World()
        self.counts: dict[str, int] = {}
        """Answers by method and code."""
        self._waiting = 0
        self._answered = asyncio.Event()
        self._faults: list[str] = []
        self._streams: deque[LoopbackStream] = deque()
        applier, replica, services = member.applier, member.replica, member.services
        replica.on_failure.append(lambda _: self._answered.set())
        member.keyspace.subscribe_to_corruption(
            lambda error: self._faults.append(f"damage: {error}")
        )
        # Others apply the log from its start: nothing of it is dropped.
        member.entry_applier.after_entry.unsubscribe(member.truncation.check)
        member.entry_applier.after_entry.unsubscribe(member.quota.check)
        # Time passes only in `pass_time`.
        member.leases.stop()
        applier.authority.activate_tokens(
            SimpleTokens(applier.rights.store, lambda: replica.applied_index, member.clock)
        )
        self._server = called_inside(services, log)
        self.look()

    def look(self) -> None:
        """Notes the member's state for the next calls."""
        applier, world = self.member.applier, self.world
        world.revision = applier.keyspace.revision
        world.compacted = applier.keyspace.compacted
        world.members = sorted(applier.membership.members)
        world.auth = applier.rights.store.enabled
        raised = AlarmResponse.FromString(applier.alarms.row()).alarms
        world.alarms = [(alarm.memberID, alarm.alarm) for alarm in raised]

    async def run(self, calls: Sequence[Call]) -> None:
        """Makes calls together, and waits for the answers. Raises FaultError."""
        loopback = self._server.loopback
        self._answered.clear()
        self._waiting = 1
        for call in calls:
            path = call.method.path.encode()
            messages = [message.SerializeToString() for message in call.messages]
            if not loopback.knows(path):
                raise FaultError(f"there is no method {call.method.path}")
            head, origin = RequestHead(path, {}), Origin(call.user or None)
            if path in self._server.turn.batches:
                self._waiting += 1
                loopback.call(head, messages[0], _Answered(self, call), origin)
                continue
            while len(self._streams) >= _STREAMS:
                self._streams.popleft().cancel()
            stream = loopback.stream(head, _Receiver(self, call), origin)
            self._streams.append(stream)
            for message in messages:
                stream.message(message)
            stream.half_close()
        self.answered()
        try:
            async with asyncio.timeout(SECONDS):
                await self._answered.wait()
        except TimeoutError:
            self._faults.append(f"{self._waiting} calls have no answer")
        self.check()
        self.look()

    def answered(self) -> None:
        """One less to wait for."""
        self._waiting -= 1
        if not self._waiting:
            self._answered.set()

    def take(self, call: Call, answer: bytes | Status | None) -> None:
        """Judges an answer, or a stream's end."""
        code = answer.code if isinstance(answer, Status) else Code.OK
        seen = f"{call.method.name} {Code(code).name}"
        self.counts[seen] = self.counts.get(seen, 0) + 1
        if isinstance(answer, bytes):
            try:
                call.method.response.FromString(answer)
            except DecodeError:
                self._faults.append(f"{call}\n  is answered with bytes that are no message")
        elif isinstance(answer, Status) and _is_fault(call.method, answer):
            self._faults.append(f"{call}\n  is answered with {answer}")

    def check(self) -> None:
        """Raises FaultError for all that has gone wrong by now."""
        faults = [*map(repr, self.member.failures), *self._faults, *self.log.lines]
        if faults:
            raise FaultError("\n".join(faults))

    async def pass_time(self, seconds: float) -> None:
        """Lets leases run out, or notes their remaining time."""
        member = self.member
        member.clock.now += seconds
        member.leases.stop()
        for expiry in member.lessor.expired(1000):
            member.pipeline.propose(Kind.LEASE_EXPIRE, expiry.encode(), expiry, MEMBER_CALLER, 0)
        await member.pipeline.idle()

    async def rest(self) -> None:
        """Ends all streams, and waits until nothing is under way."""
        for stream in self._streams:
            stream.cancel()
        self._streams.clear()
        await _at_rest(self.member)
        self.check()


def _is_permanent(task: "asyncio.Task[object]") -> bool:
    """Whether a task is the caller, or runs for as long as the member does."""
    name = getattr(task.get_coro(), "__qualname__", "")
    return task is asyncio.current_task() or name.startswith(f"{PeriodicTask.__name__}.")


async def _at_rest(member: Running) -> None:
    keyspace = member.keyspace
    async with asyncio.timeout(SECONDS):
        # A lock that was given up is still to be left, for example.
        while under_way := {task for task in asyncio.all_tasks() if not _is_permanent(task)}:
            await asyncio.wait(under_way)
    await member.pipeline.idle()
    member.compactor.start()
    await until(lambda: keyspace.swept == keyspace.compacted, "the end of a compaction")


def _is_fault(method: Method, status: Status) -> bool:
    if status.code not in _NEVER or status.message in _OF_ETCD:
        return False
    if status.message.startswith("grpc: a unary call must carry one message"):
        return False
    return not (status.code == Code.UNKNOWN and method.path.startswith(_INNER))


class _Answered:
    """Waits for one answer."""

    def __init__(self, served: Served, call: Call) -> None:
        self._served, self._call = served, call

    def __call__(self, answer: bytes | Status) -> None:
        self._served.take(self._call, answer)
        self._served.answered()


class _Receiver:
    """The receiving end of a stream."""

    congested = False

    def __init__(self, served: Served, call: Call) -> None:
        self._served, self._call = served, call

    def message(self, data: bytes, /) -> None:
        self._served.take(self._call, data)

    def finished(self, status: Status | None, /) -> None:
        self._served.take(self._call, status)


@asynccontextmanager
async def served(directory: Path) -> AsyncIterator[Served]:
    """A new member with its services. Its folder is in the directory, and so is a copy of it as it
    was before the first call.
    """
    log = ErrorLog()
    log_loop_exceptions(asyncio.get_running_loop(), log)
    async with running(
        directory / "member", *_FLAGS, log=log, environment=Environment(peers=_NoOthers)
    ) as member:
        member.crash_copy(directory / _FOLLOWER)
        _Interruptions(member, directory / _INTERRUPTED)
        yield Served(member, log)


async def compare_others(served: Served, directory: Path) -> None:
    """Has other members apply the log, or the part that they lack, and compares their state with
    this member's. Raises FaultError.
    """
    await served.rest()
    expected = _state(served.member)
    _checkpoint(served.member, directory / _RESTARTED)
    for folder in (directory / name for name in (_FOLLOWER, _INTERRUPTED, _RESTARTED)):
        if not folder.exists():
            continue
        log, wal = ErrorLog(), Path("member", "wal")
        shutil.rmtree(folder / wal, ignore_errors=True)
        shutil.copytree(served.member.directory / wal, folder / wal)
        async with running(
            folder, *_FLAGS, log=log, environment=Environment(peers=_NoOthers)
        ) as member:
            await _at_rest(member)
            found = _state(member)
            # It has elected itself, which has started an epoch of its own.
            del found["state"][max(row for row in found["state"] if row.startswith(EPOCH_PREFIX))]
            if member.failures or log.lines:
                raise FaultError("\n".join([folder.name, *map(repr, member.failures), *log.lines]))
        for what, value in expected.items():
            if found[what] != value:
                raise FaultError(f"{folder.name} differs in {what}:\n  {value}\n  {found[what]}")


def _state(member: Running) -> dict[str, Any]:
    """All that members that have applied the same entries agree on."""
    keyspace, applier = member.keyspace, member.applier
    store = applier.rights.store
    return {
        "revisions": (keyspace.revision, keyspace.compacted),
        "HashKV": finished(hash_history(keyspace, 0)),
        "keys": [(key, keyspace.content.meta(key)) for key in sorted(keyspace.content.index)],
        "leases": sorted(
            (lease.id, lease.ttl, lease.granted, lease.remaining, sorted(lease.keys))
            for lease in member.lessor
        ),
        "alarms": applier.alarms.row(),
        "level": applier.level.number,
        "members": sorted(applier.membership.members.items()),
        "auth": (store.enabled, store.revision),
        "users": [(name, store.find(name)) for name in store.users()],
        "roles": [(name, store.permissions(name)) for name in store.roles()],
        "state": {
            name: row
            for name, row in keyspace.tables.state.items()
            if name not in (b"applied", b"swept")
        },
    }
