"""The WAL tells a torn last write from corruption, whatever the clients' values contain."""

import zlib
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random

import pytest

from rusd.raft.message import Entry, HardState
from rusd.runtime import frequent_syscalls
from rusd.storage.errors import CorruptWalError
from rusd.storage.wal import Wal, WalLimits
from rusd.storage.wal_format import declared_end, encode_frame, is_torn, parse_segment
from rusd.storage.wal_inspection import is_unused, read_intact_frames, read_past_corruption

SECTOR_BYTES = 512
VALUE_OFFSET = 41
"""Where the first entry's data starts in a frame."""
HARD_STATE_RECORD = b"\2\x18\0\0\0" + b"\7" * 24
SEGMENT = parse_segment(Path(f"{1:016}-{1:020}-{0:016}-{0:016}-{0:016}.log"))

open_wal = partial(Wal, write_frame=frequent_syscalls.write, limits=WalLimits(segment_bytes=16384))


def fill_to(log: Wal, offset: int) -> Entry:
    """Appends the first entry, so that the next frame starts at `offset`."""
    entry = Entry(1, 1, b"x" * (offset - log._offset - VALUE_OFFSET))
    log.append([entry])
    return entry


def append_random_frame(log: Wal, rng: Random) -> None:
    """Appends a value that mixes zeros, random bytes and copies of the WAL."""
    kinds = (bytes(1200), rng.randbytes(1200), log._segments[0].path.read_bytes())
    value = b"".join(rng.choice(kinds)[: rng.randrange(1200)] for _ in range(rng.randrange(4)))
    log.append([Entry(1, log.last_index + 1, value)], rng.choice((None, HardState(1, 0, 1))))


def lose_sectors(data: bytes, start: int, rng: Random) -> bytes:
    """Returns a file of which any sectors from `start` on are unwritten, and maybe its end."""
    torn = bytearray(data)
    share = rng.random()
    sectors = range(start - start % SECTOR_BYTES, len(data), SECTOR_BYTES)
    for sector in sectors:
        if rng.random() < share:
            first = max(start, sector)
            torn[first : sector + SECTOR_BYTES] = bytes(sector + SECTOR_BYTES - first)
    return bytes(torn[: max(start, rng.choice(sectors))])


@pytest.mark.medium
@pytest.mark.parametrize("start", [700, *range(1002, 1026)])
def test_repeated_torn_writes_at_one_offset_are_dropped(tmp_path: Path, start: int) -> None:
    """A crash during recovery only zeroes or cuts more sectors, so it leaves such a file too."""
    rng = Random(start)
    with closing(open_wal(tmp_path, random_salt=rng.randbytes)) as log:
        kept = fill_to(log, start)
    (path,) = tmp_path.glob("*.log")
    for _ in range(12):
        with closing(open_wal(tmp_path)) as log:
            assert (list(log.entries(0)), log.hard_state) == ([kept], HardState())
            append_random_frame(log, rng)
        torn = whole = path.read_bytes()
        while torn.startswith(whole[: log._offset]):
            torn = lose_sectors(whole, start, rng)
        (tmp_path / "synced").unlink()  # a write is marked only once it is durable
        path.write_bytes(torn.ljust(len(whole), b"\0"))
        assert not read_past_corruption(tmp_path, 1).errors
        path.write_bytes(torn)  # `--force-new-cluster` opens a cut file too


def test_write_is_torn_if_its_lost_sector_had_only_a_zero_of_the_header() -> None:
    start = SECTOR_BYTES - 19
    segments = (replace(SEGMENT, header_salt=salt) for salt in range(1 << 16))
    segment = next(s for s in segments if not encode_frame(s, start, HARD_STATE_RECORD)[19])
    data = bytes(start) + encode_frame(segment, start, HARD_STATE_RECORD)[:19] + bytes(512)
    assert declared_end(segment, data, start)
    assert is_torn(segment, data, start)


def check_rejected(path: Path, data: bytes | bytearray) -> None:
    path.write_bytes(data)
    with pytest.raises(CorruptWalError):
        open_wal(path.parent)
    assert path.read_bytes() == data
    assert read_past_corruption(path.parent, 1).errors


@pytest.mark.parametrize("start", [700, *range(1002, 1026)])
def test_garbage_in_the_last_frames_is_corruption(tmp_path: Path, start: int) -> None:
    rng = Random(start)
    with closing(open_wal(tmp_path, random_salt=rng.randbytes)) as log:
        fill_to(log, start)
        for _ in range(rng.randint(1, 2)):
            append_random_frame(log, rng)
    (path,) = tmp_path.glob("*.log")
    whole = path.read_bytes()
    for _ in range(20):
        data = bytearray(whole)
        offset = rng.randrange(start, rng.choice((start + 20, log._offset)))
        size = rng.choice((1, 16, 512, 4096))
        garbage = rng.choice((b"\xff" * size, rng.randbytes(size).replace(b"\0", b"\1")))
        data[offset : offset + size] = garbage
        if data[: log._offset] != whole[: log._offset]:
            check_rejected(path, data)


@pytest.mark.parametrize(
    "changes",
    [
        pytest.param({1600: b"?"}, id="the frame's own zeros fill its last sector"),
        pytest.param({1536: bytes(512), 2050: b"?"}, id="data after the declared end"),
        pytest.param({1020: b"????" + bytes(512)}, id="garbage before a lost sector"),
        pytest.param({2050: b"?"}, id="garbage that is shorter than a header"),
        pytest.param({0: bytes(1024)}, id="the segment's first frame"),
        pytest.param({49: bytes(463)}, id="a valid frame follows"),
    ],
)
def test_zeros_that_no_torn_write_explains_are_corruption(
    tmp_path: Path, changes: dict[int, bytes]
) -> None:
    with closing(open_wal(tmp_path)) as log:
        fill_to(log, 1020)
        log.append([Entry(1, 2, b"x" * 960)], HardState(1, 0, 1))
        assert log._offset == 2050
    (path,) = tmp_path.glob("*.log")
    data = bytearray(path.read_bytes())
    for offset, change in changes.items():
        data[offset : offset + len(change)] = change
    check_rejected(path, data)


@pytest.mark.parametrize("wrong", ["header salt", "records salt", "offset", "nothing"])
def test_value_passes_for_a_frame_only_with_both_salts_and_its_offset(
    tmp_path: Path, wrong: str
) -> None:
    with closing(open_wal(tmp_path)) as log:
        kept = fill_to(log, 2 * SECTOR_BYTES - VALUE_OFFSET)
        start = log._offset
        guess = replace(log._segments[0])
        guess.header_salt ^= wrong == "header salt"
        guess.records_salt ^= wrong == "records salt"
        offset = 2 * SECTOR_BYTES + (wrong == "offset")
        log.append([Entry(1, 2, encode_frame(guess, offset, HARD_STATE_RECORD))])
    with guess.path.open("r+b") as file:
        file.seek(start)
        file.write(bytes(VALUE_OFFSET))
    assert any(state.term for _, state in read_intact_frames(tmp_path)) == (wrong == "nothing")
    if wrong != "nothing":
        with closing(open_wal(tmp_path)) as log:
            assert list(log.entries(0)) == [kept]


def test_each_segment_has_new_salts(tmp_path: Path) -> None:
    with closing(open_wal(tmp_path)) as log:
        log.append([Entry(1, 1, bytes(20_000))])
    assert len({salt for s in log._segments for salt in (s.header_salt, s.records_salt)}) == 4


@pytest.mark.parametrize(("fill", "salt"), [(b"\0", 0x4DE9438E), (b"\xff", 0xDB9E1DA6)])
def test_erased_header_is_invalid_even_if_its_checksum_matches(fill: bytes, salt: int) -> None:
    assert zlib.crc32(fill * 16 + bytes(8), salt).to_bytes(4) == fill * 4
    assert declared_end(replace(SEGMENT, header_salt=salt), fill * 512, 0) is None


@pytest.mark.parametrize("fill", [b"\0", b"\xff"])
def test_salvage_survives_the_loss_of_the_first_sector(tmp_path: Path, fill: bytes) -> None:
    last = Entry(1, 2, b"kept")
    with closing(open_wal(tmp_path)) as log:
        fill_to(log, SECTOR_BYTES)
        log.append([last])
    (path,) = tmp_path.glob("*.log")
    check_rejected(path, fill * SECTOR_BYTES + path.read_bytes()[SECTOR_BYTES:])
    assert read_past_corruption(tmp_path, 1).entries == {2: last}
    assert list(read_intact_frames(tmp_path)) == [([last], HardState())]


@pytest.mark.parametrize(
    ("suffix", "message"), [("", "format is unsupported"), (("-" + "f" * 16) * 3, "different WALs")]
)
def test_segments_of_two_wals_are_rejected_and_kept(
    tmp_path: Path, suffix: str, message: str
) -> None:
    """A copy of one WAL over another replaces no file, because their salts differ."""
    with closing(open_wal(tmp_path)) as log:
        fill_to(log, 100)
    (tmp_path / f"{1:016}-{1:020}{suffix}.log").touch()
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    for read in (open_wal, is_unused, partial(read_past_corruption, first=1)):
        with pytest.raises(OSError, match=message):
            read(tmp_path)
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before
