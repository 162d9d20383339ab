"""The rows of the benchmark's table, each with the goal that rusd must reach."""

import statistics
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, Literal

Better = Literal["more", "less"]


@dataclass(frozen=True, slots=True)
class Ratio:
    """rusd must be at least `least` times as good as etcd; if `strict`, better than that."""

    least: float
    strict: bool = False

    def __str__(self) -> str:
        return f"{'>' if self.strict else '≥'} {self.least:.1f}"


@dataclass(frozen=True, slots=True)
class Bound:
    """rusd's figure is below a bound, in the row's unit, or reaches it, whatever etcd's is."""

    bound: float
    unit: str
    reached: bool = False

    def __str__(self) -> str:
        return f"{'≥' if self.reached else '<'} {self.bound:g} {self.unit}"


@dataclass(frozen=True, slots=True)
class Row:
    """One figure of the table; `combine` makes one of those of all rounds."""

    name: str
    work: str
    unit: str
    goal: Ratio | Bound | None
    better: Better = "more"
    combine: Callable[[Sequence[float]], float] = statistics.median

    def ratio(self, etcd: float, rusd: float) -> float:
        """How many times as good rusd is: above 1, rusd is faster or smaller."""
        over, under = (rusd, etcd) if self.better == "more" else (etcd, rusd)
        return over / under if under else float("inf")

    def met(self, etcd: float | None, rusd: float) -> bool | None:
        """Whether the goal is reached; None where there is none, or nothing to compare with."""
        match self.goal:
            case Bound(bound, _, reached):
                return (rusd >= bound) is reached
            case Ratio(least, strict) if etcd is not None:
                ratio = self.ratio(etcd, rusd)
                return ratio > least if strict else ratio >= least
        return None


def _rate(name: str, work: str, goal: Ratio | None = None) -> Row:
    """How often something is done in a second."""
    return Row(name, work, "/s", goal)


def _cost(
    name: str,
    work: str,
    unit: str,
    goal: Ratio | Bound | None = None,
    combine: Callable[[Sequence[float]], float] = statistics.median,
) -> Row:
    """What should be small."""
    return Row(name, work, unit, goal, "less", combine)


ONE_MEMBER: tuple[Row, ...] = (
    _rate("put-serial", "Put, one request at a time", Ratio(1.4)),
    _rate("put-1", "Put, 1 connection", Ratio(1.8)),
    _rate("put-8", "Put, 8 connections", Ratio(2.5)),
    _rate("put-64", "Put, 64 connections", Ratio(2.5)),
    _rate("put-same-8", "Put of one and the same key (h2load), 8 connections"),
    _rate("put-same-64", "Put of one and the same key (h2load), 64 connections", Ratio(3.0)),
    _rate("put-4k", "Put of 4 KB values under periodic compaction, 8 connections"),
    _rate("put-32k", "Put of 32 KB values under periodic compaction, 8 connections"),
    _rate("range-8", "Range of one key, linearizable, 8 connections", Ratio(1.5)),
    _rate("range-64", "Range of one key, linearizable, 64 connections", Ratio(8.0)),
    _rate("range-light-64", "the same by load.c, which needs less of the machine than h2load"),
    _rate("serial-8", "Range of one key, serializable, 8 connections", Ratio(1.5)),
    _rate("serial-64", "Range of one key, serializable, 64 connections", Ratio(1.5)),
    _rate("tls-put", "put-same-64 with TLS 1.3"),
    _rate("tls-range", "range-64 with TLS 1.3"),
    _rate(
        "txn-update-64",
        "Kubernetes' update: Txn (compare mod revision, put, else range), 64 connections",
        Ratio(2.5),
    ),
    _rate(
        "txn-create-64",
        "Kubernetes' create: the same Txn with mod revision 0, new keys, 64 connections",
        Ratio(2.0),
    ),
    _rate(
        "txn-conflict-64",
        "Kubernetes' conflict: the same Txn with an old mod revision, 64 connections",
    ),
    _rate("bulk-new", "Txn of 100 puts, new keys, 8 connections", Ratio(2.0)),
    _rate("bulk-over", "Txn of 100 puts, keys that exist, 8 connections", Ratio(2.0)),
    _rate("bulk-million", "Txn of 100 puts, 1,000,000 keys overwritten", Ratio(2.0)),
    _rate("range-10k", "Range of 10,000 keys of 256 bytes", Ratio(2.0)),
    _rate("keys-only", "Range of 10,000 keys with keys_only", Ratio(2.0)),
    _rate("limit-500", "Range with limit 500 over 100,000 keys", Ratio(3.0)),
    _rate("count-only", "Range with count_only over 100,000 keys", Ratio(10.0)),
    _rate(
        "past-pages",
        "Pages of 500 at the revision of the first one, 100,000 keys, writes going on",
        Ratio(3.0),
    ),
    _rate("watch-1", "Events delivered to 1 watcher", Ratio(1.5)),
    _rate("watch-100", "Events delivered to 100 watchers", Ratio(1.2)),
    _rate("watch-1000", "Events delivered to 1,000 watchers", Ratio(1.5)),
    _rate("watch-keys", "Events delivered to 1,000 watchers of a key each", Ratio(1.5)),
    _cost("delay-p50", "Put to event, 1,000 puts a second, p50", "ms", Ratio(1.0)),
    _cost("delay-p99", "Put to event, 1,000 puts a second, p99", "ms", Ratio(1.0)),
    _cost("delay-100", "Put to event, 100 watchers, 500 puts a second, p50", "ms", Ratio(1.0)),
    _cost("delay-1000", "Put to event, 1,000 watchers, 50 puts a second, p50", "ms", Ratio(1.0)),
    _rate("mixed-rate", "Kubernetes' mix of calls (below)", Ratio(3.5)),
    _cost("mixed-txn", "its updates, p99", "ms", Ratio(1.2)),
    _cost("mixed-get", "its gets, p99", "ms", Ratio(2.0)),
    _cost("mixed-list", "its pages of 500, p99", "ms", Ratio(2.0)),
    _cost("mixed-event", "its updates to their events, p99", "ms", Ratio(1.2)),
    _rate("heartbeats", "Heartbeats of Kubernetes' nodes (below)", Ratio(2.5)),
    Row("nodes", "The largest cluster whose heartbeats a member carries", "nodes", None),
    _rate("lease-grant", "LeaseGrant, 64 connections", Ratio(1.5)),
    _rate("keep-alive", "LeaseKeepAlive on 100 streams", Ratio(1.5)),
    _cost("start-empty", "Start of an empty member to ready", "s", Ratio(1.0, True)),
    _cost("ctl-put", "Processor time of `etcdctl put`, `rusd ctl put`", "s"),
    _cost("memory-idle", "Resident memory, idle", "MB"),
    _cost("memory-20k", "Resident memory after 20,000 puts", "MB"),
    _cost("memory-1m", "Resident memory after 1,000,000 puts", "MB", Ratio(1.0)),
    _cost("anon-1m", "of which not mapped files", "MB"),
    _cost("restart-1m", "Restart with 1,000,000 keys to ready", "s", Ratio(1.0, True)),
    _cost(
        "p99-quiet", "Put at 1,000 puts a second, 1,000,000 keys, p99", "ms", Bound(4, "ms"), max
    ),
    _cost("worst-quiet", "Worst put at 1,000 puts a second", "ms", Bound(12, "ms"), max),
    _cost(
        "worst-compact",
        "Worst put at 1,000 puts a second while 1,000,000 revisions are compacted",
        "ms",
        Bound(20, "ms"),
        combine=max,
    ),
    _cost(
        "worst-defrag",
        "Worst put at 1,000 puts a second during defragmentation",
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
    _rate("three-update-64", "Kubernetes' update, to the leader, 64 connections"),
    _rate("three-heartbeats", "Heartbeats of Kubernetes' nodes (below), to the leader", Ratio(2.0)),
    _cost(
        "failover",
        "The leader killed: until the first write through another member",
        "s",
        Bound(1, "s"),
    ),
    _cost("catch-up", "A fresh follower catches up 1 GB", "s", Ratio(1.0)),
    Row(
        "serving",
        "Puts to the leader, 8 connections, while a fresh follower catches up 1 GB: "
        "of those once it has",
        "%",
        Bound(90, "%", reached=True),
    ),
)

LARGE_STORE: tuple[Row, ...] = (
    Row("large-fill", "Puts of 10 KiB, 64 connections, until the store is full", "MB/s", None),
    _cost("large-size", "Size that Status tells", "GB"),
    _cost("large-restart", "Restart of a cold member to ready", "s"),
    _cost("large-get", "Range of one cold key, p50", "ms"),
    _cost("large-get-1000", "Range of 1,000 cold keys in the middle, p50", "ms"),
    _cost("large-count", "Range with count_only over all keys, p50", "ms"),
    _cost("large-compact", "Compaction of a tenth, which was overwritten", "s", Ratio(1.0)),
    _cost("large-defrag", "Defragmentation after it", "s"),
    Row("large-freed", "Given back by both", "GB", None),
    _cost("large-disk", "The data directory then, with the log", "GB"),
    _cost("large-backup", "Backup (Maintenance.Snapshot) to a client", "s", Ratio(1.0)),
    Row("large-backup-rate", "of which the client got", "MB/s", None),
    _cost("large-backup-memory", "Peak resident memory during the backup", "MB"),
    _cost("large-backup-anon", "of which not mapped files", "MB"),
    _cost("large-backup-worst", "Worst put at 200 puts a second meanwhile", "ms", combine=max),
    _cost("large-hash", "HashKV over all", "s", Ratio(1.0)),
    _cost("large-catch-up", "A fresh learner catches up", "s"),
)

MILLIONS: tuple[Row, ...] = (
    _cost("millions-restart", "Restart to ready", "s", Bound(5, "s")),
    _cost("millions-restore", "`snapshot restore` of its backup", "s", Bound(20, "s")),
    _cost("millions-compact", "Worst put during a compaction", "ms", Bound(50, "ms")),
    _cost("millions-backup", "Worst put during a backup", "ms", Bound(50, "ms")),
    _cost("millions-defrag", "Worst put during a defragmentation", "ms", Bound(50, "ms")),
)
"""With three million keys, and 1,000 puts a second."""

LOOP_GOALS: Final = {
    "txn-update-64": 10.0,
    "put-64": 8.0,
    "range-64": 2.5,
    "three-update-64": 14.0,
    "three-64": 11.0,
    "three-range-64": 3.0,
}
"""By row: the most microseconds of the event loop's time for a call."""

_ALONE: Final = (
    "A put alone takes as long as a sync of the disk and the way there and back, as in etcd. What"
    " is left of rusd's own time is spread over many functions, each with cold caches. Zeros ahead "
    "in the log gained 8 % (decision 0003); direct I/O would gain a few microseconds."
)
_BULK: Final = (
    "About 30 % of the event loop's time go into RocksDB: 0.4 µs to add a row to a batch, and 0.1"
    " to 0.8 to write it, with two or three rows a put. Tried without gain: memtables for one "
    "writer, unordered writes, other sizes of memtables. RocksDB's threads take most of the second "
    "core; decision 0059 has what ended its stalls, and what did not help. At a lower priority "
    "they leave 6 % more, but starve on a busy machine (decision 0060)."
)
_UPDATES: Final = (
    "An update waits for the disk. Values of a KiB and more are written to RocksDB once now: half"
    " as many bytes, and a third as many syncs that take over 4 ms."
)
_WORST: Final = (
    "The disk: a sync of the log waits behind the files that RocksDB writes, though they are "
    "small. Fewer merges of files (decision 0004) have made it a quarter"
    " of what it was during a compaction, and a start has no files written again (decision 0059). "
    "The host shares its disk: some syncs are slow while this machine writes nothing else."
)
_SHARED: Final = "Three members and the load generator share two cores."
LOOP_TRIED: Final = (
    "The time is spread over many functions, and moves by a third with the load on the machine's "
    "host. Decision 0058 has what helped, and what did not."
)
TRIED: Final[dict[str, str]] = {
    "put-serial": _ALONE,
    "three-serial": f"{_ALONE} {_SHARED}",
    "three-64": _SHARED,
    "serving": f"{_SHARED} Six other runs gave 70 to 84 %, with long time slices for the "
    "snapshot's threads and without. Half of the snapshot's rate gave 78 and 99 %, and the "
    "follower waits twice as long; twice the rate gave 67 %.",
    "delay-p50": _ALONE,
    "keep-alive": "Nothing was tried. The rounds of one run had 151,000 to 298,000 a second, and "
    "etcd's 74,000 to 152,000.",
    "catch-up": "It is one round. Seven others on the same day took 3.4 to 4.2 s, with long time "
    "slices for the snapshot's threads and without.",
    "range-64": "The load generator is the slower side: it takes the whole of one of two cores. "
    "The next row has a lighter one.",
    "bulk-new": _BULK,
    "bulk-over": _BULK,
    "bulk-million": _BULK,
    "mixed-rate": "A call has 30 KB of answers and events: half of the event loop's time goes into "
    "the pages of 500, to copy them and to send them. They come from memory (decision 0032). "
    "Without pages, a call takes 23 µs and not 41.",
    "mixed-txn": _UPDATES,
    "mixed-event": _UPDATES,
    "p99-quiet": _WORST,
    "worst-quiet": _WORST,
    "worst-defrag": _WORST,
    "worst-compact": _WORST,
    "millions-restart": "Each key is read and put into a dictionary, which takes 1.4 to 2.6 µs: "
    "from 4 to 8 s in four runs on the same day, as fast as the machine was. Huge pages: a tenth "
    "less.",
    "millions-compact": f"{_WORST} An earlier run had 1.5 s, and its cause is not known.",
    "millions-backup": _WORST,
    "millions-defrag": _WORST,
    "large-compact": "All events up to the revision are read, with their values. That is half of "
    "the time, and the pauses of `--compaction-sleep-interval` are the other half.",
    "large-backup": "The data is read twice: for the size, and then for the content. Larger "
    "messages have halved the client's processor time.",
    "large-hash": "RocksDB checks, unpacks and copies each value, which etcd reads in mapped "
    "memory. A faster CRC-32 (ISA-L) would save a fifth. Only checksums that are stored with the "
    "keys would reach etcd, and each put would pay for them.",
}
"""By row: why its goal is missed, and what was tried. The page has it where that is so."""

ROWS = (*ONE_MEMBER, *THREE_MEMBERS, *MILLIONS, *LARGE_STORE)
BY_NAME = {row.name: row for row in ROWS}
