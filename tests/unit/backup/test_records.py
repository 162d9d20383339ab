"""Tests that the fast parser of snapshot records agrees with protobuf."""

import random

from rusd.backup.records import RecordBatch
from rusd.backup.schema import SchemaError
from rusd.mvcc.store.encoding import REVISION_STRUCT
from rusd.pb.kv_pb2 import KeyValue
from tests.fuzz.lengths import with_huge_lengths


def test_numeric_fields_match_protobuf_or_are_empty() -> None:
    """Checks records as etcd writes them, and the same records with one corrupt byte."""
    rng = random.Random(1)
    rejected = 0
    for _ in range(2000):
        mod = 1 + rng.getrandbits(rng.randrange(1, 63))
        kv = KeyValue(
            key=bytes(rng.choice((1, 127, 128, 300))),
            create_revision=rng.randrange(1, mod + 1),
            mod_revision=mod,
            version=rng.randrange(1, 1000),
            value=bytes(rng.choice((0, 5, 200))),
            lease=rng.choice((0, 7, 1 << 62)),
        )
        value = kv.SerializeToString()
        expected = kv.create_revision, kv.version, kv.lease
        row = REVISION_STRUCT.pack(mod, 0)
        assert RecordBatch([row], [False], [value]).numeric_fields() == [expected]
        # Keys and values are all zeros, so this picks a tag, a length or a number.
        offset = rng.choice([at for at, byte in enumerate(value) if byte])
        broken = bytearray(value)
        broken[offset] = rng.randrange(256)
        records = RecordBatch([row], [False], [bytes(broken)])
        for found in records.numeric_fields():
            (read,) = records.parse()
            assert found == (read.create_revision, read.version, read.lease)
            assert records.keys() == [read.key]
        try:
            records.parse()
        except SchemaError:
            rejected += 1
    assert rejected


def test_numeric_fields_of_tombstone_are_zero() -> None:
    """A tombstone stores only its key."""
    row = REVISION_STRUCT.pack(5, 0)
    value = KeyValue(key=b"k").SerializeToString()
    assert RecordBatch([row], [True], [value]).numeric_fields() == [(0, 0, 0)]
    assert RecordBatch([row], [False], [value]).numeric_fields() == []
    for other in KeyValue(value=b"v"), KeyValue(key=b"k", version=1):
        assert RecordBatch([row], [True], [other.SerializeToString()]).numeric_fields() == []


def test_huge_length_is_left_to_protobuf() -> None:
    kv = KeyValue(key=b"k", create_revision=5, mod_revision=5, version=1, value=b"v", lease=7)
    for value in with_huge_lengths(kv.SerializeToString()):
        records = RecordBatch([REVISION_STRUCT.pack(5, 0)], [False], [value])
        for found in records.numeric_fields():
            (read,) = records.parse()
            assert found == (read.create_revision, read.version, read.lease)
