"""Runs blocking calls so that their callers can be released when the store is closed."""

import threading
from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, Future, wait
from typing import Any, Final, TypeVar

from rusd.objectstore.interface import StoreError

_T = TypeVar("_T")

_CLEANUP_GRACE_S: Final = 0.5


class Calls:
    """Runs each call on a daemon thread.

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

    def run(self, call: Callable[[], _T]) -> _T:
        """Returns the result of `call`, or raises its exception."""
        if not self._closed.done():
            result = start(call)
            wait((result, self._closed), return_when=FIRST_COMPLETED)
            if result.done():
                return result.result()
        raise StoreError("the object store has been closed")

    def clean_up(self, call: Callable[[], object]) -> None:
        """Runs `call` and ignores its errors. After `close`, waits for it only briefly."""
        result: Future[Any] = start(call)
        wait((result, self._closed), return_when=FIRST_COMPLETED)
        wait((result,), _CLEANUP_GRACE_S)


def start(call: Callable[[], _T]) -> Future[_T]:
    """Starts `call` on a daemon thread."""
    result: Future[_T] = Future()

    def run() -> None:
        try:
            result.set_result(call())
        except BaseException as error:
            result.set_exception(error)

    threading.Thread(target=run, name="objectstore", daemon=True).start()
    return result
