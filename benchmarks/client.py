"""Compares the CPU time of `rusd.client` with that of pyetcd, aetcd and etcd-client-py, on one
member: `python -m benchmarks.client`. Only ratios within one run are meaningful.

Each library runs in a process of its own. They take turns at each workload, in alternating order,
and the medians are reported. `--publish` writes the tables into docs/benchmarks.md.
"""

import argparse
import datetime
import json
import os
import platform
import subprocess
import sys
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from importlib.metadata import version
from statistics import median
from typing import Final

import rusd.testing
from benchmarks.client_workloads import KEY_COUNT, LARGE, PREFIX, SMALL, WORKLOADS
from benchmarks.report import publish_section
from benchmarks.tables import markdown_table
from rusd.client import Put

_LIBRARIES: Final = (
    *("Client", "Client on a thread", "pyetcd"),
    *("AsyncClient", "aetcd", "etcd-client-py"),
)
_PACKAGES: Final = ("grpcio", "protobuf", "etcd-sdk-python", "aetcd", "etcd-client-py")

Samples = Mapping[tuple[str, str], list[float]]
"""The CPU time per operation in each round, in microseconds, by workload and library."""


def _start_member(stack: ExitStack, *, tls: bool) -> tuple[int, object]:
    member = stack.enter_context(rusd.testing.server(tls=tls))
    with member.client() as db:
        for first in range(0, 0 if tls else KEY_COUNT, 100):
            keys = (b"%s%05d" % (PREFIX, number) for number in range(first, first + 100))
            db.txn(success=[Put(key, SMALL) for key in keys])
        for value in SMALL, LARGE:
            db.put(b"size/%d" % len(value), value)
    return member.port, member.client_options


def _measure(workloads: Sequence[str], rounds: int) -> Samples:
    samples = defaultdict(list)
    with ExitStack() as stack:
        servers = json.dumps([_start_member(stack, tls=tls) for tls in (False, True)])
        workers = {}
        for library in _LIBRARIES:
            command = [sys.executable, "-m", "benchmarks.client_workloads", library, servers]
            pipe = subprocess.PIPE
            workers[library] = stack.enter_context(
                subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True)
            )
        # The reads of many keys come first, before the puts have made the history long.
        for workload in reversed(workloads):
            # Round 0 connects and warms up, and is not counted.
            for number in range(rounds + 1):
                for library in _LIBRARIES[:: 1 if number % 2 else -1]:
                    worker = workers[library]
                    assert worker.stdout is not None
                    print(workload, file=worker.stdin, flush=True)
                    if (cpu_us := json.loads(worker.stdout.readline())) and number:
                        samples[workload, library].append(cpu_us)
    return samples


def _table(samples: Samples, ours: Sequence[str], peer: str, *others: str) -> str:
    """Returns the CPU times of these libraries, and the peer's as a multiple of each of `ours`."""

    def cell(workload: str, library: str) -> str:
        if not (times := samples.get((workload, library))):
            return "not supported"
        text = f"{median(times):.{2 if median(times) < 10 else 0}f} µs"
        if library in ours and (theirs := samples.get((workload, peer))):
            text += f" (**{median(b / a for a, b in zip(times, theirs, strict=True)):.2f}**)"
        return text

    libraries = (*ours, peer, *others)
    rows = [
        [workload.title, *(cell(name, library) for library in libraries)]
        for name, workload in WORKLOADS.items()
        if (name, ours[0]) in samples
    ]
    return markdown_table(["workload", *libraries], rows)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.client", description=__doc__)
    parser.add_argument("--rounds", type=int, default=7)
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--only", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    choice.add_argument("--publish", action="store_true")
    arguments = parser.parse_args()
    samples = _measure(arguments.only, arguments.rounds)
    packages = ", ".join(f"{name} {version(name)}" for name in _PACKAGES)
    paragraphs = (
        _table(samples, ["AsyncClient"], "aetcd", "etcd-client-py"),
        _table(samples, ["Client", "Client on a thread"], "pyetcd"),
        f"Measured on {datetime.date.today()} in {arguments.rounds} rounds, on {os.cpu_count()} "
        f"cores shared with the member, with Python {platform.python_version()}, {packages}.",
    )
    report = "\n\n".join(paragraphs)
    print(report)
    if arguments.publish:
        publish_section("client", report)


if __name__ == "__main__":
    main()
