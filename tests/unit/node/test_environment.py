"""Tests of the parts of the production environment that do more than delegate."""

import sys
import threading
from queue import SimpleQueue

import pytest

from rusd.node import environment
from rusd.node.environment import REAL_ENVIRONMENT
from tests.support.programs import run_command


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


_FORK_WITH_OPEN_CHANNEL = """
import asyncio, os
from rusd.client.options import Options
from rusd.node.environment import Environment

async def main():
    channel = await Environment().open_channel("http://127.0.0.1:1", Options())
    if not (child := os.fork()):
        os._exit(len(os.listdir("/proc/self/task")))
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))

asyncio.run(main())
"""


def test_grpc_starts_no_threads_in_a_forked_worker() -> None:
    """Such threads sometimes aborted a standby's bcrypt worker before it was executed."""
    assert run_command(sys.executable, "-c", _FORK_WITH_OPEN_CHANNEL).stdout == "1\n"
