"""Hashes passwords with bcrypt in a worker process, so that the event loop never blocks on it.

A hash takes tens of milliseconds by design, so a fleet of clients that log in together would wait
for minutes. The hasher therefore remembers each password that has matched.

A fast response to a right password must not reveal the wrong ones for free. Otherwise an attacker
could guess at the network's speed, by abandoning every login that gets no response at once. So all
logins wait in one fair queue until a bcrypt thread is idle, and only then is the password looked
up. A password that is not found occupies that thread for a whole hash, even if its caller leaves.
A login that is abandoned earlier has never been looked up, and tells its caller nothing.

A sustained flood of wrong passwords gets only a small share of contended CPU time (see
`rusd.auth.bcrypt_worker`).

bcrypt does not run on threads of the member, which would either starve or delay the event loop.
`rusd.maintenance.password_sharing` passes the remembered passwords on to the other voters.
"""

import asyncio
import hmac
import json
from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress
from itertools import count
from typing import Any, Final, NamedTuple, cast

from rusd.auth.errors import PasswordTooLongError
from rusd.auth.token_cache import TokenCache
from rusd.runtime.fair_queue import FairQueue
from rusd.runtime.worker_process import WorkerProcess


class LoginSource(NamedTuple):
    """The client address and user name by which a login is scheduled in the fair queue.

    Addresses get equal shares, as do the users of one address. So password guessing from one
    address delays a login from another by only one hash.
    """

    client: str
    """The client's address. Clients behind one gateway share it."""
    user: str
    """The user name. It is empty for every unknown user, so that guessing names gains no share."""


class VerifiedPassword(NamedTuple):
    """A password together with the stored hash that it is checked against.

    bcrypt's result depends on nothing else. A changed password has another stored hash, so a
    remembered result cannot go stale.
    """

    hashed: bytes
    digest: bytes
    """The password's HMAC-SHA-256, with `hashed` as the key. It allows fast guessing."""


MIN_BCRYPT_COST: Final = 4
MAX_BCRYPT_COST: Final = 31
DEFAULT_BCRYPT_COST: Final = 10
MAX_PASSWORD_BYTES: Final = 72
"""bcrypt ignores the bytes beyond this length."""

_HASH_COST_S: Final = 0.05
"""What the fair queue charges for one hash."""
_CACHE_HIT_COST_S: Final = 0.0002
"""What the fair queue charges for a remembered password: the event loop's time for a login."""
_FAILURE_COST_S: Final = 7 * _HASH_COST_S
"""The fair queue's extra charge for a wrong password: the time that a throttled bcrypt thread
sleeps after a failed check. Without the charge, each honest login that needs a hash would wait for
one such sleep.
"""
_ADMIN_SOURCE: Final = LoginSource("administrator", "")
"""The source of the jobs that set a password."""


class _HashJob(NamedTuple):
    """A numbered request line for the bcrypt worker process."""

    job_id: int
    line: bytes
    source: LoginSource
    candidate: VerifiedPassword | None
    """What the cache has if a login's password is right, or None if the job must run bcrypt."""


class PasswordHasher:
    """Hashes and verifies passwords asynchronously, for callers on one event loop."""

    def __init__(self, cost: int = DEFAULT_BCRYPT_COST) -> None:
        """Each increment of the bcrypt `cost` doubles the work of a hash."""
        self._cost = cost
        # The password of an unknown user is checked against this hash, which nothing matches. The
        # login then takes as long as a known user's, and does not reveal which names exist.
        self._dummy_hash = b"$2b$%02d$" % cost + b"." * 53
        self._job_ids = count()
        self._futures: dict[int, asyncio.Future[Any]] = {}
        """The futures of waiting callers, by job ID."""
        self._admin_jobs: deque[_HashJob] = deque()
        """Jobs for passwords that are being set. They take priority over logins."""
        self._login_jobs: FairQueue[_HashJob] = FairQueue()
        self._running_jobs: dict[int, _HashJob] = {}
        """The jobs that the worker process has, by job ID. Their callers may have left."""
        self.verified: dict[str, VerifiedPassword] = {}
        """The cache: by user, the last password that bcrypt has accepted."""
        self.on_verified: list[Callable[[str], None]] = []
        """Called with the user whose password bcrypt has added to `verified`."""
        self._failing_sources: TokenCache[None] = TokenCache()
        """The login sources whose last password was wrong. Their logins bypass the cache, so that a
        guesser waits for a whole hash even when a guess is right.
        """
        self._recent_cache_hits = 0
        """The logins that the cache has served in this event loop iteration. Each counts as a busy
        thread, or a flood of such logins would make the iterations long for all other clients.
        """
        self._idle_threads = 0
        self._worker: WorkerProcess | None = None
        self._worker_input: asyncio.StreamWriter | None = None
        self._worker_task: asyncio.Task[None] | None = None

    async def hash(self, password: str) -> bytes:
        """Returns a new salted hash. Raises `PasswordTooLongError`."""
        check_password_length(password)
        return cast(str, await self._submit(None, password.encode(), self._cost)).encode()

    async def is_unchanged(self, password: str, hashed: bytes) -> bool:
        """Returns whether a user's new `password` is the same as the current one, whose bcrypt hash
        is `hashed`.
        """
        return bool(hashed) and cast(
            bool, await self._submit(None, password.encode(), hashed.decode())
        )

    async def verify(
        self, password: str, hashed: bytes | None, source: LoginSource, *, use_cache: bool = True
    ) -> bool:
        """Returns whether a login's password matches a hash.

        With None (unknown user) or b"" (no password) it returns False after the same amount of
        work. Without `use_cache`, it runs bcrypt even for a password that has matched before.
        """
        # As in etcd, a login may have a longer password, whose excess bytes are ignored.
        encoded = password.encode()[:MAX_PASSWORD_BYTES]
        hashed = hashed or self._dummy_hash
        digest = hmac.digest(hashed, encoded, "sha256")
        candidate = VerifiedPassword(hashed, digest) if use_cache else None
        return cast(bool, await self._submit(source, encoded, hashed.decode(), candidate))

    def stop(self) -> None:
        """Terminates the worker process, and cancels all waiting callers."""
        if self._worker_task is not None:
            self._worker_task.cancel()
        if self._worker is not None:
            self._worker.close()
        for future in self._futures.values():
            future.cancel()

    async def _submit(
        self,
        source: LoginSource | None,
        password: bytes,
        hash_or_cost: str | int,
        candidate: VerifiedPassword | None = None,
    ) -> object:
        """Queues a job and awaits its result. `source` is None for a password that is being set."""
        job_id = next(self._job_ids)
        line = json.dumps([job_id, password.hex(), hash_or_cost]).encode() + b"\n"
        job = _HashJob(job_id, line, source or _ADMIN_SOURCE, candidate)
        if source is None:
            self._admin_jobs.append(job)
        else:
            self._login_jobs.push(source, job)
        loop = asyncio.get_running_loop()
        future = self._futures[job_id] = loop.create_future()
        if self._worker_task is None:
            self._worker_task = loop.create_task(self._run_worker())
        self._dispatch_jobs()
        try:
            return await future
        finally:
            del self._futures[job_id]
            if len(self._login_jobs) > 2 * len(self._futures):
                self._login_jobs.remove(lambda each: each.job_id not in self._futures)

    async def _run_worker(self) -> None:
        """Starts the bcrypt worker process, and handles its replies until it exits. It is called
        when the first job arrives, so a member without users never starts one.
        """
        try:
            with closing(WorkerProcess("rusd.auth.bcrypt_worker")) as worker:
                self._worker = worker
                replies, self._worker_input = await worker.open_streams()
                with suppress(ConnectionError):
                    async for line in replies:
                        self._on_reply(line)
                failure = await asyncio.wrap_future(worker.failure)
            self._fail_all(ChildProcessError(f"the bcrypt worker process exited: {failure}"))
        except OSError as error:
            self._fail_all(error)
        finally:
            self._worker = self._worker_input = self._worker_task = None
            self._idle_threads = 0
            self._running_jobs.clear()

    def _dispatch_jobs(self) -> None:
        # Start a job only while a bcrypt thread is idle, even if its password is in the cache of
        # correct passwords. Every wrong guess then costs a hash. If the cache responded while all
        # threads are busy, a login that has to wait would reveal that its password is wrong. An
        # attacker could abandon that login before it is hashed, and so test guesses for free.
        while (
            self._idle_threads > self._recent_cache_hits
            and (self._admin_jobs or len(self._login_jobs))
            and self._worker_input is not None
            and not self._worker_input.is_closing()
        ):
            job = self._admin_jobs.popleft() if self._admin_jobs else self._login_jobs.pop()
            future = self._futures.get(job.job_id)
            if future is None or future.done():
                continue  # the caller was cancelled
            is_failing = str(job.source) in self._failing_sources.entries
            if not is_failing and self._is_remembered(job):
                self._login_jobs.charge(job.source, _CACHE_HIT_COST_S)
                self._recent_cache_hits += 1
                future.get_loop().call_soon(self._end_cache_hit)
                future.set_result(True)
            else:
                self._login_jobs.charge(job.source, _HASH_COST_S)
                self._idle_threads -= 1
                self._running_jobs[job.job_id] = job
                self._worker_input.write(job.line)

    def _is_remembered(self, job: _HashJob) -> bool:
        known = self.verified.get(job.source.user)
        return (
            known is not None
            and job.candidate is not None
            and known.hashed == job.candidate.hashed
            and hmac.compare_digest(known.digest, job.candidate.digest)
        )

    def _end_cache_hit(self) -> None:
        self._recent_cache_hits -= 1
        self._dispatch_jobs()

    def _on_reply(self, line: bytes) -> None:
        response = json.loads(line)
        if not response:
            self._idle_threads += 1
            self._dispatch_jobs()
            return
        job_id, result, *errors = response
        # Record the result even if the caller has left. A client that has timed out will retry, and
        # a correct password is then already in the cache.
        job = self._running_jobs.pop(job_id)
        if job.source is not _ADMIN_SOURCE:
            self._record_login(job, is_match=result is True)
        future = self._futures.get(job_id)
        if future is None or future.done():
            return
        if errors:
            future.set_exception(ValueError(errors[0]))
        else:
            future.set_result(result)

    def _record_login(self, job: _HashJob, *, is_match: bool) -> None:
        # Safety: return before caching a password that bcrypt has rejected. A later login with a
        # cached password can succeed without a bcrypt check.
        if not is_match:
            self._failing_sources.add(str(job.source), None)
            self._login_jobs.charge(job.source, _FAILURE_COST_S)
            return
        self._failing_sources.entries.pop(str(job.source), None)
        if job.candidate is not None and not self._is_remembered(job):
            self.verified[job.source.user] = job.candidate
            for callback in self.on_verified:
                callback(job.source.user)

    def _fail_all(self, error: OSError) -> None:
        """Fails all waiting callers. The next job starts a new worker process."""
        self._admin_jobs.clear()
        self._login_jobs = FairQueue()
        for future in self._futures.values():
            if not future.done():
                future.set_exception(error)


def check_password_length(password: str) -> None:
    """Raises `PasswordTooLongError` for a password that bcrypt would truncate."""
    if len(password.encode()) > MAX_PASSWORD_BYTES:
        raise PasswordTooLongError
