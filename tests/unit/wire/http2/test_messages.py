"""gRPC message framing, and the limits on decompression."""

import gzip
import tracemalloc
from collections.abc import Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rusd.wire.grpc import Code
from rusd.wire.http2.messages import MessageReader, RequestRejectedError, decompress

from ..harness import prefixed


def fed(reader: MessageReader, data: bytes) -> Iterator[bytes]:
    """Feeds `data` to the reader, and yields the messages that it completes."""
    reader.feed(data)
    while reader.has_message:
        message = reader.pop_message()
        assert message is not None
        yield message
    assert reader.pop_message() is None


@given(st.lists(st.binary(max_size=50), max_size=8), st.data())
def test_messages_are_put_together_however_they_are_cut(
    messages: list[bytes], data: st.DataObject
) -> None:
    body = b"".join(map(prefixed, messages))
    reader = MessageReader(b"identity", 50)
    found: list[bytes] = []
    while body:
        size = data.draw(st.integers(1, len(body)))
        found += fed(reader, body[:size])
        body = body[size:]
    assert found == messages
    assert (reader.buffered_bytes, reader.missing_bytes) == (0, 0)


def test_the_missing_bytes_are_known_from_the_prefix_on() -> None:
    reader = MessageReader(b"identity", 100)
    body = prefixed(bytes(40))
    assert (list(fed(reader, body[:4])), reader.missing_bytes) == ([], 0)
    assert (list(fed(reader, body[4:15])), reader.missing_bytes, reader.buffered_bytes) == (
        [],
        30,
        15,
    )


def test_messages_before_a_bad_one_are_delivered() -> None:
    reader = MessageReader(b"identity", 10)
    found = fed(reader, prefixed(b"good") + prefixed(bytes(11)))
    assert next(found) == b"good"
    with pytest.raises(RequestRejectedError) as refused:
        next(found)
    assert refused.value.status.code == Code.RESOURCE_EXHAUSTED


def test_gzip_with_several_members() -> None:
    assert decompress(b"gzip", gzip.compress(b"one ") + gzip.compress(b"two"), 7) == b"one two"
    with pytest.raises(RequestRejectedError) as refused:
        decompress(b"gzip", gzip.compress(b"one ") + gzip.compress(b"two"), 6)
    assert refused.value.status.code == Code.RESOURCE_EXHAUSTED


def test_gzip_with_very_many_members() -> None:
    """Each member costs a copy of the rest."""
    with pytest.raises(RequestRejectedError) as refused:
        decompress(b"gzip", gzip.compress(b"") * 17, 6)
    assert refused.value.status.code == Code.RESOURCE_EXHAUSTED


def test_a_zip_bomb_is_not_unpacked() -> None:
    bomb = gzip.compress(bytes(100_000_000))
    tracemalloc.start()
    with pytest.raises(RequestRejectedError):
        decompress(b"gzip", bomb, 1_000_000)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 5_000_000
