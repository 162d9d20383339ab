"""Hashes passwords with bcrypt in a worker process, so that the event loop never blocks on it.

A hash takes tens of milliseconds by design. A short burst of logins may use all cores, even on a
busy machine. A sustained flood gets only a small share of contended CPU time (see
`rusd.auth.bcrypt_worker`). When the queue is full, the clients with the most queued logins are
rejected.
"""

import asyncio
import json
from collections import deque
from collections.abc import Callable
from itertools import count
from typing import Any, Final, NamedTuple, cast

import rusd
from rusd.auth.bcrypt_worker import THREADS
from rusd.auth.errors import PasswordTooLongError
from rusd.auth.fair_queue import Source, Turns
from rusd.runtime.version_guard import (
    VERSION_MISMATCH_EXIT_CODE,
    VersionMismatchError,
    worker_command,
)

LEAST_COST: Final = 4
MOST_COST: Final = 31
DEFAULT_COST: Final = 10
_LONGEST: Final = 72
"""bcrypt ignores the bytes beyond this length."""

_QUEUED: Final = 32
"""Queued and running jobs per thread: what it can hash at the default cost before clients
time out.
"""
_ADMINISTRATOR: Final = Source("administrator", "")
"""Has no logins in the queue, so it can evict a job of any client that has two or more."""


class BusyError(Exception):
    """The password hashing queue is full."""


class _Job(NamedTuple):
    """A numbered request line for the bcrypt worker process."""

    number: int
    line: bytes


class Passwords:
    """Hashes and verifies passwords asynchronously, for callers on one event loop."""

    def __init__(self, cost: int = DEFAULT_COST, queued: int = _QUEUED) -> None:
        """Each increment of the bcrypt `cost` doubles the work of a hash."""
        self._cost = cost
        self._most = THREADS * queued
        # A hash that no password matches, so that unknown users take as long as known ones.
        self._nobody = b"$2b$%02d$" % cost + b"." * 53
        self._numbers = count()
        self._callers: dict[int, asyncio.Future[Any]] = {}
        """The futures of waiting callers, by job ID."""
        self._new: deque[_Job] = deque()
        """Jobs for passwords that are being set. They take priority over logins."""
        self._logins: Turns[_Job] = Turns()
        self._free = 0
        self._process: _Process | None = None
        self._starting: asyncio.Task[None] | None = None

    def refuses(self, source: Source) -> bool:
        """Returns whether another login from `source` would be rejected with `HasherBusyError`."""
        return self._full and self._logins.displaced_by(source) is None

    @property
    def _full(self) -> bool:
        return len(self._callers) >= self._most

    async def hash(self, password: str) -> bytes:
        """Returns a new salted hash. Raises `PasswordTooLongError` or `HasherBusyError`."""
        check_length(password)
        return cast(str, await self._ask(None, password.encode(), self._cost)).encode()

    async def is_same(self, password: str, hashed: bytes) -> bool:
        """Returns whether a password that is being set matches the current hash. Raises
        `HasherBusyError`.
        """
        return bool(hashed) and cast(
            bool, await self._ask(None, password.encode(), hashed.decode())
        )

    async def matches(self, password: str, hashed: bytes | None, source: Source) -> bool:
        """Returns whether a login's password matches a hash. Raises `HasherBusyError`.

        With None (unknown user) or b"" (no password) it returns False after the same amount of
        work.
        """
        # As in etcd, a login may have a longer password, whose excess bytes are ignored.
        encoded = password.encode()[:_LONGEST]
        return cast(bool, await self._ask(source, encoded, (hashed or self._nobody).decode()))

    def stop(self) -> None:
        """Terminates the worker process, and cancels all waiting callers."""
        if self._starting is not None:
            self._starting.cancel()
        if self._process is not None:
            self._process.transport.close()
        for caller in self._callers.values():
            caller.cancel()

    async def _ask(self, source: Source | None, password: bytes, against: str | int) -> object:
        """Queues a job and awaits its result. `source` is None for a password that is being set."""
        if self._full:
            self._make_room(source)
        number = next(self._numbers)
        job = _Job(number, json.dumps([number, password.hex(), against]).encode() + b"\n")
        if source is None:
            self._new.append(job)
        else:
            self._logins.add(source, job)
        loop = asyncio.get_running_loop()
        caller = self._callers[number] = loop.create_future()
        if self._process is not None:
            self._hand_over()
        elif self._starting is None:
            self._starting = loop.create_task(self._start())
        try:
            return await caller
        finally:
            self._callers.pop(number, None)

    def _make_room(self, source: Source | None) -> None:
        """Rejects a queued login in favor of a new job. Raises `HasherBusyError` if none
        qualifies.
        """
        displaced = self._logins.displaced_by(source or _ADMINISTRATOR)
        if displaced is None:
            raise BusyError
        caller = self._callers.pop(self._logins.drop(displaced).number, None)
        if caller is not None and not caller.done():
            caller.set_exception(BusyError())

    async def _start(self) -> None:
        """Starts the worker process. This waits for the first job: a member without users needs
        none.
        """
        command = worker_command("rusd.auth.bcrypt_worker")
        try:
            _, process = await asyncio.get_running_loop().subprocess_exec(
                lambda: _Process(self._heard, self._ended),
                *command,
                stderr=None,
                start_new_session=True,  # signals from a terminal go to the member alone
            )
        except OSError as error:
            self._fail(error)
        else:
            if process.transport.get_returncode() is None:  # else `_ended` fails the callers
                self._process = process
                self._hand_over()
        finally:
            self._starting = None

    def _hand_over(self) -> None:
        while self._free and (self._new or self._logins) and self._process is not None:
            job = self._new.popleft() if self._new else self._logins.take()
            if job.number in self._callers:  # else the caller was cancelled
                self._free -= 1
                self._process.write(job.line)

    def _heard(self, line: bytes) -> None:
        answer = json.loads(line)
        if not answer:
            self._free += 1
            self._hand_over()
            return
        number, result, *errors = answer
        caller = self._callers.get(number)
        if caller is None or caller.done():
            return
        if errors:
            caller.set_exception(ValueError(errors[0]))
        else:
            caller.set_result(result)

    def _ended(self, exit_code: int | None) -> None:
        self._process, self._free = None, 0
        reason = "the bcrypt worker process exited"
        if exit_code == VERSION_MISMATCH_EXIT_CODE:
            reason = str(VersionMismatchError(rusd.__version__))
        self._fail(ChildProcessError(reason))

    def _fail(self, error: OSError) -> None:
        """Fails all waiting callers. The next job starts a new worker process."""
        self._new.clear()
        self._logins.clear()
        for caller in self._callers.values():
            if not caller.done():
                caller.set_exception(error)


class _Process(asyncio.SubprocessProtocol):
    """The line-based pipe protocol to the bcrypt worker process."""

    transport: asyncio.SubprocessTransport

    def __init__(self, heard: Callable[[bytes], None], ended: Callable[[int | None], None]) -> None:
        self._heard, self._ended = heard, ended
        self._unread = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.SubprocessTransport, transport)

    def pipe_data_received(self, _fd: int, data: bytes) -> None:
        *lines, self._unread = (self._unread + data).split(b"\n")
        for line in lines:
            self._heard(line)

    def process_exited(self) -> None:
        self._ended(self.transport.get_returncode())

    def write(self, line: bytes) -> None:
        cast(asyncio.WriteTransport, self.transport.get_pipe_transport(0)).write(line)


def check_length(password: str) -> None:
    """Raises `PasswordTooLongError` for a password that bcrypt would truncate."""
    if len(password.encode()) > _LONGEST:
        raise PasswordTooLongError
