"""Makes backups of the running member: a checkpoint, which needs no space of its own, is converted
while the backup is read, by a process unless the database is small.
"""

import asyncio
import fcntl
import subprocess
from asyncio import Future
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, suppress
from io import BytesIO
from pathlib import Path
from threading import Lock
from typing import IO, Final, TypeVar

from rusd.runtime import installation
from rusd.storage.datadir import checkpoint_folder
from rusd.storage.engine import Engine

T = TypeVar("T")

_SMALL_BYTES: Final = 128 << 10
"""A checkpoint of up to this size is converted on the thread that made it. That takes 10 ms of the
interpreter's time, 30 ms at most; a process takes 200 ms to start.
"""

_PIPE_BYTES: Final = 1 << 20
"""What the process writes ahead. With the usual 64 KiB a backup takes 8% longer."""

_OPEN: Final = 4
"""Backups that are made and sent at the same time."""
_WAITING: Final = 500
"""Further calls that wait for their turn: a call that waits costs no more than its stream."""


class BackupError(Exception):
    """No backup could be made; the text says why."""


class TooManyBackupsError(Exception):
    """Too many calls wait for their turn already."""


class OpenBackup:
    """The member's state as a database file of etcd, to be read once. Its methods, but for `stop`,
    may block: they are for a thread.
    """

    def __init__(self, engine: Engine) -> None:
        self.size = 0
        """Bytes that there are to read, once `begin` has returned."""
        self._engine = engine
        self._file: IO[bytes] = BytesIO()
        self._process: subprocess.Popen[bytes] | None = None
        self._stopped = False
        self._held = ExitStack()
        self._lock = Lock()

    def begin(self) -> None:
        """Takes the state as of now. Raises BackupError."""
        with self._lock:
            if self._stopped:
                return
            folder = self._held.enter_context(checkpoint_folder(self._engine.path.parent))
            try:
                folder.mkdir(mode=0o700)
                checkpoint = folder / "tables"
                self._engine.checkpoint(checkpoint)
                if sum(path.stat().st_size for path in checkpoint.glob("*.sst")) > _SMALL_BYTES:
                    self._start(checkpoint)
                else:
                    self._convert(checkpoint)
                    self._held.close()
            except OSError as error:
                raise BackupError(str(error)) from error

    def read(self, size: int) -> bytes:
        """The next `size` bytes. Raises BackupError."""
        with self._lock:
            piece = self._file.read(size)
            if len(piece) < size:
                raise self._failure()
            return piece

    def stop(self) -> None:
        """Lets the other methods return soon."""
        self._stopped = True
        if self._process is not None:
            self._process.kill()

    def close(self) -> None:
        """Frees all that the backup needed, after `stop`."""
        with self._lock:
            if self._process is not None:
                self._process.communicate()
            self._file.close()
            self._held.close()

    def _convert(self, checkpoint: Path) -> None:
        from rusd.backup.writer import export  # a start without backups does not need it

        file = BytesIO()
        try:
            export(checkpoint, file, int)
        except Exception as error:  # rocksdict has no error class for corruption
            raise BackupError(f"the database could not be converted: {error}") from error
        self.size = file.tell()
        file.seek(0)
        self._file = file

    def _start(self, checkpoint: Path) -> None:
        from rusd.backup.export_worker import SIZE

        command, descriptors = installation.command("rusd.backup.export_worker", str(checkpoint))
        # A thread may start the process: no Python code runs between fork and exec.
        self._process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            pass_fds=descriptors,
        )
        if self._stopped:
            self._process.kill()
        assert self._process.stdout is not None
        self._file = self._process.stdout
        if hasattr(fcntl, "F_SETPIPE_SZ"):  # Linux
            with suppress(OSError):  # a user has only so much for all pipes
                fcntl.fcntl(self._file, fcntl.F_SETPIPE_SZ, _PIPE_BYTES)
        size = self._file.read(SIZE.size)
        if len(size) < SIZE.size:
            raise self._failure()
        (self.size,) = SIZE.unpack(size)

    def _failure(self) -> BackupError:
        """Why the process has ended too early."""
        assert self._process is not None
        _, errors = self._process.communicate()
        lines = errors.decode(errors="replace").strip().splitlines()
        reason = lines[-1] if lines else f"it ended with {self._process.returncode}"
        return BackupError(f"the database could not be converted: {reason}")


class Backups:
    """The backups of a member. Use it on the event loop."""

    def __init__(self, engine: Engine, threads: Executor | None = None) -> None:
        """Without `threads` it has some of its own."""
        self._engine = engine
        self._turns = asyncio.Semaphore(_OPEN)
        self._one_at_a_time = asyncio.Semaphore(1)
        self.waiting = 0
        """Calls that wait for their turn."""
        self._threads = threads or ThreadPoolExecutor(_OPEN, thread_name_prefix="backup")

    def stop(self) -> None:
        """Frees the threads, once no backup is open any more."""
        self._threads.shutdown()

    @asynccontextmanager
    async def open(self) -> AsyncIterator[OpenBackup]:
        """A new backup, which is closed at the end. Raises BackupError and TooManyBackupsError."""
        if self.waiting >= _WAITING:
            raise TooManyBackupsError
        self.waiting += 1
        try:
            await self._turns.acquire()
        finally:
            self.waiting -= 1
        backup = OpenBackup(self._engine)
        try:
            # What comes before the first byte takes the disk and a core for itself.
            async with self._one_at_a_time:
                await self.run(backup.begin)
            yield backup
        finally:
            backup.stop()
            try:
                await asyncio.shield(self.run(backup.close))
            finally:
                self._turns.release()

    def run(self, work: Callable[[], T]) -> "Future[T]":
        """Runs work on an open backup on a thread, since it may block."""
        return asyncio.get_running_loop().run_in_executor(self._threads, work)
