"""The hand-written encoders produce the same bytes as protobuf."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rusd.mvcc.store.encoding import (
    DELETE_EVENT_TAG,
    delete_event,
    encode_kv,
    event_key,
    range_end,
    signed_varint,
    u32,
    u64,
    u64_at,
    varint,
    varint_at,
)
from rusd.mvcc.store.events import read_events, read_records
from rusd.mvcc.store.read_view import decode_kv, keys_only_kv, kv_value, without_value
from rusd.mvcc.store.rows import escape_key, lease_in_meta, pack_meta, size_in_meta
from rusd.pb.kv_pb2 import Event, KeyValue
from rusd.pb.rpc_pb2 import PutResponse, ResponseHeader
from tests.support.mvcc.modelled_store import ModelledStore, encoded, packed

lengths = st.sampled_from([0, 1, 2, 126, 127, 128, 129, 16382, 16383, 16384, 16385])
some_bytes = st.one_of(st.binary(max_size=40), lengths.map(lambda size: b"\x80" * size))
some_keys = some_bytes.filter(bool)
revisions = st.one_of(st.integers(1, 300), st.integers(1, 2**63 - 1))
boundary_bytes = st.sampled_from([b"\x00", b"\x01", b"\xfe", b"\xff", b"a"])
boundary_keys = st.lists(boundary_bytes).map(b"".join)
BOUNDARY_NUMBERS = [2**bits + offset for bits in range(1, 63) for offset in (-1, 0, 1)]
BOUNDARY_LEASES = [1, 127, 128, 2**56, 2**63 - 1, -1, -128, -(2**63)]


@given(st.integers(0, 2**64 - 1), st.integers(-(2**63), 2**63 - 1))
def test_varint_matches_protobuf(number: int, signed: int) -> None:
    kv = KeyValue(lease=signed)
    expected = kv.SerializeToString()
    assert (b"\x30" + signed_varint(signed) if signed else b"") == expected
    if 0 < number < 2**63:
        assert b"\x10" + varint(number) == KeyValue(create_revision=number).SerializeToString()
    assert varint_at(b"\xff" + varint(number) + b"\xff", 1, 10) == (number, 1 + len(varint(number)))


def test_varint_matches_protobuf_at_powers_of_two() -> None:
    for bits in range(63):
        for number in (2**bits - 1, 2**bits, 2**bits + 1):
            expected = KeyValue(version=number).SerializeToString()
            assert (b"\x20" + varint(number) if number else b"") == expected
            assert not number or varint_at(expected, 1) == (number, len(expected))
            assert signed_varint(number) == varint(number)
            assert b"\x30" + signed_varint(~number) == KeyValue(lease=~number).SerializeToString()
    assert varint(2**64 - 1) == b"\xff" * 9 + b"\x01"


@pytest.mark.parametrize(("data", "max_bytes"), [(b"", 9), (b"\x80", 9), (b"\x80\x80\x01", 2)])
def test_truncated_or_overlong_varint_is_rejected(data: bytes, max_bytes: int) -> None:
    with pytest.raises(IndexError):
        varint_at(data, 0, max_bytes)
    with pytest.raises(IndexError):
        varint_at(varint(2**63), 0)


def test_fixed_size_numbers_are_big_endian() -> None:
    for number in 0, 0x0102030405060708, *BOUNDARY_NUMBERS:
        assert u64(number) == number.to_bytes(8, "big")
        assert u32(number % 2**32) == u64(number)[4:]
        assert u64_at(b"\xff" + u64(number), 1) == number


def test_only_a_zero_byte_is_an_unbounded_range_end() -> None:
    assert list(map(range_end, (b"\0", b"\0\0", b"a"))) == [None, b"\0\0", b"a"]


def check_codecs(kv: KeyValue) -> None:
    """Compares each function that writes or reads an encoded KeyValue with protobuf."""
    item = encode_kv(kv.key, kv.create_revision, kv.mod_revision, kv.version, kv.value, kv.lease)
    assert item == encoded(kv)
    assert Event.FromString(item) == Event(kv=kv)
    assert (event_key(item), kv_value(item), decode_kv(item)) == (kv.key, kv.value, kv)
    meta = pack_meta(packed(kv.mod_revision, 3), item, kv.create_revision, kv.version, kv.lease)
    assert (size_in_meta(meta), lease_in_meta(meta)) == (len(kv.key) + len(kv.value), kv.lease)
    keys_only = KeyValue.FromString(kv.SerializeToString())
    keys_only.ClearField("value")
    assert without_value(item) == encoded(keys_only)
    assert keys_only_kv(kv.key, meta) == keys_only_kv(kv.key, meta + item) == encoded(keys_only)
    deletion = Event(type=Event.DELETE, kv=KeyValue(key=kv.key, mod_revision=kv.mod_revision))
    assert delete_event(kv.key, kv.mod_revision) == deletion.SerializeToString()
    assert event_key(deletion.SerializeToString()) == kv.key


def test_codecs_match_protobuf_at_boundary_sizes() -> None:
    """The length of the key, of the value and of the whole KeyValue each cross each boundary."""
    rng = Random(1)
    for size in *range(1, 132), *range(16_360, 16_386), 2**21:
        for key_size, value_size in (size, 0), (1, size):
            number = rng.choice(BOUNDARY_NUMBERS)
            lease = rng.choice((0, rng.choice(BOUNDARY_LEASES)))
            kv = KeyValue(key=b"*" * key_size, value=b"\x80" * value_size, lease=lease)
            kv.create_revision, kv.mod_revision, kv.version = rng.sample((number, 1, 128), 3)
            check_codecs(kv)


def test_put_stores_what_protobuf_encodes(store: ModelledStore) -> None:
    """Revisions, sub-revisions and versions cross the boundaries of their encodings too."""
    rng = Random(1)
    keyspace = store.keyspace
    for lease in BOUNDARY_LEASES:
        store.harness.leases.grant(lease, 60, 1)
    live: dict[bytes, KeyValue] = {}
    for revision in 2, 127, 128, 16_383, 16_384, 2**35, 2**62:
        keyspace.advance_revision(revision - 1)
        headers = [keyspace.txn_op_header()]
        kvs = []
        for sub in range(130):
            key = b"k" * (1 if revision < 128 else rng.choice((1, 2, 127, 128, 16_384)))
            kv = live[key] = KeyValue(
                key=key,
                create_revision=live[key].create_revision if key in live else revision,
                mod_revision=revision,
                version=live.get(key, KeyValue()).version + 1,
                value=rng.randbytes(sub if sub % 10 else rng.choice((0, 16_383, 16_384))),
                lease=rng.choice((0, rng.choice(BOUNDARY_LEASES))),
            )
            keyspace.put(key, kv.value, kv.lease)
            assert keyspace.meta(key) == (revision, sub, kv.create_revision, kv.version, kv.lease)
            assert keyspace.size_of(key) == len(key) + len(kv.value)
            kvs.append(kv)
        assert [*headers, keyspace.txn_op_header()] == [
            PutResponse(header=ResponseHeader(revision=each)).SerializeToString()
            for each in (revision - 1, revision)
        ]
        keyspace.end_txn()
        keyspace.write()
        stored = read_events(store.backend, revision, revision)
        assert [event for _, _, event in stored] == list(map(encoded, kvs))
        records = read_records(store.backend, revision, revision)
        assert [record for _, _, record in records] == [kv.SerializeToString() for kv in kvs]


@given(
    some_keys,
    revisions,
    revisions,
    revisions,
    some_bytes,
    st.one_of(st.just(0), st.integers(-(2**63), 2**63 - 1)),
)
def test_encoded_kv_is_valid_in_range_response_and_event(
    key: bytes, create: int, mod: int, version: int, value: bytes, lease: int
) -> None:
    kv = KeyValue(
        key=key,
        create_revision=create,
        mod_revision=mod,
        version=version,
        value=value,
        lease=lease,
    )
    check_codecs(kv)


@given(some_keys, revisions)
def test_delete_event_matches_protobuf(key: bytes, mod: int) -> None:
    event = delete_event(key, mod)
    assert event[0] == DELETE_EVENT_TAG
    assert Event.FromString(event) == Event(
        type=Event.DELETE, kv=KeyValue(key=key, mod_revision=mod)
    )
    assert event_key(event) == key


@given(boundary_keys, boundary_keys)
def test_escaped_keys_are_ordered_and_prefix_free(one: bytes, two: bytes) -> None:
    assert (escape_key(one) < escape_key(two)) == (one < two)
    if one != two:
        assert not escape_key(one).startswith(escape_key(two))


@given(boundary_keys)
def test_key_escaping_round_trips(key: bytes) -> None:
    assert escape_key(key)[:-2].replace(b"\x00\xff", b"\x00") == key
