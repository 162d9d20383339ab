"""Tests of the MANIFEST reader. `test_verification` compares it with RocksDB."""

import errno
import struct
from dataclasses import replace
from pathlib import Path

import google_crc32c
import pytest

from rusd.mvcc.store.encoding import varint
from rusd.mvcc.store.errors import BackendIOError, CorruptBackendError
from rusd.storage.manifest import LiveFile, live_files
from tests.support.storage.system_calls import failing_with

FULL = 1
FIRST = 2
MIDDLE = 3
LAST = 4
DELETED_FILE = 6
FAMILY = 200
FAMILY_ADD = 201
ATOMIC_GROUP = 300
BLOCK_BYTES = 32 << 10
HEADER_BYTES = 7

OLD = LiveFile(7, "default", 2, 1000, b"a", b"m", 10, 20)
NEW = LiveFile(300, "default", 0, 2000, b"", b"zz", 21, 2**64 - 1)


def fields(*values: int | bytes) -> bytes:
    return b"".join(
        varint(each) if isinstance(each, int) else varint(len(each)) + each for each in values
    )


def added(file: LiveFile) -> bytes:
    keys = (file.first_key + bytes(8), file.last_key + bytes(8))
    sequences = (file.first_sequence, file.last_sequence)
    return fields(103, file.level, file.number, file.size, *keys, *sequences, 5, b"\1optional", 1)


def fragment(data: bytes, kind: int = FULL) -> bytes:
    crc = google_crc32c.value(bytes([kind]) + data)
    masked = ((crc >> 15 | crc << 17) + 0xA282EAD8) & 0xFFFFFFFF
    return struct.pack("<IHB", masked, len(data), kind) + data


def read(database: Path, manifest: bytes) -> list[LiveFile]:
    (database / "CURRENT").write_text("MANIFEST-5\n")
    (database / "MANIFEST-5").write_bytes(manifest)
    return live_files(database)


@pytest.mark.parametrize(
    ("records", "expected"),
    [
        ([added(NEW), added(OLD)], [OLD, NEW]),
        ([added(OLD) + added(NEW), fields(DELETED_FILE, 2, 7, DELETED_FILE, 2, 8)], [NEW]),
        (
            [added(OLD), added(replace(OLD, level=3)) + fields(DELETED_FILE, 2, 7)],
            [replace(OLD, level=3)],
        ),
        (
            [fields(FAMILY, 1, FAMILY_ADD, b"events"), added(OLD) + fields(FAMILY, 1), added(NEW)],
            [replace(OLD, table="events"), NEW],
        ),
        ([added(OLD), fields(DELETED_FILE, 2, 7, ATOMIC_GROUP, 1)], [OLD]),
        ([added(OLD) + fields(ATOMIC_GROUP, 1), added(NEW) + fields(ATOMIC_GROUP, 0)], [OLD, NEW]),
        ([fields(tag, 99) for tag in (2, 3, 4, 9, 10, 203)], []),
        ([fields(1, b"comparator", 5, 99, b"cursor", 8193, b"ignorable") + added(OLD)], [OLD]),
    ],
    ids=["order", "deletion", "move", "family", "partial group", "group", "numbers", "strings"],
)
def test_live_files_are_the_result_of_all_records(
    tmp_path: Path, records: list[bytes], expected: list[LiveFile]
) -> None:
    assert read(tmp_path, b"".join(map(fragment, records))) == expected
    paced: list[None] = []
    live_files(tmp_path, lambda: paced.append(None))
    assert len(paced) == len(records)


@pytest.mark.parametrize("free_bytes", [0, HEADER_BYTES - 1, HEADER_BYTES])
def test_record_continues_across_blocks(tmp_path: Path, free_bytes: int) -> None:
    """`free_bytes` remain in the first block. RocksDB pads them unless a header fits."""
    room = BLOCK_BYTES - HEADER_BYTES
    large = replace(OLD, last_key=b"m" * 2 * room)
    record = added(large)
    split = room - free_bytes
    manifest = bytearray(fragment(record[:split], FIRST))
    manifest += fragment(b"", MIDDLE) if free_bytes == HEADER_BYTES else bytes(free_bytes)
    manifest += fragment(record[split : split + room], MIDDLE)
    manifest += fragment(record[split + room :], LAST) + fragment(added(NEW))
    assert read(tmp_path, bytes(manifest)) == [large, NEW]
    last_header = BLOCK_BYTES - HEADER_BYTES if free_bytes == HEADER_BYTES else 0
    for offset in (2 * BLOCK_BYTES, last_header):
        manifest[offset] ^= 1
        with pytest.raises(CorruptBackendError, match=f"offset {offset}$"):
            read(tmp_path, bytes(manifest))


def test_truncated_last_record_is_ignored_but_a_corrupt_one_is_not(tmp_path: Path) -> None:
    first = fragment(added(OLD))
    manifest = first + fragment(added(NEW))
    for offset in range(len(manifest)):
        if offset >= len(first):
            assert read(tmp_path, manifest[:offset]) == [OLD]
        corrupt = bytearray(manifest)
        corrupt[offset] ^= 0x40
        start = 0 if offset < len(first) else len(first)
        with pytest.raises(CorruptBackendError, match=f"checksum mismatch .* offset {start}$"):
            read(tmp_path, bytes(corrupt))


def test_manifest_without_a_complete_record_is_corrupt(tmp_path: Path) -> None:
    with pytest.raises(CorruptBackendError, match="is empty"):
        read(tmp_path, fragment(added(OLD))[:-1])


def test_unknown_field_is_an_error_but_not_corruption(tmp_path: Path) -> None:
    with pytest.raises(OSError, match="unsupported tag 400") as raised:
        read(tmp_path, fragment(fields(400, 0)))
    assert raised.type is OSError


@pytest.mark.parametrize(
    "name", ["", "MANIFEST-55", "MANIFEST-x5\n", "MANIFEST-5x\n", "MANIFEST_5\n"]
)
def test_invalid_current_file_is_corruption(tmp_path: Path, name: str) -> None:
    (tmp_path / "CURRENT").write_text(name)
    with pytest.raises(CorruptBackendError, match="names no MANIFEST"):
        live_files(tmp_path)


@pytest.mark.parametrize(
    ("code", "error"),
    [(errno.ENOENT, CorruptBackendError), (errno.EIO, BackendIOError), (errno.EMFILE, OSError)],
)
def test_only_a_missing_file_counts_as_corruption(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int, error: type[OSError]
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(Path, "read_bytes", failing_with(code))
        with pytest.raises(error) as raised:
            live_files(tmp_path)
    assert raised.type is error
