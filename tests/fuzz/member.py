"""The fuzzer's target: an in-process member with all services, and replicas of its log.

Calls take the same path as client calls, minus the network: dispatcher, interceptors, service,
proposer and WAL. Failures show up in responses and in logged errors. Afterwards other members
replay the same WAL, and must reach the same state.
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
from rusd.peers.transport import PeerTransport
from rusd.runtime.log import Logger
from rusd.runtime.log.stdlib_handler import log_loop_exceptions
from rusd.runtime.tasks import PeriodicTask
from rusd.statemachine.entry import RequestKind
from rusd.statemachine.epochs import EPOCH_PREFIX
from rusd.wire.grpc import Code, Status
from rusd.wire.inprocess import InProcessPeer, InProcessStream
from rusd.wire.service import RequestHeaders
from tests.fuzz.calls import Call, Method, World
from tests.unit.mvcc.keyspace_harness import finished
from tests.unit.running import SECONDS, Running, called_inside, running, until

_FLAGS: Final = (
    "--compaction-sleep-interval=0s",
    "--watch-progress-notify-interval=100ms",
    "--warning-unary-request-duration=1h",
)
_STREAMS: Final = 8
"""Limit on open streaming calls. At the limit, a new stream cancels the oldest."""

_OF_ETCD: Final = {
    status.message
    for status in (
        errors.NO_PASSWORD_USER,
        errors.PASSWORD_TOO_LONG,
        errors.UNKNOWN_METHOD,
        errors.MALFORMED_REQUEST,
    )
}
"""Errors that etcd also returns with a status code that otherwise indicates a bug."""

_FOLLOWER, _INTERRUPTED, _RESTARTED = "a follower", "an interrupted member", "a restarted member"
"""The members that replay the WAL: from its start, from within an entry, and from its end."""

_NEVER: Final = (Code.INTERNAL, Code.UNKNOWN, Code.UNAVAILABLE)
_INNER: Final = ("/v3lockpb.Lock/", "/v3electionpb.Election/")
"""Services for which etcd reports errors as UNKNOWN."""


class FaultError(AssertionError):
    """The member logged an error, returned an unexpected response, or diverged."""


class ErrorLog(Logger):
    """A logger that collects the lines logged at error level."""

    def __init__(self) -> None:
        super().__init__("error")
        self.lines: list[str] = []

    def write(
        self, level: str, msg: str, fields: dict[str, object], filename: str, line_number: int
    ) -> None:
        shown = "".join(f"\n  {name}: {value}" for name, value in fields.items())
        self.lines.append(f"{level} {filename}:{line_number} {msg}{shown}")


class _NoOthers(PeerTransport):
    """A peer transport that never connects. Added members exist only in the log."""

    def update_members(self, *_: object) -> None:
        pass


class _Interruptions:
    """Saves the backend as a crash in the middle of applying an entry would leave it.

    It takes a checkpoint at the first mid-entry flush, then at the second, the fourth and so on.
    """

    def __init__(self, member: Running, folder: Path) -> None:
        self._member, self._keyspace, self._folder = member, member.keyspace, folder
        self._write, self._count = member.keyspace.write, 0
        vars(member.keyspace)["write"] = self._written

    def _written(self) -> None:
        self._write()
        if not self._keyspace.consistent_index.requests:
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
    """Sends fuzzed calls to an in-process member, and checks the responses."""

    def __init__(self, member: Running, log: ErrorLog) -> None:
        self.member, self.log = member, log
        self.world = World()
        self.counts: dict[str, int] = {}
        """Number of responses by method and status code."""
        self._waiting = 0
        self._answered = asyncio.Event()
        self._faults: list[str] = []
        self._streams: deque[InProcessStream] = deque()
        applier, replica, services = member.applier, member.replica, member.services
        replica.on_failure.append(lambda _: self._answered.set())
        member.keyspace.subscribe_to_corruption(
            lambda error: self._faults.append(f"corruption: {error}")
        )
        # Other members replay the WAL from its start, so it must not be truncated.
        member.entry_applier.after_entry.unsubscribe(member.log_truncator.check)
        member.entry_applier.after_entry.unsubscribe(member.quota_monitor.check)
        # Time passes only in `advance_clock`.
        member.lease_expirer.stop()
        applier.auth_applier.activate_tokens(
            SimpleTokens(applier.authorizer.store, lambda: replica.applied_index, member.clock)
        )
        self._server = called_inside(services, log)
        self.look()

    def look(self) -> None:
        """Updates the value pool from the member's state, for generating the next calls."""
        applier, world = self.member.applier, self.world
        world.revision = applier.keyspace.revision
        world.compacted = applier.keyspace.compacted_revision
        world.members = sorted(applier.membership.members)
        world.auth = applier.authorizer.store.enabled
        raised = AlarmResponse.FromString(applier.alarms.row()).alarms
        world.alarms = [(alarm.memberID, alarm.alarm) for alarm in raised]

    async def run(self, calls: Sequence[Call]) -> None:
        """Sends calls concurrently, and waits for the responses. Raises FuzzFailureError."""
        loopback = self._server.in_process
        self._answered.clear()
        self._waiting = 1
        for call in calls:
            path = call.method.path.encode()
            messages = [message.SerializeToString() for message in call.messages]
            if not loopback.has_method(path):
                raise FaultError(f"unknown method {call.method.path}")
            head, origin = RequestHeaders(path, {}), InProcessPeer(call.user or None)
            if path in self._server.dispatcher.batches:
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
            self._faults.append(f"{self._waiting} calls got no response")
        self.check()
        self.look()

    def answered(self) -> None:
        """Marks one pending call as complete."""
        self._waiting -= 1
        if not self._waiting:
            self._answered.set()

    def take(self, call: Call, answer: bytes | Status | None) -> None:
        """Counts a response or the end of a stream, and records it if it is a failure."""
        code = answer.code if isinstance(answer, Status) else Code.OK
        seen = f"{call.method.name} {Code(code).name}"
        self.counts[seen] = self.counts.get(seen, 0) + 1
        if isinstance(answer, bytes):
            try:
                call.method.response.FromString(answer)
            except DecodeError:
                self._faults.append(f"{call}\n  got a response that cannot be parsed")
        elif isinstance(answer, Status) and _is_fault(call.method, answer):
            self._faults.append(f"{call}\n  failed with {answer}")

    def check(self) -> None:
        """Raises FuzzFailureError with all failures so far, if there are any."""
        faults = [*map(repr, self.member.failures), *self._faults, *self.log.lines]
        if faults:
            raise FaultError("\n".join(faults))

    async def pass_time(self, seconds: float) -> None:
        """Advances the clock, and proposes the expiry of leases that are due."""
        member = self.member
        member.clock.now += seconds
        member.lease_expirer.stop()
        for expiry in member.lessor.collect_expired(1000):
            member.proposer.propose(
                RequestKind.LEASE_EXPIRE, expiry.encode(), expiry, MEMBER_CALLER, 0
            )
        await member.proposer.wait_idle()

    async def rest(self) -> None:
        """Cancels all streams, and waits until the member is idle."""
        for stream in self._streams:
            stream.cancel()
        self._streams.clear()
        await _at_rest(self.member)
        self.check()


def _is_permanent(task: "asyncio.Task[object]") -> bool:
    """Returns True for the current task and for the member's long-lived tasks."""
    name = getattr(task.get_coro(), "__qualname__", "")
    return task is asyncio.current_task() or name.startswith(f"{PeriodicTask.__name__}.")


async def _at_rest(member: Running) -> None:
    keyspace = member.keyspace
    async with asyncio.timeout(SECONDS):
        # For example, a cancelled Lock call still has to delete its key.
        while under_way := {task for task in asyncio.all_tasks() if not _is_permanent(task)}:
            await asyncio.wait(under_way)
    await member.proposer.wait_idle()
    member.compactor.start()
    await until(
        lambda: keyspace.physically_compacted_revision == keyspace.compacted_revision,
        "the end of a compaction",
    )


def _is_fault(method: Method, status: Status) -> bool:
    if status.code not in _NEVER or status.message in _OF_ETCD:
        return False
    if status.message.startswith("grpc: a unary call must carry one message"):
        return False
    return not (status.code == Code.UNKNOWN and method.path.startswith(_INNER))


class _Answered:
    """Callback that passes the response of a unary call to the target."""

    def __init__(self, served: Served, call: Call) -> None:
        self._served, self._call = served, call

    def __call__(self, answer: bytes | Status) -> None:
        self._served.take(self._call, answer)
        self._served.answered()


class _Receiver:
    """Passes the messages and final status of a streaming call to the target."""

    congested = False

    def __init__(self, served: Served, call: Call) -> None:
        self._served, self._call = served, call

    def message(self, data: bytes, /) -> None:
        self._served.take(self._call, data)

    def finished(self, status: Status | None, /) -> None:
        self._served.take(self._call, status)


@asynccontextmanager
async def served(directory: Path) -> AsyncIterator[Served]:
    """Runs a new member under `directory`, and saves a copy of its initial data there."""
    log = ErrorLog()
    log_loop_exceptions(asyncio.get_running_loop(), log)
    async with running(
        directory / "member",
        *_FLAGS,
        log=log,
        environment=Environment(create_peer_transport=_NoOthers),
    ) as member:
        member.crash_copy(directory / _FOLLOWER)
        _Interruptions(member, directory / _INTERRUPTED)
        yield Served(member, log)


async def compare_others(served: Served, directory: Path) -> None:
    """Replays the WAL on other members, and compares their state with the target's.

    Raises FuzzFailureError if a member fails or differs.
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
            folder, *_FLAGS, log=log, environment=Environment(create_peer_transport=_NoOthers)
        ) as member:
            await _at_rest(member)
            found = _state(member)
            # This member elected itself, which started an extra epoch.
            del found["state"][max(row for row in found["state"] if row.startswith(EPOCH_PREFIX))]
            if member.failures or log.lines:
                raise FaultError("\n".join([folder.name, *map(repr, member.failures), *log.lines]))
        for what, value in expected.items():
            if found[what] != value:
                raise FaultError(f"{folder.name} differs in {what}:\n  {value}\n  {found[what]}")


def _state(member: Running) -> dict[str, Any]:
    """Returns the state that must be equal on members that applied the same entries."""
    keyspace, applier = member.keyspace, member.applier
    store = applier.authorizer.store
    return {
        "revisions": (keyspace.revision, keyspace.compacted_revision),
        "HashKV": finished(hash_history(keyspace, 0)),
        "keys": [(key, keyspace.content.meta(key)) for key in sorted(keyspace.content.index)],
        "leases": sorted(
            (lease.id, lease.ttl, lease.grant_index, lease.remaining_ttl, sorted(lease.keys))
            for lease in member.lessor
        ),
        "alarms": applier.alarms.row(),
        "level": applier.level.number,
        "members": sorted(applier.membership.members.items()),
        "auth": (store.enabled, store.revision),
        "users": [(name, store.find_user(name)) for name in store.users()],
        "roles": [(name, store.permissions(name)) for name in store.roles()],
        "state": {
            name: row
            for name, row in keyspace.backend.state.items()
            if name not in (b"applied", b"swept")
        },
    }
