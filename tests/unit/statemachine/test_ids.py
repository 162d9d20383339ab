"""Tests of member and cluster IDs against values that etcd generated."""

import pytest

from rusd.statemachine.ids import (
    LearnerOrigin,
    cluster_id,
    generate_learner_id,
    learner_origin_from_id,
    member_id,
)

MEMBER_IDS = (0xEDB0277624D6BA4F, 0xD6EC61671709C39B, 0x8A51962776471D9A)
"""The member IDs of a cluster with the token `my-token`."""


@pytest.mark.parametrize(
    ("urls", "token", "expected"),
    [
        (["http://localhost:2380"], "etcd-cluster", 0x8E9E05C52164694D),
        (["http://127.0.0.1:13601"], "tok", 5164039269395094839),
        (["http://127.0.0.1:13602", "http://127.0.0.1:13601"], "my-token", MEMBER_IDS[0]),
        (["http://127.0.0.1:13601", "http://127.0.0.1:13602"], "my-token", MEMBER_IDS[0]),
        (["http://127.0.0.1:13621"], "my-token", MEMBER_IDS[1]),
        (["http://127.0.0.1:13631"], "my-token", MEMBER_IDS[2]),
    ],
)
def test_member_id_matches_etcd(urls: list[str], token: str, expected: int) -> None:
    assert member_id(urls, token) == expected


@pytest.mark.parametrize(
    ("members", "expected"),
    [
        ([0x8E9E05C52164694D], 0xCDF818194E3A8C32),
        ([5164039269395094839], 12030690049412508831),
        (MEMBER_IDS, 0x8B272D2BC35A99C6),
        (reversed(MEMBER_IDS), 0x8B272D2BC35A99C6),
    ],
)
def test_cluster_id_matches_etcd(members: list[int], expected: int) -> None:
    assert cluster_id(members) == expected


def test_member_id_depends_on_time_of_addition() -> None:
    urls = ["http://localhost:2380"]
    assert len({member_id(urls, "t", at) for at in (None, 1, 2)}) == 3


def test_learner_id_is_the_same_in_every_release() -> None:
    assert generate_learner_id(["http://a:1"], LearnerOrigin.JOINS, 7) == 0x73EFE2155


def test_learner_id_tells_its_origin_only_together_with_its_urls() -> None:
    for origin in LearnerOrigin:
        id_ = generate_learner_id(["http://a:1"], origin, 7)
        assert learner_origin_from_id(id_, iter(["http://a:1"])) is origin
        assert learner_origin_from_id(id_, ["http://b:1"]) is None
