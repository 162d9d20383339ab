"""The rows of the benchmark table, each with rusd's performance goal."""

import statistics
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, Literal

Better = Literal["more", "less"]


@dataclass(frozen=True, slots=True)
class Ratio:
    """A relative goal: rusd is at least `minimum` times as good as etcd (better, if `strict`)."""

    least: float
    strict: bool = False

    def __str__(self) -> str:
        return f"{'>' if self.strict else '≥'} {self.least:.1f}"


@dataclass(frozen=True, slots=True)
class Bound:
    """An absolute goal in the row's unit: rusd's result is below `bound`, or at least `bound` if
    `is_minimum`.
    """

    bound: float
    unit: str
    reached: bool = False

    def __str__(self) -> str:
        return f"{'≥' if self.reached else '<'} {self.bound:g} {self.unit}"


@dataclass(frozen=True, slots=True)
class Row:
    """One row of the benchmark table. `combine` reduces the results of all rounds to one."""

    name: str
    work: str
    unit: str
    goal: Ratio | Bound | None
    better: Better = "more"
    combine: Callable[[Sequence[float]], float] = statistics.median

    def ratio(self, etcd: float, rusd: float) -> float:
        """Returns rusd's advantage over etcd: above 1, rusd is faster or smaller."""
        over, under = (rusd, etcd) if self.better == "more" else (etcd, rusd)
        return over / under if under else float("inf")

    def met(self, etcd: float | None, rusd: float) -> bool | None:
        """Returns whether the goal is met, or None if there is no goal or no etcd result to
        compare.
        """
        match self.goal:
            case Bound(bound, _, reached):
                return (rusd >= bound) is reached
            case Ratio(least, strict) if etcd is not None:
                ratio = self.ratio(etcd, rusd)
                return ratio > least if strict else ratio >= least
        return None


def _rate(name: str, work: str, goal: Ratio | None = None) -> Row:
    """Returns a throughput row, in operations per second."""
    return Row(name, work, "/s", goal)


def _cost(
    name: str,
    work: str,
    unit: str,
    goal: Ratio | Bound | None = None,
    combine: Callable[[Sequence[float]], float] = statistics.median,
) -> Row:
    """Returns a row for which lower is better, such as latency or memory."""
    return Row(name, work, unit, goal, "less", combine)


ONE_MEMBER: tuple[Row, ...] = (
    _rate("put-serial", "Put, one request at a time", Ratio(1.4)),
    _rate("put-1", "Put, 1 connection", Ratio(1.8)),
    _rate("put-8", "Put, 8 connections", Ratio(2.5)),
    _rate("put-64", "Put, 64 connections", Ratio(2.5)),
    _rate("put-same-8", "Put to a single key (h2load), 8 connections"),
    _rate("put-same-64", "Put to a single key (h2load), 64 connections", Ratio(3.0)),
    _rate("put-4k", "Put of 4 KB values under periodic compaction, 8 connections"),
    _rate("put-32k", "Put of 32 KB values under periodic compaction, 8 connections"),
    _rate("range-8", "Range of one key, linearizable, 8 connections", Ratio(1.5)),
    _rate("range-64", "Range of one key, linearizable, 64 connections", Ratio(8.0)),
    _rate("range-light-64", "Range of one key, linearizable, 64 connections (load.c)"),
    _rate("serial-8", "Range of one key, serializable, 8 connections", Ratio(1.5)),
    _rate("serial-64", "Range of one key, serializable, 64 connections", Ratio(1.5)),
    _rate("tls-put", "Put to a single key with TLS 1.3, 64 connections"),
    _rate("tls-range", "Range of one key with TLS 1.3, linearizable, 64 connections"),
    _rate(
        "txn-update-64",
        "Kubernetes update: Txn (compare mod revision, put, else range), 64 connections",
        Ratio(2.5),
    ),
    _rate(
        "txn-create-64",
        "Kubernetes create: the same Txn with mod revision 0, new keys, 64 connections",
        Ratio(2.0),
    ),
    _rate(
        "txn-conflict-64",
        "Kubernetes conflict: the same Txn with an old mod revision, 64 connections",
    ),
    _rate("bulk-new", "Txn of 100 puts, new keys, 8 connections", Ratio(2.0)),
    _rate("bulk-over", "Txn of 100 puts, existing keys, 8 connections", Ratio(2.0)),
    _rate("bulk-million", "Txn of 100 puts, 1,000,000 keys overwritten", Ratio(2.0)),
    _rate("range-10k", "Range of 10,000 keys of 256 bytes", Ratio(2.0)),
    _rate("keys-only", "Range of 10,000 keys with keys_only", Ratio(2.0)),
    _rate("limit-500", "Range with limit 500 over 100,000 keys", Ratio(3.0)),
    _rate("count-only", "Range with count_only over 100,000 keys", Ratio(10.0)),
    _rate(
        "past-pages",
        "Paginated list at a fixed revision, pages of 500, 100,000 keys, concurrent writes",
        Ratio(3.0),
    ),
    _rate("watch-1", "Watch events, 1 watcher", Ratio(1.5)),
    _rate("watch-100", "Watch events, 100 watchers", Ratio(1.2)),
    _rate("watch-1000", "Watch events, 1,000 watchers", Ratio(1.5)),
    _rate("watch-keys", "Watch events, 1,000 watchers with one key each", Ratio(1.5)),
    _cost("delay-p50", "Watch latency at 1,000 puts/s, p50", "ms", Ratio(1.0)),
    _cost("delay-p99", "Watch latency at 1,000 puts/s, p99", "ms", Ratio(1.0)),
    _cost("delay-100", "Watch latency, 100 watchers, 500 puts/s, p50", "ms", Ratio(1.0)),
    _cost("delay-1000", "Watch latency, 1,000 watchers, 50 puts/s, p50", "ms", Ratio(1.0)),
    _rate("mixed-rate", "Kubernetes mixed workload", Ratio(3.5)),
    _cost("mixed-txn", "Mixed workload: update latency, p99", "ms", Ratio(1.2)),
    _cost("mixed-get", "Mixed workload: get latency, p99", "ms", Ratio(2.0)),
    _cost("mixed-list", "Mixed workload: latency of a page of 500, p99", "ms", Ratio(2.0)),
    _cost("mixed-event", "Mixed workload: watch latency, p99", "ms", Ratio(1.2)),
    _rate("heartbeats", "Kubernetes node heartbeats", Ratio(2.5)),
    Row("nodes", "Most Kubernetes nodes whose heartbeats a member sustains", "nodes", None),
    _rate("lease-grant", "LeaseGrant, 64 connections", Ratio(1.5)),
    _rate("keep-alive", "LeaseKeepAlive on 100 streams", Ratio(1.5)),
    _cost("start-empty", "Startup time, empty member", "s", Ratio(1.0, True)),
    _cost("ctl-put", "CPU time of `etcdctl put` and `rusd ctl put`", "s"),
    _cost("memory-idle", "Resident memory, idle", "MB"),
    _cost("memory-20k", "Resident memory after 20,000 puts", "MB"),
    _cost("memory-1m", "Resident memory after 1,000,000 puts", "MB", Ratio(1.0)),
    _cost("anon-1m", "Anonymous memory after 1,000,000 puts", "MB"),
    _cost("restart-1m", "Restart time with 1,000,000 keys", "s", Ratio(1.0, True)),
    _cost(
        "p99-quiet", "Put latency at 1,000 puts/s, 1,000,000 keys, p99", "ms", Bound(4, "ms"), max
    ),
    _cost("worst-quiet", "Maximum put latency at 1,000 puts/s", "ms", Bound(12, "ms"), max),
    _cost(
        "worst-compact",
        "Maximum put latency at 1,000 puts/s while 1,000,000 revisions are compacted",
        "ms",
        Bound(20, "ms"),
        combine=max,
    ),
    _cost(
        "worst-defrag",
        "Maximum put latency at 1,000 puts/s during defragmentation",
        "ms",
        Bound(20, "ms"),
        combine=max,
    ),
)

THREE_MEMBERS: tuple[Row, ...] = (
    _rate("three-serial", "Put to the leader, one request at a time", Ratio(1.2)),
    _rate("three-8", "Put to the leader, 8 connections", Ratio(2.0)),
    _rate("three-64", "Put to the leader, 64 connections", Ratio(3.0)),
    _rate("three-follower-64", "Put to a follower, 64 connections", Ratio(2.0)),
    _rate(
        "three-range-64",
        "Range of one key, linearizable, to the leader, 64 connections",
        Ratio(1.5),
    ),
    _rate(
        "three-range-follower-64",
        "Range of one key, linearizable, to a follower, 64 connections",
        Ratio(1.5),
    ),
    _rate("three-update-64", "Kubernetes update, to the leader, 64 connections"),
    _rate("three-heartbeats", "Kubernetes node heartbeats, to the leader", Ratio(2.0)),
    _cost(
        "failover",
        "Failover time after the leader's process is killed",
        "s",
        Bound(1, "s"),
    ),
    _cost("catch-up", "Catch-up time of a new follower, 1 GB", "s", Ratio(1.0)),
    Row(
        "serving",
        "Put throughput while a new follower catches up 1 GB, "
        "relative to afterwards, 8 connections",
        "%",
        Bound(90, "%", reached=True),
    ),
)

LARGE_STORE: tuple[Row, ...] = (
    Row("large-fill", "Puts of 10 KiB, 64 connections, until the store is full", "MB/s", None),
    _cost("large-size", "Database size, as reported by Status", "GB"),
    _cost("large-restart", "Restart time, cold page cache", "s"),
    _cost("large-get", "Range of one cold key, p50", "ms"),
    _cost("large-get-1000", "Range of 1,000 cold keys in the middle, p50", "ms"),
    _cost("large-count", "Range with count_only over all keys, p50", "ms"),
    _cost("large-compact", "Compaction after 10 % of the keys were overwritten", "s", Ratio(1.0)),
    _cost("large-defrag", "Defragmentation after the compaction", "s"),
    Row("large-freed", "Space reclaimed by compaction and defragmentation", "GB", None),
    _cost("large-disk", "Data directory afterwards, including the WAL", "GB"),
    _cost("large-backup", "Backup (Maintenance.Snapshot) to a client", "s", Ratio(1.0)),
    Row("large-backup-rate", "Backup throughput", "MB/s", None),
    _cost("large-backup-memory", "Peak resident memory during the backup", "MB"),
    _cost("large-backup-anon", "Peak anonymous memory during the backup", "MB"),
    _cost(
        "large-backup-worst",
        "Maximum put latency at 200 puts/s during the backup",
        "ms",
        combine=max,
    ),
    _cost("large-hash", "HashKV over all keys", "s", Ratio(1.0)),
    _cost("large-catch-up", "Catch-up time of a new learner", "s"),
)

MILLIONS: tuple[Row, ...] = (
    _cost("millions-restart", "Restart time", "s", Bound(5, "s")),
    _cost("millions-restore", "`snapshot restore`", "s", Bound(20, "s")),
    _cost("millions-compact", "Maximum put latency during compaction", "ms", Bound(50, "ms")),
    _cost("millions-backup", "Maximum put latency during backup", "ms", Bound(50, "ms")),
    _cost("millions-defrag", "Maximum put latency during defragmentation", "ms", Bound(50, "ms")),
)
"""Rows measured with three million keys and 1,000 puts per second."""

LOOP_GOALS: Final = {
    "txn-update-64": 10.0,
    "put-64": 8.0,
    "range-64": 2.5,
    "three-update-64": 14.0,
    "three-64": 11.0,
    "three-range-64": 3.0,
}
"""The maximum event loop CPU time per request, in microseconds, by row."""

_ALONE: Final = (
    "As in etcd, a single put costs one WAL fsync and one round trip. rusd's remaining CPU "
    "time is spread over many functions, each with cold caches. Pre-zeroing the WAL gained 8 "
    "% (decision 0003); direct I/O would gain a few microseconds."
)
_BULK: Final = (
    "RocksDB takes about 30 % of the event loop's time: 0.4 µs to add a row to a batch and "
    "0.1 to 0.8 µs to write it, with two or three rows per put. Single-writer memtables, "
    "unordered writes and other memtable sizes gained nothing. RocksDB's threads use most of "
    "the second core; decision 0059 describes what removed its stalls and what did not help. "
    "At a lower priority they allow 6 % more throughput, but starve on a busy machine "
    "(decision 0060)."
)
_UPDATES: Final = (
    "An update waits for the disk. Values of 1 KiB or more are now written to RocksDB only "
    "once, which halves the bytes and leaves a third as many fsyncs over 4 ms."
)
_WORST: Final = (
    "A WAL fsync queues behind the files that RocksDB writes, although they are small. "
    "Merging fewer files (decision 0004) cut the latency during a compaction to a quarter, "
    "and startup no longer rewrites files (decision 0059). The host's disk is shared, so some "
    "fsyncs are slow even when this machine writes nothing else."
)
_SHARED: Final = "Three members and the load generator share two cores."
LOOP_TRIED: Final = (
    "The time is spread over many functions, and varies by a third with the load on the host. "
    "Decision 0058 describes what helped and what did not."
)
TRIED: Final[dict[str, str]] = {
    "put-serial": _ALONE,
    "three-serial": (f"{_ALONE} {_SHARED}"),
    "three-64": _SHARED,
    "serving": (
        f"{_SHARED} Six other runs gave 70 to 84 %, with and without long time slices for the "
        "snapshot's threads. Half the snapshot rate gave 78 and 99 %, but doubles the "
        "catch-up time; twice the rate gave 67 %."
    ),
    "delay-p50": _ALONE,
    "keep-alive": (
        "No optimization was attempted. The rounds of one run ranged from 151,000 to "
        "298,000/s, and etcd's from 74,000 to 152,000/s."
    ),
    "catch-up": (
        "This is a single round. Seven others on the same day took 3.4 to 4.2 s, with and "
        "without long time slices for the snapshot's threads."
    ),
    "range-64": (
        "The load generator is the bottleneck: it saturates one of the two cores. The next "
        "row uses a lighter one."
    ),
    "bulk-new": _BULK,
    "bulk-over": _BULK,
    "bulk-million": _BULK,
    "mixed-rate": (
        "A request produces 30 KB of responses and events on average. Half of the event "
        "loop's time goes into copying and sending the pages of 500, which come from memory "
        "(decision 0032). Without pages, a request takes 23 µs instead of 41."
    ),
    "mixed-txn": _UPDATES,
    "mixed-event": _UPDATES,
    "p99-quiet": _WORST,
    "worst-quiet": _WORST,
    "worst-defrag": _WORST,
    "worst-compact": _WORST,
    "millions-restart": (
        "Each key is read into a dictionary, which takes 1.4 to 2.6 µs. Four runs on the same "
        "day took 4 to 8 s, depending on the machine's speed. Huge pages save a tenth."
    ),
    "millions-compact": (f"{_WORST} An earlier run measured 1.5 s, for an unknown reason."),
    "millions-backup": _WORST,
    "millions-defrag": _WORST,
    "large-compact": (
        "Half of the time goes into reading all events up to the revision, with their values. "
        "The pauses of `--compaction-sleep-interval` are the other half."
    ),
    "large-backup": (
        "The data is read twice, first for the size and then for the content. Larger messages "
        "have halved the client's CPU time."
    ),
    "large-hash": (
        "RocksDB verifies, decompresses and copies each value, while etcd reads mapped "
        "memory. A faster CRC-32 (ISA-L) would save a fifth. Only checksums stored with the "
        "keys would match etcd, and every put would pay for them."
    ),
}
"""Why a goal is missed and what was tried, by row. The page shows it only for missed goals."""

ROWS = (*ONE_MEMBER, *THREE_MEMBERS, *MILLIONS, *LARGE_STORE)
BY_NAME = {row.name: row for row in ROWS}
