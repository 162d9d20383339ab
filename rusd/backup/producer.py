"""Produces snapshot files of the running member, for `Maintenance.Snapshot`.

A checkpoint, which consists of hard links, is converted to etcd's format while the client reads it.
A worker process does the conversion unless the database is small.
"""

import asyncio
from asyncio import Future
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, suppress
from io import BytesIO
from pathlib import Path
from threading import Lock
from typing import Final, TypeVar

from rusd.backup.export_worker import SIZE_PREFIX
from rusd.backup.writer import ExportError, attach_seal, export
from rusd.node.credential_hooks import CredentialHooks
from rusd.runtime.files import list_directory
from rusd.runtime.worker_process import WorkerProcess
from rusd.storage.datadir import temporary_checkpoint_dir
from rusd.storage.engine import Engine
from rusd.storage.paced_delete import release_table_files

T = TypeVar("T")

_MAX_IN_PROCESS_BYTES: Final = 128 << 10
"""The largest RocksDB checkpoint that is converted to a snapshot file in the member's own process
instead of a worker process.

The conversion holds the GIL for 10 ms, at most 30 ms, whereas starting a process takes 200 ms.
"""

MAX_OPEN_BACKUPS: Final = 4
"""The maximum number of snapshots that a member produces and streams concurrently."""


class BackupError(Exception):
    """A backup could not be produced. The message gives the reason."""


class OpenBackup:
    """A snapshot of the member in etcd's file format, which is read once, sequentially.

    All methods except `stop` may block, so call them on a worker thread.
    """

    def __init__(self, engine: Engine, saved_at: int = 0, sealed: bytes = b"") -> None:
        self.size = 0
        """The size of the snapshot in bytes. It is set by `start`."""
        self._engine = engine
        self._saved_at = saved_at
        self._sealed = sealed
        self._file = BytesIO()
        self._worker: WorkerProcess | None = None
        self._stopped = False
        self._cleanup = ExitStack()
        self._lock = Lock()

    def start(self) -> None:
        """Checkpoints the database and starts the conversion. Raises BackupError."""
        with self._lock:
            if self._stopped:
                return
            directory = self._cleanup.enter_context(
                temporary_checkpoint_dir(self._engine.path.parent)
            )
            try:
                directory.mkdir(mode=0o700)
                checkpoint = directory / "tables"
                self._engine.checkpoint(checkpoint)
                attach_seal(checkpoint, self._sealed)
                if (
                    sum(path.stat().st_size for path in list_directory(checkpoint, "*.sst"))
                    > _MAX_IN_PROCESS_BYTES
                ):
                    self._start_worker(checkpoint)
                else:
                    self._convert_in_process(checkpoint)
                    self._cleanup.close()
            except OSError as error:
                raise BackupError(str(error)) from error

    def read(self, size: int) -> bytes:
        """Returns the next `size` bytes of the snapshot. Raises BackupError."""
        with self._lock:
            return self._read_exactly(size)

    def stop(self) -> None:
        """Terminates the worker process, so that blocked calls of other methods return soon."""
        self._stopped = True
        if self._worker is not None:
            self._worker.terminate()

    def close(self) -> None:
        """Releases the worker process and deletes the checkpoint. Call `stop` first."""
        with self._lock:
            if self._worker is not None:
                self._worker.close()
                # Wait for the worker to exit before deleting the checkpoint that the worker reads.
                self._worker.failure.result()
            self._file.close()
            self._cleanup.close()

    def _convert_in_process(self, checkpoint: Path) -> None:
        file = BytesIO()
        try:
            export(checkpoint, file, int, self._saved_at)
        except (OSError, ExportError) as error:
            raise BackupError(f"the database could not be converted: {error}") from error
        self.size = file.tell()
        file.seek(0)
        self._file = file

    def _start_worker(self, checkpoint: Path) -> None:
        @self._cleanup.callback
        def release_files() -> None:
            # Freeing many disk blocks at once can delay the WAL's fsyncs, so delete the
            # checkpoint's SST files gradually. If that fails, the remaining files are deleted
            # together with the temporary directory.
            with suppress(OSError):
                release_table_files(checkpoint)

        self._worker = WorkerProcess(
            "rusd.backup.export_worker", str(checkpoint), str(self._saved_at)
        )
        if self._stopped:
            self._worker.terminate()
        (self.size,) = SIZE_PREFIX.unpack(self._read_exactly(SIZE_PREFIX.size))

    def _read_exactly(self, size: int) -> bytes:
        chunk = (self._worker or self._file).read(size)
        if len(chunk) < size:
            assert self._worker is not None
            reason = self._worker.failure.result() or "the snapshot is shorter than announced"
            raise BackupError(f"the database could not be converted: {reason}")
        return chunk


class BackupProducer:
    """Produces a member's backups and limits their concurrency. Use it on the event loop."""

    def __init__(
        self,
        engine: Engine,
        threads: Executor | None = None,
        credentials: CredentialHooks | None = None,
    ) -> None:
        """Creates a producer of snapshots of the database `engine`. Blocking work runs on
        `threads`, or by default on a dedicated thread pool. With `credentials`, they have a seal.
        """
        self._engine = engine
        self.credentials = credentials or CredentialHooks()
        self._open_backup_semaphore = asyncio.Semaphore(MAX_OPEN_BACKUPS)
        self._preparation_lock = asyncio.Semaphore(1)
        self.waiting_requests = 0
        """The number of snapshot requests that are queued because `MAX_OPEN_BACKUPS` are already
        in progress.
        """
        self._threads = threads or ThreadPoolExecutor(MAX_OPEN_BACKUPS, thread_name_prefix="backup")

    def stop(self) -> None:
        """Shuts down the thread pool. Call it after all backups are closed."""
        self._threads.shutdown()

    @asynccontextmanager
    async def open(self, saved_at: int = 0) -> AsyncIterator[OpenBackup]:
        """Yields a new snapshot of the member, which is closed on exit. Waits first while
        `MAX_OPEN_BACKUPS` are in progress. The snapshot records the Unix time `saved_at`, unless 0.

        Raises BackupError.
        """
        sealed = await self.credentials.seal()
        self.waiting_requests += 1
        try:
            await self._open_backup_semaphore.acquire()
        finally:
            self.waiting_requests -= 1
        backup = OpenBackup(self._engine, saved_at, sealed)
        try:
            # Preparing a backup saturates the disk and one core, so prepare one at a time.
            async with self._preparation_lock:
                await self.run(backup.start)
            yield backup
        finally:
            backup.stop()
            try:
                await asyncio.shield(self.run(backup.close))
            finally:
                self._open_backup_semaphore.release()

    def run(self, work: Callable[[], T]) -> "Future[T]":
        """Runs a blocking method of an open backup on the thread pool."""
        return asyncio.get_running_loop().run_in_executor(self._threads, work)
