"""Starts simulated members. Only that imports the simulator, which needs the extensions."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from tests.conftest import require_extensions

if TYPE_CHECKING:
    from tests.support.job_testbed import JobTestbed

RARE_TICKS = "--heartbeat-interval=5000", "--election-timeout=50000"
"""Flags that make long simulations cheaper."""


@contextmanager
def simulated_cluster(size: int, *flags: str) -> Iterator["JobTestbed"]:
    require_extensions()
    from tests.support.job_testbed import JobTestbed

    bed = JobTestbed()
    with bed.running():
        bed.add_cluster(size, False, *flags)
        for name in bed.members:
            bed.start(name)
        bed.wait_for(bed.is_healthy, "all members serve")
        bed.sleep(0.01)  # their jobs start
        *bed.followers, bed.leader = sorted(
            bed.members.values(), key=lambda each: each.opened.consensus.replica.is_leader
        )
        yield bed
        bed.sleep(0.01)  # a task that has not started would warn when it is collected
