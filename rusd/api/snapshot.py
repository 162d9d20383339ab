"""The Maintenance.Snapshot RPC, which streams a backup of this member in etcd's file format.

Unlike in etcd, the RPC is linearizable: a member that is cut off would otherwise give a backup job
the same old data for days, with success. The check is here so that every tool gets it.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Final

from google.protobuf.message import DecodeError

from rusd.api import errors
from rusd.api.method_permissions import Access
from rusd.api.rpc import Audit, Rpc, Streaming
from rusd.backup.producer import BackupError, BackupProducer, OpenBackup
from rusd.backup.schema import SCHEMA_VERSION
from rusd.mvcc.store.encoding import varint
from rusd.node.linearizable_read import UNCONFIRMED_READ_ERRORS
from rusd.pb.rpc_pb2 import ResponseHeader, SnapshotRequest, SnapshotResponse
from rusd.runtime.histogram import Histogram, exponential_buckets
from rusd.runtime.log import Logger
from rusd.statemachine.alarms import FencedError
from rusd.wire.grpc import Code, Status
from rusd.wire.inprocess import InProcessStream
from rusd.wire.refusals import Limit
from rusd.wire.service import ServerStream

_GRPC_BLOB_BYTES: Final = 256 << 10
"""Snapshot bytes per gRPC response message. This is larger than etcd's 32 KiB, with which a Python
client needs twice the CPU time.
"""
_GATEWAY_BLOB_BYTES: Final = 32 << 10
"""Snapshot bytes per response message through the JSON gateway. This is etcd's size, because each
message is one line and clients limit the line length.
"""
_BLOB_TAG: Final = b"\x1a"
"""The protobuf tag of `SnapshotResponse.blob`."""
_VERSION_FIELD: Final = SnapshotResponse(version=SCHEMA_VERSION).SerializeToString()
_READ_CHUNK_BYTES: Final = 1 << 20
"""Bytes read from the backup at a time. Sending them takes the event loop under a millisecond."""
_IDLE_TIMEOUT_S: Final = 600.0
"""How long a client may read nothing before its snapshot download is aborted. The limit exists
because an open snapshot holds disk space.
"""
_CONTENDED_IDLE_TIMEOUT_S: Final = 10.0
"""How long a client may read nothing of its snapshot while other clients are queued for one. It
replaces the longer `_IDLE_TIMEOUT_S`.
"""
_CONTENDED_QUEUE_LENGTH: Final = 4
"""The number of clients queued for a snapshot above which the idle timeout of a running download
shrinks, in inverse proportion to the queue length.
"""
_IDLE_POLL_INTERVAL_S: Final = 1.0
"""How often a stalled snapshot download is checked against its idle timeout."""
_CONSISTENCY_HEADER: Final = b"rusd-consistency"
"""The metadata whose value `serializable` asks for a snapshot that may be stale. With
`linearizable`, the first response has a header, by which the client can tell this member from a
server that ignores the request, such as etcd.
"""
_CONFIRMATION_SHARE: Final = 0.8
"""The part of a call's deadline for which the member tries to confirm that it is up to date. The
rest lets `_NOT_CURRENT` reach the client, which would otherwise only report a timeout.
"""
_NOT_CURRENT: Final = Status(
    # etcd's client would retry UNAVAILABLE a hundred times, and only then show the message.
    Code.FAILED_PRECONDITION,
    "rusd: this member could not confirm that it has all acknowledged writes. Use another member, "
    "or save a possibly stale copy with `rusd snapshot save --consistency=s`",
)


class _ClientTooSlowError(Exception):
    """The client has stopped reading its snapshot."""


class SnapshotService:
    """Implements the Snapshot RPC, and records when the last backup completed."""

    def __init__(
        self,
        producer: BackupProducer,
        confirm: Callable[[], Awaitable[None]],
        last_backup_file: Path,
        log: Logger,
    ) -> None:
        """`confirm` waits until this member has every acknowledged write, like
        `ReadBarrier.confirm`. `last_backup_file` stores `last_backup_time` across restarts.
        """
        self.producer = producer
        self.confirm = confirm
        self.log = log
        self.streams: set[SnapshotStream] = set()
        self.backup_durations = Histogram(exponential_buckets(0.01, 2, 17))
        """Duration of completed backups, in seconds."""
        self.last_backup_time = 0
        """Unix time at which the last backup completed; 0 if none is known."""
        self._last_trust_id = ""
        self._last_backup_file = last_backup_file
        with suppress(OSError, ValueError):
            saved_at, _, self._last_trust_id = last_backup_file.read_text().strip().partition(" ")
            self.last_backup_time = min(int(saved_at), int(time.time()))

    @property
    def is_backup_outdated(self) -> bool:
        """Whether the CAs or the recovery key have changed since the last backup began."""
        trust_id = self.producer.credentials.trust_id()
        return bool(self.last_backup_time) and trust_id != self._last_trust_id

    def record_backup(self, trust_id: str) -> None:
        """Records the current time as that of the last completed backup, in memory and in a file.
        The file is not fsynced, because losing it only causes a warning.
        """
        self.last_backup_time = int(time.time())
        self._last_trust_id = trust_id
        with suppress(OSError):
            self._last_backup_file.write_text(f"{self.last_backup_time} {trust_id}\n")

    def rpcs(self) -> list[Rpc]:
        """Returns the service's RPCs."""
        return [
            Rpc(
                "/etcdserverpb.Maintenance/Snapshot",
                Streaming(self._open_stream),
                Access.ROOT,
                Audit.ALL,
                "maintenance/snapshot",
            )
        ]

    async def stop(self) -> None:
        """Aborts the snapshots in progress at shutdown, and waits for their tasks."""
        tasks = [task for stream in list(self.streams) if (task := stream.stop()) is not None]
        if tasks:
            await asyncio.wait(tasks)
        self.producer.stop()

    def _open_stream(self, stream: ServerStream) -> "SnapshotStream":
        return SnapshotStream(self, stream)


class SnapshotStream:
    """The handler of one Snapshot call. It sends the backup, followed by its SHA-256."""

    def __init__(self, service: SnapshotService, stream: ServerStream) -> None:
        self._service = service
        self._stream = stream
        self._task: asyncio.Task[None] | None = None
        self._writable_event = asyncio.Event()
        self._header: ResponseHeader | None = None
        """The header of the next response; etcd sends none."""

    def message(self, data: bytes) -> None:
        try:
            SnapshotRequest.FromString(data)
        except DecodeError:
            self.closed()
            self._stream.finish(errors.MALFORMED_REQUEST)
            return
        if self._task is None:
            self._service.streams.add(self)
            self._task = asyncio.get_running_loop().create_task(self._run())
            # Clean up in a done callback, not in `_run`, which never runs if the task is cancelled
            # before it starts.
            self._task.add_done_callback(self._on_done)

    def _on_done(self, _task: object) -> None:
        self._service.streams.discard(self)
        self._task = None

    def half_closed(self) -> None:
        pass

    def closed(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def writable(self) -> None:
        self._writable_event.set()

    def stop(self) -> "asyncio.Task[None] | None":
        """Ends the stream from the server's side. Returns its task, if any, for the caller to
        await.
        """
        self._stream.finish(errors.STOPPED)
        self.closed()
        return self._task

    async def _run(self) -> None:
        log = self._service.log
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        try:
            consistency = self._stream.head.metadata.get(_CONSISTENCY_HEADER)
            # Safety: a snapshot that lacks acknowledged writes must not pass for a backup.
            if consistency != b"serializable" and not await self._is_current():
                log.warn("rejected a snapshot request, as this member may lack writes")
                self._stream.finish(_NOT_CURRENT)
                return
            if consistency == b"linearizable":
                self._header = ResponseHeader()
            trust_id = self._service.producer.credentials.trust_id()
            async with self._service.producer.open(saved_at=int(time.time())) as backup:
                fields = {"total-bytes": backup.size, "storage-version": SCHEMA_VERSION}
                log.info("sending database snapshot to client", **fields)
                await self._send(backup)
                self._service.backup_durations.observe(loop.time() - started_at)
                self._service.record_backup(trust_id)
                log.info(
                    "sent database snapshot to client", **fields, took=loop.time() - started_at
                )
            self._stream.finish()
        except (BackupError, _ClientTooSlowError) as error:
            log.warn("failed to send database snapshot to client", error=error)
            limit = Limit.SLOW_CLIENT if isinstance(error, _ClientTooSlowError) else None
            self._stream.finish(Status(Code.UNKNOWN, f"rusd: snapshot failed: {error}", limit))
        except Exception as error:
            log.error("failed to send database snapshot to client", error=repr(error))
            self._stream.finish(errors.INTERNAL)

    async def _is_current(self) -> bool:
        deadline_s = self._stream.head.timeout
        try:
            async with asyncio.timeout(deadline_s and deadline_s * _CONFIRMATION_SHARE):
                await self._service.confirm()
        except (*UNCONFIRMED_READ_ERRORS, FencedError, TimeoutError):
            return False
        return True

    async def _send(self, backup: OpenBackup) -> None:
        digest = sha256()
        remaining = backup.size

        def read() -> bytes:
            chunk = backup.read(min(_READ_CHUNK_BYTES, remaining))
            digest.update(chunk)
            return chunk

        blob_bytes = (
            _GATEWAY_BLOB_BYTES if isinstance(self._stream, InProcessStream) else _GRPC_BLOB_BYTES
        )
        while remaining:
            chunk = await self._service.producer.run(read)
            for start in range(0, len(chunk), blob_bytes):
                block = chunk[start : start + blob_bytes]
                remaining -= len(block)
                self._send_block(block, remaining)
            await self._drain()
        self._send_block(digest.digest(), 0)

    def _send_block(self, block: bytes, remaining: int) -> None:
        # The `blob` field is encoded by hand, because setting it in a protobuf message and
        # serializing that would copy the block three times.
        head = SnapshotResponse(header=self._header, remaining_bytes=remaining).SerializeToString()
        self._header = None
        self._stream.send(head + _BLOB_TAG + varint(len(block)), block, _VERSION_FIELD)

    async def _drain(self) -> None:
        """Waits until the stream is writable. Raises `_ClientTooSlowError` if the client stays
        idle.
        """
        waited = 0.0
        while self._stream.congested:
            self._writable_event.clear()
            try:
                await asyncio.wait_for(self._writable_event.wait(), _IDLE_POLL_INTERVAL_S)
                waited = 0.0
            except TimeoutError:
                waited += _IDLE_POLL_INTERVAL_S
                if waited >= _idle_timeout_s(self._service.producer.waiting_requests):
                    text = f"the client has read nothing for {waited:.0f} s"
                    raise _ClientTooSlowError(text) from None


def _idle_timeout_s(queued_clients: int) -> float:
    """Returns how many seconds a client may read nothing of its snapshot. The more clients are
    queued for a snapshot, the shorter the timeout.
    """
    return (
        _CONTENDED_IDLE_TIMEOUT_S * min(1.0, _CONTENDED_QUEUE_LENGTH / queued_clients)
        if queued_clients
        else _IDLE_TIMEOUT_S
    )
