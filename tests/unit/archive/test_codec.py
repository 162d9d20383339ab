import shutil
import subprocess

import pytest

from rusd.archive.codec import Codec, UnreadableError

_DATA = b"one, two, " * 100_000


def test_data_comes_back_also_from_several_frames() -> None:
    codec = Codec()
    assert codec.open(codec.close([_DATA])) == _DATA
    assert codec.open(codec.seal([codec.pack(_DATA), codec.pack(b"three")])) == _DATA + b"three"


def test_zstd_reads_all_frames() -> None:
    if not (zstd := shutil.which("zstd")):
        pytest.skip("needs the program zstd")
    content = Codec().seal([Codec().pack(_DATA), Codec().pack(b"three")])
    assert subprocess.check_output((zstd, "-d"), input=content) == _DATA + b"three"


def test_half_an_object_is_unreadable() -> None:
    with pytest.raises(UnreadableError):
        Codec().open(Codec().close([_DATA])[:-1])


def test_short_pieces_are_compressed_together() -> None:
    codec, pieces = (
        Codec(),
        [b"a change of the key /registry/pods/%d" % each for each in range(999)],
    )
    together = codec.close(pieces)
    assert codec.open(together) == b"".join(pieces)
    assert 3 * len(together) < len(codec.seal(map(codec.pack, pieces)))
