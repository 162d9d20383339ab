"""Compares the throughput of `rusd.client` with that of pyetcd and aetcd, on one rusd member:
`python -m tests.client.benchmark`. Only ratios within one run are meaningful.

Each client runs in a process of its own, in alternating order, and the medians are reported. All
calls have a deadline, as those of `rusd.client` always do.
"""

import argparse
import asyncio
import json
import statistics
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from itertools import islice
from typing import Any, Final

import rusd.testing
from rusd.client import AsyncClient, Client, Put

_VALUE: Final = b"x" * 256
_CALLS: Final = 1600
_TASKS: Final = 32
_EVENTS: Final = 20_000
Figures = dict[str, tuple[float, float]]
"""Throughput by workload: operations per second, and per second of the client's CPU time."""


@contextmanager
def _measured(figures: Figures, name: str, count: int) -> Iterator[None]:
    began, cpu = time.perf_counter(), time.process_time()
    yield
    figures[name] = count / (time.perf_counter() - began), count / (time.process_time() - cpu)


def _blocking(name: str, port: int, figures: Figures) -> None:
    db: Any
    if name == "pyetcd":
        import pyetcd

        db = pyetcd.client(host="127.0.0.1", port=port, timeout=10)
    else:
        db = Client(f"127.0.0.1:{port}")
    db.put(b"k", _VALUE)
    for workload, call in (("put", lambda: db.put(b"k", _VALUE)), ("get", lambda: db.get(b"k"))):
        with _measured(figures, workload, _CALLS):
            for _ in range(_CALLS):
                call()  # type: ignore[no-untyped-call]
    with _measured(figures, "watch", _EVENTS):
        if name == "pyetcd":
            events, _ = db.watch_prefix("w/", start_revision=1)
        else:
            events = db.watch("w/", prefix=True, start_revision=1)
        assert all(each.key and each.value for each in islice(events, _EVENTS))
    db.close()


async def _asynchronous(name: str, port: int, figures: Figures) -> None:
    db: Any
    if name == "aetcd":
        import aetcd

        db = aetcd.Client(host="127.0.0.1", port=port, timeout=10)
    else:
        db = AsyncClient(f"127.0.0.1:{port}")

    async def repeat(call: Callable[[], Awaitable[object]], count: int) -> None:
        for _ in range(count):
            await call()

    async with db:
        await db.put(b"k", _VALUE)
        for kind, call in (("put", lambda: db.put(b"k", _VALUE)), ("get", lambda: db.get(b"k"))):
            for tasks in (1, _TASKS):
                with _measured(figures, f"{kind}, {tasks} at a time", _CALLS):
                    await asyncio.gather(*(repeat(call, _CALLS // tasks) for _ in range(tasks)))
        with _measured(figures, "watch", _EVENTS):
            if name == "aetcd":
                watch = await db.watch_prefix(b"w/", start_revision=1)
            else:
                watch = await db.watch("w/", prefix=True, start_revision=1)
            events = aiter(watch)
            for _ in range(_EVENTS):
                event = await anext(events)
                item = event.kv if name == "aetcd" else event
                assert item.key
                assert item.value


def _compare(ours: str, theirs: str, port: int, rounds: int) -> None:
    runs: dict[str, list[Figures]] = {ours: [], theirs: []}
    for number in range(rounds):
        for name in (ours, theirs) if number % 2 else (theirs, ours):
            command = [sys.executable, "-m", __spec__.name, "--client", name, "--port", str(port)]
            runs[name].append(json.loads(subprocess.check_output(command)))
    for workload in runs[ours][0]:
        (rate, per_cpu), (other, other_per_cpu) = (
            [statistics.median(run[workload][column] for run in runs[name]) for column in (0, 1)]
            for name in (ours, theirs)
        )
        print(
            f"| {ours} / {theirs} | {workload} | {rate:.0f} | {other:.0f} | {rate / other:.2f} "
            f"| {per_cpu / other_per_cpu:.2f} |"
        )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.client.benchmark", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--client", help=argparse.SUPPRESS)
    parser.add_argument("--port", type=int, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.client:
        figures: Figures = {}
        if arguments.client in ("Client", "pyetcd"):
            _blocking(arguments.client, arguments.port, figures)
        else:
            asyncio.run(_asynchronous(arguments.client, arguments.port, figures))
        print(json.dumps(figures))
        return
    with rusd.testing.server() as member, member.client() as db:
        for _ in range(_EVENTS // 10):
            db.txn(success=[Put(f"w/{number}", _VALUE) for number in range(10)])
        print("| clients | workload | ours, per s | theirs, per s | ratio | ratio per CPU second |")
        _compare("Client", "pyetcd", member.port, arguments.rounds)
        _compare("AsyncClient", "aetcd", member.port, arguments.rounds)


if __name__ == "__main__":
    main()
