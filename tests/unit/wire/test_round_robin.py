"""Under backlog, the scheduler serves light connections first, and users equally."""

import time

import pytest

from rusd.wire.round_robin import RoundRobinScheduler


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
