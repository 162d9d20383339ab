"""Benchmarks a three-member cluster on one machine, with load on the leader or a follower."""

import statistics
import time
from collections.abc import Callable
from contextlib import suppress

import grpc

from rusd.pb import rpc_pb2 as rpc
from tests.bench import requests
from tests.bench.catch_up import catch_up, leave
from tests.bench.kubernetes import heartbeats
from tests.bench.load import LoadError
from tests.bench.testbed import STREAMS, Group, Site, Workload, nothing, one
from tests.bench.workloads import one_key, updates
from tests.members import Member, wait_for
from tests.methods import UNARY

_PUT = "/etcdserverpb.KV/Put"
_RANGE = "/etcdserverpb.KV/Range"
_ATTEMPTS = 3
_PATIENCE_SECONDS = 0.2
_FAILOVER_SECONDS = 60.0
_BULK_VALUE = requests.RANDOM * 8192

Aim = Callable[[Site], Member]


def _steady(measure: Callable[[Site], float]) -> Callable[[Site], float]:
    """Wraps a measurement so that it is repeated if the leader changes, as it may on a busy
    machine.
    """

    def measured(site: Site) -> float:
        for _ in range(_ATTEMPTS):
            leader = site.leader()
            figure = measure(site)
            if site.leader() is leader:
                return figure
        raise LoadError(f"the leader changed, {_ATTEMPTS} times")

    return measured


def _aimed(name: str, aim: Aim, measure: Callable[[Site, int], float]) -> Workload:
    """Returns a workload that sends its load to the port of the member that
    `select_member` picks.
    """
    return one(name, _steady(lambda site: measure(site, aim(site).port)))


def _puts(name: str, aim: Aim, connections: int, streams: int = STREAMS) -> Workload:
    return _aimed(
        name,
        aim,
        lambda site, port: (
            site.generators.closed(
                port, _PUT, requests.put(name), connections, streams, seconds=site.sizes.seconds
            ).rate
        ),
    )


def _ranges(name: str, aim: Aim, connections: int) -> Workload:
    body = requests.get("one", 0)
    return _aimed(
        name, aim, lambda site, port: site.repeat(_RANGE, body, connections, STREAMS, port)
    )


def _bulk(site: Site) -> None:
    """Writes 1 GB to a two-member cluster."""
    body = requests.put("bulk", value=_BULK_VALUE)
    leader = site.leader()
    counted = site.generators.closed(
        leader.port, _PUT, body, 8, STREAMS, count=site.sizes.bulk_keys
    )
    assert counted.calls == site.sizes.bulk_keys


def _everything(site: Site) -> rpc.RangeRequest:
    return rpc.RangeRequest(
        key=requests.key("bulk", 0),
        range_end=requests.key("bulk", site.sizes.bulk_keys),
        count_only=True,
        serializable=True,
    )


def _catch_up(site: Site) -> float:
    """Returns the seconds from a third member's first start until it has caught up with the
    leader.
    """
    return catch_up(site, _everything(site), site.sizes.bulk_keys)


def _serving(site: Site) -> float:
    """Returns the put throughput while a new member catches up, in percent of that afterwards.

    The throughput before would be no fair baseline: only two members share the machine then.
    """
    for third in site.members[2:]:
        leave(site, third)
    leader = site.leader()
    body = requests.put("serving")
    with site.generators.pressing(leader.port, _PUT, body, 8, streams=STREAMS) as latencies:
        time.sleep(site.sizes.seconds / 2)  # to warm up
        took = catch_up(site, _everything(site), site.sizes.bulk_keys)
        caught_up = time.monotonic_ns()
        time.sleep(site.sizes.seconds / 2)  # for the entries that it still lacks
        then = time.monotonic_ns()
        time.sleep(site.sizes.seconds)
        end = time.monotonic_ns()
    if latencies.failed:
        raise LoadError(f"{latencies.failed} puts failed")
    begin = caught_up - int(took * 1e9)
    return 100 * latencies.rate(begin, caught_up) / latencies.rate(then, end)


def _failover(site: Site) -> float:
    """Returns the median seconds from killing the leader until a follower accepts a write."""
    return statistics.median(_one_failover(site) for _ in range(site.sizes.failovers))


def _one_failover(site: Site) -> float:
    leader, request = site.leader(), rpc.PutRequest(key=b"failover")
    with site.follower().channel() as channel:
        put = UNARY[rpc.PutRequest].on(channel)

        def written() -> bool:
            with suppress(grpc.RpcError):
                put(request, timeout=_PATIENCE_SECONDS)
                return True
            return False

        wait_for(written, _FAILOVER_SECONDS, "a write before the leader is killed")
        begin = time.monotonic()
        leader.kill()
        wait_for(written, _FAILOVER_SECONDS, "a write after the leader is killed")
        took = time.monotonic() - begin
    leader.start()
    return took


GROUPS: tuple[Group, ...] = (
    Group(
        "three-put",
        nothing,
        (
            _puts("three-serial", Site.leader, 1, 1),
            _puts("three-8", Site.leader, 8),
            _puts("three-64", Site.leader, 64),
            _puts("three-follower-64", Site.follower, 64),
            _aimed("three-update-64", Site.leader, updates),
            _aimed("three-heartbeats", Site.leader, heartbeats),
        ),
        members=3,
    ),
    Group(
        "three-range",
        one_key,
        (
            _ranges("three-range-64", Site.leader, 64),
            _ranges("three-range-follower-64", Site.follower, 64),
            one("failover", _failover),
        ),
        members=3,
    ),
    Group(
        "bulk",
        _bulk,
        (one("catch-up", _catch_up), one("serving", _steady(_serving))),
        members=2,
        # Otherwise membership changes wait until all members have been connected for a while.
        flags=("--strict-reconfig-check=false",),
        rounds=lambda _: 1,
    ),
)
