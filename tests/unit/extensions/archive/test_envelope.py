"""A valid checksum does not make a header valid: without a key, anyone can compute it."""

from io import BytesIO

import pytest

from rusd.extensions.archive.codec import PLAINTEXT, Keyring
from rusd.extensions.archive.envelope import read_segments, sign_and_serialize
from rusd.extensions.archive.errors import InvalidObjectError
from rusd.extensions.archive.layout import ArchiveObject
from rusd.extensions.archive.objectstore.interface import ObjectInfo
from rusd.pb.archive_pb2 import Base, Header


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (Header(base=Base()), "content of another object"),
        (Header(previous=b"other"), "different chains"),
        (Header(incarnation=bytes(1024)), "not an archive object"),
        (Header(time=-1), "header is invalid"),
        (Header(complete_until=2**48), "header is invalid"),
        (Header(base=Base(latest_time=2**48)), "header is invalid"),
        (Header(format=3), "header is invalid"),
    ],
)
def test_reading_stops_at_an_invalid_header(
    monkeypatch: pytest.MonkeyPatch, change: Header, reason: str
) -> None:
    first, data = sign_and_serialize(Header(timeline="t", sequence=1), PLAINTEXT, b"payload")
    header = Header(format=2, timeline="t", sequence=2, previous=first.header_hash)
    header.MergeFrom(change)
    with monkeypatch.context() as writer:
        writer.setattr("rusd.extensions.archive.envelope.ARCHIVE_FORMAT", header.format)
        data += sign_and_serialize(header, PLAINTEXT)[1]
    listed = ArchiveObject(1, 2, ObjectInfo("", len(data), 0, ""))
    segments = read_segments(BytesIO(data), "t", listed, Keyring())
    assert next(segments) == first
    with pytest.raises(InvalidObjectError, match=reason):
        next(segments)
