"""The fast paths parse a message as protobuf does, and apply it as the general path does."""

import random
from contextlib import closing
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rusd.api.validate import check_txn
from rusd.mvcc.execution.fast_path import (
    CompareAndWrite,
    MultiPut,
    parse_fast_path_txn,
    parse_plain_put,
)
from rusd.mvcc.execution.prefix_quota_requests import set_quota
from rusd.mvcc.execution.txn import TxnPlan
from rusd.mvcc.execution.txn import put as apply_put
from rusd.mvcc.execution.txn_executor import apply_txn
from rusd.mvcc.store.encoding import encode_field, varint
from rusd.mvcc.store.errors import (
    KeyspaceError,
    LeaseNotFoundError,
    PrefixQuotaExceededError,
    ResponseDroppedError,
)
from rusd.pb.quota_pb2 import PrefixQuota
from rusd.pb.rpc_pb2 import Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse
from tests.support.mvcc.keyspace_harness import KeyspaceHarness
from tests.support.mvcc.requests import KEYS, LEASES, plain_puts, puts, txns


def kubernetes_update(key: bytes, value: bytes, mod: int, lease: int, *read: bytes) -> TxnRequest:
    """Builds a compare-and-put transaction, as Kubernetes sends it."""
    return TxnRequest(
        compare=[Compare(key=key, target=Compare.MOD, mod_revision=mod)],
        success=[RequestOp(request_put=PutRequest(key=key, value=value, lease=lease))],
        failure=[RequestOp(request_range=RangeRequest(key=key)) for key in read],
    )


def as_delete(request: TxnRequest) -> TxnRequest:
    """Turns the put of a `kubernetes_update` into a delete."""
    request.success[0].request_delete_range.key = request.success[0].request_put.key
    return request


def multi_put(*puts: PutRequest) -> TxnRequest:
    """Builds a transaction of only puts."""
    return TxnRequest(success=[RequestOp(request_put=put) for put in puts])


def to_txn_request(put: CompareAndWrite | MultiPut) -> TxnRequest:
    """Converts a parsed fast path transaction back to a TxnRequest."""
    if isinstance(put, MultiPut):
        return multi_put(*(PutRequest(key=key, value=v, lease=to) for key, v, to in put.puts))
    read = [put.failure_read_key] if put.failure_read_key else []
    request = kubernetes_update(put.key, put.value, put.expected_mod_revision, put.lease, *read)
    request.compare[0].key = put.compare_key
    return request if put.has_puts else as_delete(request)


@pytest.mark.parametrize("key", [b"a", b"k" * 110, b"k" * 127, b"k" * 128, b"k" * 20_000])
@pytest.mark.parametrize("size", [0, 1, 127, 128, 70_000])
@pytest.mark.parametrize(("mod", "lease"), [(0, 0), (1, 127), (1 << 62, (1 << 63) - 1)])
def test_fast_path_parses_kubernetes_updates(key: bytes, size: int, mod: int, lease: int) -> None:
    for read in ([key], []):
        request = kubernetes_update(key, b"v" * size, mod, lease, *read)
        found = parse_fast_path_txn(request.SerializeToString())
        assert isinstance(found, CompareAndWrite)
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


def test_txn_parser_notices_any_byte_that_is_off_by_one() -> None:
    two_puts = multi_put(PutRequest(key=b"a", value=b"v", lease=7), PutRequest(key=b"b"))
    delete = as_delete(kubernetes_update(b"k", b"", 5, 0, b"k"))
    for request in kubernetes_update(b"k", b"v", 5, 7, b"k"), delete, two_puts:
        valid = request.SerializeToString()
        assert parse_fast_path_txn(valid) is not None
        for at, change in product(range(len(valid)), (-1, 1)):
            message = valid[:at] + bytes([valid[at] + change]) + valid[at + 1 :]
            if (found := parse_fast_path_txn(message)) is not None:
                assert to_txn_request(found) == TxnRequest.FromString(message)


@pytest.mark.parametrize("padding", range(1, 10))
def test_padded_length_is_accepted_only_if_protobuf_accepts_it(padding: int) -> None:
    put = b"\x0a\x81" + b"\x80" * (padding - 1) + b"\0k\x12\x01v"
    if parse_plain_put(put) is not None:
        assert PutRequest.FromString(put) == PutRequest(key=b"k", value=b"v")
    message = encode_field(b"\x12", encode_field(b"\x12", put))
    if (found := parse_fast_path_txn(message)) is not None:
        assert to_txn_request(found) == TxnRequest.FromString(message)


class MessageMutator:
    """Encodes the fast paths' requests, and corrupts a few bytes at any depth. The lengths around a
    corrupted field stay right, so the parser gets as far as that field.
    """

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)

    def join(self, *fields: bytes) -> bytes:
        message = bytearray(b"".join(fields))
        choice = self.random.choice
        if message and self.random.random() < 0.15:
            at = self.random.randrange(len(message))
            byte = choice((0, 0x0A, 0x10, 0x12, 0x18, 0x1A, 0x80, message[at] + 1, message[at] - 1))
            size = choice((0, 1, 1, 1, 2, len(message)))
            message[at : at + size] = choice(
                (b"", bytes([byte % 256]), bytes([byte % 256]), b"\x20\x01")
            )
        return bytes(message)

    def field(self, tag: int, *fields: bytes) -> bytes:
        if self.random.random() < 0.03:
            tag = self.random.choice((0x0A, 0x12, 0x1A, 0x22))
        return encode_field(bytes([tag]), self.join(*fields))

    def text(self, tag: int) -> bytes:
        text = self.random.choice((b"", b"a", b"b", b"c", b"\x12\x00", b"\x18\x01", b"\x0a\x01k"))
        return encode_field(bytes([tag]), text)

    def put(self) -> list[bytes]:
        lease = b"\x18" + varint(self.random.choice((1, 300, 1 << 63)))
        return [
            self.text(0x0A),
            *(each for each in (self.text(0x12), lease) if self.random.random() < 0.6),
        ]

    def txn(self) -> bytes:
        puts = [self.field(0x12, self.field(0x12, *self.put())) for _ in range(2)]
        if self.random.random() < 0.3:
            return self.join(*puts)
        compare = self.field(0x0A, b"\x10\x02", self.text(0x1A), b"\x30\x05")
        read = self.field(0x1A, self.field(0x0A, self.text(0x0A)))
        delete = self.field(0x12, self.field(0x1A, *self.put()))
        write = self.random.choice((puts[0], puts[0], delete))
        return self.join(compare, write, self.random.choice((b"", read, read, read)))


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(2))
def test_parsers_accept_only_what_protobuf_parses_to_the_same_request(seed: int) -> None:
    mutator = MessageMutator(seed)
    accepted = 0
    for _ in range(4000):
        message = mutator.join(mutator.join(*mutator.put()))
        if (plain := parse_plain_put(message)) is not None:
            assert plain.key
            assert PutRequest(key=plain.key, value=plain.value) == PutRequest.FromString(message)
        message = mutator.txn()
        if (found := parse_fast_path_txn(message)) is not None:
            accepted += 1
            request = TxnRequest.FromString(message)
            assert to_txn_request(found) == request
            assert check_txn(TxnPlan(request), 128) is None, "the fast path is not validated again"
    assert accepted > 300


def random_fast_path_request(source: random.Random, harness: KeyspaceHarness) -> Any:
    keys = source.sample(KEYS[:8], source.randint(1, 3))
    puts = [
        PutRequest(
            key=key,
            value=bytes(source.choice((0, 1, 2, 3, 4, 8))),
            lease=source.choice((0, 0, 0, 7, 7, 9)),
        )
        for key in keys
    ]
    if source.random() < 0.2:
        return PutRequest(key=keys[0], value=puts[0].value or b"v")
    if source.random() < 0.4:
        return multi_put(*puts)
    meta = harness.keyspace.meta(keys[-1])
    mod = source.choice((0, 1, *[meta.mod_revision if meta else 0] * 2))
    read = source.sample([*keys, b"a"], source.randint(0, 1))
    request = kubernetes_update(keys[0], puts[0].value, mod, puts[0].lease, *read)
    request.compare[0].key = keys[-1]
    return as_delete(request) if source.random() < 0.3 else request


def apply_and_observe(harness: KeyspaceHarness, request: Any, *, is_fast: bool) -> list[object]:
    """Returns the result of a request, and everything else that it may affect."""
    keyspace = harness.keyspace
    message = request.SerializeToString()
    seen: list[object] = []
    try:
        if isinstance(request, PutRequest):
            plain = parse_plain_put(message)
            assert plain is not None
            outcome = apply_put(keyspace, plain if is_fast else request)
        else:
            parsed = parse_fast_path_txn(message) if is_fast else TxnPlan(request)
            assert parsed is not None
            seen += parsed.has_puts, set(parsed.required_permissions())
            outcome = (
                apply_txn(keyspace, parsed)
                if isinstance(parsed, TxnPlan)
                else parsed.apply(keyspace)
            )
        assert isinstance(outcome, tuple)
        seen += outcome[0], TxnResponse.FromString(outcome[1])
    except (KeyspaceError, ResponseDroppedError) as error:
        seen += str(error), type(error)
    keyspace.write()
    return [
        replace(keyspace.counters),
        keyspace.undelivered_txns,
        [lease.keys for lease in harness.leases],
        [(each.sizes, each.exceeded_writes) for each in keyspace.quotas.accounts.values()],
        *seen,
    ]


@pytest.mark.medium
def test_fast_paths_apply_random_requests_as_the_general_path_does(tmp_path: Path) -> None:
    source = random.Random(0)
    results: list[object] = []
    with (
        closing(KeyspaceHarness(tmp_path / "fast", LEASES)) as fast,
        closing(KeyspaceHarness(tmp_path / "general", LEASES)) as general,
    ):
        for bits in range(7, 63, 7):  # the revision's varint grows by a byte in each round
            for keyspace in fast.keyspace, general.keyspace:
                keyspace.has_watchers = True
                keyspace.advance_revision((1 << bits) - 5)
                if bits > 7:
                    quota = PrefixQuota(prefix=b"a", max_bytes=24 + bits % 4, warn_only=bits == 28)
                    set_quota(keyspace, quota)
            for _ in range(50):
                request = random_fast_path_request(source, fast)
                max_bytes = source.choice((10, 1000, 1000))
                for keyspace in fast.keyspace, general.keyspace:
                    keyspace.undelivered_txns.clear()
                    keyspace.responses.max_txn_bytes = max_bytes
                    keyspace.responses.begin_entry(is_awaited=True)
                expected = apply_and_observe(general, request, is_fast=False)
                assert apply_and_observe(fast, request, is_fast=True) == expected, request
                results.append(expected[-1])
        for table in "latest", "events", "history", "state":
            rows = [list(getattr(each.engine.tables, table).items()) for each in (fast, general)]
            assert rows[0] == rows[1]
    for error in LeaseNotFoundError, PrefixQuotaExceededError, ResponseDroppedError:
        assert error in results
