"""Tests of the reader of RocksDB's table files."""

import errno
import os
from pathlib import Path
from random import Random

import pytest

from rusd.mvcc.store.errors import BackendIOError, CorruptBackendError
from rusd.storage.engine import SstWriter
from rusd.storage.sst import SstBlockHandle, block_entries, open_sst
from tests.support.storage.system_calls import failing_with, track_descriptors
from tests.support.storage.table_files import encode_table, stored_block

FOOTER_BYTES = 53


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "000001.sst"


def test_sst_reader_returns_the_rows_that_rocksdb_wrote(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the first half of the rows can be compressed."""
    rows = {b"key%03d" % n: bytes(300) if n < 300 else Random(n).randbytes(300) for n in range(600)}
    writer = SstWriter(path)
    writer.write(list(rows.items()))
    writer.finish()
    descriptors = track_descriptors(monkeypatch, path)
    found: list[tuple[bytes, bytes]] = []
    compressions = set()
    with open_sst(path) as table:
        for bound, handle in table.data_blocks():
            block = [(key[:-8], value) for key, value in block_entries(table.block(handle))]
            assert block[-1][0] <= bound < b"key%03d" % (len(found) + len(block))
            assert table.find_block(handle.offset, 1 << 20) == handle
            compressions.add(table.read_verified(handle)[handle.size])
            found += block
        assert set(table.meta_blocks()) == {
            b"fullfilter.rocksdb.BuiltinBloomFilter",
            b"rocksdb.properties",
        }
    assert (found, compressions) == (list(rows.items()), {0, 4})
    assert not descriptors


def test_any_change_of_the_footer_is_corruption(path: Path) -> None:
    intact = encode_table([{b"key": b"value"}], {})
    start = len(intact) - FOOTER_BYTES
    # Checksum type, handles that never end, padding, version and magic.
    for offset, data in ((0, b"\1"), (1, b"\xff" * 40), (40, b"\1"), (41, b"\6"), (52, b"\0")):
        corrupt = bytearray(intact)
        corrupt[start + offset : start + offset + len(data)] = data
        path.write_bytes(corrupt)
        with (
            open_sst(path) as table,
            pytest.raises(CorruptBackendError, match=f"invalid footer in .* offset {start}$"),
        ):
            table.footer()
    path.write_bytes(intact[1 - FOOTER_BYTES :])
    with open_sst(path) as table, pytest.raises(CorruptBackendError, match=r"end .* offset 0$"):
        table.footer()


@pytest.mark.parametrize(
    ("stored", "error", "message"),
    [
        (b"T" + stored_block(b"text")[1:], CorruptBackendError, "checksum mismatch"),
        (stored_block(b"text")[:-1], CorruptBackendError, "beyond the end"),
        (stored_block(b"\x09\xff\xff\xff", 4), CorruptBackendError, "invalid LZ4"),
        (stored_block(b"\xff\xff\xff\xff", 4), CorruptBackendError, "invalid LZ4"),
        (stored_block(b"text", 7), OSError, "unsupported compression type 7"),
    ],
)
def test_unreadable_block_is_reported_with_its_cause(
    path: Path, stored: bytes, error: type[OSError], message: str
) -> None:
    path.write_bytes(bytes(10) + stored)
    with open_sst(path) as table, pytest.raises(error, match=message) as raised:
        table.block(SstBlockHandle(10, 4))
    assert raised.type is error


@pytest.mark.parametrize("size", [1, (16 << 10) - 5, (16 << 10) - 4, 100_000])
def test_find_block_finds_a_block_of_any_size_up_to_the_limit(path: Path, size: int) -> None:
    path.write_bytes(bytes(10) + stored_block(b"x" * size))
    with open_sst(path) as table:
        assert table.find_block(10, size + 5) == SstBlockHandle(10, size)
        assert table.find_block(9, 1 << 20) is None
        assert (table.find_block(10, 16 << 10) is None) is (size + 5 > 16 << 10)


def test_find_block_finds_nothing_in_a_tail_of_zeros(path: Path) -> None:
    path.write_bytes(bytes(8))
    with open_sst(path) as table:
        assert [table.find_block(offset, 100) for offset in range(9)] == [None] * 9


@pytest.mark.parametrize("max_read_bytes", [2, 1 << 30])
def test_bad_sector_fails_only_its_own_block(
    path: Path, monkeypatch: pytest.MonkeyPatch, max_read_bytes: int
) -> None:
    """That holds with readahead, and on a file system that returns less than was requested."""
    path.write_bytes(b"".join(map(stored_block, (b"first", b"other", b"third"))))
    real_pread = os.pread

    def pread(descriptor: int, size: int, offset: int) -> bytes:
        size = min(size, max_read_bytes)
        if offset <= 10 < offset + size:
            raise OSError(errno.EIO, "bad sector")
        return real_pread(descriptor, size, offset)

    monkeypatch.setattr(os, "pread", pread)
    with open_sst(path) as table:
        assert table.block(SstBlockHandle(20, 5)) == b"third"
        assert table.block(SstBlockHandle(0, 5)) == b"first"
        with pytest.raises(BackendIOError, match=r"unreadable sector .* offset 10$"):
            table.block(SstBlockHandle(10, 5))


def test_failed_or_incomplete_read_is_not_corruption(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path.write_bytes(stored_block(b"text"))
    with open_sst(path) as table:
        os.truncate(path, 8)
        with pytest.raises(BackendIOError):
            table.block(SstBlockHandle(0, 4))
        monkeypatch.setattr(os, "pread", failing_with(errno.ESTALE))
        with pytest.raises(OSError, match=os.strerror(errno.ESTALE)):
            table.block(SstBlockHandle(0, 4))
