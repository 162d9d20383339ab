"""The reasons for a leader transfer form one order."""

from graphlib import TopologicalSorter
from itertools import product

from rusd.node.leadership.ranking import Fitness, TransferReason, reason_to_prefer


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
