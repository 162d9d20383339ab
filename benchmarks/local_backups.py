"""Measures what local backups cost a member: `python -m benchmarks.local_backups`.

Two members have the same keys of 2 KB, and in turns receive puts at a fixed rate. One takes local
backups. The defaults use the interval of production, and take two hours. A shorter `--interval`
overstates the cost: it is for seeing what a single backup does.
"""

import argparse
import os
import signal
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import fmean, quantiles
from typing import Final

from benchmarks import requests
from benchmarks.load import LoadError, LoadGenerators, read_durations_ms
from benchmarks.machine import threads
from benchmarks.testbed import BenchmarkTestbed, Sizes, new_members

_PUT: Final = "/etcdserverpb.KV/Put"
_BODY: Final = requests.put("backup", requests.RUNNING_NUMBER, requests.RANDOM * 2048)
_MEMBER_PROGRAM: Final = """
from rusd.backup import local_backup_job as job
from rusd.cli import main

if {seconds}:
    # The load generator has no TLS, so the member cannot come from `rusd init`.
    def start(self):
        self._every(job._POLL_INTERVAL_S, self.poll).start()

    job.LocalBackupJob.start = start
    job._INTERVAL_S = job._RETRY_INTERVAL_S = {seconds}
    job._HOURLY_BACKUPS = 2
main()
"""


def _cpu_seconds(testbed: BenchmarkTestbed) -> float:
    return sum(spent for _, _, spent in threads(testbed.member.pid))


def _measure_turn(testbed: BenchmarkTestbed, rate: int, seconds: int) -> tuple[list[float], float]:
    """Returns the puts' latencies in ms, and the CPU time per put in µs. The member is paused
    outside its turns, so that its background work cannot delay the other member.
    """
    file = testbed.generators.directory / "records"
    os.kill(testbed.member.pid, signal.SIGCONT)
    time.sleep(0.5)
    before = _cpu_seconds(testbed)
    options = "--records", str(file), "--count", str(rate * seconds)
    testbed.generators.open_loop(testbed.port, _PUT, _BODY, 8, rate, *options)
    cpu_s = _cpu_seconds(testbed) - before
    os.kill(testbed.member.pid, signal.SIGSTOP)
    return read_durations_ms(file), 1e6 * cpu_s / (rate * seconds)


def _p99(latencies: list[float]) -> float:
    return quantiles(latencies, n=100)[98]


def measure(directory: Path, keys: int, rate: int, seconds: int, turns: int, interval: int) -> None:
    """Prints the figures of all turns together, without and with local backups."""
    generators = LoadGenerators(directory)
    with ExitStack() as stack:
        testbeds = []
        for interval_s in (0, interval):
            command = sys.executable, "-c", _MEMBER_PROGRAM.format(seconds=interval_s)
            flags = ["--quota-backend-bytes=-1"]
            members = new_members(command, directory / str(interval_s), flags, 1)
            testbed = stack.enter_context(closing(BenchmarkTestbed(members, generators, Sizes())))
            generators.closed_loop(testbed.start().port, _PUT, _BODY, 8, 16, count=keys)
            # This turn is not measured, because RocksDB still compacts the loaded keys.
            _measure_turn(testbed, rate, seconds)
            testbeds.append(testbed)
        log_start = len(testbeds[1].member.log)
        results: list[list[tuple[list[float], float]]] = [[], []]
        for turn in range(turns):
            for index in (0, 1) if turn % 2 else (1, 0):
                results[index].append(_measure_turn(testbeds[index], rate, seconds))
        backups = testbeds[1].member.log[log_start:].count("took a local backup")
    if not backups:
        raise LoadError("the member took no backup: check --interval and the free disk space")
    print(f"{keys} keys, {rate} puts/s, {backups} backups in {turns} turns of {seconds} s")
    p99s = [_p99([each for latencies, _ in side for each in latencies]) for side in results]
    cpu = [fmean(each for _, each in side) for side in results]
    print(f"{'':22}{'without':>9}{'with':>9}{'ratio':>7}")
    for name, (without, with_them) in (("p99 latency, ms", p99s), ("CPU time per put, µs", cpu)):
        print(f"{name:22}{without:9.2f}{with_them:9.2f}{with_them / without:7.3f}")
    for name, side in zip(("without", "with"), results, strict=True):
        by_turn = sorted(_p99(latencies) for latencies, _ in side)
        print(f"p99 of single turns, {name}: {by_turn[0]:.2f} to {by_turn[-1]:.2f} ms")


def main() -> None:
    """Runs the benchmark with the options of the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--rate", type=int, default=1000, help="puts per second")
    parser.add_argument("--seconds", type=int, default=20, help="the length of a turn")
    parser.add_argument("--turns", type=int, default=180)
    parser.add_argument("--interval", type=int, default=3540, help="seconds between two backups")
    with tempfile.TemporaryDirectory(prefix="rusd-bench-") as directory:
        measure(Path(directory), **vars(parser.parse_args()))


if __name__ == "__main__":
    main()
