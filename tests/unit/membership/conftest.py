"""The fixture of the tests that run in simulated time."""

import asyncio
from collections.abc import Iterator

import pytest

from tests.conftest import require_extensions


@pytest.fixture
def bed() -> Iterator[object]:
    require_extensions()  # the simulator imports them
    from tests.support.scripted_peers import ScriptedTestbed

    testbed = ScriptedTestbed()
    with testbed.running():
        yield testbed
        for task in asyncio.all_tasks(testbed.machine.loop):
            task.cancel()
        testbed.sleep(0.01)  # a task that never starts or finishes would leave a warning
        testbed.machine.close()
