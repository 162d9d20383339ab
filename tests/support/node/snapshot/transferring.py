"""A sender and a receiver without Raft cores, for tests of snapshot transfer."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

from rusd.node.identity import MemberIdentity
from rusd.node.recovery import recover
from rusd.node.snapshot.limits import SnapshotLimits
from rusd.node.snapshot.receiver import SnapshotReceiver
from rusd.node.snapshot.sender import SnapshotSender
from rusd.node.snapshot.staging import StagedSnapshot
from rusd.pb.rpc_pb2 import LeaseGrantRequest, Member, PutRequest
from rusd.raft.message import Entry, Message, MessageKind, Snapshot
from rusd.runtime.log import NULL_LOGGER, Logger
from rusd.statemachine.apply import Applier
from rusd.statemachine.entry import EntryRequest, RequestKind, encode
from rusd.statemachine.lessor import Lessor
from rusd.storage.engine import Engine
from rusd.storage.wal import Wal
from tests.support.inprocess_member import CLUSTER_ID, WAIT_TIMEOUT_S, ManualClock
from tests.support.limits import SMALL_WAL
from tests.support.mvcc.release import release_backend

SENDER = 1
RECEIVER = 2
MEMBERS = (Member(ID=SENDER, peerURLs=["http://a:2380"]), Member(ID=RECEIVER))
FAST_RETRY_LIMITS = SnapshotLimits(retry_delay_s=0.01, stall_timeout_s=5.0)


@dataclass
class SnapshotPeer:
    """A member's storage and state machine, with its snapshot sender and receiver."""

    directory: Path
    engine: Engine
    wal: Wal
    applier: Applier
    sender: SnapshotSender
    receiver: SnapshotReceiver
    clock: ManualClock
    reports: list[tuple[int, bool]] = field(default_factory=list)
    arrived: list[tuple[Message, StagedSnapshot]] = field(default_factory=list)
    connect: Callable[[], "asyncio.Future[int]"] | None = None
    connections: list[asyncio.StreamWriter] = field(default_factory=list)
    port: int = 0
    term: int = 1
    """The term of the entries that it appends."""

    @property
    def applied_index(self) -> int:
        return self.applier.keyspace.consistent_index.log_index

    def apply(self, *requests: tuple[int, bytes]) -> None:
        """Appends an entry to the log, and applies it."""
        batch = [EntryRequest(kind, message) for kind, message in requests]
        entry = Entry(self.term, self.applied_index + 1, encode(batch, 0, 0))
        self.wal.write((entry,))
        self.applier.replay(self.term, entry.index, entry.data)

    def put(self, key: bytes, value: bytes, lease: int = 0) -> None:
        request = PutRequest(key=key, value=value, lease=lease)
        self.apply((RequestKind.PUT, request.SerializeToString()))

    def grant(self, lease: int, ttl: int) -> None:
        request = LeaseGrantRequest(ID=lease, TTL=ttl)
        self.apply((RequestKind.LEASE_GRANT, request.SerializeToString()))

    def fill(self, count: int, value_bytes: int = 2000, first: int = 0) -> None:
        for number in range(first, first + count):
            self.put(b"key%09d" % number, Random(number).randbytes(value_bytes))

    def content(self) -> dict[bytes, bytes | None]:
        keyspace = self.applier.keyspace
        return {key: keyspace.get(key) for key in keyspace.live_keys(b"", None)}

    def message(self, term: int = 3) -> Message:
        """Returns the SNAPSHOT message that a Raft core would emit."""
        snapshot = Snapshot(self.applied_index, 1)
        return Message(MessageKind.SNAPSHOT, RECEIVER, SENDER, term, snapshot=snapshot)

    async def wait_for_report(self) -> bool:
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while not self.reports:
                await asyncio.sleep(0.005)
        return self.reports.pop(0)[1]

    def directory_names(self) -> set[str]:
        """Returns the names in the member's directory, except the WAL's."""
        return {path.name for path in self.directory.iterdir()} - {"wal"}


@asynccontextmanager
async def snapshot_peer(
    directory: Path,
    local: int,
    other: "SnapshotPeer | None" = None,
    limits: SnapshotLimits = FAST_RETRY_LIMITS,
    log: Logger = NULL_LOGGER,
) -> AsyncIterator[SnapshotPeer]:
    """Yields a member that listens for snapshots, and sends its own to `other`."""
    clock = ManualClock()
    engine = Engine(directory)
    wal = Wal(directory / "wal", limits=SMALL_WAL)
    here = next(member for member in MEMBERS if local == member.ID)
    there = tuple(member for member in MEMBERS if local != member.ID)
    identity = MemberIdentity(CLUSTER_ID, here, there, is_joining=local == RECEIVER)
    applier, _ = recover(engine, wal, Lessor(clock), identity, log)

    async def connect(_: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        assert other is not None
        return await asyncio.open_connection("127.0.0.1", other.port, limit=1 << 20)

    opened = SnapshotPeer(directory, engine, wal, applier, None, None, clock)
    opened.sender = SnapshotSender(
        keyspace=applier.keyspace,
        engine=engine,
        open_stream=connect,
        is_wanted=lambda _: True,
        report_result=lambda member, ok: opened.reports.append((member, ok)),
        log=log,
        limits=limits,
    )
    opened.receiver = SnapshotReceiver(
        applier=applier,
        keyspace=applier.keyspace,
        membership=applier.membership,
        engine=engine,
        is_wanted=lambda _: True,
        on_received=lambda message, staged: opened.arrived.append((message, staged)),
        log=log,
        limits=limits,
    )

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        opened.connections.append(writer)
        try:
            await opened.receiver.receive(SENDER, reader, writer)
        except asyncio.CancelledError:
            pass  # by a later connection
        finally:
            writer.close()

    server = await asyncio.start_server(handle, "127.0.0.1", 0, limit=1 << 20)
    opened.port = server.sockets[0].getsockname()[1]
    try:
        yield opened
    finally:
        server.close()
        for _, staged in opened.arrived:
            staged.discard()
        opened.arrived.clear()
        await opened.sender.stop()
        await opened.receiver.stop()
        wal.sync()
        wal.close()
        engine.close()
        release_backend(applier.keyspace)
        vars(engine).clear()
        log.close()


@asynccontextmanager
async def snapshot_pair(
    directory: Path, limits: SnapshotLimits = FAST_RETRY_LIMITS, log: Logger = NULL_LOGGER
) -> AsyncIterator[tuple[SnapshotPeer, SnapshotPeer]]:
    async with (
        snapshot_peer(directory / "receiver", RECEIVER, limits=limits, log=log) as receiver,
        snapshot_peer(directory / "sender", SENDER, receiver, limits, log) as sender,
    ):
        yield sender, receiver
