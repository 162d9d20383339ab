"""Reads at past revisions agree with the model, in every order and with every kind of option."""

from collections.abc import Iterator
from contextlib import closing
from itertools import permutations, product
from typing import Any

import pytest

from rusd.pb.rpc_pb2 import DeleteRangeRequest, RangeRequest
from tests.support.mvcc.keyspace_harness import KeyspaceHarness, fresh_directory
from tests.support.mvcc.model import KeyspaceModel
from tests.support.prefix_quota_requests import put

LEASE = 7
Pair = tuple[KeyspaceHarness, KeyspaceModel]


@pytest.fixture
def pair() -> Iterator[Pair]:
    """Has keys that were overwritten, deleted and recreated, with small and large values."""
    model = KeyspaceModel({LEASE})
    with fresh_directory() as directory, closing(KeyspaceHarness(directory, (LEASE,))) as harness:
        for number, letter in enumerate("dbeacbDaBfdbEc"):
            key = letter.lower().encode()
            if letter.isupper():
                deletion = DeleteRangeRequest(key=key)
                assert harness.execute(deletion) == model.delete_range(deletion)
            else:
                request = put(key, (3, 5000, 1)[number % 3] + number, lease=LEASE * (number % 2))
                assert harness.execute(request) == model.put(request)
        yield harness, model


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"sort_order": "DESCEND"},
        *({"sort_target": each} for each in ("VERSION", "CREATE", "MOD", "VALUE")),
        {"sort_target": "MOD", "sort_order": "DESCEND"},
        {"min_mod_revision": 5, "max_mod_revision": 11},
        {"min_create_revision": 3, "max_create_revision": 5},
    ],
    ids=str,
)
def test_range_at_every_revision_matches_model(pair: Pair, options: dict[str, Any]) -> None:
    harness, model = pair
    for revision, limit, keys_only in product(range(model.revision), (0, 2), (False, True)):
        request = RangeRequest(
            key=b"a", range_end=b"z", revision=revision, limit=limit, keys_only=keys_only, **options
        )
        assert harness.execute(request) == model.range(request), request


def test_page_matches_model_whichever_page_was_counted_before(pair: Pair) -> None:
    harness, model = pair
    for revision, starts in product((6, 10), permutations((b"a", b"b", b"c", b"e", b"g"), 2)):
        for start in starts:
            request = RangeRequest(key=start, range_end=b"z", revision=revision, limit=2)
            assert harness.execute(request) == model.range(request), (starts, request)
