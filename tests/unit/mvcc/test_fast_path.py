"""The fast path parsers agree with protobuf on every message that they accept."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rusd.mvcc.fast_path import CompareAndPut, MultiPut, parse_fast_path_txn, parse_plain_put
from rusd.mvcc.txn import TxnPlan
from rusd.pb.rpc_pb2 import Compare, PutRequest, RangeRequest, RequestOp, TxnRequest
from tests.unit.mvcc.requests import plain_puts, puts, txns


def update(key: bytes, value: bytes, mod: int, lease: int, *read: bytes) -> TxnRequest:
    """Builds a compare-and-put transaction, as Kubernetes sends it."""
    return TxnRequest(
        compare=[Compare(key=key, target=Compare.MOD, mod_revision=mod)],
        success=[RequestOp(request_put=PutRequest(key=key, value=value, lease=lease))],
        failure=[RequestOp(request_range=RangeRequest(key=key)) for key in read],
    )


def many(*puts: PutRequest) -> TxnRequest:
    """Builds a transaction of only puts."""
    return TxnRequest(success=[RequestOp(request_put=put) for put in puts])


def rebuilt(put: CompareAndPut | MultiPut) -> TxnRequest:
    """Converts a parsed fast path transaction back to a TxnRequest."""
    if isinstance(put, MultiPut):
        return many(*(PutRequest(key=key, value=v, lease=to) for key, v, to in put.requests))
    read = [put.failure_read_key] if put.failure_read_key else []
    request = update(put.key, put.value, put.expected_mod_revision, put.lease, *read)
    request.compare[0].key = put.compare_key
    return request


@pytest.mark.parametrize("key", [b"a", b"k" * 110, b"k" * 127, b"k" * 128, b"k" * 20_000])
@pytest.mark.parametrize("size", [0, 1, 127, 128, 70_000])
@pytest.mark.parametrize(("mod", "lease"), [(0, 0), (1, 127), (1 << 62, (1 << 63) - 1)])
def test_updates_of_kubernetes_are_recognized(key: bytes, size: int, mod: int, lease: int) -> None:
    for read in ([key], []):
        request = update(key, b"v" * size, mod, lease, *read)
        found = parse_fast_path_txn(request.SerializeToString())
        assert isinstance(found, CompareAndPut)
        assert rebuilt(found) == request
        assert set(found.required_permissions()) == set(TxnPlan(request).required_permissions())


@given(st.lists(st.one_of(plain_puts, puts), min_size=1, max_size=4))
def test_puts_of_different_keys_are_recognized(given: list[PutRequest]) -> None:
    request = many(*given)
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
        assert rebuilt(found) == request
        assert set(found.required_permissions()) == set(TxnPlan(request).required_permissions())
        assert parse_fast_path_txn(message, len(given) - 1) is None


@given(st.one_of(plain_puts, puts), st.binary(max_size=10), st.integers(0, 10))
def test_a_plain_put_is_what_protobuf_reads(request: PutRequest, rest: bytes, cut: int) -> None:
    whole = request.SerializeToString()
    is_plain = request == PutRequest(key=request.key, value=request.value)
    assert (parse_plain_put(whole) is not None) == bool(is_plain and request.key and request.value)
    for message in (whole, whole + rest, rest + whole, whole[: len(whole) - cut]):
        found = parse_plain_put(message)
        if found is not None:
            assert PutRequest(key=found.key, value=found.value) == PutRequest.FromString(message)


@given(txns, st.randoms(use_true_random=False))
def test_what_is_recognized_is_what_protobuf_reads(
    request_: TxnRequest, source: random.Random
) -> None:
    key = b"k" * source.choice((9, 200))
    update_ = update(key, b"v" * 300, source.choice((0, 5, 300)), 0, key)
    for request in (request_, update_, many(*(PutRequest(key=each) for each in (key, b"a", b"b")))):
        message = request.SerializeToString()
        for _ in range(20):
            found = parse_fast_path_txn(message)
            if found is not None:
                plan = TxnRequest.FromString(message)
                assert rebuilt(found) == plan
                assert set(found.required_permissions()) == set(
                    TxnPlan(plan).required_permissions()
                )
            damaged = bytearray(request.SerializeToString())
            for _ in range(source.randint(1, 3)):
                if damaged:
                    damaged[source.randrange(min(len(damaged), 80))] = source.randrange(256)
            message = bytes(damaged[: source.choice((None, source.randint(0, len(damaged))))])
