"""Streams keep their content, however it is divided into transfers."""

from collections.abc import Generator
from contextlib import nullcontext

import pytest

from rusd.extensions.archive.objectstore.calls import CallRunner, StoreTimeouts
from rusd.extensions.archive.objectstore.interface import StoreError
from rusd.extensions.archive.objectstore.streams import ChunkWriter, Download, resuming_reader


@pytest.mark.parametrize(
    ("version", "size", "expected"),
    [("v", 5, [b"a", b"bc", b"de"]), ("v", None, [b"a", b"b", b""]), ("", 5, [])],
)
def test_short_response_is_resumed(version: str, size: int | None, expected: list[bytes]) -> None:
    def request(offset: int) -> Download:
        return Download(version, size, (bytes([byte]) for byte in b"abcde"[offset : offset + 2]))

    outcome = nullcontext() if expected else pytest.raises(StoreError, match="replaced")
    with outcome, resuming_reader("a", request, CallRunner(), StoreTimeouts(0)) as reader:
        assert [reader.read(size) for size in (1, 2, 9)] == expected


def test_writes_are_regrouped_into_equal_chunks() -> None:
    chunks: list[bytes] = []
    writer = ChunkWriter(chunks.append, 3)
    assert [writer.write(b"a"), writer.write(b"bcdefg")] == [1, 6]
    assert [*chunks, bytes(writer.pending)] == [b"abc", b"def", b"g"]


def test_reader_closes_a_response_that_it_has_not_finished() -> None:
    chunks: Generator[bytes, None, None] = (bytes(1 << 20) for _ in range(64))
    download = Download("v", None, chunks)
    with resuming_reader("a", lambda _: download, CallRunner(), StoreTimeouts(0)) as reader:
        assert reader.read(1) == b"\0"
        assert next(chunks, None), "it does not buffer the whole object"
    assert not any(chunks)
