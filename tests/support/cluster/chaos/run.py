"""The phases of the chaos test, and the checks that every run has."""

import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from random import Random

import grpc

from rusd.pb import rpc_pb2 as rpc
from tests.support.cluster.calls import call_member, wait_hashes_agree
from tests.support.cluster.chaos.faults import AvailabilityTracker, ChaosFaults, ProcessSupervisor
from tests.support.cluster.chaos.load import ChaosLoad
from tests.support.cluster.machines import Machines
from tests.support.members import Cluster, wait_for

HEALTHY_TIMEOUT_S = 120.0
"""The cluster must be fully healthy this soon after the last fault."""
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
            if [each.isLearner for each in listed.members] != [False] * 3:
                return f"{member.name} lists {len(listed.members)} members: {listed.members}"
    except grpc.RpcError as error:
        return f"{member.name}: {error.code().name} {error.details()}"
    return ""


def run_chaos(
    machines: Machines,
    seed: int,
    minutes: float,
    fault_names: list[str],
    report: Callable[[str], None],
) -> list[str]:
    """Runs the load with random faults for `minutes`, and returns the violated guarantees."""
    cluster, random = machines.cluster, Random(seed)
    for member in cluster.members:
        member.flags = FLAGS
    cluster.start()
    supervisor, load = ProcessSupervisor(cluster), ChaosLoad(cluster, seed)
    availability = AvailabilityTracker()
    injector = ChaosFaults(machines, supervisor, availability, random)
    begin = time.monotonic()
    injected: Counter[str] = Counter()
    try:
        while time.monotonic() < begin + 60 * minutes:
            member, name = random.choice(cluster.members), random.choice(fault_names)
            since = time.monotonic()
            getattr(injector, name)(member)
            time.sleep(random.uniform(5, 20))  # time until the next fault
            injected[name] += 1
            silent = _seconds_without_writes(load, since, time.monotonic())
            without_quorum = sum(not availability.has_quorum(second) for second in silent)
            report(
                f"{since - begin:5.0f} s: {name} {member.name}, {len(silent)} s without a write, "
                f"{without_quorum} of them without a quorum"
            )
        end = time.monotonic()
        with suppress(TimeoutError):
            wait_for(lambda: not health_problem(cluster), HEALTHY_TIMEOUT_S, "a healthy cluster")
        problem = health_problem(cluster)
    finally:
        load.stop()
        supervisor.stop()
    report(f"faults: {dict(injected)}; restarts: {dict(supervisor.restarts)}")
    report(f"{load.acknowledged} writes, {load.errors} client errors")
    seconds = _whole_seconds(begin, end)
    counted = [second for second in seconds if availability.has_quorum(second)]
    availability_percent = 100 * len(load.seconds_with_writes.intersection(counted)) / len(counted)
    report(
        f"writes in {availability_percent:.2f} % of {len(counted)} seconds with a quorum, and in "
        f"{100 * len(load.seconds_with_writes.intersection(seconds)) / len(seconds):.2f} % of all "
        f"{len(seconds)}; {len(load.violations)} guarantees violated"
    )
    violations = list(load.violations)
    if availability_percent < MIN_AVAILABILITY_PERCENT:
        violations.insert(
            0, f"writes in less than {MIN_AVAILABILITY_PERCENT} % of the seconds with a quorum"
        )
    if problem:
        violations.insert(0, f"not healthy after {HEALTHY_TIMEOUT_S:.0f} s: {problem}")
    else:
        wait_hashes_agree(cluster)
    return violations


def _whole_seconds(begin: float, end: float) -> range:
    """Returns the complete seconds between two monotonic times."""
    return range(int(begin) + 1, int(end))


def _seconds_without_writes(load: ChaosLoad, begin: float, end: float) -> list[int]:
    return [
        second for second in _whole_seconds(begin, end) if second not in load.seconds_with_writes
    ]
