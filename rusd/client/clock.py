"""The client's clocks. They keep running when a test freezes `time.monotonic`, as freezegun does,
because the server's leases keep expiring too.
"""

import time
from collections.abc import Callable
from functools import partial


def _clock(name: str, fallback: Callable[[], float]) -> Callable[[], float]:
    return partial(time.clock_gettime, getattr(time, name)) if hasattr(time, name) else fallback


monotonic = _clock("CLOCK_MONOTONIC", time.monotonic)
"""Returns the time in seconds on which deadlines are based."""
boot_time = _clock("CLOCK_BOOTTIME", monotonic)
"""Returns monotonic time in seconds. On Linux it includes time spent in system suspend."""
wall_time = _clock("CLOCK_REALTIME", time.time)
"""Returns the seconds since the Unix epoch."""
