"""Tests that snapshot frames round-trip, and that malformed ones are rejected."""

import asyncio
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rusd.node.snapshot.protocol import (
    FRAME_HEADER,
    MAX_FILES,
    CorruptSnapshotError,
    FileInfo,
    SnapshotFrame,
    SnapshotManifest,
    decode_checksums,
    decode_chunk,
    decode_frame_header,
    decode_manifest,
    encode_checksums,
    encode_chunk_header,
    encode_frame,
    encode_frame_header,
    encode_manifest,
    encode_refusal,
    read_frame,
)
from rusd.peers.errors import PeerProtocolError
from rusd.raft.message import ConfState, Message, MessageKind, Snapshot

SNAPSHOT = Snapshot(77, 3, ConfState((1, 2), (3,)))
MESSAGE = Message(MessageKind.SNAPSHOT, 2, 1, 5, snapshot=SNAPSHOT)
FILES = [FileInfo("000012.sst", 1 << 40), FileInfo("CURRENT", 16), FileInfo("MANIFEST-7", 0)]
OFFER = encode_manifest(SnapshotManifest(MESSAGE, FILES))


def test_snapshot_frames_round_trip() -> None:
    assert decode_manifest(OFFER) == SnapshotManifest(MESSAGE, FILES)
    assert decode_checksums(encode_checksums([(0, 7), (2, 2**32 - 1)])) == {0: 7, 2: 2**32 - 1}
    number, offset, data = decode_chunk(encode_chunk_header(7, 2**40) + b"data")
    assert (number, offset, bytes(data)) == (7, 2**40, b"data")


@pytest.mark.parametrize(
    "names",
    [
        ["../../etc/passwd"],
        ["/etc/passwd"],
        [""],
        ["LOCK"],
        ["000012.sst/x"],
        ["0000\u06612.sst"],
        ["MANIFEST-"],
        ["x.sst"],
        ["CURRENT", "CURRENT"],
        [f"{number}.sst" for number in range(MAX_FILES + 1)],
    ],
    ids=lambda names: "many" if len(names) > 2 else None,
)
def test_manifest_with_invalid_file_names_is_rejected(names: list[str]) -> None:
    with pytest.raises(PeerProtocolError):
        decode_manifest(
            encode_manifest(SnapshotManifest(MESSAGE, [FileInfo(name, 1) for name in names]))
        )


@pytest.mark.medium
def test_largest_manifest_fits_frame_limit() -> None:
    files = [FileInfo(f"{10**19 + number}.sst", 1 << 60) for number in range(MAX_FILES)]
    offer = encode_manifest(SnapshotManifest(MESSAGE, files))
    assert decode_frame_header(encode_frame_header(1, offer))[0] == len(offer)
    assert len(decode_manifest(offer).files) == MAX_FILES
    with pytest.raises(PeerProtocolError):
        decode_frame_header(FRAME_HEADER.pack(1 << 30, 0, 1))


def test_truncated_payloads_are_rejected() -> None:
    ends = {
        len(encode_manifest(SnapshotManifest(MESSAGE, FILES[:count])))
        for count in range(len(FILES) + 1)
    }
    for end in set(range(len(OFFER))) - ends:
        with pytest.raises(PeerProtocolError):
            decode_manifest(OFFER[:end])
    with pytest.raises(PeerProtocolError):  # the rest of the name is a valid one
        decode_manifest(
            encode_manifest(SnapshotManifest(MESSAGE, [FileInfo("MANIFEST-77", 1)]))[:-1]
        )
    for data in (b"123456789", b"x"):
        for decode in (decode_checksums, decode_chunk):
            with pytest.raises(PeerProtocolError):
                decode(data)


@given(st.binary(max_size=300), st.integers(0, len(OFFER)), st.integers(0, 20))
def test_arbitrary_payloads_decode_or_raise_protocol_error(
    said: bytes, at: int, without: int
) -> None:
    for payload in (said, OFFER[:at] + said + OFFER[at + without :]):
        for decode in (decode_manifest, decode_checksums, decode_chunk):
            with suppress(PeerProtocolError):
                decode(payload)


async def test_frame_with_flipped_bit_is_rejected() -> None:
    async def read(data: bytes) -> tuple[int, bytes]:
        reader = asyncio.StreamReader()
        reader.feed_data(data)
        reader.feed_eof()
        return await read_frame(reader)

    whole = encode_frame(SnapshotFrame.PIECE, b"payload")
    assert await read(whole) == (SnapshotFrame.PIECE, b"payload")
    for bit in range(8 * len(whole)):
        if bit // 8 == FRAME_HEADER.size - 1:
            continue  # the frame kind has no checksum; its reader rejects an unexpected one
        flipped = bytearray(whole)
        flipped[bit // 8] ^= 1 << bit % 8
        with pytest.raises((PeerProtocolError, EOFError)):
            await read(bytes(flipped))


def test_wire_format_is_stable() -> None:
    kinds = "OFFER", "HAVE", "PIECE", "CHECKSUMS", "WORKING", "DONE", "REFUSED"
    assert [SnapshotFrame[name].value for name in kinds] == [1, 2, 3, 4, 5, 6, 7]
    assert encode_frame(SnapshotFrame.DONE, b"a") == bytes.fromhex("00000001 e8b7be43 06 61")
    assert encode_refusal(CorruptSnapshotError("why")) == b"\xffwhy"
    assert decode_frame_header(bytes.fromhex("00400000 00000002 03")) == (4 << 20, 2, 3)
    with pytest.raises(PeerProtocolError):
        decode_frame_header(bytes.fromhex("00400001 00000002 03"))
    assert decode_chunk(encode_chunk_header(1, 0))[:2] == (1, 0), "the chunk of an empty file"
    assert MAX_FILES == 65_536
