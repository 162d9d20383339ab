"""The explanations that docs/benchmarks.md gives for the rows in which etcd is ahead."""

from typing import Final

from benchmarks.goals import EXPORT_KEYS

_UNBATCHED: Final = "Nothing is batched, so each message needs its own TLS record and system calls."
_CONFIRMED: Final = "rusd confirms each batch of renewals with a quorum, and etcd does not."
_LOW_RATE: Final = "At this rate little is batched, and the code runs with cold CPU caches."
DEFICIT_CAUSES: Final = {
    **{f"everyday-keep-alive-300-{each}": _CONFIRMED for each in ("cpu", "p50", "p99")},
    **{f"everyday-{kind}-200-p50": _LOW_RATE for kind in ("mix", "event")},
    **{
        f"everyday-{kind}-1000-p50": "Unknown. The members alone use over one core of two."
        for kind in ("mix", "update")
    },
    "everyday-compaction-1000-max": "Unknown. Three members compact at once on two cores.",
    "ctl-put": "Each command starts Python and imports grpcio. etcdctl works with rusd too.",
    "objects-hash": (
        "rusd finds the live values, copies each out of RocksDB with several calls from Python, "
        "and computes its CRC-32 in software. etcd hashes its mapped file in place."
    ),
    "start-empty": "For 1.0 s, a new member waits in case an existing cluster contacts it.",
    "memory-idle": "The interpreter and its modules are in memory from the start.",
    **dict.fromkeys(
        ("1m-restore", *(f"{name}-restore" for name in EXPORT_KEYS)),
        "etcd copies the file. rusd converts each record to RocksDB's rows.",
    ),
    "fleet-keepalive": f"The tool opens a stream for each renewal. {_CONFIRMED}",
    "fleet-watch": _UNBATCHED,
    "resume-cpu": "Each watcher takes a step for each batch of past events.",
    "resume-wait": "New connections share the event loop with the catch-up.",
    "10m-disk": "A value below 1 KiB is stored twice, to save a lookup.",
    "10m-snapshot": (
        "etcd sends its file as it is. rusd scans its keys and its events to verify them and to "
        "size the file, and then scans the events again to convert them."
    ),
    **dict.fromkeys(
        ("p99-quiet", "worst-quiet"),
        "The periodic jobs wake together every second, and take 1 to 3 ms of CPU time, during "
        "which requests wait.",
    ),
    **dict.fromkeys(("delay-p50", "worst-compact"), "Unknown."),
    "restart-all": (
        "Each member starts Python and imports its modules, and here all three do so at once on "
        "two cores. With a million keys, one rusd member restarts faster than etcd."
    ),
}
"""Why etcd is ahead, by row."""
