"""The faults of a run and the configuration of its members, drawn from the run's seed.

Swarm testing: each run has only some kinds of faults, each with a rate of its own, so that a fault
that hides another does not do so in every run. Times are in thousandths of a tick.
"""

from dataclasses import dataclass
from random import Random
from typing import Final

TICK: Final = 1000


@dataclass(frozen=True, slots=True)
class CoreSchedule:
    """The faults, Raft settings and workload of one run. Each `_rate` is a probability per
    opportunity.
    """

    members: int
    ticks: int
    """The length of the fault phase, in ticks."""
    heartbeat_ticks: int
    election_ticks: int
    pre_vote: bool
    check_quorum: bool
    max_message_bytes: int
    max_inflight_messages: int
    max_inflight_bytes: int
    max_uncommitted_bytes: int
    max_committed_bytes: int
    drift: float
    """The maximum error of a member's tick length, as a fraction."""
    delay: int
    """The maximum latency of a message that has no long delay."""
    long_delay_rate: float
    drop_rate: float
    duplicate_rate: float
    sync_delay: int
    sync_failure_rate: float
    apply_delay: int
    """The maximum delay before committed entries are applied. 0 applies them immediately."""
    settle_delay: int
    """The maximum delay before a `Ready` is processed. 0 processes one after every input."""
    flush_rate: float
    compact_rate: float
    kept_entries: int
    """The most entries that a compaction leaves for followers that lag."""
    snapshot_delay: int
    snapshot_loss_rate: float
    fault_gap: int
    """Mean time between two faults."""
    faults: tuple[str, ...]
    """The fault kinds to draw from. A kind's weight is the number of times it is listed."""
    rejects_removed: bool
    """Whether members drop messages from peers that they know to be removed."""
    stops_removed: bool
    """Whether a member stops some time after it has applied its own removal."""
    clients: int
    client_pause: int
    value_bytes: int
    disturbance: str
    """The final fault. "leader" crashes the leader. The others affect a follower, which then
    returns: "both" isolates it, "in" drops its inbound messages, and "crash" crashes it.
    """
    has_unique_epochs: bool = True
    """If False, all epochs have the same ID, so that their checks cannot hide a bug in Raft's."""
    writes_during_disturbance: bool = True
    """If False, the follower returns with a current log, so only the leader lease stops it."""

    @property
    def prevents_disruption(self) -> bool:
        """Whether PreVote and CheckQuorum protect a healthy leader from disruption (thesis, 4.2.3
        and 9.6).
        """
        return self.pre_vote and self.check_quorum


def draw_schedule(rng: Random) -> CoreSchedule:
    """Draws a run's schedule."""

    def sometimes(probability: float, low: float, high: float) -> float:
        return low + (high - low) * rng.random() if rng.random() < probability else 0.0

    def between(low: int, high: int) -> int:
        return rng.randint(low, high)

    heartbeat_ticks, election_ticks = rng.choice(((1, 10), (1, 5), (2, 10), (1, 4), (3, 10)))
    faults: list[str] = []
    for kind, probability, max_weight in (
        ("crash", 0.6, 4),
        ("crash all", 0.15, 1),
        ("isolate", 0.5, 3),
        ("split", 0.3, 2),
        ("one way", 0.4, 3),
        ("pause", 0.3, 2),
        ("slow disk", 0.3, 2),
        ("transfer", 0.4, 2),
        ("membership", 0.6, 6),
        ("campaign", 0.2, 2),
        ("forget leader", 0.3, 4),
    ):
        if rng.random() < probability:
            faults += [kind] * between(1, max_weight)
    safe = rng.random() < 0.85
    return CoreSchedule(
        members=rng.choice((3, 3, 3, 3, 5, 5, 5, 1, 2, 4)),
        ticks=between(80, 240),
        heartbeat_ticks=heartbeat_ticks,
        election_ticks=election_ticks,
        pre_vote=safe or rng.random() < 0.5,
        check_quorum=safe or rng.random() < 0.5,
        max_message_bytes=rng.choice((0, 60, 300, 1 << 20)),
        max_inflight_messages=rng.choice((1, 2, 4, 256)),
        max_inflight_bytes=rng.choice((1, 200, 64 << 20)),
        max_uncommitted_bytes=rng.choice((100, 64 << 20, 64 << 20)),
        max_committed_bytes=rng.choice((0, 100, 64 << 20)),
        drift=sometimes(0.6, 0.0, 0.4),
        delay=between(50, rng.choice((200, 600, 3000))),
        long_delay_rate=sometimes(0.4, 0.0, 0.05),
        drop_rate=sometimes(0.5, 0.0, rng.choice((0.05, 0.3))),
        duplicate_rate=sometimes(0.4, 0.0, 0.1),
        sync_delay=between(20, rng.choice((100, 1000, 5000))),
        sync_failure_rate=sometimes(0.3, 0.0, 0.01),
        apply_delay=rng.choice((0, 0, 300, 3000)),
        settle_delay=rng.choice((0, 0, 100, 1000)),
        flush_rate=sometimes(0.7, 0.0, 0.5),
        compact_rate=sometimes(0.7, 0.0, 0.5),
        kept_entries=rng.choice((0, 0, 3, 20)),
        snapshot_delay=rng.choice((500, 3000, 20000)),
        snapshot_loss_rate=sometimes(0.5, 0.0, 0.5),
        fault_gap=rng.choice((2, 5, 10, 20)) * TICK,
        faults=tuple(faults),
        rejects_removed=rng.random() < 0.5,
        stops_removed=rng.random() < 0.5,
        clients=between(1, 5),
        client_pause=rng.choice((100, 1000, 5000)),
        value_bytes=rng.choice((0, 0, 50, 500)),
        disturbance=rng.choice(("leader", "both", "in", "crash")),
    )
