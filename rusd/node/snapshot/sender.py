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

from rusd.mvcc.store.errors import CorruptBackendError
from rusd.mvcc.store.keyspace import Keyspace
from rusd.mvcc.store.metadata import read_consistent_index
from rusd.node.environment import REAL_ENVIRONMENT, Environment
from rusd.node.snapshot import protocol
from rusd.node.snapshot.channel import CONNECTION_ERRORS, SnapshotChannel
from rusd.node.snapshot.limits import SnapshotLimits, SnapshotRateLimiter
from rusd.node.snapshot.stats import SnapshotTransferStats
from rusd.peers.errors import PeerProtocolError
from rusd.raft.history import History
from rusd.raft.message import Message, Snapshot
from rusd.runtime.backoff import Backoff
from rusd.runtime.log import Logger
from rusd.runtime.log.throttle import LogThrottle
from rusd.runtime.tasks import BackgroundTasks
from rusd.statemachine.epochs import load_epochs
from rusd.statemachine.membership import Membership
from rusd.storage.datadir import temporary_checkpoint_dir
from rusd.storage.engine import Engine, open_state_table, prune_checkpoint
from rusd.storage.verification import verify_database

T = TypeVar("T")

StreamPair = tuple[asyncio.StreamReader, asyncio.StreamWriter]
"""A connection to another member that carries one snapshot."""

_MAX_CHECKPOINT_ATTEMPTS: Final = 20
"""The maximum number of attempts to take a RocksDB checkpoint for a snapshot. An attempt fails if
it captures a partly applied log entry.
"""


@dataclass(slots=True, eq=False)
class _ActiveTransfer:
    """A transfer in progress: the core's SNAPSHOT message and the task that sends it."""

    message: Message
    task: "asyncio.Task[None]"


class _SnapshotCheckpoint(NamedTuple):
    """A RocksDB checkpoint on disk, with the snapshot metadata that describes it."""

    path: Path
    snapshot: Snapshot
    files: list[protocol.FileInfo]
    remove: Callable[[], None]


class SnapshotSender:
    """Creates and sends a snapshot for each SNAPSHOT message of the Raft core."""

    def __init__(
        self,
        *,
        keyspace: Keyspace,
        engine: Engine,
        open_stream: Callable[[int], Awaitable[StreamPair]],
        is_wanted: Callable[[Message], bool],
        report_result: Callable[[int, bool], None],
        log: Logger,
        limits: SnapshotLimits | None = None,
        environment: Environment = REAL_ENVIRONMENT,
    ) -> None:
        """`open_stream` opens a snapshot connection to a member.

        `is_wanted` returns whether a SNAPSHOT message should still be sent, which requires that
        this member is the leader in the message's term. `report_result` is called with the
        receiver's ID and whether the transfer succeeded.
        """
        self._keyspace = keyspace
        self._engine = engine
        self._log = log
        self.throttle = LogThrottle(log, environment.now)
        """Summarizes attempts, because the core repeats a failed one after every heartbeat."""
        self._open_stream = open_stream
        self.is_wanted = is_wanted
        self._report_result = report_result
        self.limits = limits or SnapshotLimits()
        self.transfers: defaultdict[int, SnapshotTransferStats] = defaultdict(SnapshotTransferStats)
        """The transfer statistics by receiver ID."""
        self.on_sent: list[Callable[[int], None]] = []
        """Called with the receiver's ID when all data is sent, before its confirmation."""
        self.on_corrupt: list[Callable[[], None]] = []
        """Called when a snapshot is found to be corrupt, by its receiver or while it is being
        created.
        """
        self._loop = asyncio.get_running_loop()
        self._threads = environment.create_executor(
            self.limits.max_concurrent_sends + 1, "snapshot-sender"
        )
        self._sleep = environment.sleep
        self._send_semaphore = asyncio.Semaphore(self.limits.max_concurrent_sends)
        self._rate_limiter = SnapshotRateLimiter(self.limits, self._request_count, environment.now)
        self._active_transfers: dict[int, _ActiveTransfer] = {}
        """The transfers in progress by receiver ID."""
        self._tasks = BackgroundTasks()
        """The tasks of all transfers, including cancelled ones that have not finished yet."""
        self._stopped = False

    async def stop(self) -> None:
        """Cancels all transfers and waits for them to finish."""
        self._stopped = True
        for sending in self._active_transfers.values():
            sending.task.cancel()
        if self._tasks:
            await asyncio.wait([*self._tasks], timeout=self.limits.stall_timeout_s)
        self._threads.shutdown(wait=False)

    def _run_in_thread(self, work: Callable[[], T]) -> "asyncio.Future[T]":
        return self._loop.run_in_executor(self._threads, work)

    def _request_count(self) -> int:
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
        previous = self._active_transfers.get(message.to)
        if previous is not None:
            # Cancel the running transfer to this follower. It is normally from an earlier term,
            # because within a term the Raft core waits for the transfer's result, or for a response
            # from the follower, before it requests another snapshot.
            previous.task.cancel()
        task = self._tasks.start(self._send(message))
        self._active_transfers[message.to] = _ActiveTransfer(message, task)

    async def _send(self, message: Message) -> None:
        done = False
        stats = self.transfers[message.to]
        started_at = self._loop.time()
        stats.in_flight += 1
        try:
            async with self._send_semaphore:
                done = await self._send_checkpoint(message)
        except (*CONNECTION_ERRORS, protocol.SnapshotError) as error:
            self.throttle.event(
                "warn",
                (message.to, type(error)),
                "failed to send a snapshot",
                **{"remote-peer-id": f"{message.to:x}", "error": str(error)},
            )
            stats.failed += 1
            if isinstance(error, protocol.CorruptSnapshotError):
                for callback in self.on_corrupt:
                    callback()
        finally:
            stats.in_flight -= 1
            if done:
                stats.succeeded += 1
                stats.durations.observe(self._loop.time() - started_at)
            sending = self._active_transfers.get(message.to)
            if sending is not None and sending.message is message:
                del self._active_transfers[message.to]
                if not self._stopped:
                    self._report_result(message.to, done)

    async def _send_checkpoint(self, message: Message) -> bool:
        if not self.is_wanted(message):
            return False
        started_at = self._loop.time()
        creation = self._run_in_thread(self._create_checkpoint)
        try:
            # `asyncio.wait` leaves `creation` running if this task is cancelled. So does `shield`,
            # but in Python 3.14 it logs an error that the work raises after the cancellation.
            await asyncio.wait((creation,))
            checkpoint = creation.result()
        except asyncio.CancelledError:
            creation.add_done_callback(self._remove_when_created)
            raise
        index = checkpoint.snapshot.index
        epoch = History(checkpoint.snapshot.epochs).epoch_at(index)
        manifest = protocol.SnapshotManifest(
            replace(message, snapshot=checkpoint.snapshot, epoch=epoch), checkpoint.files
        )
        fields = {
            "remote-peer-id": f"{message.to:x}",
            "snapshot-index": checkpoint.snapshot.index,
            "bytes": manifest.size,
        }
        self.throttle.event("info", message.to, "sending a snapshot", **fields)
        try:
            done = await self._send_with_retries(manifest, checkpoint)
        finally:
            self._run_in_thread(checkpoint.remove)
        if done:
            self._log.info("sent a snapshot", **fields, took=self._loop.time() - started_at)
        return done

    def _remove_when_created(self, creation: "asyncio.Future[_SnapshotCheckpoint]") -> None:
        if creation.exception() is None:
            creation.result().remove()

    def _create_checkpoint(self) -> _SnapshotCheckpoint:
        """Creates a RocksDB checkpoint that contains only fully applied log entries. Blocks. Raises
        SnapshotError or OSError.
        """
        for _ in range(_MAX_CHECKPOINT_ATTEMPTS):
            with ExitStack() as cleanup:
                path = cleanup.enter_context(temporary_checkpoint_dir(self._engine.path.parent))
                self._engine.checkpoint(path)
                try:
                    with open_state_table(path) as state:
                        applied = read_consistent_index(state)
                        membership = Membership.load(state)
                        epochs = load_epochs(state)
                        prune_checkpoint(path, state)
                except OSError as error:
                    raise _checkpoint_error(path, str(error)) from None
                files = sorted(
                    protocol.FileInfo(file.name, file.stat().st_size)
                    for file in path.iterdir()
                    if protocol.is_database_file(file.name)
                )
                # A nonzero `applied.requests` means that the checkpoint caught a log entry partly
                # applied. Such a state matches no log index, so take another checkpoint.
                if membership is not None and not applied.requests:
                    snapshot = Snapshot(
                        applied.log_index, applied.term, membership.conf_state, epochs
                    )
                    return _SnapshotCheckpoint(path, snapshot, files, cleanup.pop_all().close)
        raise protocol.SnapshotError("every checkpoint was in the middle of an entry")

    async def _send_with_retries(
        self, manifest: protocol.SnapshotManifest, checkpoint: _SnapshotCheckpoint
    ) -> bool:
        """Sends the checkpoint, reconnecting after a connection failure. Complete files are not
        resent.

        Returns False if the snapshot is no longer needed. Raises SnapshotError.
        """
        backoff = Backoff(self.limits.retry_delay_s, self.limits.stall_timeout_s)
        reason = ""
        for attempt in range(self.limits.max_attempts):
            if attempt:
                await asyncio.sleep(next(backoff))
            if not self.is_wanted(manifest.message):
                return False
            try:
                _, writer = await self._open_stream(manifest.message.to)
                channel = SnapshotChannel.from_stream(writer, self.limits.stall_timeout_s)
                try:
                    transfer = partial(self._transfer, channel, manifest, checkpoint)
                    return await channel.wait_for_worker(self._run_in_thread(transfer))
                finally:
                    channel.close()
                    writer.close()
            except CONNECTION_ERRORS as error:
                reason = str(error)
                self.throttle.event(
                    "warn",
                    (manifest.message.to, "interrupted"),
                    "snapshot transfer was interrupted",
                    **{"remote-peer-id": f"{manifest.message.to:x}", "error": reason},
                )
        raise protocol.SnapshotError(reason)

    # The methods below block, and run on a worker thread.

    def _transfer(
        self,
        channel: SnapshotChannel,
        manifest: protocol.SnapshotManifest,
        checkpoint: _SnapshotCheckpoint,
    ) -> bool:
        """Sends the snapshot on one connection. Returns False if it is no longer needed.

        Raises SnapshotError if the receiver rejects it, and the errors of `SnapshotChannel`.
        """
        channel.send(protocol.SnapshotFrame.OFFER, protocol.encode_manifest(manifest))
        receiver_checksums = protocol.decode_checksums(
            _expect_frame(channel, protocol.SnapshotFrame.HAVE)
        )
        checksums: list[tuple[int, int]] = []
        for number, file in enumerate(manifest.files):
            path = checkpoint.path / file.name
            crc = receiver_checksums.get(number)
            if crc is None or _file_checksum(path) != crc:
                crc = self._send_file(channel, manifest, number, path)
                if crc is None:
                    return False
            checksums.append((number, crc))
        channel.send(protocol.SnapshotFrame.CHECKSUMS, protocol.encode_checksums(checksums))
        for callback in self.on_sent:
            self._loop.call_soon_threadsafe(callback, manifest.message.to)
        _expect_frame(channel, protocol.SnapshotFrame.DONE)
        return True

    def _send_file(
        self, channel: SnapshotChannel, manifest: protocol.SnapshotManifest, number: int, path: Path
    ) -> int | None:
        """Sends one file in chunks. Returns its CRC-32, or None if the snapshot is no longer
        needed.
        """
        size = manifest.files[number].size
        offset = 0
        crc = 0
        buffer = memoryview(bytearray(protocol.CHUNK_BYTES))
        with path.open("rb", buffering=0) as file:
            while True:
                data = buffer[: file.readinto(buffer)]
                crc = crc32(data, crc)
                channel.send(
                    protocol.SnapshotFrame.PIECE, protocol.encode_chunk_header(number, offset), data
                )
                offset += len(data)
                if offset >= size:
                    return crc
                if not data or not self.is_wanted(manifest.message):
                    return None
                self._sleep(self._rate_limiter.delay_after(len(data)))


def _checkpoint_error(path: Path, reason: str) -> protocol.SnapshotError:
    """Returns the error to raise for a RocksDB checkpoint that could not be read:
    CorruptSnapshotError if its checksums fail, and otherwise a SnapshotError with `reason`.
    """
    try:
        verify_database(path)
    except CorruptBackendError as error:
        return protocol.CorruptSnapshotError(str(error))
    return protocol.SnapshotError(reason)


def _expect_frame(channel: SnapshotChannel, expected_kind: int) -> memoryview:
    """Returns the payload of the next frame of the expected kind. Raises SnapshotError on a
    rejection.
    """
    while True:
        kind, payload = channel.receive()
        if kind == expected_kind:
            return payload
        if kind == protocol.SnapshotFrame.REFUSED:
            raise protocol.decode_refusal(bytes(payload))
        if kind != protocol.SnapshotFrame.WORKING:
            raise PeerProtocolError(f"unexpected snapshot frame of kind {kind}")


def _file_checksum(path: Path) -> int:
    crc = 0
    with path.open("rb") as file:
        while data := file.read(protocol.CHUNK_BYTES):
            crc = crc32(data, crc)
    return crc
