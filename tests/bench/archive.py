"""Measures the overhead of archiving and the restore time: `python -m tests.bench.archive`.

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

from tests.bench import requests
from tests.bench.load import Generators, LoadError, durations
from tests.bench.machine import threads
from tests.bench.testbed import STREAMS, Site, Sizes, members_of
from tests.members import rusd_command, wait_for

_PACE: Final = 15_000
_HOUR: Final = 3600
_FIRST_SECONDS: Final = 4.0
"""Wait for the work that follows a base snapshot: a hash of all keys (as once an hour), and a
retention scan.
"""
_TURNS: Final = 12
"""Time slices per member and load. They are short because a shared machine's speed changes within
seconds.
"""
_CALLS: Final = 20_000
"""Requests per time slice."""
_PACED_TURNS: Final = 5
"""Fixed-rate time slices per member. Each takes a second, in which the archive writes an object."""
_RATE: Final = 100
"""Changes per second during the hour that is restored."""
_DRAWS: Final = 1000


def _processor_seconds(site: Site) -> float:
    """Returns the member's CPU time, excluding RocksDB's threads, which run at arbitrary times."""
    (pid,) = site.pids
    return sum(spent for _, name, spent in threads(pid) if not name.startswith("rocksdb"))


@contextmanager
def _site(generators: Generators, folder: Path, flags: Sequence[str]) -> Iterator[Site]:
    site = Site(members_of(rusd_command(), folder, flags, 1), generators, Sizes())
    try:
        site.start()
        yield site
    finally:
        site.close()


def _turns(
    sites: Sequence[Site], name: str, turns: int
) -> Iterator[tuple[int, bytes | Sequence[bytes]]]:
    """Yields the index of the member to load next, and its requests.

    The other member is paused meanwhile, so that background work delays only the member that it
    belongs to.
    """
    try:
        for _ in range(turns):
            bodies = _bodies(name)
            for at in random.sample((0, 1), 2):
                os.kill(sites[1 - at].member.pid, signal.SIGSTOP)
                os.kill(sites[at].member.pid, signal.SIGCONT)
                yield at, bodies
    finally:
        for site in sites:
            os.kill(site.member.pid, signal.SIGCONT)


def _load(sites: Sequence[Site], name: str, path: str, *options: str) -> dict[str, list[float]]:
    """Returns each member's throughput, p99 latency and CPU time under saturating load."""
    before = list(map(_processor_seconds, sites))
    file = sites[0].generators.folder / "records"
    rates: list[list[float]] = [[], []]
    delays: list[list[float]] = [[], []]
    for at, bodies in _turns(sites, name, _TURNS):
        calls = sites[at].port, path, bodies, 64, STREAMS
        counted = sites[at].generators.closed(*calls, *options, "--records", file, count=_CALLS)
        rates[at].append(counted.rate)
        delays[at] += durations(file)
    took = map(sub, map(_processor_seconds, sites), before)
    return {
        f"{name}s per second": list(map(harmonic_mean, rates)),
        f"{name} p99 latency, ms": list(map(_p99, delays)),
        f"CPU time per {name}, µs": [1e6 * each / _TURNS / _CALLS for each in took],
    }


def _delay(sites: Sequence[Site], name: str, path: str, *options: str) -> dict[str, list[float]]:
    """Returns each member's median p99 latency over its time slices, at a non-saturating rate.

    The p99 over all slices would be dominated by the one in which the disk stalled.
    """
    file = sites[0].generators.folder / "records"
    took: list[list[float]] = [[], []]
    for at, bodies in _turns(sites, name, _PACED_TURNS):
        # The first update of each key creates it, and is not measured.
        count = _PACE + (0 if isinstance(bodies, bytes) else len(bodies))
        paced = (*options, "--records", str(file), "--count", str(count))
        try:
            sites[at].generators.paced(sites[at].port, path, bodies, 8, _PACE, *paced)
        except LoadError as error:
            if "more calls at a time than messages" not in str(error):
                raise
            # Every key has a request in flight: this is the member's worst time slice.
            print(f"the member {('without', 'with')[at]} an archive stalled for a time slice")
            took[at].append(inf)
        else:
            took[at].append(_p99(durations(file)[100:]))  # the first ones wait for connections
    return {f"p99 at {_PACE} {name}s/s, ms": list(map(median, took))}


def _p99(delays: list[float]) -> float:
    return quantiles(delays, n=100)[98]


def _bodies(name: str) -> bytes | Sequence[bytes]:
    """Returns the requests of a load. Kubernetes updates use new keys on each call."""
    if name == "put":
        return requests.put("put")
    prefix = f"update{random.getrandbits(32):08x}"
    return [requests.guarded_put(prefix, number, 0) for number in range(160 * STREAMS)]


_LOADS: Final = (("put", "/etcdserverpb.KV/Put"), ("Txn", "/etcdserverpb.KV/Txn", "--guarded"))


def _compared(pairs: Sequence[tuple[float, float]]) -> tuple[float, float, float]:
    """Returns the geometric means without and with an archive, and their ratio.

    A median would be arbitrary, because RocksDB compacts in some time slices and not in others.
    """
    without, archived = map(geometric_mean, zip(*pairs, strict=True))
    return without, archived, archived / without


def _interval(pairs: Sequence[tuple[float, float]]) -> tuple[float, float]:
    """Returns the 90 % bootstrap confidence interval of the ratio."""
    ratios = [_compared(random.choices(pairs, k=len(pairs)))[2] for _ in range(_DRAWS)]
    found = quantiles(ratios, n=20)
    return found[0], found[-1]


def costs(folder: Path, stores: Path, rounds: int) -> None:
    """Prints the mean results with and without an archive, and their ratios.

    Each round starts two new members, because one of two identically configured members is often 10
    % faster for its whole lifetime. The members' data is in `directory`, and the archives are in
    `stores`.
    """
    generators = Generators(stores)
    found: defaultdict[str, list[tuple[float, float]]] = defaultdict(list)
    for number in range(rounds):
        data = folder / str(number)
        archive = f"--archive-url=file://{stores}/{number}"
        with (
            _site(generators, data / "without", ()) as without,
            _site(generators, data / "archive", [archive]) as archived,
        ):
            wait_for(partial(_has_base, archived), 30, "a base")
            time.sleep(_FIRST_SECONDS)
            for measure, load in product((_delay, _load), _LOADS):
                for name, (one, other) in measure((without, archived), *load).items():
                    found[name].append((one, other))
        shutil.rmtree(data)
    print(f"{'':36} {'without':>9} {'archive':>9} {'ratio':>6}  90 % interval")
    for name, pairs in found.items():
        least, most = _interval(pairs)
        without_it, with_it, ratio = _compared(pairs)
        print(f"{name:36} {without_it:9.2f} {with_it:9.2f} {ratio:6.2f}  {least:.2f} to {most:.2f}")


def _has_base(site: Site) -> bool:
    return "has a new base" in site.member.log


def restorations(folder: Path, keys: int, changes: int) -> None:
    """Prints the time to restore `keys` keys followed by `changes` updates."""
    generators, url = Generators(folder), f"file://{folder / 'store'}"
    with _site(generators, folder / "filled", ["--quota-backend-bytes=8589934592"]) as site:
        site.fill("range", keys)
        site.member.stop()
        site.member.flags = (*site.member.flags, f"--archive-url={url}")
        site.member.start(60)
        wait_for(partial(_has_base, site), 300, "a base")
        bodies = [requests.put("range", number * 7919 % keys) for number in range(10_000)]
        generators.closed(site.port, _LOADS[0][1], bodies, 8, STREAMS, count=changes)
        time.sleep(3)
        program = (*rusd_command(), "snapshot", "save", "--endpoints", site.member.endpoint)
        subprocess.run((*program, str(folder / "backup")), check=True, capture_output=True)
    etcdutl = shutil.which("etcdutl")
    assert etcdutl, "etcdutl is missing: PATH=$(tests/fetch-etcd 3.7):$PATH"
    commands = {
        "rusd archive restore": (*rusd_command(), "archive", "restore", url),
        "etcdutl snapshot restore": (etcdutl, "snapshot", "restore", str(folder / "backup")),
    }
    for name, command in commands.items():
        took = []
        for number in range(3):
            data = folder / f"restored{number}"
            began = time.monotonic()
            subprocess.run((*command, f"--data-dir={data}"), check=True, capture_output=True)
            took.append(time.monotonic() - began)
            shutil.rmtree(data)
        print(f"{name:26} {median(took):6.1f} s")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.archive", description=__doc__)
    parser.add_argument("--rounds", type=int, default=10, help="rounds, each with new members")
    parser.add_argument(
        "--keys", type=int, default=1_000_000, help="keys to restore; 0 skips the restore"
    )
    parser.add_argument("--folder", help="directory for the members' data (default: temp)")
    given = parser.parse_args()
    # An archive is on another machine: it must not share the members' disk.
    memory = "/dev/shm" if os.path.isdir("/dev/shm") else None
    if given.rounds:
        with (
            tempfile.TemporaryDirectory(dir=given.folder) as name,
            tempfile.TemporaryDirectory(dir=memory) as stores,
        ):
            costs(Path(name), Path(stores), given.rounds)
    if given.keys:
        with tempfile.TemporaryDirectory(dir=given.folder) as name:
            restorations(Path(name), given.keys, _HOUR * _RATE)


if __name__ == "__main__":
    main()
