"""Tests that staging accepts only complete, unmodified files from the snapshot's manifest."""

from pathlib import Path
from zlib import crc32

import pytest

from rusd.node.snapshot.protocol import FileInfo, SnapshotError
from rusd.node.snapshot.staging import StagingDir
from rusd.peers.errors import PeerProtocolError

FILES = [FileInfo("000012.sst", 10), FileInfo("CURRENT", 4), FileInfo("MANIFEST-000011", 0)]
CONTENT = [b"0123456789", b"name", b""]
CHECKSUMS = {number: crc32(content) for number, content in enumerate(CONTENT)}


@pytest.fixture
def staging(tmp_path: Path) -> StagingDir:
    """Returns a staging directory that expects all of `FILES`."""
    made = StagingDir(tmp_path, 77)
    made.begin(FILES)
    return made


def piece(staging: StagingDir, number: int, offset: int, data: bytes) -> None:
    staging.write(number, offset, memoryview(data))


@pytest.mark.parametrize("number", [0, 1, 2])
def test_a_file_that_is_missing_or_not_as_it_was_is_noticed(
    staging: StagingDir, number: int
) -> None:
    """The intact files are kept, and only the bad one is sent again."""
    for each, content in enumerate(CONTENT):
        piece(staging, each, 0, content[:3])
        if content[3:]:
            piece(staging, each, 3, content[3:])
    with pytest.raises(SnapshotError, match=FILES[number].name):
        staging.finish({**CHECKSUMS, number: CHECKSUMS[number] ^ 1})
    assert staging.begin(FILES) == [pair for pair in CHECKSUMS.items() if pair[0] != number]
    with pytest.raises(SnapshotError, match=FILES[number].name):
        staging.finish(CHECKSUMS)
    piece(staging, number, 0, CONTENT[number])
    staging.finish(CHECKSUMS)
    assert {path.name: path.read_bytes() for path in staging.directory.iterdir()} == {
        file.name: content for file, content in zip(FILES, CONTENT, strict=True)
    }


def test_what_was_cut_off_in_a_file_is_not_kept(staging: StagingDir) -> None:
    piece(staging, 1, 0, b"name")
    piece(staging, 0, 0, b"0123")
    assert staging.begin(FILES) == [(1, crc32(b"name"))]
    assert [path.name for path in staging.directory.iterdir()] == ["CURRENT"]
    # A file of another size is another file.
    assert staging.begin([FILES[0], FileInfo("CURRENT", 5)]) == []
    assert not list(staging.directory.iterdir())


@pytest.mark.parametrize(
    ("number", "offset", "data"),
    [
        (3, 0, b"x"),  # not offered
        (1, 1, b"x"),  # not begun
        (1, 0, b"names"),  # larger than it was offered
        (2, 0, b"x"),
        (0, 3, b"x"),  # again
        (0, 5, b"x"),  # not yet
    ],
)
def test_a_piece_that_does_not_fit_ends_it(
    staging: StagingDir, number: int, offset: int, data: bytes
) -> None:
    piece(staging, 0, 0, b"0123")
    with pytest.raises(PeerProtocolError):
        piece(staging, number, offset, data)
