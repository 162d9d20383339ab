"""Appends to the WAL and fsyncs it.

Small writes run inline while fsync is fast. All others run on a writer thread, so that they cannot
block the event loop.
"""

from asyncio import AbstractEventLoop
from collections.abc import Callable
from queue import Empty, SimpleQueue

from rusd.node.environment import REAL, Environment
from rusd.storage.errors import NoRoomError
from rusd.storage.wal import Wal

Job = Callable[[Wal], None]
"""Writes to the WAL or otherwise modifies it. `WalWriter` fsyncs afterwards."""


class LogWriter:
    """Runs jobs on the WAL in submission order. Jobs that queue up share one fsync (group commit).

    Invariant: a job's `done` callback runs only after that job and all earlier ones are fsynced.
    """

    def __init__(
        self,
        wal: Wal,
        loop: AbstractEventLoop,
        on_failure: Callable[[Exception], None],
        after: Callable[[], None] = lambda: None,
        on_room: Callable[[NoRoomError | None], None] = lambda _: None,
        environment: Environment = REAL,
    ) -> None:
        """All callbacks run on the event loop.

        `on_failure` is called once, and no job runs after a failed one. `after_sync` is called
        after the `done` callbacks of the jobs that shared an fsync on the thread. `on_disk_full` is
        called with the error when the disk is full, and with None once there is space again.
        """
        self._wal, self._loop, self._on_failure = wal, loop, on_failure
        self._after, self._on_room = after, on_room
        self._now, self._hand_over = environment.now, environment.hand_over
        self._under_way = 0
        self._thread_until = 0.0
        self._failed = False
        self.since = 0.0
        """When the thread started its current write; 0 while it is idle."""
        self._jobs: SimpleQueue[tuple[Job, Callable[[], None]] | None] = environment.queue()
        self._worker = environment.thread(self._run, "log-writer")

    def submit(self, job: Job, done: Callable[[], None], is_inline: bool = False) -> None:
        """Runs `job`, fsyncs the WAL, and then runs `done` on the event loop.

        With `is_inline`, all of this happens within the call if the thread is idle and recent
        fsyncs were fast. Passing a small job to the thread would double its latency.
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
            # Let the thread retry the fsync until there is disk space.
            self._under_way += 1
            self._jobs.put((_nothing, done))
            return
        self._judge(began)
        done()

    def _judge(self, began: float) -> None:
        """Disables inline writes for a while after a slow fsync, unless slow ones have
        been rare.
        """
        now = self._now()
        if now - began > _QUICK:
            since = min(now, max(self._thread_until, now - _CREDIT))
            self._thread_until = since + _PATIENCE * (now - began)

    def close(self) -> None:
        """Blocks until the submitted jobs are done and the thread has exited."""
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
        """Fsyncs the WAL. If the disk is full, returns the error so that the caller can retry
        later.
        """
        try:
            self._wal.sync()
        except NoRoomError as error:
            return error
        return None

    def _take(self, no_room: bool) -> list[tuple[Job, Callable[[], None]] | None]:
        """Waits for jobs and returns them. While the disk is full, gives up after
        `_DISK_FULL_RETRY_S`.
        """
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
"""The maximum number of further queued jobs that share an fsync with the first one."""
_RETRY = 0.5
"""The interval between fsync attempts while the disk is full."""

_QUICK = 0.001
"""An fsync that takes longer than this counts as slow."""

_PATIENCE = 50
"""A slow fsync disables inline writes for this multiple of its duration. So slow fsyncs take at
most 2% of the event loop's time.
"""

_CREDIT = 1.0
"""The maximum credit earned by time without a slow fsync. The penalty for a slow one is paid from
this credit first, so a rare slow fsync does not disable inline writes.
"""
