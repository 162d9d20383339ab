"""Runs functions in forked child processes. It is meant for short-lived commands."""

import gc
import multiprocessing
import signal
from collections import deque
from collections.abc import Callable
from multiprocessing.connection import Connection
from multiprocessing.context import ForkProcess
from typing import Final, Self

_CONTEXT: Final = multiprocessing.get_context("fork")


class Forks:
    """Runs functions in forked processes, with limited concurrency.

    It is a context manager: processes that are still running on exit are killed.
    """

    def __init__(self, most: int) -> None:
        self._most = most
        self._running: deque[tuple[ForkProcess, Connection]] = deque()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for process, _answer in self._running:
            process.kill()
            process.join()

    def start(self, work: Callable[[], None]) -> None:
        """Runs `work` in a new process, first waiting until fewer than `max_processes` are running.

        Raises the exception of an earlier function that it waited for.
        """
        if len(self._running) == self._most:
            self._await_first()
        here, there = _CONTEXT.Pipe(duplex=False)
        process = _CONTEXT.Process(target=_run, args=(work, there), daemon=True)
        process.start()
        there.close()
        self._running.append((process, here))

    def finish(self) -> None:
        """Waits for all processes. Raises the exception of the first one that failed."""
        while self._running:
            self._await_first()

    def _await_first(self) -> None:
        process, answer = self._running[0]
        try:
            failed: Exception | None = answer.recv()
        except EOFError:
            failed = OSError("a worker process was killed, possibly for lack of memory")
        process.join()
        self._running.popleft()
        if failed is not None:
            raise failed


def _run(work: Callable[[], None], answer: Connection) -> None:
    # Ctrl-C also reaches the parent, which then kills this process.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    # Garbage collection would write to all pages shared with the parent, forcing copies.
    gc.disable()
    try:
        work()
    except Exception as error:
        answer.send(error)
    else:
        answer.send(None)
