"""The single-member workloads: their data, their load, and how each result is computed.

Workloads that need the same data form a group, and run in order on one new member.
"""

import random
import resource
import statistics
import subprocess
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

from rusd.pb import rpc_pb2 as rpc
from tests.bench import requests
from tests.bench.kubernetes import heartbeats, largest_cluster, mixed
from tests.bench.load import LoadError, durations
from tests.bench.machine import descendants
from tests.bench.testbed import STREAMS, Group, Site, Workload, nothing, one

_PUT = "/etcdserverpb.KV/Put"
_TXN = "/etcdserverpb.KV/Txn"
_RANGE = "/etcdserverpb.KV/Range"
_WATCH = "/etcdserverpb.Watch/Watch"
_GRANT = "/etcdserverpb.Lease/LeaseGrant"
_KEEP_ALIVE = "/etcdserverpb.Lease/LeaseKeepAlive"
_PACE = 1000
_PACED_CONNECTIONS = 8
_PAGE = 500
_WATCHED_KEYS = 1000
_FIRST_LEASE = 10**12
_KEPT_LEASES = 100
_SETTLE_SECONDS = 2.0
_OVERWRITTEN_KEYS = 1000


def _distinct_puts(name: str, connections: int, streams: int = STREAMS) -> Workload:
    return one(
        name,
        lambda site: (
            site.generators.closed(
                site.port,
                _PUT,
                requests.put(name),
                connections,
                streams,
                seconds=site.sizes.seconds,
            ).rate
        ),
    )


def _repeated(
    name: str, path: str, body: bytes, connections: int, streams: int = STREAMS
) -> Workload:
    return one(name, lambda site: site.repeat(path, body, connections, streams))


def _compacted_puts(name: str, value_bytes: int) -> Group:
    """Overwrites keys with incompressible values while the history is compacted periodically."""

    def measure(site: Site) -> float:
        randbytes = random.Random(0).randbytes
        bodies = [
            requests.put(name, number, randbytes(value_bytes))
            for number in range(_OVERWRITTEN_KEYS)
        ]
        seconds, compacted, previous = 3 * site.sizes.seconds, 0, 0
        with ThreadPoolExecutor(1) as thread:
            load = thread.submit(
                site.generators.closed, site.port, _PUT, bodies, 8, STREAMS, seconds=seconds
            )
            while wait([load], timeout=site.sizes.seconds / 2).not_done:
                if previous > compacted:
                    site.call(rpc.CompactionRequest(revision=previous))
                    compacted = previous
                previous = site.call(rpc.RangeRequest(key=b"none")).header.revision
        rate = load.result().rate
        if not compacted:
            raise LoadError("no compaction ran during the puts")
        return rate

    return Group(name, nothing, (one(name, measure),))


def updates(site: Site, port: int) -> float:
    bodies = [requests.guarded_put("update", number, 0) for number in range(64 * STREAMS)]
    return site.generators.closed(
        port, _TXN, bodies, 64, STREAMS, "--guarded", seconds=site.sizes.seconds
    ).rate


def _creates(site: Site) -> float:
    body = requests.guarded_put("create", requests.CALL_NUMBER, 0)
    return site.generators.closed(
        site.port, _TXN, body, 64, STREAMS, seconds=site.sizes.seconds
    ).rate


def _bulk(name: str, bodies: bytes | list[bytes]) -> Workload:
    """Returns a workload of transactions with many puts each, as in a bulk import."""
    return one(
        name,
        lambda site: (
            site.generators.closed(site.port, _TXN, bodies, 8, 4, seconds=site.sizes.seconds).rate
        ),
    )


def _overwritten(site: Site) -> float:
    """Overwrites every key of a filled store. Returns the rate of 100-put transactions."""
    begin = time.monotonic()
    site.fill("many", site.sizes.many_keys)
    return site.sizes.many_keys / 100 / (time.monotonic() - begin)


def _ctl_put(site: Site) -> float:
    """Returns the CPU seconds of one put from the command line."""
    took = []
    for _ in range(5):
        before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        command = (*site.tool("etcdctl"), "--endpoints", site.member.endpoint, "put", "a", "b")
        subprocess.run(command, check=True, capture_output=True)
        took.append(sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before)
    return statistics.median(took)


def one_key(site: Site) -> None:
    key = requests.key("one", 0)
    site.call(rpc.PutRequest(key=key, value=requests.VALUE))


def _many_ranges(site: Site) -> None:
    site.fill("range", site.sizes.keys)


def _span(name: str, body: Callable[[int], bytes]) -> Workload:
    """Returns a range workload: 4 connections, one request at a time. `body` receives the key
    count.
    """
    return one(name, lambda site: site.repeat(_RANGE, body(site.sizes.keys), 4, 1))


def _past_pages(site: Site) -> float:
    """Returns the pages per second of four clients that each list at a past revision,
    during puts.
    """
    keys, clients, lists = site.sizes.keys, 4, 20
    pages = keys // _PAGE
    puts = [requests.put("range", number * 7919 % keys) for number in range(2 * _PACE)]
    with site.generators.pressing(site.port, _PUT, puts, _PACED_CONNECTIONS, rate=_PACE):
        time.sleep(0.3)  # so that the revisions of all lists are in the past
        now = site.call(rpc.RangeRequest(key=b"none")).header.revision
        bodies = [
            requests.span(
                *("range", keys),
                # The clients are at different parts of their lists, as the parts cost differently.
                begin=(step + client * pages // clients) % pages * _PAGE,
                limit=_PAGE,
                revision=now - 10 * (first + client),
            )
            for first in range(0, lists, clients)
            for step in range(pages)
            for client in range(clients)
        ]
        return site.generators.closed(
            site.port, _RANGE, bodies, clients, 1, seconds=site.sizes.seconds
        ).rate


def _fan_out(watchers: int) -> Workload:
    """Returns a workload that measures events per second, from the first put to the last event."""
    name = f"watch-{watchers}"

    def measure(site: Site) -> float:
        bodies = [requests.watch_folder(name)] * watchers
        counted = site.generators.closed(
            *(site.port, _PUT, requests.put(name), 8, STREAMS),
            *site.generators.watching(_WATCH, bodies, min(watchers, 10)),
            count=site.sizes.watched_puts[watchers],
        )
        return counted.events / counted.event_seconds

    return one(name, measure)


def _watched_keys(site: Site) -> float:
    """Returns the events per second with one key per watcher, so each event has one receiver."""
    numbers = range(_WATCHED_KEYS)
    bodies = [requests.watch(requests.key("watched", number)) for number in numbers]
    counted = site.generators.closed(
        *(site.port, _PUT, [requests.put("watched", number) for number in numbers], 8, STREAMS),
        *site.generators.watching(_WATCH, bodies, 10, seen_by=1),
        count=site.sizes.watched_puts[1],
    )
    return counted.events / counted.event_seconds


def _delays(site: Site, watchers: int, pace: int, count: int) -> list[float]:
    """Returns the percentiles, in ms, of the time from a put's scheduled start to its
    watch event.
    """
    file = site.generators.folder / "events"
    bodies = [requests.watch_folder("delay")] * watchers
    site.generators.paced(
        *(site.port, _PUT, requests.put("delay"), 1, pace, "--events", file, "--count", count),
        *site.generators.watching(_WATCH, bodies, min(watchers, 10)),
    )
    # The first tenth warms the connection up.
    delays = durations(file)[watchers * count // 10 :]
    return statistics.quantiles(delays, n=100)


def _delay(site: Site) -> Mapping[str, float]:
    cuts = _delays(site, 1, _PACE, site.sizes.paced_puts)
    return {"delay-p50": cuts[49], "delay-p99": cuts[98]}


def _delay_of_many(watchers: int, pace: int) -> Workload:
    return one(
        f"delay-{watchers}",
        lambda site: _delays(site, watchers, pace, int(pace * site.sizes.paced_seconds))[49],
    )


def _keep_alives(site: Site) -> float:
    leases = range(_FIRST_LEASE, _FIRST_LEASE + _KEPT_LEASES)
    for lease in leases:
        site.call(rpc.LeaseGrantRequest(TTL=3600, ID=lease))
    bodies = [requests.keep_alive(lease) for lease in leases]
    return site.generators.echo(site.port, _KEEP_ALIVE, bodies, 10, site.sizes.seconds).rate


def resident(pid: int) -> tuple[float, float]:
    """Returns the total and anonymous resident memory of a process and its descendants, in MB."""
    whole = anonymous = 0.0
    for process in descendants(pid):
        status = Path(f"/proc/{process}/status").read_text()
        sizes = dict(line.split(":", 1) for line in status.splitlines() if ":" in line)
        whole += int(sizes["VmRSS"].split()[0]) * 1024 / 1e6
        anonymous += int(sizes["RssAnon"].split()[0]) * 1024 / 1e6
    return whole, anonymous


def _memory(site: Site) -> tuple[float, float]:
    time.sleep(_SETTLE_SECONDS)
    return resident(site.member.pid)


def _memory_of_some(site: Site) -> float:
    site.generators.closed(
        site.port, _PUT, requests.put("some"), 64, STREAMS, count=site.sizes.some_keys
    )
    return _memory(site)[0]


def _many_puts(site: Site) -> None:
    site.generators.closed(
        site.port, _PUT, requests.put("many"), 64, STREAMS, count=site.sizes.many_keys
    )


def _many_memory(site: Site) -> Mapping[str, float]:
    whole, anonymous = _memory(site)
    return {"memory-1m": whole, "anon-1m": anonymous}


def restart(site: Site) -> float:
    site.restart()
    return site.start_seconds


def worst_put(site: Site, during: Callable[[], object], pace: int = _PACE) -> float:
    """Returns the maximum put latency in ms while `during` runs, at `rate` puts per second."""
    return max(_put_delays(site, during, pace))


def _put_delays(site: Site, during: Callable[[], object], pace: int) -> list[float]:
    calls = site.port, _PUT, requests.put("worst"), _PACED_CONNECTIONS
    with site.generators.pressing(*calls, rate=pace) as latencies:
        time.sleep(site.sizes.quiet_seconds)
        begin = time.monotonic_ns()
        during()
        end = time.monotonic_ns()
        time.sleep(site.sizes.quiet_seconds / 3)
    if latencies.failed:
        raise LoadError(f"{latencies.failed} puts failed")
    return latencies.between(begin, end)


def _quiet(site: Site) -> Mapping[str, float]:
    delays = _put_delays(site, lambda: time.sleep(site.sizes.quiet_seconds), _PACE)
    return {"p99-quiet": statistics.quantiles(delays, n=100)[98], "worst-quiet": max(delays)}


def _worst_compact(site: Site) -> float:
    """Overwrites each key once, and returns the maximum put latency during the compaction."""
    keys = site.sizes.many_keys
    counted = site.generators.closed(site.port, _PUT, requests.put("many"), 64, STREAMS, count=keys)
    assert counted.calls == keys
    return worst_compaction(site)


def worst_compaction(site: Site) -> float:
    """Returns the maximum put latency in ms during a physical compaction of all history."""
    now = site.call(rpc.RangeRequest(key=b"none")).header.revision
    request = rpc.CompactionRequest(revision=now, physical=True)
    return worst_put(site, lambda: site.call(request))


def worst_defrag(site: Site) -> float:
    request = rpc.DefragmentRequest()
    return worst_put(site, lambda: site.call(request))


_ONE = requests.get("one", 0)
_ONE_SERIALIZABLE = requests.get("one", 0, serializable=True)

GROUPS: tuple[Group, ...] = (
    Group(
        "start",
        nothing,
        (
            one("start-empty", lambda site: site.start_seconds),
            one("memory-idle", lambda site: _memory(site)[0]),
            one("memory-20k", _memory_of_some),
            one("ctl-put", _ctl_put),
        ),
    ),
    Group(
        "put",
        nothing,
        (
            _distinct_puts("put-serial", 1, 1),
            _distinct_puts("put-1", 1),
            _distinct_puts("put-8", 8),
            _distinct_puts("put-64", 64),
            _repeated("put-same-8", _PUT, requests.put("same", 0), 8),
            _repeated("put-same-64", _PUT, requests.put("same", 0), 64),
        ),
    ),
    _compacted_puts("put-4k", 4 << 10),
    _compacted_puts("put-32k", 32 << 10),
    Group(
        "range",
        one_key,
        (
            _repeated("range-8", _RANGE, _ONE, 8),
            _repeated("range-64", _RANGE, _ONE, 64),
            one(
                "range-light-64",
                lambda site: (
                    site.generators.closed(
                        site.port, _RANGE, _ONE, 64, STREAMS, seconds=site.sizes.seconds
                    ).rate
                ),
            ),
            _repeated("serial-8", _RANGE, _ONE_SERIALIZABLE, 8),
            _repeated("serial-64", _RANGE, _ONE_SERIALIZABLE, 64),
        ),
    ),
    Group(
        "tls",
        one_key,
        (
            one("tls-put", lambda site: site.repeat_with_tls(_PUT, requests.put("same", 0), 64)),
            one("tls-range", lambda site: site.repeat_with_tls(_RANGE, _ONE, 64)),
        ),
        tls=True,
    ),
    Group(
        "txn",
        one_key,
        (
            one("txn-update-64", lambda site: updates(site, site.port)),
            one("txn-create-64", _creates),
            # The key was put once, so its mod revision is at least 2 and never 1.
            _repeated("txn-conflict-64", _TXN, requests.guarded_put("one", 0, 1), 64),
            one("heartbeats", lambda site: heartbeats(site, site.port)),
        ),
    ),
    Group("nodes", nothing, (one("nodes", largest_cluster),), rounds=lambda _: 1),
    Group(
        "overwritten",
        lambda site: site.fill("many", site.sizes.many_keys),
        (one("bulk-million", _overwritten),),
        rounds=lambda sizes: sizes.many_rounds,
    ),
    Group(
        "bulk",
        nothing,
        (
            _bulk("bulk-new", requests.puts("bulk", 100)),
            _bulk("bulk-over", [requests.puts("over", 100, 100 * each) for each in range(200)]),
        ),
    ),
    Group(
        "span",
        _many_ranges,
        (
            _span("range-10k", lambda keys: requests.span("range", keys // 10)),
            _span("keys-only", lambda keys: requests.span("range", keys // 10, keys_only=True)),
            _span("limit-500", lambda keys: requests.span("range", keys, limit=_PAGE)),
            _span("count-only", lambda keys: requests.span("range", keys, count_only=True)),
            one("past-pages", _past_pages),
        ),
    ),
    Group(
        "watch",
        nothing,
        (_fan_out(1), _fan_out(100), _fan_out(1000), one("watch-keys", _watched_keys)),
    ),
    Group(
        "delay",
        nothing,
        (
            Workload(("delay-p50", "delay-p99"), _delay),
            _delay_of_many(100, 500),
            _delay_of_many(1000, 50),
        ),
    ),
    Group("mixed", nothing, (mixed,)),
    Group(
        "lease",
        nothing,
        (
            _repeated("lease-grant", _GRANT, requests.lease_grant(), 64),
            one("keep-alive", _keep_alives),
        ),
    ),
    Group(
        "many",
        _many_puts,
        (
            Workload(("memory-1m", "anon-1m"), _many_memory),
            one("restart-1m", restart),
            Workload(("p99-quiet", "worst-quiet"), _quiet),
            one("worst-compact", _worst_compact),
            one("worst-defrag", worst_defrag),
        ),
        rounds=lambda sizes: sizes.many_rounds,
    ),
)
