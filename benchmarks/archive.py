"""Measures the overhead of archiving and the restore time: `python -m benchmarks.archive`.

Members with and without an archive alternately receive the same load. The restore is compared with
`etcdutl snapshot restore` of the same keys.
"""

import argparse
import os
import random
import shutil
import signal
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import product
from math import inf
from operator import sub
from pathlib import Path
from statistics import geometric_mean, harmonic_mean, median, quantiles
from typing import Final

from benchmarks import requests
from benchmarks.load import LoadError, LoadGenerators, read_durations_ms
from benchmarks.machine import threads
from benchmarks.testbed import STREAMS, BenchmarkTestbed, Sizes, new_members
from tests.support.members import rusd_command, wait_for

_FIXED_RATE_PER_S: Final = 15_000
_HOUR_S: Final = 3600
_SETTLE_S: Final = 4.0
"""Wait for the work that follows a base snapshot: a hash of all keys (as once an hour), and a
retention scan.
"""
_SATURATED_SLICES: Final = 12
"""Time slices per member and load. They are short because a shared machine's speed changes within
seconds.
"""
_REQUESTS_PER_SLICE: Final = 20_000
"""Requests per time slice."""
_FIXED_RATE_SLICES: Final = 5
"""Fixed-rate time slices per member. Each takes a second, in which the archive writes an object."""
_CHANGES_PER_S: Final = 100
"""Changes per second during the hour that is restored."""
_BOOTSTRAP_SAMPLES: Final = 1000


def _cpu_seconds(testbed: BenchmarkTestbed) -> float:
    """Returns the member's CPU time, excluding RocksDB's threads, which run at arbitrary times."""
    pid = testbed.member.pid
    return sum(spent for _, name, spent in threads(pid) if not name.startswith("rocksdb"))


@contextmanager
def _running_testbed(
    generators: LoadGenerators, directory: Path, flags: Sequence[str]
) -> Iterator[BenchmarkTestbed]:
    testbed = BenchmarkTestbed(
        new_members(rusd_command(), directory, flags, 1), generators, Sizes()
    )
    try:
        testbed.start()
        yield testbed
    finally:
        testbed.close()


def _alternate_members(
    testbeds: Sequence[BenchmarkTestbed], name: str, slices: int
) -> Iterator[tuple[int, bytes | Sequence[bytes]]]:
    """Yields the index of the member to load next, and its requests.

    The other member is paused meanwhile, so that background work delays only the member that it
    belongs to.
    """
    try:
        for _ in range(slices):
            bodies = _request_bodies(name)
            for index in random.sample((0, 1), 2):
                os.kill(testbeds[1 - index].member.pid, signal.SIGSTOP)
                os.kill(testbeds[index].member.pid, signal.SIGCONT)
                yield index, bodies
    finally:
        for testbed in testbeds:
            os.kill(testbed.member.pid, signal.SIGCONT)


def _measure_saturated(
    testbeds: Sequence[BenchmarkTestbed], name: str, path: str, *options: str
) -> dict[str, list[float]]:
    """Returns each member's throughput, p99 latency and CPU time under saturating load."""
    before = list(map(_cpu_seconds, testbeds))
    file = testbeds[0].generators.directory / "records"
    rates: list[list[float]] = [[], []]
    latencies: list[list[float]] = [[], []]
    for index, bodies in _alternate_members(testbeds, name, _SATURATED_SLICES):
        calls = testbeds[index].port, path, bodies, 64, STREAMS
        summary = testbeds[index].generators.closed_loop(
            *calls, *options, "--records", file, count=_REQUESTS_PER_SLICE
        )
        rates[index].append(summary.rate)
        latencies[index] += read_durations_ms(file)
    took = map(sub, map(_cpu_seconds, testbeds), before)
    return {
        f"{name}s per second": list(map(harmonic_mean, rates)),
        f"{name} p99 latency, ms": list(map(_p99, latencies)),
        f"CPU time per {name}, µs": [
            1e6 * each / _SATURATED_SLICES / _REQUESTS_PER_SLICE for each in took
        ],
    }


def _measure_fixed_rate(
    testbeds: Sequence[BenchmarkTestbed], name: str, path: str, *options: str
) -> dict[str, list[float]]:
    """Returns each member's median p99 latency over its time slices, at a non-saturating rate.

    The p99 over all slices would be dominated by the one in which the disk stalled.
    """
    file = testbeds[0].generators.directory / "records"
    took: list[list[float]] = [[], []]
    for index, bodies in _alternate_members(testbeds, name, _FIXED_RATE_SLICES):
        # The first update of each key creates it, and is not measured.
        count = _FIXED_RATE_PER_S + (0 if isinstance(bodies, bytes) else len(bodies))
        paced = (*options, "--records", str(file), "--count", str(count))
        try:
            testbeds[index].generators.open_loop(
                testbeds[index].port, path, bodies, 8, _FIXED_RATE_PER_S, *paced
            )
        except LoadError as error:
            if "more calls at a time than messages" not in str(error):
                raise
            # Every key has a request in flight: this is the member's worst time slice.
            print(f"the member {('without', 'with')[index]} an archive stalled for a time slice")
            took[index].append(inf)
        else:
            took[index].append(
                _p99(read_durations_ms(file)[100:])
            )  # the first ones wait for connections
    return {f"p99 at {_FIXED_RATE_PER_S} {name}s/s, ms": list(map(median, took))}


def _p99(latencies: list[float]) -> float:
    return quantiles(latencies, n=100)[98]


def _request_bodies(name: str) -> bytes | Sequence[bytes]:
    """Returns the requests of a load. Kubernetes updates use new keys on each call."""
    if name == "put":
        return requests.put("put")
    prefix = f"update{random.getrandbits(32):08x}"
    return [requests.compare_and_put(prefix, number, 0) for number in range(160 * STREAMS)]


_LOADS: Final = (("put", "/etcdserverpb.KV/Put"), ("Txn", "/etcdserverpb.KV/Txn", "--guarded"))


def _means_and_ratio(pairs: Sequence[tuple[float, float]]) -> tuple[float, float, float]:
    """Returns the geometric means without and with an archive, and their ratio.

    A median would be arbitrary, because RocksDB compacts in some time slices and not in others.
    """
    without, archived = map(geometric_mean, zip(*pairs, strict=True))
    return without, archived, archived / without


def _confidence_interval(pairs: Sequence[tuple[float, float]]) -> tuple[float, float]:
    """Returns the 90 % bootstrap confidence interval of the ratio."""
    ratios = [
        _means_and_ratio(random.choices(pairs, k=len(pairs)))[2] for _ in range(_BOOTSTRAP_SAMPLES)
    ]
    found = quantiles(ratios, n=20)
    return found[0], found[-1]


def measure_overhead(directory: Path, stores: Path, rounds: int) -> None:
    """Prints the mean results with and without an archive, and their ratios.

    Each round starts two new members, because one of two identically configured members is often 10
    % faster for its whole lifetime. The members' data is in `directory`, and the archives are in
    `stores`.
    """
    generators = LoadGenerators(stores)
    found: defaultdict[str, list[tuple[float, float]]] = defaultdict(list)
    for number in range(rounds):
        data = directory / str(number)
        archive = f"--archive-url=file://{stores}/{number}"
        with (
            _running_testbed(generators, data / "without", ()) as without,
            _running_testbed(generators, data / "archive", [archive]) as archived,
        ):
            wait_for(partial(_has_base, archived), 30, "a base")
            time.sleep(_SETTLE_S)
            for measure, load in product((_measure_fixed_rate, _measure_saturated), _LOADS):
                for name, (one, other) in measure((without, archived), *load).items():
                    found[name].append((one, other))
        shutil.rmtree(data)
    print(f"{'':36} {'without':>9} {'archive':>9} {'ratio':>6}  90 % interval")
    for name, pairs in found.items():
        low, high = _confidence_interval(pairs)
        without_it, with_it, ratio = _means_and_ratio(pairs)
        print(f"{name:36} {without_it:9.2f} {with_it:9.2f} {ratio:6.2f}  {low:.2f} to {high:.2f}")


def _has_base(testbed: BenchmarkTestbed) -> bool:
    return "has a new base" in testbed.member.log


def measure_restore(directory: Path, keys: int, changes: int) -> None:
    """Prints the time to restore `keys` keys followed by `changes` updates."""
    generators = LoadGenerators(directory)
    url = f"file://{directory / 'store'}"
    with _running_testbed(
        generators, directory / "filled", ["--quota-backend-bytes=8589934592"]
    ) as testbed:
        testbed.fill("range", keys)
        testbed.member.stop()
        testbed.member.flags = (*testbed.member.flags, f"--archive-url={url}")
        testbed.member.start(60)
        wait_for(partial(_has_base, testbed), 300, "a base")
        bodies = [requests.put("range", number * 7919 % keys) for number in range(10_000)]
        generators.closed_loop(testbed.port, _LOADS[0][1], bodies, 8, STREAMS, count=changes)
        time.sleep(3)
        program = (*rusd_command(), "snapshot", "save", "--endpoints", testbed.member.endpoint)
        subprocess.run((*program, str(directory / "backup")), check=True, capture_output=True)
    etcdutl = shutil.which("etcdutl")
    assert etcdutl, "etcdutl is missing: PATH=$(tests/fetch-etcd 3.7):$PATH"
    rusd_s = _restore_seconds(directory, *rusd_command(), "archive", "restore", url)
    print(f"rusd archive restore       {rusd_s:6.1f} s")
    try:
        etcd_s = _restore_seconds(directory, etcdutl, "snapshot", "restore", directory / "backup")
    except subprocess.CalledProcessError as error:
        print(f"etcdutl snapshot restore   failed: {error.stderr.decode()}")
    else:
        print(f"etcdutl snapshot restore   {etcd_s:6.1f} s")


def _restore_seconds(directory: Path, *command: str | Path) -> float:
    """Returns the median time of three restores. Raises CalledProcessError if one fails."""
    took = []
    for number in range(3):
        data = directory / f"restored{number}"
        started_at = time.monotonic()
        subprocess.run((*command, f"--data-dir={data}"), check=True, capture_output=True)
        took.append(time.monotonic() - started_at)
        shutil.rmtree(data)
    return median(took)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.archive", description=__doc__)
    parser.add_argument("--rounds", type=int, default=10, help="rounds, each with new members")
    parser.add_argument(
        "--keys", type=int, default=1_000_000, help="keys to restore; 0 skips the restore"
    )
    parser.add_argument("--directory", help="directory for the members' data (default: temp)")
    arguments = parser.parse_args()
    # An archive is on another machine: it must not share the members' disk.
    memory = "/dev/shm" if os.path.isdir("/dev/shm") else None
    if arguments.rounds:
        with (
            tempfile.TemporaryDirectory(dir=arguments.directory) as name,
            tempfile.TemporaryDirectory(dir=memory) as stores,
        ):
            measure_overhead(Path(name), Path(stores), arguments.rounds)
    if arguments.keys:
        with tempfile.TemporaryDirectory(dir=arguments.directory) as name:
            measure_restore(Path(name), arguments.keys, _HOUR_S * _CHANGES_PER_S)


if __name__ == "__main__":
    main()
