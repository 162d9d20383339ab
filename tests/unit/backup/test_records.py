"""Tests that the fast parser of snapshot records agrees with protobuf."""

import random

from rusd.backup.records import RecordBatch
from rusd.backup.schema import SchemaError
from rusd.mvcc.encoding import REVISION
from rusd.pb.kv_pb2 import KeyValue


def test_numbers_are_protobufs_or_there_are_none() -> None:
    """Checks records as etcd writes them, and the same records with one corrupt byte."""
    chance = random.Random(1)
    damaged = 0
    for _ in range(2000):
        mod = 1 + chance.getrandbits(chance.randrange(1, 63))
        kv = KeyValue(
            key=bytes(chance.choice((1, 127, 128, 300))),
            create_revision=chance.randrange(1, mod + 1),
            mod_revision=mod,
            version=chance.randrange(1, 1000),
            value=bytes(chance.choice((0, 5, 200))),
            lease=chance.choice((0, 7, 1 << 62)),
        )
        value = kv.SerializeToString()
        wanted = kv.create_revision, kv.version, kv.lease
        row = REVISION.pack(mod, 0)
        assert RecordBatch([row], [False], [value]).numeric_fields() == [wanted]
        # Keys and values are all zeros, so this picks a tag, a length or a number.
        place = chance.choice([at for at, byte in enumerate(value) if byte])
        broken = bytearray(value)
        broken[place] = chance.randrange(256)
        records = RecordBatch([row], [False], [bytes(broken)])
        for found in records.numeric_fields():
            (read,) = records.parse()
            assert found == (read.create_revision, read.version, read.lease)
            assert records.keys() == [read.key]
        try:
            records.parse()
        except SchemaError:
            damaged += 1
    assert damaged


def test_a_tombstone_has_no_numbers() -> None:
    """A tombstone stores only its key."""
    row, value = REVISION.pack(5, 0), KeyValue(key=b"k").SerializeToString()
    assert RecordBatch([row], [True], [value]).numeric_fields() == [(0, 0, 0)]
    assert RecordBatch([row], [False], [value]).numeric_fields() == []
