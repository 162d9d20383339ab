"""Writes and syncs the log: little at once, and on a thread what could hold the event loop up."""

from asyncio import AbstractEventLoop
from collections.abc import Callable
from queue import Empty, SimpleQueue

from rusd.node.environment import REAL, Environment
from rusd.storage.errors import NoRoomError
from rusd.storage.wal import Wal

Job = Callable[[Wal], None]
"""Writes to the log, or changes it otherwise. `LogWriter` does the sync."""


class LogWriter:
    """Runs jobs on the log, in order, on its own thread. Jobs that wait share one sync."""

    def __init__(
        self,
        wal: Wal,
        loop: AbstractEventLoop,
        on_failure: Callable[[Exception], None],
        after: Callable[[], None] = lambda: None,
        on_room: Callable[[NoRoomError | None], None] = lambda _: None,
        environment: Environment = REAL,
    ) -> None:
        """`on_failure` is called on the loop, once; no job runs after a failed one. `after` is
        called after the `done` of all jobs that shared a sync, `on_room` with the error when syncs
        wait for room on the disk, and with None when there is room again.
        """
        self._wal, self._loop, self._on_failure = wal, loop, on_failure
        self._after, self._on_room = after, on_room
        self._now, self._hand_over = environment.now, environment.hand_over
        self._under_way = 0
        self._thread_until = 0.0
        self._failed = False
        self.since = 0.0
        """When the thread began the write that is under way; 0 without one."""
        self._jobs: SimpleQueue[tuple[Job, Callable[[], None]] | None] = environment.queue()
        self._worker = environment.thread(self._run, "log-writer")

    def submit(self, job: Job, done: Callable[[], None], is_inline: bool = False) -> None:
        """Syncs the log after `job`, then runs `done` on the loop. A little job runs on the loop,
        if syncs have been quick: the way to the thread would double its time.
        """
        if is_inline and not self._under_way and self._now() >= self._thread_until:
            self._work_here(job, done)
        else:
            self._under_way += 1
            if self._under_way == 1:
                self._hand_over(self._jobs, (job, done))
            else:
                self._jobs.put((job, done))

    def _work_here(self, job: Job, done: Callable[[], None]) -> None:
        if self._failed:
            return
        began = self._now()
        try:
            job(self._wal)
            missing = self._sync()
        except Exception as error:
            self._failed = True
            self._loop.call_soon(self._on_failure, error)
            return
        if missing is not None:
            # The thread waits for room.
            self._under_way += 1
            self._jobs.put((_nothing, done))
            return
        self._judge(began)
        done()

    def _judge(self, began: float) -> None:
        """After a slow sync, unless it is a rare one, leaves the log to the thread for a while."""
        now = self._now()
        if now - began > _QUICK:
            since = min(now, max(self._thread_until, now - _CREDIT))
            self._thread_until = since + _PATIENCE * (now - began)

    def close(self) -> None:
        """Waits for the jobs that were submitted, and ends the thread."""
        self._jobs.put(None)
        self._worker.join()

    def _run(self) -> None:
        closing = no_room = False
        done: list[Callable[[], None]] = []
        while not closing:
            work = self._take(no_room)
            began = self.since = self._now()
            try:
                for item in work:
                    if item is None:
                        closing = True
                        break
                    item[0](self._wal)
                    done.append(item[1])
                missing = self._sync()
                self.since = 0.0
                if closing and missing is not None:
                    raise missing
            except Exception as error:
                self._failed = True
                self._loop.call_soon_threadsafe(self._on_failure, error)
                return
            if missing is not None:
                if not no_room:
                    no_room = True
                    self._loop.call_soon_threadsafe(self._on_room, missing)
                continue
            self._judge(began)
            if no_room:
                no_room = False
                self._loop.call_soon_threadsafe(self._on_room, None)
            if done:
                self._loop.call_soon_threadsafe(self._tell, done)
                done = []

    def _sync(self) -> NoRoomError | None:
        """Syncs the log. Returns the error when there is no room on the disk: try again later."""
        try:
            self._wal.sync()
        except NoRoomError as error:
            return error
        return None

    def _take(self, no_room: bool) -> list[tuple[Job, Callable[[], None]] | None]:
        """Waits for jobs; with `no_room` only for `_RETRY` seconds, for there may be room again."""
        try:
            work = [self._jobs.get(timeout=_RETRY if no_room else None)]
        except Empty:
            return []
        # Only this thread takes from the queue, so these jobs are there without waiting.
        for _ in range(min(self._jobs.qsize(), _MOST_AT_ONCE)):
            work.append(self._jobs.get())
        return work

    def _tell(self, done: list[Callable[[], None]]) -> None:
        self._under_way -= len(done)
        for each in done:
            each()
        self._after()


def _nothing(_: Wal) -> None:
    pass


_MOST_AT_ONCE = 64
_RETRY = 0.5
"""Seconds between two looks for room on the disk."""

_QUICK = 0.001
"""Seconds: a sync that takes less is quick."""

_PATIENCE = 50
"""After a slow sync the thread has the log for so many times the sync's duration: slow syncs take
at most a fiftieth of the loop's time.
"""

_CREDIT = 1.0
"""Most credit, in seconds without a slow sync, which costs its time `_PATIENCE` times. Without
credit, the syncs move to the thread.
"""
