"""Under backlog, the scheduler serves light connections first, and users equally."""

import asyncio
import time

import pytest

from rusd.wire.round_robin import RoundRobinScheduler
from tests.support.node.virtual_time import block_loop, in_virtual_time, now


class Connection:
    def __init__(self, order: list[str], name: str, pause_s: float = 0.0001) -> None:
        self._order = order
        self._name = name
        self._pause_s = pause_s

    def run_step(self) -> bool:
        self._order.append(self._name)
        time.sleep(self._pause_s)
        return False


@pytest.mark.parametrize(("user", "input_bytes"), [("many", 100), ("one", 10_000)])
async def test_light_connection_or_user_overtakes_even_after_a_pause(
    user: str, input_bytes: int
) -> None:
    scheduler = RoundRobinScheduler(lambda: None)
    order = list[str]()
    for _ in range(2000):
        scheduler.enqueue(Connection(order, "flood"), "many", 10_000)
    light = Connection(order, "light", 0.01)
    for count in (1, 2):
        scheduler.enqueue(light, user, input_bytes)
        while order.count("light") < count:
            scheduler.run()
    assert order.count("flood") < 1000


class Job:
    def __init__(self, steps: int) -> None:
        self.steps = steps

    def run_step(self) -> bool:
        block_loop(0.00015)
        self.steps -= 1
        return self.steps > 0


@in_virtual_time
async def test_scheduler_runs_for_one_slice_and_queues_new_work_behind_a_long_backlog() -> None:
    woken = asyncio.Event()
    scheduler = RoundRobinScheduler(woken.set, now)
    assert (scheduler.has_time(), scheduler.has_time(), woken.is_set()) == (True, True, True)
    block_loop(0.006)
    assert not scheduler.has_time()
    for _ in range(2):
        woken.clear()
        jobs = [Job(119), Job(119)]
        for iteration in range(1, 8):
            for job in jobs:
                scheduler.enqueue(job)
            assert woken.is_set()
            await asyncio.sleep(1)
            scheduler.run()
            assert [job.steps for job in jobs] == [119 - 17 * iteration] * 2  # 5 ms in all
            assert scheduler.has_time() == (iteration not in (5, 6))
