"""The hand-written encoders produce the same bytes as protobuf."""

from hypothesis import given
from hypothesis import strategies as st

from rusd.mvcc.store.encoding import (
    DELETE_EVENT_TAG,
    delete_event,
    encode_kv,
    event_key,
    signed_varint,
    varint,
)
from rusd.mvcc.store.read_view import kv_value, without_value
from rusd.mvcc.store.rows import escape_key
from rusd.pb.kv_pb2 import Event, KeyValue
from rusd.pb.rpc_pb2 import RangeResponse

lengths = st.sampled_from([0, 1, 2, 126, 127, 128, 129, 16382, 16383, 16384, 16385])
some_bytes = st.one_of(st.binary(max_size=40), lengths.map(lambda size: b"\x80" * size))
some_keys = some_bytes.filter(bool)
revisions = st.one_of(st.integers(1, 300), st.integers(1, 2**63 - 1))
boundary_bytes = st.sampled_from([b"\x00", b"\x01", b"\xfe", b"\xff", b"a"])
boundary_keys = st.lists(boundary_bytes).map(b"".join)


@given(st.integers(0, 2**64 - 1), st.integers(-(2**63), 2**63 - 1))
def test_varint_matches_protobuf(number: int, signed: int) -> None:
    kv = KeyValue(lease=signed)
    expected = kv.SerializeToString()
    assert (b"\x30" + signed_varint(signed) if signed else b"") == expected
    if 0 < number < 2**63:
        assert b"\x10" + varint(number) == KeyValue(create_revision=number).SerializeToString()


def test_varint_matches_protobuf_at_powers_of_two() -> None:
    for bits in range(63):
        for number in (2**bits - 1, 2**bits, 2**bits + 1):
            expected = KeyValue(version=number).SerializeToString()
            assert (b"\x20" + varint(number) if number else b"") == expected
    assert varint(2**64 - 1) == b"\xff" * 9 + b"\x01"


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
    item = encode_kv(key, create, mod, version, value, lease)
    assert item == RangeResponse(kvs=[kv]).SerializeToString()
    assert Event.FromString(item) == Event(kv=kv)
    assert event_key(item) == key
    assert kv_value(item) == value
    kv.ClearField("value")
    assert without_value(item) == RangeResponse(kvs=[kv]).SerializeToString()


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
