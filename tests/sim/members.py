"""Runs the production `Member`, with its services and RocksDB, on a simulated machine."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Executor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from queue import Empty
from typing import Any, Final, cast

from rusd.api.errors import status_of
from rusd.client.errors import StatusError
from rusd.config import load
from rusd.membership.decision import Wait
from rusd.membership.local import RestartRequest, restart_request_for
from rusd.membership.startup import StartupHooks
from rusd.node.environment import Environment, JoinableThread
from rusd.node.errors import DivergedError
from rusd.runtime.feature_levels import MAX_FEATURE_LEVEL
from rusd.runtime.log import Logger
from rusd.runtime.log.stdlib_handler import log_loop_exceptions
from rusd.server.member import Member, ShutdownCallbacks
from rusd.server.services import Services
from rusd.wire.grpc import Code, Status
from rusd.wire.inprocess import InProcessPeer, InProcessStream, ResponseObserver
from rusd.wire.service import RequestHeaders
from tests.files import copy_at_one_moment
from tests.sim.archive import START, StoreConnection
from tests.sim.machines import Machine
from tests.sim.network import Network, SimulatedPeers
from tests.sim.violation import require
from tests.unit.running import called_inside

_MAX_LIVES: Final = 200
_VARYING: Final = ("bytes", "path", "size")
"""Log fields that differ between runs, because RocksDB's file sizes vary by a few bytes."""
_SIZE: Final = re.compile(r"\d+ bytes|[\d.]+ MiB")
"""Matches sizes in log messages, which vary for the same reason."""

UNAVAILABLE: Final = Status(Code.UNAVAILABLE, "the member has exited")
Answered = Callable[[bytes | Status], None]


@dataclass(frozen=True)
class SimulatedEnvironment(Environment):
    """The `Environment` of a member that runs on a simulated machine."""

    machine: Machine = field(kw_only=True)

    def create_executor(self, threads: int, name: str) -> Executor:
        return self.machine.executor(threads, name)

    def start_thread(self, run: Callable[[], None], name: str) -> JoinableThread:
        return self.machine.spawn(run, name)


def environment_of(machine: Machine, network: Network, level: int) -> SimulatedEnvironment:
    return SimulatedEnvironment(
        now=machine.clock,
        lease_clock=machine.clock,
        time=lambda: START + machine.world.now + machine.wall,
        thread_time=lambda: 0.0,
        sleep=machine.sleep,
        random=machine.world.draw,
        write=machine.disk.write,
        write_synced=machine.disk.write_synced,
        disk_space=machine.disk.space,
        create_peer_transport=cast(Any, partial(SimulatedPeers, network, machine)),
        call_peer=partial(network.ask, machine),
        connect_client=lambda options: _ClientConnection(network, machine, options.endpoints[0]),
        create_queue=machine.queue,
        put_and_yield=lambda queue, item: queue.put(item),
        open_object_store=lambda *_: StoreConnection(network.store, machine),
        max_feature_level=level,
        machine=machine,
    )


class _ClientConnection:
    """Replaces `SingleConnection` of `rusd.client` for the thread of a joining member."""

    def __init__(self, network: Network, machine: Machine, endpoint: str) -> None:
        port = int(endpoint.rpartition(":")[2])
        member: SimulatedMember | None = network.client_ports.get(port)
        if member is None or not member.serving or not network.reaches(machine, member.machine):
            raise ConnectionRefusedError("connection refused")
        self._member, self._machine = member, machine

    def call(
        self, path: str, message: bytes, seconds: float, metadata: Iterable[tuple[str, str]] = ()
    ) -> bytes:
        responses = self._machine.queue()
        encoded = {name.encode(): value.encode() for name, value in metadata}
        self._member.call(path, message, responses.put, seconds, metadata=encoded)
        try:
            response: bytes | Status = responses.get(seconds)
        except Empty:
            raise StatusError("DEADLINE_EXCEEDED", "timeout") from None
        if isinstance(response, Status):
            raise StatusError(response.code.name, response.message)
        return response

    def close(self) -> None:
        pass


class SimulatedLog(Logger):
    """A logger that forwards a member's log lines to the trace."""

    def __init__(self, write: Callable[[str, str], None]) -> None:
        super().__init__("info")
        self._take = write

    def write(
        self, level: str, msg: str, fields: dict[str, object], _filename: str, _line: int
    ) -> None:
        shown = " ".join(
            f"{name}={str(value)[:300]}" for name, value in fields.items() if name not in _VARYING
        )
        if not msg.startswith("reclaimed "):  # whether this is logged depends on file sizes
            self._take(level, _SIZE.sub("some bytes", f"{msg} {shown}".strip()))

    def of(self, machine: Machine) -> SimulatedLog:
        """Returns a logger that goes silent when the machine is killed.

        The coroutines of a killed process may still log while they are garbage collected.
        """
        return SimulatedLog(lambda *line: self._take(*line) if machine.alive else None)


class SimulatedMember:
    """One cluster member across restarts. Each incarnation is a process on a new `Machine`."""

    def __init__(
        self, network: Network, name: str, folder: Path, flags: list[str], log: SimulatedLog
    ) -> None:
        self.network, self.name, self.folder, self.log = network, name, folder, log
        self.flags = flags
        """The command-line flags, which are read at each start."""
        self.level = MAX_FEATURE_LEVEL
        """The highest feature level that the member supports; lower when it simulates the previous
        version.
        """
        self.turn, self.rate, self.wall = 0.0, 1.0, 0.0
        """The `Machine` settings of the same names, which apply to every incarnation."""
        self.lives = 0
        self.machine: Machine
        self.member: Member | None = None
        self.serving = False
        self.up = False
        self.failure: Exception | None = None
        self.was_removed = False
        self.waiting: Wait | None = None
        """What the process is waiting for before it can open the member."""
        self.on_open: list[Callable[[SimulatedMember], None]] = []
        """Callbacks that run when the member has opened its data, before it starts."""
        self.on_answer: list[Callable[[SimulatedMember], None]] = []
        """Callbacks that run when the member responds to a unary request. A read may reveal part of
        an entry that is being applied incrementally.
        """
        self.on_end: list[Callable[[], None]] = []
        """Callbacks that run when the process exits without being killed, so that a supervisor can
        restart it.
        """
        self.unanswered: dict[int, Answered] = {}
        """The callbacks of in-flight requests, by request number."""
        self._last = 0
        self._graves: list[tuple[Member | None, object, Machine]] = []
        """The member, main task and machine of each killed process, which `close` frees."""

    def __str__(self) -> str:
        return self.name

    @property
    def directory(self) -> Path:
        return self.folder / f"{self.name}.{self.lives}"

    def start(self, restart: RestartRequest | None = None) -> None:
        """Starts the process. With `restart`, the same process opens the member again."""
        self.machine = Machine(self.network.world, self.name)
        self.machine.turn, self.machine.rate = self.turn, self.rate
        self.machine.wall = self.wall
        self.up, self.serving, self.failure, self.waiting = True, False, None, None
        require(self.lives < _MAX_LIVES, self, "restarts in a loop")
        self.machine.post(self._begin, restart)

    def _begin(self, restart: RestartRequest | None) -> None:
        loop = self.machine.loop
        log_loop_exceptions(loop, self.log.of(self.machine))
        self._task = loop.create_task(self._run(self.machine, restart))

    async def _run(self, machine: Machine, restart: RestartRequest | None) -> None:
        """Opens and starts the member, as `rusd.server.run` does."""
        log = self.log.of(machine)

        async def waiting(wait: Wait) -> None:
            self.waiting = wait

        try:
            config = load([f"--data-dir={self.directory}", "--bcrypt-cost=4", *self.flags], {})
            reopen = partial(self.network.world.after, 0.0, self._reopen, machine)
            ends = ShutdownCallbacks(
                partial(self._failed, machine), partial(self._removed, machine), reopen
            )
            environment = environment_of(machine, self.network, self.level)
            hooks = StartupHooks(on_wait=waiting)
            self.member = member = await Member.open(
                config, log, ends, status_of, environment=environment, hooks=hooks, restart=restart
            )
            self.waiting = None
            services = Services(member, config, log)
            self.server = called_inside(services, log)
            for follow_up in self.on_open:
                follow_up(self)
            member.start()
            with suppress(DivergedError):  # the process stays, to report why it does not serve
                await member.wait_until_ready()
                self.serving = True
        except Exception as error:
            self._failed(machine, error)

    def _failed(self, machine: Machine, error: Exception) -> None:
        if machine is self.machine and self.failure is None:
            self.failure = error
            self.log.write("warn", f"exits: {type(error).__name__}: {error}", {}, "", 0)
            restart = restart_request_for(
                error, self.member.history_monitor.summary() if self.member else None
            )
            if restart is None:
                self.network.world.after(0.0, self._exit, machine)
            else:
                self.network.world.after(0.0, self._reopen, machine, restart)

    def _removed(self, machine: Machine) -> None:
        if machine is self.machine:
            self.was_removed = True
            self.network.world.after(0.0, self._exit, machine)

    def _reopen(self, machine: Machine, restart: RestartRequest) -> None:
        """Closes the member and opens it again. Closing is simulated as a crash."""
        if machine is self.machine and self.up:
            self.kill()
            self.start(restart)

    def _exit(self, machine: Machine) -> None:
        if machine is self.machine and self.up:
            self.kill()
            for follow_up in self.on_end:
                follow_up()

    def kill(self) -> None:
        """Kills the process immediately. The next incarnation gets a copy of its files."""
        machine, member = self.machine, self.member
        machine.kill()
        self.up = self.serving = False
        for peers in list(self.network.members.values()):
            if peers.machine is machine:
                peers.leave()
        before = self.directory
        self.lives += 1
        if before.exists():  # it may have exited before creating its directory
            copy_at_one_moment(before, self.directory)
        self._graves.append((member, getattr(self, "_task", None), machine))
        self.member = None
        unanswered, self.unanswered = self.unanswered, {}
        for answered in unanswered.values():
            self.network.world.after(self.network.way(), answered, UNAVAILABLE)

    def close(self) -> None:
        """Closes the databases of all incarnations."""
        if self.up:
            self._graves.append((self.member, self._task, self.machine))
        for member, _, machine in self._graves:
            machine.close()
            if member is not None:
                member._resources.close()

    # Client requests.

    def call(
        self,
        path: str,
        message: bytes,
        answered: Answered,
        timeout: float = 7.0,
        user: str = "root",
        metadata: dict[bytes, bytes] | None = None,
    ) -> None:
        """Sends a unary request with `user`'s certificate. `on_response` gets the response or the
        error.
        """
        world = self.network.world
        self._last = number = self._last + 1
        self.unanswered[number] = answered

        def finish(answer: bytes | Status) -> None:
            take = self.unanswered.pop(number, None)
            if take is not None:
                if isinstance(answer, bytes):
                    for follow_up in self.on_answer:
                        follow_up(self)
                world.after(self.network.way(), take, answer)

        def begin() -> None:
            head = RequestHeaders(path.encode(), metadata or {}, timeout)
            self.server.in_process.call(head, message, finish, InProcessPeer(user))

        def arrive(machine: Machine) -> None:
            if self.serving and machine is self.machine:
                machine.post(begin)
            else:
                finish(UNAVAILABLE)

        world.after(self.network.way(), arrive, self.machine)

    def stream(self, path: str, receiver: ResponseObserver) -> InProcessStream:
        """Opens a gRPC stream as root. It must be called on the member's event loop."""
        head = RequestHeaders(path.encode(), {})
        return self.server.in_process.stream(head, receiver, InProcessPeer("root"))


@contextmanager
def one_clock(machines: Callable[[], Machine | None]) -> Iterator[None]:
    """Patches `monotonic` in all rusd modules to return the current machine's simulated time."""

    def now() -> float:
        machine = machines()
        return 0.0 if machine is None else machine.clock()

    replaced: list[tuple[Any, Any]] = [
        (module, module.monotonic)
        for name, module in list(sys.modules.items())
        if name.startswith("rusd.") and hasattr(module, "monotonic")
    ]
    for module, _ in replaced:
        module.monotonic = now
    try:
        yield
    finally:
        for module, monotonic in replaced:
            module.monotonic = monotonic
