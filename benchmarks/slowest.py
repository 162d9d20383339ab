"""Diagnoses put tail latency: `python -m benchmarks.slowest --during compaction`.

A member with many keys receives 1,000 puts per second, while its threads and the disk are sampled
every millisecond. The slowest 100 puts are printed, with overlapping ones on one line. Requires
Linux, and root to identify system calls.
"""

import argparse
import os
import re
import tempfile
import time
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from itertools import pairwise
from operator import attrgetter, itemgetter
from pathlib import Path
from statistics import quantiles
from typing import Final, NamedTuple

from benchmarks import requests
from benchmarks.__main__ import fresh_testbed
from benchmarks.dataset import download_snapshot
from benchmarks.load import LoadGenerators
from benchmarks.machine import threads
from benchmarks.testbed import BenchmarkTestbed, Sizes, WorkloadGroup, no_data, status_of
from rusd.pb import rpc_pb2 as rpc
from tests.support.members import rusd_command

_REPORTED_PUTS: Final = 100
_SYSTEM_CALL: Final = re.compile(rb"_sys_(\w+)")
_IDLE_SYSCALLS: Final = ("futex", "epoll_pwait", "epoll_wait")
# Columns of a block device's `stat`, and their unit in bytes.
_WRITTEN = 6
_DISCARDED = 13
_SECTOR = 512


_OPERATIONS: Final[dict[str, Callable[[BenchmarkTestbed], object]]] = {
    "nothing": lambda _: time.sleep(30),
    "compaction": lambda testbed: testbed.call(
        rpc.CompactionRequest(revision=status_of(testbed.member).header.revision, physical=True)
    ),
    "defragmentation": lambda testbed: testbed.call(rpc.DefragmentRequest()),
    "backup": lambda testbed: download_snapshot(testbed.member, Path(os.devnull)),
}


class Sample(NamedTuple):
    """The kernel's statistics for the member and its disk at one time (monotonic ns)."""

    time_ns: int
    loop: bytes
    disk: bytes
    stacks: list[tuple[str, bytes]]
    """Name and kernel stack of each thread."""


def _samples(testbed: BenchmarkTestbed, is_done: Callable[[], bool]) -> Iterator[Sample]:
    pid = testbed.member.pid
    device = testbed.member.data_dir.stat().st_dev
    with ExitStack() as files:

        def opened(path: str) -> int:
            return files.enter_context(open(path, "rb")).fileno()

        loop = opened(f"/proc/{pid}/schedstat")
        disk = opened(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
        stacks = [
            ("loop" if thread == pid else name, opened(f"/proc/{pid}/task/{thread}/stack"))
            for thread, name, _ in threads(pid)
        ]
        while not is_done():
            found = [(name, _read(stack)) for name, stack in stacks]
            yield Sample(time.monotonic_ns(), _read(loop), _read(disk), found)
            time.sleep(0.001)


def _read(descriptor: int) -> bytes:
    with suppress(ProcessLookupError):  # the thread has exited
        return os.pread(descriptor, 4096, 0)
    return b""


def _stalls(calls: Sequence[tuple[int, int]]) -> list[tuple[int, int, list[int]]]:
    """Merges overlapping (timestamp, duration) pairs. Returns each group's start, end and
    durations.
    """
    found: list[tuple[int, int, list[int]]] = []
    for due, duration in sorted(calls):
        begin, end, others = found.pop() if found and due <= found[-1][1] else (due, due, [])
        found.append((begin, max(end, due + duration), [*others, duration]))
    return found


def _format_activity(samples: Sequence[Sample]) -> str:
    """Formats the thread and disk activity between the first and the last sample."""
    first = samples[0]
    last = samples[-1]

    def increase(before: bytes, after: bytes, column: int) -> float:
        return (int(after.split()[column]) - int(before.split()[column])) / 1e6

    waits = Counter[str]()
    for sample, following in pairwise(samples):
        for name, stack in sample.stacks:
            call = _SYSTEM_CALL.search(stack)
            if call and (name == "loop" or call[1].decode() not in _IDLE_SYSCALLS):
                waits[f"{name} in {call[1].decode()}"] += following.time_ns - sample.time_ns
    gap = max((b.time_ns - a.time_ns for a, b in pairwise(samples)), default=0)
    figures = (
        *(increase(first.loop, last.loop, column) for column in (0, 1)),
        gap / 1e6,
        *(_SECTOR * increase(first.disk, last.disk, column) for column in (_WRITTEN, _DISCARDED)),
    )
    calls = ", ".join(f"{wait} {duration / 1e6:.0f}" for wait, duration in waits.most_common(4))
    return "".join(f"{figure:9.1f}" for figure in figures) + f"  {calls}"


def trace(testbed: BenchmarkTestbed, work: Callable[[BenchmarkTestbed], object], rate: int) -> None:
    """Prints the slowest puts while `work` runs, under a load of `rate` puts per second."""
    puts = testbed.port, "/etcdserverpb.KV/Put", requests.put("slowest"), 8
    with (
        testbed.generators.background_load(*puts, rate=rate) as latencies,
        ThreadPoolExecutor() as executor,
    ):
        time.sleep(testbed.sizes.quiet_seconds)
        working = executor.submit(work, testbed)
        samples = list(_samples(testbed, working.done))
        working.result()
    calls = [call for call in latencies.calls if samples[0].time_ns < call[0] < samples[-1].time_ns]
    percentiles = quantiles((duration / 1e6 for _, duration in calls), n=100)
    print(
        f"{len(calls)} puts, p50 {percentiles[49]:.1f} ms, p99 {percentiles[98]:.1f} ms. In ms and "
        "MB:"
    )
    print("second puts slowest loop ran   queued  unseen   written    freed  waits of threads")
    for begin, end, durations in _stalls(sorted(calls, key=itemgetter(1))[-_REPORTED_PUTS:]):
        first, last = (bisect_left(samples, at, key=attrgetter("time_ns")) for at in (begin, end))
        second = (begin - samples[0].time_ns) / 1e9
        during = samples[first - 1 : last + 1]
        print(
            f"{second:6.2f} {len(durations):4} "
            f"{max(durations) / 1e6:7.1f}{_format_activity(during)}"
        )
    print("queued: the loop waited for a CPU. unseen: the longest time without a sample.")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.slowest", description=__doc__)
    parser.add_argument("--during", choices=_OPERATIONS, nargs="+", default=["nothing"])
    parser.add_argument(
        "--keys", type=int, default=1_000_000, help="number of keys; each is written twice"
    )
    parser.add_argument("--rate", type=int, default=1000, help="puts per second, each of a new key")
    arguments = parser.parse_args()
    if os.geteuid():
        parser.error("only root may read the kernel stacks of threads")
    group = WorkloadGroup("slowest", no_data, ())
    with (
        tempfile.TemporaryDirectory() as directory,
        fresh_testbed(group, rusd_command(), LoadGenerators(Path(directory)), Sizes()) as testbed,
    ):
        for _ in range(2):
            testbed.fill("many", arguments.keys)
        for name in arguments.during:
            print(f"During {name}:", flush=True)
            trace(testbed, _OPERATIONS[name], arguments.rate)


if __name__ == "__main__":
    main()
