"""Measures the leader's CPU time under a fleet of Go clients, with mutual TLS on three members."""

from functools import partial

from benchmarks.apiserver import require_mutual_tls
from benchmarks.etcd_tool import PUT_ARGUMENTS, RANGE_ARGUMENTS, parse_rate, run_tool
from benchmarks.machine import threads
from benchmarks.testbed import BenchmarkTestbed, Workload, WorkloadGroup, single_row
from benchmarks.workloads import put_one_key

_CALLERS = 200


def configure_members(testbed: BenchmarkTestbed, *, names_peers: bool = False) -> None:
    """Requires mutual TLS, and gives gRPC a port of its own, which is etcd's faster mode."""
    require_mutual_tls(testbed, names_peers=names_peers)
    for member in testbed.members:
        member.separate_http_port()


def _measure(arguments: tuple[str, ...], connections: int, testbed: BenchmarkTestbed) -> float:
    """Returns the leader's CPU microseconds per request, or per watch event."""
    leader = testbed.leader()
    certificates = leader.certificates
    assert certificates is not None
    total = testbed.sizes.tool_requests
    is_watch = arguments[0] == "watch-latency"
    options = (
        f"--put-total={total // _CALLERS}" if is_watch else f"--total={total}",
        *(f"--endpoints={leader.client_url}", f"--conns={connections}", f"--clients={_CALLERS}"),
        *(
            f"--{name.removeprefix('ETCDCTL_').lower()}={path}"
            for name, path in certificates.etcdctl_env.items()
        ),
    )
    before = {thread: seconds for thread, _, seconds in threads(leader.pid)}
    parse_rate(run_tool(testbed, *arguments, *options))
    used_us = {
        thread: 1e6 * (seconds - before.get(thread, 0)) / total
        for thread, _, seconds in threads(leader.pid)
    }
    testbed.cpu_per_request = (sum(used_us.values()), used_us[leader.pid])
    return testbed.cpu_per_request[0]


def _workload(name: str, *arguments: str, connections: int = _CALLERS) -> Workload:
    return single_row(name, partial(_measure, arguments, connections), meters_cpu=False)


GROUPS: tuple[WorkloadGroup, ...] = (
    WorkloadGroup(
        "fleet",
        put_one_key,
        (
            _workload("fleet-get-4", *RANGE_ARGUMENTS, connections=4),
            _workload("fleet-put-4", *PUT_ARGUMENTS, connections=4),
            _workload("fleet-get", *RANGE_ARGUMENTS),
            _workload("fleet-put", *PUT_ARGUMENTS),
            _workload("fleet-keepalive", "lease-keepalive"),
            _workload(
                "fleet-watch", "watch-latency", f"--streams={_CALLERS}", "--watchers-per-stream=1"
            ),
        ),
        members=3,
        configure=configure_members,
        rounds=lambda _: 1,
    ),
)
