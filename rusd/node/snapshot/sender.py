"""Sends snapshots to followers that need entries which the log no longer has.

A snapshot is a RocksDB checkpoint, so this member keeps working while it is sent. It has its own
connection, and is sent file by file in checksummed chunks, rate-limited to protect client latency.
The Raft message travels with the data, and names the index that the checkpoint covers.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple, TypeVar
from zlib import crc32

from rusd.mvcc.backend import CorruptBackendError
from rusd.mvcc.keyspace import Keyspace
from rusd.mvcc.metadata import read_consistent_index
from rusd.node.environment import REAL, Environment
from rusd.node.snapshot import protocol
from rusd.node.snapshot.channel import CUT_OFF, Channel
from rusd.node.snapshot.limits import Pace, SnapshotLimits
from rusd.node.snapshot.stats import Transfers
from rusd.peers.errors import PeerProtocolError
from rusd.raft.history import History
from rusd.raft.message import Message, Snapshot
from rusd.runtime.log import Logger
from rusd.runtime.tasks import Tasks
from rusd.statemachine.epochs import load_epochs
from rusd.statemachine.membership import Membership
from rusd.storage.datadir import checkpoint_folder
from rusd.storage.engine import Engine, prune, state_table
from rusd.storage.verification import verify_database

T = TypeVar("T")

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]
"""A connection to another member that carries one snapshot."""

_CHECKPOINTS: Final = 20
"""The maximum number of attempts to take a checkpoint that is not in the middle of an entry."""
_ASKS_WITHIN: Final = 15.0
"""How long after a transfer the entries that follow the snapshot are retained for its receiver."""


@dataclass(slots=True, eq=False)
class _Sending:
    """A transfer in progress: the core's SNAPSHOT message and the task that sends it."""

    message: Message
    task: "asyncio.Task[None]"


class _Content(NamedTuple):
    """A RocksDB checkpoint on disk, with the snapshot metadata that describes it."""

    path: Path
    snapshot: Snapshot
    files: list[protocol.FileInfo]
    remove: Callable[[], None]


class SnapshotSender:
    """Creates and sends a snapshot for each SNAPSHOT message of the Raft core."""

    def __init__(
        self,
        keyspace: Keyspace,
        engine: Engine,
        open_stream: Callable[[int], Awaitable[Streams]],
        wanted: Callable[[Message], bool],
        report: Callable[[int, bool], None],
        log: Logger,
        limits: SnapshotLimits | None = None,
        environment: Environment = REAL,
    ) -> None:
        """`open_stream` connects to a member.

        `wanted` returns whether a SNAPSHOT message is still needed, which requires that this member
        is the leader in its term. `report` is called with the receiver's ID and whether the
        transfer succeeded.
        """
        self._keyspace, self._engine, self._log = keyspace, engine, log
        self._open_stream, self.wanted, self._report = open_stream, wanted, report
        self.limits = limits or SnapshotLimits()
        self.transfers: defaultdict[int, Transfers] = defaultdict(Transfers)
        """The transfer statistics by receiver ID."""
        self.on_corrupt: list[Callable[[], None]] = []
        """Called when a snapshot is found to be corrupt, by its receiver or while it is being
        created.
        """
        self._loop = asyncio.get_running_loop()
        self._threads = environment.executor(self.limits.sent_at_once + 1, "snapshot-sender")
        self._sleep = environment.sleep
        self._slots = asyncio.Semaphore(self.limits.sent_at_once)
        self._pace = Pace(self.limits, self._served, environment.now)
        self._sending: dict[int, _Sending] = {}
        """The transfers in progress by receiver ID."""
        self._tasks = Tasks()
        """The tasks of all transfers, including cancelled ones that have not finished yet."""
        self._needed: list[int] = []
        self._stopped = False

    @property
    def needed(self) -> int | None:
        """The lowest index among the snapshots that are being sent or were just sent, or None.

        Their receivers need the log entries after that index.
        """
        return min(self._needed, default=None)

    async def stop(self) -> None:
        """Cancels all transfers and waits for them to finish."""
        self._stopped = True
        for sending in self._sending.values():
            sending.task.cancel()
        if self._tasks:
            await asyncio.wait([*self._tasks], timeout=self.limits.stall)
        self._threads.shutdown(wait=False)

    def _run(self, work: Callable[[], T]) -> "asyncio.Future[T]":
        return self._loop.run_in_executor(self._threads, work)

    def _served(self) -> int:
        """Returns the approximate number of KV requests that this member has served since
        startup.
        """
        counters = self._keyspace.counters
        return counters.puts + counters.deletes + counters.ranges + counters.txns

    def send(self, message: Message) -> None:
        """Starts sending a snapshot for the core's SNAPSHOT message, and reports the
        result later.
        """
        if self._stopped:
            return
        under_way = self._sending.get(message.to)
        if under_way is not None:
            # That transfer is from an earlier term: within a term the core waits for a report.
            under_way.task.cancel()
        task = self._tasks.start(self._send(message))
        self._sending[message.to] = _Sending(message, task)

    async def _send(self, message: Message) -> None:
        done = False
        counted, began = self.transfers[message.to], self._loop.time()
        counted.under_way += 1
        try:
            async with self._slots:
                done = await self._send_checkpoint(message)
        except (*CUT_OFF, protocol.SnapshotError) as error:
            self._log.warn(
                "failed to send a snapshot",
                **{"remote-peer-id": f"{message.to:x}", "error": str(error)},
            )
            counted.failed += 1
            if isinstance(error, protocol.CorruptSnapshotError):
                for follow_up in self.on_corrupt:
                    follow_up()
        finally:
            counted.under_way -= 1
            if done:
                counted.succeeded += 1
                counted.seconds.observe(self._loop.time() - began)
            sending = self._sending.get(message.to)
            if sending is not None and sending.message is message:
                del self._sending[message.to]
                if not self._stopped:
                    self._report(message.to, done)

    async def _send_checkpoint(self, message: Message) -> bool:
        if not self.wanted(message):
            return False
        began = self._loop.time()
        made = self._run(self._checkpoint)
        try:
            content = await asyncio.shield(made)
        except asyncio.CancelledError:
            made.add_done_callback(self._remove_made)
            raise
        index = content.snapshot.index
        self._needed.append(index)
        epoch = History(content.snapshot.epochs).epoch_at(index)
        offer = protocol.Offer(
            replace(message, snapshot=content.snapshot, epoch=epoch), content.files
        )
        fields = {
            "remote-peer-id": f"{message.to:x}",
            "snapshot-index": content.snapshot.index,
            "bytes": offer.size,
        }
        self._log.info("sending a snapshot", **fields)
        try:
            done = await self._attempt(offer, content)
        finally:
            self._loop.call_later(_ASKS_WITHIN, self._needed.remove, index)
            self._run(content.remove)
        if done:
            self._log.info("sent a snapshot", **fields, took=self._loop.time() - began)
        return done

    def _remove_made(self, made: "asyncio.Future[_Content]") -> None:
        if made.exception() is None:
            made.result().remove()

    def _checkpoint(self) -> _Content:
        """Creates a checkpoint at an entry boundary. Blocks; raises SnapshotError or OSError."""
        for _ in range(_CHECKPOINTS):
            with ExitStack() as made:
                path = made.enter_context(checkpoint_folder(self._engine.path.parent))
                self._engine.checkpoint(path)
                try:
                    with state_table(path) as state:
                        applied, membership = read_consistent_index(state), Membership.load(state)
                        epochs = load_epochs(state)
                        prune(path, state)
                except Exception as error:  # rocksdict has no error classes
                    raise _checkpoint_error(path, str(error)) from None
                files = sorted(
                    protocol.FileInfo(file.name, file.stat().st_size)
                    for file in path.iterdir()
                    if protocol.is_database_file(file.name)
                )
                # A checkpoint between two requests of one entry matches no log index, so retry.
                if membership is not None and not applied.requests:
                    snapshot = Snapshot(
                        applied.position, applied.term, membership.conf_state, epochs
                    )
                    return _Content(path, snapshot, files, made.pop_all().close)
        raise protocol.SnapshotError("every checkpoint was in the middle of an entry")

    async def _attempt(self, offer: protocol.Offer, content: _Content) -> bool:
        """Sends the checkpoint, reconnecting after a connection failure. Complete files are not
        resent.

        Returns False if the snapshot is no longer needed. Raises SnapshotError.
        """
        pause, reason = self.limits.retry, ""
        for attempt in range(self.limits.attempts):
            if attempt:
                await asyncio.sleep(pause)
                pause *= 2
            if not self.wanted(offer.message):
                return False
            try:
                _, writer = await self._open_stream(offer.message.to)
                channel = Channel.of(writer, self.limits.stall)
                try:
                    transfer = partial(self._transfer, channel, offer, content)
                    return await channel.finished(self._run(transfer))
                finally:
                    channel.close()
                    writer.close()
            except CUT_OFF as error:
                reason = str(error)
                self._log.warn(
                    "snapshot transfer was interrupted",
                    **{"remote-peer-id": f"{offer.message.to:x}", "error": reason},
                )
        raise protocol.SnapshotError(reason)

    # On a worker thread:

    def _transfer(self, channel: Channel, offer: protocol.Offer, content: _Content) -> bool:
        """Sends the snapshot on one connection. Returns False if it is no longer needed.

        Raises SnapshotError if the receiver rejects it, and the errors of `SnapshotChannel`.
        """
        channel.send(protocol.SnapshotFrame.OFFER, protocol.encode_offer(offer))
        has = protocol.decode_checksums(_answer(channel, protocol.SnapshotFrame.HAVE))
        checksums: list[tuple[int, int]] = []
        for number, file in enumerate(offer.files):
            path = content.path / file.name
            crc = has.get(number)
            if crc is None or _checksum(path) != crc:
                crc = self._send_file(channel, offer, number, path)
                if crc is None:
                    return False
            checksums.append((number, crc))
        channel.send(protocol.SnapshotFrame.CHECKSUMS, protocol.encode_checksums(checksums))
        _answer(channel, protocol.SnapshotFrame.DONE)
        return True

    def _send_file(
        self, channel: Channel, offer: protocol.Offer, number: int, path: Path
    ) -> int | None:
        """Sends one file in chunks. Returns its CRC-32, or None if the snapshot is no longer
        needed.
        """
        size, offset, crc = offer.files[number].size, 0, 0
        buffer = memoryview(bytearray(protocol.PIECE_BYTES))
        with path.open("rb", buffering=0) as file:
            while True:
                data = buffer[: file.readinto(buffer)]
                crc = crc32(data, crc)
                channel.send(
                    protocol.SnapshotFrame.PIECE, protocol.piece_head(number, offset), data
                )
                offset += len(data)
                if offset >= size:
                    return crc
                if not data or not self.wanted(offer.message):
                    return None
                self._sleep(self._pace.sent(len(data)))


def _checkpoint_error(path: Path, reason: str) -> protocol.SnapshotError:
    """Returns the error for a checkpoint that cannot be read, after testing it for corruption."""
    try:
        verify_database(path)
    except CorruptBackendError as error:
        return protocol.CorruptSnapshotError(str(error))
    return protocol.SnapshotError(reason)


def _answer(channel: Channel, wanted: int) -> memoryview:
    """Returns the payload of the next frame of the expected kind. Raises SnapshotError on a
    rejection.
    """
    while True:
        kind, payload = channel.receive()
        if kind == wanted:
            return payload
        if kind == protocol.SnapshotFrame.REFUSED:
            raise protocol.decode_refusal(bytes(payload))
        if kind != protocol.SnapshotFrame.WORKING:
            raise PeerProtocolError(f"unexpected snapshot frame of kind {kind}")


def _checksum(path: Path) -> int:
    crc = 0
    with path.open("rb") as file:
        while data := file.read(protocol.PIECE_BYTES):
            crc = crc32(data, crc)
    return crc
