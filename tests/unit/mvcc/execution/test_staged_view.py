"""A staged view shows what a range will return after some writes."""

import cProfile
from dataclasses import replace
from random import Random

import pytest

from rusd.mvcc.execution.ranges import ResponseBuffer, execute_range
from rusd.mvcc.execution.staged_view import StagedWrites
from rusd.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse
from rusd.runtime.steps import run_to_completion
from tests.support.mvcc.keyspace_harness import KeyspaceHarness
from tests.support.mvcc.model import KeyspaceModel
from tests.support.mvcc.requests import KEYS, LEASES
from tests.support.mvcc.seeded_requests import SeededRequests
from tests.support.prefix_quota_requests import put, txn


@pytest.mark.medium
def test_staged_view_matches_the_model_after_random_writes(harness: KeyspaceHarness) -> None:
    random = Random(0)
    model = KeyspaceModel(set(LEASES))
    requests = SeededRequests(random, model)
    for key in random.choices(KEYS, k=16):
        request = put(key, random.choice((1, 2, 1100)), lease=random.choice((0, *LEASES)))
        assert harness.execute(request) == model.put(request)
    harness.keyspace.write()
    for _ in range(600):
        read = requests.read()
        read.revision = 0
        if random.random() < 0.3:
            last_keys = {"sort_order": "DESCEND", "limit": random.randint(1, 3)}
            read = RangeRequest(key=read.key, range_end=read.range_end or b"\0", **last_keys)
        puts = [requests.put() for _ in range(random.randrange(5))]
        deletes = [requests.delete() for _ in range(random.randrange(5))]
        writes = [
            *(each for each in puts if each.key in model.live and each.lease != 9),
            *deletes,
            *(put(key, 3) for key in random.sample(KEYS, random.randrange(2))),
        ]
        *responses, expected = (
            replace(model, states=dict(model.states)).txn(txn(*writes, read)).responses
        )
        expected.response_range.ClearField("header")
        staged = StagedWrites(harness.keyspace)
        for write, response in zip(writes, responses, strict=True):
            if isinstance(write, PutRequest):
                staged.put(write)
            else:
                stored, own = staged.delete(write)
                assert len({*stored, *own}) == response.response_delete_range.deleted
        view = staged.view(read)
        assert writes or view is None
        steps = execute_range(harness.keyspace, read, ResponseBuffer(1 << 20), view)
        assert RangeResponse.FromString(run_to_completion(steps)) == expected.response_range


@pytest.mark.medium
@pytest.mark.soak_except("count-delete")
@pytest.mark.interpreted
@pytest.mark.parametrize("kind", ["put", "delete"])
@pytest.mark.parametrize(
    ("stride", "options"),
    [(2, {"count_only": True}), (1, {"limit": 1}), (2, {"limit": 1, "sort_order": "DESCEND"})],
    ids=["count", "first key", "last key"],
)
def test_work_grows_linearly_with_writes_that_are_each_followed_by_a_range(
    harness, kind, stride, options
):
    calls = []
    for count in (60, 600):
        keys = [b"%04d" % number for number in range(2 * count)]
        harness.execute(txn(*map(put, keys)))
        harness.keyspace.write()
        operations = [RangeRequest(key=b"a", revision=1)]  # makes the transaction run in steps
        for key in keys[: stride * count : stride]:
            write = put(key) if kind == "put" else DeleteRangeRequest(key=key)
            operations += write, RangeRequest(key=b"0", range_end=b"9", **options)
        with cProfile.Profile() as profile:
            harness.execute(txn(*operations))
        calls.append(sum(each.callcount for each in profile.getstats()))
        harness.keyspace.write()
    assert calls[1] < 20 * calls[0]
