"""The password hasher, with a real bcrypt worker process."""

import asyncio
import os
import signal
from asyncio import Future, ensure_future
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress

import bcrypt
import pytest

from rusd.auth.bcrypt_worker import THREAD_COUNT
from rusd.auth.errors import PasswordTooLongError
from rusd.auth.fair_queue import LoginSource
from rusd.auth.password_hasher import HasherBusyError, PasswordHasher

CHEAP = 4
SECONDS = 60.0
ANN, BOB, GUESSER = (
    LoginSource("10.0.0.1", "ann"),
    LoginSource("10.0.0.2", "bob"),
    LoginSource("10.0.0.3", "ann"),
)


@asynccontextmanager
async def opened(cost: int = CHEAP, queued: int = 100) -> AsyncIterator[PasswordHasher]:
    """Yields a password hasher whose worker process has started."""
    passwords = PasswordHasher(cost, queued)
    try:
        async with asyncio.timeout(SECONDS):
            await passwords.hash("x")
            yield passwords
    finally:
        passwords.stop()


@pytest.mark.parametrize("password", ["", "x", "a\0b", "p" * 72, "\u20ac" * 24])
async def test_a_password_matches_its_own_hash(password: str) -> None:
    async with opened() as passwords:
        hashed = await passwords.hash(password)
        assert hashed.startswith(b"$2b$04$")
        assert hashed != await passwords.hash(password), "salted"
        assert await passwords.verify(password, hashed, ANN)
        assert not await passwords.verify("y" + password, hashed, ANN)
        if password:
            assert not await passwords.verify(password[:-1], hashed, ANN)
        etcds = b"$2a$" + hashed.removeprefix(b"$2b$")
        assert await passwords.verify(password, etcds, ANN)


@pytest.mark.parametrize("password", ["p" * 73, "\u20ac" * 25])
async def test_what_bcrypt_would_cut_is_refused_when_it_is_set(password: str) -> None:
    async with opened() as passwords:
        with pytest.raises(PasswordTooLongError):
            await passwords.hash(password)
        # As in etcd, a comparison ignores all bytes after the 72nd.
        hashed = await passwords.hash("p" * 72)
        assert await passwords.verify("p" * 80, hashed, ANN)


@pytest.mark.parametrize("hashed", [None, b""])
async def test_no_password_is_that_of_nobody(hashed: bytes | None) -> None:
    async with opened() as passwords:
        for password in ("", "x"):
            assert not await passwords.verify(password, hashed, ANN)


async def test_nobody_takes_as_long_as_somebody() -> None:
    """Bcrypt's work depends only on the cost, provided that it accepts the salt."""
    async with opened(cost=5) as passwords:
        for against in (await passwords.hash("secret"), passwords._dummy_hash):
            assert not bcrypt.checkpw(b"wrong", against)
            assert bcrypt.hashpw(b"wrong", against).startswith(b"$2b$05$")


@contextmanager
def held(passwords: PasswordHasher) -> Iterator[None]:
    """Suspends the worker process for the duration of the block."""
    assert passwords._process is not None
    pid = passwords._process.transport.get_pid()
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)


def logins(
    passwords: PasswordHasher, number: int, hashed: bytes | None = None, source: LoginSource = ANN
) -> list[Future[bool]]:
    """Starts `number` concurrent logins."""
    return [ensure_future(passwords.verify("x", hashed, source)) for _ in range(number)]


async def test_beyond_the_queue_passwords_are_refused_at_once() -> None:
    async with opened(queued=3) as passwords:
        with held(passwords):
            waiting = [ensure_future(passwords.hash("x")) for _ in range(3 * THREAD_COUNT)]
            assert not passwords.would_reject(ANN)
            await asyncio.sleep(0)
            assert passwords.would_reject(ANN)
            with pytest.raises(HasherBusyError):
                await passwords.hash("x")
            with pytest.raises(HasherBusyError):
                await passwords.verify("x", None, ANN)
        await asyncio.gather(*waiting)
        assert not passwords.would_reject(ANN)
        await passwords.hash("x")


async def test_guesses_refuse_and_delay_no_login_from_elsewhere() -> None:
    async with opened(cost=7, queued=10) as passwords:
        hashed = await passwords.hash("x")
        with held(passwords):
            guesses = logins(passwords, 10 * THREAD_COUNT, source=GUESSER)
            await asyncio.sleep(0)
            assert passwords.would_reject(GUESSER)
            right = [*logins(passwords, 1, hashed, ANN), *logins(passwords, 1, hashed, BOB)]
            await asyncio.sleep(0)
        assert await asyncio.gather(*right) == [True, True]
        assert sum(each.done() for each in guesses) <= 4 * THREAD_COUNT
        answers = await asyncio.gather(*guesses, return_exceptions=True)
        assert [type(each) for each in answers].count(HasherBusyError) == 2, (
            "the newest were evicted"
        )


async def test_who_no_longer_waits_costs_nothing() -> None:
    async with opened() as passwords:
        with held(passwords):
            waiting = logins(passwords, THREAD_COUNT)
            endless = logins(passwords, THREAD_COUNT, b"$2b$31$" + b"." * 53)
            await asyncio.sleep(0)
            for each in endless:
                each.cancel()
            await asyncio.wait(endless)
        await asyncio.gather(
            *waiting, *logins(passwords, 1)
        )  # the last is queued behind the cancelled jobs


async def test_a_new_password_does_not_stand_behind_logins() -> None:
    async with opened(cost=8) as passwords:
        with held(passwords):
            waiting = logins(passwords, 10 * THREAD_COUNT)
            await asyncio.sleep(0)
            added = ensure_future(passwords.hash("x"))
            await asyncio.sleep(0)
        await added
        assert sum(each.done() for each in waiting) <= 4 * THREAD_COUNT
        await asyncio.gather(*waiting)


async def test_the_loop_goes_on_meanwhile() -> None:
    async with opened(cost=10) as passwords:
        hashing = [ensure_future(passwords.hash("x")) for _ in range(4)]
        turns = 0
        while not all(each.done() for each in hashing):
            await asyncio.sleep(0)
            turns += 1
        assert turns > 50


async def test_a_defect_reaches_its_caller_alone() -> None:
    async with opened() as passwords:
        good, bad = logins(passwords, 1), logins(passwords, 1, b"no hash")
        with pytest.raises(ValueError, match="salt"):
            await bad[0]
        assert not await good[0]


async def test_a_process_that_was_killed_is_replaced() -> None:
    async with opened() as passwords:
        hashed = await passwords.hash("x")
        assert passwords._process is not None
        with held(passwords):
            waiting = logins(passwords, THREAD_COUNT + 1)
            await asyncio.sleep(0)
            passwords._process.transport.kill()
            for each in waiting:
                with pytest.raises(ChildProcessError):
                    await each
            assert await passwords.verify("x", hashed, ANN)
            await asyncio.sleep(0)
