"""The phases of the chaos test, and the checks that every run has."""

import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from random import Random

import grpc

from rusd.pb import rpc_pb2 as rpc
from tests.support.cluster.calls import call_member, wait_hashes_agree
from tests.support.cluster.chaos.faults import AvailabilityTracker, ChaosFaults, ProcessSupervisor
from tests.support.cluster.chaos.load import ChaosLoad
from tests.support.cluster.machines import Machines
from tests.support.members import Cluster, wait_for

_MAX_PROBLEMS_PER_CHECK = 5
_MAX_PROBLEM_CHARACTERS = 1000
MIN_AVAILABILITY_PERCENT = 99.9
"""The required percentage of seconds with an acknowledged write."""
FLAGS = (
    *("--quota-backend-bytes", str(48 << 20)),
    *("--auto-compaction-mode", "periodic", "--auto-compaction-retention", "10s"),
)


def health_problem(cluster: Cluster) -> str:
    """Describes what is wrong with a cluster. Returns "" if three voters serve and there is no
    alarm.
    """
    try:
        for member in cluster.members:
            status = call_member(member, rpc.StatusRequest(), rpc.StatusResponse)
            if status.errors or status.isLearner:
                return f"{member.name}: {list(status.errors) or 'a learner'}"
            listed = call_member(
                member, rpc.MemberListRequest(linearizable=True), rpc.MemberListResponse
            )
            if [each.isLearner for each in listed.members if not each.isReadReplica] != [False] * 3:
                return f"{member.name} lists {len(listed.members)} members: {listed.members}"
    except grpc.RpcError as error:
        return f"{member.name}: {error.code().name} {error.details()}"
    return ""


class CheckList:
    """Runs checks, and collects the problems that they find."""

    def __init__(self) -> None:
        self.failures: list[str] = []
        self._started_at = time.monotonic()

    def report(self, text: str) -> None:
        """Prints progress, with the time of day in UTC as in the members' logs."""
        elapsed_s = time.monotonic() - self._started_at
        clock = time.strftime("%T", time.gmtime())
        print(f"{clock} {elapsed_s:5.0f} s: {text}", flush=True)

    def check(self, name: str, find_problems: Callable[[], Iterable[str] | None]) -> None:
        """Runs a check or an operation. An exception is a problem too, and stops no later check."""
        problems: list[str] = []
        try:
            problems.extend(find_problems() or ())
        except Exception as error:
            traceback.print_exception(error)
            problems.insert(0, f"{type(error).__name__}: {error}")
        self.report(f"FAILED: {name} ({len(problems)} problems)" if problems else f"ok: {name}")
        for problem in problems[:_MAX_PROBLEMS_PER_CHECK]:
            self.failures.append(f"{name}: {' '.join(problem.split())[:_MAX_PROBLEM_CHARACTERS]}")


class ChaosRun(CheckList):
    """One run of the load with random faults. `AllFeaturesRun` extends each of its phases."""

    return_timeout_s = 30.0
    """A machine counts as available at most this long after a fault, even if its disk was wiped."""
    healthy_timeout_s = 120.0
    """The cluster must be fully healthy this soon after the last fault."""

    def __init__(
        self,
        machines: Machines,
        seed: int,
        minutes: float,
        fault_names: Sequence[str],
        load: ChaosLoad,
    ) -> None:
        super().__init__()
        self._cluster = machines.cluster
        self._random = Random(seed)
        self._load = load
        self._minutes = minutes
        self._fault_names = fault_names
        self._supervisor = ProcessSupervisor(list(machines.hosts))
        self._availability = AvailabilityTracker(self._cluster.members, self.return_timeout_s)
        self._faults = ChaosFaults(machines, self._supervisor, self._availability, self._random)
        self._faults_ended_at = 0.0

    def run(self) -> list[str]:
        """Runs all phases, and returns the violated guarantees."""
        with ExitStack() as stack:
            self._start(stack)
            for part in (self._supervisor, self._load):
                part.start()
                stack.callback(part.stop)
            begin = time.monotonic()
            self.check("faults", lambda: self._inject_faults(begin + 60 * self._minutes))
            self._faults_ended_at = time.monotonic()
            self._finish_under_load()
            self._load.stop()
            self.check("availability", lambda: self._check_availability(begin))
            self._check_final_state()
        return self.failures

    def _start(self, _stack: ExitStack, /) -> None:
        for member in self._cluster.members:
            member.flags = FLAGS
        self._cluster.start()

    def _inject_faults(self, until: float) -> None:
        injected = Counter[str]()
        names = self._fault_names
        deck: list[str] = []  # every fault occurs once before any is repeated, even in a short run
        while (since := time.monotonic()) < until or injected.total() < len(names):
            deck = deck or self._random.sample(names, len(names))
            name = deck.pop()
            victim = self._inject_fault(name)
            time.sleep(self._random.uniform(5, 20))  # time until the next fault
            injected[name] += 1
            silent = _seconds_without_writes(self._load, since, time.monotonic())
            without_quorum = sum(not self._availability.has_quorum(second) for second in silent)
            self.report(
                f"{name} {victim}, {len(silent)} s without a write, {without_quorum} of them "
                f"without a quorum; {self._load.acknowledged} writes so far"
            )
            self._after_fault()
        self.report(f"faults: {dict(injected)}; restarts: {dict(self._supervisor.restarts)}")

    def _inject_fault(self, name: str) -> str:
        """Injects a fault into a random member until it is over. Returns the member's name."""
        member = self._random.choice(self._cluster.members)
        getattr(self._faults, name)(member)
        return member.name

    def _after_fault(self) -> None:
        """Runs between two faults. No operator intervenes in this run."""

    def _finish_under_load(self) -> None:
        self.check("three voters serve without an alarm", self._await_health)

    def _await_health(self) -> None:
        cluster = self._cluster
        timeout_s = self.healthy_timeout_s
        try:
            wait_for(lambda: not health_problem(cluster), timeout_s, "health", interval_s=1.0)
        except TimeoutError as error:
            raise TimeoutError(f"{error}: {health_problem(cluster)}") from None

    def _check_availability(self, begin: float) -> Iterator[str]:
        seconds = _whole_seconds(begin, self._faults_ended_at)
        counted = [second for second in seconds if self._availability.has_quorum(second)]
        self.report(f"{self._load.acknowledged} writes, {self._load.errors} client errors")
        self.report(
            f"writes in {self._percent_with_writes(counted):.2f} % of {len(counted)} seconds with "
            f"a quorum, and in {self._percent_with_writes(seconds):.2f} % of all {len(seconds)}"
        )
        if not self._percent_with_writes(counted):
            yield "no write was acknowledged during the faults"
        yield from self._availability_problems(counted)

    def _percent_with_writes(self, seconds: Sequence[int]) -> float:
        return 100 * len(self._load.seconds_with_writes.intersection(seconds)) / len(seconds)

    def _availability_problems(self, seconds: list[int]) -> Iterator[str]:
        """Checks the seconds in which a quorum of machines was available."""
        required = [each for each in seconds if each not in self._availability.failover_seconds]
        if self._percent_with_writes(required) < MIN_AVAILABILITY_PERCENT:
            silent = sorted(set(required) - self._load.seconds_with_writes)
            times = ", ".join(f"{second - self._started_at:.1f}" for second in silent)
            yield f"no write, despite a quorum and no failover, in the seconds starting at {times}"

    def _check_final_state(self) -> None:
        self.check("no client lost a write or a lease", lambda: self._load.violations)
        self.check("the voters' hashes agree", self._compare_hashes)

    def _compare_hashes(self) -> None:
        wait_hashes_agree(self._cluster)


def _whole_seconds(begin: float, end: float) -> range:
    """Returns the complete seconds between two monotonic times."""
    return range(int(begin) + 1, int(end))


def _seconds_without_writes(load: ChaosLoad, begin: float, end: float) -> list[int]:
    return [
        second for second in _whole_seconds(begin, end) if second not in load.seconds_with_writes
    ]
