"""Runs a real member with its services in a unit test's event loop, without listeners. The test
controls its lease clock.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from rusd.api.errors import status_of
from rusd.config import Config
from rusd.node.environment import REAL_ENVIRONMENT, Environment
from rusd.node.proposal import MEMBER_CALLER
from rusd.pb.rpc_pb2 import DefragmentResponse, PutRequest
from rusd.runtime.log import Logger
from rusd.runtime.log.stdlib_handler import standard_logger
from rusd.server.member import Member, ShutdownCallbacks
from rusd.server.services import Services
from rusd.statemachine.entry import RequestKind
from rusd.storage.wal import WAL_LIMITS
from rusd.wire.grpc import Status
from rusd.wire.limits import ServerLimits
from rusd.wire.server import Server
from rusd.wire.service import AuthIdentity, RequestHeaders, UnaryCall, UnaryMethod
from tests.support.extensions import archiver_of, create_extensions, load_config, standby_of
from tests.support.files import copy_consistently
from tests.support.limits import SMALL_WAL
from tests.support.methods import UNARY_METHODS
from tests.support.mvcc.release import release_backend

if TYPE_CHECKING:
    from rusd.extensions.archive.archiver import Archiver
    from rusd.extensions.audit.writer import AuditWriter
    from rusd.extensions.standby.controller import StandbyController

WAIT_TIMEOUT_S = 30.0
"""How long a test waits for an expected event before it fails."""

# The cluster and member IDs of a member that is started without flags, as in etcd.
CLUSTER_ID = 0xCDF818194E3A8C32
MEMBER_ID = 0x8E9E05C52164694D


class ManualClock:
    """A clock in seconds that only the test advances."""

    def __init__(self) -> None:
        self.now = 1000.0

    def __call__(self) -> float:
        return self.now


class ResponseRecorder:
    """A fake client connection that records the responses to its calls, by tag."""

    def __init__(self) -> None:
        self.responses: dict[int, bytes | Status] = {}
        self._arrived = asyncio.Event()

    common_name: str | None = None
    remote = ""
    identity: AuthIdentity | None = None
    identify = None

    def call_on_cancel(self, _tag: int, _cancel: Callable[[], None], /) -> None:
        pass

    def may_build_large_response(self, _tag: int, /) -> bool:
        return True

    def defer(self, _tag: int, _again: Callable[[], None], /) -> None:
        raise AssertionError("this client never applies backpressure")

    def is_awaiting(self, _tag: int, /) -> bool:
        return True

    def reply(self, tag: int, message: bytes, /) -> None:
        assert tag not in self.responses, "responded twice"
        self.responses[tag] = message
        self._arrived.set()

    def fail(self, tag: int, status: Status, /) -> None:
        assert tag not in self.responses, "responded twice"
        self.responses[tag] = status
        self._arrived.set()

    async def wait_response(self, tag: int = 1) -> bytes | Status:
        """Waits for the response to the call with `tag`, and returns it."""
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while tag not in self.responses:
                self._arrived.clear()
                await self._arrived.wait()
        return self.responses[tag]


class CallbackHolder:
    """A `LeaseHolder` that passes each outcome to a callback."""

    def __init__(self, done: Callable[[int | Exception], None]) -> None:
        self._done = done
        self.has_gone = False

    def is_awaiting(self, _lease: int, /) -> bool:
        return not self.has_gone

    def on_renewed(self, _lease: int, ttl: int | Exception, /) -> None:
        self._done(ttl)


def unary_call(recorder: ResponseRecorder, tag: int, request: Any) -> UnaryCall:
    """Returns a unary call with `request`, which is a protobuf message or raw bytes."""
    message = request if isinstance(request, bytes) else request.SerializeToString()
    return recorder, tag, RequestHeaders(b"", {}), message


class RunningMember(Member):
    """A member with its services, and helpers to send it requests."""

    config: Config
    log: Logger
    clock: ManualClock
    failures: list[Exception]
    """The errors that would have stopped the member."""
    services: Services

    def __init__(self, *parts: Any) -> None:
        super().__init__(*parts)
        # Short names for the components that most tests use.
        storage = self.storage
        consensus = self.consensus
        self.engine = storage.engine
        self.wal = storage.wal
        self.applier = storage.applier
        self.keyspace = storage.keyspace
        self.lessor = storage.lessor
        self.membership = storage.membership
        self.alarms = storage.alarms
        self.raw_node = consensus.raw_node
        self.replica = consensus.replica
        self.proposer = consensus.proposer
        self.peers = consensus.peers

    @property
    def archiver(self) -> "Archiver":
        return archiver_of(self)

    @property
    def standby(self) -> "StandbyController":
        return standby_of(self)

    @classmethod
    async def open_at(
        cls,
        directory: Path,
        *flags: str,
        log: Logger | None = None,
        environment: Environment = REAL_ENVIRONMENT,
        audit_writer: "AuditWriter | None" = None,
        archive_arguments: Sequence[object] = (),
        **open_options: Any,
    ) -> Self:
        """Opens a member in a new or existing data directory, with command-line flags.
        `open_options` are passed to `Member.open`.
        """
        config = load_config([f"--data-dir={directory}", "--bcrypt-cost=4", *flags])
        log = log or Logger(outputs=())
        clock = ManualClock()
        failures = list[Exception]()
        ends = ShutdownCallbacks(failures.append, lambda: None)
        environment = replace(environment, lease_clock=clock)
        if environment.wal_limits is WAL_LIMITS:
            environment = replace(environment, wal_limits=SMALL_WAL)
        extensions = create_extensions(config, log, audit=[audit_writer], archive=archive_arguments)
        member = await cls.open(
            config,
            log,
            ends,
            status_of,
            environment=environment,
            extensions=extensions,
            **open_options,
        )
        member.config = config
        member.log = log
        member.clock = clock
        member.failures = failures
        member.services = Services(member, config, log)
        return member

    @property
    def directory(self) -> Path:
        return Path(self.config.data_dir)

    async def propose(self, kind: int, request: Any) -> bytes | Status:
        """Proposes a request, and waits for its response."""
        caller = ResponseRecorder()
        self.submit(kind, request, caller, 1)
        return await caller.wait_response()

    def submit(self, kind: int, request: Any, caller: Any = MEMBER_CALLER, tag: int = 0) -> bool:
        """Proposes a request without waiting. Returns False if it is rejected immediately."""
        message = request.SerializeToString()
        return self.proposer.propose(kind, message, request, caller, tag)

    def put(
        self, caller: ResponseRecorder, tag: int, key: bytes = b"k", value: bytes = b"v"
    ) -> bool:
        return self.submit(RequestKind.PUT, PutRequest(key=key, value=value), caller, tag)

    async def renew(self, lease: int) -> int | Exception:
        """Renews a lease. Returns its TTL in seconds, 0 if it has expired, or the error."""
        done: asyncio.Future[int | Exception] = asyncio.get_running_loop().create_future()
        self.consensus.lease_renewer.renew(lease, CallbackHolder(done.set_result))
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            return await done

    async def request(self, request: Any, caller: ResponseRecorder | None = None) -> Any:
        """Calls the unary method for the request's type. Returns the response, or the error
        status.
        """
        (response,) = await self.request_all(request, caller=caller)
        return response

    async def request_all(
        self, *requests: Any, caller: ResponseRecorder | None = None
    ) -> list[Any]:
        """Sends requests of one method as a batch, and returns the responses. Bytes are sent
        unchanged.
        """
        caller = caller or ResponseRecorder()
        rpc_method = UNARY_METHODS[type(requests[0])]
        (method,) = [each for each in self.services.methods if each.path == rpc_method.path]
        assert isinstance(method, UnaryMethod)
        method.handle([unary_call(caller, tag, each) for tag, each in enumerate(requests)])
        responses = [await caller.wait_response(tag) for tag in range(len(requests))]
        return [
            self._check_header(rpc_method.response.FromString(each))
            if isinstance(each, bytes)
            else each
            for each in responses
        ]

    def _check_header(self, response: Any) -> Any:
        """Checks the header of a response, and returns the response."""
        if not isinstance(response, DefragmentResponse):
            header = response.header
            membership = self.membership
            assert header.cluster_id == membership.cluster_id
            assert header.member_id == membership.local_id
            assert header.raft_term == self.raw_node.term
        return response

    def crash_copy(self, target: Path) -> Path:
        """Copies the data directory to `target` as a kill at this instant would leave it."""
        copy_consistently(self.directory, target)
        return target

    async def stop(self) -> None:
        """Shuts the member down in the same order as the server does."""
        has_failed = self.replica.failure is not None
        if not has_failed:
            await self.step_down()
        await self.services.stop()
        self.stop_background_jobs()
        if not has_failed:
            await self.drain(WAIT_TIMEOUT_S)
        await self.disconnect()
        self.services.close()
        await self.close(has_failed)
        for extension in self.extensions:
            extension.close()
        release_backend(self.keyspace)
        vars(self.engine).clear()
        self.log.close()


def in_process_server(services: Services, log: Logger) -> Server:
    """Returns a server without listeners, whose services are called through its in-process
    channel.
    """

    def no_http(*_: object) -> None:
        raise AssertionError("unexpected plain HTTP request")

    logger = standard_logger(log, "rusd.tests")
    return Server(
        services.intercepted_methods(), no_http, ServerLimits(), logger, services.local_channel
    )


async def until(condition: Any, description: str = "the condition") -> None:
    """Polls `condition` until it is true. Fails the test with `description` after the timeout."""
    try:
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while not condition():
                await asyncio.sleep(0.01)
    except TimeoutError:
        raise AssertionError(f"not within {WAIT_TIMEOUT_S} s: {description}") from None


@asynccontextmanager
async def running(
    directory: Path, *flags: str, **open_options: Any
) -> AsyncIterator[RunningMember]:
    """Runs a single-member cluster. Takes the parameters of `RunningMember.open_at`."""
    member = await RunningMember.open_at(directory, *flags, **open_options)
    # Otherwise the member would report a busy machine as a stalled disk.
    member.jobs.disk_stall_monitor._stall_timeout_s = WAIT_TIMEOUT_S
    try:
        member.start()
        await member.wait_until_ready()
        yield member
    finally:
        await member.stop()
