"""Draws an honest workload from a seed. It knows what work costs, but none of rusd's limits."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from random import Random
from typing import Final

RANGES: Final = {
    "connections": (1, 3000),  # clients, among which all work except the readers' is spread
    "calls": (1, 30_000),  # in flight at once; each puts a value and gets it
    "value_bytes": (8, 1_400_000),
    "keys": (1, 1_000_000),  # stored beforehand under one prefix, which readers and Txns read
    "key_bytes": (16, 4096),
    "stored_bytes": (8, 1_000_000),  # the size of those keys' values
    "txns": (1, 10_000),  # in flight at once
    "txn_ops": (1, 120),
    "readers": (0, 500),  # each has its own link, lists the prefix, and watches a key
    "reader_bytes_per_s": (100_000_000, 50_000),
    "watchers": (1, 300_000),
    "watched_keys": (1, 10_000),
    "events": (1, 1000),  # for each watched key
    "event_bytes": (8, 1_000_000),
    "leases": (0, 100_000),
    "logins": (0, 3000),  # at once; with any, auth is enabled
}
"""The easiest and the hardest value of each dimension."""
_FOCUSES: Final = (
    ("connections",),
    ("calls",),
    ("calls", "value_bytes"),
    ("keys",),
    ("keys", "key_bytes", "stored_bytes"),
    ("txns", "txn_ops", "keys"),
    ("readers", "reader_bytes_per_s", "keys", "stored_bytes"),
    ("watchers",),
    ("watchers", "watched_keys", "events", "event_bytes"),
    ("leases",),
    ("logins",),
)
"""The dimensions that are large together."""
_SCANNING_SHAPES: Final = ("guard", "count", "page", "oldest")
_SHAPES: Final = ("puts", "create", "nested", "delete", *_SCANNING_SHAPES)
_FOCUS_SHARE: Final = 0.8
_MAX_SOCKETS: Final = 8000
_STEPS: Final = 200
FAILURE_KINDS: Final = ("freeze", "vanish", "reconnect")
PROTOCOLS: Final = ("grpc", "json", "websocket")
JSON_OVER_HTTP2: Final = "json-http2"
"""A further protocol. Both servers offer it only with TLS."""
_FLEET_CPU_S: Final = 4.0
"""The most that connecting the clients of a `ClientFailure` may cost."""


@dataclass(frozen=True, slots=True)
class TlsFleet:
    """All connections use mutual TLS. Each reader lists, and then watches from that revision."""

    parallel_lists: int


@dataclass(frozen=True, slots=True)
class CpuQuota:
    """The only member is paused while it renews leases, and must catch up under a CPU quota."""

    headroom: float
    """The quota as a multiple of the member's usage before, so that it suits every machine."""
    pause_s: float


@dataclass(frozen=True, slots=True)
class SlowFlushes:
    """Each sync of a database file is delayed, during sustained writes. The WAL stays fast."""

    delay_ms: int


@dataclass(frozen=True, slots=True)
class ClientFailure:
    """Further clients of the first member each watch a key, and some fail as the burst starts."""

    kind: str
    """freeze: they stop reading. vanish: their packets are lost, so there is no FIN either.
    reconnect: they all connect at once, and resume their watches from old revisions.
    """
    protocol: str
    clients: int
    failing: int
    lists: int
    """The failing clients whose last request lists the stored keys."""
    versions: int
    """Of each client's key, written beforehand."""
    version_bytes: int
    events: int
    """Of a busy key after the failure. The stalled clients and a few healthy ones watch it."""
    event_bytes: int


@dataclass(frozen=True, slots=True)
class HonestWorkload:
    """What tests/support/etcd-3.7/load does, and the cluster that it runs on."""

    members: int
    protocol: str
    """grpc; json, over HTTP/1.1; json-http2; or websocket, which is JSON with WebSocket streams."""
    restart: str
    """none, or the signal and the member: stop-leader, kill-follower and so on."""
    spinners: int
    """Processes that compete for the CPU."""
    shapes: tuple[str, ...]
    """The kinds of Txn, which are used in turn."""
    sizes: Mapping[str, int]
    """A value for each dimension in RANGES."""
    scenario: TlsFleet | CpuQuota | SlowFlushes | None = None
    failure: ClientFailure | None = None

    def __str__(self) -> str:
        sizes = [f"{name}={size}" for name, size in self.sizes.items() if size != RANGES[name][0]]
        return (
            f"{self.protocol} members={self.members} restart={self.restart} "
            f"spinners={self.spinners} shapes={','.join(self.shapes)} {' '.join(sizes)}"
            + (f" {self.scenario}" if self.scenario else "")
            + (f" {self.failure}" if self.failure else "")
        )

    @property
    def protocols(self) -> set[str]:
        """The protocols of the ordinary and of the failing clients."""
        return {self.protocol, self.failure.protocol} if self.failure else {self.protocol}

    @property
    def has_tls(self) -> bool:
        """Whether all connections use mutual TLS."""
        return isinstance(self.scenario, TlsFleet) or JSON_OVER_HTTP2 in self.protocols

    @property
    def burst_bytes(self) -> int:
        """The size of what is written after the stored keys and the leases."""
        n = self.sizes
        return (
            n["calls"] * (n["key_bytes"] + n["value_bytes"])
            + n["txns"] * n["txn_ops"] * n["key_bytes"]
            + n["watched_keys"] * n["events"] * (n["key_bytes"] + n["event_bytes"])
            + (self.failure.events * self.failure.event_bytes if self.failure else 0)
        )

    def share_of(self, seconds: float, memory_bytes: float) -> float:
        """Estimates the largest share that the workload takes of the time, memory and sockets.

        The costs are rough measurements on two cores. They only keep a run short.
        """
        n = self.sizes
        is_grpc = self.protocol == "grpc"
        stored_bytes = n["keys"] * (n["key_bytes"] + n["stored_bytes"])
        event_bytes = n["events"] * (n["key_bytes"] + n["event_bytes"])
        clients = n["connections"] + n["readers"]
        watchers = n["watchers"] + n["readers"]
        calls = 2 * n["calls"] + n["txns"] + 4 * n["leases"] + n["events"] * n["watched_keys"]
        written_keys = n["keys"] + n["txns"] * n["txn_ops"]
        written_bytes = stored_bytes + n["leases"] * n["key_bytes"] + self.burst_bytes
        read_bytes = n["readers"] * stored_bytes + watchers * event_bytes
        scans = n["readers"] + n["txns"] * any(each in _SCANNING_SHAPES for each in self.shapes)
        sockets = clients * self.members + (0 if is_grpc else calls + n["logins"])
        sockets += watchers if self.protocol == "json" else 0
        cpu_s = (
            (calls * 130e-6 + written_keys * 18e-6 + written_bytes * 15e-9) * (1 + self.members) / 2
            + (written_bytes + read_bytes) * (4e-9 if is_grpc else 30e-9)
            + scans * (n["keys"] * (4e-6 if is_grpc else 8e-6) + stored_bytes * 1e-9)
            + watchers * (150e-6 * (1 if self.restart == "none" else 2) + n["events"] * 15e-6)
            + n["events"] * 3e-3
            + sockets * 1e-3
            + (n["logins"] and n["logins"] + 3 * clients) * 8e-3
        )
        waiting_s = n["readers"] and (stored_bytes + event_bytes) / n["reader_bytes_per_s"]
        return max(
            cpu_s * (1 + self.spinners / 2) / seconds,
            waiting_s / 3 / seconds,  # slow readers matter only if they last
            (written_bytes + read_bytes) / memory_bytes,
            sockets / _MAX_SOCKETS,
        )


def _resized(workload: HonestWorkload, positions: Mapping[str, float]) -> HonestWorkload:
    """Sets dimensions to positions from 0 (easiest) to 1 (hardest) on a logarithmic scale."""
    sizes = dict(workload.sizes)
    for name, position in positions.items():
        easiest, hardest = RANGES[name]
        sizes[name] = round((easiest + 1) * ((hardest + 1) / (easiest + 1)) ** position) - 1
    return replace(workload, sizes=sizes)


def small_workload(**sizes: int) -> HonestWorkload:
    """Returns a gRPC workload for one member, whose other dimensions have their easiest values."""
    defaults = {name: easiest for name, (easiest, _) in RANGES.items()}
    return HonestWorkload(1, "grpc", "none", 0, ("puts",), defaults | sizes)


def draw_workload(seed: int, memory_bytes: int, effort: float = 1.0) -> HonestWorkload:
    """Returns the workload of a seed.

    Any 17 consecutive seeds have each scenario once, and any 3 each kind of client failure.
    """
    random = Random(seed)
    match seed % 17:
        case 13:
            workload = _draw_tls_fleet(random, effort)
        case 15:
            workload = _draw_cpu_quota(random, effort)
        case 16:
            workload = _draw_slow_flushes(random, effort)
        case _:
            workload = _draw_mixture(random, memory_bytes, effort)
    kind = FAILURE_KINDS[seed % len(FAILURE_KINDS)]
    failure = _draw_failure(random, workload, kind, memory_bytes, effort)
    workload = replace(workload, failure=failure)
    # Drawn last, so that this choice changes nothing else about a seed.
    if _can_use_http2(workload) and random.random() < 0.5:
        renamed = {"grpc": "grpc", "json": JSON_OVER_HTTP2}
        failure = replace(failure, protocol=renamed[failure.protocol])
        workload = replace(workload, protocol=renamed[workload.protocol], failure=failure)
    return workload


def _can_use_http2(workload: HonestWorkload) -> bool:
    """Returns whether a workload's JSON can move to HTTP/2, which brings mutual TLS with it.

    The load generator has no TLS for WebSocket, and a scenario is sized for its own costs. With
    auth enabled, etcd's gateway rejects a client certificate that has a common name.
    """
    return not (workload.scenario or workload.sizes["logins"] or "websocket" in workload.protocols)


def _draw_failure(
    random: Random, workload: HonestWorkload, kind: str, memory_bytes: int, effort: float
) -> ClientFailure:
    n = workload.sizes
    has_tls = isinstance(workload.scenario, TlsFleet)
    protocol = "grpc" if has_tls else random.choices(PROTOCOLS, (2, 1, 1))[0]
    client_cpu_s = (1.5e-3 if protocol == "grpc" else 3e-3) + has_tls * 3e-3
    client_cpu_s += 24e-3 if n["logins"] else 0
    fleet_cpu_s = effort * _FLEET_CPU_S * random.triangular(0, 1, 1) / (1 + workload.spinners / 2)
    clients = 2 + round(fleet_cpu_s / client_cpu_s)
    failing = max(1, int(clients * random.triangular(0, 1, 1)))
    events = round(10 ** random.uniform(1, 2.7))
    event_bytes = random.randint(1_500_000, 3_000_000) // events
    lists = 0
    versions = 0
    if kind == "reconnect":
        versions = 1 + round(effort * random.uniform(20_000, 60_000) / max(clients, 500))
    elif random.random() < 0.5:
        list_bytes = n["keys"] * (n["key_bytes"] + n["stored_bytes"] + 500)  # with its objects
        lists = min(failing, int(effort * memory_bytes / 8 / list_bytes))
    version_bytes = random.randint(200, 800)
    return ClientFailure(
        kind, protocol, clients, failing, lists, versions, version_bytes, events, event_bytes
    )


def _draw_tls_fleet(random: Random, effort: float) -> HonestWorkload:
    keys = round(10 ** random.uniform(1, 3))
    workload = small_workload(
        readers=round(effort * random.uniform(300, 700)),
        keys=keys,
        stored_bytes=random.randint(1_000_000, 2_000_000) // keys,
        events=random.randint(1, 20),
        event_bytes=round(10 ** random.uniform(1, 4)),
        leases=random.randint(0, 500),
    )
    fleet = TlsFleet(parallel_lists=random.randint(4, 16))
    return replace(workload, members=random.choice((1, 1, 3)), scenario=fleet)


def _draw_cpu_quota(random: Random, effort: float) -> HonestWorkload:
    workload = small_workload(
        leases=round(effort * random.uniform(2500, 4000)),
        connections=random.randint(5, 30),
        watchers=random.randint(1, 500),
    )
    quota = CpuQuota(round(random.uniform(4, 5), 1), pause_s=round(random.uniform(2.5, 3), 1))
    return replace(workload, scenario=quota)


def _draw_slow_flushes(random: Random, effort: float) -> HonestWorkload:
    writers = random.randint(8, 32)
    event_bytes = random.randint(100_000, 500_000)
    workload = small_workload(
        connections=random.randint(1, writers),
        watched_keys=writers,
        events=1 + round(effort * random.uniform(100e6, 150e6) / writers / event_bytes),
        event_bytes=event_bytes,
        leases=random.randint(1, 500),
    )
    flushes = SlowFlushes(delay_ms=random.randint(200, 500))
    return replace(workload, members=random.choice((1, 3)), scenario=flushes)


def _draw_mixture(random: Random, memory_bytes: int, effort: float) -> HonestWorkload:
    """Returns a workload without a scenario, which takes about `effort` times 3 to 14 s.

    1. It draws the cluster, the protocol, and a budget of time and memory.
    2. A few related dimensions grow, in a random proportion, until they use most of the budget.
    3. Each other dimension is drawn log-uniformly, and reduced until it fits into the rest.
    """
    seconds = effort * 3 * (14 / 3) ** random.random()
    budget_bytes = memory_bytes / 2 ** random.uniform(0.5, 2.5)
    members = random.choice((1, 1, 3))
    restart = f"{random.choice(('stop', 'kill'))}-"
    restart += random.choice(("leader", "follower")[:members])
    workload = HonestWorkload(
        members=members,
        protocol=random.choices(PROTOCOLS, (6, 1, 1))[0],
        restart=restart if random.random() < 0.25 else "none",
        spinners=random.choices((0, 1, 3), (8, 1, 1))[0],
        shapes=tuple(random.sample(_SHAPES, random.randint(1, 4))),
        sizes={name: easiest for name, (easiest, _) in RANGES.items()},
    )

    def grow(targets: Mapping[str, float], share: float) -> HonestWorkload:
        for step in range(_STEPS, 0, -1):
            positions = {name: min(1, target * step / _STEPS) for name, target in targets.items()}
            grown = _resized(workload, positions)
            if grown.share_of(seconds, budget_bytes) <= share:
                return grown
        return workload

    focus = random.choice(_FOCUSES)
    workload = grow({name: random.uniform(1, 2) for name in focus}, _FOCUS_SHARE)
    others = [name for name in RANGES if name not in focus]
    random.shuffle(others)
    for number, name in enumerate(others, 1):
        if name != "logins" or random.random() < 0.3:  # most clusters run without auth
            share = _FOCUS_SHARE + (1 - _FOCUS_SHARE) * number / len(others)
            workload = grow({name: random.random()}, share)
    return workload
