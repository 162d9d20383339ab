"""Which learners are promoted automatically."""

import asyncio

import pytest

from rusd.membership.promotion import next_promotions, wait_for_own_promotion
from rusd.pb.rpc_pb2 import Member
from rusd.statemachine.ids import LearnerOrigin, generate_learner_id
from rusd.statemachine.membership import Membership

_ORIGINS = {"j": LearnerOrigin.JOINS, "r": LearnerOrigin.REPLACES}


@pytest.mark.parametrize(
    ("voters", "learners", "promoted"),
    [
        (1, "J", ""),
        (1, "JJ", "JJ"),
        (2, "J", "J"),
        (3, "J", ""),
        (3, "Jj", ""),  # a dead learner is no partner
        (3, "JJ", "JJ"),
        (2, "M", ""),
        (2, "RJ", "R"),
        (2, "rJ", ""),  # the replacement would make four
        (2, "vJ", ""),
        (3, "R", "R"),
    ],
)
def test_promotions_keep_the_number_of_voters_odd(
    voters: int, learners: str, promoted: str
) -> None:
    """J joins, R replaces a voter, M was added manually; lower case is not ready; v is vacant."""
    membership = Membership(1, 1, {id_: Member(ID=id_) for id_ in range(1, voters + 1)})
    for number, kind in enumerate(learners):
        urls = [f"http://127.0.0.1:{number}"]
        origin = _ORIGINS.get(kind.lower())
        id_ = 100 if origin is None else generate_learner_id(urls, origin, number)
        rows = membership.awaiting_replacement if kind == "v" else membership.members
        rows[id_] = Member(ID=id_, name=kind, peerURLs=urls, isLearner=kind != "v")
    chosen = next_promotions(membership, lambda learner: learner.name.isupper())
    assert "".join(learner.name for learner in chosen) == promoted


@pytest.mark.parametrize("origin", _ORIGINS.values())
async def test_only_a_replacement_waits_for_its_promotion(origin: LearnerOrigin) -> None:
    urls = ["http://127.0.0.1:1"]
    local = Member(ID=generate_learner_id(urls, origin, 0), peerURLs=urls, isLearner=True)
    waiting = asyncio.create_task(
        wait_for_own_promotion(Membership(local.ID, local.ID, {local.ID: local}))
    )
    await asyncio.sleep(0)
    assert waiting.done() == (origin is LearnerOrigin.JOINS)
    local.isLearner = False
    await waiting
