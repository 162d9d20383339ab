"""A read sees all that was acknowledged before it arrived, or fails."""

import asyncio
from pathlib import Path
from typing import Any

from rusd.node.errors import FailedReadError, StoppedError, TimedOutReadError
from rusd.node.pipeline import PipelineLimits
from tests.unit.running import SECONDS, Recorder
from tests.unit.trio import Trio, revision, three


async def test_a_read_that_fails_harms_no_other(trio: Trio) -> None:
    loop, unhandled = asyncio.get_running_loop(), list[Any]()
    loop.set_exception_handler(lambda _, context: unhandled.append(context["exception"]))
    told: list[Exception | None] = []

    def fail(error: Exception | None) -> None:
        told.append(error)
        raise ZeroDivisionError

    trio[1].reads.wait(fail)
    assert await trio[1].read() is None
    assert [type(error) for error in unhandled] == [ZeroDivisionError]
    assert [type(error) for error in told] == [type(None), FailedReadError]


async def test_a_read_that_no_quorum_confirms_times_out(tmp_path: Path) -> None:
    async with three(tmp_path, PipelineLimits(request_timeout=0.3)) as trio:
        trio.cut_off(1)
        assert isinstance(await trio[1].read(), TimedOutReadError)
        await trio.depose(1)
        assert isinstance(await trio[1].read(), TimedOutReadError)
        # So does a read that is confirmed, but not applied in time.
        trio.heal()
        await trio.elect(2)
        trio[3].hold_up()
        caller = Recorder()
        trio[2].pipeline.limits = PipelineLimits(request_timeout=SECONDS)  # the put must succeed
        trio[2].put(caller, 1, b"k")
        revision(await caller.answer(1))
        assert isinstance(await trio[3].read(), TimedOutReadError)
        trio[3].disk.go_on()


async def test_a_member_that_stops_tells_who_waits(trio: Trio) -> None:
    await trio.depose(1)
    read = asyncio.ensure_future(trio[1].read())
    await asyncio.sleep(0)
    trio[1].reads.give_up()
    assert isinstance(await read, StoppedError)
