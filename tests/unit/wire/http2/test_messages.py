"""gRPC message framing, and the limits on decompression."""

import gzip
import tracemalloc
from collections.abc import Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rusd.wire.grpc import Code
from rusd.wire.http2.messages import MessageReader, RequestRejectedError, decompress
from tests.support.wire.harness import prefixed


def feed_and_read(reader: MessageReader, data: bytes) -> Iterator[bytes]:
    """Feeds `data` to the reader, and yields the messages that it completes."""
    reader.feed(data)
    while reader.has_message:
        message = reader.pop_message()
        assert message is not None
        yield message
    assert reader.pop_message() is None


@given(st.lists(st.binary(max_size=50), max_size=8), st.data())
@pytest.mark.medium
def test_reader_reassembles_messages_from_any_chunking(
    messages: list[bytes], data: st.DataObject
) -> None:
    body = b"".join(map(prefixed, messages))
    reader = MessageReader(b"identity", 50)
    found: list[bytes] = []
    while body:
        size = data.draw(st.integers(1, len(body)))
        found += feed_and_read(reader, body[:size])
        body = body[size:]
    assert found == messages
    assert (reader.buffered_bytes, reader.missing_bytes) == (0, 0)


def test_reader_reports_missing_bytes_after_prefix() -> None:
    reader = MessageReader(b"identity", 100)
    body = prefixed(bytes(40))
    assert (list(feed_and_read(reader, body[:4])), reader.missing_bytes) == ([], 0)
    assert (
        list(feed_and_read(reader, body[4:15])),
        reader.missing_bytes,
        reader.buffered_bytes,
    ) == ([], 30, 15)


def test_reader_delivers_messages_before_oversized_one() -> None:
    reader = MessageReader(b"identity", 10)
    found = feed_and_read(reader, prefixed(b"good") + prefixed(bytes(11)))
    assert next(found) == b"good"
    with pytest.raises(RequestRejectedError) as refused:
        next(found)
    assert refused.value.status.code == Code.RESOURCE_EXHAUSTED


def test_decompress_joins_gzip_members_within_limit() -> None:
    assert decompress(b"gzip", gzip.compress(b"one ") + gzip.compress(b"two"), 7) == b"one two"
    with pytest.raises(RequestRejectedError) as refused:
        decompress(b"gzip", gzip.compress(b"one ") + gzip.compress(b"two"), 6)
    assert refused.value.status.code == Code.RESOURCE_EXHAUSTED


def test_decompress_rejects_too_many_gzip_members() -> None:
    """Each member costs a copy of the rest."""
    with pytest.raises(RequestRejectedError) as refused:
        decompress(b"gzip", gzip.compress(b"") * 17, 6)
    assert refused.value.status.code == Code.RESOURCE_EXHAUSTED


@pytest.mark.medium
def test_decompress_rejects_zip_bomb_in_bounded_memory() -> None:
    bomb = gzip.compress(bytes(100_000_000))
    tracemalloc.start()
    with pytest.raises(RequestRejectedError):
        decompress(b"gzip", bomb, 1_000_000)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 5_000_000
