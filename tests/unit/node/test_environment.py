"""Tests of the parts of the production environment that do more than delegate."""

import threading
from queue import SimpleQueue

import pytest

from rusd.node import environment
from rusd.node.environment import REAL_ENVIRONMENT


def test_put_and_yield_returns_once_thread_has_taken_item(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        environment, "_THREAD_WAKEUP_S", 60.0
    )  # so that a busy CPU cannot fail the test
    queue: SimpleQueue[int] = SimpleQueue()
    taken: list[int] = []

    def take() -> None:
        while (item := queue.get()) >= 0:
            taken.append(item)

    thread = threading.Thread(target=take)
    thread.start()
    taken_on_return = 0
    for number in range(200):
        REAL_ENVIRONMENT.put_and_yield(queue, number)
        taken_on_return += queue.empty()
    queue.put(-1)
    thread.join()
    assert taken == list(range(200))
    assert taken_on_return == 200
