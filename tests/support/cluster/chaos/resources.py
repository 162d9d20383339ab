"""Samples the memory, descriptors, threads and disk usage of members, and detects leaks."""

import os
import threading
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from statistics import median_low
from typing import Final

from tests.support.members import Member
from tests.support.overload import memory_bytes

QUARANTINE_PATTERN: Final = "quarantine-*"
"""The directories of quarantined data, which only an operator deletes."""
_INTERVAL_S: Final = 5.0
_NOISE: Final = {"memory MiB": 16, "descriptors": 8, "threads": 3, "disk MiB": 64}
"""The growth from one third of the samples to the next that is tolerated, with `_NOISE_SHARE`."""
_NOISE_SHARE: Final = 0.05


def medians_of_thirds(samples: Sequence[int]) -> list[int]:
    """Returns the median of each third of at least three samples."""
    count = len(samples)
    return [median_low(samples[count * n // 3 : count * (n + 1) // 3]) for n in range(3)]


def levels_off(resource: str, samples: Sequence[int]) -> bool:
    """Returns False if usage grows in both of the later thirds, or doubles in the last.

    One step is normal: a cache fills, or a member becomes the leader and starts to archive.
    """
    first, second, last = medians_of_thirds(samples)
    noise = _NOISE[resource] + _NOISE_SHARE * first
    return min(second - first, last - second) <= noise and last <= 2 * max(first, second) + noise


class ResourceMonitor:
    """A thread that samples the usage of each member, and the size of the archive."""

    def __init__(self, members: Sequence[Member], archive: Path, output: Path) -> None:
        """Starts sampling. Each sample is also written to the CSV file `output`."""
        self._members = members
        self._archive = archive
        self._output = output
        self._samples = defaultdict[tuple[str, str], list[tuple[float, int]]](list)
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self._stopped.set()
        self._thread.join()

    def samples_since(self, begin: float) -> dict[tuple[str, str], list[int]]:
        """Returns the samples after a monotonic time, by owner and resource. Call `stop` first."""
        return {
            key: [value for at, value in samples if at >= begin]
            for key, samples in self._samples.items()
        }

    def _run(self) -> None:
        begin = time.monotonic()
        with self._output.open("w", buffering=1) as output:
            while not self._stopped.wait(_INTERVAL_S):
                for (owner, resource), value in self._measure().items():
                    self._samples[owner, resource].append((time.monotonic(), value))
                    output.write(f"{time.monotonic() - begin:.0f},{owner},{resource},{value}\n")

    def _measure(self) -> dict[tuple[str, str], int]:
        usage = {("archive", "disk MiB"): _disk_mib(self._archive)}
        for member in self._members:
            with suppress(OSError, RuntimeError):  # it is down
                name = member.name
                pid = member.pid
                usage[name, "descriptors"] = len(os.listdir(f"/proc/{pid}/fd"))
                usage[name, "threads"] = len(os.listdir(f"/proc/{pid}/task"))
                usage[name, "memory MiB"] = memory_bytes(pid, "RssAnon") >> 20
                usage[name, "disk MiB"] = _disk_mib(member.data_dir)
        return usage


def _disk_mib(directory: Path) -> int:
    """Returns the size of a tree without quarantined data. Hard links count once."""
    sizes: dict[int, int] = {}
    for parent, children, names in os.walk(directory):
        children[:] = [name for name in children if not Path(name).match(QUARANTINE_PATTERN)]
        for name in names:
            with suppress(OSError):  # just deleted
                status = Path(parent, name).stat()
                sizes[status.st_ino] = status.st_size
    return sum(sizes.values()) >> 20
