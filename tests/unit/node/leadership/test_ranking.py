"""The reasons for a leader transfer form one order."""

from graphlib import TopologicalSorter
from itertools import pairwise, product
from math import inf

import pytest

from rusd.node.leadership.ranking import Fitness, TransferReason, assess, reason_to_prefer
from rusd.pb.peer_pb2 import FitnessReport


def test_competing_reasons_form_no_cycle() -> None:
    problems = [frozenset[int](), *(frozenset([each]) for each in TransferReason if each.is_urgent)]
    voters = [Fitness(*each) for each in product(problems, (0, 1), (-1, 0), (0.001, 0.01, 0.1))]
    successors = {x: [each for each in voters if reason_to_prefer(each, x)] for x in voters}
    assert not successors[Fitness(quorum_round_trip_s=0.01)]
    assert successors[Fitness(quorum_round_trip_s=0.1)]
    TopologicalSorter(successors).prepare()  # raises CycleError


def test_voter_that_cannot_persist_its_vote_is_never_preferred() -> None:
    corrupt = Fitness(frozenset([TransferReason.CORRUPTION]))
    assert reason_to_prefer(Fitness(), corrupt) is TransferReason.CORRUPTION
    assert reason_to_prefer(Fitness(frozenset([TransferReason.DISK_FULL])), corrupt) is None


def test_reasons_keep_the_values_that_members_exchange() -> None:
    assert {each.name: each.value for each in TransferReason} == {
        "STOPPING": 10, "NO_PROGRESS": 20, "CORRUPTION": 30, "DISK_FULL": 40, "DISK_STALL": 50,
        "STANDBY_SOURCE": 60, "ARCHIVE_ACCESS": 70, "ARCHIVE_ERRORS": 80, "STALLED_LINKS": 90,
        "PRIORITY": 100, "SLOW_LINKS": 110,
    }  # fmt: skip
    assert [each for each in TransferReason if each.is_urgent] == list(TransferReason)[:7]


def having(problem: TransferReason) -> Fitness:
    return Fitness(frozenset([problem]))


@pytest.mark.parametrize(
    ("candidate", "leader", "reason"),
    [
        (Fitness(), Fitness(), None),
        (Fitness(priority=1), Fitness(), TransferReason.PRIORITY),
        (Fitness(), Fitness(priority=1, quorum_round_trip_s=1), None),
        (
            Fitness(stalled_links=1),
            Fitness(stalled_links=2, priority=1),
            TransferReason.STALLED_LINKS,
        ),
        (Fitness(stalled_links=1, priority=1), Fitness(), None),
        (Fitness(stalled_links=1), having(TransferReason.DISK_FULL), TransferReason.DISK_FULL),
        (having(TransferReason.NO_PROGRESS), having(TransferReason.STOPPING), None),
        (Fitness(), Fitness(quorum_round_trip_s=0.02), None),
        (Fitness(quorum_round_trip_s=0.1), Fitness(quorum_round_trip_s=0.31), None),
        (
            Fitness(quorum_round_trip_s=0.1),
            Fitness(quorum_round_trip_s=0.33),
            TransferReason.SLOW_LINKS,
        ),
    ],
)
def test_most_important_difference_decides(
    candidate: Fitness, leader: Fitness, reason: TransferReason | None
) -> None:
    assert reason_to_prefer(candidate, leader) is reason


def test_rank_puts_disqualified_voters_last() -> None:
    problems = (TransferReason.ARCHIVE_ERRORS, TransferReason.CORRUPTION, TransferReason.DISK_STALL)
    ranked = [Fitness(priority=1), Fitness(), Fitness(stalled_links=1), *map(having, problems)]
    assert all(better.rank < worse.rank for better, worse in pairwise(ranked))


@pytest.mark.parametrize(
    ("voters", "stalled_links", "quorum_round_trip_s"),
    [
        ((1,), 0, 0),
        ((1, 2, 3), 0, 0.25),
        ((1, 2, 4), 1, 0.5),
        ((1, 2, 5), 1, 0.5),
        ((1, 4, 5), 2, inf),
        ((1, 2, 3, 4, 5), 2, 0.5),
        ((1, 2, 4, 5), 2, inf),
    ],
)
def test_link_to_a_voter_counts_unless_either_end_omits_it(
    voters: tuple[int, ...], stalled_links: int, quorum_round_trip_s: float
) -> None:
    own = FitnessReport(priority=7, problems=[30], round_trips_s={2: 0.5, 3: 0.25, 4: 0.125})
    reports = {1: own, 2: FitnessReport(round_trips_s={1: 9}), 4: FitnessReport()}
    problems = frozenset([30, TransferReason.NO_PROGRESS] if quorum_round_trip_s == inf else [30])
    assert assess(1, reports, voters) == Fitness(problems, stalled_links, 7, quorum_round_trip_s)
