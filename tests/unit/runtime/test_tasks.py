"""Tests of `PeriodicTask`."""

import asyncio

import pytest

from rusd.runtime.tasks import PeriodicTask
from tests.support.inprocess_member import until
from tests.support.node.virtual_time import in_virtual_time

INTERVAL_S = 0.001
NEVER_S = 3600.0


@pytest.mark.parametrize("run_at_start", [False, True])
async def test_periodic_task_runs_at_start_only_on_request(run_at_start: bool) -> None:
    calls: list[None] = []
    task = PeriodicTask(NEVER_S, lambda: calls.append(None), run_at_start=run_at_start)
    task.stop()
    task.start()
    assert (len(calls), task.is_running) == (int(run_at_start), True)
    task.stop()
    assert not task.is_running


async def test_periodic_task_can_be_stopped_by_its_callback() -> None:
    calls: list[None] = []
    control_calls: list[None] = []

    def stop_at_third_call() -> None:
        calls.append(None)
        if len(calls) == 3:
            task.stop()
            control.start()

    task = PeriodicTask(INTERVAL_S, stop_at_third_call)
    control = PeriodicTask(INTERVAL_S, lambda: control_calls.append(None))
    task.start()
    await until(lambda: len(control_calls) >= 3, "three more intervals have passed")
    control.stop()
    assert len(calls) == 3


@pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
async def test_periodic_task_reports_an_exception_and_continues(is_async: bool) -> None:
    def fail() -> None:
        raise ValueError

    async def fail_async() -> None:
        fail()

    errors: list[BaseException] = []
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(lambda _, context: errors.append(context["exception"]))
    task = PeriodicTask(INTERVAL_S, fail_async if is_async else fail)
    task.start()
    await until(lambda: len(errors) >= 2, "it has failed twice")
    task.stop()
    assert all(isinstance(error, ValueError) for error in errors)


async def test_periodic_task_cancels_an_async_call_in_progress() -> None:
    events: list[str] = []

    async def block() -> None:
        events.append("started")
        try:
            await asyncio.sleep(NEVER_S)
        finally:
            events.append("cancelled")

    task = PeriodicTask(INTERVAL_S, block)
    task.start()
    await until(lambda: events, "the call has started")
    task.stop()
    await until(lambda: len(events) > 1, "the call is cancelled")
    assert events == ["started", "cancelled"]


@in_virtual_time
async def test_periodic_tasks_share_wake_ups_and_keep_their_rates() -> None:
    loop = asyncio.get_running_loop()
    times: dict[float, list[float]] = {0.2: [], 1.0: []}
    tasks = []
    for interval_s, calls in times.items():
        await asyncio.sleep(0.03)
        tasks.append(PeriodicTask(interval_s, lambda calls=calls: calls.append(loop.time())))
        tasks[-1].start()
    await asyncio.sleep(10)
    for task in tasks:
        task.stop()
    assert [len(calls) for calls in times.values()] == [50, 10]
    assert {round(each, 3) for each in times[1.0]} <= {round(each, 3) for each in times[0.2]}
