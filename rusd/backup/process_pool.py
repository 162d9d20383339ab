"""Runs functions in forked child processes, for short-lived commands such as a restore."""

import gc
import multiprocessing
import signal
from collections import deque
from collections.abc import Callable
from multiprocessing.connection import Connection
from multiprocessing.context import ForkProcess
from typing import Final, Self

_FORK_CONTEXT: Final = multiprocessing.get_context("fork")


class ProcessPool:
    """Runs functions in forked processes, with limited concurrency.

    It is a context manager: processes that are still running on exit are killed.
    """

    def __init__(self, max_processes: int) -> None:
        self._max_processes = max_processes
        self._running: deque[tuple[ForkProcess, Connection]] = deque()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for process, _result_pipe in self._running:
            process.kill()
            process.join()

    def start(self, work: Callable[[], None]) -> None:
        """Runs `work` in a new process, first waiting for the oldest process if `max_processes` are
        running.

        If the process that it waited for failed, raises that process's exception.
        """
        if len(self._running) == self._max_processes:
            self._wait_for_oldest()
        receiver, sender = _FORK_CONTEXT.Pipe(duplex=False)
        process = _FORK_CONTEXT.Process(target=_run_in_child, args=(work, sender), daemon=True)
        process.start()
        sender.close()
        self._running.append((process, receiver))

    def finish(self) -> None:
        """Waits for all processes. Raises the exception of the first one that failed."""
        while self._running:
            self._wait_for_oldest()

    def _wait_for_oldest(self) -> None:
        process, result_pipe = self._running[0]
        try:
            error: Exception | None = result_pipe.recv()
        except EOFError:
            error = OSError("a worker process was killed, possibly for lack of memory")
        process.join()
        self._running.popleft()
        if error is not None:
            raise error


def _run_in_child(work: Callable[[], None], result_pipe: Connection) -> None:
    # Ignore Ctrl-C here: the signal also reaches the parent, which then kills this process.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    # Garbage collection would write to all pages shared with the parent, forcing copies.
    gc.disable()
    try:
        work()
    except Exception as error:
        result_pipe.send(error)
    else:
        result_pipe.send(None)
