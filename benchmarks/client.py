"""Compares the throughput of `rusd.client` with that of pyetcd and aetcd, on one rusd member:
`python -m benchmarks.client`. Only ratios within one run are meaningful.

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
_CALL_COUNT: Final = 1600
_TASK_COUNT: Final = 32
_EVENT_COUNT: Final = 20_000
Throughputs = dict[str, tuple[float, float]]
"""Throughput by workload: operations per second, and per second of the client's CPU time."""


@contextmanager
def _measure(throughputs: Throughputs, name: str, count: int) -> Iterator[None]:
    started_at = time.perf_counter()
    cpu = time.process_time()
    yield
    throughputs[name] = (
        count / (time.perf_counter() - started_at),
        count / (time.process_time() - cpu),
    )


def _benchmark_sync_client(name: str, port: int, throughputs: Throughputs) -> None:
    db: Any
    if name == "pyetcd":
        import pyetcd

        db = pyetcd.client(host="127.0.0.1", port=port, timeout=10)
    else:
        db = Client(f"127.0.0.1:{port}")
    db.put(b"k", _VALUE)
    for workload, call in (("put", lambda: db.put(b"k", _VALUE)), ("get", lambda: db.get(b"k"))):
        with _measure(throughputs, workload, _CALL_COUNT):
            for _ in range(_CALL_COUNT):
                call()  # type: ignore[no-untyped-call]  # a lambda has no annotations
    with _measure(throughputs, "watch", _EVENT_COUNT):
        if name == "pyetcd":
            events, _ = db.watch_prefix("w/", start_revision=1)
        else:
            events = db.watch("w/", prefix=True, start_revision=1)
        assert all(each.key and each.value for each in islice(events, _EVENT_COUNT))
    db.close()


async def _benchmark_async_client(name: str, port: int, throughputs: Throughputs) -> None:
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
            for tasks in (1, _TASK_COUNT):
                with _measure(throughputs, f"{kind}, {tasks} at a time", _CALL_COUNT):
                    await asyncio.gather(
                        *(repeat(call, _CALL_COUNT // tasks) for _ in range(tasks))
                    )
        with _measure(throughputs, "watch", _EVENT_COUNT):
            if name == "aetcd":
                watch = await db.watch_prefix(b"w/", start_revision=1)
            else:
                watch = await db.watch("w/", prefix=True, start_revision=1)
            events = aiter(watch)
            for _ in range(_EVENT_COUNT):
                event = await anext(events)
                item = event.kv if name == "aetcd" else event
                assert item.key
                assert item.value


def _compare_clients(ours: str, theirs: str, port: int, rounds: int) -> None:
    runs: dict[str, list[Throughputs]] = {ours: [], theirs: []}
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
    parser = argparse.ArgumentParser(prog="python -m benchmarks.client", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--client", help=argparse.SUPPRESS)
    parser.add_argument("--port", type=int, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.client:
        throughputs: Throughputs = {}
        if arguments.client in ("Client", "pyetcd"):
            _benchmark_sync_client(arguments.client, arguments.port, throughputs)
        else:
            asyncio.run(_benchmark_async_client(arguments.client, arguments.port, throughputs))
        print(json.dumps(throughputs))
        return
    with rusd.testing.server() as member, member.client() as db:
        for _ in range(_EVENT_COUNT // 10):
            db.txn(success=[Put(f"w/{number}", _VALUE) for number in range(10)])
        print("| clients | workload | ours, per s | theirs, per s | ratio | ratio per CPU second |")
        _compare_clients("Client", "pyetcd", member.port, arguments.rounds)
        _compare_clients("AsyncClient", "aetcd", member.port, arguments.rounds)


if __name__ == "__main__":
    main()
