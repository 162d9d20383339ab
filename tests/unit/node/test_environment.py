"""Tests of the parts of the production environment that do more than delegate."""

import asyncio
import os
import sys
import threading
from queue import SimpleQueue
from unittest.mock import Mock, call

import pytest

from rusd.client.options import Options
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


@pytest.mark.medium
def test_grpc_starts_no_threads_in_a_forked_worker() -> None:
    """Such threads sometimes aborted a standby's bcrypt worker before it was executed."""
    assert run_command(sys.executable, "-c", _FORK_WITH_OPEN_CHANNEL).stdout == "1\n"


def test_put_and_yield_does_not_wait_for_a_busy_thread() -> None:
    queue: SimpleQueue[int] = SimpleQueue()
    REAL_ENVIRONMENT.put_and_yield(queue, 7)
    assert queue.get_nowait() == 7


def test_started_thread_does_not_keep_the_process_alive() -> None:
    seen: list[threading.Thread] = []
    REAL_ENVIRONMENT.start_thread(lambda: seen.append(threading.current_thread()), "name").join()
    assert [(each.name, each.daemon) for each in seen] == [("name", True)]


@pytest.mark.parametrize(
    ("endpoint", "address"),
    [("http://[::1]:7", "[::1]:7"), ("unix:///run/rusd", "unix:/run/rusd"), ("http://a b:7", None)],
)
@pytest.mark.parametrize("is_blocking", [True, False])
def test_grpc_is_configured_and_given_the_addresses_of_an_endpoint(
    monkeypatch: pytest.MonkeyPatch, endpoint: str, address: str | None, is_blocking: bool
) -> None:
    monkeypatch.setattr(os, "environ", {})
    dial = Mock(side_effect=InterruptedError)
    for module in ("connection", "dialing"):
        monkeypatch.setattr(f"rusd.client.{module}.channel_arguments", dial)
    options = Options(endpoints=(endpoint,))

    async def open_channel() -> None:
        await REAL_ENVIRONMENT.open_channel(endpoint, options)

    with pytest.raises(InterruptedError if address else ConnectionError):
        REAL_ENVIRONMENT.connect_client(options) if is_blocking else asyncio.run(open_channel())
    assert dial.mock_calls == ([call(endpoint, options, address)] if address else [])
    assert (os.environ["GRPC_VERBOSITY"], os.environ["GRPC_ENABLE_FORK_SUPPORT"]) == ("NONE", "0")
