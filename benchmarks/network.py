"""Benchmarks three members with a round trip between them, as across zones or regions."""

import statistics

from benchmarks import requests
from benchmarks.load import read_durations_ms
from benchmarks.testbed import BenchmarkTestbed, Workload, WorkloadGroup
from benchmarks.three_members import MemberSelector, member_workload, saturated_puts
from benchmarks.workloads import put_one_key
from tests.support.latency import delayed_peer_link

_PUT = "/etcdserverpb.KV/Put"
_RANGE = "/etcdserverpb.KV/Range"
_REQUESTS_PER_S = 500


def median_latency_ms(
    testbed: BenchmarkTestbed, port: int, path: str, body: bytes, rate: int
) -> float:
    """Returns the p50 latency of requests that are sent at `rate` per second."""
    file = testbed.generators.directory / "paced"
    seconds = testbed.sizes.paced_seconds
    options = ("--seconds", str(seconds), "--warm-up", str(seconds / 6), "--records", file)
    testbed.generators.open_loop(port, path, body, 8, rate, *options)
    return statistics.median(read_durations_ms(file))


def _paced(name: str, select_member: MemberSelector, path: str, body: bytes) -> Workload:
    return member_workload(
        name,
        select_member,
        lambda testbed, port: median_latency_ms(testbed, port, path, body, _REQUESTS_PER_S),
    )


def _group(round_trip_ms: int, max_rounds: int) -> WorkloadGroup:
    def delay_links(testbed: BenchmarkTestbed) -> None:
        for member in testbed.members:
            testbed.resources.enter_context(delayed_peer_link(member, round_trip_ms / 1e3))

    name = f"rtt{round_trip_ms}"
    get = requests.get("one", 0)
    leader = BenchmarkTestbed.leader
    follower = BenchmarkTestbed.follower
    return WorkloadGroup(
        name,
        put_one_key,
        (
            _paced(f"{name}-put", leader, _PUT, requests.put(name, value=requests.RANDOM_VALUE)),
            _paced(f"{name}-get-leader", leader, _RANGE, get),
            _paced(f"{name}-get-follower", follower, _RANGE, get),
            saturated_puts(f"{name}-saturated", leader, 64, 32, requests.RANDOM_VALUE),
        ),
        members=3,
        configure=delay_links,
        rounds=lambda sizes: min(sizes.rounds, max_rounds),
    )


GROUPS: tuple[WorkloadGroup, ...] = (_group(2, max_rounds=3), _group(30, max_rounds=1))
