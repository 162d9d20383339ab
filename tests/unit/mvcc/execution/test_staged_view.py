"""A staged view shows what a range will return after some writes."""

from dataclasses import replace
from random import Random

from rusd.mvcc.execution.ranges import ResponseBuffer, execute_range
from rusd.mvcc.execution.staged_view import Write, staged_view
from rusd.pb.rpc_pb2 import RangeResponse
from rusd.runtime.steps import run_to_completion
from tests.support.mvcc.keyspace_harness import KeyspaceHarness
from tests.support.mvcc.model import KeyspaceModel
from tests.support.mvcc.requests import KEYS, LEASES
from tests.support.mvcc.seeded_requests import SeededRequests
from tests.support.prefix_quota_requests import put, txn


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
        puts = [requests.put() for _ in range(random.randrange(5))]
        deletes = [requests.delete() for _ in range(random.randrange(3))]
        writes: list[Write] = [
            *(each for each in puts if each.key in model.live and each.lease != 9),
            *deletes,
            *(put(key, 3) for key in random.sample(KEYS, random.randrange(2))),
        ]
        *_, expected = replace(model, states=dict(model.states)).txn(txn(*writes, read)).responses
        expected.response_range.ClearField("header")
        view = staged_view(harness.keyspace, read, writes)
        assert writes or view is None
        steps = execute_range(harness.keyspace, read, ResponseBuffer(1 << 20), view)
        assert RangeResponse.FromString(run_to_completion(steps)) == expected.response_range
