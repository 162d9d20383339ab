"""Runs and retries blocking object store calls, and unblocks their callers when the object store is
closed.
"""

import random
import threading
import time
from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, Future, wait
from dataclasses import dataclass
from typing import Any, Final, TypeVar

from rusd.extensions.archive.objectstore.interface import StoreError
from rusd.runtime.backoff import Backoff

_T = TypeVar("_T")

_CLEANUP_GRACE_S: Final = 0.5
_FIRST_BACKOFF_S: Final = 0.1
_MAX_BACKOFF_S: Final = 5.0
_MIN_UPLOAD_BYTES_PER_S: Final = 62_500
"""The slowest rate (0.5 Mbit/s) at which a buffered upload may drain without timing out."""


class TransientStoreError(StoreError):
    """An object store failure that a retry may fix, such as a timeout or throttling."""


@dataclass(frozen=True, slots=True)
class StoreTimeouts:
    """The time limits of a remote object store, in seconds. A transfer that makes progress has no
    limit.
    """

    retry_s: float
    """For how long after its first failure a request is retried."""
    stall_s: float = 20.0
    """The seconds without any data transferred after which a connection times out."""
    min_stream_retry_s: float = 120.0

    @property
    def stream_retry_s(self) -> float:
        """For how long a failed request within a large upload or download is retried. It is at
        least `min_stream_retry_s`, because restarting the whole transfer is expensive.
        """
        return max(self.retry_s, self.min_stream_retry_s)

    def response_s(self, sent_bytes: int) -> float:
        """Returns how many seconds to wait for the response to an upload.

        The upload may still be in the buffers of the kernel or of a proxy, where its progress is
        invisible. This lets them drain at 0.5 Mbit/s.
        """
        return self.stall_s + sent_bytes / _MIN_UPLOAD_BYTES_PER_S


class CallRunner:
    """Runs blocking calls on daemon threads, so that they can be abandoned.

    A DNS lookup or a system call on a hung NFS mount cannot be interrupted. It can only be
    abandoned, on a thread that does not keep the process alive.
    """

    def __init__(self) -> None:
        self._closed: Future[Any] = Future()
        self._lock = threading.Lock()

    def close(self) -> None:
        """Makes all current and later calls of `run` raise StoreError."""
        with self._lock:
            if not self._closed.done():
                self._closed.set_result(None)

    def check_open(self) -> None:
        """Raises StoreError after `close`."""
        if self._closed.done():
            raise StoreError("the object store has been closed")

    def run(self, call: Callable[[], _T]) -> _T:
        """Runs `call` on a thread, and returns its result or raises its exception."""
        self.check_open()
        result = start_daemon_call(call)
        wait((result, self._closed), return_when=FIRST_COMPLETED)
        if not result.done():
            self.check_open()
        return result.result()

    def retry(self, call: Callable[[], _T], retry_s: float) -> _T:
        """Like `run`, but retries after a TransientStoreError, with exponential backoff and jitter.

        It stops retrying `retry_s` seconds after the first error.
        """
        deadline = None
        backoff = Backoff(_FIRST_BACKOFF_S, _MAX_BACKOFF_S, random.SystemRandom())
        while True:
            try:
                return self.run(call)
            except TransientStoreError:
                now = time.monotonic()
                deadline = now + retry_s if deadline is None else deadline
                if now >= deadline:
                    raise
            wait((self._closed,), min(next(backoff), deadline - now))

    def clean_up(self, call: Callable[[], object]) -> None:
        """Runs the cleanup function `call` on a thread, waits for it, and ignores its errors. Once
        the runner is closed, the wait is limited to `_CLEANUP_GRACE_S` seconds.
        """
        result: Future[Any] = start_daemon_call(call)
        wait((result, self._closed), return_when=FIRST_COMPLETED)
        wait((result,), _CLEANUP_GRACE_S)


def start_daemon_call(call: Callable[[], _T]) -> Future[_T]:
    """Starts `call` on a daemon thread."""
    result: Future[_T] = Future()

    def run() -> None:
        try:
            result.set_result(call())
        except BaseException as error:
            result.set_exception(error)

    threading.Thread(target=run, name="objectstore", daemon=True).start()
    return result
