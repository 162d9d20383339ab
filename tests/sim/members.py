"""Runs the production `Member`, with its services and RocksDB, on a simulated machine."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from concurrent.futures import Executor
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from pathlib import Path
from queue import Empty
from types import SimpleNamespace
from typing import Any, Final, cast

import bcrypt

from rusd.api.errors import status_of
from rusd.client.errors import StatusError
from rusd.config import Config
from rusd.extensions.archive.limits import ARCHIVE_LIMITS, ArchiveLimits
from rusd.extensions.audit.writer import AuditWriter
from rusd.extensions.standby.context import SEED_LIMITS, SeedLimits
from rusd.membership.local import RestartRequest, restart_request_for
from rusd.membership.rules.actions import Wait
from rusd.membership.startup import StartupHooks
from rusd.mvcc.store.limits import KEYSPACE_LIMITS, KeyspaceLimits
from rusd.node.environment import Environment, JoinableThread
from rusd.node.errors import DivergedError
from rusd.node.limits import REPLICATION_LIMITS, ReplicationLimits
from rusd.runtime.feature_levels import MAX_FEATURE_LEVEL
from rusd.runtime.log import Logger
from rusd.runtime.log.stdlib_handler import log_loop_exceptions
from rusd.runtime.steps import ITERATION_BUDGET_S
from rusd.server.member import Member, ShutdownCallbacks
from rusd.server.root_password import enable_auth
from rusd.server.services import Services
from rusd.storage import quarantine
from rusd.storage.engine import Engine
from rusd.storage.wal import WalLimits
from rusd.wire.grpc import Code, Status
from rusd.wire.http import HttpRequest
from rusd.wire.inprocess import InProcessPeer, InProcessStream, ResponseObserver
from rusd.wire.service import RequestHeaders
from tests.sim.archive import START_UNIX_TIME, StoreConnection
from tests.sim.channels import SimulatedChannel
from tests.sim.machines import DEFAULT_FSYNC_S, Machine
from tests.sim.network import SimulatedNetwork, SimulatedPeerTransport
from tests.sim.violation import require
from tests.support.extensions import create_extensions, load_config
from tests.support.files import copy_consistently
from tests.support.inprocess_member import in_process_server

_MAX_INCARNATIONS: Final = 200
_SMALL_SEGMENTS: Final = WalLimits(segment_bytes=4 << 10)
_SMALL_CACHE_BYTES: Final = 1000
_NONDETERMINISTIC_FIELDS: Final = ("bytes", "path", "size")
"""Log fields that differ between runs, because RocksDB's file sizes vary by a few bytes."""
_SIZE_PATTERN: Final = re.compile(r"\d+ bytes|[\d.]+ MiB")
"""Matches sizes in log messages, which vary for the same reason."""

UNAVAILABLE: Final = Status(Code.UNAVAILABLE, "the member has exited")
ResponseCallback = Callable[[bytes | Status], None]


class SimulatedEngine(Engine):
    """A database whose size is always 0, because RocksDB's file sizes differ between runs."""

    def size(self) -> int:
        return 0

    def live_size(self) -> int:
        return self.size()


@dataclass(frozen=True, slots=True)
class MemberSettings:
    """What all members of a run have in common, beyond their flags."""

    wal: WalLimits = _SMALL_SEGMENTS
    replication: ReplicationLimits = REPLICATION_LIMITS
    keyspace: KeyspaceLimits = KEYSPACE_LIMITS
    archive: ArchiveLimits = ARCHIVE_LIMITS
    seeding: SeedLimits = SEED_LIMITS
    engine: type[Engine] = SimulatedEngine
    read_s: float = 0.0
    """The time to read an uncached value. Unless it is 0, few values are cached."""
    watch_step_cost: float = 0.0
    """The share of an event loop iteration that each step of the `WatchHub` takes. Simulated time
    stops while a member computes, so with 0 a broadcast never yields.
    """


SHORT_LOG_SETTINGS: Final = MemberSettings(
    replace(_SMALL_SEGMENTS, span_bytes=500, read_bytes=2000),
    ReplicationLimits(
        catch_up_entry_bytes=8 << 10,
        truncation_step_entries=3,
        points_in_memory=1,
        max_inflight_bytes=32 << 10,
    ),
)
"""Settings with which a member that lags by a few entries needs the WAL or a snapshot."""


@dataclass(frozen=True)
class SimulatedEnvironment(Environment):
    """The `Environment` of a member that runs on a simulated machine."""

    machine: Machine = field(kw_only=True)

    def create_executor(self, threads: int, name: str) -> Executor:
        return self.machine.executor(threads, name)

    def start_thread(self, run: Callable[[], None], name: str) -> JoinableThread:
        return self.machine.spawn(run, name)


def with_peer_tls(flags: Iterable[str]) -> list[str]:
    """Returns the flags with https in their peer URLs, whose ports are those from 2000 to 2999."""
    return [flag.replace("http://127.0.0.1:2", "https://127.0.0.1:2") for flag in flags]


async def _open_channel(
    network: SimulatedNetwork, machine: Machine, endpoint: str, _options: object
) -> SimulatedChannel:
    return SimulatedChannel(network, machine, endpoint)


def environment_of(
    machine: Machine,
    network: SimulatedNetwork,
    level: int,
    settings: MemberSettings = SHORT_LOG_SETTINGS,
    on_quarantine: Callable[[Path], None] = lambda _: None,
) -> SimulatedEnvironment:
    watch_cost_s = count(step=settings.watch_step_cost * ITERATION_BUDGET_S)

    def wall_clock() -> float:
        machine.world.counts["wrong clock readings"] += bool(machine.wall_clock_offset_s)
        return START_UNIX_TIME + machine.world.now + machine.wall_clock_offset_s

    def move_to_quarantine(data_dir: Path, wal_dir: str, now: float) -> Path:
        directory = quarantine.move_to_quarantine(data_dir, wal_dir, now)
        on_quarantine(directory)
        return directory

    return SimulatedEnvironment(
        now=machine.clock,
        lease_clock=machine.clock,
        watch_clock=lambda: machine.clock() + next(watch_cost_s),
        time=wall_clock,
        release_time=START_UNIX_TIME - 30 * 86_400,
        thread_time=lambda: 0.0,
        run_queue_time=lambda: None,
        count_sleeps=None,
        sleep=machine.sleep,
        random=machine.world.rng,
        random_salt=machine.world.salt_rng.randbytes,
        write=machine.disk.write,
        write_synced=machine.disk.write_synced,
        open_engine=settings.engine,
        delay_read=partial(machine.disk.delay_read, settings.read_s) if settings.read_s else None,
        move_to_quarantine=move_to_quarantine,
        is_backend_stalled=machine.disk.is_backend_stalled,
        disk_space=machine.disk.space,
        create_peer_transport=cast(Any, partial(SimulatedPeerTransport, network, machine)),
        call_peer=partial(network.call_as_non_member, machine),
        connect_client=lambda options: _ClientConnection(network, machine, options.endpoints[0]),
        open_channel=partial(_open_channel, network, machine),
        create_queue=machine.queue,
        put_and_yield=lambda queue, item: queue.put(item),
        max_feature_level=level,
        wal_limits=settings.wal,
        keyspace_limits=settings.keyspace,
        replication_limits=settings.replication,
        machine=machine,
    )


class _ClientConnection:
    """Replaces `SingleConnection` of `rusd.client` for the thread of a joining member."""

    def __init__(self, network: SimulatedNetwork, machine: Machine, endpoint: str) -> None:
        port = int(endpoint.rpartition(":")[2])
        member: SimulatedMember | None = network.client_ports.get(port)
        if (
            member is None
            or not member.is_serving
            or not network.can_reach(machine, member.machine)
        ):
            raise ConnectionRefusedError("connection refused")
        self._member = member
        self._machine = machine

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


async def _run_bcrypt(
    _source: object, password: bytes, hash_or_cost: str | int, _candidate: object = None
) -> object:
    """Replaces the worker process of `PasswordHasher`, which does not run in simulated time."""
    if isinstance(hash_or_cost, int):
        return bcrypt.hashpw(password, bcrypt.gensalt(hash_or_cost)).decode()
    return bcrypt.checkpw(password, hash_or_cost.encode())


class SimulatedLog(Logger):
    """A logger that forwards a member's log lines to the trace."""

    def __init__(self, write: Callable[[str, str], None]) -> None:
        super().__init__("info")
        self._sink = write

    def write(
        self, level: str, msg: str, fields: dict[str, object], _filename: str, _line: int
    ) -> None:
        formatted_fields = " ".join(
            f"{name}={str(value)[:300]}"
            for name, value in fields.items()
            if name not in _NONDETERMINISTIC_FIELDS
        )
        if not msg.startswith("reclaimed "):  # whether this is logged depends on file sizes
            self._sink(level, _SIZE_PATTERN.sub("some bytes", f"{msg} {formatted_fields}".strip()))

    def for_machine(self, machine: Machine) -> SimulatedLog:
        """Returns a logger that goes silent when the machine is killed.

        The coroutines of a killed process may still log while they are garbage collected.
        """
        return SimulatedLog(lambda *line: self._sink(*line) if machine.alive else None)


class SimulatedMember:
    """One cluster member across restarts. Each incarnation is a process on a new `Machine`."""

    def __init__(
        self,
        network: SimulatedNetwork,
        name: str,
        parent_directory: Path,
        flags: list[str],
        log: SimulatedLog,
        settings: MemberSettings,
        on_quarantine: Callable[[Path], None],
    ) -> None:
        self.settings = settings
        self._on_quarantine = on_quarantine
        self.network = network
        self.name = name
        self.parent_directory = parent_directory
        self.log = log
        self.flags = flags
        """The command-line flags, which are read at each start."""
        self.uses_peer_tls = False
        """Whether the peer URLs in `flags` stand for https URLs."""
        self.enables_auth = False
        """Whether an operator enables authentication, with a password that no member is given."""
        self.feature_level = MAX_FEATURE_LEVEL
        """The highest feature level that the member supports; higher when it simulates the next
        version.
        """
        # The `Machine` settings of the same names, which apply to every incarnation.
        self.loop_interval_s = 0.0
        self.clock_rate = 1.0
        self.wall_clock_offset_s = 0.0

        self.mean_fsync_s = DEFAULT_FSYNC_S
        self.min_fsync_s = 0.0
        self.audit_writer: AuditWriter | None = None
        self.incarnation = 0
        self.machine: Machine
        self.member: Member | None = None
        self.is_serving = False
        self.is_running = False
        self.failure: Exception | None = None
        self.was_removed = False
        self.startup_wait: Wait | None = None
        """What the process is waiting for before it can open the member."""
        self.on_open: list[Callable[[SimulatedMember], None]] = []
        """Callbacks that run when the member has opened its data, before it starts."""
        self.on_response: list[Callable[[SimulatedMember], None]] = []
        """Callbacks that run when the member responds to a unary request. A read may reveal part of
        an entry that is being applied incrementally.
        """
        self.on_exit: list[Callable[[], None]] = []
        """Callbacks that run when the process exits without being killed, so that a supervisor can
        restart it.
        """
        self.in_flight: dict[int, ResponseCallback] = {}
        """The callbacks of in-flight requests, by request number."""
        self._last_request_number = 0
        self._dead_incarnations: list[tuple[Member | None, object, Machine]] = []
        """The member, main task and machine of each killed process, which `close` frees."""

    def __str__(self) -> str:
        return self.name

    @property
    def opened(self) -> Member:
        """The member, which must have opened its data."""
        assert self.member is not None, f"{self} is down"
        return self.member

    @property
    def directory(self) -> Path:
        return self.parent_directory / f"{self.name}.{self.incarnation}"

    def start(self, restart: RestartRequest | None = None) -> None:
        """Starts the process. With `restart`, the same process opens the member again."""
        self.machine = Machine(self.network.world, self.name)
        self.machine.loop_interval_s = self.loop_interval_s
        self.machine.clock_rate = self.clock_rate
        self.machine.wall_clock_offset_s = self.wall_clock_offset_s
        self.machine.disk.mean_fsync_s = self.mean_fsync_s
        self.machine.disk.min_fsync_s = self.min_fsync_s
        self.is_running = True
        self.is_serving = False
        self.failure = None
        self.startup_wait = None
        require(self.incarnation < _MAX_INCARNATIONS, self, "restarts in a loop")
        self.machine.post(self._create_main_task, restart)

    def _create_main_task(self, restart: RestartRequest | None) -> None:
        loop = self.machine.loop
        log_loop_exceptions(loop, self.log.for_machine(self.machine))
        self._task = loop.create_task(self._run(self.machine, restart))

    def _load_config(self) -> Config:
        flags = with_peer_tls(self.flags) if self.uses_peer_tls else self.flags
        return load_config([f"--data-dir={self.directory}", "--bcrypt-cost=4", *flags])

    async def _run(self, machine: Machine, restart: RestartRequest | None) -> None:
        """Opens and starts the member, as `rusd.server.run` does."""
        log = self.log.for_machine(machine)

        async def waiting(wait: Wait) -> None:
            self.startup_wait = wait

        try:
            config = self._load_config()
            reopen = partial(self.network.world.call_later, 0.0, self._reopen, machine)
            shutdown_callbacks = ShutdownCallbacks(
                partial(self._on_failure, machine), partial(self._on_removed, machine), reopen
            )
            environment = environment_of(
                machine, self.network, self.feature_level, self.settings, self._on_quarantine
            )
            hooks = StartupHooks(on_wait=waiting)
            self.extensions = create_extensions(
                config,
                log,
                audit=[self.audit_writer],
                archive=[
                    lambda *_: StoreConnection(self.network.store, machine),
                    self.settings.archive,
                ],
                standby=[self.settings.seeding],
                pki=[environment],
            )
            self.member = member = await Member.open(
                config,
                log,
                shutdown_callbacks,
                status_of,
                environment=environment,
                hooks=hooks,
                restart=restart,
                extensions=self.extensions,
            )
            self.startup_wait = None
            if self.settings.read_s:
                shrink_cache = partial(member.storage.keyspace.resize_cache, _SMALL_CACHE_BYTES)
                shrink_cache()
                member.consensus.snapshot_receiver.on_swap.append(lambda _: shrink_cache())
            services = Services(member, config, log)
            hasher = services.password_hasher
            hasher._submit = _run_bcrypt
            self.server = in_process_server(services, log)
            self._health_routes = services.health_checks.routes()
            for callback in self.on_open:
                callback(self)
            member.start()
            with suppress(DivergedError):  # the process stays, to report why it does not serve
                await services.wait_until_ready()
                if self.enables_auth and not member.storage.auth_store.enabled:
                    await enable_auth(member, hasher, str(machine.world.rng.random()), log)
                self.is_serving = True
        except Exception as error:
            self._on_failure(machine, error)

    def _on_failure(self, machine: Machine, error: Exception) -> None:
        if machine is self.machine and self.failure is None:
            self.failure = error
            self.log.write("warn", f"exits: {type(error).__name__}: {error}", {}, "", 0)
            is_bug = isinstance(error, TypeError | AttributeError | NameError)
            require(not is_bug, self.name, "exits because of a bug:", repr(error))
            restart = restart_request_for(
                error, self.member.jobs.prober.data_summary() if self.member else None
            )
            if restart is None:
                self.network.world.call_later(0.0, self._exit, machine)
            else:
                self.network.world.call_later(0.0, self._reopen, machine, restart)

    def _on_removed(self, machine: Machine) -> None:
        if machine is self.machine:
            self.was_removed = True
            self.network.world.call_later(0.0, self._exit, machine)

    def _reopen(self, machine: Machine, restart: RestartRequest) -> None:
        """Closes the member and opens it again. Closing is simulated as a crash."""
        if machine is self.machine and self.is_running:
            self.kill()
            self.start(restart)

    def _exit(self, machine: Machine) -> None:
        if machine is self.machine and self.is_running:
            self.kill()
            for callback in self.on_exit:
                callback()

    def kill(self) -> None:
        """Kills the process immediately. The next incarnation gets a copy of its files."""
        machine = self.machine
        member = self.member
        machine.kill()
        self.is_running = self.is_serving = False
        for peers in list(self.network.members.values()):
            if peers.machine is machine:
                peers.unregister()
        before = self.directory
        self.incarnation += 1
        if before.exists():  # it may have exited before creating its directory
            self._inherit_files(before)
        self._dead_incarnations.append((member, getattr(self, "_task", None), machine))
        self.member = None
        in_flight = self.in_flight
        self.in_flight = {}
        for on_response in in_flight.values():
            self.network.world.call_later(self.network.draw_latency(), on_response, UNAVAILABLE)

    def _inherit_files(self, previous: Path) -> None:
        """Copies the files of a killed process, whose database stays open until `close`."""
        copy_consistently(previous, self.directory)

    def close(self) -> None:
        """Closes the databases of all incarnations."""
        if self.is_running:
            self._dead_incarnations.append((self.member, self._task, self.machine))
        for member, _, machine in self._dead_incarnations:
            machine.close()
            if member is not None:
                member._exit_stack.close()

    # Client requests.

    def call(
        self,
        path: str,
        message: bytes,
        on_response: ResponseCallback,
        timeout: float = 7.0,
        user: str = "root",
        metadata: dict[bytes, bytes] | None = None,
    ) -> None:
        """Sends a unary request with `user`'s certificate. `on_response` gets the response or the
        error.
        """
        world = self.network.world
        self._last_request_number = number = self._last_request_number + 1
        self.in_flight[number] = on_response

        def finish(response: bytes | Status) -> None:
            deliver = self.in_flight.pop(number, None)
            if deliver is not None:
                if isinstance(response, bytes):
                    for callback in self.on_response:
                        callback(self)
                world.call_later(self.network.draw_latency(), deliver, response)

        def begin() -> None:
            head = RequestHeaders(path.encode(), metadata or {}, timeout)
            self.server.in_process.call(head, message, finish, InProcessPeer(user))

        def arrive(machine: Machine) -> None:
            if self.is_serving and machine is self.machine:
                machine.post(begin)
            else:
                finish(UNAVAILABLE)

        world.call_later(self.network.draw_latency(), arrive, self.machine)

    def get_health(self, path: str, on_status: Callable[[int], None]) -> None:
        """Requests a health endpoint. `on_status` gets the HTTP status, unless the member exits."""
        exchange = SimpleNamespace(respond=lambda response: on_status(response.status))
        self.machine.post(self._health_routes[path], HttpRequest("GET", path, ""), exchange)

    def stream(self, path: str, receiver: ResponseObserver) -> InProcessStream:
        """Opens a gRPC stream as root. It must be called on the member's event loop."""
        head = RequestHeaders(path.encode(), {})
        return self.server.in_process.stream(head, receiver, InProcessPeer("root"))
