"""`Election.run`, which runs work for as long as its process is the leader."""

import asyncio

import pytest

from rusd.client import Client, SessionLostError, UnavailableError
from rusd.testing import Member
from tests.integration.client.conftest import LONG_TTL, WAIT_S

pytestmark = pytest.mark.quick


def test_work_is_cancelled_before_a_lease_can_expire_and_runs_again(
    rusd_shared_server: Member, loop, clock
):
    async def main():
        with rusd_shared_server.link() as link:
            async with link.async_client(timeout=WAIT_S) as db:
                steps = []

                async def work(leadership):
                    steps.append("elected")
                    if len(steps) > 1:
                        return leadership.is_valid
                    link.cut()
                    clock.now += LONG_TTL * 0.95
                    try:
                        await asyncio.sleep(WAIT_S)
                    finally:
                        link.heal()
                        await asyncio.sleep(0)
                        steps.append("cleaned up")
                    pytest.fail("it was not cancelled")

                election = db.election("e", LONG_TTL)
                assert await election.run("me", work) is True
                assert steps == ["elected", "cleaned up", "elected"]
                assert await election.leader() is None
                assert not asyncio.current_task().cancelling()

    loop.call(main)


@pytest.mark.parametrize("ending", [asyncio.CancelledError, TimeoutError, KeyError])
def test_cancellation_or_error_of_the_work_resigns_and_ends_the_run(
    rusd_shared_server: Member, loop, ending
):
    async def main():
        async with rusd_shared_server.async_client(timeout=WAIT_S) as db:

            async def work(_leadership):
                if ending is not asyncio.CancelledError:
                    raise ending
                running.cancel()
                await asyncio.sleep(WAIT_S)

            election = db.election("e", LONG_TTL)
            running = asyncio.create_task(election.run("me", work))
            with pytest.raises(ending):
                await running
            assert await election.leader() is None

    loop.call(main)


def test_blocking_work_runs_again_until_its_session_is_closed(member, namespace):
    with Client(member.endpoint, namespace=namespace, timeout=WAIT_S) as db:
        session = db.session(LONG_TTL)
        tokens = []

        def work(leadership):
            tokens.append(leadership.token)
            if len(tokens) == 1:
                raise UnavailableError("an outage")
            if len(tokens) == 2:
                db.delete(leadership.key)
            else:
                session.close()
            assert leadership.wait_lost(WAIT_S)

        with pytest.raises(SessionLostError, match="closed"):
            db.election("e", session=session).run("me", work)
        assert len(set(tokens)) == 3
        assert db.election("e", LONG_TTL).run("me", lambda _: "result") == "result"


def test_work_with_a_task_group_runs_again_after_an_outage_and_a_loss(rusd_shared_server, loop):
    async def main():
        async with rusd_shared_server.async_client(timeout=WAIT_S) as db:
            terms = []

            async def fail():
                raise UnavailableError("an outage")

            async def run_group(function):
                async with asyncio.TaskGroup() as group:
                    group.create_task(function())

            async def work(leadership):
                terms.append(leadership.token)
                if len(terms) == 1:
                    await run_group(lambda: run_group(fail))
                elif len(terms) == 2:
                    with pytest.raises(ExceptionGroup):
                        await run_group(fail)
                    await db.delete(leadership.key)
                    await asyncio.sleep(WAIT_S)
                raise ExceptionGroup("a bug", [UnavailableError("an outage"), KeyError()])

            with pytest.raises(ExceptionGroup, match="a bug"):
                await db.election("e", LONG_TTL).run("me", work)
            assert (len(terms), asyncio.current_task().cancelling()) == (3, 0)

    loop.call(main)


def test_cancelled_run_ends_although_the_cleanup_fails_in_an_outage(rusd_shared_server, loop):
    async def main():
        async with rusd_shared_server.async_client(timeout=WAIT_S) as db:

            async def work(_leadership):
                assert not running.cancelling(), "it has campaigned again"
                running.cancel()
                try:
                    await asyncio.sleep(WAIT_S)
                finally:
                    raise UnavailableError("an outage")

            running = asyncio.create_task(db.election("e", LONG_TTL).run("me", work))
            with pytest.raises(asyncio.CancelledError):
                await running

    loop.call(main)


def test_blocking_work_runs_again_after_a_group_of_outage_errors(member, namespace):
    errors = [KeyError(), UnavailableError("an outage")]

    def work(_leadership):
        raise ExceptionGroup("failed", [errors.pop()])

    client = Client(member.endpoint, namespace=namespace, timeout=WAIT_S)
    with client as db, pytest.raises(ExceptionGroup):
        db.election("e", LONG_TTL).run("me", work)
    assert not errors
