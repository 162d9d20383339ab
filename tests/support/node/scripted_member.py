"""Runs one member's replica and proposer, for a test that plays its peers, its disk and its clock.

Nothing happens until the test causes it, so each intermediate state can be checked.
"""

import asyncio
import errno
from collections.abc import Callable
from concurrent.futures import Executor, Future
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from queue import Empty, SimpleQueue
from random import Random
from typing import Any, Self
from unittest.mock import Mock

from rusd.api.errors import status_of
from rusd.auth.store import AuthStore
from rusd.node.environment import Environment, JoinableThread
from rusd.node.pending import PendingProposals
from rusd.node.proposer import ProposalLimits, Proposer
from rusd.node.raft_transport import RaftTransport
from rusd.node.replica import Replica
from rusd.node.snapshot.staging import StagedSnapshot
from rusd.raft.confchange import ConfChange
from rusd.raft.message import (
    ConfState,
    Entry,
    EntryKind,
    HardState,
    InitialState,
    Message,
    MessageKind,
    RaftConfig,
    Snapshot,
)
from rusd.raft.raw_node import RawNode
from rusd.runtime import frequent_syscalls
from rusd.runtime.log import NULL_LOGGER, Logger
from rusd.runtime.steps import Steps
from rusd.statemachine.feature_level import FeatureLevel
from rusd.statemachine.membership import Membership
from rusd.storage.errors import WalDiskFullError
from rusd.storage.wal import Wal
from tests.support.limits import SMALL_WAL

START = 1024.0
"""The time at which a `ManualTimers` clock starts."""
THREE_VOTERS = ConfState(voters=(1, 2, 3))


async def settle() -> None:
    """Runs the callbacks that are ready, and those that they schedule."""
    for _ in range(8):
        await asyncio.sleep(0)


@dataclass(slots=True)
class _Timer:
    when: float
    callback: Callable[[], object]

    def cancel(self) -> None:
        self.callback = lambda: None


class ManualTimers:
    """Replaces the running event loop's clock and timers with ones that only the test advances."""

    def __init__(self) -> None:
        self.now = START
        self._timers: list[_Timer] = []
        vars(asyncio.get_running_loop()).update(
            time=lambda: self.now,
            call_at=self._call_at,
            call_later=lambda delay, *call: self._call_at(self.now + delay, *call),
        )

    def _call_at(self, when: float, callback: Callable[..., object], *arguments: object) -> _Timer:
        self._timers.append(_Timer(when, partial(callback, *arguments)))
        return self._timers[-1]

    async def advance(self, seconds: float) -> None:
        """Lets time pass, and runs the timers that are due. Adding to `now` makes them late."""
        end = self.now + seconds
        await settle()
        while due := [timer for timer in self._timers if timer.when <= end]:
            timer = min(due, key=lambda each: each.when)
            self._timers.remove(timer)
            self.now = max(self.now, timer.when)
            timer.callback()
            await settle()
        self.now = end


class NonblockingQueue(SimpleQueue[Any]):
    """Lets a timed wait expire at once, and tells a thread that would wait forever to exit."""

    def get(self, block: bool = True, timeout: float | None = None) -> Any:  # noqa: ARG002
        if not self.empty():
            return super().get()
        if timeout is not None:
            raise Empty
        return None


class _InlineExecutor(Executor):
    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future: Future[Any] = Future()
        try:
            future.set_result(function(*args, **kwargs))
        except Exception as error:
            future.set_exception(error)
        return future


@dataclass(frozen=True)
class ThreadlessEnvironment(Environment):
    """An environment whose threads run only when the test calls them, until they have no work."""

    threads: list[Callable[[], None]] = field(default_factory=list)

    def create_executor(self, threads: int, name: str) -> Executor:  # noqa: ARG002
        return _InlineExecutor()

    def start_thread(self, run: Callable[[], None], name: str) -> JoinableThread:  # noqa: ARG002
        self.threads.append(run)
        return Mock(join=run)


class RecordedSnapshot(StagedSnapshot):
    """A snapshot without data, which records what the replica does with it."""

    def __init__(self, index: int, term: int) -> None:
        self.events: list[object] = []
        super().__init__(
            Snapshot(index, term, THREE_VOTERS),
            Path(),
            lambda: self.events.append("swap"),
            lambda: self.events.append("discard"),
        )
        self.message = Message(MessageKind.SNAPSHOT, 1, 2, term, snapshot=self.snapshot)

    def install(self, wal: Wal) -> None:
        wal.reset(self.snapshot.index, self.snapshot.term)
        self.events.append(wal.hard_state)


class ScriptedMember:
    """Member 1, whose log starts after index 1 of term 1. This class is also its state machine,
    which replies to each request with an empty message.
    """

    def __init__(
        self,
        directory: Path,
        limits: ProposalLimits | None = None,
        *,
        conf_state: ConfState = THREE_VOTERS,
        tick_s: float = 0.0,
        log: Logger = NULL_LOGGER,
    ) -> None:
        self.timers = ManualTimers()
        self.environment = ThreadlessEnvironment(
            now=asyncio.get_running_loop().time, create_queue=NonblockingQueue
        )
        self.on_wal_write: Callable[[], None] = lambda: None
        self.full_disk_writes = 0
        """How many of the next WAL writes find the disk full."""
        self.wal = Wal(directory / "wal", self._write_frame, limits=SMALL_WAL)

        self.on_role_change: Callable[[], None] = lambda: None
        """Called from within the Raft core."""
        config = RaftConfig(1, lambda: bytes(16), random_ticks=self._random_ticks)
        self.raw = RawNode(config, InitialState(Snapshot(1, 1, conf_state), HardState(1, 0, 1)))
        self.failures: list[Exception] = []
        self.replica = Replica(self.raw, self.wal, tick_s, self.failures.append, self.environment)

        self.sent: list[Message] = []
        self.sent_snapshots: list[Message] = []
        self.connected_at = {2: START, 3: START}
        self.peers = Mock(active_since=self.connected_at.get)
        self.peers.disconnect.return_value = None
        self.peers.send.side_effect = self.sent.extend
        self.transport = RaftTransport(
            self.replica, self.peers, Mock(send=self.sent_snapshots.append)
        )

        self.pending = PendingProposals()
        self.auth = AuthStore()
        self.level = FeatureLevel(None)
        self.role = Mock(is_writable=True)
        self.proposer = Proposer(
            replica=self.replica,
            pending=self.pending,
            connections=self.transport,
            auth=self.auth,
            level=self.level,
            role=self.role,
            membership=Membership(7, 1),
            applied_term=1,
            status_of=status_of,
            log=log,
            limits=limits or ProposalLimits(),
            random=Random(0),
        )

        self.applied: list[int] = []
        """The indexes of the entries that were passed to the state machine."""
        self.on_apply: Callable[[], None] = lambda: None
        """Called in each step of applying an entry."""
        self.is_stalled = False
        self.is_entry_large = False
        """While it is true, an entry takes one step after another."""
        self.batch_cpu_s = 0.0
        self.request_times: list[float] = []
        self.replica.start(self.proposer, self, self.transport)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.replica.stop()
        self.wal.close()
        assert not self.failures

    def _write_frame(self, descriptor: int, data: bytes, offset: int) -> None:
        self.on_wal_write()
        if self.full_disk_writes:
            self.full_disk_writes -= 1
            raise WalDiskFullError(errno.ENOSPC, "No space left on device")
        frequent_syscalls.write(descriptor, data, offset)

    def _random_ticks(self, _bound: int) -> int:
        self.on_role_change()
        return 0

    # The state machine.

    def is_write_stalled(self) -> bool:
        return self.is_stalled

    def apply(self, entry: Entry, /) -> Steps[None] | None:
        self.applied.append(entry.index)
        if entry.kind == EntryKind.CONF_CHANGE:
            self.raw.apply_conf_change(ConfChange.decode(entry.data))
            self.replica.notify_conf_change()
        elif self.is_entry_large:
            return self._apply_in_steps()
        else:
            self._finish_entry()
        return None

    def _apply_in_steps(self) -> Steps[None]:
        while self.is_entry_large:
            self.on_apply()
            yield None
        self._finish_entry()

    def _finish_entry(self) -> None:
        self.on_apply()
        if (batch := self.pending.end_entry()) is not None:
            for request in batch.requests:
                request.caller.reply(request.tag, b"")
            self.proposer.on_batch_applied(batch, self.batch_cpu_s, self.request_times)

    # The disk and the peers.

    async def fsync(self) -> None:
        """Completes the WAL writes that have been started."""
        self.environment.threads[0]()
        await settle()

    def take_sent(self, kind: int) -> list[Message]:
        """Removes and returns the sent messages of one kind."""
        taken = [message for message in self.sent if message.kind == kind]
        self.sent[:] = [message for message in self.sent if message.kind != kind]
        return taken

    def receive(self, kind: int, sender: int = 2, term: int = 0, **fields: Any) -> None:
        """Delivers a message, by default of the current term."""
        self.replica.receive([Message(kind, 1, sender, term or self.raw.term, **fields)])

    async def follow(self, leader: int = 2) -> None:
        """Makes it a follower of `leader` in the next term."""
        self.receive(MessageKind.HEARTBEAT, leader, self.raw.term + 1)
        await self.fsync()
        self.sent.clear()

    def commit(self, *data: bytes, kind: int = EntryKind.NORMAL) -> None:
        """Delivers committed entries from its leader."""
        raw = self.raw
        log_term, last = raw.log_end()
        self.receive(
            MessageKind.APPEND,
            raw.leader,
            log_term=log_term,
            index=last,
            commit=last + len(data),
            entries=tuple(Entry(raw.term, last + n, each, kind) for n, each in enumerate(data, 1)),
            epoch=raw.position_at(last).epoch,
        )

    def deliver_snapshot(self, index: int, term: int = 2) -> RecordedSnapshot:
        """Delivers a snapshot from member 2."""
        staged = RecordedSnapshot(index, term)
        self.replica.receive_snapshot(staged.message, staged)
        return staged

    async def win_election(self) -> None:
        """Makes it the leader of the next term. No follower has its first entry yet."""
        self.replica.campaign()
        await self.fsync()
        self.receive(MessageKind.VOTE_REPLY)
        await self.fsync()

    async def lead(self) -> None:
        """Makes it the leader of the next term, with both followers up to date."""
        await self.win_election()
        self.acknowledge(2, 3)
        self.sent.clear()

    def acknowledge(self, *followers: int) -> None:
        """Lets followers acknowledge its whole log."""
        for follower in followers:
            self.receive(MessageKind.APPEND_REPLY, follower, index=self.raw.last_index)
