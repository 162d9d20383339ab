"""Payload decoding rejects malformed data, which a buggy writer may have given a valid checksum."""

from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rusd.extensions.archive import payload
from rusd.extensions.archive.errors import ArchiveError, InvalidObjectError
from rusd.extensions.archive.event_encoding import decode_chunk, encode_events
from rusd.extensions.archive.payload import (
    decode_changes,
    decode_events,
    encode_changes,
    events_prefix,
)
from rusd.mvcc.store.encoding import REVISION_STRUCT, encode_kv
from rusd.pb.archive_pb2 import Changes, Object, Row
from rusd.pb.kv_pb2 import KeyValue

KV = KeyValue(
    key=b"k", create_revision=2, mod_revision=2, version=1, value=b"v"
).SerializeToString()
PUT = encode_kv(b"k", 2, 2, 1, b"v", 0)
RECORD = REVISION_STRUCT.pack(2, 0), False, KV
CHUNK = encode_events([RECORD])


def test_events_have_the_specified_encoding() -> None:
    """Existing archives have these bytes. To change them, raise `ARCHIVE_FORMAT`."""
    events = [(7, 1, False), (8, 0, False), (8, 1, True), (8, 2, False), (9, 0, True)]
    records = [
        (REVISION_STRUCT.pack(main, sub), is_delete, b"\x0a\x01k")
        for main, sub, is_delete in events
    ]
    chunk = bytes.fromhex("""
        0a0c 0000000000000007 00000001  1203 0a016b
                                        1203 0a016b
                                        1a03 0a016b
        0a0c 0000000000000008 00000002  1203 0a016b
        0a0c 0000000000000009 00000000  1a03 0a016b
    """)
    assert encode_events(records) == chunk
    assert list(decode_chunk(chunk)) == records


def test_payload_is_the_documented_message() -> None:
    label = Changes(time=5, state=[Row(name=b"a")])
    data = events_prefix(len(CHUNK)) + CHUNK + encode_changes(label)
    assert Object.FromString(data) == Object(changes=[Changes(events=[CHUNK]), label])
    assert [*decode_events(data)] == [RECORD]
    assert [*decode_changes(data)] == [label]


@pytest.mark.parametrize(
    "data", [PUT, CHUNK[:5], CHUNK[:-1], CHUNK + PUT[:-1], CHUNK + b"\x22" + PUT[1:]]
)
def test_truncated_events_are_rejected(data: bytes) -> None:
    with pytest.raises(InvalidObjectError, match="events are corrupt"):
        list(decode_events(events_prefix(len(data)) + data))


def test_large_message_is_neither_written_nor_parsed(monkeypatch: pytest.MonkeyPatch) -> None:
    large = Changes(state=[Row(value=bytes(100))])
    data = encode_changes(large)
    monkeypatch.setattr(payload, "_MAX_CHANGES_BYTES", 50)
    with pytest.raises(ArchiveError, match="too large"):
        encode_changes(large)
    with pytest.raises(InvalidObjectError, match="size limit"):
        list(decode_changes(data))


@given(st.binary(max_size=60), st.booleans())
def test_decoding_garbage_raises_only_invalid_object_error(data: bytes, is_framed: bool) -> None:
    for decode in (decode_changes, decode_events):
        with suppress(InvalidObjectError):
            list(decode(events_prefix(len(data)) + data if is_framed else data))


@pytest.mark.parametrize(
    "data",
    [
        b"\x0a",
        b"\x0a\x01",
        b"\x12\x00",
        b"\x0a\x01\xff",
        encode_changes(Changes(entry_indexes=[1])),
    ],
    ids=["no size", "truncated", "other field", "not protobuf", "entry without a revision"],
)
def test_malformed_changes_are_rejected(data: bytes) -> None:
    with pytest.raises(InvalidObjectError, match="is corrupt"):
        list(decode_changes(data))
