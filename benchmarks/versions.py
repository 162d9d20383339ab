"""Compares the CPU cost of rusd versions: `python -m benchmarks.versions DIR DIR...`.

Each directory contains the package `rusd`: for example another checkout, or `.venv/native` for the
compiled build. `DIR@PYTHON` selects another interpreter. Any other argument is a commit, which is
compiled. All versions run side by side and receive the same requests in random order. Their event
loop CPU time is compared, which shows a 1 % difference even on a busy machine.

One member without TLS hides the cost of peers, of TLS and of periodic work. So each version also
runs as three members with mutual TLS, idle and under Kubernetes' requests, which needs Go. Those
rows count all threads of all members. Two more rows have a member from `rusd init`, which checks
each client's certificate against its records.
"""

import argparse
import operator
import random
import ssl
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final, TypeVar
from urllib.request import urlopen

from benchmarks import requests
from benchmarks.everyday import cpu_meter, run_load
from benchmarks.load import LoadGenerators
from benchmarks.machine import threads
from benchmarks.testbed import STREAMS
from tests.support import native
from tests.support.certificates import Certificates
from tests.support.cluster.setup import Machine, machines
from tests.support.go_programs import build_go_program
from tests.support.members import Cluster, Member

_Server = TypeVar("_Server", Member, Machine)
_KV: Final = "/etcdserverpb.KV/"
_WATCH: Final = "/etcdserverpb.Watch/Watch"
_WATCHERS: Final = 20
_REPEATS: Final = 4
_CLUSTER_LOADS: Final = {"mix": "Kubernetes' mix", "cached-mix": "Kubernetes 1.38's mix"}
"""The titles of the loads of tests/support/etcd-3.7/everyday that three members get."""
_CLUSTER_RATE: Final = 200
_SETTLE_S: Final = 2.0


def _closed_loop_load(
    path: str,
    body: bytes | list[bytes],
    connections: int,
    streams: int,
    count_divisor: int,
    *options: str,
) -> Callable[[LoadGenerators, int, int], int]:
    """Returns a function that runs a load. `count_divisor` reduces the count for slow requests."""

    def run(generators: LoadGenerators, port: int, count: int) -> int:
        return generators.closed_loop(
            port, _KV + path, body, connections, streams, *options, count=count // count_divisor
        ).calls

    return run


def _updates(generators: LoadGenerators, port: int, count: int) -> int:
    """Runs Kubernetes updates on new keys, because the load generator must know their revisions."""
    prefix = f"update{random.getrandbits(32):08x}"
    bodies = [requests.compare_and_put(prefix, number, 0) for number in range(64 * STREAMS)]
    calls = port, f"{_KV}Txn", bodies, 64, STREAMS
    return generators.closed_loop(*calls, "--guarded", count=count).calls


def _watched_puts(generators: LoadGenerators, port: int, count: int) -> int:
    watching = generators.watch_options(_WATCH, [requests.watch_group("watched")] * _WATCHERS, 10)
    body = requests.put("watched")
    return generators.closed_loop(port, f"{_KV}Put", body, 8, 8, *watching, count=count).calls


LOADS: Final = {
    "put": _closed_loop_load("Put", requests.put("k"), 64, STREAMS, 1),
    "put, one at a time": _closed_loop_load("Put", requests.put("k"), 1, 1, 10),
    "get": _closed_loop_load("Range", requests.get("k", 0), 64, STREAMS, 1),
    "Kubernetes' get": _closed_loop_load(
        "Range", requests.get_object(requests.key("k", 0)), 64, STREAMS, 1
    ),
    "range of 1,000 keys": _closed_loop_load("Range", requests.key_range("k", 1000), 4, 1, 10),
    "Kubernetes' update": _updates,
    "Txn of 100 puts": _closed_loop_load("Txn", requests.puts("bulk", 100), 8, 4, 50),
    f"put, {_WATCHERS} watchers": _watched_puts,
}


def command(directory: Path, python: str = sys.executable) -> tuple[str, ...]:
    """Returns the command that runs the `rusd` package in a directory."""
    code = f"import sys; sys.path.insert(0, {str(directory)!r}); from rusd.cli import main; main()"
    return python, "-c", code


def event_loop_cpu_seconds(member: Member | Machine) -> float:
    """Returns the CPU seconds of a member's main thread, which runs its event loop."""
    return next(spent for thread, _, spent in threads(member.pid) if thread == member.pid)


def _compile_commit(commit: str, directory: Path) -> str:
    """Compiles a commit, and returns the directory of the build. Raises CalledProcessError."""
    directory.mkdir()
    archive = subprocess.run(("git", "archive", commit), stdout=subprocess.PIPE, check=True)
    subprocess.run(("tar", "-x"), input=archive.stdout, cwd=directory, check=True)
    subprocess.run((sys.executable, "-P", native.__file__, "native"), cwd=directory, check=True)
    return str(directory / "native")


def resolve_version(version: str, scratch: Path) -> tuple[Path, str]:
    """Returns the directory and the interpreter of a version. A commit is compiled in `scratch`."""
    directory, _, python = version.partition("@")
    if not Path(directory, "rusd", "__init__.py").exists():
        directory = _compile_commit(version, scratch)
    return Path(directory).resolve(), python or sys.executable


def _compare(members: Sequence[_Server], run: Callable[[_Server], int]) -> list[float]:
    """Returns each member's event loop microseconds per request. `run` returns its requests."""
    spent: list[list[float]] = [[] for _ in members]
    for _ in range(_REPEATS + 1):
        for index in random.sample(range(len(members)), len(members)):
            before = event_loop_cpu_seconds(members[index])
            calls = run(members[index])
            elapsed = event_loop_cpu_seconds(members[index]) - before
            spent[index].append(1e6 * elapsed / calls)
    return [statistics.median(times[1:]) for times in spent]  # the first warms up


def _one_round(
    directory: Path, generators: LoadGenerators, commands: Sequence[tuple[str, ...]], count: int
) -> dict[str, list[float]]:
    """Returns the event loop's microseconds per request, for each load and version."""
    with ExitStack() as stack:
        members = [Member(each, directory / str(index)) for index, each in enumerate(commands)]
        for member in members:
            stack.callback(member.close)
            member.start()

        def send(kind: str, member: Member) -> int:
            return LOADS[kind](generators, member.port, count)

        return {kind: _compare(members, partial(send, kind)) for kind in LOADS}


def _init_round(
    directory: Path, sources: Sequence[tuple[Path, str]], count: int
) -> dict[str, list[float]]:
    """Like `_one_round`, for a member from `rusd init` and a client with root's certificate."""

    def connect(machine: Machine) -> int:
        context = ssl.create_default_context(cafile=machine.pki / "client-ca.crt")
        context.load_cert_chain(machine.pki / "root.crt", machine.pki / "root.key")
        for _ in range(count):
            urlopen(f"{machine.url}/version", context=context).close()
        return count

    def put(machine: Machine) -> int:
        with machine.client() as client:
            for _ in range(count):
                client.put("k", "v")
        return count

    directory.mkdir()
    with machines(directory, len(sources)) as members:
        for machine, (source, python) in zip(members, sources, strict=True):
            # `rusd init` starts a new interpreter, so the source must be in the environment.
            machine.use_source(source)
            machine.command = python, "-P", "-m", "rusd"
            machine.init()
        return {
            "TLS handshake with a client certificate": _compare(members, connect),
            "put with a client certificate, one at a time": _compare(members, put),
        }


def _cluster_round(
    directory: Path, commands: Sequence[tuple[str, ...]], seconds: float
) -> dict[str, list[float]]:
    """Returns the CPU microseconds of three members with TLS, for each load and version."""
    directory.mkdir()
    certificates = Certificates.generate(directory / "certificates")

    def cost(kind: str, cluster: Cluster) -> float:
        flags = f"-load={kind}", f"-rate={_CLUSTER_RATE}", f"-duration={seconds}s"
        return run_load(cluster, cluster.members[0].directory / "load.log", *flags)["cpu"]

    with ExitStack() as stack:
        clusters = []
        for index, each in enumerate(commands):
            clusters.append(Cluster(each, directory / str(index), certificates=certificates))
            stack.callback(clusters[-1].close)
            clusters[-1].start()
        time.sleep(_SETTLE_S)
        meters = list(map(cpu_meter, clusters))
        time.sleep(seconds)
        found = {"three members, idle, per second": [1e6 * each() / seconds for each in meters]}
        # The versions get each load at the same time, so that other processes disturb them alike.
        with ThreadPoolExecutor(len(clusters)) as pool:
            for kind, title in _CLUSTER_LOADS.items():
                row = f"three members, {title} at {_CLUSTER_RATE}/s"
                found[row] = list(pool.map(partial(cost, kind), clusters))
    return found


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.versions", description=__doc__)
    parser.add_argument("versions", nargs="+", metavar="DIR[@PYTHON]|COMMIT")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--count", type=int, default=10_000, help="requests per measurement")
    parser.add_argument("--seconds", type=float, default=6.0, help="of each row of three members")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        sources = [
            resolve_version(version, Path(scratch, f"commit{number}"))
            for number, version in enumerate(arguments.versions)
        ]
        commands = [command(*each) for each in sources]
        generators = LoadGenerators(Path(scratch))
        build_go_program("everyday")  # before several threads would build it at once
        rounds = [
            _one_round(Path(scratch, str(number)), generators, commands, arguments.count)
            | _init_round(Path(scratch, f"machines{number}"), sources, arguments.count // 50)
            | _cluster_round(Path(scratch, f"clusters{number}"), commands, arguments.seconds)
            for number in range(arguments.rounds)
        ]
    print("CPU microseconds per request, and the ratio to the first version")
    for kind in rounds[0]:
        print(kind)
        for index, version in enumerate(arguments.versions):
            times = [each[kind][index] for each in rounds]
            ratios = sorted(map(operator.truediv, times, (each[kind][0] for each in rounds)))
            print(
                f"  {version}: {statistics.median(times):.1f}, {statistics.median(ratios):.2f} "
                f"({ratios[0]:.2f} to {ratios[-1]:.2f})"
            )


if __name__ == "__main__":
    main()
