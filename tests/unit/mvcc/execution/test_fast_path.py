"""The fast path parsers agree with protobuf on every message that they accept."""

import random
from contextlib import closing
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rusd.mvcc.execution.fast_path import (
    CompareAndPut,
    MultiPut,
    parse_fast_path_txn,
    parse_plain_put,
)
from rusd.mvcc.execution.txn import TxnPlan
from rusd.mvcc.store.errors import LeaseNotFoundError
from rusd.pb.rpc_pb2 import Compare, PutRequest, RangeRequest, RequestOp, TxnRequest
from tests.support.mvcc.keyspace_harness import KeyspaceHarness
from tests.support.mvcc.requests import plain_puts, puts, txns


def kubernetes_update(key: bytes, value: bytes, mod: int, lease: int, *read: bytes) -> TxnRequest:
    """Builds a compare-and-put transaction, as Kubernetes sends it."""
    return TxnRequest(
        compare=[Compare(key=key, target=Compare.MOD, mod_revision=mod)],
        success=[RequestOp(request_put=PutRequest(key=key, value=value, lease=lease))],
        failure=[RequestOp(request_range=RangeRequest(key=key)) for key in read],
    )


def multi_put(*puts: PutRequest) -> TxnRequest:
    """Builds a transaction of only puts."""
    return TxnRequest(success=[RequestOp(request_put=put) for put in puts])


def to_txn_request(put: CompareAndPut | MultiPut) -> TxnRequest:
    """Converts a parsed fast path transaction back to a TxnRequest."""
    if isinstance(put, MultiPut):
        return multi_put(*(PutRequest(key=key, value=v, lease=to) for key, v, to in put.puts))
    read = [put.failure_read_key] if put.failure_read_key else []
    request = kubernetes_update(put.key, put.value, put.expected_mod_revision, put.lease, *read)
    request.compare[0].key = put.compare_key
    return request


@pytest.mark.parametrize("key", [b"a", b"k" * 110, b"k" * 127, b"k" * 128, b"k" * 20_000])
@pytest.mark.parametrize("size", [0, 1, 127, 128, 70_000])
@pytest.mark.parametrize(("mod", "lease"), [(0, 0), (1, 127), (1 << 62, (1 << 63) - 1)])
def test_fast_path_parses_kubernetes_updates(key: bytes, size: int, mod: int, lease: int) -> None:
    for read in ([key], []):
        request = kubernetes_update(key, b"v" * size, mod, lease, *read)
        found = parse_fast_path_txn(request.SerializeToString())
        assert isinstance(found, CompareAndPut)
        assert to_txn_request(found) == request
        assert set(found.required_permissions()) == set(TxnPlan(request).required_permissions())


@given(st.lists(st.one_of(plain_puts, puts), min_size=1, max_size=4))
def test_fast_path_parses_puts_of_distinct_keys(given: list[PutRequest]) -> None:
    request = multi_put(*given)
    is_known = all(
        put == PutRequest(key=put.key, value=put.value, lease=put.lease)
        and put.key
        and put.lease >= 0
        for put in given
    ) and len({put.key for put in given}) == len(given)
    message = request.SerializeToString()
    found = parse_fast_path_txn(message)
    assert (found is not None) == is_known
    if found is not None:
        assert to_txn_request(found) == request
        assert set(found.required_permissions()) == set(TxnPlan(request).required_permissions())
        assert parse_fast_path_txn(message, len(given) - 1) is None


@given(st.one_of(plain_puts, puts), st.binary(max_size=10), st.integers(0, 10))
def test_plain_put_parser_agrees_with_protobuf(request: PutRequest, rest: bytes, cut: int) -> None:
    whole = request.SerializeToString()
    is_plain = request == PutRequest(key=request.key, value=request.value)
    assert (parse_plain_put(whole) is not None) == bool(is_plain and request.key and request.value)
    for message in (whole, whole + rest, rest + whole, whole[: len(whole) - cut]):
        found = parse_plain_put(message)
        if found is not None:
            assert PutRequest(key=found.key, value=found.value) == PutRequest.FromString(message)


@given(txns, st.randoms(use_true_random=False))
@pytest.mark.medium
def test_txn_parser_agrees_with_protobuf_on_mutated_messages(
    request_: TxnRequest, source: random.Random
) -> None:
    key = b"k" * source.choice((9, 200))
    update_ = kubernetes_update(key, b"v" * 300, source.choice((0, 5, 300)), 0, key)
    for request in (
        request_,
        update_,
        multi_put(*(PutRequest(key=each) for each in (key, b"a", b"b"))),
    ):
        message = request.SerializeToString()
        for _ in range(20):
            found = parse_fast_path_txn(message)
            if found is not None:
                plan = TxnRequest.FromString(message)
                assert to_txn_request(found) == plan
                assert set(found.required_permissions()) == set(
                    TxnPlan(plan).required_permissions()
                )
            mutated = bytearray(request.SerializeToString())
            for _ in range(source.randint(1, 3)):
                if mutated:
                    mutated[source.randrange(min(len(mutated), 80))] = source.randrange(256)
            message = bytes(mutated[: source.choice((None, source.randint(0, len(mutated))))])


def test_fast_path_needs_the_lease_only_if_it_puts(tmp_path: Path) -> None:
    with closing(KeyspaceHarness(tmp_path)) as harness:
        assert not harness.execute(kubernetes_update(b"k", b"v", 5, 9)).succeeded
        assert harness.execute(kubernetes_update(b"k", b"v", 0, 9)) is LeaseNotFoundError
        assert (harness.keyspace.revision, harness.keyspace.get(b"k")) == (1, None)


@pytest.mark.parametrize(
    "read", [RangeRequest(key=b"k", range_end=b"l"), RangeRequest(range_end=b"l"), RangeRequest()]
)
def test_fast_path_leaves_other_failure_reads_to_protobuf(read: RangeRequest) -> None:
    request = kubernetes_update(b"k", b"v", 5, 0)
    request.failure.append(RequestOp(request_range=read))
    assert parse_fast_path_txn(request.SerializeToString()) is None
