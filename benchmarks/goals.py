"""The rows of the benchmark table, each with rusd's performance goal."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Final, Literal

Better = Literal["more", "less"]


@dataclass(frozen=True, slots=True)
class RatioGoal:
    """A relative goal: rusd is at least `minimum` times as good as etcd (better, if `strict`)."""

    minimum: float
    strict: bool = False

    def __str__(self) -> str:
        return f"{'>' if self.strict else '≥'} {self.minimum:.2f}"


@dataclass(frozen=True, slots=True)
class AbsoluteGoal:
    """An absolute goal in the row's unit: rusd's result is below `bound`, or at least `bound` if
    `is_minimum`.
    """

    bound: float
    unit: str
    is_minimum: bool = False

    def __str__(self) -> str:
        return f"{'≥' if self.is_minimum else '<'} {self.bound:g} {self.unit}"


@dataclass(frozen=True, slots=True)
class BenchmarkRow:
    """One row of the benchmark table."""

    name: str
    title: str
    unit: str
    goal: RatioGoal | AbsoluteGoal | None
    better: Better = "more"
    limit: float | None = None
    """The value at which the measurement stops waiting. That result is only a lower bound."""

    def ratio(self, etcd: float, rusd: float) -> float:
        """Returns rusd's advantage over etcd: above 1, rusd is faster or smaller."""
        if etcd == rusd:
            return 1.0
        numerator, denominator = (rusd, etcd) if self.better == "more" else (etcd, rusd)
        return numerator / denominator if denominator else float("inf")

    def meets_goal(self, etcd: float | None, rusd: float) -> bool | None:
        """Returns whether the goal is met, or None if there is no goal or no etcd result to
        compare.
        """
        match self.goal:
            case AbsoluteGoal(bound, _, reached):
                return (rusd >= bound) is reached
            case RatioGoal(least, strict) if etcd is not None:
                ratio = self.ratio(etcd, rusd)
                return ratio > least if strict else ratio >= least
        return None


def _throughput_row(name: str, title: str, goal: RatioGoal | None = None) -> BenchmarkRow:
    """Returns a throughput row, in operations per second."""
    return BenchmarkRow(name, title, "/s", goal)


def _cost_row(
    name: str,
    title: str,
    unit: str,
    goal: RatioGoal | AbsoluteGoal | None = None,
) -> BenchmarkRow:
    """Returns a row for which lower is better, such as latency or memory."""
    return BenchmarkRow(name, title, unit, goal, "less")


@dataclass(frozen=True, slots=True)
class EverydayLoad:
    """A load of tests/support/etcd-3.7/everyday, which gives several rows."""

    kind: str
    rate: int
    """Requests per second, or 0 to saturate the members."""
    goals: Mapping[str, float | None]
    """The figures to publish, each with its minimum ratio to etcd."""

    def rows(self) -> dict[str, BenchmarkRow]:
        """Returns the row of each figure."""
        name = f"everyday-{self.kind}-{self.rate or 'saturated'}"
        pace = f"{self.rate:,}/s" if self.rate else "saturated"
        rows = {}
        for figure, minimum in self.goals.items():
            label, unit = _EVERYDAY_FIGURES[figure]
            rows[figure] = BenchmarkRow(
                f"{name}-{figure}",
                f"{_EVERYDAY_TITLES[self.kind]}, {pace}: {label}",
                unit,
                None if minimum is None else RatioGoal(minimum),
                "more" if figure == "rate" else "less",
            )
        return rows


_EVERYDAY_TITLES: Final = {
    "mix": "Kubernetes' mix",
    "get": "Kubernetes' get",
    "update": "Kubernetes' update with three watchers",
    "event": "From a put to its event on a follower",
    "keep-alive": "Keep-alives on 200 connections",
    "list": "Lists of five objects",
    "header": "Gets with a unique header",
    "compaction": "Puts during compactions",
}
_EVERYDAY_FIGURES: Final = {
    "cpu": ("CPU time", "µs"),
    "p50": ("p50", "ms"),
    "p99": ("p99", "ms"),
    "max": ("maximum latency", "ms"),
    "rate": ("throughput", "/s"),
}
EVERYDAY_LOADS: Final = (
    EverydayLoad("mix", 200, {"cpu": 1.15, "p50": 1.0, "p99": None}),
    EverydayLoad("mix", 1000, {"cpu": 1.15, "p50": 1.0}),
    EverydayLoad("get", 200, {"cpu": 1.0, "p50": 1.0}),
    EverydayLoad("update", 1000, {"cpu": 1.0, "p50": 1.0}),
    EverydayLoad("event", 200, {"p50": 1.0}),
    EverydayLoad("keep-alive", 300, {"cpu": 1.0, "p50": 0.85, "p99": None}),
    EverydayLoad("compaction", 1000, {"max": 1.0}),
    EverydayLoad("mix", 0, {"cpu": 1.8, "rate": None}),
    EverydayLoad("get", 0, {"cpu": 3.5, "rate": None}),
    EverydayLoad("header", 0, {"cpu": 3.0}),
    EverydayLoad("list", 0, {"cpu": 1.0}),
)
EVERYDAY: Final = tuple(row for load in EVERYDAY_LOADS for row in load.rows().values())

ONE_MEMBER: tuple[BenchmarkRow, ...] = (
    _throughput_row("put-64", "Put, 64 connections", RatioGoal(2.5)),
    _throughput_row("put-32k", "Put of 32 KB values under periodic compaction, 8 connections"),
    _throughput_row(
        "range-64", "Range of one cached key, linearizable, 64 connections", RatioGoal(8.0)
    ),
    _throughput_row("bulk-million", "Txn of 100 puts, 1,000,000 keys overwritten", RatioGoal(2.0)),
    _throughput_row("range-10k", "Range of 10,000 keys of 256 bytes", RatioGoal(2.0)),
    _throughput_row("count-only", "Range with count_only over 100,000 keys", RatioGoal(10.0)),
    _throughput_row(
        "past-pages",
        "Paginated list at a fixed revision, pages of 500, 100,000 keys, concurrent writes",
        RatioGoal(3.0),
    ),
    _throughput_row("watch-keys", "Watch events, 1,000 watchers with one key each", RatioGoal(1.5)),
    _cost_row("delay-p50", "Watch latency at 1,000 puts/s, p50", "ms", RatioGoal(1.0)),
    _cost_row("delay-p99", "Watch latency at 1,000 puts/s, p99", "ms", RatioGoal(1.0)),
    _cost_row(
        "frozen-event",
        "Maximum watch latency beside 300 frozen clients",
        "ms",
        AbsoluteGoal(1000, "ms"),
    ),
    _cost_row("resume-wait", "2,000 clients resume their watches: wait of a new connection", "s"),
    _cost_row("resume-cpu", "2,000 clients resume their watches: CPU time", "s", RatioGoal(1.0)),
    _cost_row("mixed-txn", "Mixed workload: update latency, p99", "ms", RatioGoal(1.2)),
    _cost_row("mixed-get", "Mixed workload: get latency, p99", "ms", RatioGoal(2.0)),
    _cost_row("mixed-list", "Mixed workload: latency of a page of 500, p99", "ms", RatioGoal(2.0)),
    _throughput_row("lease-grant", "LeaseGrant, 64 connections", RatioGoal(1.5)),
    _throughput_row("keep-alive", "LeaseKeepAlive on 100 streams", RatioGoal(1.5)),
    _cost_row("start-empty", "Startup time, empty member", "s", RatioGoal(1.0, True)),
    _cost_row("ctl-put", "CPU time of `etcdctl put` and `rusd ctl put`", "s"),
    _cost_row("memory-idle", "Resident memory, idle", "MB"),
    _cost_row("memory-1m", "Resident memory after 1,000,000 puts", "MB", RatioGoal(1.0)),
    _cost_row("restart-1m", "Restart time with 1,000,000 keys", "s", RatioGoal(1.0, True)),
    _cost_row(
        "p99-quiet",
        "Put latency at 1,000 puts/s, 1,000,000 keys, p99",
        "ms",
        AbsoluteGoal(4, "ms"),
    ),
    _cost_row("worst-quiet", "Maximum put latency at 1,000 puts/s", "ms", AbsoluteGoal(12, "ms")),
    _cost_row(
        "worst-compact",
        "Maximum put latency at 1,000 puts/s while 1,000,000 revisions are compacted",
        "ms",
        AbsoluteGoal(20, "ms"),
    ),
    _cost_row(
        "worst-defrag",
        "Maximum put latency at 1,000 puts/s during defragmentation",
        "ms",
        AbsoluteGoal(20, "ms"),
    ),
)

THREE_MEMBERS: tuple[BenchmarkRow, ...] = (
    _throughput_row("three-serial", "Put to the leader, one request at a time", RatioGoal(1.2)),
    _throughput_row("three-64", "Put to the leader, 64 connections", RatioGoal(3.0)),
    _throughput_row(
        "three-range-follower-64",
        "Range of one cached key, linearizable, to a follower, 64 connections",
        RatioGoal(1.5),
    ),
    _throughput_row("three-update-64", "Kubernetes update, to the leader, 64 connections"),
    _cost_row(
        "failover",
        "Failover time after the leader's process is killed",
        "s",
        AbsoluteGoal(1, "s"),
    ),
    _cost_row("restart-all", "Time until all are healthy after all three are killed", "s"),
    _cost_row("catch-up", "Catch-up time of a new follower, 1 GB", "s", RatioGoal(1.0)),
    BenchmarkRow(
        "serving",
        "Put throughput while a new follower catches up 1 GB, "
        "relative to afterwards, 8 connections",
        "%",
        AbsoluteGoal(90, "%", is_minimum=True),
    ),
)


QUOTA_VALUE_SIZES: Final = (100, 600)
_LINK: Final = "2 ms round trip"
_APISERVER: Final = "CPU time under kube-apiserver, three members with TLS"
_OBJECTS: Final = "500,000 objects"
_TEN_MILLION: Final = "10 million keys"

PRODUCTION: tuple[BenchmarkRow, ...] = (
    _cost_row(
        "rtt2-put", f"{_LINK}: 500 puts/s to the leader, p50", "ms", RatioGoal(1.0, strict=True)
    ),
    _cost_row(
        "rtt2-get-follower", f"{_LINK}: 500 gets/s of one cached key on a follower, p50", "ms"
    ),
    _throughput_row("rtt2-saturated", f"{_LINK}: puts, 2,048 in flight", RatioGoal(1.0)),
    _cost_row("apiserver-config-maps", f"{_APISERVER}: 10,000 ConfigMaps", "s", RatioGoal(1.5)),
    _throughput_row("objects-get", f"{_OBJECTS}: random gets", RatioGoal(2.0)),
    _throughput_row("objects-pages", f"{_OBJECTS}: list pages of 500", RatioGoal(2.0)),
    _cost_row("objects-memory", f"{_OBJECTS}: anonymous memory", "MB"),
    _cost_row("objects-disk", f"{_OBJECTS}: data directory", "GB"),
    _cost_row("objects-hash", f"{_OBJECTS}: HashKV", "s", RatioGoal(1.0)),
    _cost_row(
        "objects-compact", f"{_OBJECTS}: compaction of 50,000 revisions", "s", RatioGoal(1.0)
    ),
    _cost_row("objects-defrag", f"{_OBJECTS}: defragmentation", "s"),
    _cost_row("10m-memory", f"{_TEN_MILLION}: anonymous memory", "MB"),
    _cost_row("10m-disk", f"{_TEN_MILLION}: data directory", "GB"),
    _cost_row("10m-restart", f"{_TEN_MILLION}: restart", "s"),
    _cost_row("10m-snapshot", f"{_TEN_MILLION}: snapshot", "s", RatioGoal(1 / 1.25)),
    _cost_row(
        "10m-snapshot-put",
        f"{_TEN_MILLION}: maximum put latency during the snapshot",
        "ms",
        AbsoluteGoal(100, "ms"),
    ),
    _cost_row("1m-restore", "1 million keys: restore and start", "s"),
    _cost_row(
        "slow-disk-put",
        "1 ms per disk read: a put beside 256 uncached gets, p50",
        "ms",
        AbsoluteGoal(20, "ms"),
    ),
    _throughput_row("slow-disk-get", "1 ms per disk read: random gets"),
    *(
        BenchmarkRow(
            f"quota-{size}", f"Values of {size:,} bytes in a 128 MiB quota", "keys", RatioGoal(1.0)
        )
        for size in QUOTA_VALUE_SIZES
    ),
)

ETCD_TOOL: tuple[BenchmarkRow, ...] = (
    _throughput_row("tool-put-all", "`benchmark put`, 1,000 clients, to all members"),
    _throughput_row(
        "tool-range", "`benchmark range` of one cached key, linearizable, 1,000 clients"
    ),
)

FLEET: tuple[BenchmarkRow, ...] = (
    _cost_row("fleet-get-4", "Get of one cached key, 4 shared connections", "µs"),
    _cost_row("fleet-put-4", "Put, 4 shared connections", "µs"),
    _cost_row("fleet-get", "Get of one cached key, a connection per client", "µs", RatioGoal(1.5)),
    _cost_row("fleet-put", "Put, a connection per client", "µs", RatioGoal(1.5)),
    _cost_row("fleet-keepalive", "Keep-alive, a connection per client", "µs", RatioGoal(1.5)),
    _cost_row("fleet-watch", "Watch event, a connection per client", "µs", RatioGoal(1.5)),
)

LOGIN_LIMIT_S: Final = 30.0
LOGIN_FLEETS: Final = {
    "logins-600": (600, 1),
    "logins-2000": (2000, 1),
    "logins-users": (200, 200),
    "logins-many-users": (1000, 1000),
}
"""The numbers of clients and of users."""
STARTED_FLEETS: Final = ("logins-600", "logins-2000", "logins-users")
"""The fleets that go through a cold start. Hashing 1,000 passwords exceeds the limit."""
RESTARTED_FLEETS: Final = ("logins-600", "logins-users", "logins-many-users")
"""The fleets that go through a rolling restart."""


def _login_fleet_rows(name: str, clients: int, users: int) -> Iterator[BenchmarkRow]:
    fleet = f"{clients:,} clients with {'one password' if users == 1 else f'{users:,} users'}"
    if name in STARTED_FLEETS:
        title = f"Cold start, {fleet}"
        yield BenchmarkRow(f"{name}-start", title, "s", RatioGoal(1.0), "less", LOGIN_LIMIT_S)
    if name in RESTARTED_FLEETS:
        restart = f"Rolling restart, {fleet}"
        none = AbsoluteGoal(1, "")
        half = RatioGoal(2.0) if name == "logins-users" else None
        title = f"{restart}: longest wait"
        yield BenchmarkRow(f"{name}-wait", title, "s", half, "less", LOGIN_LIMIT_S)
        yield _cost_row(f"{name}-failed", f"{restart}: failed calls", "", none)
        yield _cost_row(f"{name}-lost", f"{restart}: lost leases", "", none)


LOGINS: tuple[BenchmarkRow, ...] = (
    *(row for name, sizes in LOGIN_FLEETS.items() for row in _login_fleet_rows(name, *sizes)),
    _throughput_row("logins-each-rate", "A login before each put, 8 in flight", RatioGoal(10.0)),
    _cost_row("logins-each-p50", "Another user's puts beside those logins: median latency", "ms"),
    _cost_row("logins-each-p99", "Another user's puts beside those logins: p99 latency", "ms"),
)

SIZING_VALUE_BYTES: Final = 2000
SIZING_KEYS: Final = {"sizing-100k": 100_000, "sizing-1m": 1_000_000}
SIZING_COLUMNS: Final = (
    _cost_row("memory", "memory", "MB"),
    _cost_row("disk", "disk", "GB"),
    _cost_row("restart", "restart", "s"),
    _cost_row("replace", "replace a member", "s"),
    _cost_row("backup", "back up", "s"),
    _cost_row("restore", "restore", "s"),
)
SIZING: tuple[BenchmarkRow, ...] = tuple(
    _cost_row(f"{name}-{column.name}", f"{keys:,} keys: {column.title}", column.unit)
    for name, keys in SIZING_KEYS.items()
    for column in SIZING_COLUMNS
)

READ_REPLICAS: tuple[BenchmarkRow, ...] = tuple(
    row
    for count, setup in ((0, "no read replica"), (2, "two read replicas"))
    for row in (
        _throughput_row(f"replicas-{count}-watch", f"Watch events, 1,000 watchers, {setup}"),
        _cost_row(
            f"replicas-{count}-cpu-watched", f"Leader CPU per put, 1,000 watchers, {setup}", "µs"
        ),
        _cost_row(f"replicas-{count}-cpu", f"Leader CPU per put, no watchers, {setup}", "µs"),
    )
)
"""Rows measured with three voters, without and with read replicas."""

STANDBY: tuple[BenchmarkRow, ...] = (
    _throughput_row("standby-0-put", "Put, no standby"),
    _throughput_row("standby-1-put", "Put, with a standby"),
    _cost_row("standby-0-source-cpu", "Source's CPU per put, no standby", "µs"),
    _cost_row("standby-1-source-cpu", "Source's CPU per put, with a standby", "µs"),
    _cost_row("standby-1-cpu", "Standby's CPU per put", "µs"),
    _cost_row("standby-1-drain", "Time until the standby has the last put", "s"),
    _throughput_row("standby-1-catch-up", "Revisions that a restarted standby copies"),
)
"""Rows measured with one member as the source, without and with a rusd standby."""

EXPORT_KEYS: Final = {"export-100k": 100_000, "export-1m": 1_000_000}
EXPORT: tuple[BenchmarkRow, ...] = tuple(
    replace(row, name=f"{name}-{row.name}", title=f"{keys:,} keys: {row.title}")
    for name, keys in EXPORT_KEYS.items()
    for row in (
        _cost_row("export", "export", "s", RatioGoal(1.0)),
        _throughput_row("apply-all", "keys copied to an empty cluster", RatioGoal(10.0)),
        _cost_row("apply-some", "apply a file in which 1 % of the keys differ", "s"),
        _cost_row("one-key", "one key from a snapshot", "s"),
        _cost_row("restore", "one key by restoring the snapshot and starting", "s"),
        _cost_row("memory", "memory of the largest command", "MB", AbsoluteGoal(300, "MB")),
    )
)
"""Rows measured with each server's own command-line tools."""

ROWS = (
    *EVERYDAY,
    *PRODUCTION,
    *ETCD_TOOL,
    *FLEET,
    *ONE_MEMBER,
    *THREE_MEMBERS,
    *READ_REPLICAS,
    *STANDBY,
    *LOGINS,
    *EXPORT,
    *SIZING,
)
ROWS_BY_NAME = {row.name: row for row in ROWS}
