"""The shortcuts for large responses give the same results as a conversion message by message."""

import pickle
from dataclasses import asdict
from random import Random

import pytest

from rusd.client import RangeResult, columns
from rusd.client.codec import Codec
from rusd.pb import kv_pb2
from rusd.pb import rpc_pb2 as rpc

pytestmark = pytest.mark.quick


@pytest.mark.medium
@pytest.mark.parametrize("namespace", [b"", b"ns/"])
def test_random_responses_are_converted_alike(namespace: bytes) -> None:
    seed = Random().randrange(1 << 32)
    random = Random(seed)
    codec = Codec(namespace)
    numbers = "create_revision", "mod_revision", "version", "lease"
    for _ in range(40):
        # Each field has its default value in no row, in all rows, or in some.
        shares = {name: random.choice([0, 0.03, 0.97, 1]) for name in (*numbers, "value", "type")}
        events = []
        for _ in range(random.randint(32, 50)):
            present = {name for name, share in shares.items() if random.random() < share}
            kv = kv_pb2.KeyValue(
                key=namespace + random.randbytes(random.randint(0, 3)),
                value=random.randbytes(5 * ("value" in present)),
                **{name: random.randint(-(2**63), 2**63 - 1) for name in present & {*numbers}},
            )
            events.append(kv_pb2.Event(type="DELETE" if "type" in present else "PUT", kv=kv))
        listed = rpc.RangeResponse(kvs=[each.kv for each in events])
        plain = RangeResult(tuple(map(codec.key_value, listed.kvs)), 0, more=False, revision=1)
        for use in tuple, len, repr, hash, asdict, lambda x: pickle.loads(pickle.dumps(x)):
            assert use(codec.range_result(listed, 1)) == use(plain), seed
        watched = rpc.WatchResponse(events=events)
        assert columns.are_worthwhile(watched)
        converted = codec.events(watched, previous=False)
        assert converted == list(map(codec.event, events)), seed
