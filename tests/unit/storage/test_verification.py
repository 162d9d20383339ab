"""Verification of real RocksDB databases, with a bit flipped at many offsets of their files."""

from collections.abc import Iterator
from contextlib import suppress
from io import BytesIO
from pathlib import Path
from random import Random

import pytest

from rusd.backup.writer import export
from rusd.mvcc.store.backend import new_batch
from rusd.mvcc.store.errors import CorruptBackendError
from rusd.statemachine.membership import CLUSTER_ROW
from rusd.storage.engine import Engine, open_state_table
from rusd.storage.manifest import live_files
from rusd.storage.sst import RANGE_DELETIONS_BLOCK, open_sst
from rusd.storage.verification import verify_database
from tests.support.storage.corruption import flip_bit


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    """A database with files on two levels, and a range deletion that hides whole blocks."""
    engine = Engine(tmp_path / "member")
    tables = engine.tables
    batch = new_batch()
    batch.put(CLUSTER_ROW, bytes(16))
    batch.put(b"revision", (99).to_bytes(8, "big"))
    replaced = bytes(12)
    for number in range(40):
        value = Random(number).randbytes(20) * 40
        position = (number + 2).to_bytes(8, "big") + bytes(4)
        batch.put(b"key%03d" % number, position + value, tables.latest_family)
        batch.put(position, replaced + b"\x12\x01" + value, tables.events_family)
        replaced = position if number else replaced  # a backup checks that no event is orphaned
    tables.write(batch)
    engine.compact()
    batch = new_batch()
    batch.delete_range(b"key001", b"key039", tables.latest_family)
    position = (100).to_bytes(8, "big") + bytes(4)
    batch.put(b"key039", position + value, tables.latest_family)
    batch.put(position, replaced + b"\x12\x01" + value, tables.events_family)
    batch.put(b"key", b"old", tables.history_family)
    batch.put(b"revision", (100).to_bytes(8, "big"))
    tables.write(batch)
    yield engine
    engine.close()


@pytest.fixture
def checkpoint(engine: Engine, tmp_path: Path) -> Path:
    engine.checkpoint(tmp_path / "checkpoint")
    return tmp_path / "checkpoint"


def _manifest(database: Path) -> Path:
    return database / (database / "CURRENT").read_text().strip()


def test_manifest_lists_the_same_files_as_rocksdb(checkpoint: Path) -> None:
    with open_state_table(checkpoint) as state:
        expected = {(file["name"][1:], file["level"], file["size"]) for file in state.live_files()}
    assert {(file.name, file.level, file.size) for file in live_files(checkpoint)} == expected


@pytest.mark.soak
def test_verification_detects_a_flip_anywhere(checkpoint: Path) -> None:
    tables = [checkpoint / file.name for file in live_files(checkpoint)]
    names: set[bytes] = set()
    for path in tables:
        with open_sst(path) as table:
            names |= table.meta_blocks().keys()
    assert RANGE_DELETIONS_BLOCK in names
    for path in (*tables, _manifest(checkpoint), checkpoint / "CURRENT"):
        size = path.stat().st_size
        for offset in {*range(0, size, 23), *range(max(0, size - 100), size)}:
            flip_bit(path, offset, offset % 8)
            with pytest.raises(CorruptBackendError):
                verify_database(checkpoint)
            flip_bit(path, offset, offset % 8)
    verify_database(checkpoint)


def test_verification_detects_truncated_and_missing_files(checkpoint: Path) -> None:
    path = checkpoint / live_files(checkpoint)[0].name
    contents = path.read_bytes()
    path.unlink()
    with pytest.raises(CorruptBackendError, match="missing"):
        verify_database(checkpoint)
    path.write_bytes(contents[:-1])
    with pytest.raises(CorruptBackendError, match="bytes instead of"):
        verify_database(checkpoint)


@pytest.mark.medium
def test_verification_accepts_a_manifest_copied_during_a_write(checkpoint: Path) -> None:
    manifest = _manifest(checkpoint)
    contents = manifest.read_bytes()
    for missing_bytes in range(1, 200):
        manifest.write_bytes(contents[:-missing_bytes])
        verify_database(checkpoint)


def test_verification_is_cancelled_by_an_error_of_the_pacing_callback(checkpoint: Path) -> None:
    def cancel() -> None:
        raise InterruptedError

    with pytest.raises(InterruptedError):
        verify_database(checkpoint, cancel)


@pytest.mark.medium
def test_backup_of_corrupt_data_fails_or_is_unchanged(checkpoint: Path) -> None:
    def backup() -> bytes:
        file = BytesIO()
        export(checkpoint, file, int)
        return file.getvalue()

    expected = backup()
    manifest = _manifest(checkpoint)
    size = manifest.stat().st_size
    flips = [(manifest, offset) for offset in range(size - 300, size)]
    for file in live_files(checkpoint):
        flips += [(checkpoint / file.name, offset) for offset in range(0, file.size, 197)]
    for path, offset in flips:
        flip_bit(path, offset, 4)
        result = expected
        with suppress(Exception):  # rocksdict has no error classes
            result = backup()
        assert result == expected, (path, offset)
        flip_bit(path, offset, 4)


def test_verification_checks_and_reports_each_block_and_file(checkpoint: Path) -> None:
    paths = [checkpoint / file.name for file in live_files(checkpoint)]
    verified: list[Path] = []
    paced_files: set[int] = set()
    verify_database(checkpoint, lambda: paced_files.add(len(verified)), verified.append)
    assert (verified, paced_files) == (paths, set(range(len(paths))))
    with open_sst(paths[0]) as table:
        handles = [*table.meta_blocks().values(), *(each for _, each in table.data_blocks())]
    for handle in handles:
        flip_bit(paths[0], handle.offset)
        with pytest.raises(CorruptBackendError, match=f"offset {handle.offset}$"):
            verify_database(checkpoint)
        flip_bit(paths[0], handle.offset)
