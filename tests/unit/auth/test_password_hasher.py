"""The password hasher, with a real bcrypt worker process."""

import asyncio
import os
import signal
import sys
from asyncio import Future, ensure_future
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from random import Random
from unittest.mock import patch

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


@pytest.mark.medium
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


async def is_remembered(
    hasher: PasswordHasher, password: str, hashed: bytes, *, use_cache: bool = True
) -> bool:
    """Returns whether a login succeeds while the worker's threads are idle but cannot hash."""
    while hasher._idle_threads < THREAD_COUNT:
        await asyncio.sleep(0.001)
    with suspended_worker(hasher):
        login = ensure_future(hasher.verify(password, hashed, ANN, use_cache=use_cache))
        await run_iterations()
        is_done = login.done()
    return await login and is_done


async def run_iterations() -> None:
    """Lets the event loop finish everything that does not wait for the worker process."""
    for _ in range(10):
        await asyncio.sleep(0)


async def test_right_password_is_hashed_once() -> None:
    async with started_hasher() as hasher:
        hashed = await hasher.hash("x")
        assert not await is_remembered(hasher, "x", hashed)
        assert await is_remembered(hasher, "x", hashed)
        assert not await is_remembered(hasher, "x", hashed, use_cache=False)
        assert not await is_remembered(hasher, "x", await hasher.hash("x"))


async def test_concurrent_logins_with_one_password_need_one_hash_per_thread() -> None:
    async with started_hasher() as hasher:
        hashed = await hasher.hash("x")
        with patch.object(hasher, "_record_login", wraps=hasher._record_login) as on_hashed:
            assert all(await asyncio.gather(*start_logins(hasher, 300, hashed)))
        assert 1 <= on_hashed.call_count <= THREAD_COUNT


async def test_failed_login_costs_only_its_own_source_one_more_hash() -> None:
    async with started_hasher() as hasher:
        hashed = await hasher.hash("x")
        assert await hasher.verify("x", hashed, ANN)
        assert not await hasher.verify("y", hashed, GUESSER)
        assert await is_remembered(hasher, "x", hashed)
        assert not await hasher.verify("y", hashed, ANN)
        assert not await is_remembered(hasher, "x", hashed)
        assert await is_remembered(hasher, "x", hashed)


async def test_password_is_remembered_although_its_caller_has_left() -> None:
    async with started_hasher() as hasher:
        hashed = await hasher.hash("x")
        await run_one_job_at_a_time(hasher)
        with suspended_worker(hasher):
            (login,) = start_logins(hasher, 1, hashed)
            await asyncio.sleep(0)
            login.cancel()
            await asyncio.wait([login])
        assert not await hasher.verify("y", hashed, ANN)
        assert list(hasher.verified) == ["ann"]


async def test_abandoned_guesses_are_tested_no_faster_than_bcrypt_runs() -> None:
    """The worker finishes no hash, so each of its threads may test one wrong guess."""
    async with started_hasher() as hasher:
        hashed = await hasher.hash("x")
        assert await hasher.verify("x", hashed, ANN)
        assert await is_remembered(hasher, "x", hashed)
        confirmed = []
        with suspended_worker(hasher):
            for number, password in enumerate(["wrong", "x"] * 20):
                guess = ensure_future(
                    hasher.verify(password, hashed, LoginSource(f"10.1.0.{number}", "ann"))
                )
                await run_iterations()
                if not guess.cancel():
                    confirmed.append(password)
        assert confirmed == ["x"] * (THREAD_COUNT - 1)


@pytest.mark.medium
async def test_cache_agrees_with_bcrypt() -> None:
    random = Random(0)
    passwords = ["", "\0", "x", "x\0x", "xx", "p" * 71, "p" * 72, "p" * 73]
    async with started_hasher() as hasher:
        hashes = [await hasher.hash(each) for each in ("", "x", "x", "p" * 72)]
        for number in range(100):
            password = random.choice(passwords)
            hashed = random.choice(hashes)
            source = LoginSource(f"10.1.0.{number}", "ann")  # a failing source gets no cache
            expected = bcrypt.checkpw(password.encode()[:72], hashed)
            assert await hasher.verify(password, hashed, source) == expected, password


async def test_remembered_password_counts_only_for_its_own_hash() -> None:
    """CVE-2022-46146 was a cache whose key could be split in several ways."""
    async with started_hasher() as hasher:
        hashed = await hasher.hash("x")
        assert await hasher.verify("x", hashed, ANN)
        # HMAC pads its key with zeros, so this other hash gives the same digest.
        assert not await is_remembered(hasher, "x", hashed + b"\0")


async def test_password_cache_has_one_entry_for_each_user() -> None:
    async with started_hasher() as hasher:
        for source in (ANN, GUESSER, BOB, ANN, BOB):
            assert await hasher.verify("x", await hasher.hash("x"), source)
        assert sorted(hasher.verified) == ["ann", "bob"]


@pytest.mark.medium
async def test_flood_of_remembered_logins_is_spread_over_iterations_in_fair_order() -> None:
    async with started_hasher() as hasher:
        hashed = await hasher.hash("x")
        for source in ANN, LoginSource(ANN.client, "bob"):
            assert await hasher.verify("x", hashed, source)
        flood = start_logins(hasher, 1000, hashed, GUESSER)
        assert await start_logins(hasher, 1, hashed, BOB)[0]
        assert sum(each.done() for each in flood) < 100
        assert all(await asyncio.gather(*flood))


async def test_wrong_passwords_get_fewer_hashes_than_right_ones() -> None:
    async with started_hasher() as hasher:
        hashes = [await hasher.hash("x") for _ in range(16)]
        await run_one_job_at_a_time(hasher)
        guesses = start_logins(hasher, 16, source=GUESSER)
        assert all(await asyncio.gather(*(hasher.verify("x", each, BOB) for each in hashes)))
        assert sum(each.done() for each in guesses) <= 8
        assert not any(await asyncio.gather(*guesses))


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


@pytest.mark.medium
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


@pytest.mark.medium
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


@pytest.mark.medium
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
            running = dict(hasher._running_jobs)
            hasher._on_reply(b"[1, false]")  # before the cancelled caller has run again
            hasher._running_jobs = running  # for the real reply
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
