"""The password hasher, with a real bcrypt worker process."""

import asyncio
import os
import signal
import sys
from asyncio import Future, ensure_future
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress

import bcrypt
import pytest

from rusd.auth.bcrypt_worker import THREAD_COUNT
from rusd.auth.errors import PasswordTooLongError
from rusd.auth.password_hasher import (
    DEFAULT_BCRYPT_COST,
    MAX_BCRYPT_COST,
    MIN_BCRYPT_COST,
    LoginSource,
    PasswordHasher,
)

CHEAP_COST = 4
TIMEOUT_S = 60.0
ANN = LoginSource("10.0.0.1", "ann")
BOB = LoginSource("10.0.0.2", "bob")
GUESSER = LoginSource("10.0.0.3", "ann")


@asynccontextmanager
async def started_hasher(cost: int = CHEAP_COST) -> AsyncIterator[PasswordHasher]:
    """Yields a password hasher whose worker process has started."""
    hasher = PasswordHasher(cost)
    try:
        async with asyncio.timeout(TIMEOUT_S):
            await hasher.hash("x")
            yield hasher
    finally:
        hasher.stop()


@pytest.mark.parametrize("password", ["", "x", "a\0b", "p" * 72, "\u20ac" * 24])
async def test_password_matches_its_own_hash(password: str) -> None:
    async with started_hasher() as hasher:
        hashed = await hasher.hash(password)
        assert hashed.startswith(b"$2b$04$")
        assert hashed != await hasher.hash(password), "salted"
        assert await hasher.verify(password, hashed, ANN)
        assert not await hasher.verify("y" + password, hashed, ANN)
        if password:
            assert not await hasher.verify(password[:-1], hashed, ANN)
        assert await hasher.is_unchanged(password, hashed)
        assert not await hasher.is_unchanged("y", hashed)
        assert not await hasher.is_unchanged(password, b"")
        etcds = b"$2a$" + hashed.removeprefix(b"$2b$")
        assert await hasher.verify(password, etcds, ANN)


@pytest.mark.parametrize("password", ["p" * 73, "\u20ac" * 25])
async def test_setting_password_over_72_bytes_is_rejected(password: str) -> None:
    async with started_hasher() as hasher:
        with pytest.raises(PasswordTooLongError):
            await hasher.hash(password)
        # As in etcd, a comparison ignores all bytes after the 72nd.
        hashed = await hasher.hash("p" * 72)
        assert await hasher.verify("p" * 80, hashed, ANN)


@pytest.mark.parametrize("hashed", [None, b""])
async def test_no_password_matches_a_missing_hash(hashed: bytes | None) -> None:
    async with started_hasher() as hasher:
        for password in ("", "x"):
            assert not await hasher.verify(password, hashed, ANN)


def test_default_cost_is_etcds() -> None:
    assert DEFAULT_BCRYPT_COST == 10


def test_cost_limits_are_bcrypts() -> None:
    for valid, step in (MIN_BCRYPT_COST, -1), (MAX_BCRYPT_COST, 1):
        bcrypt.gensalt(valid)
        with pytest.raises(ValueError, match="rounds"):
            bcrypt.gensalt(valid + step)


async def test_dummy_hash_costs_as_much_as_a_real_one() -> None:
    """Bcrypt's work depends only on the cost, provided that it accepts the salt."""
    async with started_hasher(cost=5) as hasher:
        for against in (await hasher.hash("secret"), hasher._dummy_hash):
            assert not bcrypt.checkpw(b"wrong", against)
            assert bcrypt.hashpw(b"wrong", against).startswith(b"$2b$05$")


@contextmanager
def suspended_worker(hasher: PasswordHasher) -> Iterator[None]:
    """Suspends the worker process for the duration of the block."""
    assert hasher._worker is not None
    pid = hasher._worker.pid
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)


async def run_one_job_at_a_time(hasher: PasswordHasher) -> None:
    """Makes jobs finish in the order of their dispatch, even if a worker thread stalls."""
    while hasher._idle_threads < THREAD_COUNT:
        await asyncio.sleep(0.001)
    assert hasher._idle_threads == THREAD_COUNT
    hasher._idle_threads = 1


def start_logins(
    hasher: PasswordHasher, number: int, hashed: bytes | None = None, source: LoginSource = ANN
) -> list[Future[bool]]:
    """Starts `number` concurrent logins."""
    return [ensure_future(hasher.verify("x", hashed, source)) for _ in range(number)]


async def test_burst_of_logins_waits_and_succeeds() -> None:
    async with started_hasher() as hasher:
        hashed = await hasher.hash("x")
        with suspended_worker(hasher):
            logins = start_logins(hasher, 300, hashed)
            await asyncio.sleep(0)
        assert all(await asyncio.gather(*logins))


async def test_cancelled_logins_leave_the_queue() -> None:
    async with started_hasher() as hasher:
        with suspended_worker(hasher):
            kept, *cancelled = start_logins(hasher, 100)
            await asyncio.sleep(0)
            for login in cancelled:
                login.cancel()
            await asyncio.wait(cancelled)
            assert len(hasher._login_jobs) <= 2
        assert not await kept


async def test_password_guessing_does_not_block_other_clients() -> None:
    async with started_hasher(cost=7) as hasher:
        hashed = await hasher.hash("x")
        await run_one_job_at_a_time(hasher)
        with suspended_worker(hasher):
            guesses = start_logins(hasher, 10 * THREAD_COUNT, source=GUESSER)
            await asyncio.sleep(0)
            right = [*start_logins(hasher, 1, hashed, ANN), *start_logins(hasher, 1, hashed, BOB)]
            await asyncio.sleep(0)
        assert await asyncio.gather(*right) == [True, True]
        assert sum(each.done() for each in guesses) <= 4 * THREAD_COUNT
        assert not any(await asyncio.gather(*guesses))


async def test_cancelled_logins_are_not_hashed() -> None:
    async with started_hasher() as hasher:
        with suspended_worker(hasher):
            waiting = start_logins(hasher, THREAD_COUNT)
            endless = start_logins(hasher, THREAD_COUNT, b"$2b$31$" + b"." * 53)
            await asyncio.sleep(0)
            for each in endless:
                each.cancel()
            await asyncio.wait(endless)
        await asyncio.gather(
            *waiting, *start_logins(hasher, 1)
        )  # the last is queued behind the cancelled jobs


async def test_setting_a_password_has_priority_over_logins() -> None:
    async with started_hasher(cost=7) as hasher:
        await run_one_job_at_a_time(hasher)
        with suspended_worker(hasher):
            waiting = start_logins(hasher, 10 * THREAD_COUNT)
            await asyncio.sleep(0)
            added = ensure_future(hasher.hash("x"))
            await asyncio.sleep(0)
        await added
        assert sum(each.done() for each in waiting) <= 4 * THREAD_COUNT
        await asyncio.gather(*waiting)


async def test_hashing_does_not_block_event_loop() -> None:
    async with started_hasher(cost=10) as hasher:
        hashing = [ensure_future(hasher.hash("x")) for _ in range(4)]
        iterations = 0
        while not all(each.done() for each in hashing):
            await asyncio.sleep(0)
            iterations += 1
        assert iterations > 50


async def test_bcrypt_error_fails_only_its_own_job() -> None:
    async with started_hasher() as hasher:
        good = start_logins(hasher, 1)
        bad = start_logins(hasher, 1, b"no hash")
        with pytest.raises(ValueError, match="salt"):
            await bad[0]
        assert not await good[0]


async def test_killed_bcrypt_worker_is_restarted() -> None:
    async with started_hasher() as hasher:
        hashed = await hasher.hash("x")
        assert hasher._worker is not None
        with suspended_worker(hasher):
            waiting = start_logins(hasher, THREAD_COUNT + 1)
            await asyncio.sleep(0)
            os.kill(hasher._worker.pid, signal.SIGKILL)
            for each in waiting:
                with pytest.raises(ChildProcessError):
                    await each
            assert await hasher.verify("x", hashed, ANN)
            await asyncio.sleep(0)


async def test_cancelled_logins_do_not_disturb_those_around_them() -> None:
    """One is being hashed. The other is queued, and would take days."""
    async with started_hasher() as hasher:
        await run_one_job_at_a_time(hasher)
        with suspended_worker(hasher):
            cancelled = start_logins(hasher, 1) + start_logins(hasher, 1, b"$2b$31$" + b"." * 53)
            kept = start_logins(hasher, 3)
            await asyncio.sleep(0)
            for login in cancelled:
                login.cancel()
            hasher._on_reply(b"[1, false]")  # before the cancelled caller has run again
            await asyncio.wait(cancelled)
        assert await asyncio.gather(*kept) == [False] * 3


async def test_stop_cancels_waiting_callers_and_leaves_no_task() -> None:
    tasks = asyncio.all_tasks()
    hasher = PasswordHasher(CHEAP_COST)
    hasher.stop()  # there is no worker process yet
    logins = start_logins(hasher, 2)
    await asyncio.sleep(0)
    started = asyncio.all_tasks() - tasks
    hasher.stop()
    await asyncio.wait(started, timeout=TIMEOUT_S)
    assert len(started) == len(logins) + 1
    assert all(task.cancelled() for task in started)


async def test_each_login_fails_while_the_worker_cannot_start(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sys, "executable", "/nowhere/python")
    hasher = PasswordHasher(CHEAP_COST)
    for _ in range(2):
        cancelled, kept = start_logins(hasher, 2)
        await asyncio.sleep(0)
        cancelled.cancel()
        with pytest.raises(FileNotFoundError):
            await asyncio.wait_for(kept, TIMEOUT_S)
        assert cancelled.cancelled()
