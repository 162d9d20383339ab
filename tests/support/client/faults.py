"""Checks the client's guarantees on three real members that are killed, frozen, partitioned and
compacted: `python -m tests.support.client.faults --minutes 10`. It needs network namespaces.

* Eight processes increment a counter under a lock, with fenced writes. It must end between the
  acknowledged increments and those plus the unknown outcomes.
* The validity intervals of lock holders, and of elected leaders, must never overlap.
* A semaphore never has more holders than permits. Half of its users reuse a session.
* A writer never holds a read-write lock beside a reader or another writer.
* Each item of a queue is acknowledged exactly once, although consumers are also killed.
* Watchers must see every revision once and in order, and a cache must end equal to the store.

Client processes are paused too, beyond their TTL. Half of them use `AsyncClient`.
"""

import argparse
import json
import multiprocessing
import os
import signal
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import accumulate, combinations
from pathlib import Path
from random import Random
from typing import Any, Final

from rusd.client import (
    AsyncClient,
    Client,
    CompactedError,
    Event,
    Leadership,
    Lock,
    OutcomeUnknownError,
    Put,
    Semaphore,
    Session,
    SessionLostError,
    UnavailableError,
    Watch,
)
from rusd.client.cache import RangeFollower
from rusd.client.session import now
from tests.support.client.bridge import LoopThread
from tests.support.cluster.chaos.history import LockHold, lock_problems
from tests.support.cluster.machines import Machines
from tests.support.members import Member, rusd_command, wait_for

_TTL_S: Final = 4
_PERMITS: Final = 2
_TIMEOUT_S: Final = 120.0
_FAULTS: Final = ("kill", "freeze", "partition", "isolate", "kill-two", "kill-all", "restart")


def _connect(endpoints: list[str], number: int) -> Client:
    """Creates a client. Clients start at different members, and every second one uses asyncio."""
    rotated = endpoints[number % 3 :] + endpoints[: number % 3]
    client: Client = LoopThread().wrap(AsyncClient(rotated)) if number % 2 else Client(rotated)
    return client


class _ClientWorker:
    """One client process. It runs until the file "stop" appears, then writes its report to
    a file.
    """

    def __init__(self, endpoints: list[str], directory: Path, number: int, seed: int) -> None:
        self.db = _connect(endpoints, number)
        self.random = Random(seed + number)
        self.directory = directory
        self.number = number
        self.counts: Counter[str] = Counter()
        self.intervals: list[tuple[float, float, int]] = []
        """The start and end of each interval in which a lock claimed to be valid, and its fencing
        token.
        """
        self.writers: list[int] = []
        """The tokens of the intervals in which this process held a write lock."""
        self.produced: list[str] = []
        self.items: list[tuple[str, str, int]] = []

    def is_stopped(self) -> bool:
        return (self.directory / "stop").exists()

    def _acquire_repeatedly(
        self,
        create: Callable[[], Lock | Leadership | Semaphore],
        work: Callable[[Any, Callable[[], None]], None],
    ) -> None:
        while not self.is_stopped():
            try:
                with create() as held, self._record_validity(held) as sample:
                    work(held, sample)
            except (SessionLostError, UnavailableError, OutcomeUnknownError) as error:
                self.counts[type(error).__name__] += 1

    @contextmanager
    def _record_validity(self, held: Lock | Leadership | Semaphore) -> Iterator[Callable[[], None]]:
        start = now()
        valid_until = []

        def sample() -> None:
            checked_at = now()
            if remaining := held.remaining:
                valid_until.append(checked_at + remaining)

        try:
            sample()
            yield sample
        finally:
            sample()
            if valid_until:
                self.intervals.append((start, min(max(valid_until), now()), held.token))

    def increment(self) -> None:
        def work(held: Lock, sample: Callable[[], None]) -> None:
            item = self.db.get("counter")
            time.sleep(self.random.uniform(0, 0.2))  # where a pause makes the value stale
            sample()
            put = Put("counter", str(int(item.value if item else 0) + 1))
            try:
                is_applied = self.db.txn([held.is_owner], [put])
            except OutcomeUnknownError:
                self.counts["unknown"] += 1
            else:
                self.counts["acknowledged" if is_applied else "fenced"] += 1

        self._acquire_repeatedly(lambda: self.db.lock("lock", _TTL_S), work)

    def campaign(self) -> None:
        def lead(held: Leadership, sample: Callable[[], None]) -> None:
            self.counts["terms"] += 1
            self._hold(held, sample, 100)

        self._acquire_repeatedly(
            lambda: self.db.election("leader", _TTL_S).campaign(str(self.number)), lead
        )

    def share(self) -> None:
        session: Session | None = None

        def create() -> Semaphore:
            nonlocal session
            if self.number % 4 < 2 and not (session and session.is_valid):
                session = self.db.session(_TTL_S)
            return self.db.semaphore("permits", _PERMITS, _TTL_S, session=session)

        self._acquire_repeatedly(create, lambda held, sample: self._hold(held, sample, 15))

    def read_or_write(self) -> None:
        lock = self.db.read_write_lock("shared", _TTL_S)
        is_writer = False

        def create() -> Lock:
            nonlocal is_writer
            is_writer = self.random.random() < 0.3
            return lock.write() if is_writer else lock.read()

        def work(held: Lock, sample: Callable[[], None]) -> None:
            self.writers += [held.token] * is_writer
            self._hold(held, sample, 8)

        self._acquire_repeatedly(create, work)

    def produce(self) -> None:
        while not self.is_stopped():
            with suppress(UnavailableError, OutcomeUnknownError):
                self.produced.append(self.db.queue("jobs").put(""))
            time.sleep(0.2)

    def consume(self) -> None:
        session: Session | None = None
        while True:
            try:
                if self.number % 4 < 2 and not (session and session.is_valid):
                    session = self.db.session(_TTL_S)
                queue = self.db.queue("jobs", _TTL_S, session=session)
                if self.is_stopped() and not queue.size():
                    return
                with queue.claim(timeout=1) as claim:
                    time.sleep(self.random.uniform(0, 0.3))
                    self.counts["redeliveries"] += claim.deliveries > 1
                    claim.ack(success=[Put(f"done/{claim.id}", "")])
            except (SessionLostError, UnavailableError, OutcomeUnknownError, TimeoutError) as error:
                self.counts[type(error).__name__] += 1

    def _hold(
        self, held: Lock | Leadership | Semaphore, sample: Callable[[], None], steps: int
    ) -> None:
        for _ in range(self.random.randrange(1, steps)):
            sample()
            if self.is_stopped() or held.wait_lost(0.1):
                return

    def follow(self) -> None:
        load = RangeFollower.load

        async def counted(follower: RangeFollower, timeout: float | None) -> None:
            await load(follower, timeout)
            self.counts["listings"] += 1

        RangeFollower.load = counted
        with self.db.cache("", timeout=_TIMEOUT_S) as cache:
            final = self.directory / "final"
            wait_for(final.exists, float("inf"), "the final revision")
            assert cache.wait_for_revision(int(final.read_text()), _TIMEOUT_S)
            self.items = _as_tuples(cache.snapshot())


def _as_tuples(items: Any) -> list[tuple[str, str, int]]:
    return [(each.key.decode(), each.value.decode(), each.mod_revision) for each in items]


def _run_worker(role: str, endpoints: list[str], directory: Path, number: int, seed: int) -> None:
    worker = _ClientWorker(endpoints, directory, number, seed)
    with worker.db:
        getattr(worker, role)()
    report = {"counts": worker.counts, "intervals": worker.intervals, "items": worker.items}
    report |= {"writers": worker.writers, "produced": worker.produced}
    (directory / f"{number}.json").write_text(json.dumps(report))


def _collect_events(watch: Watch, events: list[Event]) -> None:
    for event in watch:
        events.append(event)


def _inject_fault(fault: str, machines: Machines, victim: Member, other: Member) -> None:
    assert machines.network is not None
    match fault:
        case "kill":
            victim.kill()
        case "restart":
            victim.stop()
        case "freeze":
            victim.pause()
        case "partition":  # clients still reach it
            machines.network.partition(machines.hosts[victim], machines.peer_hosts(victim))
        case "isolate":
            machines.network.partition(machines.hosts[victim], [0, *machines.peer_hosts(victim)])
        case "kill-two":
            victim.kill()
            other.kill()
        case "kill-all":
            for member in machines.cluster.members:
                member.kill()


def _check_intervals(name: str, reports: list[dict[str, Any]]) -> None:
    holds = [LockHold(*each) for report in reports for each in report["intervals"]]
    problems = list(lock_problems(holds))
    assert not problems, f"{name}: {problems}"
    print(f"{len(holds)} {name}: no overlap, increasing tokens")


def _check_permits(reports: list[dict[str, Any]]) -> None:
    intervals = [each for report in reports for each in report["intervals"]]
    steps = sorted(step for start, end, _ in intervals for step in ((start, 1), (end, -1)))
    most = max(accumulate(change for _, change in steps))
    assert most == _PERMITS, f"the semaphore had up to {most} holders for {_PERMITS} permits"
    print(f"{len(intervals)} semaphore holders: at most {most} at once")


def _check_writers(reports: list[dict[str, Any]]) -> None:
    intervals = sorted(each for report in reports for each in report["intervals"])
    writers = {token for report in reports for token in report["writers"]}
    overlaps = [(a[2], b[2]) for a, b in combinations(intervals, 2) if b[0] < a[1]]
    assert writers, "no writer"
    assert overlaps, "readers never shared the lock"
    assert not [pair for pair in overlaps if writers.intersection(pair)], "a writer was not alone"
    print(f"{len(writers)} writers: each alone; {len(overlaps)} pairs of readers overlapped")


def _check_queue(reports: list[dict[str, Any]], events: list[Event]) -> None:
    def count(prefix: bytes) -> Counter[str]:
        puts = (x.key for x in events if x.type == "PUT" and x.key.startswith(prefix))
        return Counter(key.removeprefix(prefix).decode() for key in puts)

    added = count(b"jobs/.items/")
    assert added, "no item"
    assert added.keys() >= {each for report in reports for each in report["produced"]}
    assert count(b"done/") == Counter(set(added)) == added, "an item was lost or repeated"
    print(f"{len(added)} items: each acknowledged exactly once")


def _check_events(logs: list[list[Event]], final: int) -> None:
    for events in logs:
        revisions = [each.revision for each in events if each.revision <= final]
        assert revisions == sorted(revisions), "events are out of order"
        assert sorted(set(revisions)) == list(range(2, final + 1)), "a revision is missing"
        assert len({(each.revision, each.key) for each in events}) == len(events), "a duplicate"
        assert events[: len(revisions)] == logs[0][: len(revisions)], "watchers disagree"
    counted = [int(each.value) for each in logs[0] if each.key == b"counter"]
    assert counted == list(range(1, len(counted) + 1)), "an increment was lost or repeated"
    print(f"{len(logs)} watchers: each saw revisions 2 to {final} once and in order")


def run(command: tuple[str, ...], minutes: float, seed: int, directory: Path) -> None:
    random = Random(seed)
    faults = Counter[str]()
    with ExitStack() as stack:
        machines = stack.enter_context(closing(Machines(command, directory, seed, network=True)))
        cluster = machines.cluster.start()
        assert machines.network is not None
        endpoints = [member.endpoint for member in cluster.members]
        threads = stack.enter_context(ThreadPoolExecutor())
        clients = [stack.enter_context(_connect(endpoints, number)) for number in range(3)]
        db = clients[0]
        watches = [each.watch("", prefix=True, start_revision=2) for each in clients]
        logs: list[list[Event]] = [[] for _ in watches]
        collecting = [
            threads.submit(_collect_events, *each) for each in zip(watches, logs, strict=True)
        ]
        roles = ["increment"] * 8 + ["campaign"] * 3 + ["share"] * 4
        roles += ["read_or_write"] * 3 + ["produce"] + ["consume"] * 3 + ["follow"] * 2
        context = multiprocessing.get_context("spawn")
        workers = [
            context.Process(target=_run_worker, args=(role, endpoints, directory, number, seed))
            for number, role in enumerate(roles)
        ]
        for worker in workers:
            worker.start()
            stack.callback(worker.kill)

        def await_increments() -> None:
            known = len(logs[0])
            wait_for(
                lambda: (
                    sum(each.key == b"counter" for each in logs[0][known:]) >= 15
                    or any(each.done() for each in collecting)
                ),
                _TIMEOUT_S,
                "increments",
            )
            for each in collecting:
                assert not each.done(), each.exception()
            assert all(each.is_alive() for each in workers), "a client process has failed"

        end = time.monotonic() + 60 * minutes
        while (unused := [x for x in _FAULTS if x not in faults]) or time.monotonic() < end:
            await_increments()
            index = random.choice([n for n, role in enumerate(roles) if role == "consume"])
            workers[index].kill()
            arguments = "consume", endpoints, directory, index, seed
            workers[index] = context.Process(target=_run_worker, args=arguments)
            workers[index].start()
            stack.callback(workers[index].kill)
            fault = random.choice(unused or _FAULTS)
            leader = cluster.leader()
            victim = random.choice([leader, *cluster.members])
            other = random.choice([each for each in cluster.members if each is not victim])
            paused = [each.pid or 0 for each in workers if random.random() < 0.3]
            seconds = random.uniform(0.5, 2.5 * _TTL_S)
            role = "leader" if victim is leader else "follower"
            print(
                f"{fault} {victim.name} ({role}) for {seconds:.1f} s; {len(paused)} clients pause"
            )
            faults[fault] += 1
            for pid in paused:
                os.kill(pid, signal.SIGSTOP)
            _inject_fault(fault, machines, victim, other)
            time.sleep(seconds)
            if fault == "freeze":
                victim.resume()
            machines.network.heal()
            cluster.start()
            # Compact up to the slowest watcher. Paused caches and lock waiters fall behind that.
            with suppress(CompactedError, OutcomeUnknownError, UnavailableError):
                db.compact(min(log[-1].revision for log in logs if log))
            for pid in paused:
                os.kill(pid, signal.SIGCONT)
        await_increments()

        (directory / "stop").touch()
        for worker in workers[:-2]:
            worker.join(_TIMEOUT_S)
        wait_for(lambda: not db.leases(), _TIMEOUT_S, "the last leases to expire")
        final = db.put("final", "").revision
        (directory / "final.new").write_text(str(final))
        (directory / "final.new").rename(directory / "final")
        for worker in workers:
            worker.join(_TIMEOUT_S)
            assert worker.exitcode == 0, "a client process has failed"
        wait_for(lambda: all(log[-1].revision >= final for log in logs), _TIMEOUT_S, "the watchers")
        stored = _as_tuples(db.get_prefix(""))

    reports = [json.loads((directory / f"{n}.json").read_text()) for n in range(len(roles))]
    counts = sum((Counter(each["counts"]) for each in reports), Counter[str]())
    print(f"faults: {dict(faults)}\nclients: {dict(counts)}")
    counter = next(int(value) for key, value, _ in stored if key == "counter")
    low = counts["acknowledged"]
    high = counts["acknowledged"] + counts["unknown"]
    assert low <= counter <= high, f"the counter is {counter}, not between {low} and {high}"
    print(f"counter: {low} <= {counter} <= {high}")
    _check_intervals("lock holders", reports[:8])
    _check_intervals("leaders", reports[8:11])
    _check_permits(reports[11:15])
    _check_writers(reports[15:18])
    _check_queue(reports, logs[0])
    _check_events(logs, final)
    for report in reports[-2:]:
        assert list(map(tuple, report["items"])) == stored, "a cache differs from the store"
    print("2 caches: equal to the store")


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m tests.support.client.faults", description=__doc__
    )
    parser.add_argument("--minutes", type=float, default=10)
    parser.add_argument("--seed", type=int, default=int(time.time()))
    parser.add_argument("--etcd", metavar="PROGRAM", help="run this etcd instead of rusd")
    arguments = parser.parse_args()
    print(f"seed {arguments.seed}", flush=True)
    command = (arguments.etcd,) if arguments.etcd else rusd_command()
    with tempfile.TemporaryDirectory(prefix="rusd-client-faults-") as directory:
        run(command, arguments.minutes, arguments.seed, Path(directory))


if __name__ == "__main__":
    main()
