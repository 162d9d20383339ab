"""Runs work in forked processes, for programs that do one thing and end."""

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
    """Some processes, a few at a time. Those that still run when the context ends are killed."""

    def __init__(self, most: int) -> None:
        """At most `most` processes run at the same time."""
        self._most = most
        self._running: deque[tuple[ForkProcess, Connection]] = deque()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for process, _answer in self._running:
            process.kill()
            process.join()

    def start(self, work: Callable[[], None]) -> None:
        """Runs `work` in a process, once fewer than `most` run. Raises errors of earlier work."""
        if len(self._running) == self._most:
            self._await_first()
        here, there = _CONTEXT.Pipe(duplex=False)
        process = _CONTEXT.Process(target=_run, args=(work, there), daemon=True)
        process.start()
        there.close()
        self._running.append((process, here))

    def finish(self) -> None:
        """Waits until all work is done. Raises an error of that work."""
        while self._running:
            self._await_first()

    def _await_first(self) -> None:
        process, answer = self._running[0]
        try:
            failed: Exception | None = answer.recv()
        except EOFError:
            failed = OSError("a process that had a part of the work was killed")
        process.join()
        self._running.popleft()
        if failed is not None:
            raise failed


def _run(work: Callable[[], None], answer: Connection) -> None:
    # Ctrl-C reaches the parent too, which then ends this process.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    # The garbage collector would write to all memory that is shared with the parent, and so copy
    # it.
    gc.disable()
    try:
        work()
    except Exception as error:
        answer.send(error)
    else:
        answer.send(None)
