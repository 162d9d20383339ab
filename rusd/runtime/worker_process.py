"""Starts a member's worker processes, which do the CPU-heavy work that would hold its GIL.

A worker runs a module of the member's own version, and exits when the member does
(`rusd.runtime.version_guard`). Its stdin and stdout are one socket to the member. If it fails, the
last line on its stderr is the reason.
"""

import asyncio
import socket
import subprocess
from concurrent.futures import Future
from contextlib import suppress
from threading import Thread
from typing import Final

from rusd.runtime.sockets import for_event_loop
from rusd.runtime.version_guard import worker_command

_OUTPUT_BUFFER_BYTES: Final = 1 << 20
"""How far a worker may write ahead of the member. With 64 KiB, a backup takes 8% longer."""
_STDERR_TAIL_BYTES: Final = 4096


class WorkerProcess:
    """A running worker process. Use either `open_streams` on the event loop or `read` on a thread,
    and finally call `close` in the same place.
    """

    def __init__(self, module: str, *arguments: str) -> None:
        """Starts `module` as `python -m` does. Raises OSError."""
        self._socket, worker_end = socket.socketpair()
        with worker_end:
            # The larger buffer is only an optimization, and the system may reject its size.
            with suppress(OSError):
                worker_end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _OUTPUT_BUFFER_BYTES)
            try:
                # Starting the process is safe on any thread, because no Python code runs between
                # fork and exec.
                self._process = subprocess.Popen(
                    worker_command(module, *arguments),
                    stdin=worker_end.fileno(),
                    stdout=worker_end.fileno(),
                    stderr=subprocess.PIPE,
                    # In its own process group, the worker does not get a terminal's signals, such
                    # as Ctrl-C. Only the member does.
                    process_group=0,
                )
            except OSError:
                self._socket.close()
                raise
        self._writer: asyncio.StreamWriter | None = None
        self.failure: Final[Future[str]] = Future()
        """Resolves when the worker has exited: to the reason, or to "" if it has succeeded."""
        # A running future cannot be cancelled. Otherwise a waiter that is cancelled would cancel
        # `failure` for everyone.
        self.failure.set_running_or_notify_cancel()
        Thread(target=self._wait_for_exit, name="worker-exit", daemon=True).start()

    @property
    def pid(self) -> int:
        return self._process.pid

    async def open_streams(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Returns streams from the worker's stdout and to its stdin. Call it once.

        Reading raises ConnectionError, instead of ending, if the worker exits with unread input.
        """
        duplicate = for_event_loop(self._socket.dup())
        reader, self._writer = await asyncio.open_unix_connection(sock=duplicate)
        return reader, self._writer

    def read(self, size: int) -> bytes:
        """Blocks for `size` bytes of output. Returns fewer only if the output has ended."""
        data = b""
        while len(data) < size and (
            more := self._socket.recv(size - len(data), socket.MSG_WAITALL)
        ):
            data += more
        return data

    def terminate(self) -> None:
        """Sends SIGTERM, which also ends a blocked `read`. Any thread may call it."""
        self._process.terminate()

    def close(self) -> None:
        """Terminates the worker and closes the socket, without waiting."""
        self.terminate()
        if self._writer is not None:
            self._writer.close()
        self._socket.close()

    def _wait_for_exit(self) -> None:
        tail = b""
        with self._process as process:
            assert process.stderr is not None
            while chunk := process.stderr.read(_STDERR_TAIL_BYTES):
                tail = (tail + chunk)[-_STDERR_TAIL_BYTES:]
        last_line = tail.decode(errors="replace").strip().rpartition("\n")[2]
        reason = last_line or f"exit status {process.returncode}"
        self.failure.set_result(reason if process.returncode else "")
