"""Workloads that imitate a Kubernetes control plane: a request mix, and node heartbeats."""

import random
import shutil
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from statistics import quantiles

from rusd.pb import rpc_pb2 as rpc
from tests.bench import requests
from tests.bench.load import Kind, durations
from tests.bench.testbed import Site, Workload

_RANGE = "/etcdserverpb.KV/Range"
_TXN = "/etcdserverpb.KV/Txn"
_WATCH = "/etcdserverpb.Watch/Watch"
_RESOURCES = 20
_NAMESPACES = 5
_WATCHERS_OF_A_RESOURCE = 5
_PAGE = 500
_NEAR = 0.8


def _resource(resource: int) -> bytes:
    return b"/registry/resource-%02d/" % resource


def _namespace(resource: int, namespace: int) -> bytes:
    return b"%snamespace-%d/" % (_resource(resource), namespace)


def _object(number: int) -> bytes:
    """Returns an object's key. Consecutive numbers belong to different resources."""
    rest, resource = divmod(number, _RESOURCES)
    return b"%sobject-%010d" % (_namespace(resource, rest % _NAMESPACES), number)


def _updates(names: Iterable[bytes], least: int, most: int) -> list[bytes]:
    """Returns an update of each key, with a value of `min_bytes` to `max_bytes` random bytes."""
    source = random.Random(1)
    return [requests.update(name, source.randbytes(source.randint(least, most))) for name in names]


@cache
def _calls(objects: int) -> Sequence[Kind]:
    names = [_object(number) for number in range(objects)]
    gets = [requests.framed(rpc.RangeRequest(key=name)) for name in names]
    random.Random(2).shuffle(gets)
    pages = [
        requests.framed(rpc.RangeRequest(key=name, range_end=requests.after(name), limit=_PAGE))
        for name in map(_resource, range(_RESOURCES))
    ]
    return (
        Kind(_TXN, _updates(names, 1024, 4096), 20),
        Kind(_RANGE, gets, 78),
        Kind(_RANGE, pages, 2),
    )


def _watchers() -> list[bytes]:
    """Returns watch requests: several per resource and one per namespace, like controllers and
    nodes.
    """
    resources = range(_RESOURCES)
    prefixes = [_resource(each) for each in resources] * _WATCHERS_OF_A_RESOURCE
    prefixes += [_namespace(each, name) for each in resources for name in range(_NAMESPACES)]
    return [requests.watch_all(prefix) for prefix in prefixes]


def _mixed(site: Site) -> Mapping[str, float]:
    file = site.generators.folder / "events"
    seen_by = _WATCHERS_OF_A_RESOURCE + 1
    counted, latencies = site.generators.mixed(
        *(site.port, _calls(site.sizes.objects), 16, 4, "--guarded", "--events", file),
        *site.generators.watching(_WATCH, _watchers(), _RESOURCES, seen_by),
        seconds=2 * site.sizes.seconds,
    )
    names = ("mixed-txn", "mixed-get", "mixed-list", "mixed-event")
    p99 = [quantiles(each, n=100)[98] for each in (*latencies, durations(file))]
    return {"mixed-rate": counted.rate, **dict(zip(names, p99, strict=True))}


mixed = Workload(("mixed-rate", "mixed-txn", "mixed-get", "mixed-list", "mixed-event"), _mixed)


def heartbeats(site: Site, port: int, nodes: int = 0, seconds: float = 0) -> float:
    """Returns the rate of node Lease updates from 1,000 clients, with one watcher of all events.

    Keys have 60 bytes. The measurement starts when all keys exist.
    """
    prefix = (b"/registry/leases/kube-node-lease/node%d" % nodes).ljust(50, b"-")
    names = [b"%s%010d" % (prefix, node) for node in range(nodes or site.sizes.nodes)]
    return site.generators.closed(
        *(port, _TXN, _updates(names, 300, 1000), 100, 10, "--guarded"),
        *site.generators.watching(_WATCH, [requests.watch_all(b"/registry/leases/")], 1),
        seconds=seconds or site.sizes.seconds,
    ).rate


def largest_cluster(site: Site) -> float:
    """Returns the number of nodes whose heartbeats one member sustains.

    A small cluster's rate gives an estimate, and a cluster of that size is measured for one
    heartbeat period. If the estimate is far too high, an emptied member is measured with a size
    between the estimate and the result.
    """
    period = site.sizes.heartbeat_seconds
    nodes = int(period * heartbeats(site, site.port))
    carried = period * heartbeats(site, site.port, nodes, period)
    if carried > _NEAR * nodes:
        return carried
    site.restart(lambda: shutil.rmtree(site.member.data_dir))
    nodes = int(nodes + carried) // 2
    return max(carried, min(nodes, period * heartbeats(site, site.port, nodes, period)))
