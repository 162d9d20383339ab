"""Measures costs beside the request path: `python -m benchmarks.overheads etcd COMMIT DIR`.

The costs are those of a restart, of idle members, of one more waiter or permission in a crowd, and
the longest wait while the keyspace grows. Each argument is `etcd`, or a version of rusd as in
`benchmarks.versions`. The servers alternate in each round, each time as new members. `--publish`
writes the table into docs/benchmarks.md.
"""

import argparse
import datetime
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import count, product
from pathlib import Path
from typing import Final

import psutil

from benchmarks import requests
from benchmarks.everyday import cpu_meter
from benchmarks.load import LoadError, LoadGenerators
from benchmarks.machine import description, threads
from benchmarks.report import publish_section
from benchmarks.tables import markdown_table
from benchmarks.versions import command, event_loop_cpu_seconds, resolve_version
from rusd.client import Client
from rusd.pb import auth_pb2
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.ranges import prefix_end
from rusd.testing.process_cluster import ProcessCluster
from tests.support.certificates import Certificates
from tests.support.members import Cluster, Member
from tests.support.methods import UNARY_METHODS

_ROOT: Final = Path(__file__).parents[1]
_FLAGS: Final = ("--quota-backend-bytes", str(8 << 30))
_SETTLE_S: Final = 2.0
_SAMPLES: Final = 30
"""The waiters or grants over which the cost of one more is averaged."""
_PERMITS: Final = 10
_PUTS_PER_TXN: Final = 100
_WAITER_TIMEOUT_S: Final = 0.05
"""How long a measured waiter stays in the queue: long enough to begin its watch."""

Figures = Iterator[tuple[str, float]]


@dataclass(frozen=True, slots=True)
class Trial:
    """One server in one round, with an empty directory."""

    server: str
    command: Sequence[str]
    directory: Path
    arguments: argparse.Namespace

    @contextmanager
    def member(self) -> Iterator[Member]:
        """Yields a new member, once the work of its start has ended."""
        with closing(Member(self.command, self.directory, _FLAGS)) as member:
            member.start()
            time.sleep(_SETTLE_S)
            yield member


def _restart(trial: Trial) -> Figures:
    with trial.member() as member:
        member.stop()
        member.start()
        yield "restart of an empty member, CPU ms", 1e3 * sum(x for _, _, x in threads(member.pid))


def _idle(trial: Trial) -> Figures:
    certificates = Certificates.generate(trial.directory / "certificates")
    seconds = trial.arguments.seconds
    with closing(Cluster(trial.command, trial.directory, certificates=certificates)) as cluster:
        cluster.start()
        time.sleep(_SETTLE_S)
        sleeps = _count_sleeps(cluster)
        meter = cpu_meter(cluster)
        time.sleep(seconds)
        yield "three idle members, CPU ms per second", 1e3 * meter() / seconds
        yield "three idle members, wake-ups per second", (_count_sleeps(cluster) - sleeps) / seconds


def _count_sleeps(cluster: Cluster) -> int:
    return sum(
        psutil.Process(thread).num_ctx_switches().voluntary
        for member in cluster.members
        for thread, _, _ in threads(member.pid)
    )


def _growth(
    trial: Trial, member: Member, title: str, prepare: Callable[[int], Callable[[], object]]
) -> Figures:
    """Yields the member's CPU time for one step at each size, and their ratio. `prepare` builds a
    crowd of a size, and returns the step.
    """
    costs = []
    for size in (trial.arguments.crowd // 10, trial.arguments.crowd):
        step = prepare(size)
        step()
        cluster = ProcessCluster([member])
        meter = cpu_meter(cluster)
        started_at = time.monotonic()
        for _ in range(_SAMPLES):
            step()
        elapsed_s = time.monotonic() - started_at
        used_s = meter()
        # What the member uses anyway in that time would hide the growth.
        meter = cpu_meter(cluster)
        time.sleep(elapsed_s)
        costs.append(1e3 * (used_s - meter()) / _SAMPLES)
        yield f"{title} at {size:,}, CPU ms", costs[-1]
    yield f"{title}, ratio", costs[1] / costs[0]


def _waiters(trial: Trial) -> Figures:
    with (
        trial.member() as member,
        Client(member.endpoint) as client,
        client.session(ttl=3600) as session,
    ):

        def prepare(permits: int, size: int) -> Callable[[], object]:
            name = f"crowd-{permits}-{size}"
            value = f"permits={permits}" if permits > 1 else ""
            with ThreadPoolExecutor(16) as pool:
                # As with real waiters, each key has a create revision of its own.
                list(pool.map(lambda each: client.put(f"{name}/{each:016x}", value), range(size)))

            def wait() -> None:
                waiter = (
                    client.semaphore(name, permits, session=session)
                    if permits > 1
                    else client.lock(name, session=session)
                )
                if waiter.acquire(timeout=_WAITER_TIMEOUT_S):
                    raise RuntimeError(f"a crowd of {size} is too small to block a waiter")

            return wait

        for kind, permits in (("lock", 1), ("semaphore", _PERMITS)):
            title = f"a waiter joins and leaves a {kind}"
            yield from _growth(trial, member, title, partial(prepare, permits))


def _grants(trial: Trial) -> Figures:
    with trial.member() as member, member.channel() as channel:
        add = UNARY_METHODS[rpc.AuthRoleAddRequest].bind(channel)
        grant = UNARY_METHODS[rpc.AuthRoleGrantPermissionRequest].bind(channel)
        numbers = count()

        def prepare(size: int) -> Callable[[], object]:
            name = f"role-{size}"
            add(rpc.AuthRoleAddRequest(name=name))

            def grant_next(_: object = None) -> None:
                key = b"/tenants/%08d/" % next(numbers)
                permission = auth_pb2.Permission(key=key, range_end=prefix_end(key))
                grant(rpc.AuthRoleGrantPermissionRequest(name=name, perm=permission))

            with ThreadPoolExecutor(16) as pool:
                list(pool.map(grant_next, range(size)))
            return grant_next

        yield from _growth(trial, member, "one more grant for a role", prepare)


def _new_keys_txn(prefix: str) -> bytes:
    # Random keys lie scattered in memory, which slows down any pass over all of them.
    put = rpc.PutRequest(key=requests.key(prefix, requests.RANDOM * 10), value=requests.VALUE)
    return requests.framed(rpc.TxnRequest(success=[rpc.RequestOp(request_put=put)] * _PUTS_PER_TXN))


def _fill(trial: Trial) -> Figures:
    """Reads one key again and again while one client writes new keys."""
    generators = LoadGenerators(trial.directory)
    request = rpc.RangeRequest(key=b"probe", serializable=True)
    longest_s = longest_cpu_s = 0.0
    stored = 0
    with trial.member() as member, member.channel() as channel, ThreadPoolExecutor(1) as pool:
        get = UNARY_METHODS[rpc.RangeRequest].bind(channel)
        get(request)
        for keys in sorted(trial.arguments.keys):
            load = (member.port, "/etcdserverpb.KV/Txn", _new_keys_txn(f"fill{keys}"), 1, 1)
            txns = (keys - stored) // _PUTS_PER_TXN
            filling = pool.submit(generators.closed_loop, *load, count=txns)
            cpu_s = event_loop_cpu_seconds(member)
            while not filling.done():
                started_at = time.monotonic()
                get(request)
                longest_s = max(longest_s, time.monotonic() - started_at)
                before_s = cpu_s
                cpu_s = event_loop_cpu_seconds(member)
                longest_cpu_s = max(longest_cpu_s, cpu_s - before_s)
            filling.result()
            stored = get(rpc.RangeRequest(key=b"\0", range_end=b"\0", count_only=True)).count
            if stored != keys - keys % _PUTS_PER_TXN:
                raise LoadError(f"the member has {stored} of {keys} keys")
            title = f"filling to {keys:,} keys"
            yield f"{title}, longest get, ms", 1e3 * longest_s
            # Other processes cannot raise this figure as easily. etcd has no event loop.
            if trial.server != "etcd":
                yield (
                    f"{title}, most CPU ms of the event loop between two gets",
                    1e3 * longest_cpu_s,
                )


_MEASUREMENTS: Final = {
    "restart": _restart,
    "idle": _idle,
    "waiters": _waiters,
    "grants": _grants,
    "fill": _fill,
}


def _command(server: str, scratch: Path) -> tuple[str, ...]:
    if server != "etcd":
        source, python = resolve_version(server, scratch)
        # pip does this too. Without bytecode, a restart would mostly measure Python's compiler.
        subprocess.run([python, "-m", "compileall", "-q", source / "rusd"], check=True)
        return command(source, python)
    directory = subprocess.check_output([_ROOT / "tests/fetch-etcd", "3.7"], text=True).strip()
    return (f"{directory}/etcd",)


def _heading(program: Sequence[str]) -> str:
    """Returns a server's name and version, such as "etcd 3.7.5"."""
    text = subprocess.check_output([*program, "--version"], text=True)
    name = text.partition("\n")[0].replace(" Version:", "")
    return f"{name}, interpreted" if "Compiled: no" in text else name


def _cell(values: Sequence[float]) -> str:
    """Returns the median and the range of the rounds, or a dash if there are none."""
    if not values:
        return "-"
    median = statistics.median(values)
    digits = 2 if median < 10 else 1 if median < 100 else 0
    spread = f" ({min(values):,.{digits}f} to {max(values):,.{digits}f})" if values[1:] else ""
    return f"{median:,.{digits}f}{spread}"


def main(argv: Sequence[str] | None = None) -> None:
    """Prints a table with the median and the range of each figure for each server."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.overheads", description=__doc__)
    parser.add_argument("servers", nargs="+", metavar="etcd|DIR[@PYTHON]|COMMIT")
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--only", action="append", choices=_MEASUREMENTS, help="repeatable")
    choice.add_argument("--publish", action="store_true", help="write docs/benchmarks.md")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=10.0, help="of being idle")
    parser.add_argument("--crowd", type=int, default=3000, help="compared with a tenth of it")
    parser.add_argument(
        "--keys",
        type=int,
        nargs="+",
        default=[1_000_000],
        help="to which a member is filled, in turn",
    )
    arguments = parser.parse_args(argv)
    found: dict[str, dict[str, list[float]]] = {}
    with tempfile.TemporaryDirectory() as scratch:
        commands = {
            server: _command(server, Path(scratch, f"commit{number}"))
            for number, server in enumerate(arguments.servers)
        }
        headings = [_heading(each) for each in commands.values()]
        machine = dict(description(Path(scratch), None))
        rounds = product(arguments.only or _MEASUREMENTS, range(arguments.rounds), commands)
        for name, number, server in rounds:
            if name == "fill" and number:
                continue  # A fill takes minutes, and its figure is already the worst of many.
            with tempfile.TemporaryDirectory(dir=scratch) as directory:
                trial = Trial(server, commands[server], Path(directory), arguments)
                for title, value in _MEASUREMENTS[name](trial):
                    print(f"{title}, {server}: {value:.2f}", file=sys.stderr)
                    found.setdefault(title, {}).setdefault(server, []).append(value)
    rows = [
        [title, *(_cell(by_server.get(server, ())) for server in commands)]
        for title, by_server in found.items()
    ]
    report = (
        f"{markdown_table(['cost', *headings], rows)}\n\n"
        f"Measured on {datetime.date.today()} at commit {machine['commit']}, in "
        f"{arguments.rounds} round{'s' * (arguments.rounds != 1)}, with one fill. Machine: "
        + "{processor}; {memory} of memory; {disk}; {Python}.".format_map(machine)
    )
    print(report)
    if arguments.publish:
        publish_section("overheads", report)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the members are killed
    main()
