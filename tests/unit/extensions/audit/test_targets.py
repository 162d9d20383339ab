"""Responses that are read in place give the same results as protobuf."""

import random
from collections.abc import Iterator
from typing import cast

import pytest

from rusd.auth.store import AuthStore
from rusd.extensions.audit.targets import TargetFinder, revision_of, second_field_of
from rusd.pb import rpc_pb2 as rpc
from rusd.pb.kv_pb2 import KeyValue


def random_header(rng: random.Random) -> rpc.ResponseHeader | None:
    numbers = [rng.getrandbits(rng.choice((0, 7, 8, 63))) for _ in range(3)]
    header = rpc.ResponseHeader(cluster_id=numbers[0], revision=numbers[1], raft_term=numbers[2])
    return rng.choice((header, header, None))


def random_txn(rng: random.Random, depth: int) -> rpc.TxnRequest:
    request = rpc.TxnRequest()
    for branch in request.success, request.failure:
        for _ in range(rng.randrange(4)):
            if depth and rng.random() < 0.5:
                branch.add(request_txn=random_txn(rng, depth - 1))
            else:
                branch.add(request_put=rpc.PutRequest(key=b"%d" % rng.getrandbits(60)))
    return request


def random_response(rng: random.Random, request: rpc.TxnRequest) -> rpc.TxnResponse:
    response = rpc.TxnResponse(header=random_header(rng), succeeded=rng.random() < 0.5)
    for operation in request.success if response.succeeded else request.failure:
        if operation.HasField("request_txn"):
            response.responses.add(response_txn=random_response(rng, operation.request_txn))
        else:
            previous = KeyValue(value=rng.randbytes(rng.choice((0, 120, 20_000))))
            response.responses.add(response_put=rpc.PutResponse(prev_kv=previous))
    return response


def applied_puts(request: rpc.TxnRequest, response: rpc.TxnResponse) -> Iterator[rpc.PutRequest]:
    branch = request.success if response.succeeded else request.failure
    for operation, result in zip(branch, response.responses, strict=True):
        if operation.HasField("request_txn"):
            yield from applied_puts(operation.request_txn, result.response_txn)
        else:
            yield operation.request_put


@pytest.mark.medium
def test_applied_writes_and_response_fields_agree_with_protobuf() -> None:
    seed = random.randrange(2**32)
    print(f"seed {seed}")
    rng = random.Random(seed)
    finder = TargetFinder([], 128, cast(AuthStore, None))
    for _ in range(300):
        request = random_txn(rng, 3)
        response = random_response(rng, request)
        data = response.SerializeToString()
        expected = [
            finder.find("/etcdserverpb.KV/Put", put.SerializeToString()).audited[0]
            for put in applied_puts(request, response)
        ]
        targets = finder.find("/etcdserverpb.KV/Txn", request.SerializeToString())
        assert sorted(targets.applied(data)) == sorted(expected)
        assert revision_of(data) == response.header.revision

        lease = rng.getrandbits(rng.choice((0, 7, 8, 64)))
        grant = rpc.LeaseGrantResponse(header=random_header(rng), TTL=5)
        grant.ID = lease - (lease >> 63 << 64)
        data = grant.SerializeToString()
        assert second_field_of(data, 0, len(data)) == lease


def test_kubernetes_delete_is_audited_as_a_delete() -> None:
    finder = TargetFinder([], 128, cast(AuthStore, None))
    delete = rpc.DeleteRangeRequest(key=b"k")
    request = rpc.TxnRequest(
        compare=[rpc.Compare(key=b"k", target=rpc.Compare.MOD, mod_revision=2)],
        success=[rpc.RequestOp(request_delete_range=delete)],
    )
    expected = finder.find("/etcdserverpb.KV/DeleteRange", delete.SerializeToString()).audited
    assert finder.find("/etcdserverpb.KV/Txn", request.SerializeToString()).audited == expected
